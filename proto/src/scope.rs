//! What a scoped token may see and read. Masters and nodes decide by these rules alone.

use crate::{
    source::{Prefix, Scheme, Source},
    text::cut,
};
use serde::{Deserialize, Serialize};
use url::Url;
use utoipa::ToSchema;

/// The maximum total size of all patterns and prefixes of one token.
pub(crate) const MAX_SCOPE_BYTES: usize = 4096;
/// In a node's error, precedes the names of the models that fill its disk.
pub const LAST_COPIES: &str = ". Delete or move last copies, such as ";
/// In a node's error, precedes its `--allow-source` prefixes.
pub const ALLOWED_NOW: &str = " (allowed now: ";

/// The models that a token is limited to, and the sources that it may download them from.
// The order of the fields is part of the stored format.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Scope {
    /// Model ids in any letter case. A final `*` stands for any text.
    pub models: Vec<String>,
    /// URL prefixes and absolute directories. Without any, the token downloads nothing.
    pub sources: Vec<String>,
}

impl Scope {
    /// Creates a scope without validating it.
    pub fn new(models: Vec<String>, sources: Vec<String>) -> Self {
        Self { models, sources }
    }

    /// Validates the scope. The error names the first invalid field, and says what is wrong with it.
    pub fn check(&self) -> Result<(), (&'static str, String)> {
        let is_pattern = |text: &&String| {
            let start = text.trim_suffix('*');
            let is_odd = |c: char| c.is_control() || "*?,".contains(c);
            !text.is_empty()
                && !text.ends_with('/')
                && start.trim() == start
                && !start.contains(is_odd)
                && !start.contains("://")
        };
        if self.models.is_empty() {
            return Err(("models", "give at least one, or '*' for every model".into()));
        }
        if let Some(text) = self.models.iter().find(|text| !is_pattern(text)) {
            let why = format!(
                "{:?} is not a model id, or the start of one followed by '*', such as 'team-a/*'",
                cut(text)
            );
            return Err(("models", why));
        }
        let is_prefix = |text: &String| {
            let is_read = match Scheme::of(text) {
                Some(Scheme::Staged | Scheme::Inline) => false,
                // A web prefix needs a host.
                Some(Scheme::Web) => Url::parse(text).is_ok(),
                _ => true,
            };
            is_read && Prefix::parse(text).is_ok() && !text.contains(['*', '?', '#', '@'])
        };
        // The text is not quoted, because it may hold a password.
        if let Some(at) = self.sources.iter().position(|text| !is_prefix(text)) {
            let why = format!(
                "entry {} is not an absolute directory or a URL prefix such as s3://team-a/. It cannot have '*', \
                 '..', '@' or a query",
                at + 1
            );
            return Err(("sources", why));
        }
        match self.size_bytes() {
            ..=MAX_SCOPE_BYTES => Ok(()),
            bytes => Err((
                "models",
                format!(
                    "models and sources take {bytes} bytes, and the limit is {MAX_SCOPE_BYTES}. Use prefixes"
                ),
            )),
        }
    }

    /// The approximate size of the encoded scope.
    pub fn size_bytes(&self) -> usize {
        let texts = self.models.iter().chain(&self.sources);
        texts.map(|text| text.len() + 2).sum()
    }

    /// Whether a model with this id is in scope.
    pub fn has_model(&self, id: &str) -> bool {
        self.models.iter().any(|pattern| matches_model(pattern, id))
    }

    /// Whether every model in the other scope is in this one.
    pub fn covers_models(&self, other: &Self) -> bool {
        // A pattern has a `*` only at its end, so an exact id never matches another pattern's text.
        other.models.iter().all(|pattern| self.has_model(pattern))
    }

    /// Whether the source, as it is written, is below one of the prefixes. Whole components are compared.
    pub fn has_source(&self, source: &str) -> bool {
        self.source_test()(source)
    }

    /// Returns a function like [`Scope::has_source`] that parses the prefixes only once, for checking many sources.
    pub fn source_test(&self) -> impl Fn(&str) -> bool + use<> {
        let prefixes = self.sources.iter().filter_map(|text| Prefix::parse(text).ok());
        // Drop a prefix's OCI tag, because the sources of a tag's files are blobs of its repository, which name no tag.
        let prefixes = Vec::from_iter(prefixes.map(Prefix::without_tag));
        move |text| {
            let source = Source::parse(text).ok().and_then(|source| Prefix::of(&source));
            source.is_some_and(|source| prefixes.iter().any(|prefix| prefix.covers(&source)))
        }
    }
}

/// Whether `pattern`, one of [`Scope::models`], matches `id`. If `id` is itself a pattern, this says whether `pattern`
/// matches everything that it does.
pub fn matches_model(pattern: &str, id: &str) -> bool {
    match pattern.strip_suffix('*') {
        Some(start) => id
            .get(..start.len())
            .is_some_and(|own| own.eq_ignore_ascii_case(start)),
        None => id.eq_ignore_ascii_case(pattern),
    }
}

/// Removes the part of an error message that can name any team's models or sources. Only nodes up to release 0.2.0
/// include that part in the message. Later ones report it separately.
pub fn without_foreign_details(text: &str) -> &str {
    let starts = [LAST_COPIES, ALLOWED_NOW]
        .into_iter()
        .filter_map(|start| text.find(start));
    &text[..starts.min().unwrap_or(text.len())]
}

impl From<Scope> for crate::pb::session::Scope {
    fn from(Scope { models, sources }: Scope) -> Self {
        Self { models, sources }
    }
}

impl From<crate::pb::session::Scope> for Scope {
    fn from(scope: crate::pb::session::Scope) -> Self {
        Self::new(scope.models, scope.sources)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn scope(models: &str, sources: &str) -> Scope {
        let split = |text: &str| text.split_terminator('|').map(str::to_owned).collect();
        Scope::new(split(models), split(sources))
    }

    #[test]
    fn model_pattern_matches_an_exact_id_or_a_prefix() {
        let scope = scope("team-a/*|gpt2", "");
        for id in ["team-a/m", "Team-A/x/y", "GPT2"] {
            assert!(scope.has_model(id), "{id}");
        }
        for id in ["team-a", "team-ab/m", "x/team-a/m", "gpt2-large", "team-aé", ""] {
            assert!(!scope.has_model(id), "{id}");
        }
    }

    #[test]
    fn scope_covers_only_scopes_with_the_same_or_narrower_patterns() {
        let own = scope("a/*|public/*|gpt2", "");
        for (other, expected) in [
            ("A/*|gpt2", true),
            ("a/x*", true),
            ("b/*|public/*", false),
            ("gpt2*", false),
            ("a*", false),
            ("*", false),
        ] {
            assert_eq!(own.covers_models(&scope(other, "")), expected, "{other}");
        }
    }

    #[test]
    fn source_must_be_below_one_of_the_prefixes() {
        let scope = scope("*", "s3://a|/data/a/|oci://r/m:v1");
        assert_eq!(scope.check(), Ok(()));
        let blob = format!("oci://r/m/@blobs/sha256:{}", "0".repeat(64));
        assert!(
            ["s3://a/m", "/data/a/m", &blob]
                .iter()
                .all(|source| scope.has_source(source))
        );
        assert!(
            !["s3://b/a", "data/a", "data:,x"]
                .iter()
                .any(|source| scope.has_source(source))
        );
    }

    #[test]
    fn mistyped_scopes_are_refused() {
        for models in [
            "",
            "|",
            "a/*/b",
            "*a",
            "a/",
            "a,b",
            " a",
            "s3://a/*",
            &"a".repeat(MAX_SCOPE_BYTES),
        ] {
            assert_eq!(scope(models, "").check().unwrap_err().0, "models", "{models}");
        }
        for sources in [
            "|",
            "team-a",
            "s3://a/*",
            "/a/../b",
            "https://u:p@h/",
            "https://h/?x",
            "ftp://h/",
            "https://",
            "model://a/",
        ] {
            assert_eq!(scope("*", sources).check().unwrap_err().0, "sources", "{sources}");
        }
    }
}
