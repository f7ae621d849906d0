//! Determines what a running task is waiting for, from the observations of its downloader, the swarm and the store.

use mooncake_proto::{MAX_SOURCE_PAUSE, api::WaitReason as Reason, pb::session as pb};
use parking_lot::Mutex;
use std::{
    sync::Arc,
    time::{Duration, Instant},
};

/// A task that has received nothing for this long counts as idle. A failed request is reported as the reason for
/// waiting only then, because other connections may make up for it.
const IDLE_AFTER: Duration = Duration::from_secs(3);
/// A task counts as limited by the disk if it was writing for at least this share of a [`WINDOW`].
const DISK_SHARE: f64 = 0.8;
/// How long an idle task is still reported as limited by `--download-limit`. At the lowest limit, one block can take
/// this long if other transfers share the limit.
const LIMITED_FOR: Duration = Duration::from_secs(6);
const WINDOW: Duration = Duration::from_secs(2);
const MAX_DETAIL_CHARS: usize = 1000;

tokio::task_local! {
    /// Collects the failures of the source requests that a task makes before its local copy exists.
    pub(crate) static BEFORE_FILES: Arc<Activity>;
}

/// Observations about the transfer of one model on this node. No other lock is taken while its lock is held.
#[derive(Debug, Default)]
pub(crate) struct Activity(Mutex<Observations>);

#[derive(Debug)]
struct Observations {
    /// The latest failure of the source, and the time of its retry. Bytes that arrive after that time clear it.
    obstacle: Option<(pb::Wait, Instant)>,
    /// The end of the pauses that the source has asked for.
    pause_end: Instant,
    unresumable_bytes: u64,
    peer_obstacle: Option<pb::Wait>,
    unreachable_peers: Vec<String>,
    fetched_bytes: u64,
    moved_at: Instant,
    checked_bytes: u64,
    checked_at: Option<Instant>,
    writers: u32,
    /// The time in this window during which anything was being written, up to `counted_at`.
    busy: Duration,
    counted_at: Instant,
    window_start: Instant,
    is_disk_bound: bool,
}

/// A snapshot of a task's progress.
#[derive(Clone, Copy)]
pub(crate) struct Progress {
    pub(crate) from_source: bool,
    pub(crate) fetched_bytes: u64,
    pub(crate) checked_bytes: u64,
    /// Whether the task has every block, or is reading blocks from before a restart or from other local models.
    pub(crate) is_verifying: bool,
    /// `--download-limit` has just delayed a transfer on this node.
    pub(crate) is_limited: bool,
}

/// A guard that counts as a disk write in progress until it is dropped.
pub(crate) struct Writing<'a>(&'a Activity);

pub(crate) fn wait(reason: Reason, detail: &str) -> pb::Wait {
    pb::Wait {
        reason: reason.as_str().into(),
        detail: detail.chars().take(MAX_DETAIL_CHARS).collect(),
        peer: String::new(),
    }
}

impl Default for Observations {
    fn default() -> Self {
        Self::new(Instant::now())
    }
}

impl Activity {
    /// Clears the observations when a task begins. The count of writers is kept, because an earlier task's writes may
    /// still be running.
    pub(crate) fn reset(&self) {
        let mut observations = self.0.lock();
        *observations = Observations {
            writers: observations.writers,
            ..Observations::default()
        };
    }

    /// Records that a request to the source failed, and that the task will retry after `delay`.
    pub(crate) fn obstructed(&self, obstacle: pb::Wait, delay: Duration) {
        self.0.lock().obstacle = Some((obstacle, Instant::now() + delay));
    }

    /// Clears the source's failure, because the failing requests have ended. A pause that the source asked for still
    /// applies.
    pub(crate) fn clear_obstacle(&self) {
        self.0.lock().obstacle = None;
    }

    /// Records that the source has asked for a pause.
    pub(crate) fn paused(&self, pause: Duration) {
        let end = &mut self.0.lock().pause_end;
        *end = (*end).max(Instant::now() + pause.min(MAX_SOURCE_PAUSE));
    }

    /// The remaining time of the pause that the source asked for, in seconds, rounded up.
    pub(crate) fn pause_s(&self) -> u32 {
        let rest = self.0.lock().pause_end.saturating_duration_since(Instant::now());
        rest.as_secs_f64().ceil() as u32
    }

    /// Records that the download is reading this many bytes that another attempt would have to read again.
    pub(crate) fn unresumable(&self, bytes: u64) {
        let sum = &mut self.0.lock().unresumable_bytes;
        *sum = sum.saturating_add(bytes);
    }

    /// Whether the download can be stopped and resumed cheaply: it would read again at most 1% of the model, or 1 MiB
    /// if that is more.
    pub(crate) fn can_resume(&self, fetched_bytes: u64, total_bytes: u64) -> bool {
        self.0.lock().unresumable_bytes.min(fetched_bytes) <= (total_bytes / 100).max(1 << 20)
    }

    /// The source's latest failure.
    pub(crate) fn obstacle(&self) -> Option<pb::Wait> {
        self.0
            .lock()
            .obstacle
            .as_ref()
            .map(|(obstacle, _)| obstacle.clone())
    }

    pub(crate) fn set_peer_obstacle(&self, obstacle: Option<pb::Wait>) {
        self.0.lock().peer_obstacle = obstacle;
    }

    pub(crate) fn set_unreachable_peers(&self, peers: Vec<String>) {
        self.0.lock().unreachable_peers = peers;
    }

    /// The ids of the listed peers to which the latest connection attempt failed.
    pub(crate) fn unreachable_peers(&self) -> Vec<String> {
        self.0.lock().unreachable_peers.clone()
    }

    pub(crate) fn writing(&self) -> Writing<'_> {
        self.0.lock().count_writers(1, Instant::now());
        Writing(self)
    }

    pub(crate) fn wait(&self, progress: Progress) -> pb::Wait {
        self.0.lock().judge(progress, Instant::now())
    }
}

impl Drop for Writing<'_> {
    fn drop(&mut self) {
        self.0.0.lock().count_writers(-1, Instant::now());
    }
}

impl Observations {
    fn new(now: Instant) -> Self {
        Self {
            obstacle: None,
            pause_end: now,
            unresumable_bytes: 0,
            peer_obstacle: None,
            unreachable_peers: Vec::new(),
            fetched_bytes: 0,
            moved_at: now,
            checked_bytes: 0,
            checked_at: None,
            writers: 0,
            busy: Duration::ZERO,
            counted_at: now,
            window_start: now,
            is_disk_bound: false,
        }
    }

    fn count_writers(&mut self, change: i32, now: Instant) {
        if self.writers > 0 {
            self.busy += now.saturating_duration_since(self.counted_at);
        }
        (self.writers, self.counted_at) = (self.writers.saturating_add_signed(change), now);
    }

    fn judge(&mut self, progress: Progress, now: Instant) -> pb::Wait {
        if std::mem::replace(&mut self.fetched_bytes, progress.fetched_bytes) != progress.fetched_bytes {
            self.moved_at = now;
            self.obstacle.take_if(|(_, retry_at)| *retry_at <= now);
        }
        if std::mem::replace(&mut self.checked_bytes, progress.checked_bytes) != progress.checked_bytes {
            self.checked_at = Some(now);
        }
        let is_checking = self.checked_at.is_some_and(|at| now - at < IDLE_AFTER);
        self.count_writers(0, now);
        let window = now.saturating_duration_since(self.window_start);
        if window >= WINDOW {
            self.is_disk_bound = std::mem::take(&mut self.busy) >= window.mul_f64(DISK_SHARE);
            self.window_start = now;
        }
        let idle = now.saturating_duration_since(self.moved_at);
        let (is_idle, of_source) = (
            idle >= IDLE_AFTER,
            self.obstacle.as_ref().map(|(obstacle, _)| obstacle),
        );
        let (reason, detail) = match (of_source.or(self.peer_obstacle.as_ref()), progress.from_source) {
            _ if progress.is_verifying => (
                Reason::Verifying,
                "verifying and syncing the files that the node has",
            ),
            _ if self.is_disk_bound => (Reason::Disk, "limited by writes to the node's disk"),
            (Some(obstacle), _) if is_idle => return obstacle.clone(),
            _ if progress.is_limited && idle < LIMITED_FOR => {
                (Reason::DownloadLimit, "limited by the node's --download-limit")
            }
            (_, true) if is_idle && is_checking => {
                (Reason::Verifying, "checking the bytes that the node already has")
            }
            (_, true) if is_idle => (Reason::Source, "the source is sending nothing"),
            (_, true) => (Reason::Source, "downloading as fast as the source sends"),
            (_, false) if is_idle => (Reason::Peers, mooncake_proto::api::NO_PEER_SENDS),
            (_, false) => (Reason::Peers, "receiving as fast as the peers send"),
        };
        wait(reason, detail)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reason(observations: &mut Observations, fetched_bytes: u64, now: Instant) -> Reason {
        let progress = Progress {
            from_source: true,
            fetched_bytes,
            checked_bytes: 0,
            is_verifying: false,
            is_limited: false,
        };
        Reason::named(&observations.judge(progress, now).reason)
    }

    #[test]
    fn source_failure_is_reported_while_idle_until_its_retry_delivers_bytes() {
        let start = Instant::now();
        let (at, mut seen) = (|s| start + Duration::from_secs(s), Observations::new(start));
        seen.obstacle = Some((wait(Reason::SourceBackoff, ""), at(10)));
        for (second, bytes, expected) in [
            (1, 5, Reason::Source),
            (4, 5, Reason::SourceBackoff),
            (60, 5, Reason::SourceBackoff),
            (61, 6, Reason::Source),
            (70, 6, Reason::Source),
        ] {
            assert_eq!(reason(&mut seen, bytes, at(second)), expected, "{second}");
        }
    }

    #[test]
    fn waiting_reason_is_verifying_rather_than_source_while_existing_bytes_are_checked() {
        let start = Instant::now();
        let (at, mut seen) = (|s| start + Duration::from_secs(s), Observations::new(start));
        seen.checked_bytes = 1;
        assert_eq!(
            [4, 8].map(|s| reason(&mut seen, 0, at(s))),
            [Reason::Verifying, Reason::Source]
        );
    }

    #[test]
    fn disk_is_reported_as_the_limit_only_while_writes_take_most_of_the_time() {
        let start = Instant::now();
        let (at, mut seen) = (|s| start + Duration::from_secs(s), Observations::new(start));
        // Two writes that overlap count once.
        [(1, 0), (1, 0), (-1, 1), (-1, 1)]
            .into_iter()
            .for_each(|(change, s)| seen.count_writers(change, at(s)));
        assert_eq!(reason(&mut seen, 1, at(2)), Reason::Source);
        seen.count_writers(1, at(2));
        assert_eq!(reason(&mut seen, 1, at(4)), Reason::Disk);
        seen.count_writers(-1, at(4));
        assert_eq!(reason(&mut seen, 2, at(6)), Reason::Source);
    }
}
