//! Where a file's bytes come from, and how messages name that. No query string, fragment or user info is ever part of a message.

use super::failure::{STAGED, invalid};
use crate::task::{SourceFailure, TaskFailure};
use bytes::Bytes;
use mooncake_model_files::signature::inline_bytes;
use mooncake_proto::{api::PUSH_SOURCE, source::Source};
use std::{fmt, path::PathBuf};
use url::Url;

pub(super) const INLINE_FORM: &str = "only model.sig can have a data: URL, in base64";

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
    // These calls fail only for URLs that cannot have a user name or password.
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

    /// Describes the location for messages. `path` is the file that comes from it, or empty during a listing.
    pub(super) fn describe(&self, path: &str) -> String {
        match path {
            "" => self.to_string(),
            path => format!("{self} (the source of '{path}')"),
        }
    }

    /// Parses `file://…`, an absolute path or a remote URL. The error never quotes the text, which may be a signed URL.
    pub fn parse(text: &str) -> Result<Self, TaskFailure> {
        let location = match Source::parse(text).map_err(SourceFailure::from)? {
            Source::Path(path) => Self::Path(path),
            _ => Self::Url(text.parse().map_err(|_| invalid(STAGED))?),
        };
        match location.source()? {
            Source::Inline(url) => drop(inline_content(&url)?),
            Source::Staged(_) => return Err(invalid(STAGED).into()),
            _ => {}
        }
        Ok(location)
    }

    /// The kind of source, with the parts of its name.
    pub(super) fn source(&self) -> Result<Source, SourceFailure> {
        Ok(match self {
            Self::Path(path) => Source::Path(path.clone()),
            Self::Url(url) => Source::from_url(url)?,
        })
    }
}

/// The bytes of a `data:` URL.
pub(super) fn inline_content(url: &Url) -> Result<Bytes, SourceFailure> {
    Ok(inline_bytes(url.as_str())
        .ok_or_else(|| invalid(INLINE_FORM))?
        .into())
}
