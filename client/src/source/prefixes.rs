//! A set of directories and URL prefixes. Whether a path is inside a directory is decided after resolving all symbolic
//! links.

use mooncake_proto::source::{Prefix, Scheme, Source};
use std::{
    fmt,
    path::{Component, Path, PathBuf},
};
use url::Url;

/// The flag that fills the list; every refusal names it.
pub(crate) const ALLOW_FLAG: &str = "--allow-source";

/// The values of `--allow-source`, or the prefix to which a key or a credential is limited.
#[derive(Clone, Debug, Default)]
pub struct Prefixes {
    entries: Vec<Entry>,
}

#[derive(Clone, Debug)]
enum Entry {
    Directory(PathBuf),
    Prefix(Prefix),
}

impl Prefixes {
    pub(super) fn parse<S: AsRef<str>>(prefixes: &[S]) -> Result<Self, String> {
        let entries = prefixes.iter().map(|text| Entry::parse(text.as_ref()));
        Ok(Self {
            entries: entries.collect::<Result<_, _>>()?,
        })
    }

    /// Each prefix, normalized.
    pub(super) fn names(&self) -> impl Iterator<Item = String> {
        self.entries.iter().map(Entry::to_string)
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
        let leads_there = |directory: &PathBuf| {
            directory
                .canonicalize()
                .is_ok_and(|real| resolved.starts_with(real))
        };
        // A directory that is a prefix of a resolved path contains no links, so the first test needs no disk access.
        self.directories().any(|f| resolved.starts_with(f))
            || self
                .directories()
                .filter(|f| written.starts_with(f))
                .any(leads_there)
            || self
                .directories()
                .filter(|f| !written.starts_with(f))
                .any(leads_there)
    }

    /// Whether `path` as written is inside an allowed directory as written. Only this can be checked for a path that
    /// does not exist.
    pub(crate) fn allows_as_written(&self, path: &Path) -> bool {
        let plain = !path.components().any(|c| matches!(c, Component::ParentDir));
        plain && self.directories().any(|directory| path.starts_with(directory))
    }

    fn directories(&self) -> impl Iterator<Item = &PathBuf> {
        self.entries.iter().filter_map(|entry| match entry {
            Entry::Directory(directory) => Some(directory),
            Entry::Prefix(_) => None,
        })
    }
}

impl Entry {
    fn parse(text: &str) -> Result<Self, String> {
        let wrong = |why: &str| format!("{ALLOW_FLAG} '{text}': {why}");
        if text.is_empty() {
            return Err(wrong("is empty; use / to allow every local file"));
        }
        if !text.contains("://") {
            let directory = std::path::absolute(text).map_err(|e| wrong(&e.to_string()))?;
            if directory.components().any(|c| matches!(c, Component::ParentDir)) {
                return Err(wrong("contains '..': write the directory's path without it"));
            }
            return Ok(Self::Directory(directory));
        }
        let url = Url::parse(text).map_err(|e| wrong(&e.to_string()))?;
        if url.query().is_some() || url.fragment().is_some() {
            return Err(wrong("a prefix has no query and no fragment"));
        }
        let form = match Scheme::of(url.as_str()) {
            Some(Scheme::File) => {
                let directory = url.to_file_path().map(Self::Directory);
                return directory.map_err(|()| wrong("a file:// URL names no host"));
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
                    "'{}:' is not supported; use a directory, http(s)://, hf://, oci://, s3://, gs://, az:// or \
                     push://",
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
            Self::Directory(directory) => write!(f, "{}", directory.display()),
            Self::Prefix(prefix) => prefix.fmt(f),
        }
    }
}
