//! Appends audit entries to their file on a separate thread, so that a slow disk cannot stop the API.

use mooncake_proto::{text::escape_json, time::rfc3339};
use parking_lot::Mutex;
use serde_json::Value;
use std::{
    fs::{File, OpenOptions},
    io::{self, Write},
    os::unix::fs::OpenOptionsExt,
    path::Path,
    sync::mpsc::{SyncSender, sync_channel},
    time::{Duration, Instant, UNIX_EPOCH},
};
use tokio::sync::oneshot;

const MAX_QUEUED: usize = 4096;
/// Entries per [`WINDOW`] for callers without a valid token, who could otherwise fill the disk.
const MAX_ANONYMOUS: u32 = 120;
const WINDOW: Duration = Duration::from_secs(60);

/// A file of JSON lines.
pub struct AuditLog {
    name: &'static str,
    queue: SyncSender<(String, oneshot::Sender<()>)>,
    throttle: Mutex<Throttle>,
}

struct Throttle {
    window_start: Instant,
    anonymous: u32,
    /// Entries skipped since the last one written.
    suppressed: u64,
}

impl AuditLog {
    /// `flag` is the option that named the file, for errors.
    pub fn open(flag: &'static str, path: &Path) -> Result<Self, String> {
        let failed = |error: io::Error| {
            format!(
                "cannot open {flag} {}: {error}. Name a file in an existing, writable directory",
                path.display()
            )
        };
        open_file(path).map_err(failed)?;
        let (queue, lines) = sync_channel::<(String, oneshot::Sender<()>)>(MAX_QUEUED);
        let (path, name) = (
            path.to_owned(),
            flag.trim_start_matches('-').trim_end_matches("-log"),
        );
        let write = move || {
            for (line, _done) in lines {
                // Reopening lets logrotate rename the file without sending a signal.
                let written =
                    open_file(&path).and_then(|mut file| file.write_all(format!("{line}\n").as_bytes()));
                if let Err(error) = written {
                    tracing::error!(%error, entry = %line, "cannot write the {name} log");
                }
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
            name,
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
        let line = escape_json(&entry.to_string()).into_owned();
        if let Err(error) = self.queue.try_send((line.clone(), done)) {
            tracing::error!(%error, entry = %line, "cannot write the {} log", self.name);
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
