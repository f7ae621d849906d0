//! The control-plane benchmark's measurements and their targets.

use super::{
    fleet,
    rates::{self, ETCD, Kind, Measured, Rates},
    scale,
};
use crate::report::{Measurement, Row, Start, Summary, Target, Target::AtMost, median};
use serde_json::json;

/// The limit on an idle leader's CPU use, in cores, for up to 1,000 nodes. It grows in proportion beyond that.
const IDLE_CORES: f64 = 0.2;
/// Limits for an idle leader whose nodes hold many models: CPU relative to one model, and heartbeat p99.
const STOCKED_RATIO: f64 = 1.3;
const STOCKED_P99_MS: f64 = 50.0;
/// Limit for the heartbeat p99 while all pins are updated.
const UPDATE_P99_MS: f64 = 50.0;
const ENTRIES_PER_TARGET: f64 = 20.0;

/// What was measured so far.
pub struct Report {
    start: Start,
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
            start: Start::now(),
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

    /// Returns the results so far, with their targets.
    pub fn summary(&self) -> Summary {
        let parameters = json!({
            "callers": self.plan.callers,
            "planned_rounds": self.plan.rounds,
            "round_s": self.plan.lasts.as_secs_f64(),
            "nodes": self.fleet_plan.nodes,
            "chunks": self.fleet_plan.chunks,
            "task_s": self.fleet_plan.task.as_secs_f64(),
            "models": self.fleet_plan.models,
            "pins": self.fleet_plan.pins,
        });
        let mut summary = Summary::new(self.start, parameters);
        self.scale.add_to(&mut summary);
        for (&(kind, subject), measured) in &self.rates {
            summary.rows.push(self.rate_row(kind, subject, measured));
        }
        if !self.rates.is_empty() {
            let note = "Each caller has its own connection to one of three members. Rates are medians of the rounds.";
            summary.notes.push(note.to_owned());
        }
        if let Some(fleet) = &self.fleet {
            summary.rows.extend(self.phase_rows(fleet));
            summary.rows.push(self.fleet_row(fleet));
        }
        summary
    }

    fn rate_row(&self, kind: Kind, subject: &'static str, measured: &Measured) -> Row {
        Row::new("rate")
            .label("what", kind.name())
            .label("tool", subject)
            .with([
                Measurement::count("rounds", measured.rates.len() as u64),
                Measurement::new("per_s", rate(measured)),
                Measurement::new("to_etcd", to_etcd(&self.rates, kind, subject)),
                Measurement::new("p50_ms", measured.ms_at(0.5)),
                Measurement::new("p99_ms", measured.ms_at(0.99)),
                Measurement::new("max_ms", measured.ms_at(1.0)),
                Measurement::count("failed", measured.failed)
                    .target(Target::ZERO)
                    .explain(measured.first_failure.as_ref()),
            ])
            .json_only("rounds_per_s", measured.rates.clone())
    }

    fn phase_rows(&self, fleet: &fleet::Measured) -> impl Iterator<Item = Row> {
        let idle_cores = Some(IDLE_CORES * (self.fleet_plan.nodes as f64 / 1000.0).max(1.0));
        let row = |name, phase: &Option<fleet::Phase>, max_cores: Option<f64>, max_p99_ms: Option<f64>| {
            let phase = phase.as_ref()?;
            let [p50, p99, max] = phase.heartbeat_ms;
            Some(Row::new("phase").label("phase", name).with([
                Measurement::new("took_s", phase.took_s),
                Measurement::new("leader_cores", phase.leader_cores).target(max_cores.map(AtMost)),
                Measurement::new("leader_us_per_frame", phase.leader_us_per_frame()),
                Measurement::new("frames_up_per_s", phase.up_per_s),
                Measurement::new("frames_down_per_s", phase.down_per_s),
                Measurement::new("heartbeat_p50_ms", p50),
                Measurement::new("heartbeat_p99_ms", p99).target(max_p99_ms.map(AtMost)),
                Measurement::new("heartbeat_max_ms", max),
            ]))
        };
        let rows = [
            row("idle", &fleet.idle, idle_cores, None),
            row("job", &fleet.job, None, None),
            row("idle after the job", &fleet.idle_after, idle_cores, None),
            row(
                "idle with all models",
                &fleet.idle_stocked,
                None,
                Some(STOCKED_P99_MS),
            ),
            row("creating pins", &fleet.pins_created, None, None),
            row("idle with all pins", &fleet.idle_pinned, idle_cores, None),
            row(
                "updating all pins",
                &fleet.pins_updated,
                None,
                Some(UPDATE_P99_MS),
            ),
            row("idle after the update", &fleet.idle_updated, idle_cores, None),
        ];
        rows.into_iter().flatten()
    }

    fn fleet_row(&self, fleet: &fleet::Measured) -> Row {
        let per_target = fleet.entries as f64 / self.fleet_plan.nodes as f64;
        let stocked = fleet.idle_stocked.as_ref().zip(fleet.idle_after.as_ref());
        let stocked_ratio = stocked.map(|(all, one)| all.leader_cores / one.leader_cores);
        let (before, after) = fleet.terms;
        Row::new("fleet")
            .with([
                Measurement::new("joined_s", fleet.joined_s),
                Measurement::count("log_entries", fleet.entries),
                Measurement::new("log_entries_per_target", per_target).target(AtMost(ENTRIES_PER_TARGET)),
                Measurement::count(
                    "leader_peak_mib",
                    fleet.job.as_ref().map(|_| fleet.leader_peak_bytes >> 20),
                ),
                Measurement::new("idle_cpu_ratio_with_all_models", stocked_ratio)
                    .target(AtMost(STOCKED_RATIO)),
                Measurement::count("elections", after.abs_diff(before)).target(Target::ZERO),
                Measurement::count("sessions_ended_early", u64::from(fleet.ended.is_some()))
                    .target(Target::ZERO)
                    .explain(fleet.ended.as_ref()),
            ])
            .json_only("terms", vec![before, after])
    }
}

fn rate(measured: &Measured) -> f64 {
    median(measured.rates.iter().copied()).unwrap_or(0.0)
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
        assert!(report.summary().missed().is_empty());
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
        assert!(
            report.summary().missed().is_empty(),
            "{:?}",
            report.summary().missed()
        );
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
        assert_eq!(
            report.summary().missed().len(),
            5,
            "{:?}",
            report.summary().missed()
        );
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
            report.summary().missed().len()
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
        let lines = report.summary().json_lines();
        let of = |tool| lines.iter().find(|line| line["tool"] == tool).expect("a line");
        assert_eq!(
            (&of(MOONCAKE)["to_etcd"], &of(ETCD)["to_etcd"]),
            (&json!(2.0), &json!(null))
        );
    }
}
