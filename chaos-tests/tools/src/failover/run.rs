//! Schedules the faults: several clusters run concurrently, and lose their leaders one at a time.
//!
//! A round has one fault for each cluster, spread evenly over the interval. In its turn, a cluster catches up, gets
//! load, suffers the fault, acknowledges a first write, gets load a little longer, is healed, and catches up again. A
//! turn that overruns delays the later ones, so one cluster's faults are *at least* the interval apart. The kinds of
//! faults are interleaved, so that an interrupted run has some of each.
//!
//! Terms are also compared between turns. An increase while no fault was active is a spurious election.

use super::{Event, Fault, GIVE_UP, MAX_WRITES, Report, Subject, WRITE_EVERY, WRITE_TIMEOUT, report::Times};
use anyhow::{Context, Result, bail, ensure};
use parking_lot::Mutex;
use std::{
    sync::Arc,
    time::{Duration, Instant},
};
use tokio::{
    sync::{Semaphore, mpsc},
    task::JoinSet,
};

/// Writes are sent for this long before a fault, to warm up connections and caches.
const LOAD_BEFORE: Duration = Duration::from_secs(1);
/// The fault and the writes last this long after the first acknowledgement. A leader that returned within the 1 s timeout of a
/// health check would count as slow, which turns off early elections for the next samples.
const LOAD_AFTER: Duration = Duration::from_millis(1200);
/// The leader's logging stays blocked for this long, while the pauses between writes are measured.
const BLOCKED_FOR: Duration = Duration::from_secs(2);
/// After the first acknowledged write, new jobs are started at this interval until one completes.
const JOB_EVERY: Duration = Duration::from_millis(100);
/// The maximum delay added to each fault, in milliseconds, so that faults are not synchronized with any timer.
const JITTER_MS: u64 = 97;

/// How many faults of each kind each cluster gets.
#[derive(Clone, Copy, Debug)]
pub struct Counts {
    /// The number of kills with SIGKILL.
    pub kills: usize,
    /// The number of freezes with SIGSTOP, which is also the number of network cut-offs.
    pub silences: usize,
}

/// The schedule of a run, which assigns one fault to each round.
#[derive(Clone, Debug)]
pub struct Plan {
    rounds: Vec<Event>,
    /// The time from one fault of a cluster to its next.
    pub interval: Duration,
}

impl Plan {
    /// Creates a plan in which each kind of fault is spread evenly over the run.
    pub fn new(counts: Counts, interval: Duration) -> Self {
        Self::with_sickness(counts, 0, interval)
    }

    /// Like [`Self::new`], plus `sicknesses` hung disks and as many blocked logs.
    pub fn with_sickness(counts: Counts, sicknesses: usize, interval: Duration) -> Self {
        let kinds = [
            (Event::HungDisk, sicknesses),
            (Event::BlockedLog, sicknesses),
            (Event::Lost(Fault::Kill), counts.kills),
            (Event::Lost(Fault::Freeze), counts.silences),
            (Event::Lost(Fault::CutOff), counts.silences),
        ];
        // Place fault i of n at the fraction (2i + 1) / 2n of the run.
        let mut places: Vec<(f64, Event)> = kinds
            .into_iter()
            .flat_map(|(fault, n)| (0..n).map(move |i| ((2 * i + 1) as f64 / (2 * n) as f64, fault)))
            .collect();
        places.sort_by(|a, b| a.0.total_cmp(&b.0));
        let rounds = places.into_iter().map(|(_, fault)| fault).collect();
        Self { rounds, interval }
    }

    /// Splits off the hung disks. They need loop devices, whose slow syncs would distort the other rows.
    pub fn split(&self) -> [Self; 2] {
        let (hung, rest) = self.rounds.iter().partition(|event| **event == Event::HungDisk);
        [hung, rest].map(|rounds| Self {
            rounds,
            interval: self.interval,
        })
    }

    /// Number of rounds.
    pub fn len(&self) -> usize {
        self.rounds.len()
    }

    /// Whether there is nothing to do.
    pub fn is_empty(&self) -> bool {
        self.rounds.is_empty()
    }
}

/// Runs the plan, and adds each result to `report` immediately. A cluster that does not recover is dropped from the
/// run, and its error is recorded in the report.
pub async fn run(
    subjects: &mut [&mut dyn Subject],
    plan: &Plan,
    report: &Mutex<Report>,
    mut progress: impl FnMut(&str, Fault, Duration),
) {
    run_events(subjects, plan, report, |name, event, took| {
        if let Event::Lost(fault) = event {
            progress(name, fault, took)
        }
    })
    .await
}

/// Like [`run`], but also reports progress for hung disks and blocked logs.
pub async fn run_events(
    subjects: &mut [&mut dyn Subject],
    plan: &Plan,
    report: &Mutex<Report>,
    mut progress: impl FnMut(&str, Event, Duration),
) {
    let mut states: Vec<Option<State>> = subjects.iter().map(|_| Some(State::default())).collect();
    for subject in subjects.iter_mut() {
        subject.begin_series();
        report.lock().add_cluster(&subject.name(), subject.is_judged());
    }
    let share = plan.interval / subjects.len().max(1) as u32;
    let mut slot = Instant::now();
    for (round, fault) in plan.rounds.iter().enumerate() {
        for (subject, seat) in subjects.iter_mut().zip(&mut states) {
            let Some(state) = seat else { continue };
            tokio::time::sleep(slot.saturating_duration_since(Instant::now())).await;
            // If this turn starts late, shift all later turns by the same delay.
            slot = slot.max(Instant::now()) + share;
            match turn(*subject, state, *fault, round as u64, report).await {
                Ok(took) => progress(&subject.name(), *fault, took),
                Err(error) => {
                    report.lock().out(&subject.name(), format!("{error:#}"));
                    *seat = None;
                }
            }
        }
    }
}

#[derive(Default)]
struct State {
    writes: u64,
    /// The last term observed while all faults were healed.
    term: Option<u64>,
}

/// The timing and term of one acknowledged write.
#[derive(Clone, Copy, Debug)]
struct Acknowledged {
    sent: Instant,
    answered: Instant,
    term: u64,
}

async fn turn(
    subject: &mut dyn Subject,
    state: &mut State,
    fault: Event,
    round: u64,
    report: &Mutex<Report>,
) -> Result<Duration> {
    let name = subject.name();
    let (leader, term) = settled(subject).await?;
    if let Some(before) = state.term {
        report.lock().at_rest(&name, term.saturating_sub(before));
    }
    let (times, led) = lose(subject, state, fault, leader, term, round).await?;
    // `lose` has already healed the fault. Any further terms until the cluster settles are attributed to this fault.
    let (_, after) = settled(subject).await?;
    state.term = Some(after);
    report.lock().sample(
        &name,
        fault,
        times,
        (led - term).saturating_sub((fault != Event::BlockedLog).into()),
        after.saturating_sub(led),
    );
    Ok(times.write)
}

async fn settled(subject: &mut dyn Subject) -> Result<(usize, u64)> {
    tokio::time::timeout(GIVE_UP, subject.settled())
        .await
        .with_context(|| format!("{} does not settle within {GIVE_UP:?}", subject.name()))?
}

/// Sends writes, injects the fault, waits for the first acknowledgement, and heals the fault. Returns the recovery
/// times and the term of that acknowledgement.
async fn lose(
    subject: &mut dyn Subject,
    state: &mut State,
    fault: Event,
    leader: usize,
    term: u64,
    round: u64,
) -> Result<(Times, u64)> {
    let (mut watchers, mut poll) = (JoinSet::from_iter(subject.watch_job(state.writes)), None);
    let (acknowledged, mut acknowledgements) = mpsc::unbounded_channel();
    let turns = Arc::new(Semaphore::new(MAX_WRITES));
    let mut writes = JoinSet::new();
    let mut ticks = tokio::time::interval(WRITE_EVERY);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    // Multiplying by a prime spreads the jitter over its whole range, without matching any timer's interval.
    let jitter = Duration::from_micros(round * 7_919 % (JITTER_MS * 1_000));
    let moment = tokio::time::sleep(LOAD_BEFORE + jitter);
    let end = tokio::time::sleep(LOAD_BEFORE + jitter + GIVE_UP);
    tokio::pin!(moment, end);
    let mut lost: Option<Instant> = None;
    let mut first: Option<(Duration, u64)> = None;
    let (mut sickness, mut last_write) = (None, Instant::now());
    let (mut jobs, mut job, mut awaits_job) = (JoinSet::new(), None, false);
    let mut job_ticks = tokio::time::interval(JOB_EVERY);
    job_ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            () = &mut moment, if lost.is_none() => {
                let at = Instant::now();
                let member = subject.member(leader).context("its members cannot be made sick");
                match fault {
                    Event::Lost(fault) => subject.inject(leader, fault)?,
                    Event::HungDisk => sickness = Some(member?.1.context("it has no disk of its own")?.freeze()?),
                    Event::BlockedLog => sickness = Some(member?.0.block_log()?),
                }
                lost = Some(at);
            }
            () = &mut end, if !awaits_job && (first.is_none() || watchers.is_empty()) => break,
            Some(result) = watchers.join_next() => {
                result??;
                poll = lost.map(|at| at.elapsed());
            }
            _ = job_ticks.tick(), if awaits_job => match subject.job(state.writes) {
                Some(_) if lost.is_some_and(|at| at.elapsed() > GIVE_UP) => bail!("no job completes after {}", fault.name()),
                Some(new) => drop(jobs.spawn(new)),
                None => awaits_job = false,
            },
            Some(result) = jobs.join_next(), if awaits_job => if result?.is_ok() {
                (job, awaits_job) = (lost.map(|at| at.elapsed()), false);
            },
            _ = ticks.tick() => {
                let is_late = first.is_some() && lost.is_some_and(|at| at.elapsed() > GIVE_UP);
                ensure!(!is_late || watchers.is_empty(), "a long poll does not return after {}", fault.name());
                let turn = Arc::clone(&turns).acquire_owned().await?;
                let (write, acknowledged) = (subject.write(state.writes), acknowledged.clone());
                state.writes += 1;
                let sent = Instant::now();
                writes.spawn(async move {
                    if let Ok(Ok(term)) = tokio::time::timeout(WRITE_TIMEOUT, write).await {
                        let _ = acknowledged.send(Acknowledged { sent, answered: Instant::now(), term });
                    }
                    drop(turn);
                });
            }
            Some(ack) = acknowledgements.recv() => {
                let ack: Acknowledged = ack;
                let pause = ack.answered - std::mem::replace(&mut last_write, ack.answered);
                let is_blocked = fault == Event::BlockedLog;
                match (lost, first) {
                    (Some(at), None) if ack.sent >= at && (ack.term > term || is_blocked) => {
                        (first, awaits_job) = (Some((ack.answered - at, ack.term)), true);
                        subject.release_job()?;
                        end.as_mut().reset(tokio::time::Instant::now() + if is_blocked { BLOCKED_FOR } else { LOAD_AFTER });
                    }
                    (_, Some((longest, led))) if is_blocked => first = Some((longest.max(pause), led.max(ack.term))),
                    _ => {}
                }
            }
            Some(_) = writes.join_next() => {}
        }
    }
    // Abort the writes still stuck at the lost leader, so that they do not affect the next cluster's turn.
    writes.shutdown().await;
    if let (Event::BlockedLog, Some((longest, _))) = (fault, &mut first) {
        *longest = last_write.elapsed().max(*longest);
    }
    drop(sickness);
    if let (Event::Lost(fault), Some(_)) = (fault, lost) {
        subject.heal(leader, fault)?;
    }
    ensure!(
        first.is_some(),
        "{}: no write was acknowledged in a higher term than {term} within {GIVE_UP:?} of {}",
        subject.name(),
        fault.name()
    );
    first
        .map(|(write, term)| (Times { write, job, poll }, term))
        .context("looked at above")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plan_spreads_each_kind_of_fault_evenly_over_the_run() {
        let counts = Counts {
            kills: 30,
            silences: 3,
        };
        let plan = Plan::new(counts, Duration::from_secs(10));
        let count = |rounds: &[Event], fault| rounds.iter().filter(|f| **f == Event::Lost(fault)).count();
        assert_eq!(plan.len(), 36);
        for (fault, all) in [(Fault::Kill, 30), (Fault::Freeze, 3), (Fault::CutOff, 3)] {
            assert_eq!(count(&plan.rounds, fault), all);
            let third = count(&plan.rounds[..12], fault);
            assert!(
                third.abs_diff(all / 3) <= 1,
                "{fault:?}: {third} of {all} in the first third"
            );
        }
        assert!(
            Plan::new(
                Counts {
                    kills: 0,
                    silences: 0
                },
                Duration::ZERO
            )
            .is_empty()
        );
    }
}
