//! The `lock` of an exported pin: what a source resolved to, and which source that was.

use super::{listed_source, without_secrets};
use crate::{digest::Digest, text::cut};

const SEPARATOR: &str = "~for-";
const SOURCE_DIGITS: usize = 12;

/// Formats and parses the text of a lock.
pub struct Lock;

impl Lock {
    /// Formats the lock that fixes `source` at `value`, which is a commit, digest or revision.
    pub fn bind(value: &str, source: &str) -> String {
        format!("{value}{SEPARATOR}{}", fingerprint(source))
    }

    /// Whether the lock identifies its source. A bare value could belong to any source.
    pub fn is_bound(text: &str) -> bool {
        text.contains(SEPARATOR)
    }

    /// The lock's value. Fails if the lock belongs to another source.
    pub fn value<'a>(text: &'a str, source: &str) -> Result<&'a str, String> {
        match text.rsplit_once(SEPARATOR) {
            None => Ok(text),
            Some((value, owner)) if owner == fingerprint(source) => Ok(value),
            Some(_) => Err(format!(
                "the lock {} was exported with another source than {}. To take the files that this source has now, remove `lock`",
                cut(text),
                cut(&without_secrets(source))
            )),
        }
    }
}

/// A short hash of the source. It ignores a URL's credentials and query, because an export omits them, and adding them
/// back must not invalidate the lock.
fn fingerprint(source: &str) -> String {
    let source = listed_source(source);
    Digest::sha256(without_secrets(&source).as_bytes()).to_string()[..SOURCE_DIGITS].to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn source_lock_value_is_accepted_only_with_the_source_that_it_was_exported_for() {
        for (exported, given, is_same) in [
            ("hf://org/name@v1", " hf://org/name@v1 ", true),
            ("hf://org/name@v1", "hf://org/name@v2", false),
            ("hf://org/name@v1", "hf://fork/name@v1", false),
            (
                "https://host/model",
                "https://user:key@host/model?signature=1",
                true,
            ),
            ("file:///models/a", "/models/a", true),
        ] {
            let text = Lock::bind("c0ffee", exported);
            assert!(Lock::is_bound(&text));
            assert_eq!(
                Lock::value(&text, given).ok(),
                is_same.then_some("c0ffee"),
                "{given}"
            );
        }
        assert!(!Lock::is_bound("c0ffee"));
    }
}
