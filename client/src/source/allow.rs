//! The sources that this node may read, and how messages name a source.
//!
//! Guaranteed: a path counts as inside a folder only after every symbolic link in it was resolved, and a URL only if a
//! [`Prefix`] covers it. The default list is empty: nothing may be read. No query string, fragment or user-info is ever part
//! of a message.
//!
//! Not guaranteed: anything about what a web server hands out below an allowed prefix. Redirects have rules
//! of their own, see [`super::http`].

use super::{backend, credentials::Credentials, trust::Trust};
use crate::task::{SourceFailure, TaskFailure};
use mooncake_proto::{
    api::PUSH_SOURCE,
    failure::Code,
    manifest::SIGNATURE_FILE,
    scope::Scope,
    source::{Prefix, Scheme, Source, registry},
};
use std::{
    fmt,
    path::{Component, Path, PathBuf},
    sync::Arc,
};
use url::Url;

/// The flag that fills the list; every refusal names it.
pub(crate) const ALLOW_FLAG: &str = "--allow-source";

/// The prefixes below which sources may be read, with their keys and credentials. Empty by default.
#[derive(Clone, Debug, Default)]
pub struct AllowList {
    entries: Vec<Entry>,
    /// Registries that are read without TLS.
    plain_http: Vec<String>,
    trust: Arc<Trust>,
    credentials: Arc<Credentials>,
    push_url: Option<String>,
    /// Of the token that asked for the download.
    scope: Option<Arc<Scope>>,
}

#[derive(Clone, Debug)]
enum Entry {
    Folder(PathBuf),
    Prefix(Prefix),
}

/// Where a file's bytes come from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Location {
    /// An absolute path, as given (not yet resolved).
    Path(PathBuf),
    /// `http`, `https`, `hf`, `oci`, `s3`, `gs`, `az` or `push`; or `data`, for a detached signature.
    Url(Url),
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Path(path) if path.to_string_lossy().contains(char::is_control) => write!(f, "{path:?}"),
            Self::Path(path) => write!(f, "{}", path.display()),
            Self::Url(url) if url.scheme() == "data" => f.write_str("data:…"),
            Self::Url(url) => f.write_str(&redact(url)),
        }
    }
}

/// A URL for messages and logs: without user info, and with `?…` for its query and fragment.
pub(crate) fn redact(url: &Url) -> String {
    let mut shown = url.clone();
    // These fail only for URLs that cannot have them.
    let _ = shown.set_username("");
    let _ = shown.set_password(None);
    let hidden = url.query().is_some() || url.fragment().is_some();
    shown.set_query(None);
    shown.set_fragment(None);
    if hidden {
        format!("{shown}?…")
    } else {
        shown.into()
    }
}

impl Location {
    /// Whether a caller uploads the file.
    pub(super) fn is_push(&self) -> bool {
        matches!(self, Self::Url(url) if url.as_str() == PUSH_SOURCE)
    }

    /// For messages. `path` is the file that comes from here, or empty during a listing.
    pub(super) fn describe(&self, path: &str) -> String {
        match path {
            "" => self.to_string(),
            path => format!("{self} (the source of '{path}')"),
        }
    }

    /// Reads `file://…`, an absolute path or a remote URL. The error never repeats the text: it may be signed.
    pub fn parse(text: &str) -> Result<Self, TaskFailure> {
        let location = match Source::parse(text).map_err(SourceFailure::from)? {
            Source::Path(path) => Self::Path(path),
            _ => Self::Url(text.parse().map_err(|_| backend::invalid(backend::STAGED))?),
        };
        backend::open(&location)?;
        Ok(location)
    }
}

impl AllowList {
    /// Reads the flag's values: a folder (or `file://` URL of one) or a URL prefix. A folder need
    /// not exist yet.
    pub fn parse<S: AsRef<str>>(prefixes: &[S]) -> Result<Self, String> {
        let entries = prefixes
            .iter()
            .map(|p| Entry::parse(p.as_ref()))
            .collect::<Result<_, _>>()?;
        Ok(Self {
            entries,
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

    /// For one download. The masters have compared its sources with the scope, but only as they are written.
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

    /// Where callers upload to, if the list allows pushes: `--push-url`, or else `default`.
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

    /// Each prefix, normalized.
    pub(super) fn prefixes(&self) -> impl Iterator<Item = String> {
        self.entries.iter().map(Entry::to_string)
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

    /// The number of prefixes.
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Whether nothing is allowed.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Whether `url` may be read.
    pub(crate) fn allows_url(&self, url: &Url) -> bool {
        let source = Source::from_url(url).ok().and_then(|source| Prefix::of(&source));
        source.is_some_and(|source| {
            let mut entries = self.entries.iter();
            entries.any(|entry| matches!(entry, Entry::Prefix(prefix) if prefix.covers(&source)))
        })
    }

    /// Whether `resolved`, which is `written` with every symbolic link resolved, may be read. An allowed
    /// directory may itself be behind a link, so this can touch the disk. It tries the directories in `written` first, so
    /// that an allowed share that hangs does not block sources elsewhere.
    pub(crate) fn allows_resolved(&self, written: &Path, resolved: &Path) -> bool {
        let leads_there =
            |folder: &PathBuf| folder.canonicalize().is_ok_and(|real| resolved.starts_with(real));
        // A folder that is part of a resolved path holds no link itself.
        self.folders().any(|f| resolved.starts_with(f))
            || self.folders().filter(|f| written.starts_with(f)).any(leads_there)
            || self
                .folders()
                .filter(|f| !written.starts_with(f))
                .any(leads_there)
    }

    /// Whether `path` as written is inside an allowed directory as written. Only this can be checked for a path that
    /// does not exist.
    pub(crate) fn allows_as_written(&self, path: &Path) -> bool {
        let plain = !path.components().any(|c| matches!(c, Component::ParentDir));
        plain && self.folders().any(|folder| path.starts_with(folder))
    }

    fn folders(&self) -> impl Iterator<Item = &PathBuf> {
        self.entries.iter().filter_map(|entry| match entry {
            Entry::Folder(folder) => Some(folder),
            Entry::Prefix(_) => None,
        })
    }

    /// The prefixes, as the private detail of [`AllowList::deny`].
    pub(crate) fn summary(&self) -> String {
        if self.is_empty() {
            return String::new();
        }
        let list: Vec<_> = self.prefixes().take(8).collect();
        let more = if self.len() > 8 { ", …" } else { "" };
        format!(
            "{}{}{more} on this node)",
            mooncake_proto::scope::ALLOWED_NOW,
            list.join(", ")
        )
    }

    /// The refusal of `location`.
    pub(crate) fn deny(&self, file: &str, location: &Location) -> TaskFailure {
        let empty = if self.is_empty() {
            " (nothing is allowed now)"
        } else {
            ""
        };
        TaskFailure::fatal(
            Code::SourceNotAllowed,
            format!(
                "this node may not read {}: start its client with {ALLOW_FLAG} and a folder or URL prefix that covers \
                 it{empty}, or name a source it may read",
                location.describe(file)
            ),
        )
    }
}

impl Entry {
    fn parse(text: &str) -> Result<Self, String> {
        let wrong = |why: &str| format!("{ALLOW_FLAG} '{text}': {why}");
        if text.is_empty() {
            return Err(wrong("is empty; use / to allow every local file"));
        }
        if !text.contains("://") {
            let folder = std::path::absolute(text).map_err(|e| wrong(&e.to_string()))?;
            if folder.components().any(|c| matches!(c, Component::ParentDir)) {
                return Err(wrong("holds '..': write the folder itself"));
            }
            return Ok(Self::Folder(folder));
        }
        let url = Url::parse(text).map_err(|e| wrong(&e.to_string()))?;
        if url.query().is_some() || url.fragment().is_some() {
            return Err(wrong("a prefix has no query and no fragment"));
        }
        let form = match Scheme::of(url.as_str()) {
            Some(Scheme::File) => {
                let folder = url.to_file_path().map(Self::Folder);
                return folder.map_err(|()| wrong("a file:// URL names no host"));
            }
            Some(Scheme::Web) => "use http(s)://HOST/PREFIX/, without a user name or password",
            Some(_) if text.contains('*') => {
                return Err(wrong(
                    "wildcards are not supported; a prefix covers everything below it",
                ));
            }
            Some(Scheme::Hub) => "use hf://, hf://ORG/ or hf://ORG/NAME",
            Some(Scheme::Registry) => {
                "use oci://, oci://REGISTRY/ or oci://REGISTRY/REPOSITORY, in lowercase and without a tag"
            }
            Some(Scheme::Bucket(_)) => {
                "use SCHEME://BUCKET/PREFIX/, and set the endpoint and credentials in the environment"
            }
            Some(Scheme::Push) => "nothing can follow push://. Tokens decide who may push which models",
            Some(Scheme::Inline | Scheme::Staged) | None => {
                return Err(wrong(&format!(
                    "'{}:' is not supported; use a folder, http(s)://, hf://, oci://, s3://, gs://, az:// or push://",
                    url.scheme()
                )));
            }
        };
        let prefix = Prefix::parse(url.as_str())
            .ok()
            .filter(|prefix| !prefix.is_below_repository());
        prefix.map(Self::Prefix).ok_or_else(|| wrong(form))
    }
}

impl fmt::Display for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Folder(folder) => write!(f, "{}", folder.display()),
            Self::Prefix(prefix) => prefix.fmt(f),
        }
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
    fn folders_are_compared_by_component_and_after_links() {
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
    fn locations() {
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
    fn refusals_name_the_flag_and_hide_the_query() {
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
