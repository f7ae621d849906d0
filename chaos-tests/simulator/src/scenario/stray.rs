//! Simulates an operator's mistake while the cluster still works: recovering a master that is only cut off, or
//! restoring a backup. The resulting second cluster is called the copy.

use super::{Scenario, WARM_UP, disaster};
use crate::{
    cluster::NODES,
    faults::{self, Fault},
    interpose::now,
    liveness::{SETTLE, WINDOW},
    network::Host,
    timeline,
};
use anyhow::Result;
use rand::{RngExt, seq::IndexedRandom};

pub(super) fn run(scenario: &mut Scenario) -> Result<()> {
    disaster::back_up(scenario)?;

    let mut others = scenario.masters();
    let member = *others.choose(&mut scenario.rng).expect("a cluster has a master");
    let unused = disaster::unused_host(scenario).filter(|_| others.len() == 1 || scenario.rng.random());
    let Some(copy) = unused.or((others.len() > 1).then_some(member)) else {
        return Ok(());
    };
    others.retain(|host| *host != copy);

    // Cut the copy off from the other masters, because it would never serve if it found the working cluster at startup.
    let stranded = (copy == member && scenario.rng.random_bool(0.3)).then_some(*NODES.start());
    let zone = Vec::from_iter(stranded.into_iter().chain([copy]));
    let mut outside = others.clone();
    if scenario.rng.random() {
        outside.extend(NODES.filter(|node| !zone.contains(node)));
    }
    scenario.inject(Fault::Cut(faults::links(&zone, &outside)))?;
    scenario.run_for(WARM_UP);
    scenario.cluster.processes.remove(&copy);
    match copy == member && scenario.rng.random() {
        true => disaster::recover(scenario, copy, "MistakenRecovery")?,
        false => disaster::restore(scenario, copy, "StrayRestore")?,
    }
    (scenario.successor, scenario.cluster.leaving) = (Some(copy), Some(copy));
    scenario.run_for(SETTLE + WINDOW);

    timeline::note("heal everything");
    scenario.active.clear();
    scenario.pause();
    // A failover makes every node look for a leader.
    let to = *others.choose(&mut scenario.rng).expect("not empty");
    scenario.inject(Fault::Transfer(to))?;
    scenario.run_for(SETTLE);
    let start = now();
    scenario.run_for(WINDOW);

    let works =
        |host: &Host| scenario.probes.is_ready(*host) && scenario.probes.has_served_since(*host, start);
    if let Some(host) = others.iter().find(|host| !works(host)) {
        timeline::fail("copy_harmless", format!("master {host} has stopped serving"));
    }
    for (host, node) in scenario.nodes.iter().filter(|(host, _)| Some(**host) != stranded) {
        let node = node.lock();
        if node.epoch > 0 || node.heard < start {
            timeline::fail(
                "copy_harmless",
                format!("the cluster has lost the node on host {host}"),
            );
        }
    }
    if scenario.nodes.values().any(|node| node.lock().epoch > 0) {
        disaster::check_split(scenario, [others[0], copy])?;
    } else if scenario.probes.has_served_since(copy, start) {
        timeline::fail(
            "one_cluster",
            format!("the copy on host {copy} has no node, but takes writes"),
        );
    }
    Ok(())
}
