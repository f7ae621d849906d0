//! The HTTP transport under `object_store`.
//!
//! Error bodies never reach `object_store`, which would quote them: S3 echoes key ids and session tokens there.

use super::failure::Failure;
use crate::source::{
    http::{self, Refused},
    limits,
};
use async_trait::async_trait;
use http_body_util::BodyExt;
use mooncake_proto::listed::is_cloud_endpoint;
use object_store::{
    ClientOptions, Extensions,
    client::{
        HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpResponseBody,
        HttpService,
    },
};
use reqwest::{
    Method,
    header::{CONTENT_LENGTH, CONTENT_RANGE, ETAG, HeaderMap, HeaderName, LAST_MODIFIED, RANGE},
};
use serde::{Deserialize, de::IgnoredAny};
use std::time::Duration;

/// Request headers of the instance metadata services of AWS, Google Cloud and Azure.
const METADATA_HEADERS: [&str; 4] = [
    "x-aws-ec2-metadata-token-ttl-seconds",
    "x-aws-ec2-metadata-token",
    "metadata-flavor",
    "metadata",
];
/// The timeout for a request to a metadata service. It is short, because outside a cloud nothing responds.
const METADATA_TIMEOUT: Duration = Duration::from_secs(3);
/// The pauses between attempts to reach a metadata service, which may not be ready when a pod starts.
const METADATA_PAUSES: [Duration; 2] = [Duration::from_millis(500), Duration::from_secs(1)];
const DIRECTORY_TYPES: [&str; 3] = [
    "application/x-directory",
    "application/directory",
    "httpd/unix-directory",
];
/// The headers of an object's response that concern a download. `object_store` refuses others that are not ASCII.
const OBJECT_HEADERS: [HeaderName; 4] = [CONTENT_LENGTH, CONTENT_RANGE, ETAG, LAST_MODIFIED];

#[derive(Clone, Debug)]
pub(super) struct Transport {
    pub(super) client: http::Client,
    pub(super) timeout: Duration,
}

/// Marks a request to the bucket itself, as opposed to those that `object_store` makes to get credentials.
#[derive(Clone)]
struct ToBucket;

pub(super) fn to_bucket() -> Extensions {
    let mut extensions = Extensions::new();
    extensions.insert(ToBucket);
    extensions
}

/// Marks a response from a cloud provider's own endpoint.
#[derive(Clone)]
struct FromCloud;

pub(super) fn is_from_cloud(extensions: &Extensions) -> bool {
    extensions.get::<FromCloud>().is_some()
}

impl From<Failure> for HttpError {
    fn from(failure: Failure) -> Self {
        Self::new(HttpErrorKind::Unknown, failure)
    }
}

fn network(error: reqwest::Error) -> Failure {
    Failure::Connection(error.into())
}

impl HttpConnector for Transport {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

#[async_trait]
impl HttpService for Transport {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        if !METADATA_HEADERS
            .iter()
            .any(|name| request.headers().contains_key(*name))
        {
            return Ok(self.send(request, self.timeout).await?);
        }
        let mut pauses = METADATA_PAUSES.into_iter();
        loop {
            match (self.send(request.clone(), METADATA_TIMEOUT).await, pauses.next()) {
                (Ok(response), _) => return Ok(response),
                (Err(Failure::LoginRefused(mut refused)), _)
                    if refused.refusal.will_pass || refused.refusal.status == 410 =>
                {
                    // Azure's service responds with 410 while it is updated.
                    refused.refusal.will_pass = true;
                    return Err(Failure::LoginRefused(refused).into());
                }
                (Err(_), Some(pause)) => tokio::time::sleep(pause).await,
                // Only these statuses mean a refused login. A machine without a role, or in another cloud, gets others.
                (Err(Failure::LoginRefused(refused)), None)
                    if matches!(refused.refusal.status, 401 | 403) =>
                {
                    return Err(Failure::LoginRefused(refused).into());
                }
                (Err(_), None) => return Err(Failure::NoCredentials.into()),
            }
        }
    }
}

impl Transport {
    async fn send(&self, request: HttpRequest, timeout: Duration) -> Result<HttpResponse, Failure> {
        let is_for_bucket = request.extensions().get::<ToBucket>().is_some();
        let is_head = request.method() == Method::HEAD;
        let download = request.headers().contains_key(RANGE);
        // Only uploads have bodies in several pieces.
        let request = request.map(|body| body.as_bytes().cloned().unwrap_or_default());
        let request = request.try_into().map_err(network)?;
        let response = self.client.send(request, timeout).await;
        let response = response.map_err(Failure::Connection)?;
        let (status, mut headers) = (response.status(), response.headers().clone());
        if !status.is_success() {
            return Err(match is_for_bucket {
                true => Failure::Refused(Refused::read(response, "the bucket").await.into()),
                false => Failure::LoginRefused(Refused::read(response, "the identity service").await.into()),
            });
        }
        if is_head && is_directory(&headers) {
            return Err(Failure::Directory);
        }
        if let Some(coding) =
            http::compression(response.url().path(), &headers).filter(|_| download || is_head)
        {
            return Err(Failure::Compressed(coding));
        }
        let is_cloud = response.url().host_str().is_some_and(is_cloud_endpoint);
        let mut response = HttpResponse::new(if download {
            HttpResponseBody::new(reqwest::Body::from(response).map_err(|e| network(e).into()))
        } else {
            let body = http::read_all(response, limits::MAX_PAGE_BYTES, timeout).await;
            let body = body.map_err(Failure::Network)?;
            if is_for_bucket && !is_head {
                check_page(&body)?;
            }
            body.into()
        });
        if download || is_head {
            let kept = |name: HeaderName| headers.remove(&name).map(|value| (name, value));
            headers = OBJECT_HEADERS.into_iter().filter_map(kept).collect();
        }
        (*response.status_mut(), *response.headers_mut()) = (status, headers);
        if is_cloud {
            response.extensions_mut().insert(FromCloud);
        }
        Ok(response)
    }
}

fn header<'a>(headers: &'a HeaderMap, name: &str) -> &'a str {
    headers
        .get(name)
        .and_then(|value| value.to_str().ok())
        .unwrap_or_default()
}

fn is_directory(headers: &HeaderMap) -> bool {
    let kind = header(headers, "content-type")
        .split(';')
        .next()
        .unwrap_or_default();
    DIRECTORY_TYPES.contains(&kind)
        || header(headers, "x-ms-resource-type") == "directory"
        || header(headers, "x-ms-meta-hdi_isfolder").eq_ignore_ascii_case("true")
}

/// Accepts a page of a listing only if it has a continuation token or says that it is the last. `object_store` would
/// treat any other document, even an error page, as an empty last page.
fn check_page(body: &[u8]) -> Result<(), Failure> {
    #[derive(Default, Deserialize)]
    #[serde(rename_all = "PascalCase")]
    struct Page {
        is_truncated: Option<String>,
        next_continuation_token: Option<String>,
        /// Present only in Azure listings. Azure marks its last page by omitting the continuation marker, so any page
        /// with this element is accepted.
        blobs: Option<IgnoredAny>,
    }
    let page: Page = quick_xml::de::from_reader(body).unwrap_or_default();
    let has_token = page
        .next_continuation_token
        .is_some_and(|token| !token.is_empty());
    match page
        .is_truncated
        .map(|text| text.trim().to_ascii_lowercase())
        .as_deref()
    {
        _ if has_token || page.blobs.is_some() => Ok(()),
        Some("false") => Ok(()),
        Some("true") => Err(Failure::CutListing),
        _ => Err(Failure::Network(
            "it sent a page that is not a listing, or that does not say whether it is the last".into(),
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listing_page_needs_a_continuation_token_or_a_last_page_marker() {
        let listing = |inner: &str| {
            format!("<ListBucketResult xmlns=\"x\">{inner}<Contents/><Contents/></ListBucketResult>")
        };
        for (page, is_accepted) in [
            (listing("<IsTruncated>false</IsTruncated>"), true),
            (
                listing("<IsTruncated>true</IsTruncated><NextContinuationToken>t</NextContinuationToken>"),
                true,
            ),
            (
                "<EnumerationResults><Blobs/><NextMarker/></EnumerationResults>".into(),
                true,
            ),
            (
                listing("<IsTruncated>true</IsTruncated><NextMarker>m</NextMarker>"),
                false,
            ),
            (
                listing("<IsTruncated>true</IsTruncated><NextContinuationToken/>"),
                false,
            ),
            (listing(""), false),
            (
                "<ListBucketResult><IsTruncated>false</IsTruncated><Contents>".into(),
                false,
            ),
            ("<Error><Code>InternalError</Code></Error>".into(), false),
            (String::new(), false),
        ] {
            assert_eq!(check_page(page.as_bytes()).is_ok(), is_accepted, "{page}");
        }
    }
}
