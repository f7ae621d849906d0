//! The API client with `--max-wait`. Commands use the typed methods of [`Client`], to which it dereferences.

use crate::error::Failure;
use mooncake_api_client::{Client, Credentials};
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
}
