//! The sources that this node may read, with the keys and credentials that apply to them.
//!
//! The default list is empty, so nothing may be read. The list says nothing about what a web server hands out below an allowed
//! prefix. Redirects have [rules of their own](super::http).

use super::{
    credentials::Credentials,
    location::Location,
    prefixes::{ALLOW_FLAG, Prefixes},
    trust::Trust,
};
use crate::task::TaskFailure;
use mooncake_proto::{
    api::PUSH_SOURCE, failure::Code, manifest::SIGNATURE_FILE, scope::Scope, source::registry,
};
use std::{ops::Deref, sync::Arc};
use url::Url;

/// The prefixes below which sources may be read, with their keys and credentials. Empty by default.
#[derive(Clone, Debug, Default)]
pub struct AllowList {
    prefixes: Prefixes,
    /// The registries that are read without TLS.
    plain_http: Vec<String>,
    trust: Arc<Trust>,
    credentials: Arc<Credentials>,
    push_url: Option<String>,
    /// The scope of the token that requested the download.
    scope: Option<Arc<Scope>>,
}

impl Deref for AllowList {
    type Target = Prefixes;
    fn deref(&self) -> &Prefixes {
        &self.prefixes
    }
}

impl AllowList {
    /// Parses the values of `--allow-source`. Each is a directory, its `file://` URL, or a URL prefix. A directory need
    /// not exist yet.
    pub fn parse<S: AsRef<str>>(prefixes: &[S]) -> Result<Self, String> {
        Ok(Self {
            prefixes: Prefixes::parse(prefixes)?,
            ..Self::default()
        })
    }

    /// Adds the values of `--plain-http-registry`, `--trusted-key` and `--source-credentials`.
    pub(crate) fn with_rules(
        self,
        plain_http: &[String],
        trusted_keys: &[String],
        credentials: &[String],
    ) -> Result<Self, String> {
        let host = |text: &String| {
            registry::registry(text)
                .ok_or_else(|| format!("--plain-http-registry '{text}': write HOST or HOST:PORT"))
        };
        Ok(Self {
            plain_http: plain_http.iter().map(host).collect::<Result<_, _>>()?,
            trust: Arc::new(Trust::parse(trusted_keys)?),
            credentials: Arc::new(Credentials::parse(credentials)?),
            ..self
        })
    }

    /// Limits the list to one download's token scope. The masters have checked the sources against that scope, but
    /// without following links or redirects.
    pub(crate) fn within(self, scope: Option<Arc<Scope>>) -> Self {
        Self { scope, ..self }
    }

    /// Fails if a link or a redirect has led the file at `path` to a `target` that is outside the download's scope.
    pub(super) fn check_scope(&self, path: &str, target: &str) -> Result<(), TaskFailure> {
        if self.scope.as_ref().is_none_or(|scope| scope.has_source(target)) {
            return Ok(());
        }
        let of = match path {
            "" => String::new(),
            path => format!(" of '{path}'"),
        };
        let message = format!(
            "the source{of} leads outside the sources of the token that asked for it. Replace the link or \
             redirect with the file"
        );
        Err(TaskFailure::fatal(Code::SourceNotAllowed, message))
    }

    pub(super) fn is_scoped(&self) -> bool {
        self.scope.is_some()
    }

    /// Whether the download's scope has this model.
    pub(super) fn sees(&self, model_id: &str) -> bool {
        self.scope.as_ref().is_none_or(|scope| scope.has_model(model_id))
    }

    /// The URL that callers upload to: `--push-url`, or else `default`. `None` if the list does not allow pushes.
    pub(crate) fn push_url(&self, default: String) -> Option<String> {
        let is_allowed = Url::parse(PUSH_SOURCE).is_ok_and(|url| self.allows_url(&url));
        is_allowed.then(|| self.push_url.clone().unwrap_or(default))
    }

    /// Adds the value of `--push-url`.
    pub(crate) fn with_push_url(self, push_url: Option<String>) -> Result<Self, String> {
        match push_url.is_some() && self.push_url(String::new()).is_none() {
            true => Err(format!("--push-url needs {ALLOW_FLAG} {PUSH_SOURCE}")),
            false => Ok(Self { push_url, ..self }),
        }
    }

    pub(super) fn is_plain_http(&self, registry: &str) -> bool {
        self.plain_http.iter().any(|host| host == registry)
    }

    pub(crate) fn trust(&self) -> &Arc<Trust> {
        &self.trust
    }

    pub(crate) fn credentials(&self) -> &Credentials {
        &self.credentials
    }

    /// Fails if the source of the file at `path` is a URL that is not on the list. Paths are compared when they are
    /// opened, once they are resolved.
    pub(super) fn check(&self, path: &str, location: &Location) -> Result<(), TaskFailure> {
        match location {
            Location::Url(url) if url.scheme() == "data" && path == SIGNATURE_FILE => Ok(()),
            Location::Url(url) if !self.allows_url(url) => Err(self.deny(path, location)),
            _ => Ok(()),
        }
    }

    /// Lists the allowed prefixes. This is the private detail of an [`AllowList::deny`] failure.
    pub(crate) fn summary(&self) -> String {
        if self.is_empty() {
            return String::new();
        }
        let list: Vec<_> = self.names().take(8).collect();
        let more = if self.len() > 8 { ", …" } else { "" };
        format!(
            "{}{}{more} on this node)",
            mooncake_proto::scope::ALLOWED_NOW,
            list.join(", ")
        )
    }

    /// The failure for a `location` that is not on the list.
    pub(crate) fn deny(&self, file: &str, location: &Location) -> TaskFailure {
        let empty = if self.is_empty() {
            " (nothing is allowed now)"
        } else {
            ""
        };
        TaskFailure::fatal(
            Code::SourceNotAllowed,
            format!(
                "this node may not read {}: start its client with {ALLOW_FLAG} and a directory or URL prefix that \
                 covers it{empty}, or name a source it may read",
                location.describe(file)
            ),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn url(text: &str) -> Url {
        Url::parse(text).unwrap()
    }

    #[test]
    fn url_must_be_below_one_of_the_prefixes() {
        let list = AllowList::parse(&["/srv", "https://host/models/", "s3://b/my models/"]).unwrap();
        for (text, expected) in [
            ("https://host/models/a", true),
            ("s3://b/my%20models/f", true),
            ("https://host/other", false),
            ("file:///srv/a", false),
        ] {
            assert_eq!(list.allows_url(&url(text)), expected, "{text}");
        }
        assert!(!AllowList::default().allows_url(&url("https://host/")));
    }

    #[test]
    fn directories_are_compared_by_component_after_resolving_links() {
        let tmp = tempfile::tempdir().unwrap();
        let root = tmp.path().canonicalize().unwrap();
        let (inside, sibling) = (root.join("models"), root.join("models-private"));
        std::fs::create_dir_all(&inside).unwrap();
        std::fs::create_dir_all(&sibling).unwrap();
        std::fs::write(inside.join("a"), "a").unwrap();
        std::fs::write(sibling.join("b"), "b").unwrap();
        std::os::unix::fs::symlink(&sibling, inside.join("link")).unwrap();
        std::os::unix::fs::symlink(&inside, root.join("alias")).unwrap();
        let list = AllowList::parse(&[root.join("alias").to_str().unwrap()]).unwrap();
        let alias = root.join("alias");
        for written in [alias.join("a"), inside.join("a"), root.join("any/other/a")] {
            assert!(
                list.allows_resolved(&written, &inside.join("a")),
                "the allowed folder may be a link itself"
            );
        }
        assert!(
            !list.allows_resolved(&sibling.join("b"), &sibling.join("b")),
            "a longer name is not inside"
        );
        assert!(
            !list.allows_resolved(&alias.join("link/b"), &sibling.join("b")),
            "links do not lead out"
        );
        assert!(!list.allows_as_written(&root.join("alias/../models-private/b")));
        assert!(!AllowList::default().allows_resolved(&inside.join("a"), &inside.join("a")));
    }

    #[test]
    fn source_location_parses_paths_and_urls_and_rejects_invalid_ones() {
        let path = |p: &str| Ok(Location::Path(p.into()));
        assert_eq!(Location::parse("/a/b c"), path("/a/b c"));
        assert_eq!(Location::parse("file:///a/b%20c%23"), path("/a/b c#"));
        assert_eq!(Location::parse("file://localhost/a"), path("/a"));
        std::assert_matches!(Location::parse("https://h/x?sig=s"), Ok(Location::Url(_)));
        for bad in [
            "",
            "a/b",
            "file://other/a",
            "ftp://h/x",
            "https://user:secret@h/x",
        ] {
            let failure = Location::parse(bad).unwrap_err();
            assert_eq!(
                (failure.code.as_str(), failure.retryable),
                ("source_invalid", false),
                "{bad}"
            );
            assert!(!failure.message.contains("secret"));
        }
    }

    #[test]
    fn denied_source_error_names_the_allow_source_flag_and_hides_the_url_query() {
        let list = AllowList::parse(&["/srv/models"]).unwrap();
        let location = Location::parse("https://h/m/x.bin?X-Signature=s3cret#frag").unwrap();
        assert!(!list.deny("x.bin", &location).message.contains("/srv/models"));
        let mut failure = list.deny("x.bin", &location);
        failure.message += &list.summary();
        assert_eq!(failure.code, "source_not_allowed");
        for part in ["--allow-source", "https://h/m/x.bin?…", "/srv/models", "'x.bin'"] {
            assert!(
                failure.message.contains(part),
                "{part} is missing in: {}",
                failure.message
            );
        }
        assert!(!failure.message.contains("s3cret") && !failure.message.contains("frag"));
        assert!(
            AllowList::default()
                .deny("x", &location)
                .message
                .contains("nothing is allowed now")
        );
    }

    #[test]
    fn malformed_prefixes_are_refused() {
        let all = "|ftp://h/|https://h/x?q=1|https://u:p@h/|/a/../b|hf://o/m@main|hf://o/m/f|oci://reg/m:v1|s3://b/*|s3://host:9000/b";
        for bad in all.split('|') {
            assert!(
                AllowList::parse(&[bad]).unwrap_err().contains("--allow-source"),
                "{bad}"
            );
        }
        assert!(AllowList::parse(&["/", "file:///srv/x", "http://h"]).is_ok());
    }
}
