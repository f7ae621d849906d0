//! The liveness checks, which verify that the cluster keeps serving while faults persist.

use crate::{
    cluster::{CALLERS, url},
    interpose::now,
    network::Host,
    timeline,
};
use mooncake_testbed::nemesis::{PROBE_PATH, RESPONSE_LIMIT};
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

/// The time that a cluster has to adapt after the faults change. It is then observed for [`WINDOW`].
pub const SETTLE: Duration = Duration::from_secs(10);
pub const WINDOW: Duration = Duration::from_secs(5);
/// After a master's disk has hung, a leader waits this long before it transfers leadership to that master. Otherwise,
/// masters with slow disks would pass leadership around in a circle.
pub const PROBATION: Duration = Duration::from_secs(15);
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// The results of the readiness probes and write probes of each master.
#[derive(Default)]
pub struct Probes(Mutex<BTreeMap<Host, Seen>>);

#[derive(Clone, Copy, Default)]
struct Seen {
    ready_since: Option<Duration>,
    last_served: Duration,
    /// The time since which no fault has stopped or frozen the master.
    running_since: Option<Duration>,
}

impl Probes {
    fn update(&self, host: Host, change: impl FnOnce(&mut Seen)) {
        change(self.0.lock().entry(host).or_default());
    }

    pub fn is_ready(&self, host: Host) -> bool {
        self.0
            .lock()
            .get(&host)
            .is_some_and(|seen| seen.ready_since.is_some())
    }

    pub fn has_served_since(&self, host: Host, start: Duration) -> bool {
        self.0
            .lock()
            .get(&host)
            .is_some_and(|seen| seen.last_served > start)
    }

    pub fn set_running(&self, host: Host, is_running: bool) {
        self.update(host, |seen| {
            seen.running_since = is_running.then(|| seen.running_since.unwrap_or(now()))
        });
    }

    pub async fn run(self: Arc<Self>, http: reqwest::Client, host: Host) {
        let get = |path: &str, timeout| http.get(url(host) + path).timeout(timeout).send();
        let write = || http.post(url(host) + PROBE_PATH).timeout(RESPONSE_LIMIT).send();
        let mut ticks = tokio::time::interval(PROBE_INTERVAL);
        loop {
            ticks.tick().await;
            let (probes, request, sent) = (self.clone(), write(), now());
            tokio::spawn(async move {
                let response = request.await;
                probes.update(host, |seen| match response {
                    Ok(response) if response.status().is_success() => seen.last_served = now(),
                    Err(_)
                        if now() >= sent + RESPONSE_LIMIT
                            && seen
                                .running_since
                                .is_some_and(|since| since + PROBE_INTERVAL < sent) =>
                    {
                        timeline::fail(
                            "requests_end",
                            format!("master {host} has held a request for {RESPONSE_LIMIT:?}"),
                        );
                    }
                    _ => {}
                });
            });
            let is_ready = get("/readyz", PROBE_INTERVAL)
                .await
                .is_ok_and(|response| response.status().is_success());
            self.update(host, |seen| {
                seen.ready_since = is_ready.then(|| seen.ready_since.unwrap_or(now()))
            });
        }
    }

    /// Checks that each master that has stayed ready since `start` has served a request.
    pub fn check_ready_masters(&self, start: Duration, last_stop: Duration) {
        // Allow two probe intervals on top of the 5 s for which a follower stays ready without a leader: one for the
        // write probe and one for the readiness probe.
        let earliest = start.saturating_sub(2 * PROBE_INTERVAL);
        // A stopping leader still sends heartbeats while it closes its connections, so the followers' 5 s begin only
        // when it exits. Skip the check if that was recent.
        if last_stop > earliest {
            return;
        }
        for (host, seen) in self.0.lock().range(..CALLERS) {
            if seen.ready_since.is_some_and(|since| since < start) && seen.last_served < earliest {
                timeline::fail(
                    "ready_serves",
                    format!(
                        "master {host} is ready, but served its last request at {:.1?}",
                        seen.last_served
                    ),
                );
            }
        }
    }
}

/// Whether some of the healthy masters all reach each other, and are a majority of each set of voters.
pub fn has_connected_majority(
    healthy: &[Host],
    voter_sets: &[Vec<Host>],
    cut: &BTreeSet<(Host, Host)>,
) -> bool {
    (0..1u32 << healthy.len()).any(|mask| {
        let has = |host: &Host| {
            healthy
                .iter()
                .position(|other| other == host)
                .is_some_and(|at| mask >> at & 1 == 1)
        };
        let is_majority =
            |voters: &Vec<Host>| voters.iter().filter(|voter| has(voter)).count() > voters.len() / 2;
        voter_sets.iter().all(is_majority) && !cut.iter().any(|(from, to)| has(from) && has(to))
    })
}
