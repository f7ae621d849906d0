//! Judges a round, and names the likely cause of each failure.

use super::{Limits, history::Summary};
use crate::output::{self, names};
use mooncake_proto::text::escape;
use serde::Serialize;
use std::time::Duration;

/// What the drill observed of the cluster in one round.
pub(super) struct Events {
    pub leader: u64,
    /// The masters that the endpoints led to before the fault.
    pub reached: Vec<u64>,
    pub command_error: Option<String>,
    /// The leader of a later term.
    pub successor: Option<u64>,
    pub nodes_before: u64,
    pub nodes_after: Option<u64>,
    pub cut_off: Vec<String>,
    /// From the election until as many nodes were connected as before.
    pub reconnected_after: Option<Duration>,
    /// From healing until the cluster tolerated as many failures as before.
    pub recovered_after: Option<Duration>,
    /// The outer error says why no model was pushed.
    pub staging: Result<Result<Duration, String>, String>,
}

impl Events {
    pub(super) fn new(leader: u64, reached: Vec<u64>, nodes_before: u64) -> Self {
        Self {
            leader,
            reached,
            command_error: None,
            successor: None,
            nodes_before,
            nodes_after: None,
            cut_off: Vec::new(),
            reconnected_after: None,
            recovered_after: None,
            staging: Err(String::new()),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum Status {
    Ok,
    Skipped,
    Failed,
}

#[derive(Serialize)]
struct Check {
    /// Stable.
    name: &'static str,
    status: Status,
    detail: String,
    /// Set if it failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    likely_cause: Option<String>,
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
    round: u32,
    old_leader: u64,
    new_leader: Option<u64>,
    requests: Summary,
    checks: Vec<Check>,
}

fn seconds(time: Duration) -> String {
    format!("{:.2} s", time.as_secs_f64())
}

impl Round {
    pub(super) fn judge(round: u32, requests: &Summary, events: &Events, limits: &Limits) -> Self {
        let gap = Duration::from_millis(requests.longest_gap_ms);
        let has_outage = gap > limits.max_gap;
        let checks = vec![
            failover(events, has_outage),
            Check::new(
                "writes",
                requests.lost_or_doubled_writes == 0,
                format!(
                    "{} lost or doubled, of {} acknowledged, {} refused and {} with an unknown outcome",
                    requests.lost_or_doubled_writes,
                    requests.acknowledged_writes,
                    requests.refused_writes,
                    requests.unknown_writes
                ),
                "a proxy resends writes, the endpoint leads to two clusters, or a master's disk loses synced data. Retry only \
                 GET requests, and run `mooncakectl doctor` with every master's address",
            ),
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
                events.recovered_after.is_some(),
                match events.recovered_after {
                    Some(time) => format!("redundancy was back after {}", seconds(time)),
                    None => format!("redundancy was not back within {}", seconds(limits.max_recovery)),
                },
                format!(
                    "master {} did not return. Start it now. Either --heal or its supervisor must bring it back",
                    events.leader
                ),
            ),
            match &events.staging {
                Ok(Ok(time)) => Check::new(
                    "staging",
                    true,
                    format!("a model was staged in {}", seconds(*time)),
                    "",
                ),
                Ok(Err(why)) => Check::new(
                    "staging",
                    false,
                    why.clone(),
                    "the nodes or the new leader do not work. Run `mooncakectl doctor`",
                ),
                Err(why) => Check::skipped("staging", why),
            },
        ];
        Self {
            round,
            old_leader: events.leader,
            new_leader: events.successor,
            requests: requests.clone(),
            checks,
        }
    }

    pub(super) fn passed(&self) -> bool {
        self.checks.iter().all(|check| check.status != Status::Failed)
    }
}

fn failover(events: &Events, has_outage: bool) -> Check {
    let (holds, detail, cause) = match (&events.command_error, events.successor) {
        (Some(error), _) => (false, error.clone(), "its output above says more. Try it by hand"),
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
    let (before, after) = (events.nodes_before, events.nodes_after.unwrap_or(0));
    let detail = match events.reconnected_after {
        _ if before == 0 => return Check::skipped("nodes", "no node was connected"),
        _ if events.nodes_after.is_none() => {
            return Check::skipped("nodes", "the endpoint showed no new leader during the fault");
        }
        Some(time) => format!(
            "{before} reconnected within {} (limit {})",
            seconds(time),
            seconds(limits.max_reconnect)
        ),
        None => format!(
            "{after} of {before} reconnected within {}",
            seconds(limits.max_reconnect)
        ),
    };
    let cause = match events.cut_off.is_empty() {
        true => "nodes have stopped, or cannot reach or resolve the other masters. `mooncakectl nodes` and their logs say which".into(),
        false => format!("{} reach another master, but not the new leader. Open its RPC port to them", names(&events.cut_off)),
    };
    let holds = events
        .reconnected_after
        .is_some_and(|time| time <= limits.max_reconnect);
    Check::new("nodes", holds, detail, cause)
}

#[derive(Default, Serialize)]
pub(super) struct Report {
    pub passed: bool,
    pub rounds: Vec<Round>,
    /// What the drill could not undo.
    pub leftovers: Vec<String>,
}

impl Report {
    /// Why the drill failed, in one line.
    pub(super) fn failure(&self) -> Option<String> {
        let Some(round) = self.rounds.iter().find(|round| !round.passed()) else {
            return (!self.leftovers.is_empty()).then(|| "the drill could not clean up".into());
        };
        let failed = round.checks.iter().filter(|check| check.status == Status::Failed);
        let failed = Vec::from_iter(failed.map(|check| check.name));
        Some(format!("round {} failed: {}", round.round, failed.join(", ")))
    }

    pub(super) fn text(&self) -> String {
        let mut text = String::new();
        for round in &self.rounds {
            text += &format!("round {}\n", round.round);
            for check in &round.checks {
                let status = output::name(check.status).to_uppercase();
                text += &format!("  {status:8} {:9} {}\n", check.name, escape(&check.detail));
                if let Some(cause) = &check.likely_cause {
                    text += &format!("{:21}likely cause: {}\n", "", escape(cause));
                }
            }
        }
        for leftover in &self.leftovers {
            text += &format!("left behind: {}\n", escape(leftover));
        }
        text + if self.passed { "PASSED" } else { "FAILED" }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The failed checks of a good round after `spoil`, each with its likely cause.
    fn failures(spoil: impl FnOnce(&mut Summary, &mut Events)) -> Vec<String> {
        let second = Duration::from_secs(1);
        let limits = Limits {
            max_gap: second,
            max_hang: second,
            max_reconnect: second,
            max_recovery: second,
            max_staging: second,
        };
        let mut events = Events {
            successor: Some(2),
            nodes_after: Some(4),
            reconnected_after: Some(second),
            recovered_after: Some(second),
            ..Events::new(1, vec![1, 2, 3], 4)
        };
        let mut requests = Summary::default();
        spoil(&mut requests, &mut events);
        let checks = Round::judge(1, &requests, &events, &limits).checks.into_iter();
        Vec::from_iter(checks.filter_map(|check| Some(format!("{}: {}", check.name, check.likely_cause?))))
    }

    #[test]
    fn each_failure_fails_one_check_and_names_its_cause() {
        type Spoil = fn(&mut Summary, &mut Events);
        assert_eq!(failures(|_, _| ()), [""; 0]);
        let cases: [(Spoil, &str); 9] = [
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
                "failover: its output",
            ),
            (
                |_, events| events.recovered_after = None,
                "recovery: master 1 did not return",
            ),
            (|_, events| events.staging = Ok(Err("late".into())), "staging: "),
            (
                |_, events| (events.reconnected_after, events.cut_off) = (None, vec!["n:1".into()]),
                "nodes: n:1 reach another",
            ),
            (
                |requests, events| {
                    (requests.longest_gap_ms, events.successor, events.reached) = (1001, None, vec![1])
                },
                "gap: the endpoint leads only to master 1",
            ),
        ];
        for (spoil, expected) in cases {
            let found = failures(spoil);
            assert!(found.len() == 1 && found[0].starts_with(expected), "{found:?}");
        }
    }
}
