//! Single requests to one address. Unlike those of [`Api`], they neither retry nor fail over, which would hide
//! problems.

use crate::{api::Api, options::Globals};
use jiff::{Timestamp, fmt::rfc2822::DateTimeParser};
use mooncake_proto::{
    api::{HEADER_SERVED_BY, Problem, ProblemCode},
    text::cut,
};
use reqwest::{Client, RequestBuilder, StatusCode, header::HeaderMap};
use rustls::CertificateError;
use serde::de::DeserializeOwned;
use std::{error::Error, io, time::Duration};
use url::Url;

/// The timeout of a probe. It is longer than a master waits for a leader. A shorter `--timeout` takes precedence.
const TIMEOUT: Duration = Duration::from_secs(5);
const MAX_API_BYTES: usize = 64 << 20;
const MAX_PROBE_BYTES: usize = 1 << 20;

#[derive(Debug, thiserror::Error)]
pub(super) enum ProbeError {
    #[error("{0}")]
    Unreachable(String),
    #[error("invalid certificate: {}", briefly(.0))]
    Certificate(CertificateError),
    #[error("{0}")]
    Token(String),
    /// A master denies this caller. Its message includes the remedies.
    #[error("{0}")]
    Denied(String),
    #[error("{0}")]
    Unexpected(String),
}

/// Describes a certificate error without the list of the certificate's names, which is long and the same for every
/// host.
fn briefly(error: &CertificateError) -> String {
    match error {
        CertificateError::NotValidForNameContext { expected, .. } => {
            format!("certificate not valid for name {:?}", expected.to_str())
        }
        other => other.to_string(),
    }
}

impl From<reqwest::Error> for ProbeError {
    fn from(error: reqwest::Error) -> Self {
        let mut cause: &(dyn Error + 'static) = &error;
        // `io::Error::source` skips the error that it wraps.
        while let Some(inner) = match cause.downcast_ref::<io::Error>() {
            Some(wrapper) => wrapper.get_ref().map(|inner| inner as &(dyn Error + 'static)),
            None => cause.source(),
        } {
            cause = inner;
        }
        match cause.downcast_ref() {
            Some(rustls::Error::InvalidCertificate(reason)) => Self::Certificate(reason.clone()),
            None if error.is_connect() || error.is_timeout() => Self::Unreachable(cause.to_string()),
            _ => Self::Unexpected(cause.to_string()),
        }
    }
}

/// The HTTP port of a master, load balancer or node.
pub(super) struct Target {
    pub(super) url: Url,
    client: Client,
    timeout: Duration,
}

impl Target {
    pub(super) fn all(cli: &Globals, api: &Api) -> Vec<Self> {
        let timeout = cli.timeout.min(TIMEOUT);
        api.clients()
            .map(|(url, client)| Self {
                url: url.clone(),
                client: client.clone(),
                timeout,
            })
            .collect()
    }

    async fn request(&self, path: &str) -> Result<RequestBuilder, ProbeError> {
        let resolved = mooncake_api_client::http::resolve(&self.url).await;
        resolved.map_err(|error| ProbeError::Unreachable(error.to_string()))?;
        let url = format!("{}/{path}", self.url.as_str().trim_end_matches('/'));
        // Do not keep the connection: idle connections to a whole fleet would exhaust the file descriptors.
        Ok(self
            .client
            .get(url)
            .header("connection", "close")
            .timeout(self.timeout))
    }

    /// Reads an API route. This sends the token of `api`, so use it only for the endpoints that the user gave.
    pub(super) async fn read<T: DeserializeOwned>(&self, api: &Api, path: &str) -> Result<T, ProbeError> {
        let request = api.authorize(self.request(&format!("api/v1/{path}")).await?);
        Response::receive(request, MAX_API_BYTES)
            .await?
            .successful()?
            .json()
    }

    /// The body of `/readyz`, whatever its status.
    pub(super) async fn readiness<T: DeserializeOwned>(&self) -> Result<T, ProbeError> {
        Response::receive(self.request("readyz").await?, MAX_PROBE_BYTES)
            .await?
            .json()
    }

    pub(super) async fn scrape(&self) -> Result<Scrape, ProbeError> {
        let response = Response::receive(self.request("metrics").await?, MAX_PROBE_BYTES)
            .await?
            .successful()?;
        let header = |name: &str| response.headers.get(name)?.to_str().ok();
        let date = header("date").and_then(|date| DateTimeParser::new().parse_timestamp(date).ok());
        Ok(Scrape {
            master_id: header(HEADER_SERVED_BY).and_then(|id| id.parse().ok()),
            clock_offset_s: date.map(|date| date.as_second() - Timestamp::now().as_second()),
            text: String::from_utf8_lossy(&response.body).into_owned(),
        })
    }
}

struct Response {
    status: StatusCode,
    headers: HeaderMap,
    body: Vec<u8>,
}

impl Response {
    async fn receive(request: RequestBuilder, limit: usize) -> Result<Self, ProbeError> {
        let mut response = request.send().await?;
        let mut body = Vec::new();
        while let Some(chunk) = response.chunk().await? {
            if body.len() + chunk.len() > limit {
                return Err(ProbeError::Unexpected(format!(
                    "the response exceeds {limit} bytes"
                )));
            }
            body.extend_from_slice(&chunk);
        }
        Ok(Self {
            status: response.status(),
            headers: response.headers().clone(),
            body,
        })
    }

    fn successful(self) -> Result<Self, ProbeError> {
        if self.status.is_success() {
            return Ok(self);
        }
        let detail = match self.json::<Problem>() {
            Ok(problem) if problem.code == ProblemCode::Forbidden => {
                return Err(ProbeError::Denied(format!("{}: {}", self.status, problem.detail)));
            }
            Ok(problem) => format!("{}: {}", self.status, cut(&problem.detail)),
            Err(_) => self.status.to_string(),
        };
        Err(match self.status {
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => ProbeError::Token(detail),
            status if status.is_server_error() => ProbeError::Unreachable(detail),
            _ => ProbeError::Unexpected(detail),
        })
    }

    fn json<T: DeserializeOwned>(&self) -> Result<T, ProbeError> {
        serde_json::from_slice(&self.body)
            .map_err(|_| ProbeError::Unexpected(format!("{} with an unexpected body", self.status)))
    }
}

/// A response from `/metrics`.
pub(super) struct Scrape {
    pub(super) master_id: Option<u64>,
    /// How far the host's clock is ahead of this machine's.
    pub(super) clock_offset_s: Option<i64>,
    text: String,
}

impl Scrape {
    /// The value of the unlabelled integer metric whose name ends in `suffix`.
    pub(super) fn gauge(&self, suffix: &str) -> Option<i64> {
        let mut samples = self.text.lines().filter_map(|line| line.split_once(' '));
        samples.find(|(name, _)| name.ends_with(suffix))?.1.parse().ok()
    }

    pub(super) fn version(&self) -> Option<&str> {
        self.text
            .split_once("_build_info{version=\"")?
            .1
            .split('"')
            .next()
    }
}
