//! Tests of which versions serve as delta bases.

use super::*;
use crate::log::{JobRequest, Mutation};

fn step(number: usize) -> ModelRef {
    ModelRef {
        revision: format!("step-{number}"),
        ..model(0)
    }
}

fn request(w: &mut World, number: usize, i: usize) {
    let manifest = Manifest {
        model: step(number),
        ..manifest(0, number)
    };
    let create = CreateJob {
        model: step(number),
        manifest: BlobRef::Inline(manifest.encode().into()),
        ..create_command(number, 0, number, i, &[i])
    };
    let request = Box::new(JobRequest {
        naming: Some(Naming::default()),
        ..JobRequest::new(Box::new(create))
    });
    let entry = Mutation::CreateJob { request }.at(w.now);
    assert_eq!(
        w.apply_encoded(&entry, &entry.encode().unwrap()),
        Reply::Job { created: true }
    );
}

fn stage(w: &mut World, number: usize, i: usize) {
    request(w, number, i);
    let (model, now_ms) = (step(number), w.now);
    let version = w.state.model_version(&model).unwrap();
    let (generation, attempt) = (version.generation, version.attempts + 1);
    w.apply(Command::AuthoriseAcquire {
        model: model.clone(),
        generation,
        attempt,
        node: node(i),
        incarnation: 1,
        job: job_id(number),
        reserve_bytes: MIB,
        now_ms,
    });
    let report = ReportId {
        fence: w.state.model_version(&model).unwrap().placements[&node(i)].fence,
        model,
        generation,
        node: node(i),
        incarnation: 1,
    };
    w.apply(Command::Seal {
        report: report.clone(),
        seal: seal(0),
        now_ms,
    });
    w.apply(Command::ReportStaged {
        report,
        seal: seal(0),
        local_path: format!("/models/{number}"),
        checksum_verified: true,
        now_ms,
    });
}

#[test]
fn delta_bases_are_each_nodes_most_recently_requested_staged_versions() {
    let mut w = World::new(2);
    stage(&mut w, 0, 1);
    // Sorted by name, step 9 would be last and step 40 would not be among the first 32, so only the request order gives
    // the right result.
    (1..=40).for_each(|number| stage(&mut w, number, 0));
    (41..=42).for_each(|number| request(&mut w, number, 0));
    let next = step(42);
    let bases = |i| Vec::from_iter(w.state.bases((&next, MIB), None, &node(i)).into_iter().cloned());
    assert_eq!(bases(0), [40, 39, 38, 37].map(step));
    assert_eq!(bases(1), [step(0)]);
}
