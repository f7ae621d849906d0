//! The sources that this node may read, and how messages name a source.
//!
//! Guaranteed: a path counts as inside a folder only after every symbolic link in it was resolved, compared
//! component by component; a URL only if scheme, host and port are equal and its path continues the prefix at
//! a `/`. The default list is empty: nothing may be read. No query string, fragment or user-info is ever part
//! of a message.
//!
//! Not guaranteed: anything about what a web server hands out below an allowed prefix. Redirects have rules
//! of their own, see [`super::http`].

use super::{
    backend::{self, SourceError},
    bucket::Object,
    credentials::Credentials,
    hub::{self, HubPath},
    oci::{self, Reference},
    trust::Trust,
};
use crate::task::TaskFailure;
use mooncake_proto::{api::PUSH_SOURCE, failure::Code, manifest::SIGNATURE_FILE, scope::Scope};
use std::{
    fmt,
    path::{Component, Path, PathBuf},
    sync::Arc,
};
use url::Url;

/// The flag that fills the list; every refusal names it.
pub const ALLOW_FLAG: &str = "--allow-source";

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
    Prefix(Url),
    /// A hub, registry or object store: the leading components of `org/name`, `host/repository` or `bucket/key`.
    Store {
        scheme: String,
        prefix: Vec<String>,
    },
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
pub fn redact(url: &Url) -> String {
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
        let invalid = |why: String| {
            let forms = "use file:///absolute/path, /absolute/path, http(s)://…, hf://ORG/NAME, oci://…, s3://…, gs://… or az://…";
            TaskFailure::fatal(
                Code::SourceInvalid,
                format!("the source cannot be used: {why}; {forms}"),
            )
        };
        if text.is_empty() {
            return Err(invalid("it is missing".into()));
        }
        if text.starts_with('/') {
            return Ok(Self::Path(text.into()));
        }
        let url = Url::parse(text).map_err(|e| invalid(format!("it is not a URL ({e})")))?;
        if !url.username().is_empty() || url.password().is_some() {
            return Err(invalid(
                "it holds a user name or password, which would be stored and shown".into(),
            ));
        }
        match url.scheme() {
            "http" | "https" => Ok(Self::Url(url)),
            "hf" | "oci" | "s3" | "gs" | "az" | "data" | "push" => {
                let location = Self::Url(url);
                backend::open(&location)?;
                Ok(location)
            }
            "file" => match url.to_file_path() {
                Ok(path) => Ok(Self::Path(path)),
                Err(()) => Err(invalid("a file:// URL names no host".into())),
            },
            other => Err(invalid(format!("'{other}:' is not supported"))),
        }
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
            oci::registry(text)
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

    /// The errors in the files of `--source-credentials`. Blocking.
    pub(crate) fn check_credentials(&self) -> Vec<String> {
        self.credentials.check()
    }

    /// How many credential files cannot be used now. Blocking.
    pub(crate) fn count_broken_credentials(&self) -> usize {
        self.credentials.count_broken()
    }

    pub(super) fn credentials(&self) -> &Credentials {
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
    pub fn allows_url(&self, url: &Url) -> bool {
        self.entries.iter().any(|e| match e {
            Entry::Folder(_) => false,
            Entry::Prefix(prefix) => url_below(prefix, url),
            Entry::Store { scheme, prefix } => {
                scheme == url.scheme() && components(url).is_ok_and(|all| all.starts_with(prefix))
            }
        })
    }

    /// Whether `resolved`, which is `written` with every symbolic link resolved, may be read. An allowed
    /// directory may itself be behind a link, so this can touch the disk. It tries the directories in `written` first, so
    /// that an allowed share that hangs does not block sources elsewhere.
    pub fn allows_resolved(&self, written: &Path, resolved: &Path) -> bool {
        let folders = || {
            self.entries.iter().filter_map(|e| match e {
                Entry::Folder(folder) => Some(folder),
                Entry::Prefix(_) | Entry::Store { .. } => None,
            })
        };
        let leads_there = |folder: &PathBuf| {
            folder
                .canonicalize()
                .is_ok_and(|folder| resolved.starts_with(folder))
        };
        // A folder that is part of a resolved path holds no link itself.
        folders().any(|f| resolved.starts_with(f))
            || folders().filter(|f| written.starts_with(f)).any(leads_there)
            || folders().filter(|f| !written.starts_with(f)).any(leads_there)
    }

    /// Whether `path` as written is inside an allowed directory as written. Only this can be checked for a path that
    /// does not exist.
    pub fn allows_as_written(&self, path: &Path) -> bool {
        let plain = !path.components().any(|c| matches!(c, Component::ParentDir));
        plain
            && self
                .entries
                .iter()
                .any(|e| matches!(e, Entry::Folder(folder) if path.starts_with(folder)))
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
        if !url.username().is_empty() || url.password().is_some() {
            return Err(wrong("user names and passwords are not supported in URLs"));
        }
        match url.scheme() {
            "http" | "https" => Ok(Self::Prefix(url)),
            scheme @ ("hf" | "oci" | "s3" | "gs" | "az") => {
                let rest = url[url::Position::BeforeHost..].to_ascii_lowercase();
                let mut prefix: Vec<_> = rest.split_terminator('/').map(str::to_owned).collect();
                if text.contains('*') {
                    return Err(wrong(
                        "wildcards are not supported; a prefix covers everything below it",
                    ));
                } else if scheme == "oci" {
                    prefix = oci::prefix(&url[url::Position::BeforeHost..]).ok_or_else(|| {
                        wrong("use oci://, oci://REGISTRY/ or oci://REGISTRY/REPOSITORY, in lowercase and without a tag")
                    })?;
                } else if scheme != "hf" && !prefix.is_empty() {
                    prefix = components(&url).map_err(|e| wrong(&e.to_string()))?;
                } else if prefix.len() > 2 || !prefix.iter().all(|name| hub::is_name(name)) {
                    return Err(wrong("use hf://, hf://ORG/ or hf://ORG/NAME"));
                }
                Ok(Self::Store {
                    scheme: scheme.into(),
                    prefix,
                })
            }
            "push" if url.as_str() == PUSH_SOURCE => Ok(Self::Store {
                scheme: "push".into(),
                prefix: Vec::new(),
            }),
            "push" => Err(wrong(
                "nothing can follow push://. Tokens decide who may push which models",
            )),
            "file" => url
                .to_file_path()
                .map(Self::Folder)
                .map_err(|()| wrong("a file:// URL names no host")),
            other => Err(wrong(&format!(
                "'{other}:' is not supported; use a folder, http(s)://, hf://, oci://, s3://, gs://, az:// or push://"
            ))),
        }
    }
}

impl fmt::Display for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Folder(folder) => write!(f, "{}", folder.display()),
            Self::Prefix(url) => f.write_str(url.as_str()),
            Self::Store { scheme, prefix } => write!(f, "{scheme}://{}", prefix.join("/")),
        }
    }
}

/// What an [`Entry::Store`] is compared with. Hub names are case-insensitive.
fn components(url: &Url) -> Result<Vec<String>, SourceError> {
    if url.scheme() == "push" {
        return Ok(Vec::new());
    }
    if url.scheme() == "hf" {
        let HubPath { org, name, .. } = HubPath::parse(url)?;
        return Ok(vec![org.to_ascii_lowercase(), name.to_ascii_lowercase()]);
    }
    if url.scheme() == "oci" {
        return Ok(Reference::parse(url)?.components());
    }
    let key = Object::parse(url)?.key;
    Ok(url
        .host_str()
        .into_iter()
        .chain(key.as_ref().split_terminator('/'))
        .map(str::to_owned)
        .collect())
}

/// Undoes percent-encoding.
pub(super) fn decode(text: &str) -> Result<String, SourceError> {
    let decoded = percent_encoding::percent_decode_str(text).decode_utf8();
    decoded
        .map(Into::into)
        .map_err(|_| SourceError::Invalid("the path is not UTF-8. Write a literal % as %25"))
}

/// Appends path segments, percent-encoding each.
pub(super) fn append<'a>(base: &Url, segments: impl IntoIterator<Item = &'a str>) -> Url {
    let mut url = base.clone();
    url.path_segments_mut()
        .expect("a URL with a host")
        .pop_if_empty()
        .extend(segments);
    url
}

/// Whether `url` is `prefix` or below it, and has no credentials. The URL parser has resolved dot segments, even encoded ones.
fn url_below(prefix: &Url, url: &Url) -> bool {
    let plain = url.username().is_empty() && url.password().is_none();
    let origin = prefix.scheme() == url.scheme()
        && prefix.host() == url.host()
        && prefix.port_or_known_default() == url.port_or_known_default();
    let (Some(base), Some(path)) = (prefix.path_segments(), url.path_segments()) else {
        return false;
    };
    // "/models/" allows what "/models" allows.
    let base: Vec<_> = base.collect();
    let base = base.strip_suffix(&[""]).unwrap_or(&base);
    let path: Vec<_> = path.collect();
    // A server that decodes %2F after it has split the path would climb out of the prefix.
    let climbs = path.iter().any(|segment| {
        let lower = segment
            .to_ascii_lowercase()
            .replace("%2f", "/")
            .replace("%5c", "/")
            .replace("%2e", ".");
        lower.contains(['/', '\\']) && lower.split(['/', '\\']).any(|part| part == "..")
    });
    plain && origin && !climbs && path.starts_with(base)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn url(text: &str) -> Url {
        Url::parse(text).unwrap()
    }

    #[test]
    fn urls_below_a_prefix() {
        let list = AllowList::parse(&["https://host/models/", "http://[::1]:8080"]).unwrap();
        for good in [
            "https://host/models/a/b",
            "https://HOST:443/models/a?sig=1",
            "https://host/models",
            "http://[::1]:8080/x",
        ] {
            assert!(list.allows_url(&url(good)), "{good}");
        }
        for bad in [
            "https://host/models-other/a",
            "https://host/model",
            "http://host/models/a",
            "https://host:444/models/a",
            "https://host.evil/models/a",
            "https://host@evil/models/a",
            "https://host/models/../secret",
            "https://host/models/%2e%2e/secret",
            "https://host/models/%2e%2e%2fsecret",
            "https://host/models/x%2F..%2F..%2Fsecret",
            "https://host/models/..%5Csecret",
            "http://[::1]/x",
            "https://user@host/models/a",
            "https://user:secret@host/models/a",
        ] {
            assert!(!list.allows_url(&url(bad)), "{bad}");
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
    fn hubs_and_buckets_are_compared_by_component() {
        let list = AllowList::parse(&[
            "hf://Org/",
            "hf://other/m",
            "s3://b/my models/",
            "gs://",
            "az://c",
        ])
        .unwrap();
        for good in [
            "hf://org/x",
            "hf://other/m@v1/f",
            "s3://b/my%20models/f",
            "gs://any/f",
            "az://c/f",
        ] {
            assert!(list.allows_url(&url(good)), "{good}");
        }
        for bad in [
            "hf://org2/x",
            "hf://other/m2",
            "s3://b",
            "s3://b/my models2",
            "s3://b/my models/..%2Ff",
            "s3://c/f",
        ] {
            assert!(!list.allows_url(&url(bad)), "{bad}");
        }
        for bad in [
            "hf://o/m@main",
            "hf://o/m/f",
            "s3://b/*",
            "s3://host:9000/b",
            "s3:///b",
        ] {
            assert!(AllowList::parse(&[bad]).is_err(), "{bad}");
        }
    }

    #[test]
    fn locations() {
        let path = |p: &str| Ok(Location::Path(p.into()));
        assert_eq!(Location::parse("/a/b c"), path("/a/b c"));
        assert_eq!(Location::parse("file:///a/b%20c%23"), path("/a/b c#"));
        assert_eq!(Location::parse("file://localhost/a"), path("/a"));
        assert!(matches!(
            Location::parse("https://h/x?sig=s"),
            Ok(Location::Url(_))
        ));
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
        let failure = list.refusal("x.bin", &location);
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
                .refusal("x", &location)
                .message
                .contains("nothing is allowed now")
        );
    }

    #[test]
    fn malformed_prefixes_are_refused() {
        for bad in ["", "ftp://h/", "https://h/x?q=1", "https://u:p@h/", "/a/../b"] {
            assert!(
                AllowList::parse(&[bad]).unwrap_err().contains("--allow-source"),
                "{bad}"
            );
        }
        assert!(AllowList::parse(&["/", "file:///srv/x", "http://h"]).is_ok());
    }
}
