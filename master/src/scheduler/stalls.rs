//! Ends the attempts that make no progress although their node is connected.
//!
//! An attempt fails when its [`StallTimer`] has run for `--no-progress-s`. These events restart the timer:
//!
//! | Event | How often |
//! |---|---|
//! | The verified bytes rise, or more bytes are checked against declared checksums | Always |
//! | The verified bytes fall, because some were wrong | [`MAX_FALLS`] times |
//! | The attempt gets a new peer | [`MAX_NEW_PEERS`] times |
//! | It has no bytes yet, and its node waits for the leader to free space | Always |
//! | It yields its bandwidth to a higher rank, or may depend on a relay that does | Always |
//! | It gets the seal | Once |
//!
//! The bounds end an attempt that keeps losing and regaining the same bytes, or gets nothing from new peers. Time does
//! not count while this master was not leading or was itself frozen, because it may have missed reports.

use super::{Round, assignment::Peer, observed::Sent, routes::Obstacle};
use mooncake_proto::{
    SOURCE_TIMEOUT,
    api::{PlacementState, WaitReason, WarningCode},
    failure::Code,
    ids::{ModelRef, NodeId},
};
use mooncake_state::{
    Failure, ModelVersion, Placement, TaskKind,
    log::{Mutation, StopReason},
};

/// How often a drop in the verified bytes restarts the stall timer. Several drops are normal: each file of a download
/// can fail its checksum once, a few at a time, and a replication discards corrupt blocks at the seal.
const MAX_FALLS: u32 = 16;
/// How often a new peer restarts the stall timer. It is limited because peer lists change whenever any node of a large
/// job joins or leaves.
const MAX_NEW_PEERS: u32 = 3;
/// The most peers that an error names.
const NAMED_PEERS: usize = 4;
/// A replication is blocked if neither it nor the model's download has received anything for this long.
pub(super) const IDLE_MS: u64 = 5_000;
/// A stalled download does not move to a job whose own downloads have failed or stalled this many times. Moving uses up
/// no attempt, so jobs whose sources are all down would otherwise never fail.
const MAX_FRUITLESS_DOWNLOADS: u32 = 3;

/// When a running attempt last made progress, and what it waits for.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct StallTimer {
    since_ms: u64,
    /// When bytes last arrived, even if they completed no block.
    pub(super) fetched_ms: u64,
    /// The verified bytes as last reported. After [`MAX_FALLS`] drops, only higher values are recorded.
    verified_bytes: u64,
    checked_bytes: u64,
    falls: u32,
    new_peers: u32,
    /// When the attempt last stopped yielding its bandwidth to a higher rank.
    resumed_ms: Option<u64>,
    /// What the attempt waits for. `None` until the node has reported that.
    pub wait: Option<ReportedWait>,
}

/// What a node says that an attempt waits for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ReportedWait {
    pub reason: WaitReason,
    pub detail: String,
    pub peer: Option<NodeId>,
    /// The end of a pause that the source has asked for.
    pub pause_end_ms: u64,
    /// Whether the download would continue where it left off if it were stopped.
    pub can_resume: bool,
}

/// What a node reports of a running attempt.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Reported {
    /// The bytes that matched their block digests. It falls when some of them prove wrong.
    pub verified_bytes: u64,
    /// The bytes that this attempt has hashed for declared checksums. It only grows.
    pub checked_bytes: u64,
}

impl StallTimer {
    pub(super) fn new(now_ms: u64) -> Self {
        Self {
            since_ms: now_ms,
            fetched_ms: now_ms,
            ..Self::default()
        }
    }

    pub(super) fn reported(&mut self, reported: Reported, now_ms: u64) {
        let fell = reported.verified_bytes < self.verified_bytes && self.falls < MAX_FALLS;
        self.falls += u32::from(fell);
        if fell || reported.verified_bytes > self.verified_bytes {
            (self.verified_bytes, self.since_ms) = (reported.verified_bytes, now_ms);
        }
        if reported.checked_bytes > self.checked_bytes {
            (self.checked_bytes, self.since_ms) = (reported.checked_bytes, now_ms);
        }
    }

    pub(super) fn peers_changed(&mut self, old: &[Peer], new: &[Peer], now_ms: u64) {
        let gained = new.iter().any(|n| old.iter().all(|o| o.node != n.node));
        if gained && self.new_peers < MAX_NEW_PEERS {
            self.new_peers += 1;
            self.since_ms = now_ms;
        }
    }

    pub(super) fn set_wait(&mut self, wait: Option<ReportedWait>, now_ms: u64) {
        (self.resumed_ms, self.wait) = (self.yielded_ms(now_ms), wait);
    }

    fn reason(&self) -> Option<WaitReason> {
        self.wait.as_ref().map(|wait| wait.reason)
    }

    pub(crate) fn is_yielding(&self) -> bool {
        self.reason() == Some(WaitReason::Queued)
    }

    /// The latest time at which the attempt was yielding its bandwidth to a higher rank.
    pub(super) fn yielded_ms(&self, now_ms: u64) -> Option<u64> {
        self.is_yielding().then_some(now_ms).or(self.resumed_ms)
    }

    /// Restarts the timer, because the node was sent the seal.
    pub(super) fn sealed(&mut self, now_ms: u64) {
        self.since_ms = now_ms;
    }

    /// Restarts the timer if the attempt has no bytes yet, because it may be waiting for the space that its node has
    /// requested.
    pub(crate) fn waits_for_space(&mut self, now_ms: u64) {
        if self.verified_bytes == 0 {
            self.since_ms = now_ms;
        }
    }

    /// When the timer last started.
    pub(crate) fn since_ms(&self) -> u64 {
        self.since_ms
    }

    /// Whether the timer has run for `limit_ms`. Time before `leader_since_ms` does not count.
    fn has_expired(&self, limit_ms: u64, leader_since_ms: u64, now_ms: u64) -> bool {
        let since_ms = self.since_ms.max(self.yielded_ms(now_ms).unwrap_or(0));
        now_ms >= since_ms.max(leader_since_ms).saturating_add(limit_ms)
    }

    /// Whether its source or its peers keep the attempt from proceeding. `download` is the timer of the model's download.
    pub(super) fn is_blocked(&self, download: Option<&Self>, now_ms: u64) -> bool {
        let fetched_ms = self.fetched_ms.max(download.map_or(0, |it| it.fetched_ms));
        match self.reason() {
            Some(WaitReason::Peers) => self.has_expired(IDLE_MS, fetched_ms, now_ms),
            reason => reason.is_some_and(WaitReason::is_blocked),
        }
    }

    /// Whether the node has reported that a stopped download would lose nothing.
    pub(super) fn can_resume(&self) -> bool {
        self.wait.as_ref().is_some_and(|wait| wait.can_resume)
    }

    pub(super) fn source_pause_ms(&self, now_ms: u64) -> u64 {
        self.wait
            .as_ref()
            .map_or(0, |wait| wait.pause_end_ms.saturating_sub(now_ms))
    }

    /// Whether the download receives nothing, and its pause lasts longer than a request takes to time out.
    pub(super) fn has_long_pause(&self, now_ms: u64) -> bool {
        self.source_pause_ms(now_ms) > 0 && self.is_source_stalled(0, now_ms)
    }

    /// Whether the download's requests are failing, and it will have received nothing for a whole request timeout by
    /// the time of its next retry.
    fn is_source_stalled(&self, leader_since_ms: u64, now_ms: u64) -> bool {
        let (timeout_ms, retry_ms) = (
            SOURCE_TIMEOUT.as_millis() as u64,
            now_ms + self.source_pause_ms(now_ms),
        );
        self.reason() == Some(WaitReason::SourceBackoff)
            && self.has_expired(timeout_ms, leader_since_ms.max(self.fetched_ms), retry_ms)
    }
}

impl<'a> Round<'a> {
    pub(super) fn end_stalled_tasks(&mut self) {
        let (state, observed) = (self.state, self.observed);
        for (id, _) in self.active.iter() {
            let Some((_, session)) = self.ready(id) else {
                continue;
            };
            for (model, sent) in session.sent.iter().filter(|(_, sent)| sent.running.is_some()) {
                let Some(version) = state.model_version(model) else {
                    continue;
                };
                let placement = version.placements.get(id);
                let Some(placement) =
                    placement.filter(|p| p.state == PlacementState::Acquiring && p.fence == sent.fence)
                else {
                    continue;
                };
                let (timer, limit_ms) = (&sent.standstill, observed.config.no_progress_ms);
                let route = session.routes.get(model);
                // A replication is not to blame for a slow download, or for a relay that has yielded.
                let is_to_blame = || {
                    placement.kind == TaskKind::Acquire
                        || (sent.seal.is_some()
                            && sent.seal == version.seal
                            && self.has_holder(model, version)
                            && (route.is_some_and(|route| route.unreachable.len() >= sent.peers.len())
                                || !self.may_await_relay(model, version, timer)))
                };
                if limit_ms > 0
                    && timer.has_expired(limit_ms, observed.leader_since_ms, self.now_ms)
                    && is_to_blame()
                    && let Some(report) = state.report_id(model, id)
                {
                    let held = session.holdings.get(model).map_or(0, |held| held.verified_bytes);
                    let verified_bytes = timer.verified_bytes.max(held);
                    let (obstacle, total) =
                        (route.and_then(|route| route.obstacle), version.total_size_bytes);
                    self.propose(Mutation::ReportFailed {
                        report,
                        failure: Failure {
                            code: Code::NoProgress.name().into(),
                            message: message(
                                id,
                                placement.kind,
                                (sent, obstacle),
                                verified_bytes,
                                total,
                                limit_ms,
                            ),
                            retryable: true,
                        },
                        verified_bytes,
                        source_pause_ms: timer.source_pause_ms(self.now_ms),
                    });
                } else if timer.is_source_stalled(observed.leader_since_ms, self.now_ms)
                    && self.has_other_supply(model, version, (id, placement), timer)
                {
                    self.stop(model, id, StopReason::SourceStalled);
                }
            }
        }
    }

    /// Whether the replication may be waiting for a relay: it lacks blocks from its peers, and some node has recently
    /// yielded to a higher rank instead of fetching them.
    fn may_await_relay(&self, model: &ModelRef, version: &ModelVersion, timer: &StallTimer) -> bool {
        let nodes = version.placements.keys();
        let mut yields = nodes.filter_map(|node| self.observed.yielded_ms(model, node, self.now_ms));
        matches!(
            timer.reason(),
            None | Some(WaitReason::Peers | WaitReason::PeerConnection)
        ) && yields.any(|ms| self.now_ms < ms.saturating_add(self.observed.config.no_progress_ms))
    }

    /// Whether a node that has the model, a job with other sources, or another seed could take over from the download.
    fn has_other_supply(
        &self,
        model: &'a ModelRef,
        version: &ModelVersion,
        (seed, download): (&NodeId, &Placement),
        timer: &StallTimer,
    ) -> bool {
        let state = self.state;
        if state.is_available(version) {
            // Do not stop the download of an isolated network: it runs because its nodes cannot reach the holders.
            let mut warnings = state.live_jobs_of(model).flat_map(|(_, job)| &job.warnings);
            return download.sources.is_some() && !warnings.any(|it| it.is(WarningCode::NetworkDownload));
        }
        let rank = self.ranks.of_model(state, model);
        let Some((rank, sources)) = rank.zip(download.sources) else {
            return false;
        };
        self.possible_downloads(model, version, rank).any(|(id, job)| {
            let is_other = match timer.source_pause_ms(self.now_ms) {
                0 => job.sources != sources || job.seed != *seed,
                _ => !state.share_pauses(&job.sources, &sources),
            };
            is_other
                && state.has_readable_sources(job)
                && state.failed_downloads(id) < MAX_FRUITLESS_DOWNLOADS
        })
    }
}

fn message(
    id: &NodeId,
    kind: TaskKind,
    (sent, obstacle): (&Sent, Option<Obstacle>),
    bytes: u64,
    total_bytes: u64,
    limit_ms: u64,
) -> String {
    if bytes >= total_bytes {
        return format!(
            "node {id} is connected and has verified all {total_bytes} bytes, but has not published them for {} s: look \
             at its disk and its log",
            limit_ms / 1000
        );
    }
    let stalled = format!(
        "node {id} is connected, but has stood still at {bytes} of {total_bytes} bytes for {} s",
        limit_ms / 1000
    );
    if let Some(wait) = sent
        .standstill
        .wait
        .as_ref()
        .filter(|wait| wait.reason.is_blocked() || wait.reason == WaitReason::Disk)
    {
        let obstacle = obstacle.map_or("", Obstacle::explanation);
        return format!("{stalled}: {obstacle}{}", wait.detail);
    }
    if kind == TaskKind::Acquire {
        return format!("{stalled}: look at its source, its disk and its log");
    }
    let named: Vec<_> = sent
        .peers
        .iter()
        .take(NAMED_PEERS)
        .map(|p| format!("{} ({})", p.node, p.data_address))
        .collect();
    let more = match sent.peers.len().saturating_sub(NAMED_PEERS) {
        0 => String::new(),
        n => format!(" and {n} more"),
    };
    match named.is_empty() {
        true => format!("{stalled}: no other live node has it"),
        false => format!(
            "{stalled}: its peers are {}{more}; check that it reaches their data ports, and its disk",
            named.join(", ")
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT_MS: u64 = 600;

    #[derive(Clone, Copy)]
    enum Event {
        /// The node reports these verified bytes and checked bytes.
        Reports(u64, u64),
        /// The node gets this complete new list of peers, given by their numbers.
        Peers(&'static [u8]),
        Seal,
    }
    use Event::*;

    fn peers(numbers: &[u8]) -> Vec<Peer> {
        let peer = |n: &u8| Peer {
            node: NodeId(format!("n{n}:1")),
            data_address: String::new(),
            transports: vec![],
            labels: Default::default(),
            seed: false,
        };
        numbers.iter().map(peer).collect()
    }

    /// When a timer that started at 0 expires after these events.
    fn expiry_ms(events: &[(u64, Event)], leader_since_ms: u64) -> u64 {
        let mut timer = StallTimer::new(0);
        let mut known = peers(&[1]);
        for (at, event) in events {
            assert!(
                !timer.has_expired(LIMIT_MS, leader_since_ms, *at),
                "expired before {at}"
            );
            match event {
                Reports(verified_bytes, checked_bytes) => {
                    let reported = Reported {
                        verified_bytes: *verified_bytes,
                        checked_bytes: *checked_bytes,
                    };
                    timer.reported(reported, *at);
                }
                Peers(numbers) => {
                    let new = peers(numbers);
                    timer.peers_changed(&known, &new, *at);
                    known = new;
                }
                Seal => timer.sealed(*at),
            }
        }
        (0..)
            .find(|now| timer.has_expired(LIMIT_MS, leader_since_ms, *now))
            .unwrap()
    }

    /// A description, the events with their times, the time since which this master leads, and the expected expiry.
    type Case<'a> = (&'a str, &'a [(u64, Event)], u64, u64);

    #[test]
    fn stall_timer_restarts_on_progress_seal_new_peers_or_a_new_leader() {
        let cases: &[Case] = &[
            ("nothing happens", &[], 0, 600),
            ("this master became the leader later", &[], 250, 850),
            ("progress under the new leader", &[(300, Reports(1, 0))], 250, 900),
            (
                "bytes are verified",
                &[(100, Reports(5, 0)), (500, Reports(6, 0))],
                0,
                1100,
            ),
            (
                "the same bytes are reported again",
                &[(100, Reports(5, 0)), (500, Reports(5, 0))],
                0,
                700,
            ),
            (
                "existing bytes are checked against checksums",
                &[(100, Reports(9, 0)), (600, Reports(9, 1)), (1100, Reports(9, 2))],
                0,
                1700,
            ),
            (
                "that check stalls",
                &[(100, Reports(9, 4)), (600, Reports(9, 4))],
                0,
                700,
            ),
            (
                "a file proves wrong and is read again, below what was reached",
                &[
                    (100, Reports(9, 0)),
                    (600, Reports(2, 0)),
                    (1100, Reports(3, 0)),
                    (1600, Reports(4, 0)),
                ],
                0,
                2200,
            ),
            ("the seal", &[(100, Seal), (500, Seal)], 0, 1100),
            ("a new peer", &[(100, Peers(&[1, 2]))], 0, 700),
            ("fewer peers", &[(100, Peers(&[]))], 0, 600),
            ("the same number, another node", &[(100, Peers(&[2]))], 0, 700),
            ("the same peers", &[(100, Peers(&[1]))], 0, 600),
            (
                "new peers again and again",
                &[
                    (100, Peers(&[1, 2])),
                    (200, Peers(&[1, 3])),
                    (300, Peers(&[1, 2])),
                    (400, Peers(&[1, 3])),
                    (500, Peers(&[1, 2])),
                ],
                0,
                900,
            ),
        ];
        for (what, events, leader_since_ms, end) in cases {
            assert_eq!(expiry_ms(events, *leader_since_ms), *end, "{what}");
        }
    }

    /// A timer with this wait, whose last bytes arrived at second 1.
    fn waiting(reason: WaitReason, pause_end_ms: u64) -> StallTimer {
        StallTimer {
            wait: Some(ReportedWait {
                reason,
                detail: String::new(),
                peer: None,
                pause_end_ms,
                can_resume: true,
            }),
            fetched_ms: 1_000,
            ..StallTimer::new(0)
        }
    }

    #[test]
    fn source_counts_as_stalled_once_its_backoff_lasts_or_will_last_over_30_seconds() {
        for (reason, pause_end_ms, from_s) in [
            (WaitReason::Source, 0, None),
            (WaitReason::Disk, 0, None),
            (WaitReason::SourceBackoff, 0, Some(31)),
            (WaitReason::SourceBackoff, 20_000, Some(31)),
            (WaitReason::SourceBackoff, 31_000, Some(1)),
        ] {
            let timer = waiting(reason, pause_end_ms);
            assert_eq!(
                (1..100).find(|s| timer.is_source_stalled(0, s * 1_000)),
                from_s,
                "{timer:?}"
            );
        }
    }

    #[test]
    fn idle_replication_is_blocked_unless_its_download_receives_bytes() {
        let download = StallTimer::new(20_000);
        for (reason, download, from_s) in [
            (WaitReason::Peers, None, Some(6)),
            (WaitReason::Peers, Some(&download), Some(25)),
            (WaitReason::PeerConnection, Some(&download), Some(1)),
            (WaitReason::Source, None, None),
            (WaitReason::Queued, None, None),
        ] {
            let timer = waiting(reason, 0);
            assert_eq!(
                (1..100).find(|s| timer.is_blocked(download, s * 1_000)),
                from_s,
                "{timer:?}"
            );
        }
    }

    #[test]
    fn stall_timer_expires_if_the_same_bytes_are_repeatedly_lost_and_regained() {
        let mut timer = StallTimer::new(0);
        let mut now_ms = 0;
        let mut rounds = 0;
        while !timer.has_expired(LIMIT_MS, 0, now_ms) {
            rounds += 1;
            assert!(rounds < 1000, "it never ends");
            for verified_bytes in [9, 2] {
                now_ms += LIMIT_MS / 2;
                timer.reported(
                    Reported {
                        verified_bytes,
                        checked_bytes: 0,
                    },
                    now_ms,
                );
            }
        }
        assert!(rounds > MAX_FALLS, "{rounds}");
    }
}
