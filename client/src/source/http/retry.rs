//! When to try again, and when to give up.

use super::{Fetcher, fetcher::rate_limited};
use crate::{
    activity,
    source::{SourceConfig, failure::RequestError, file::SourceFile},
    task::{SourceFailure, TaskFailure},
};
use backon::{BackoffBuilder, ExponentialBackoff, ExponentialBuilder};
use mooncake_proto::{api::WaitReason, failure::Code};
use std::time::Duration;

/// The retry state of one request. It is reset whenever the request makes progress.
pub(in crate::source) struct Retry<'a> {
    file: &'a SourceFile,
    config: &'a SourceConfig,
    delays: ExponentialBackoff,
    failures: u32,
}

impl<'a> Retry<'a> {
    pub(in crate::source) fn new(file: &'a SourceFile, config: &'a SourceConfig) -> Self {
        Self {
            file,
            config,
            delays: delays(config),
            failures: 0,
        }
    }

    /// Resets the failure count and the delays, after the request has made progress.
    pub(in crate::source) fn progress(&mut self) {
        self.failures = 0;
        self.delays = delays(self.config);
    }

    /// Makes the next failure final. A listing calls this once its requests together have used up one request's
    /// retries.
    pub(in crate::source) fn exhaust(&mut self) {
        self.failures += self.delays.by_ref().count() as u32;
    }

    /// Waits until the request may be retried, or fails if it must not be.
    pub(in crate::source) async fn after(
        &mut self,
        error: RequestError,
        fetcher: &Fetcher,
    ) -> Result<(), SourceFailure> {
        let (why, refusal) = match error {
            RequestError::Final(failure) => return Err(failure),
            RequestError::Transient { why, refusal } => (why, refusal),
        };
        let pause = refusal
            .as_ref()
            .and_then(|refusal| refusal.retry_after_s)
            .map(Duration::from_secs);
        let is_rate_limit = refusal.as_ref().is_some_and(|refusal| refusal.status == 429);
        let delay = pause
            .map_or(Ok(()), |pause| fetcher.pause(self.file, &why, pause))
            .and_then(|()| self.failed(&why, is_rate_limit))
            .map_err(|failure| SourceFailure { failure, refusal })?;
        let next = match pause {
            Some(pause) => format!("it asked for a pause of {} s", pause.as_secs()),
            None => "trying again".into(),
        };
        let detail = format!("cannot read {}: {why}; {next}", self.file.location);
        let obstacle = activity::wait(WaitReason::SourceBackoff, &detail);
        fetcher
            .activity
            .obstructed(obstacle, delay.max(pause.unwrap_or_default()));
        tokio::time::sleep(delay).await;
        fetcher.turn().await;
        Ok(())
    }

    /// Counts a failure. Returns the delay before the next attempt, or an error if no retries are left.
    fn failed(&mut self, why: &str, is_rate_limit: bool) -> Result<Duration, TaskFailure> {
        self.failures += 1;
        let delay = self.delays.next();
        tracing::debug!(file = %self.file.path, source = %self.file.location, failures = self.failures, "source failed: {why}");
        delay.ok_or_else(|| {
            if is_rate_limit {
                return rate_limited(self.file, why, "later");
            }
            let message = format!(
                "{} cannot be read: {why}; given up after {} tries without progress. {} once that is resolved",
                self.file,
                self.failures,
                self.file.retry_advice()
            );
            TaskFailure::transient(Code::SourceUnavailable, message)
        })
    }
}

fn delays(config: &SourceConfig) -> ExponentialBackoff {
    ExponentialBuilder::new()
        .with_min_delay(config.backoff_min)
        .with_max_delay(config.backoff_max)
        .with_factor(2.0)
        .with_jitter()
        .with_max_times(config.retries as usize)
        .build()
}
