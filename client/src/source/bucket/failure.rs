//! Interprets the failures of requests to an object store.

use super::Object;
use crate::{
    source::{
        failure::RequestError,
        file::SourceFile,
        http::{self, Refused},
    },
    task::TaskFailure,
};
use mooncake_proto::{failure::Code, source::Cloud, text::cut};
use reqwest::header::{DATE, HeaderMap};
use std::{
    error::Error,
    path::Path,
    time::{Duration, SystemTime},
};

/// The largest clock skew at which S3 and Azure accept a signature.
const MAX_SKEW: Duration = Duration::from_secs(15 * 60);
const ARCHIVED: [&str; 3] = ["InvalidObjectState", "BlobArchived", "BlobBeingRehydrated"];

#[derive(Debug, thiserror::Error)]
pub(super) enum Failure {
    #[error("{}", .0.refusal)]
    Refused(Box<Refused>),
    /// The service that issues the node's credentials refused the request, so the bucket was never contacted.
    #[error("{}", .0.refusal)]
    LoginRefused(Box<Refused>),
    #[error("it is a directory")]
    Directory,
    #[error("{0}")]
    Network(String),
    #[error("{0}")]
    Connection(http::ConnectionError),
    #[error("this node has no credentials, and no instance metadata service provided any")]
    NoCredentials,
    #[error(
        "it is stored with Content-Encoding: {0}, so its bytes are not the file's. Upload it uncompressed"
    )]
    Compressed(&'static str),
    #[error(
        "the store truncated its listing without a continuation token. Listing needs ListObjectsV2 support. Send a \
         manifest instead"
    )]
    CutListing,
}

fn root<'a>(error: &'a (dyn Error + 'static)) -> &'a (dyn Error + 'static) {
    error.source().map_or(error, root)
}

/// The innermost cause. The outer ones quote URLs and configuration values.
pub(super) fn cause(error: &object_store::Error) -> String {
    root(error).to_string()
}

/// Explains why an `object_store` client could not be built.
pub(super) fn config_cause(error: &object_store::Error) -> String {
    let cause = cause(error);
    // Only this error text reveals that the library does not know the `type` of a credentials file.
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

/// The bucket's region, if the request failed because it went to another region.
pub(super) fn region(error: &object_store::Error) -> Option<String> {
    match root(error).downcast_ref() {
        Some(Failure::Refused(refused)) if matches!(refused.refusal.status, 301 | 307 | 400) => {
            refused.region.clone()
        }
        _ => None,
    }
}

/// How long to wait for new keys, if those could help. Refused keys may have been read in the middle of a rotation.
pub(super) fn renewal_wait(error: &object_store::Error) -> Option<Duration> {
    let (Failure::Refused(refused) | Failure::LoginRefused(refused)) = root(error).downcast_ref()? else {
        return None;
    };
    match refused.refusal.status {
        _ if refused.code == "ExpiredToken" => Some(Duration::from_secs(10)),
        401 | 403 => Some(Duration::from_millis(200)),
        _ => None,
    }
}

/// A hint to append to an error if the node has AWS settings that other tools use but this client ignores.
fn ignored_settings(object: &Object) -> &'static str {
    let variable = std::env::var_os;
    let has_files = || variable("HOME").is_some_and(|home| Path::new(&home).join(".aws").exists());
    let names = ["AWS_PROFILE", "AWS_SHARED_CREDENTIALS_FILE", "AWS_CONFIG_FILE"];
    let is_set = names.into_iter().any(|name| variable(name).is_some());
    match object.cloud == Cloud::Aws && (is_set || has_files()) {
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

pub(super) fn request_error(file: &SourceFile, object: &Object, error: &object_store::Error) -> RequestError {
    let (variables, ignored) = (object.variables, || ignored_settings(object));
    let message = |what: &str| format!("cannot read {}: {what}", file.location);
    let fatal = |code, what: &str| TaskFailure::fatal(code, message(what)).into();
    let (refused, is_login) = match root(error).downcast_ref() {
        Some(Failure::Refused(refused)) => (refused, false),
        Some(Failure::LoginRefused(refused)) => (refused, true),
        Some(Failure::Network(why)) => return RequestError::transient(why),
        Some(Failure::Connection(error)) => return error.request_error(file),
        Some(failure @ Failure::Directory) => return fatal(Code::SourceNotFound, &failure.to_string()),
        Some(failure @ (Failure::Compressed(_) | Failure::CutListing)) => {
            return fatal(Code::SourceInvalid, &failure.to_string());
        }
        Some(failure @ Failure::NoCredentials) => {
            let what = format!(
                "{failure}. Set its {variables} environment variables{}",
                ignored()
            );
            return TaskFailure::transient(Code::SourceConfig, message(&what)).into();
        }
        None if matches!(error, object_store::Error::InvalidPath { .. }) => {
            let why = error.to_string();
            let what = format!("an object's key is not a valid file path: {why:?}. Rename or remove it");
            return fatal(Code::SourceInvalid, &what);
        }
        None => return http::protocol(file, format!("failed with {:?}", cause(error))).into(),
    };
    let skew = skew(&refused.headers, &refused.code, SystemTime::now());
    let (code, advice) = match (refused.refusal.status, &refused.region, skew) {
        (400 | 401 | 403, _, Some(skew)) => (
            Code::SourceConfig,
            format!("this node's clock differs from the server's by {skew}. Synchronize it"),
        ),
        (407, ..) => (Code::SourceRefused, http::PROXY_LOGIN.into()),
        (status, ..) if is_login => (
            if matches!(status, 401 | 403) {
                Code::SourceForbidden
            } else {
                Code::SourceRefused
            },
            format!(
                "this node got no credentials, so the bucket was not asked. Check that the cloud trusts its identity, or set its {variables} variables{}",
                ignored()
            ),
        ),
        _ if ARCHIVED.contains(&&*refused.code) => (
            Code::SourceArchived,
            "the object is archived. Restore it first".into(),
        ),
        (412, ..) => return file.changed("the object was replaced").into(),
        (416, ..) => return file.size_mismatch("fewer bytes").into(),
        (301 | 307, Some(region), _) => (
            Code::SourceConfig,
            format!("the bucket is in {region}. Remove AWS_ENDPOINT_URL on this node, or point it there"),
        ),
        (404, ..) => (Code::SourceNotFound, "check the bucket and the key".into()),
        (401 | 403, ..) => (
            Code::SourceForbidden,
            format!(
                "check that this node's credentials ({variables}) may list and read it{}",
                ignored()
            ),
        ),
        _ => (
            Code::SourceRefused,
            format!("check this node's {variables} environment variables"),
        ),
    };
    refused.request_error(file, code, &advice)
}
