//! Appends audit entries to their file on a separate thread, so that a slow disk cannot stop the API.
//!
//! An entry that cannot be written goes to the program's log, is counted, and shows as `lost` in a later entry.

use mooncake_proto::{text::escape_json, time::rfc3339};
use parking_lot::Mutex;
use serde_json::Value;
use std::{
    fs::{File, OpenOptions},
    io::{self, Write},
    os::unix::fs::OpenOptionsExt,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
        mpsc::{SyncSender, sync_channel},
    },
    time::{Duration, Instant, UNIX_EPOCH},
};
use tokio::sync::oneshot;

const MAX_QUEUED: usize = 4096;
/// While a write has taken longer than this, new entries are not queued behind it.
const HUNG_AFTER: Duration = Duration::from_secs(10);
/// The maximum number of entries per [`WINDOW`] for callers without a valid token, who could otherwise fill the disk.
const MAX_ANONYMOUS: u32 = 120;
const WINDOW: Duration = Duration::from_secs(60);

static QUEUED: AtomicU64 = AtomicU64::new(0);
static LOST: AtomicU64 = AtomicU64::new(0);

/// The number of entries that this process could not write.
pub fn lost_entries() -> u64 {
    LOST.load(Relaxed)
}

/// Waits for the queued entries before an exit.
pub(crate) fn flush(timeout: Duration) {
    let deadline = Instant::now() + timeout;
    while let entries @ 1.. = QUEUED.load(Relaxed) {
        if Instant::now() >= deadline {
            return tracing::error!(
                entries,
                "exiting with unwritten audit or access log entries. Check that file's disk"
            );
        }
        std::thread::sleep(Duration::from_millis(1));
    }
}

/// The entries of one file that are lost, and that no later entry has reported yet.
struct Gap {
    name: &'static str,
    entries: AtomicU64,
    /// When the write that is in progress started.
    writing_since: Mutex<Option<Instant>>,
}

impl Gap {
    fn add(&self, error: &dyn std::error::Error, entry: &Value) {
        LOST.fetch_add(1, Relaxed);
        self.entries.fetch_add(1, Relaxed);
        tracing::error!(%error, %entry, "cannot write the {} log", self.name);
    }
}

/// A file of JSON lines.
pub struct AuditLog {
    gap: Arc<Gap>,
    queue: SyncSender<(Value, oneshot::Sender<()>)>,
    throttle: Mutex<Throttle>,
}

// The log shares only a counter and a time with its thread, and a panic cannot leave either half updated.
impl std::panic::UnwindSafe for AuditLog {}

struct Throttle {
    window_start: Instant,
    anonymous: u32,
    /// Entries skipped since the last one written.
    suppressed: u64,
}

impl AuditLog {
    /// Opens the log at `path`, and starts its thread. `flag` is the option that named the file, for error messages.
    pub fn open(flag: &'static str, path: &Path) -> Result<Self, String> {
        let failed = |error: io::Error| {
            format!(
                "cannot open {flag} {}: {error}. Name a file in an existing, writable directory",
                path.display()
            )
        };
        open_file(path).map_err(failed)?;
        let (queue, entries) = sync_channel::<(Value, oneshot::Sender<()>)>(MAX_QUEUED);
        let (path, name) = (
            path.to_owned(),
            flag.trim_start_matches('-').trim_end_matches("-log"),
        );
        let gap = Arc::new(Gap {
            name,
            entries: AtomicU64::new(0),
            writing_since: Mutex::default(),
        });
        let shared_gap = gap.clone();
        let write = move || {
            for (mut entry, _done) in entries {
                let lost = gap.entries.load(Relaxed);
                if lost > 0 {
                    entry["lost"] = lost.into();
                }
                let line = format!("{}\n", escape_json(&entry.to_string()));
                *gap.writing_since.lock() = Some(Instant::now());
                // Reopening lets logrotate rename the file without sending a signal.
                match open_file(&path).and_then(|mut file| file.write_all(line.as_bytes())) {
                    Ok(()) => _ = gap.entries.fetch_sub(lost, Relaxed),
                    Err(error) => gap.add(&error, &entry),
                }
                *gap.writing_since.lock() = None;
                QUEUED.fetch_sub(1, Relaxed);
            }
        };
        std::thread::Builder::new()
            .name("audit".into())
            .spawn(write)
            .map_err(failed)?;
        let throttle = Mutex::new(Throttle {
            window_start: Instant::now(),
            anonymous: 0,
            suppressed: 0,
        });
        Ok(Self {
            gap: shared_gap,
            queue,
            throttle,
        })
    }

    /// Adds the time to an entry, and queues it. The returned channel closes when the entry has been handled.
    pub fn append(&self, mut entry: Value, is_anonymous: bool) -> oneshot::Receiver<()> {
        entry["time"] = rfc3339(UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64).into();
        let (done, handled) = oneshot::channel();
        match self.throttle.lock().admit(is_anonymous) {
            None => return handled,
            Some(0) => {}
            Some(suppressed) => entry["suppressed"] = suppressed.into(),
        }
        if self
            .gap
            .writing_since
            .lock()
            .is_some_and(|since| since.elapsed() > HUNG_AFTER)
        {
            self.gap.add(&io::Error::other("its disk hangs"), &entry);
            return handled;
        }
        QUEUED.fetch_add(1, Relaxed);
        if let Err(error) = self.queue.try_send((entry.clone(), done)) {
            QUEUED.fetch_sub(1, Relaxed);
            self.gap.add(&error, &entry);
        }
        handled
    }
}

impl Throttle {
    /// Returns the number of entries skipped before this one, or `None` to skip it too.
    fn admit(&mut self, is_anonymous: bool) -> Option<u64> {
        if self.window_start.elapsed() >= WINDOW {
            (self.window_start, self.anonymous) = (Instant::now(), 0);
        }
        if is_anonymous && self.anonymous == MAX_ANONYMOUS {
            self.suppressed += 1;
            return None;
        }
        self.anonymous += u32::from(is_anonymous);
        Some(std::mem::take(&mut self.suppressed))
    }
}

fn open_file(path: &Path) -> io::Result<File> {
    OpenOptions::new()
        .append(true)
        .create(true)
        .mode(0o640)
        .open(path)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    #[test]
    fn first_audit_entry_after_write_failures_records_the_number_of_lost_entries() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("audit");
        let log = AuditLog::open("--audit-log", &path).unwrap();
        let append_two = || (0..2).for_each(|_| _ = log.append(serde_json::json!({}), false).blocking_recv());
        fs::remove_dir_all(dir.path()).unwrap();
        append_two();
        fs::create_dir(dir.path()).unwrap();
        append_two();
        let lost = |line| serde_json::from_str::<Value>(line).unwrap()["lost"].as_u64();
        let text = fs::read_to_string(path).unwrap();
        assert_eq!(Vec::from_iter(text.lines().map(lost)), [Some(2), None]);
        assert_eq!(lost_entries(), 2);
        *log.gap.writing_since.lock() = Some(Instant::now() - 2 * HUNG_AFTER);
        append_two();
        assert_eq!(lost_entries(), 4);
    }
}
