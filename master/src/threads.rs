//! Dedicated threads for Raft and for the node sessions.
//!
//! Their heartbeats must not queue behind requests. Under CPU overload, the kernel favors threads that mostly sleep.

use crate::resources::Resources;
use std::{io, time::Duration};
use tokio::runtime::{Handle, Runtime};

/// A Tokio runtime that may be dropped anywhere, including in async code.
pub(crate) struct Threads {
    handle: Handle,
    owned: Option<Runtime>,
}

impl Threads {
    /// Starts the threads, unless the resources have a runtime.
    pub(crate) fn start(name: &str, threads: usize, resources: &Resources) -> io::Result<Self> {
        if let Some(handle) = resources.runtime.clone() {
            return Ok(Self { handle, owned: None });
        }
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(threads)
            .thread_name(name)
            .enable_all()
            .build()?;
        Ok(Self {
            handle: runtime.handle().clone(),
            owned: Some(runtime),
        })
    }

    pub(crate) fn handle(&self) -> &Handle {
        &self.handle
    }
}

impl Drop for Threads {
    fn drop(&mut self) {
        // Dropping a runtime waits for its threads, which is not allowed on an async thread.
        if let Some(runtime) = self.owned.take() {
            runtime.shutdown_background();
        }
    }
}

/// The CPU time that this thread has used.
pub(crate) fn thread_time() -> Duration {
    let mut time = libc::timespec {
        tv_sec: 0,
        tv_nsec: 0,
    };
    // SAFETY: the pointer refers to the local `time`, an initialized `timespec` that is borrowed exclusively for the
    // call. `clock_gettime` only writes to it, and does not keep the pointer.
    let failed = unsafe { libc::clock_gettime(libc::CLOCK_THREAD_CPUTIME_ID, &mut time) };
    match failed {
        0 => Duration::new(time.tv_sec as u64, time.tv_nsec as u32),
        // The system has no such clock, so a long scheduler round will count as a stall.
        _ => Duration::ZERO,
    }
}
