//! The validation rules for a single file path and a single source.

use super::super::{
    INLINE_SOURCE, MAX_DETACHED_SIGNATURE_BYTES, MAX_PATH_BYTES, MAX_PATH_COMPONENT_BYTES, MAX_URL_BYTES,
    SIGNATURE_FILE,
};
use crate::source::{FORMS, Scheme};
use crate::{api::PUSH_SOURCE, text::cut};

/// The maximum depth of a path. It bounds the work of comparing every directory of every path with every file.
const MAX_PATH_COMPONENTS: usize = 64;

/// Checks that a path stays inside the model's directory on any POSIX filesystem.
pub(super) fn check_path(path: &str) -> Result<(), (&'static str, String)> {
    if path.is_empty() {
        return Err(("empty_path", "must not be empty".into()));
    }
    if path.starts_with('/') {
        return Err((
            "absolute_path",
            format!(
                "'{}' is absolute: write it relative to the model's directory",
                cut(path)
            ),
        ));
    }
    if path.len() > MAX_PATH_BYTES {
        return Err((
            "limit_exceeded",
            format!("{} bytes, the limit is {MAX_PATH_BYTES}", path.len()),
        ));
    }
    if let Some(bad) = path.chars().find(|c| c.is_control()) {
        return Err((
            "invalid_character",
            format!("holds the control character {bad:?}"),
        ));
    }
    if path.split('/').count() > MAX_PATH_COMPONENTS {
        let detail = format!("more than {MAX_PATH_COMPONENTS} components");
        return Err(("limit_exceeded", detail));
    }
    for component in path.split('/') {
        match component {
            "" => {
                return Err((
                    "empty_component",
                    format!("'{}' has an empty component ('//' or a final '/')", cut(path)),
                ));
            }
            "." | ".." => {
                return Err((
                    "path_escapes",
                    format!(
                        "'{}' has the component '{component}', which may point outside the model's directory",
                        cut(path)
                    ),
                ));
            }
            c if c.len() > MAX_PATH_COMPONENT_BYTES => {
                return Err((
                    "limit_exceeded",
                    format!(
                        "a component has {} bytes, the limit is {MAX_PATH_COMPONENT_BYTES}",
                        c.len()
                    ),
                ));
            }
            _ => {}
        }
    }
    Ok(())
}

/// Checks that this release can read the source, and that it has no credentials. Errors never quote the URL, because it
/// may be signed.
pub(super) fn check_source(path: &str, text: &str) -> Result<(), (&'static str, String)> {
    let is_inline = path == SIGNATURE_FILE && text.starts_with(INLINE_SOURCE);
    let limit = match is_inline {
        true => INLINE_SOURCE.len() + MAX_DETACHED_SIGNATURE_BYTES.div_ceil(3) * 4,
        false => MAX_URL_BYTES,
    };
    if text.len() > limit {
        return Err((
            "limit_exceeded",
            format!("{} bytes, the limit is {limit}", text.len()),
        ));
    }
    if is_inline || text.starts_with('/') || text == PUSH_SOURCE {
        return Ok(());
    }
    let url = url::Url::parse(text).map_err(|e| ("invalid_url", format!("not a URL ({e}): {FORMS}")))?;
    if !url.username().is_empty() || url.password().is_some() {
        return Err((
            "credentials_in_url",
            "user-info in a URL is refused: it would be stored and shown".into(),
        ));
    }
    match Scheme::of(url.as_str()) {
        Some(Scheme::File) if url.host_str().is_none_or(|h| h.is_empty() || h == "localhost") => Ok(()),
        Some(Scheme::File) => Err((
            "invalid_url",
            "a file:// URL names no host: write file:///absolute/path".into(),
        )),
        Some(Scheme::Web) => Ok(()),
        Some(Scheme::Hub | Scheme::Bucket(_)) if url.query_pairs().any(|(name, _)| name != "versionId") => {
            Err((
                "invalid_url",
                "the only supported parameter is versionId: set credentials on the nodes".into(),
            ))
        }
        Some(Scheme::Hub | Scheme::Bucket(_)) if url.has_host() && url.path().len() > 1 => Ok(()),
        Some(Scheme::Hub | Scheme::Bucket(_)) => Err((
            "invalid_url",
            "names no file: write hf://ORG/NAME@REVISION/PATH or SCHEME://BUCKET/KEY".into(),
        )),
        Some(Scheme::Registry) if url.path().contains("/@blobs/sha256:") && url.query().is_none() => Ok(()),
        Some(Scheme::Registry) => Err((
            "invalid_url",
            "names no layer: write oci://REGISTRY/REPOSITORY/@blobs/sha256:HEX".into(),
        )),
        Some(Scheme::Inline | Scheme::Push | Scheme::Staged) | None => Err((
            "unsupported_scheme",
            format!("'{}:' is not supported: {FORMS}", cut(url.scheme())),
        )),
    }
}
