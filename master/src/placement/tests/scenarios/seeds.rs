//! Finding a node that can read the source.

use super::*;

#[test]
#[ignore = "a simulation"]
fn only_node_with_source_access_becomes_seed_even_outside_a_large_pool() {
    on_fleet::<50>(3, |sim, nodes| {
        nodes.iter().for_each(|id| sim.node(id).access = Access::Claimed);
        sim.join(&NodeId("z-gateway".into()), "cpu", 3, Access::Real);
        let settings = PinSettings {
            seed: Some(nodes[0].clone()),
            ..on_pool("gpu")
        };
        sim.destroy(&nodes[0]);
        sim.run(MINUTE_MS);
        sim.pin("chat", &model("chat", 1), settings, false);
        sim.run(10 * MINUTE_MS);
        assert_eq!(
            (link(sim, &nodes[49]).as_deref(), sim.downloads.len()),
            (Some("r1"), 1)
        );
    });
}

#[test]
#[ignore = "a simulation"]
fn a_node_that_downloaded_once_is_among_the_seeds_of_the_next_version() {
    on_fleet::<2>(3, |sim, nodes| {
        nodes.iter().for_each(|id| sim.node(id).access = Access::Claimed);
        for i in 0..50 {
            sim.join(&NodeId(format!("other-{i}")), "cpu", 3, Access::Claimed);
        }
        sim.join(&NodeId("z-gateway".into()), "cpu", 3, Access::Real);
        let failed_jobs = |sim: &Sim| {
            let jobs = sim.state.jobs();
            jobs.filter(|(_, job)| job.status == JobStatus::Failed).count()
        };
        update(sim, 1);
        let searches = failed_jobs(sim);
        sim.fail_over();
        update(sim, 2);
        assert_eq!(link(sim, &nodes[1]).as_deref(), Some("r2"));
        assert!(searches > 0 && failed_jobs(sim) == searches);
    });
}

#[test]
#[ignore = "a simulation"]
fn the_node_that_listed_the_source_is_tried_again_after_an_outage() {
    on_fleet::<40>(3, |sim, nodes| {
        nodes
            .iter()
            .for_each(|id| sim.node(id).access = Access::Unreachable);
        sim.lister = Some(nodes[39].clone());
        update(sim, 1);
        sim.node(&nodes[39]).access = Access::Real;
        sim.run(6 * MINUTE_MS);
        assert_eq!(link(sim, &nodes[0]).as_deref(), Some("r1"));
    });
}

#[test]
#[ignore = "a simulation"]
fn failed_download_is_retried_on_the_node_that_listed_the_source_before_other_nodes() {
    on_fleet::<40>(3, |sim, nodes| {
        update(sim, 1);
        nodes
            .iter()
            .for_each(|id| sim.node(id).access = Access::Unreachable);
        let gateway = NodeId("z-gateway".into());
        sim.join(&gateway, "cpu", 3, Access::Unreachable);
        sim.lister = Some(gateway.clone());
        update(sim, 2);
        sim.node(&gateway).access = Access::Real;
        sim.run(6 * MINUTE_MS);
        assert_eq!(link(sim, &nodes[0]).as_deref(), Some("r2"));
    });
}

#[test]
#[ignore = "a simulation"]
fn a_damaged_last_copy_is_repaired_through_another_node() {
    on_fleet::<2>(1, |sim, nodes| {
        let only = model("m", 1);
        put(sim, &only, &nodes[..1]);
        sim.node(&nodes[0]).access = Access::None;
        rot(sim, &nodes[0], &only);
        sim.reread(&nodes[0], &only);
        sim.run(5 * MINUTE_MS);
        assert_eq!(sim.intact_copies(&only), nodes);
    });
}

#[test]
#[ignore = "a simulation"]
fn repair_finds_the_only_node_with_source_access_in_a_large_fleet() {
    on_fleet::<100>(1, |sim, nodes| {
        let only = model("m", 1);
        put(sim, &only, &nodes[..1]);
        nodes[..99]
            .iter()
            .for_each(|id| sim.node(id).access = Access::Claimed);
        rot(sim, &nodes[0], &only);
        sim.reread(&nodes[0], &only);
        sim.run(HOUR_MS);
        assert!(sim.intact_copies(&only).contains(&nodes[0]));
    });
}

#[test]
#[ignore = "a simulation"]
fn queued_jobs_for_an_already_staged_model_all_complete_at_the_same_time() {
    let (mut sim, nodes) = (Sim::new(0, None), [NodeId("n0".into())]);
    sim.join(&nodes[0], "gpu", 1, Access::Real);
    put(&mut sim, &model("m", 1), &nodes);
    let jobs = Vec::from_iter((0..2_500).map(|_| sim.distribute(&model("m", 1), &nodes[0], &nodes)));
    sim.run(MINUTE_MS);
    let ends = jobs.iter().map(|id| sim.state.job(id).unwrap());
    let ends = std::collections::BTreeSet::from_iter(
        ends.map(|job| (job.finished_ms(), job.status == JobStatus::Completed)),
    );
    std::assert_matches!(Vec::from_iter(ends)[..], [(Some(_), true)]);
}

#[test]
#[ignore = "a simulation"]
fn pin_retries_with_the_same_seed_node_after_its_job_is_canceled_or_times_out() {
    for deadline_s in [None, Some(1)] {
        on_fleet::<1>(3, |sim, nodes| {
            for i in 0..4 {
                sim.join(&NodeId(format!("other-{i}")), "cpu", 3, Access::Real);
            }
            let (chat, settings) = (
                model("chat", 1),
                PinSettings {
                    deadline_s,
                    ..on_pool("gpu")
                },
            );
            sim.pin("chat", &chat, settings, false);
            while sim.state.jobs_of(&chat).count() < 4 && !sim.state.is_staged(&chat, &nodes[0]) {
                sim.run(500);
                let live = sim.state.live_jobs_of(&chat).next().map(|(id, _)| id.clone());
                if let Some(job) = live.filter(|_| deadline_s.is_none()) {
                    sim.commit(Mutation::CancelJob {
                        job,
                        progress: Vec::new(),
                    });
                }
            }
            assert!(sim.state.jobs_of(&chat).count() > 1);
            assert!(sim.state.jobs_of(&chat).all(|(_, job)| job.seed == nodes[0]));
        });
    }
}
