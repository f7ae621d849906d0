//! Loses every master, follows the runbook's recovery or restore, and then lets the earlier masters return.
//!
//! A recovery or restore may lose acknowledged writes, so this comes after the history has been checked.

use super::{Replacement, Scenario, WARM_UP, address};
use crate::{
    callers,
    cluster::{CALLERS, HTTP_PORT, NODES, RPC_PORT},
    disk::Disk,
    faults::{Fault, GENERATORS},
    interpose::now,
    liveness::{SETTLE, WINDOW},
    network::Host,
    node::Stored,
    timeline,
};
use anyhow::Result;
use rand::{RngExt, seq::IndexedRandom};
use std::time::Duration;

/// The time limit for a node to join the new master. A node notices the loss within 3 s, and accepts only its earlier
/// masters for 10 s. It may then pause for 3 s, and spend 2 s on each of their names and addresses before it dials the
/// new master again.
const JOIN_LIMIT: Duration = Duration::from_secs(40);

pub(super) fn run(scenario: &mut Scenario) -> Result<()> {
    back_up(scenario)?;

    let mut earlier = scenario.masters();
    // The first node stays powered on, because the earlier masters prevail unless a node joins the new master.
    let off = Vec::from_iter(NODES.skip(1).filter(|_| scenario.rng.random()));
    scenario.inject(Fault::PowerLoss(earlier.clone()))?;
    scenario.note("NodesOff", &off);
    scenario.cluster.processes.retain(|host, _| !off.contains(host));
    scenario.pause();

    let successor = restore_or_recover(scenario)?;
    let replaces_member = earlier.contains(&successor);
    earlier.retain(|host| *host != successor);
    (scenario.successor, scenario.active) = (Some(successor), vec![Fault::PowerLoss(earlier.clone())]);
    let start = now();
    if !scenario.run_until(JOIN_LIMIT, |scenario| {
        let has_node = scenario.nodes.values().any(|node| node.lock().epoch > 0);
        has_node && scenario.probes.has_served_since(successor, start)
    }) {
        timeline::fail(
            "one_cluster",
            "the restored or recovered master does not serve, or gets no node",
        );
    }

    timeline::note("power returns");
    scenario.active.clear();
    for _ in 0..scenario.rng.random_range(0..3) {
        let fault = Fault::draw(GENERATORS, scenario.masters(), None, &mut scenario.rng);
        if !matches!(fault, Fault::NewDisk(_) | Fault::Transfer(_)) {
            scenario.inject(fault)?;
        }
    }
    // The earlier masters must yield only if the new master has a member's address and no fault is active. Otherwise, a
    // returning node can join them before they learn of the new master.
    let must_yield = replaces_member && scenario.active.is_empty();
    scenario.pause();
    for host in off {
        if scenario.rng.random() {
            scenario.start_node(host);
        }
    }
    scenario.pause();
    timeline::note("heal everything");
    scenario.active.clear();
    scenario.run_for(SETTLE + WINDOW);
    let start = now();
    scenario.run_for(WINDOW);
    let has_stayed = |node: &Stored| node.epoch == 0 && node.heard > start;
    if !must_yield && scenario.nodes.values().any(|node| has_stayed(&node.lock())) {
        check_split(scenario, [earlier[0], successor])?;
        scenario.inject(Fault::Kill(std::mem::take(&mut earlier)))?;
    }
    check_one_cluster(scenario, successor, &earlier);

    let host = scenario.rng.random_range(NODES);
    let lists_successor = scenario.nodes[&host]
        .lock()
        .configured
        .contains(&address(successor));
    if lists_successor && !matches!(scenario.replacement, Replacement::Reused(..)) {
        scenario.inject(Fault::NewDisk(host))?;
        check_one_cluster(scenario, successor, &earlier);
    }
    Ok(())
}

/// Starts the load balancer again, and saves the backup that [`restore`] reads.
pub(super) fn back_up(scenario: &mut Scenario) -> Result<()> {
    scenario.cluster.spawn(CALLERS, callers::balance(scenario.api()?));
    scenario.run_for(WARM_UP / 2);
    std::fs::write("backup", scenario.cluster.audit(scenario.api()?.backup())?)?;
    Ok(())
}

/// Restores the backup or recovers a master, at random. Returns the host of the new master, which has yet to start.
fn restore_or_recover(scenario: &mut Scenario) -> Result<Host> {
    let member = *scenario
        .masters()
        .choose(&mut scenario.rng)
        .expect("a cluster has a master");
    if scenario.rng.random() {
        return recover(scenario, member, "Recover").map(|()| member);
    }
    let (host, name) = unused_host(scenario).map_or((member, "Restore"), |host| (host, "RestoreElsewhere"));
    scenario.cluster.leaving = None;
    restore(scenario, host, name).map(|()| host)
}

/// A host without a master (a former master's or the spare one), provided that every node has its address configured.
pub(super) fn unused_host(scenario: &Scenario) -> Option<Host> {
    let (members, mut hosts) = (scenario.masters(), scenario.cluster.setup.master_hosts());
    let host =
        hosts.find(|host| !members.contains(host) && !scenario.cluster.processes.contains_key(host))?;
    let mut nodes = scenario.nodes.values();
    nodes
        .all(|node| node.lock().configured.contains(&address(host)))
        .then_some(host)
}

pub(super) fn recover(scenario: &mut Scenario, host: Host, name: &str) -> Result<()> {
    scenario.note(name, host);
    let disk = scenario.cluster.disks[&host].fork();
    scenario
        .cluster
        .offline(host, disk, "recover --force-new-cluster")
}

pub(super) fn restore(scenario: &mut Scenario, host: Host, name: &str) -> Result<()> {
    scenario.note(name, host);
    let _ = std::fs::remove_dir_all(format!("master-{host}"));
    let [rpc, http] = [RPC_PORT, HTTP_PORT].map(|port| scenario.cluster.setup.address(host, port));
    let command = format!("restore --snapshot backup --initial-cluster {host}={rpc}/{http}");
    scenario.cluster.offline(host, Disk::default(), &command)
}

/// Checks that both masters report the split. Each belongs to a different cluster that has nodes.
pub(super) fn check_split(scenario: &mut Scenario, masters: [Host; 2]) -> Result<()> {
    scenario.note("Split", masters);
    for host in masters {
        let status = scenario.cluster.audit(scenario.api()?.status(host));
        if !status["problems"]
            .to_string()
            .contains("some nodes are with this cluster")
        {
            timeline::fail("split_named", format!("master {host} reports no split: {status}"));
        }
    }
    Ok(())
}

/// Checks that only the successor accepts writes, and that every running node has a session with it.
fn check_one_cluster(scenario: &mut Scenario, successor: Host, earlier: &[Host]) {
    scenario.run_for(SETTLE);
    let start = now();
    scenario.run_for(WINDOW);
    for &host in earlier.iter().chain([&successor]) {
        let seen = [
            scenario.probes.is_ready(host),
            scenario.probes.has_served_since(host, start),
        ];
        if seen != [host == successor; 2] {
            timeline::fail(
                "one_cluster",
                format!(
                    "master {successor} is the successor, but [ready, takes writes] is {seen:?} on master {host}"
                ),
            );
        }
    }
    for (host, node) in &scenario.nodes {
        let node = node.lock();
        if scenario.cluster.processes.contains_key(host) && (node.epoch == 0 || node.heard < start) {
            timeline::fail(
                "one_cluster",
                format!("the node on host {host} has no session with the successor"),
            );
        }
    }
}
