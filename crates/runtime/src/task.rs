//! Starts Tokio tasks without generating code for each of them.
//!
//! Tokio compiles its whole task machinery again for every type of future or closure that it is given. These functions
//! box the work first, which costs an allocation per task and lets all tasks share one copy. For a `JoinSet` or another
//! runtime, [`FutureExt::boxed`] does the same.

use futures_util::FutureExt;
use std::any::Any;
use tokio::task::{JoinError, JoinHandle};

/// Like [`tokio::spawn`].
pub fn spawn<T: Send + 'static>(future: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    tokio::spawn(future.boxed())
}

/// Like [`tokio::task::spawn_blocking`]: the work starts immediately, and continues if the result is dropped.
pub fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> impl Future<Output = Result<T, JoinError>> + Send + 'static {
    let task = spawn_erased(Box::new(|| Box::new(work())));
    async { Ok(*task.await?.downcast().expect("the work returns this type")) }
}

type Erased = Box<dyn Any + Send>;

fn spawn_erased(work: Box<dyn FnOnce() -> Erased + Send>) -> JoinHandle<Erased> {
    tokio::task::spawn_blocking(work)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn blocking_work_returns_its_result_or_panic_and_runs_without_being_awaited() {
        assert_eq!(spawn_blocking(|| "done").await.unwrap(), "done");
        let panicked = spawn_blocking::<()>(|| panic!("injected bug")).await;
        assert!(panicked.unwrap_err().is_panic());

        let (sender, receiver) = tokio::sync::oneshot::channel();
        drop(spawn_blocking(|| sender.send(7)));
        assert_eq!(receiver.await, Ok(7));
    }
}
