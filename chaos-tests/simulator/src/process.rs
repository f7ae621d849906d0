//! A simulated process: a Tokio runtime that runs only when the simulation says so, and only until it is idle.
//!
//! A thread that the process starts, for blocking work or a name lookup, runs to its end while everything else waits.

use crate::{
    interpose::{self, now},
    network::{Host, Network},
    sockets::Sockets,
    timeline,
};
use futures_util::FutureExt;
use std::{
    cell::RefCell,
    future::poll_fn,
    mem::ManuallyDrop,
    sync::{Arc, Barrier, atomic::Ordering::Relaxed},
    task::{Poll, Waker},
    time::Duration,
};
use tokio::{runtime::Runtime, task::JoinHandle};

thread_local! {
    /// The kernel state of the running process. It has no destructor, so that the interposed C functions can read it at
    /// any point in a thread's lifetime.
    static CURRENT: ManuallyDrop<RefCell<Option<Box<Kernel>>>> = const { ManuallyDrop::new(RefCell::new(None)) };
}

/// Calls `access` with the running process's kernel state. Returns `None` if the caller is not a simulated process.
pub fn with_current<T>(access: impl FnOnce(&mut Kernel) -> T) -> Option<T> {
    CURRENT.with(|current| current.try_borrow_mut().ok()?.as_deref_mut().map(access))
}

/// The simulated kernel's state for one process.
#[derive(Default)]
pub struct Kernel {
    pub sockets: Sockets,
    /// One barrier per thread that has yet to run. The thread waits at it when it starts, and again when it ends.
    threads: Vec<Arc<Barrier>>,
    /// The time of the process's next timer. It is `Some` only while the process is idle.
    next_timer: Option<Duration>,
    on_idle: Option<Waker>,
}

impl Kernel {
    pub fn defer_thread(&mut self) -> Arc<Barrier> {
        let gate = Arc::new(Barrier::new(2));
        self.threads.push(gate.clone());
        gate
    }

    /// Implements `epoll_wait`. Instead of blocking, it marks the process as idle.
    pub fn poll(&mut self, capacity: usize, timeout_ms: Option<u64>) -> Vec<u64> {
        let tokens = Vec::from_iter(std::iter::from_fn(|| self.sockets.next_event()).take(capacity));
        if tokens.is_empty() && timeout_ms != Some(0) {
            self.next_timer = Some(timeout_ms.map_or(Duration::MAX, |ms| now() + Duration::from_millis(ms)));
            self.on_idle.take().into_iter().for_each(Waker::wake);
        }
        tokens
    }
}

/// A simulated process. Dropping it kills the process.
pub struct Process {
    host: (Host, turmoil_net::HostId),
    runtime: Option<Runtime>,
    kernel: Option<Box<Kernel>>,
    main: JoinHandle<anyhow::Result<()>>,
    pub is_frozen: bool,
    pub clock_error_s: i64,
}

impl Process {
    pub fn new(
        host: Host,
        network: &Network,
        main: impl Future<Output = anyhow::Result<()>> + Send + 'static,
    ) -> Self {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        let runtime = builder
            .enable_all()
            .max_blocking_threads(1)
            .thread_keep_alive(Duration::ZERO)
            .build()
            .expect("descriptors are free");
        Self {
            host: (host, network.id(host)),
            main: runtime.spawn(main),
            runtime: Some(runtime),
            kernel: Some(Box::default()),
            is_frozen: false,
            clock_error_s: 0,
        }
    }

    /// Makes the process runnable. Call this after waking one of its tasks from outside.
    pub fn interrupt(&mut self) {
        self.kernel.iter_mut().for_each(|kernel| kernel.next_timer = None);
    }

    pub fn is_due(&self, now: Duration) -> bool {
        match &self.kernel {
            Some(kernel) if !self.is_frozen => kernel.next_timer <= Some(now) || kernel.sockets.has_events(),
            _ => false,
        }
    }

    /// Runs the process until it is idle. Returns the result of `main` once that has ended.
    pub fn run(&mut self) -> Option<anyhow::Result<()>> {
        let until_idle = || {
            poll_fn(|cx| {
                let is_idle = with_current(|kernel| {
                    kernel.on_idle = Some(cx.waker().clone());
                    kernel.next_timer.is_some()
                });
                if is_idle == Some(true) {
                    Poll::Ready(())
                } else {
                    Poll::Pending
                }
            })
        };
        while self.enter(|runtime| runtime.iter().for_each(|runtime| runtime.block_on(until_idle()))) {}
        let result = self
            .main
            .is_finished()
            .then(|| (&mut self.main).now_or_never())??;
        Some(result.unwrap_or_else(|panic| Err(panic.into())))
    }

    /// Does `work` as this process, and then runs the threads that it has started. Returns whether there were any.
    fn enter(&mut self, work: impl FnOnce(&mut Option<Runtime>)) -> bool {
        self.interrupt();
        turmoil_net::set_current(self.host.1);
        timeline::HOST.store(self.host.0, Relaxed);
        interpose::CLOCK_ERROR_S.store(self.clock_error_s, Relaxed);
        CURRENT.with(|current| current.replace(self.kernel.take()));
        work(&mut self.runtime);
        let threads = with_current(|kernel| std::mem::take(&mut kernel.threads)).unwrap_or_default();
        for gate in &threads {
            gate.wait();
            gate.wait();
        }
        self.kernel = CURRENT.with(|current| current.take());
        timeline::HOST.store(0, Relaxed);
        !threads.is_empty()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.enter(|runtime| runtime.take().into_iter().for_each(Runtime::shutdown_background));
    }
}
