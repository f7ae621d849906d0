//! Detects stalls of the whole machine with two nearly idle threads. One reads the clock, and one syncs a page to the
//! disk.
//!
//! Such a stall is a fault that was not injected, and it affects the masters as it affects these threads. They cannot
//! detect one process waiting for a busy core while another core is free.

use crate::history::{History, Record, Standstill};
use anyhow::{Context, Result};
use std::{
    fs::File,
    os::unix::fs::FileExt,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread::JoinHandle,
    time::Duration,
};

/// The interval between two readings of the clock.
const LOOK_EVERY: Duration = Duration::from_millis(20);
/// The interval between two page writes, which is long enough to add no real load.
const WRITE_EVERY: Duration = Duration::from_millis(200);
const PAGE_BYTES: usize = 4096;
/// A delay of at least this much is recorded as a stall. It is a third of the shortest silence after which a follower
/// starts an election.
const LATE: Duration = Duration::from_millis(120);

/// The threads that watch for stalls, which stop when this is dropped.
pub struct StandstillWatch {
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<()>>,
}

impl StandstillWatch {
    /// Starts recording stalls in `history`. The disk thread writes to a file in `directory`.
    pub fn start(history: &Arc<History>, directory: &Path) -> Result<Self> {
        let mut watch = Self {
            stop: Arc::default(),
            threads: Vec::new(),
        };
        watch.watch(history, "clock", LOOK_EVERY, || ())?;
        let path = directory.join("page");
        let file = File::create(&path).with_context(|| format!("creating {}", path.display()))?;
        watch.watch(history, "disk", WRITE_EVERY, move || {
            // Ignore errors, because this thread watches only for delays, not for a full or broken disk.
            let _ = file
                .write_all_at(&[1; PAGE_BYTES], 0)
                .and_then(|()| file.sync_data());
        })?;
        Ok(watch)
    }

    /// Starts a thread that runs `work` at the interval `every`, and records each iteration that took too long.
    fn watch(
        &mut self,
        history: &Arc<History>,
        name: &str,
        every: Duration,
        work: impl Fn() + Send + 'static,
    ) -> Result<()> {
        let (stop, history) = (self.stop.clone(), history.clone());
        let thread = std::thread::Builder::new()
            .name(format!("standstill-{name}"))
            .spawn(move || {
                while !stop.load(Ordering::Relaxed) {
                    // Restart the measurement each time, so that the time spent recording does not count as a stall.
                    let from_us = history.now_us();
                    work();
                    std::thread::sleep(every);
                    let to_us = history.now_us();
                    if to_us - from_us >= (every + LATE).as_micros() as u64 {
                        history.record(Record::Standstill(Standstill { from_us, to_us }));
                    }
                }
            })
            .context("starting a thread that watches for standstills")?;
        self.threads.push(thread);
        Ok(())
    }
}

impl Drop for StandstillWatch {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            // The threads do not panic, and exit within one interval.
            let _ = thread.join();
        }
    }
}
