//! Judges a round, and names the likely cause of each failure.

use super::{
    Limits,
    events::{Attendance, Events, JobEvents},
    history::Summary,
};
use crate::output::{self, bytes, names, waiting};
use mooncake_proto::{
    api::{JobStatus, WaitReason, WarningCode},
    ids::{JobId, NodeId},
};
use serde::Serialize;
use std::time::Duration;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Status {
    Ok,
    Skipped,
    Failed,
}

#[derive(Serialize)]
pub(super) struct Check {
    /// The check's machine-readable name, which is stable across releases.
    pub name: &'static str,
    pub status: Status,
    pub detail: String,
    /// The likely cause, if the check failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub likely_cause: Option<String>,
}

impl Check {
    fn new(name: &'static str, holds: bool, detail: String, likely_cause: impl Into<String>) -> Self {
        let (status, likely_cause) = match holds {
            true => (Status::Ok, None),
            false => (Status::Failed, Some(likely_cause.into())),
        };
        Self {
            name,
            status,
            detail,
            likely_cause,
        }
    }

    fn skipped(name: &'static str, why: &str) -> Self {
        Self {
            status: Status::Skipped,
            ..Self::new(name, true, why.into(), "")
        }
    }
}

#[derive(Serialize)]
pub(super) struct Round {
    pub round: u32,
    pub old_leader: u64,
    new_leader: Option<u64>,
    requests: Summary,
    job: Option<JobFigures>,
    /// Why the round had no job.
    #[serde(skip)]
    pub omission: Option<String>,
    pub checks: Vec<Check>,
}

/// Measurements of the round's job. Times are measured from the fault, and are `None` if the event never happened.
#[derive(Serialize)]
struct JobFigures {
    job_id: JobId,
    nodes: Vec<NodeId>,
    size_bytes: u64,
    /// The bytes that nodes fetched from each other more than once. `None` if a transfer started over, which restarts
    /// its count.
    refetched_bytes: Option<u64>,
    ended_ms: Option<u64>,
    callers: usize,
    slowest_caller_ms: Option<u64>,
}

impl JobFigures {
    fn of(job: &JobEvents) -> Self {
        let (last, millis) = (&job.last, |time: &Duration| time.as_millis() as u64);
        let replicas = last
            .placements
            .iter()
            .filter(|it| it.node_id != last.seed_node_id)
            .count() as u64;
        let fetched = last
            .transfer
            .as_ref()
            .map_or(0, |transfer| transfer.content_bytes);
        let is_counted = last.placements.iter().all(|placement| placement.failures == 0);
        Self {
            job_id: last.job_id.clone(),
            nodes: last
                .placements
                .iter()
                .map(|placement| placement.node_id.clone())
                .collect(),
            size_bytes: job.size_bytes,
            refetched_bytes: is_counted.then(|| fetched.saturating_sub(replicas * job.size_bytes)),
            ended_ms: job.informed_after.first().map(millis),
            callers: job.callers,
            slowest_caller_ms: job.informed_after.get(job.callers - 1).map(millis),
        }
    }
}

fn seconds(time: Duration) -> String {
    format!("{:.2} s", time.as_secs_f64())
}

impl Round {
    pub(super) fn judge(round: u32, requests: &Summary, events: &Events, limits: &Limits) -> Self {
        let gap = Duration::from_millis(requests.longest_gap_ms);
        let has_outage = gap > limits.max_gap;
        let recovered = events.recovered.filter(|_| events.has_recovered());
        let mut checks = vec![
            failover(events, has_outage),
            writes(requests),
            Check::new(
                "reads",
                requests.stale_reads == 0,
                format!("{} stale, of {}", requests.stale_reads, requests.successful_reads),
                "a proxy caches responses or adds consistency=stale, or a master responds without a quorum",
            ),
            Check::new(
                "gap",
                !has_outage,
                format!(
                    "{} without a successful write or read (limit {})",
                    seconds(gap),
                    seconds(limits.max_gap)
                ),
                outage_cause(events, requests),
            ),
            Check::new(
                "hangs",
                requests.hung_reads == 0,
                format!(
                    "{} reads got no response within {}",
                    requests.hung_reads,
                    seconds(limits.max_hang)
                ),
                "the load balancer keeps waiting for a silent master. Give plain reads a timeout of 4 s and retry them on \
                 another master, as the shipped haproxy.cfg and nginx.conf do",
            ),
            nodes(events, limits),
            Check::new(
                "recovery",
                recovered.is_some(),
                match recovered {
                    Some(time) => format!("redundancy was back after {}", seconds(events.since_fault(time))),
                    None => format!("redundancy was not back within {}", seconds(limits.max_recovery)),
                },
                format!(
                    "master {} did not return. Start it now. Either --heal or its supervisor must bring it back",
                    events.leader
                ),
            ),
        ];
        checks.extend(match &events.job {
            Ok(job) => vec![staging(job, limits), retry(job), callers(job, limits)],
            Err(why) => vec![
                Check::skipped("staging", why),
                Check::skipped("retry", "there was no job"),
                Check::skipped("callers", "there was no job"),
            ],
        });
        Self {
            round,
            old_leader: events.leader,
            new_leader: events.successor,
            requests: requests.clone(),
            job: events.job.as_ref().ok().map(JobFigures::of),
            omission: events.job.as_ref().err().cloned(),
            checks,
        }
    }

    pub(super) fn has_failed(&self) -> bool {
        self.checks.iter().any(|check| check.status == Status::Failed)
    }
}

fn failover(events: &Events, has_outage: bool) -> Check {
    let (holds, detail, cause) = match (&events.command_error, events.successor) {
        (Some(error), _) => (
            false,
            error.clone(),
            "the command does not work here. Try it by hand, without a terminal",
        ),
        (None, Some(successor)) => (
            true,
            format!("master {successor} took over from master {}", events.leader),
            "",
        ),
        (None, None) if has_outage => return Check::skipped("failover", "the endpoint showed no leader"),
        (None, None) => (
            false,
            format!("master {} is still the leader", events.leader),
            "--fault did not hit the leader. Use $MOONCAKE_LEADER_HOST or $MOONCAKE_LEADER_ID in it, within single quotes",
        ),
    };
    Check::new("failover", holds, detail, cause)
}

fn writes(requests: &Summary) -> Check {
    let (damaged, late) = (requests.lost_or_doubled_writes, requests.late_writes);
    let mut detail = format!(
        "{damaged} lost or doubled, of {} acknowledged, {} refused and {} with an unknown outcome",
        requests.acknowledged_writes, requests.refused_writes, requests.unknown_writes
    );
    if late > 0 {
        detail += &format!("; {late} that their callers had abandoned undid a later write");
    }
    let cause = match damaged {
        0 => {
            "a master carried out writes after their callers had left. Have the load balancer close such requests, as this \
              release's haproxy.cfg does with `option abortonclose`, and upgrade the masters"
        }
        _ => {
            "a proxy resends writes, the endpoint leads to two clusters, or a master's disk loses synced data. Retry only \
              GET requests, and run `mooncakectl doctor` with every master's address"
        }
    };
    Check::new("writes", damaged + late == 0, detail, cause)
}

fn outage_cause(events: &Events, requests: &Summary) -> String {
    let cause = match (&events.reached[..], events.successor) {
        ([only], _) => format!("the endpoint leads only to master {only}. Put every master behind the load balancer"),
        (_, None) => "the other masters elected no leader, or the load balancer does not use them. Check the network between \
                      their RPC ports, and the balancer's health checks"
            .into(),
        (_, Some(_)) => "the load balancer is slow to leave a failed master, or the masters' disks or timers make elections \
                         slow. Check /readyz every 300 ms"
            .into(),
    };
    match &requests.last_error {
        Some(error) => format!("{cause}. The last error: {error}"),
        None => cause,
    }
}

fn nodes(events: &Events, limits: &Limits) -> Check {
    let (before, limit) = (events.nodes_before, seconds(limits.max_reconnect));
    let reconnected = events.reconnected.map(|time| events.since_fault(time));
    let Attendance {
        leader,
        connected,
        cut_off,
    } = match (&events.unreached, &events.nodes_after) {
        (Some(unreached), _) => unreached,
        _ if before == 0 => return Check::skipped("nodes", "no node was connected"),
        (None, Some(after)) => after,
        (None, None) => return Check::skipped("nodes", "the endpoint showed no new leader during the fault"),
    };
    let reconnected = reconnected.filter(|_| events.unreached.is_none());
    let detail = match reconnected {
        Some(time) => format!("{before} reconnected after {} (limit {limit})", seconds(time)),
        None => format!(
            "{connected} of {} connected to master {leader} within {limit}",
            before.max(connected + cut_off.len() as u64)
        ),
    };
    let cause = match cut_off.is_empty() {
        true => format!(
            "nodes have stopped, or cannot reach or resolve master {leader}. Open its RPC port to them, and read their logs"
        ),
        false => format!(
            "{} reach another master, but not master {leader}. Open its RPC port to them",
            names(cut_off)
        ),
    };
    Check::new(
        "nodes",
        reconnected.is_some_and(|time| time <= limits.max_reconnect),
        detail,
        cause,
    )
}

fn staging(job: &JobEvents, limits: &Limits) -> Check {
    use WaitReason::{PeerCertificate, PeerConnection, PeerRefused};
    let (last, figures, limit) = (&job.last, JobFigures::of(job), seconds(limits.max_staging));
    let ended = job.informed_after.first();
    let is_verified = last
        .placements
        .iter()
        .all(|placement| placement.checksum_verified);
    let is_peer_problem = |reason| matches!(reason, PeerCertificate | PeerRefused | PeerConnection);
    let unreachable = last
        .waiting
        .iter()
        .find(|wait| is_peer_problem(wait.reason))
        .map(waiting::describe);
    let detour = last
        .warnings
        .iter()
        .find(|warning| warning.is(WarningCode::NetworkDownload));
    let cause = match (unreachable.or(detour.map(|warning| warning.detail.clone())), last.status) {
        (Some(why), _) => Some(format!(
            "the nodes cannot reach each other: {why}. Open their data ports to each other, or name nodes of one network with --to"
        )),
        (None, JobStatus::Completed) if !is_verified => Some(format!("a copy is not verified. See `mooncakectl jobs get {}`", last.job_id)),
        (None, JobStatus::Completed) => ended.filter(|time| **time > limits.max_staging).map(|_| {
            "the source or the nodes are slow, or the fault delayed them. Raise --max-staging for a large source".into()
        }),
        (None, _) => {
            let why = last.last_error.clone().or(last.waiting.first().map(waiting::describe));
            Some(format!("{}. Run `mooncakectl doctor`", why.unwrap_or("the nodes or the new leader do not work".into())))
        }
    };
    let (size, nodes) = (bytes(job.size_bytes), figures.nodes.len());
    let detail = match (last.status, ended) {
        (JobStatus::Completed, Some(time)) => {
            let twice = figures.refetched_bytes.map_or("an unknown amount".into(), bytes);
            format!(
                "{size} were on {nodes} node(s) after {} (limit {limit}), and {twice} fetched twice",
                seconds(*time)
            )
        }
        (status, _) => format!(
            "the job for {size} on {} is {} (limit {limit})",
            names(&figures.nodes),
            output::name(status)
        ),
    };
    Check::new("staging", cause.is_none(), detail, cause.unwrap_or_default())
}

fn retry(job: &JobEvents) -> Check {
    let created = job.created.transitions.values().min();
    let is_same = job
        .retried
        .iter()
        .any(|it| it.job_id == job.created.job_id && it.transitions.values().min() == created);
    let detail = match &job.retried {
        Ok(_) if is_same => "the same request returned the same job".into(),
        Ok(_) => "the same request created a second job".into(),
        Err(error) => format!("the same request failed: {error}"),
    };
    let cause = "the endpoint leads to two clusters or to none, or an acknowledged job was lost. Run `mooncakectl doctor` with every master's address";
    Check::new("retry", is_same, detail, cause)
}

fn callers(job: &JobEvents, limits: &Limits) -> Check {
    let (times, count, limit) = (&job.informed_after, job.callers, seconds(limits.max_hang));
    if times.is_empty() && !job.last.status.is_terminal() {
        return Check::skipped("callers", "the job has not ended");
    }
    let late = count
        - times
            .iter()
            .filter(|time| **time - times[0] <= limits.max_hang)
            .count();
    let detail = match times.last().filter(|_| late == 0) {
        Some(slowest) => format!(
            "the slowest of {count} long polls learned of the job's end after {}",
            seconds(*slowest)
        ),
        None => format!(
            "{late} of {count} long polls had not learned of the job's end within {limit} of the first"
        ),
    };
    let cause = "the load balancer keeps long polls on a silent master. Use this release's haproxy.cfg or nginx.conf, or retry \
                 them on another master as those do";
    Check::new("callers", late == 0, detail, cause)
}

#[cfg(test)]
mod tests {
    use super::*;
    use mooncake_proto::api::{ClusterReport, JobDetails};
    use serde_json::json;
    use std::time::Instant;

    const SECOND: Duration = Duration::from_secs(1);

    /// The view of a leader whose term is its id.
    fn view(leader: u64, nodes: u64, tolerance: u32) -> ClusterReport {
        let view = json!({
            "cluster_id": "c", "served_by": leader, "term": leader, "applied_index": 1, "last_log_index": 1, "cluster_version": 22,
            "recovery_epoch": 0, "members": [], "failure_tolerance": tolerance, "connected_nodes": nodes,
        });
        serde_json::from_value(view).unwrap()
    }

    fn completed_job() -> JobDetails {
        let placement = |node| {
            json!({
                "node_id": node, "state": "staged", "staged_bytes": 8, "checksum_verified": true, "requested": true, "attempt": 1,
                "failures": 0, "transitions": {},
            })
        };
        let job = json!({
            "job_id": "j", "status": "completed", "placements": [placement("a:1"), placement("b:1")], "seed_node_id": "a:1",
            "model_ref": {"model_id": "m", "revision": "r", "format": "f", "provider": "p"}, "target_nodes": ["a:1", "b:1"],
            "progress": {"bytes_total": 16, "bytes_staged": 16, "bytes_per_second": 0, "placements_total": 2, "placements_staged": 2},
            "transitions": {"planned": "2027-01-01T00:00:00Z"}, "warnings": [], "tasks": [], "version": 1,
            "transfer": {"wire_bytes": 11, "content_bytes": 11, "bases": []},
        });
        serde_json::from_value(job).unwrap()
    }

    /// Judges a round that would pass, after `spoil` has modified it. Its `--fault` command takes five seconds to have
    /// an effect.
    fn judge(spoil: impl FnOnce(&mut Summary, &mut Events)) -> Round {
        let limits = Limits {
            max_gap: SECOND,
            max_hang: SECOND,
            max_reconnect: 2 * SECOND,
            max_recovery: SECOND,
            max_staging: 3 * SECOND,
        };
        let began = Instant::now();
        let mut events = Events::new(&view(1, 4, 1), began);
        for (second, view) in (5..).zip([view(1, 4, 1), view(2, 1, 0), view(2, 4, 0), view(2, 3, 1)]) {
            let now = began + second * SECOND;
            events.healed = (second == 8).then_some(now);
            events.observe(&view, now, now);
        }
        events.job = Ok(JobEvents {
            created: completed_job(),
            size_bytes: 8,
            retried: Ok(completed_job()),
            last: completed_job(),
            callers: 2,
            informed_after: vec![2 * SECOND, 3 * SECOND],
        });
        let mut requests = Summary::default();
        spoil(&mut requests, &mut events);
        Round::judge(1, &requests, &events, &limits)
    }

    #[test]
    fn failover_times_are_measured_from_when_the_old_leader_was_last_seen() {
        let round = judge(|_, _| ());
        let details = String::from_iter(round.checks.iter().map(|check| &*check.detail));
        for text in [
            "reconnected after 2.00 s",
            "back after 3.00 s",
            "3 B fetched twice",
            "end after 3.00 s",
        ] {
            assert!(details.contains(text), "{details}");
        }
        assert!(!round.has_failed());
    }

    #[test]
    fn each_defect_in_a_drill_round_fails_one_check_that_names_the_likely_cause() {
        type Spoil = fn(&mut Summary, &mut Events);
        fn job(events: &mut Events) -> &mut JobEvents {
            events.job.as_mut().ok().unwrap()
        }
        let cases: [(Spoil, &str); 14] = [
            (
                |requests, _| requests.late_writes = 1,
                "writes: a master carried out",
            ),
            (
                |requests, _| requests.lost_or_doubled_writes = 1,
                "writes: a proxy resends",
            ),
            (|requests, _| requests.stale_reads = 1, "reads: a proxy caches"),
            (
                |requests, _| requests.hung_reads = 1,
                "hangs: the load balancer keeps waiting",
            ),
            (
                |_, events| events.successor = None,
                "failover: --fault did not hit",
            ),
            (
                |_, events| events.command_error = Some("failed".into()),
                "failover: the command",
            ),
            (
                |_, events| events.recovered = None,
                "recovery: master 1 did not return",
            ),
            (
                |_, events| job(events).last.placements[1].checksum_verified = false,
                "staging: a copy is not verified",
            ),
            (
                |_, events| job(events).last.status = JobStatus::Failed,
                "staging: the nodes or the new leader",
            ),
            (|_, events| job(events).created.transitions.clear(), "retry: "),
            (
                |_, events| job(events).informed_after.truncate(1),
                "callers: the load balancer keeps long polls",
            ),
            (
                |_, events| events.reconnected = None,
                "nodes: nodes have stopped, or cannot reach or resolve master 2",
            ),
            (
                |_, events| {
                    events.unreached = Some(Attendance {
                        leader: 1,
                        connected: 3,
                        cut_off: vec!["n:1".into()],
                    })
                },
                "nodes: n:1 reach another master, but not master 1",
            ),
            (
                |requests, events| {
                    (requests.longest_gap_ms, events.successor, events.reached) = (1001, None, vec![1])
                },
                "gap: the endpoint leads only to master 1",
            ),
        ];
        for (spoil, expected) in cases {
            let checks = judge(spoil).checks.into_iter();
            let found = Vec::from_iter(
                checks.filter_map(|check| Some(format!("{}: {}", check.name, check.likely_cause?))),
            );
            assert!(found.len() == 1 && found[0].starts_with(expected), "{found:?}");
        }
    }
}
