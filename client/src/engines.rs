//! The engines that `mooncakectl follow` reports to this node. Each has a lease on the version that it has loaded.

use mooncake_model_files::lease::{ENGINE_PREFIX, Leases};
use mooncake_proto::{
    api::{ENGINE_REPORT_INTERVAL, EngineReport, MAX_NODE_ENGINES},
    digest::Digest,
};
use mooncake_runtime::task::spawn_blocking;
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};
use tokio::sync::watch;

/// How long an engine keeps its lease without a report, so that `follow` or this node can restart.
const LEASE_TIME: Duration = Duration::from_secs(600);
const MISSED_REPORTS: u32 = 3;

/// A report, and the directory of its version relative to the root.
pub(crate) struct ReceivedReport {
    pub(crate) report: EngineReport,
    pub(crate) version: Option<PathBuf>,
    /// Whether to forward the report to the leader. That requires that this node links the pin, and that the caller may
    /// see it.
    pub(crate) is_shown: bool,
}

struct Record {
    /// The engine's latest report, or `None` if it is not forwarded to the leader.
    report: Option<EngineReport>,
    leased: Option<PathBuf>,
    received_at: Instant,
}

#[derive(Clone, Default)]
pub(crate) struct Engines {
    /// The engines by lease id. The lock is held during disk calls.
    records: Arc<Mutex<BTreeMap<String, Record>>>,
    /// The engine reports that the session sends to the leader.
    pub(crate) shown: watch::Sender<Vec<EngineReport>>,
}

/// The id of an engine's lease. It includes the caller, so that no team can replace another's report.
fn lease_id(caller: &str, pin: &str, name: &str) -> String {
    let key = serde_json::json!([caller, pin, name]).to_string();
    format!(
        "{ENGINE_PREFIX}{:.16}",
        Digest::sha256(key.as_bytes()).to_string()
    )
}

impl Engines {
    /// The directory of the version that the engine last reported, while its lease lasts. Blocking.
    pub(crate) fn leased(&self, caller: &str, pin: &str, name: &str) -> Option<PathBuf> {
        self.records
            .lock()
            .get(&lease_id(caller, pin, name))?
            .leased
            .clone()
    }

    /// Records an engine's report, and moves its lease to the reported version. The error is a message for the HTTP
    /// caller. Blocking.
    pub(crate) fn report(&self, root: &Path, received: ReceivedReport, now: Instant) -> Result<(), String> {
        let id = lease_id(
            &received.report.caller,
            &received.report.pin,
            &received.report.name,
        );
        let mut records = self.records.lock();
        if records.len() >= MAX_NODE_ENGINES && !records.contains_key(&id) {
            return Err(format!(
                "{MAX_NODE_ENGINES} engines have reported to this node in the last {} s, which is the limit. Give each a stable --name",
                LEASE_TIME.as_secs()
            ));
        }
        let (leases, mut leased) = (
            Leases::of(root),
            records.remove(&id).and_then(|record| record.leased),
        );
        let result = match &received.version {
            version if *version == leased => Ok(()),
            Some(version) => leases.acquire(&id, version).map(drop),
            None => leases.release(&id),
        };
        if result.is_ok() {
            leased = received.version;
        }
        let report = received.is_shown.then_some(received.report);
        records.insert(
            id,
            Record {
                report,
                leased,
                received_at: now,
            },
        );
        self.show(&records, now);
        result.map_err(|error| format!("cannot lease the version: {error}"))
    }

    /// Hides the engines that have stopped reporting, and releases their leases after [`LEASE_TIME`]. Blocking.
    fn expire(&self, root: &Path, now: Instant) {
        let mut records = self.records.lock();
        records.retain(|id, record| {
            now - record.received_at < LEASE_TIME || Leases::of(root).release(id).is_err()
        });
        self.show(&records, now);
    }

    /// Adopts the leases from before a restart, and gives each the full [`LEASE_TIME`] again. Blocking.
    fn resume(&self, root: &Path, now: Instant) {
        let mut records = self.records.lock();
        let leases = Leases::of(root).list().unwrap_or_default().into_iter();
        for (id, version) in leases.filter(|(id, _)| id.starts_with(ENGINE_PREFIX)) {
            records.entry(id).or_insert(Record {
                report: None,
                leased: Some(version),
                received_at: now,
            });
        }
    }

    fn show(&self, records: &BTreeMap<String, Record>, now: Instant) {
        // Keep showing engines that stopped cleanly, because a leader that missed that report would consider the engine
        // lost.
        let has_stopped = |record: &Record| record.report.as_ref().is_some_and(|report| report.has_stopped);
        let recent = records.values().filter(|record| {
            has_stopped(record) || now - record.received_at < MISSED_REPORTS * ENGINE_REPORT_INTERVAL
        });
        let reports = Vec::from_iter(recent.filter_map(|record| record.report.clone()));
        self.shown
            .send_if_modified(|shown| std::mem::replace(shown, reports) != *shown);
    }

    pub(crate) async fn run(self, root: PathBuf) {
        let mut step: fn(&Self, &Path, Instant) = Self::resume;
        loop {
            let (engines, root) = (self.clone(), root.clone());
            let _ = spawn_blocking(move || step(&engines, &root, Instant::now())).await;
            step = Self::expire;
            tokio::time::sleep(ENGINE_REPORT_INTERVAL).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn engine_that_stops_reporting_leaves_the_list_but_its_model_stays_protected() {
        let dir = tempfile::tempdir().unwrap();
        let (root, start, engines) = (dir.path(), Instant::now(), Engines::default());
        for path in [".mooncake", "m/v1", "m/v2"] {
            std::fs::create_dir_all(root.join(path)).unwrap();
        }
        let leased = || Vec::from_iter(Leases::of(root).list().unwrap().into_values());
        for version in ["m/v1", "m/v2"] {
            let received = ReceivedReport {
                report: EngineReport::new("chat".into(), "e".into()),
                version: Some(version.into()),
                is_shown: true,
            };
            engines.report(root, received, start).unwrap();
            assert_eq!(
                (leased(), engines.shown.borrow().len()),
                (vec![version.into()], 1)
            );
        }
        engines.expire(root, start + LEASE_TIME / 2);
        assert_eq!((leased().len(), engines.shown.borrow().len()), (1, 0));

        let restarted = Engines::default();
        restarted.resume(root, start + LEASE_TIME / 2);
        restarted.expire(root, start + LEASE_TIME);
        assert_eq!(leased().len(), 1);
        restarted.expire(root, start + 2 * LEASE_TIME);
        assert_eq!(leased().len(), 0);
    }
}
