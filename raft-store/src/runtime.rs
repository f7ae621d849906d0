//! openraft's Tokio runtime, with a minimum timeout for calls to other masters.
//!
//! openraft reports a vote as failed after the shortest election timeout, and a heartbeat after one interval. With a
//! heartbeat every 40 ms, it would do so for every call to a healthy master that is 41 ms away.
//!
//! Guaranteed: openraft waits at least [`CALL_TIMEOUT`] for a response. Its own timers (heartbeats, elections, leases
//! and read deadlines) do not go through [`AsyncRuntime::timeout`], and stay as configured.

use std::future::Future;
use std::time::Duration;

use openraft::{AsyncRuntime, OptionalSend, TokioRuntime};

/// The minimum timeout of a call: several round trips around the world. The network layer may apply a shorter one
/// itself.
pub const CALL_TIMEOUT: Duration = Duration::from_secs(1);

/// A Tokio runtime whose timeouts are never shorter than [`CALL_TIMEOUT`]. See the module docs.
#[derive(Debug)]
pub struct Runtime(TokioRuntime);

impl AsyncRuntime for Runtime {
    type JoinError = <TokioRuntime as AsyncRuntime>::JoinError;
    type JoinHandle<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::JoinHandle<T>;
    type Sleep = <TokioRuntime as AsyncRuntime>::Sleep;
    type Instant = <TokioRuntime as AsyncRuntime>::Instant;
    type TimeoutError = <TokioRuntime as AsyncRuntime>::TimeoutError;
    type Timeout<R, T: Future<Output = R> + OptionalSend> = <TokioRuntime as AsyncRuntime>::Timeout<R, T>;
    type ThreadLocalRng = <TokioRuntime as AsyncRuntime>::ThreadLocalRng;

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        TokioRuntime::spawn(future)
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        TokioRuntime::sleep(duration)
    }

    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        TokioRuntime::sleep_until(deadline)
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(
        duration: Duration,
        future: F,
    ) -> Self::Timeout<R, F> {
        TokioRuntime::timeout(duration.max(CALL_TIMEOUT), future)
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(
        deadline: Self::Instant,
        future: F,
    ) -> Self::Timeout<R, F> {
        TokioRuntime::timeout_at(deadline, future)
    }

    fn is_panic(join_error: &Self::JoinError) -> bool {
        TokioRuntime::is_panic(join_error)
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        TokioRuntime::thread_rng()
    }

    type Mpsc = <TokioRuntime as AsyncRuntime>::Mpsc;
    type Watch = <TokioRuntime as AsyncRuntime>::Watch;
    type Oneshot = <TokioRuntime as AsyncRuntime>::Oneshot;
    type Mutex<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::Mutex<T>;

    fn new(threads: usize) -> Self {
        Self(TokioRuntime::new(threads))
    }

    fn block_on<F, T>(&mut self, future: F) -> T
    where
        F: Future<Output = T>,
    {
        self.0.block_on(future)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn timeouts_shorter_than_call_timeout_are_extended_to_it() {
        let answer = |after| async move {
            tokio::time::sleep(after).await;
            "granted"
        };
        let heartbeat = Duration::from_millis(40);
        let late = Runtime::timeout(heartbeat, answer(CALL_TIMEOUT / 2)).await;
        assert_eq!(late.ok(), Some("granted"));
        assert!(
            Runtime::timeout(heartbeat, answer(CALL_TIMEOUT * 2))
                .await
                .is_err()
        );
        // A timeout that is already longer is kept.
        let snapshot = CALL_TIMEOUT * 10;
        let late = Runtime::timeout(snapshot, answer(CALL_TIMEOUT * 9)).await;
        assert_eq!(late.ok(), Some("granted"));
    }
}
