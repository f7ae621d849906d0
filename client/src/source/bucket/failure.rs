//! What the failure of a request to an object store means.

use super::Object;
use crate::{
    source::{
        context::SourceFile,
        http::{self, Trouble},
    },
    task::TaskFailure,
};
use mooncake_proto::{failure::Code, text::cut};
use reqwest::{
    StatusCode,
    header::{DATE, HeaderMap},
};
use std::{
    error::Error,
    path::Path,
    time::{Duration, SystemTime},
};

/// S3 and Azure refuse a signature whose time is further off.
const MAX_SKEW: Duration = Duration::from_secs(15 * 60);
/// Failures that pass, although S3 and STS send them with status 400 or 403.
const PASSING: [&str; 5] = [
    "IDPCommunicationError",
    "RequestLimitExceeded",
    "RequestTimeout",
    "Throttling",
    "ThrottlingException",
];
const ARCHIVED: [&str; 3] = ["InvalidObjectState", "BlobArchived", "BlobBeingRehydrated"];

#[derive(Debug, thiserror::Error)]
pub(super) enum Failure {
    #[error("{status}")]
    Refused {
        status: StatusCode,
        headers: Box<HeaderMap>,
        code: Option<String>,
        region: Option<String>,
        proxy_note: String,
    },
    #[error("{0}")]
    Network(String),
    #[error("{0}")]
    Connection(http::ConnectionError),
    #[error("no credentials")]
    NoCredentials,
    #[error("stored with {0}")]
    Compressed(&'static str),
}

fn root<'a>(error: &'a (dyn Error + 'static)) -> &'a (dyn Error + 'static) {
    error.source().map_or(error, root)
}

/// The innermost cause. The outer ones quote URLs and configuration values.
pub(super) fn cause(error: &object_store::Error) -> String {
    root(error).to_string()
}

/// Why no client could be built.
pub(super) fn config_cause(error: &object_store::Error) -> String {
    let cause = cause(error);
    // The library tells only in this text that it does not know a file's `type`.
    match cause
        .strip_prefix("unknown variant `")
        .and_then(|rest| rest.split_once('`'))
    {
        Some((kind, _)) => format!(
            "its credentials file has the type {:?}, which is unsupported. Use a service account key, or the metadata \
             service",
            cut(kind)
        ),
        None => cause,
    }
}

/// The bucket's region, if the request went to another.
pub(super) fn region(error: &object_store::Error) -> Option<String> {
    match root(error).downcast_ref() {
        Some(Failure::Refused { status, region, .. }) if matches!(status.as_u16(), 301 | 307 | 400) => {
            region.clone()
        }
        _ => None,
    }
}

/// How long to wait for new keys, if those could help. Refused keys may have been read in the middle of a rotation.
pub(super) fn renewal_wait(error: &object_store::Error) -> Option<Duration> {
    match root(error).downcast_ref()? {
        Failure::Refused { code: Some(code), .. } if code == "ExpiredToken" => Some(Duration::from_secs(10)),
        Failure::Refused { status, .. } if matches!(status.as_u16(), 401 | 403) => {
            Some(Duration::from_millis(200))
        }
        _ => None,
    }
}

/// Names the proxy, which may have sent the refusal itself.
pub(super) fn proxy_note(error: &object_store::Error) -> &str {
    match root(error).downcast_ref() {
        Some(Failure::Refused { proxy_note, .. }) => proxy_note,
        _ => "",
    }
}

/// Says so if the node has AWS settings that other tools would use.
fn ignored_settings(object: &Object) -> &'static str {
    let variable = std::env::var_os;
    let has_files = || variable("HOME").is_some_and(|home| Path::new(&home).join(".aws").exists());
    let names = ["AWS_PROFILE", "AWS_SHARED_CREDENTIALS_FILE", "AWS_CONFIG_FILE"];
    match object.scheme == "s3" && (names.into_iter().any(|name| variable(name).is_some()) || has_files()) {
        true => {
            ". AWS_PROFILE and the files in ~/.aws are ignored; `aws configure export-credentials --format env` prints a profile as variables"
        }
        false => "",
    }
}

/// How far this node's clock is from the server's, if that explains a refusal.
fn skew(headers: &HeaderMap, code: &str, now: SystemTime) -> Option<String> {
    let date = headers
        .get(DATE)
        .and_then(|date| httpdate::parse_http_date(date.to_str().ok()?).ok());
    let skew = date.map(|date| now.duration_since(date).unwrap_or_else(|ahead| ahead.duration()));
    match skew.filter(|skew| *skew >= MAX_SKEW) {
        Some(skew) => Some(format!("{} minutes", skew.as_secs() / 60)),
        None => (code == "RequestTimeTooSkewed").then(|| "too much".into()),
    }
}

pub(super) fn trouble(file: &SourceFile, object: &Object, error: &object_store::Error) -> Trouble {
    let message = |what: String| format!("cannot read {}: {what}", file.location);
    let variables = object.variables;
    let (status, headers, code, region) = match root(error).downcast_ref() {
        Some(Failure::Refused {
            status,
            headers,
            code,
            region,
            ..
        }) => (*status, headers, code.as_deref().unwrap_or_default(), region),
        Some(Failure::Network(why)) => return Trouble::transient(why),
        Some(Failure::Connection(error)) => return error.trouble(file),
        Some(Failure::NoCredentials) => {
            let what = format!(
                "this node has no credentials, and no instance metadata service provided any. Set its {variables} environment variables{}",
                ignored_settings(object)
            );
            return TaskFailure::transient(Code::SourceConfig, message(what)).into();
        }
        Some(Failure::Compressed(coding)) => {
            let what = format!(
                "it is stored with Content-Encoding: {coding}, so its bytes are not the file's. Upload it uncompressed"
            );
            return TaskFailure::fatal(Code::SourceInvalid, message(what)).into();
        }
        None if matches!(error, object_store::Error::InvalidPath { .. }) => {
            let what = format!(
                "an object's key is not a valid file path: {:?}. Rename or remove it",
                error.to_string()
            );
            return TaskFailure::fatal(Code::SourceInvalid, message(what)).into();
        }
        None => return http::protocol(file, format!("failed with {:?}", cause(error))).into(),
    };
    if let Some(trouble) = Trouble::of_status(status, headers) {
        return trouble;
    }
    let (kind, advice) = match (status.as_u16(), region, skew(headers, code, SystemTime::now())) {
        _ if PASSING.contains(&code) => return Trouble::transient(format!("it answered {status} ({code})")),
        _ if ARCHIVED.contains(&code) => (
            Code::SourceArchived,
            "The object is archived. Restore it, or move it to a storage class that can be read immediately"
                .into(),
        ),
        (412, ..) => return file.changed("the object was replaced").into(),
        (416, ..) => return file.size_mismatch("fewer bytes").into(),
        (400 | 401 | 403, _, Some(skew)) => (
            Code::SourceConfig,
            format!("This node's clock differs from the server's by {skew}. Synchronize it"),
        ),
        (301 | 307, Some(region), _) => (
            Code::SourceConfig,
            format!("The bucket is in {region}. Remove AWS_ENDPOINT_URL on this node, or point it there"),
        ),
        (407, ..) => (
            Code::SourceRefused,
            "Put the proxy's login in this node's HTTP_PROXY".into(),
        ),
        (404, ..) => (Code::SourceNotFound, "Check the bucket and the key".into()),
        (401 | 403, ..) => (
            Code::SourceForbidden,
            format!(
                "Check that this node's credentials ({variables}) may list and read it{}",
                ignored_settings(object)
            ),
        ),
        _ => (
            Code::SourceRefused,
            format!("Check this node's {variables} environment variables"),
        ),
    };
    let code = if code.is_empty() {
        String::new()
    } else {
        format!(" ({code})")
    };
    TaskFailure::fatal(kind, message(format!("{status}{code}. {advice}"))).into()
}
