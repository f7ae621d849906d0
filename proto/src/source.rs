//! Where a model's files come from. Every program parses a source here, and compares it with a [`Prefix`].
//!
//! The enums are exhaustive, so that the compiler lists what a new scheme needs. They are not a stable interface.
#![allow(missing_docs)]

mod hub;
mod prefix;
pub mod registry;

pub use hub::{HubPath, hub_name, is_name};
pub use prefix::{Prefix, may_climb};
pub use registry::Reference;

use crate::{api::PUSH_SOURCE, text::cut};
use std::{borrow::Cow, path::PathBuf};
use url::Url;

/// The advice in the error for a source of an unknown form.
pub(crate) const FORMS: &str =
    "use file:///absolute/path, /absolute/path, http(s)://, hf://, oci://, s3://, gs:// or az://";

/// Why a text is not a valid source. The message never quotes the text, which may be a signed URL.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Invalid(Cow<'static, str>);

impl Invalid {
    const fn new(why: &'static str) -> Self {
        Self(Cow::Borrowed(why))
    }

    fn form(why: impl std::fmt::Display) -> Self {
        Self(format!("{why}; {FORMS}").into())
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scheme {
    File,
    Web,
    Hub,
    Registry,
    Bucket(Cloud),
    Inline,
    Push,
    Staged,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cloud {
    Aws,
    Google,
    Azure,
}

impl Cloud {
    pub const fn scheme(self) -> &'static str {
        match self {
            Self::Aws => "s3",
            Self::Google => "gs",
            Self::Azure => "az",
        }
    }
}

impl Scheme {
    /// The scheme of a source or prefix. The rest of the text is not checked.
    pub fn of(text: &str) -> Option<Self> {
        if text.starts_with('/') {
            return Some(Self::File);
        }
        Some(match &*text.split_once(':')?.0.to_ascii_lowercase() {
            "file" => Self::File,
            "http" | "https" => Self::Web,
            "hf" => Self::Hub,
            "oci" => Self::Registry,
            "s3" => Self::Bucket(Cloud::Aws),
            "gs" => Self::Bucket(Cloud::Google),
            "az" => Self::Bucket(Cloud::Azure),
            "data" => Self::Inline,
            "push" => Self::Push,
            "model" | "pin" => Self::Staged,
            _ => return None,
        })
    }

    pub fn is_bucket(text: &str) -> bool {
        matches!(Self::of(text), Some(Self::Bucket(_)))
    }
}

/// A file, or a tree of files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Source {
    /// An absolute path, with its symbolic links unresolved.
    Path(PathBuf),
    Web(Url),
    Hub(HubPath),
    Registry(Reference),
    Bucket(BucketKey),
    /// A detached signature, whose bytes are in the URL.
    Inline(Url),
    /// The caller uploads the files.
    Push,
    /// A version that the cluster has, by its name or by a pin, as it was written.
    Staged(String),
}

impl Source {
    pub fn parse(text: &str) -> Result<Self, Invalid> {
        match Scheme::of(text) {
            _ if text.is_empty() => Err(Invalid::form("it is missing")),
            _ if text.starts_with('/') => Ok(Self::Path(text.into())),
            Some(Scheme::Staged) => Ok(Self::Staged(text.into())),
            _ => Self::from_url(
                &Url::parse(text).map_err(|e| Invalid::form(format!("it is not a URL ({e})")))?,
            ),
        }
    }

    pub fn from_url(url: &Url) -> Result<Self, Invalid> {
        if !url.username().is_empty() || url.password().is_some() {
            return Err(Invalid::form(
                "it holds a user name or password, which would be stored and shown",
            ));
        }
        let unsupported = || Invalid::form(format!("'{}:' is not supported", cut(url.scheme())));
        Ok(match Scheme::of(url.as_str()).ok_or_else(unsupported)? {
            Scheme::File => Self::Path(
                url.to_file_path()
                    .map_err(|()| Invalid::form("a file:// URL names no host"))?,
            ),
            Scheme::Web => Self::Web(url.clone()),
            Scheme::Hub => Self::Hub(HubPath::parse(url)?),
            Scheme::Registry => Self::Registry(Reference::parse(url)?),
            Scheme::Bucket(cloud) => Self::Bucket(BucketKey::parse(cloud, url)?),
            Scheme::Inline => Self::Inline(url.clone()),
            Scheme::Push if url.as_str() == PUSH_SOURCE => Self::Push,
            Scheme::Push => return Err(Invalid::new("nothing can follow push://")),
            Scheme::Staged => Self::Staged(url.as_str().into()),
        })
    }
}

/// An object in a bucket, or a key prefix that covers several objects.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BucketKey {
    pub cloud: Cloud,
    pub url: Url,
    /// The decoded key, without a slash at either end. No part is empty, `.` or `..`.
    pub key: String,
}

impl BucketKey {
    fn parse(cloud: Cloud, url: &Url) -> Result<Self, Invalid> {
        let path = decode(url.path())?;
        let key = path.trim_prefix('/');
        let is_part =
            |part: &str| !matches!(part, "" | "." | "..") && !part.contains(|c: char| c.is_ascii_control());
        if !url.host_str().is_some_and(is_name)
            || url.port().is_some()
            || url.fragment().is_some()
            || url.query_pairs().any(|(name, _)| name != "versionId")
            || !key.split_terminator('/').all(is_part)
        {
            return Err(Invalid::new(
                "expected s3://, gs:// or az:// followed by BUCKET[/KEY][?versionId=ID]. Percent-encode ?, # and % in \
                 keys; set endpoints and credentials on the node",
            ));
        }
        Ok(Self {
            cloud,
            url: url.clone(),
            key: key.trim_end_matches('/').into(),
        })
    }

    pub fn bucket(&self) -> &str {
        self.url.host_str().expect("checked by parse")
    }
}

/// Undoes percent-encoding.
pub fn decode(text: &str) -> Result<String, Invalid> {
    let decoded = percent_encoding::percent_decode_str(text).decode_utf8();
    decoded
        .map(Into::into)
        .map_err(|_| Invalid::new("the path is not UTF-8. Write a literal % as %25"))
}

/// Appends path segments, percent-encoding each.
pub fn append<'a>(base: &Url, segments: impl IntoIterator<Item = &'a str>) -> Url {
    let mut url = base.clone();
    url.path_segments_mut()
        .expect("a URL with a host")
        .pop_if_empty()
        .extend(segments);
    url
}

/// Rewrites a hub source to name this commit, or a registry source to name this digest. `None` for other sources.
pub fn at_commit(source: &str, commit: &str) -> Option<String> {
    let hub = match Source::parse(source).ok()? {
        Source::Hub(hub) => hub,
        Source::Web(url) => HubPath::from_website(&url)?,
        Source::Registry(_) => {
            let name = source.trim_end_matches('/').split('@').next()?;
            return Some(format!("{name}@sha256:{commit}"));
        }
        Source::Path(_) | Source::Bucket(_) | Source::Inline(_) | Source::Push | Source::Staged(_) => {
            return None;
        }
    };
    Some(hub.file(commit, &hub.path).url().into())
}
