//! The API client with `--max-wait`. Commands use the typed methods of [`Client`], to which it dereferences.

use crate::error::Failure;
use mooncake_api_client::{Client, Credentials};
use mooncake_proto::api::{ClusterReport, TOLERANCE_SILENCE};
use std::{ops::Deref, time::Duration};
use url::Url;

/// A client for the masters.
pub(crate) struct Api {
    client: Client,
    /// The value of `--max-wait`.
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

    /// Returns the failure tolerance and the leader's view. It reads them twice, because a master that has just stopped
    /// still counts as healthy at first.
    pub(crate) async fn confirmed_tolerance(&self) -> Result<(u32, ClusterReport), Failure> {
        let of = |report: &ClusterReport| report.failure_tolerance.unwrap_or(0);
        let (mut earlier, mut report) = (0, self.members().await?);
        // A new leader has not heard from the others yet, so a rising tolerance is read once more.
        for _ in 0..2 {
            earlier = of(&report);
            tokio::time::sleep(TOLERANCE_SILENCE).await;
            report = self.members().await?;
            if of(&report) <= earlier {
                break;
            }
        }
        // A linearizable read proves a quorum.
        report.has_quorum = Some(true);
        Ok((earlier.min(of(&report)), report))
    }

    /// Runs `wait`, but no longer than `--max-wait`. `subject` names the watched work in the error.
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
