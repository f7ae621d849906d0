//! The `lock` of an exported pin: what a source resolved to, and which source that was.

use super::{listed_source, without_secrets};
use crate::{digest::Digest, text::cut};

const SEPARATOR: &str = "~for-";
const SOURCE_DIGITS: usize = 12;

/// Writes and reads a lock's text.
pub struct Lock;

impl Lock {
    /// The lock that holds `source` at `value`, which is a commit, digest or revision.
    pub fn bind(value: &str, source: &str) -> String {
        format!("{value}{SEPARATOR}{}", fingerprint(source))
    }

    /// Whether the lock names its source. A bare value could have come from any.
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

/// An export lacks a URL's credentials and query, so adding them again does not make another source.
fn fingerprint(source: &str) -> String {
    let source = listed_source(source);
    Digest::sha256(without_secrets(&source).as_bytes()).to_string()[..SOURCE_DIGITS].to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lock_opens_only_with_its_source() {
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
