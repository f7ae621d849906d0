//! The HTTP transport under `object_store`, and the meaning of its errors.
//!
//! Error bodies never reach `object_store`, which would quote them: S3 echoes key ids and session tokens there.

use crate::{
    source::{
        context::SourceFile,
        http::{self, Trouble},
        limits,
    },
    task::TaskFailure,
};
use async_trait::async_trait;
use http_body_util::BodyExt;
use mooncake_proto::text::chain;
use object_store::{
    ClientOptions,
    client::{
        HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpResponseBody,
        HttpService,
    },
};
use reqwest::{
    Response, StatusCode,
    header::{HeaderMap, RANGE},
};
use std::{error::Error, time::Duration};

const MAX_ERROR_BYTES: usize = 64 << 10;
/// Request headers of the instance metadata services of AWS, Google Cloud and Azure.
const METADATA_HEADERS: [&str; 4] = [
    "x-aws-ec2-metadata-token-ttl-seconds",
    "x-aws-ec2-metadata-token",
    "metadata-flavor",
    "metadata",
];
/// Outside a cloud, nothing responds to these requests.
const METADATA_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone, Debug)]
pub(super) struct Transport {
    pub(super) client: reqwest::Client,
    pub(super) timeout: Duration,
}

#[derive(Debug, thiserror::Error)]
enum Failure {
    #[error("{status}")]
    Refused {
        status: StatusCode,
        headers: Box<HeaderMap>,
        code: Option<String>,
    },
    #[error("{0}")]
    Network(String),
    #[error("no credentials")]
    NoCredentials,
}

impl From<Failure> for HttpError {
    fn from(failure: Failure) -> Self {
        Self::new(HttpErrorKind::Unknown, failure)
    }
}

fn network(error: reqwest::Error) -> Failure {
    Failure::Network(chain(&error.without_url()))
}

impl HttpConnector for Transport {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

#[async_trait]
impl HttpService for Transport {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        if METADATA_HEADERS
            .iter()
            .any(|name| request.headers().contains_key(*name))
        {
            return self
                .send(request, METADATA_TIMEOUT)
                .await
                .map_err(|_| Failure::NoCredentials.into());
        }
        Ok(self.send(request, self.timeout).await?)
    }
}

impl Transport {
    async fn send(&self, request: HttpRequest, timeout: Duration) -> Result<HttpResponse, Failure> {
        let download = request.headers().contains_key(RANGE);
        // Only uploads have bodies in several pieces.
        let request = request.map(|body| body.as_bytes().cloned().unwrap_or_default());
        let response =
            tokio::time::timeout(timeout, self.client.execute(request.try_into().map_err(network)?))
                .await
                .map_err(|_| Failure::Network(format!("no response within {timeout:?}")))?
                .map_err(network)?;
        let (status, headers) = (response.status(), response.headers().clone());
        if !status.is_success() {
            let code = error_code(response, timeout).await;
            return Err(Failure::Refused {
                status,
                headers: Box::new(headers),
                code,
            });
        }
        let mut response = HttpResponse::new(if download {
            HttpResponseBody::new(reqwest::Body::from(response).map_err(|e| network(e).into()))
        } else {
            http::read_all(response, limits::MAX_PAGE_BYTES, timeout)
                .await
                .map_err(Failure::Network)?
                .into()
        });
        (*response.status_mut(), *response.headers_mut()) = (status, headers);
        Ok(response)
    }
}

/// The `<Code>` of an XML error body, such as `NoSuchBucket`.
async fn error_code(response: Response, timeout: Duration) -> Option<String> {
    let body = String::from_utf8(
        http::read_all(response, MAX_ERROR_BYTES, timeout)
            .await
            .ok()?
            .into(),
    )
    .ok()?;
    let code = body.split_once("<Code>")?.1.split_once('<')?.0;
    (code.len() <= 64 && code.bytes().all(|b| b.is_ascii_alphanumeric())).then(|| code.into())
}

fn root<'a>(error: &'a (dyn Error + 'static)) -> &'a (dyn Error + 'static) {
    error.source().map_or(error, root)
}

/// The innermost cause. The outer ones quote URLs and configuration values.
pub(super) fn cause(error: &object_store::Error) -> String {
    root(error).to_string()
}

/// Classifies a failed request. `variables` names the store's environment variables.
pub(super) fn trouble(file: &SourceFile, variables: &str, error: &object_store::Error) -> Trouble {
    let message = |what: String| format!("cannot read {}: {what}", file.location);
    let (status, headers, code) = match root(error).downcast_ref() {
        Some(Failure::Refused {
            status,
            headers,
            code,
        }) => (*status, headers, code),
        Some(Failure::Network(why)) => return Trouble::transient(why),
        Some(Failure::NoCredentials) => {
            let what = format!(
                "this node has no credentials, and no instance metadata service provided any. Set its {variables} environment variables"
            );
            return TaskFailure::retryable("source_config", message(what)).into();
        }
        None if matches!(error, object_store::Error::InvalidPath { .. }) => {
            let what = format!(
                "an object's key is not a valid file path: {:?}. Rename or remove it",
                error.to_string()
            );
            return TaskFailure::permanent("source_invalid", message(what)).into();
        }
        None => return http::protocol(file, format!("failed with {:?}", cause(error))).into(),
    };
    if let Some(trouble) = Trouble::of_status(status, headers) {
        return trouble;
    }
    let (kind, advice) = match (status.as_u16(), headers.get("x-amz-bucket-region")) {
        (412, _) => return file.changed("the object was replaced").into(),
        (416, _) => return file.size_mismatch("fewer bytes").into(),
        (301 | 307 | 400, Some(region)) => (
            "source_config",
            format!("The bucket is in {region:?}; check AWS_REGION and the credentials on this node"),
        ),
        (404, _) => ("source_not_found", "Check the bucket and the key".into()),
        (401 | 403, _) => (
            "source_forbidden",
            format!("Check that this node's credentials ({variables}) may list and read it"),
        ),
        _ => (
            "source_refused",
            format!("Check this node's {variables} environment variables"),
        ),
    };
    let code = code.as_ref().map(|code| format!(" ({code})")).unwrap_or_default();
    TaskFailure::permanent(kind, message(format!("{status}{code}. {advice}"))).into()
}
