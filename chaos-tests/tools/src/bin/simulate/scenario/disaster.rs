//! Loses every master, follows the runbook's recovery or restore, and then lets the earlier masters return.
//!
//! Both may lose acknowledged writes, so this comes after the history has been checked.

use super::{Replacement, Scenario, WARM_UP, address};
use crate::{
    callers,
    cluster::{CALLERS, HTTP_PORT, NODES, RPC_PORT},
    disk::Disk,
    faults::{Fault, GENERATORS},
    interpose::now,
    liveness::{SETTLE, WINDOW},
    network::Host,
    timeline,
};
use anyhow::Result;
use rand::{RngExt, seq::IndexedRandom};

pub(super) fn run(scenario: &mut Scenario) -> Result<()> {
    scenario.cluster.spawn(CALLERS, callers::balance(scenario.api()?));
    scenario.run_for(WARM_UP / 2);
    std::fs::write("backup", scenario.cluster.audit(scenario.api()?.backup())?)?;

    let mut earlier = scenario.masters();
    let off = Vec::from_iter(NODES.filter(|_| scenario.rng.random()));
    scenario.inject(Fault::PowerLoss(earlier.clone()))?;
    scenario.note("NodesOff", &off);
    scenario.cluster.processes.retain(|host, _| !off.contains(host));
    scenario.pause();

    let successor = restore_or_recover(scenario)?;
    let replaces_member = earlier.contains(&successor);
    earlier.retain(|host| *host != successor);
    (scenario.successor, scenario.active) = (Some(successor), vec![Fault::PowerLoss(earlier.clone())]);
    let start = now();
    if !scenario.run_until(SETTLE, |scenario| {
        scenario.probes.has_served_since(successor, start)
    }) {
        timeline::fail("one_cluster", "the restored or recovered master does not serve");
    }

    timeline::note("power returns");
    scenario.active.clear();
    for _ in 0..scenario.rng.random_range(0..3) {
        let fault = Fault::draw(GENERATORS, scenario.masters(), None, &mut scenario.rng);
        if !matches!(fault, Fault::NewDisk(_) | Fault::Transfer(_)) {
            scenario.inject(fault)?;
        }
    }
    scenario.pause();
    // Only most of the nodes can tell the earlier masters of a successor on another host.
    for host in off {
        if !replaces_member || scenario.rng.random() {
            scenario.start_node(host);
        }
    }
    scenario.pause();
    timeline::note("heal everything");
    scenario.active.clear();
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

/// Returns the host of the new master, which has yet to start.
fn restore_or_recover(scenario: &mut Scenario) -> Result<Host> {
    let (setup, members) = (scenario.cluster.setup, scenario.masters());
    let member = *members.choose(&mut scenario.rng).expect("a cluster has a master");
    if scenario.rng.random() {
        scenario.note("Recover", member);
        let disk = scenario.cluster.disks[&member].fork();
        scenario
            .cluster
            .offline(member, disk, "recover --force-new-cluster")?;
        return Ok(member);
    }
    // The host of a former master, or a standby, will do if every node has its address.
    let is_listed = |host: &Host| {
        scenario
            .nodes
            .values()
            .all(|node| node.lock().configured.contains(&address(*host)))
    };
    let other = setup
        .master_hosts()
        .find(|host| !members.contains(host) && !scenario.cluster.processes.contains_key(host));
    let host = other.filter(is_listed).unwrap_or(member);
    scenario.note(
        if host == member {
            "Restore"
        } else {
            "RestoreElsewhere"
        },
        host,
    );
    scenario.cluster.leaving = None;
    let _ = std::fs::remove_dir_all(format!("master-{host}"));
    let [rpc, http] = [RPC_PORT, HTTP_PORT].map(|port| setup.address(host, port));
    let command = format!("restore --snapshot backup --initial-cluster {host}={rpc}/{http}");
    scenario.cluster.offline(host, Disk::default(), &command)?;
    Ok(host)
}

/// Only the successor takes writes, and it has every running node.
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
