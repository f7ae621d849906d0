//! Stopped tasks, paused sources and recorded progress, which cluster version 20 introduces.

use super::*;
use log::{Mutation, StopReason};

fn failed(report: ReportId, code: &str, verified_bytes: u64, source_pause_ms: u64) -> Mutation {
    let failure = Failure {
        code: code.into(),
        message: String::new(),
        retryable: true,
    };
    Mutation::ReportFailed {
        report,
        failure,
        verified_bytes,
        source_pause_ms,
    }
}

#[test]
fn scheduling_log_entries_match_their_golden_files() {
    let stop = |reason| Mutation::StopTask {
        report: report(),
        reason,
        source_pause_ms: 60_000,
    };
    let progress = Mutation::RecordProgress {
        node: node(),
        progress: vec![(job(), 2)],
    };
    for (name, mutation) in [
        ("preempt", stop(StopReason::Preempted)),
        ("move_download", stop(StopReason::SourceStalled)),
        ("report_pause", failed(report(), "x", 0, 60_000)),
        ("record_progress", progress),
    ] {
        let entry = mutation.at(1_000);
        let bytes = entry.encode().unwrap();
        check_file(&format!("{NUMBERED}/31_{name}.hex"), &bytes);
        assert_eq!(log::Entry::decode(&bytes), Ok(entry), "{name}");
    }
}

#[test]
fn snapshot_of_a_job_with_a_paused_source_matches_its_golden_file() {
    let mut state = state();
    let (id, now_ms) = (JobId("paused".into()), state.time_ms());
    let mut commit = |mutation: &dyn Fn(&State) -> Mutation| {
        let entry = mutation(&state).at(now_ms);
        super::commit(&mut state, entry);
    };
    commit(&|_| Mutation::SetClusterVersion { version: 20 });
    commit(&|state| {
        let job = state.derive_job(id.clone(), Digest::new([2; 32]), &model(), vec![node()], now_ms);
        let request = Box::new(log::JobRequest::new(job.unwrap().0));
        Mutation::CreateJob { request }
    });
    commit(&|state| Mutation::AuthoriseAcquire {
        model: model(),
        generation: 1,
        attempt: state.model_version(&model()).unwrap().attempts + 1,
        node: node(),
        incarnation: 1,
        job: id.clone(),
        reserve_bytes: 0,
    });
    commit(&|state| failed(state.report_id(&model(), &node()).unwrap(), "x", 3, 60_000));
    let bytes = state.encode_snapshot();
    check_file(&format!("{NUMBERED}/snapshot_with_paused_source.hex"), &bytes);
    let read = State::decode_snapshot(&bytes).unwrap();
    assert_eq!(read.source_paused_until_ms(&id), now_ms + 60_000);
}
