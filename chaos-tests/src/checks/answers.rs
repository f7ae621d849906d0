//! Checks that every response of a master matches the committed log at the index that the response names.
//!
//! Not checked: live progress figures, which [`JobSeen`] omits; responses without an index; and responses from before
//! the readable log, if the masters purged it. An error response to a write or long poll may name a later index than it
//! was read at, so it is checked only for facts that later entries cannot change.

use super::{Evidence, Findings, Replay};
use crate::history::{Body, JobSeen, Kind, Op};
use mooncake_proto::api::{JobStatus, ProblemCode};

pub(super) fn check(evidence: &Evidence, findings: &mut Findings) {
    let Some(replay) = &evidence.replay else { return };
    for op in &evidence.ops {
        let Some(answer) = op.answer() else { continue };
        let (Some(_), Some(index)) = (answer.served_by, answer.applied_index) else {
            continue;
        };
        let fault = fault(replay, op, index, answer.status, &answer.body);
        let fault = fault.or_else(|| waits(replay, op.seen()?, index, answer.waiting_for.as_deref()));
        if let Some(fault) = fault {
            findings.add(format!(
                "{} at {} µs, index {index}, {:?}: {fault}",
                op.endpoint, op.returned_us, op.kind
            ));
        }
    }
}

fn fault(replay: &Replay, op: &Op, index: u64, status: u16, body: &Body) -> Option<String> {
    if index < replay.first_index {
        return None;
    }
    if index > replay.last_index {
        return Some(format!(
            "the index is not in the committed log, which ends at {}",
            replay.last_index
        ));
    }
    let job_at = || op.kind.job().and_then(|job| replay.job_at(job, index));
    let has_expired = op.kind.job().is_some_and(|job| replay.has_expired(job, index));
    match (&op.kind, body) {
        (_, Body::Problem(ProblemCode::JobNotFound | ProblemCode::JobConflict)) if has_expired => None,
        (_, Body::Job(seen)) => match job_at() {
            None => Some(format!("the log has no such job there; answered was {seen:?}")),
            Some(logged) if logged != seen => Some(difference(logged, seen)),
            Some(_) => None,
        },
        (Kind::List { limit, .. }, Body::List(lines)) => {
            let logged: Vec<_> = replay.newest_first(index).take(*limit).collect();
            let answered: Vec<_> = lines.iter().map(|l| (l.job.as_str(), l.status)).collect();
            (logged != answered).then(|| format!("the log gives {logged:?}, answered was {answered:?}"))
        }
        (Kind::Read { long_poll: false, .. }, Body::Problem(ProblemCode::JobNotFound)) => {
            job_at().map(|logged| {
                format!(
                    "the log has the job, in version {}; the answer is 404",
                    logged.version
                )
            })
        }
        (Kind::Create { .. }, Body::Problem(ProblemCode::JobConflict)) if job_at().is_none() => {
            Some("a conflict with a job that the log does not have".into())
        }
        (Kind::Cancel { .. }, Body::Problem(ProblemCode::JobTerminal)) => {
            let ended = |j: &JobSeen| j.status.is_terminal() && j.status != JobStatus::Canceled;
            (!job_at().is_some_and(ended)).then(|| "the job has not ended by the log".into())
        }
        (_, Body::Problem(ProblemCode::Internal)) => Some("an internal error".into()),
        (_, Body::Other(text)) => Some(format!("{status} with an unreadable body: {text}")),
        (_, Body::List(_)) => Some("a list where none was asked for".into()),
        (_, Body::Problem(_)) => None,
    }
}

/// Compares a job's `waiting_for` with the log. It depends on the whole state, so other jobs can change it without a
/// new job version. A reason that names a node's `--max-transfers` is ignored, because the log does not record it.
fn waits(replay: &Replay, seen: &JobSeen, index: u64, answered: Option<&str>) -> Option<String> {
    let logged = replay.waits.get(&(index, seen.job.clone()))?;
    let answered = answered.filter(|reason| !reason.contains("--max-transfers"));
    (logged.as_deref() != answered)
        .then(|| format!("by the log it waits for {logged:?}, answered was {answered:?}"))
}

fn difference(logged: &JobSeen, seen: &JobSeen) -> String {
    if (logged.status, logged.version, &logged.placements) == (seen.status, seen.version, &seen.placements) {
        return "they agree in version, status and placements and differ in another recorded field".into();
    }
    format!("the log gives {logged:?}, answered was {seen:?}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checks::testing::*;
    use crate::history::{Answer, LineSeen, Outcome};

    const NAME: &str = "answers";

    /// A log of two jobs, with the indexes at which the first was created and began downloading.
    fn log() -> (Log, u64, u64) {
        let mut log = Log::new(2);
        log.create("a", 0, &[0, 1]);
        let made = log.index();
        log.acquire("a");
        let acquiring = log.index();
        log.create("b", 1, &[1]);
        (log, made, acquiring)
    }

    fn answer(run: &mut Run, kind: Kind, status: u16, index: u64, body: Body) {
        run.evidence.ops.push(Op {
            caller: 1,
            endpoint: "m1".into(),
            kind,
            invoked_us: 0,
            returned_us: 1,
            outcome: Outcome::Answer(Answer {
                status,
                served_by: Some(1),
                term: Some(1),
                applied_index: Some(index),
                waiting_for: None,
                body,
            }),
        });
    }

    fn read(job: &str) -> Kind {
        Kind::Read {
            job: job.into(),
            stale_from: None,
            long_poll: false,
        }
    }

    #[test]
    fn responses_that_match_the_log_are_accepted() {
        let (log, made, acquiring) = log();
        let mut run = Run::new();
        let last = log.index();
        run.replay(log);
        let replay = run.evidence.replay.as_ref().unwrap();
        let [first, second] = [made, acquiring].map(|i| replay.job_at("a", i).unwrap().clone());
        assert_ne!(first, second);
        let lines = |jobs: &[&str]| {
            let line = |job: &&str| LineSeen {
                job: (*job).into(),
                status: replay.job_at(job, last).unwrap().status,
            };
            Body::List(jobs.iter().map(line).collect())
        };
        let both = lines(&["b", "a"]);
        answer(&mut run, read("a"), 200, made, Body::Job(first));
        answer(&mut run, read("a"), 200, last, Body::Job(second));
        answer(
            &mut run,
            read("b"),
            404,
            made,
            Body::Problem(ProblemCode::JobNotFound),
        );
        let list = Kind::List {
            stale_from: None,
            limit: 10,
        };
        answer(&mut run, list, 200, last, both);
        assert_eq!(run.broken(NAME), 0);
    }

    #[test]
    fn responses_that_contradict_the_log_are_violations() {
        let (log, made, acquiring) = log();
        let mut run = Run::new();
        let last = log.index();
        run.replay(log);
        let replay = run.evidence.replay.as_ref().unwrap();
        let old = replay.job_at("a", made).unwrap().clone();
        let mut subtle = old.clone();
        subtle.rest = "0".into();
        let list = Kind::List {
            stale_from: None,
            limit: 10,
        };
        answer(&mut run, read("a"), 200, acquiring, Body::Job(old.clone()));
        answer(&mut run, read("a"), 200, made, Body::Job(subtle));
        answer(&mut run, read("a"), 200, last + 1, Body::Job(old));
        answer(
            &mut run,
            read("b"),
            404,
            last,
            Body::Problem(ProblemCode::JobNotFound),
        );
        answer(&mut run, list, 200, last, Body::List(vec![]));
        answer(&mut run, read("a"), 200, last, Body::Other("{}".into()));
        let cancel = Kind::Cancel { job: "a".into() };
        answer(
            &mut run,
            cancel,
            409,
            last,
            Body::Problem(ProblemCode::JobTerminal),
        );
        assert_eq!(run.broken(NAME), 7);
    }

    /// A job's `waiting_for` changes with other jobs, so it is compared at the response's index.
    #[test]
    fn reported_wait_reason_of_a_job_is_checked_against_the_log_at_the_response_index() {
        const MOST: usize = mooncake_proto::MAX_ACQUISITIONS;
        let mut log = Log::new(1);
        let jobs: Vec<_> = (0..=MOST).map(|i| format!("job-{i}")).collect();
        jobs.iter().for_each(|job| log.create(job, 0, &[0]));
        let last = &jobs[MOST];
        let id = mooncake_proto::ids::JobId(last.clone());
        let snapshot = |log: &Log| log.state.job_snapshot(&id, &()).unwrap();
        let (before, at_first) = (snapshot(&log), log.index());
        for job in &jobs[..MOST] {
            log.acquire(job);
        }
        let (after, at_last) = (snapshot(&log), log.index());
        assert!(before.waiting_for.is_none() && after.waiting_for.is_some());
        let mut run = Run::new();
        for (index, waiting_for) in [
            (at_first, &before.waiting_for),
            (at_last, &after.waiting_for),
            (at_first, &after.waiting_for),
            (at_last, &before.waiting_for),
        ] {
            answer(&mut run, read(last), 200, index, Body::Job(JobSeen::of(&before)));
            if let Some(Outcome::Answer(answer)) = run.evidence.ops.last_mut().map(|op| &mut op.outcome) {
                answer.waiting_for.clone_from(waiting_for);
            }
        }
        run.replay(log);
        assert_eq!(run.broken(NAME), 2, "each of the two in the other one's place");
    }
}
