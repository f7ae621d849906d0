//! Polling for what happens in other processes and threads.

use anyhow::{Context, Result, ensure};
use std::{
    fmt::Display,
    time::{Duration, Instant},
};

/// The time limit of `eventually`. It is long enough for a busy machine, so that only a hang exceeds it.
const DEFAULT_LIMIT: Duration = Duration::from_secs(120);
/// The bounds of the polling interval. It grows during a long wait, because a check may start a process.
const MIN_INTERVAL: Duration = Duration::from_millis(20);
const MAX_INTERVAL: Duration = Duration::from_millis(100);

/// The result of one check: `true` or `Some` ends the wait.
pub trait Readiness {
    /// What the wait returns.
    type Value;
    /// The value to return, or `None` to keep waiting.
    fn ready(self) -> Option<Self::Value>;
}

impl Readiness for bool {
    type Value = ();
    fn ready(self) -> Option<()> {
        self.then_some(())
    }
}

impl<T> Readiness for Option<T> {
    type Value = T;
    fn ready(self) -> Self {
        self
    }
}

/// The time limit of a polling loop. Prefer [`eventually`], unless the future must be `Send`, which the compiler cannot
/// prove of an async closure that borrows.
pub struct Deadline {
    began: Instant,
    limit: Duration,
}

impl Deadline {
    /// Creates a deadline that expires `limit` from now.
    pub fn after(limit: Duration) -> Self {
        Self {
            began: Instant::now(),
            limit,
        }
    }

    /// Sleeps until the next check, or fails if the time is up. `what` describes the awaited state.
    pub async fn pause<D: Display>(&self, what: impl FnOnce() -> D) -> Result<()> {
        ensure!(
            self.began.elapsed() < self.limit,
            "not within {:?}: {}",
            self.limit,
            what()
        );
        tokio::time::sleep((self.began.elapsed() / 10).clamp(MIN_INTERVAL, MAX_INTERVAL)).await;
        Ok(())
    }
}

/// Repeats `check` until it is ready or fails, for at most two minutes. `what` describes the awaited state.
pub async fn eventually<R: Readiness>(
    what: &str,
    mut check: impl AsyncFnMut() -> Result<R>,
) -> Result<R::Value> {
    let deadline = Deadline::after(DEFAULT_LIMIT);
    loop {
        let checked = tokio::time::timeout(DEFAULT_LIMIT, check()).await;
        if let Some(value) = checked
            .with_context(|| format!("the check hangs: {what}"))??
            .ready()
        {
            return Ok(value);
        }
        deadline.pause(|| what).await?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn wait_returns_the_value_or_the_checks_error_or_times_out() {
        let mut results = [Ok(None), Ok(Some(7)), Err(anyhow::anyhow!("broken"))].into_iter();
        let mut next = async || results.next().unwrap_or(Ok(None));
        assert_eq!(eventually("", &mut next).await.unwrap(), 7);
        assert_eq!(eventually("", &mut next).await.unwrap_err().to_string(), "broken");
        let late = Deadline::after(Duration::ZERO)
            .pause(|| "a leader")
            .await
            .unwrap_err();
        assert_eq!(late.to_string(), "not within 0ns: a leader");
    }
}
