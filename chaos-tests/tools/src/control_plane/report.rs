//! The control-plane benchmark's results and missed targets.

use super::{
    fleet,
    rates::{self, ETCD, Kind, Measured, Rates},
    scale,
};
use crate::report::{load_average, machine_line, median_and_worst, right, table};
use serde_json::{Value, json};
use std::{fmt::Write as _, time::Instant};

/// The limit on an idle leader's CPU use, in cores, for up to 1,000 nodes. It grows in proportion beyond that.
const IDLE_CORES: f64 = 0.2;
/// Limits for an idle leader whose nodes hold many models: CPU relative to one model, and heartbeat p99.
const STOCKED_RATIO: f64 = 1.3;
const STOCKED_P99_MS: f64 = 50.0;
/// Limit for the heartbeat p99 while all pins are updated.
const UPDATE_P99_MS: f64 = 50.0;
const ENTRIES_PER_TARGET: f64 = 20.0;
/// The `tool` field of the JSON lines that are not about rates. In the rate lines, that field also names the protocol.
const PRODUCT: &str = "mooncake";

/// What was measured so far.
pub struct Report {
    began: Instant,
    load_before: f64,
    plan: rates::Plan,
    fleet_plan: fleet::Plan,
    /// The request rates of Mooncake and etcd.
    pub rates: Rates,
    /// The results with simulated nodes.
    pub fleet: Option<fleet::Measured>,
    /// The timings of user-facing operations, at several cluster sizes.
    pub scale: scale::Measured,
}

impl Report {
    /// Creates an empty report, and starts its clock.
    pub fn new(plan: rates::Plan, fleet_plan: fleet::Plan) -> Self {
        Self {
            began: Instant::now(),
            load_before: load_average(),
            plan,
            fleet_plan,
            rates: Rates::new(),
            fleet: None,
            scale: scale::Measured::default(),
        }
    }

    /// Adds the result of one rate measurement.
    pub(super) fn add_rate(&mut self, kind: Kind, subject: &'static str, measured: Measured) {
        self.rates.entry((kind, subject)).or_default().add([measured]);
    }

    /// Returns one message for each missed target.
    pub fn broken(&self) -> Vec<String> {
        let mut broken = Vec::from_iter(self.scale.broken());
        for ((kind, subject), measured) in &self.rates {
            if measured.failed > 0 {
                let first = measured.first_failure.as_deref().unwrap_or("not known");
                let (failed, what) = (measured.failed, kind.name());
                broken.push(format!("{subject}: {failed} {what} failed, the first: {first}"));
            }
        }
        if let Some(fleet) = &self.fleet {
            let per_target = fleet.entries as f64 / self.fleet_plan.nodes as f64;
            let (before, after) = fleet.terms;
            let idle = [
                &fleet.idle,
                &fleet.idle_after,
                &fleet.idle_pinned,
                &fleet.idle_updated,
            ]
            .into_iter()
            .flatten();
            let update_p99_ms = fleet
                .pins_updated
                .as_ref()
                .map_or(0.0, |phase| phase.heartbeat_ms[1]);
            let idle_cores = idle.map(|idle| idle.leader_cores).fold(0.0, f64::max);
            if let Some((one, all)) = fleet.idle_after.as_ref().zip(fleet.idle_stocked.as_ref()) {
                let (ratio, p99_ms) = (all.leader_cores / one.leader_cores, all.heartbeat_ms[1]);
                if ratio > STOCKED_RATIO || p99_ms > STOCKED_P99_MS {
                    broken.push(format!("with all models: {ratio:.2} times the idle CPU (limit {STOCKED_RATIO}), heartbeat p99 {p99_ms:.0} ms (limit {STOCKED_P99_MS})"));
                }
            }
            if let Some(why) = &fleet.ended {
                broken.push(format!("a node's session ended before its time: {why}"));
            }
            let idle_limit = IDLE_CORES * (self.fleet_plan.nodes as f64 / 1000.0).max(1.0);
            let checks = [
                (
                    idle_cores <= idle_limit,
                    format!("the idle leader takes {idle_cores:.3} of a core, not at most {idle_limit:.2}"),
                ),
                (
                    per_target <= ENTRIES_PER_TARGET,
                    format!("{per_target:.1} log entries per target, not at most {ENTRIES_PER_TARGET}"),
                ),
                (
                    update_p99_ms <= UPDATE_P99_MS,
                    format!(
                        "heartbeat p99 is {update_p99_ms:.0} ms during the update of all pins (limit {UPDATE_P99_MS})"
                    ),
                ),
                (
                    before == after,
                    format!("the term went from {before} to {after}: there was an election"),
                ),
            ];
            broken.extend(
                checks
                    .into_iter()
                    .filter(|(holds, _)| !holds)
                    .map(|(_, what)| what),
            );
        }
        broken
    }

    /// Formats the report as text with tables.
    pub fn text(&self) -> String {
        let mut text = machine_line(self.load_before, self.began) + &self.scale.text();
        if !self.rates.is_empty() {
            let rates = &self.rates;
            let _ = writeln!(
                text,
                "\n{} callers, each with a connection of its own to one of three members; {} rounds of {:.1} s of each \
                 kind, in turn; rates are medians.",
                self.plan.callers,
                self.plan.rounds,
                self.plan.lasts.as_secs_f64()
            );
            let mut rows = table(&[
                "what", "whom", "per s", "to etcd", "p50 ms", "p99 ms", "max ms", "failed",
            ]);
            for ((kind, subject), measured) in rates {
                rows.add_row(vec![
                    kind.name().into(),
                    (*subject).into(),
                    right(format!("{:.0}", rate(measured))),
                    right(to_etcd(rates, *kind, subject).map_or("-".into(), |ratio| format!("{ratio:.2} x"))),
                    right(format!("{:.1}", measured.ms_at(0.5))),
                    right(format!("{:.1}", measured.ms_at(0.99))),
                    right(format!("{:.1}", measured.ms_at(1.0))),
                    right(measured.failed.to_string()),
                ]);
            }
            let _ = writeln!(text, "{rows}");
        }
        if let Some(fleet) = &self.fleet {
            let plan = self.fleet_plan;
            let _ = writeln!(
                text,
                "\n{} nodes registered in {:.1} s. The job: {} targets x {} chunks, each at work for {} s or more.",
                plan.nodes,
                fleet.joined_s,
                plan.nodes,
                plan.chunks,
                plan.task.as_secs()
            );
            let mut rows = table(&[
                "phase",
                "s",
                "leader, cores",
                "µs/frame up",
                "frames up/s",
                "down/s",
                "heartbeat p50 ms",
                "p99 ms",
                "max ms",
            ]);
            for (name, phase) in [
                ("idle", &fleet.idle),
                ("job", &fleet.job),
                ("idle after it", &fleet.idle_after),
                ("idle with all models", &fleet.idle_stocked),
                ("creating pins", &fleet.pins_created),
                ("idle with all pins", &fleet.idle_pinned),
                ("updating all pins", &fleet.pins_updated),
                ("idle after the update", &fleet.idle_updated),
            ] {
                let Some(phase) = phase else { continue };
                let [p50, p99, max] = phase.heartbeat_ms;
                rows.add_row(vec![
                    name.into(),
                    right(format!("{:.1}", phase.took_s)),
                    right(format!("{:.3}", phase.leader_cores)),
                    right(format!("{:.0}", phase.leader_us_per_frame())),
                    right(format!("{:.0}", phase.up_per_s)),
                    right(format!("{:.0}", phase.down_per_s)),
                    right(format!("{p50:.1}")),
                    right(format!("{p99:.1}")),
                    right(format!("{max:.1}")),
                ]);
            }
            if fleet.idle.is_some() {
                let _ = writeln!(text, "{rows}");
            }
            if fleet.job.is_some() {
                let _ = writeln!(
                    text,
                    "{} log entries, {:.2} per target; leader's peak memory {} MiB.",
                    fleet.entries,
                    fleet.entries as f64 / plan.nodes as f64,
                    fleet.leader_peak_bytes >> 20
                );
            }
            let _ = writeln!(text, "Term {} -> {}.", fleet.terms.0, fleet.terms.1);
        }
        for what in self.broken() {
            let _ = writeln!(text, "does not hold: {what}");
        }
        text
    }

    /// Formats the report as JSON, with one object per row.
    pub fn json_lines(&self) -> Vec<Value> {
        let mut lines = Vec::from_iter(self.scale.json_lines());
        for ((kind, subject), measured) in &self.rates {
            lines.push(json!({
                "kind": "rate",
                "what": kind.name(),
                "tool": subject,
                "callers": self.plan.callers,
                "per_s": rate(measured),
                "to_etcd": to_etcd(&self.rates, *kind, subject),
                "rounds_per_s": measured.rates,
                "p50_ms": measured.ms_at(0.5),
                "p99_ms": measured.ms_at(0.99),
                "max_ms": measured.ms_at(1.0),
                "failed": measured.failed,
                "rounds": measured.rates.len(),
            }));
        }
        if let Some(fleet) = &self.fleet {
            let phase = |phase: &fleet::Phase| {
                json!({
                    "took_s": phase.took_s,
                    "leader_cores": phase.leader_cores,
                    "leader_us_per_frame": phase.leader_us_per_frame(),
                    "frames_up_per_s": phase.up_per_s,
                    "frames_down_per_s": phase.down_per_s,
                    "heartbeat_p50_ms": phase.heartbeat_ms[0],
                    "heartbeat_p99_ms": phase.heartbeat_ms[1],
                    "heartbeat_max_ms": phase.heartbeat_ms[2],
                })
            };
            lines.push(json!({
                "kind": "fleet",
                "tool": PRODUCT,
                "nodes": self.fleet_plan.nodes,
                "chunks": self.fleet_plan.chunks,
                "joined_s": fleet.joined_s,
                "idle": fleet.idle.as_ref().map(phase),
                "job": fleet.job.as_ref().map(phase),
                "idle_after": fleet.idle_after.as_ref().map(phase),
                "models": self.fleet_plan.models,
                "idle_stocked": fleet.idle_stocked.as_ref().map(phase),
                "pins": self.fleet_plan.pins,
                "pins_created": fleet.pins_created.as_ref().map(phase),
                "idle_pinned": fleet.idle_pinned.as_ref().map(phase),
                "pins_updated": fleet.pins_updated.as_ref().map(phase),
                "idle_updated": fleet.idle_updated.as_ref().map(phase),
                "log_entries": fleet.entries,
                "leader_peak_bytes": fleet.leader_peak_bytes,
                "terms": [fleet.terms.0, fleet.terms.1],
            }));
        }
        lines.push(json!({ "kind": "broken", "tool": PRODUCT, "what": self.broken() }));
        lines
    }
}

fn rate(measured: &Measured) -> f64 {
    median_and_worst(measured.rates.iter().copied()).map_or(0.0, |(median, _)| median)
}

fn to_etcd(rates: &Rates, kind: Kind, subject: &'static str) -> Option<f64> {
    if subject == ETCD {
        return None;
    }
    Some(rate(rates.get(&(kind, subject))?) / rate(rates.get(&(kind, ETCD))?))
}

#[cfg(test)]
mod tests {
    use super::{super::rates::MOONCAKE, *};
    use std::time::Duration;

    fn report() -> Report {
        let plan = rates::Plan {
            callers: 2,
            lasts: Duration::from_secs(1),
            rounds: 3,
        };
        let fleet_plan = fleet::Plan {
            nodes: 10,
            chunks: 4,
            idle: Duration::from_secs(1),
            task: Duration::from_secs(1),
            models: 1,
            pins: 0,
        };
        Report::new(plan, fleet_plan)
    }

    #[test]
    fn failed_requests_idle_cpu_log_entries_lost_sessions_and_elections_each_miss_a_target() {
        let mut report = report();
        assert!(report.broken().is_empty());
        let mut fleet = fleet::Measured {
            entries: 200,
            ..Default::default()
        };
        let idle = |leader_cores| fleet::Phase {
            leader_cores,
            ..Default::default()
        };
        fleet.idle = Some(idle(0.2));
        report.fleet = Some(fleet.clone());
        assert!(report.broken().is_empty(), "{:?}", report.broken());
        fleet.entries = 201;
        fleet.idle_after = Some(idle(0.21));
        fleet.ended = Some("node 1".into());
        fleet.terms = (1, 2);
        report.fleet = Some(fleet);
        let failed = Measured {
            failed: 1,
            ..Default::default()
        };
        report.add_rate(Kind::Read, MOONCAKE, failed);
        assert_eq!(report.broken().len(), 5, "{:?}", report.broken());
        assert!(report.text().contains("does not hold"));
    }

    #[test]
    fn pin_phases_are_checked_against_cpu_and_heartbeat_limits() {
        let broken = |leader_cores, p99_ms| {
            let phase = Some(fleet::Phase {
                leader_cores,
                heartbeat_ms: [1.0, p99_ms, 500.0],
                ..Default::default()
            });
            let mut report = report();
            report.fleet = Some(fleet::Measured {
                pins_updated: phase.clone(),
                idle_updated: phase,
                ..Default::default()
            });
            report.broken().len()
        };
        assert_eq!(
            [broken(0.2, 50.0), broken(0.21, 50.0), broken(0.2, 51.0)],
            [0, 1, 1]
        );
    }

    #[test]
    fn median_rates_are_reported_relative_to_etcd() {
        let of = |rates: &[f64]| Measured {
            rates: rates.to_vec(),
            ..Default::default()
        };
        let mut report = report();
        report.add_rate(Kind::Create, MOONCAKE, of(&[30.0, 10.0, 20.0]));
        report.add_rate(Kind::Create, ETCD, of(&[10.0]));
        assert_eq!(to_etcd(&report.rates, Kind::Create, MOONCAKE), Some(2.0));
        assert_eq!(to_etcd(&report.rates, Kind::Create, ETCD), None);
        assert_eq!(to_etcd(&report.rates, Kind::Read, MOONCAKE), None);
        report.fleet = Some(fleet::Measured::default());
        let lines = report.json_lines();
        let of = |tool| lines.iter().find(|line| line["tool"] == tool).expect("a line");
        assert_eq!(
            (&of(MOONCAKE)["to_etcd"], &of(ETCD)["to_etcd"]),
            (&json!(2.0), &Value::Null)
        );
        assert!(lines.iter().all(|line| line["tool"].is_string()), "{lines:#?}");
    }
}
