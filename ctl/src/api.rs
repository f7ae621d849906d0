//! The released form of the API client. Commands use the typed methods of [`Client`], to which it dereferences.

use crate::error::Failure;
use mooncake_api::{Client, Credentials};
use reqwest::Method;
use serde::{Serialize, de::DeserializeOwned};
use std::{ops::Deref, time::Duration};
use url::Url;

/// A client for the masters.
pub struct Api {
    client: Client,
    /// `--max-wait`.
    pub(crate) max_wait: Option<Duration>,
}

impl Deref for Api {
    type Target = Client;

    fn deref(&self) -> &Client {
        &self.client
    }
}

impl Api {
    /// A client that tries these endpoints in order.
    pub fn new(endpoints: &[Url], timeout: Duration) -> Result<Self, Failure> {
        Self::connect(endpoints, timeout, &Credentials::default())
    }

    pub(crate) fn connect(
        endpoints: &[Url],
        timeout: Duration,
        credentials: &Credentials,
    ) -> Result<Self, Failure> {
        Ok(Self {
            client: Client::new(endpoints, timeout, credentials)?,
            max_wait: None,
        })
    }

    /// Ends `wait` at `--max-wait`. `subject` is the work that it watches.
    pub(crate) async fn within_max_wait<T>(
        &self,
        subject: &str,
        wait: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        let Some(limit) = self.max_wait else {
            return wait.await;
        };
        let timed_out = || {
            Failure::Job(format!(
                "{subject} has not finished within --max-wait {limit:?}, and continues"
            ))
        };
        tokio::time::timeout(limit, wait)
            .await
            .unwrap_or_else(|_| Err(timed_out()))
    }

    /// Like [`Api::new`], trusting only the PEM certificates in `authorities` and sending `token`.
    pub fn with_token(
        endpoints: &[Url],
        timeout: Duration,
        authorities: &str,
        token: &str,
    ) -> Result<Self, Failure> {
        Self::connect(endpoints, timeout, &Credentials::new(authorities, token)?)
    }

    /// Each endpoint's HTTP client, for single requests. It does not send the token.
    pub fn clients(&self) -> impl Iterator<Item = (&Url, &reqwest::Client)> {
        self.client.clients()
    }

    /// Adds the token to a request.
    pub fn authorize(&self, request: reqwest::RequestBuilder) -> reqwest::RequestBuilder {
        self.client.authorize(request)
    }

    /// GETs `path` with `query`.
    pub async fn get<T: DeserializeOwned>(
        &self,
        path: &[&str],
        query: &[(&str, String)],
    ) -> Result<T, Failure> {
        self.poll(path, query, Duration::ZERO).await
    }

    /// GETs `path`, where the master may delay its response by `wait`.
    pub async fn poll<T: DeserializeOwned>(
        &self,
        path: &[&str],
        query: &[(&str, String)],
        wait: Duration,
    ) -> Result<T, Failure> {
        Ok(self.call(Method::GET, path, query, None::<&()>, wait).await?)
    }

    /// POSTs to `path`.
    pub async fn post<T: DeserializeOwned>(
        &self,
        path: &[&str],
        body: Option<&impl Serialize>,
    ) -> Result<T, Failure> {
        Ok(self.call(Method::POST, path, &[], body, Duration::ZERO).await?)
    }

    /// POSTs a request that may take `extra` longer than others, and again for as long as its source is being listed.
    pub async fn post_slow<T: DeserializeOwned>(
        &self,
        path: &[&str],
        body: &impl Serialize,
        extra: Duration,
    ) -> Result<T, Failure> {
        Ok(self.post_listing(path, body, extra).await?)
    }

    /// DELETEs `path`.
    pub async fn delete<T: DeserializeOwned>(
        &self,
        path: &[&str],
        query: &[(&str, String)],
    ) -> Result<T, Failure> {
        Ok(self
            .call(Method::DELETE, path, query, None::<&()>, Duration::ZERO)
            .await?)
    }

    /// GETs `path` and passes the body to `take` in pieces. `begin` is called before each attempt.
    pub async fn download<W>(
        &self,
        path: &[&str],
        query: &[(&str, String)],
        begin: impl FnMut() -> Result<W, Failure>,
        take: impl FnMut(&mut W, &[u8]) -> Result<(), Failure>,
    ) -> Result<W, Failure> {
        self.client.download(path, query, begin, take).await
    }
}
