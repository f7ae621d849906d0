//! Fleets whose nodes do not all reach each other.

use super::*;
use crate::scheduler::Obstacle;

/// Puts each group of `size` consecutive nodes in a network of its own.
fn split(sim: &mut Sim, nodes: &[NodeId], size: usize) {
    for (at, id) in nodes.iter().enumerate() {
        sim.node(id).network = at / size;
    }
}

fn assert_all_link(sim: &mut Sim, nodes: &[NodeId], revision: &str) {
    for id in nodes {
        assert_eq!(link(sim, id).as_deref(), Some(revision), "{id}");
    }
}

#[test]
#[ignore = "a simulation"]
fn each_network_downloads_once_despite_leader_changes_and_nodes_behind_nat() {
    on_fleet::<12>(3, |sim, nodes| {
        split(sim, nodes, 4);
        nodes
            .iter()
            .step_by(4)
            .for_each(|id| sim.node(id).is_behind_nat = true);
        nodes.iter().for_each(|id| sim.node(id).transfer_ms = 10_000);
        sim.pin("chat", &model("chat", 1), on_pool("gpu"), false);
        for _ in 0..3 {
            sim.run(40_000);
            sim.fail_over();
        }
        sim.run(5 * MINUTE_MS);
        assert_all_link(sim, nodes, "r1");
        assert_eq!(sim.downloads.len(), 3);
    });
}

#[test]
#[ignore = "a simulation"]
fn a_small_network_in_a_large_fleet_downloads_once_although_its_nodes_are_not_neighbors() {
    let (mut sim, nodes) = (
        Sim::new(0, None),
        Vec::from_iter((0..160).map(|i| NodeId(format!("n{i}")))),
    );
    nodes.iter().for_each(|id| sim.join(id, "gpu", 1, Access::Real));
    split(&mut sim, &nodes, 156);
    update(&mut sim, 1);
    assert_all_link(&mut sim, &nodes, "r1");
    assert_eq!((sim.downloads.len(), &sim.violation), (2, &None));
}

#[test]
#[ignore = "a simulation"]
fn brief_network_partition_causes_no_second_download_from_the_source() {
    on_fleet::<4>(3, |sim, nodes| {
        split(sim, nodes, 2);
        sim.pin("chat", &model("chat", 1), on_pool("gpu"), false);
        sim.run(25_000);
        split(sim, nodes, 4);
        sim.run(MINUTE_MS);
        assert_all_link(sim, nodes, "r1");
        assert_eq!(sim.downloads.len(), 1);
    });
}

#[test]
#[ignore = "a simulation"]
fn non_target_node_downloads_for_targets_that_lack_source_access_or_are_behind_nat() {
    for (access, is_behind_nat) in [
        (Access::None, false),
        (Access::Claimed, false),
        (Access::Real, true),
    ] {
        on_fleet::<4>(3, |sim, nodes| {
            split(sim, nodes, 2);
            for id in &nodes[2..] {
                (sim.node(id).access, sim.node(id).is_behind_nat) = (access, is_behind_nat);
            }
            let gateway = NodeId("z-gateway".into());
            sim.join(&gateway, "cpu", 3, Access::Real);
            sim.node(&gateway).network = 1;
            update(sim, 1);
            assert_all_link(sim, nodes, "r1");
            assert_eq!(sim.downloads.len(), 2, "{access:?}");
        });
    }
}

#[test]
#[ignore = "a simulation"]
fn a_network_whose_downloads_fail_stops_trying_and_says_why() {
    on_fleet::<2>(3, |sim, nodes| {
        split(sim, nodes, 1);
        sim.node(&nodes[1]).access = Access::Claimed;
        let only = model("m", 1);
        let job = sim.distribute(&only, &nodes[0], nodes);
        sim.run(5 * MINUTE_MS);
        assert_eq!(
            sim.observed.sessions[&nodes[1]].routes[&only].obstacle,
            Some(Obstacle::NoReader)
        );
        sim.run(HOUR_MS);
        let job = sim.state.job(&job).unwrap();
        let failures = job
            .warnings
            .iter()
            .filter(|warning| warning.code == "network_download_failed");
        assert_eq!((job.status, failures.count()), (JobStatus::Failed, 3));
    });
}

#[test]
#[ignore = "a simulation"]
fn all_jobs_complete_if_a_network_may_read_only_the_last_jobs_source() {
    on_fleet::<2>(3, |sim, nodes| {
        split(sim, nodes, 1);
        sim.node(&nodes[1]).allowed_dir = "/mirror";
        let jobs = ["/source", "/source2", "/mirror"].map(|dir| {
            sim.source_dir = dir;
            sim.distribute(&model("m", 1), &nodes[0], nodes)
        });
        sim.run(5 * MINUTE_MS);
        let statuses = jobs.map(|job| sim.state.job(&job).unwrap().status);
        assert_eq!(statuses, [JobStatus::Completed; 3]);
    });
}

#[test]
#[ignore = "a simulation"]
fn the_only_copy_in_a_network_is_repaired_from_the_source() {
    on_fleet::<2>(3, |sim, nodes| {
        split(sim, nodes, 1);
        let only = model("m", 1);
        assert_eq!(put(sim, &only, nodes), JobStatus::Completed);
        rot(sim, &nodes[1], &only);
        sim.reread(&nodes[1], &only);
        sim.run(5 * MINUTE_MS);
        assert_eq!(
            (&sim.intact_copies(&only)[..], sim.downloads.len()),
            (&nodes[..], 3)
        );
    });
}

#[test]
#[ignore = "a simulation"]
fn network_download_finishes_after_the_holders_in_the_other_network_are_lost() {
    on_fleet::<4>(3, |sim, nodes| {
        split(sim, nodes, 2);
        nodes[2..]
            .iter()
            .for_each(|id| sim.node(id).transfer_ms = 3 * MINUTE_MS);
        sim.pin("chat", &model("chat", 1), on_pool("gpu"), false);
        sim.run(MINUTE_MS);
        nodes[..2].iter().for_each(|id| sim.destroy(id));
        sim.run(10 * MINUTE_MS);
        assert_all_link(sim, &nodes[2..], "r1");
        assert!(sim.downloads.len() <= 2, "{}", sim.downloads.len());
    });
}

#[test]
#[ignore = "a simulation"]
fn copy_behind_nat_does_not_allow_evicting_or_draining_the_only_reachable_copy() {
    on_fleet::<2>(1, |sim, nodes| {
        let only = model("m", 1);
        sim.node(&nodes[1]).is_behind_nat = true;
        put(sim, &only, nodes);
        assert_eq!(
            put(sim, &model("other", 1), &nodes[..1]),
            JobStatus::Failed,
            "no eviction"
        );
        sim.set_draining(&nodes[0], true);
        assert!(sim.can_leave(&nodes[..1]).is_empty() && sim.is_blocked(&nodes[0]));
        let open = NodeId("z-open".into());
        sim.join(&open, "gpu", 1, Access::None);
        assert_eq!(sim.can_leave(&nodes[..1]), nodes[..1]);
        assert!(sim.intact_copies(&only).contains(&open));
    });
}

#[test]
#[ignore = "a simulation"]
fn deletion_is_refused_on_the_downloading_node_and_the_last_holder_while_targets_wait() {
    on_fleet::<3>(3, |sim, nodes| {
        let only = model("m", 1);
        put(sim, &only, &nodes[..1]);
        (sim.node(&nodes[1]).network, sim.node(&nodes[2]).network) = (1, 1);
        (sim.node(&nodes[1]).access, sim.node(&nodes[2]).transfer_ms) = (Access::None, HOUR_MS);
        sim.distribute(&only, &nodes[1], &nodes[1..2]);
        sim.run(2 * MINUTE_MS);
        assert_eq!(
            Vec::from_iter(sim.state.model_version(&only).unwrap().downloaders()),
            [&nodes[2]]
        );
        for node in [&nodes[0], &nodes[2]] {
            let scope = mooncake_state::DeleteScope::Nodes(vec![node.clone()]);
            assert!(
                sim.state
                    .plan_deletion(&only, sim.state.model_version(&only).unwrap().generation, &scope)
                    .is_err(),
                "{node}"
            );
        }
    });
}
