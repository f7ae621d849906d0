//! Restores a backup that was taken during a rollout, after the pin has been updated again.

use super::{Scenario, WARM_UP, disaster};
use crate::{
    budget::PIN, callers, cluster::CALLERS, engines, faults::Fault, interpose::now, network::Host, timeline,
};
use anyhow::Result;
use mooncake_proto::ids::ModelRef;
use rand::{RngExt, seq::IndexedRandom};
use reqwest::Method;
use serde_json::json;
use std::{collections::BTreeMap, time::Duration};

/// How long the links are observed. It is enough for every node to join the restored master, and for a pending update
/// in the backup to be staged.
const OBSERVATION: Duration = Duration::from_secs(30);
const CONFIRMATION_LIMIT: Duration = Duration::from_secs(30);

pub(super) fn run(scenario: &mut Scenario) -> Result<()> {
    // While the cluster version is held back, a restore cannot mark pins as unconfirmed, so there is nothing to check.
    if !scenario.cluster.holding.is_empty() {
        return Ok(());
    }
    scenario.cluster.spawn(CALLERS, callers::balance(scenario.api()?));
    scenario.run_for(WARM_UP / 2);
    roll_out(scenario, 0)?;
    std::fs::write("backup", scenario.cluster.audit(scenario.api()?.backup())?)?;
    for number in 1..scenario.rng.random_range(1..4) {
        roll_out(scenario, number)?;
    }

    let mut earlier = scenario.masters();
    scenario.inject(Fault::PowerLoss(earlier.clone()))?;
    // Let the policies that are still in flight reach the nodes.
    scenario.run_for(Duration::from_secs(3));
    let before = links(scenario);
    let successor = *earlier.choose(&mut scenario.rng).expect("a cluster has a master");
    scenario.cluster.leaving = None;
    disaster::restore(scenario, successor, "RestoreRollout")?;
    earlier.retain(|host| *host != successor);
    (scenario.successor, scenario.active) = (Some(successor), vec![Fault::PowerLoss(earlier)]);
    let start = now();
    if scenario.run_until(OBSERVATION, |scenario| links(scenario) != before) {
        let after = links(scenario);
        let why = format!("after a restore, the links moved from {before:?} to {after:?}");
        timeline::fail("links_stay", why);
        return Ok(());
    }

    timeline::note("confirm");
    let (api, path) = (scenario.api()?, format!("pins/{PIN}/confirm"));
    scenario.cluster.audit(async move {
        // Retry, because the request goes to a random master and only one is up.
        for _ in 0..100 {
            if api.write(Method::POST, &path, Some(json!({}))).await.is_some() {
                break;
            }
        }
    });
    let is_confirmed = |scenario: &Scenario| {
        let mut nodes = scenario.nodes.values().map(|node| node.lock());
        nodes.all(|node| node.heard > start && !node.is_link_unconfirmed())
    };
    if !scenario.run_until(CONFIRMATION_LIMIT, is_confirmed) {
        timeline::fail(
            "links_stay",
            "a node's link is still frozen after the confirmation",
        );
    }
    Ok(())
}

/// Begins a rollout, and lets it run for a random time.
fn roll_out(scenario: &mut Scenario, number: u32) -> Result<()> {
    scenario.cluster.audit(engines::push(scenario.api()?, number));
    let time = Duration::from_millis(scenario.rng.random_range(1..6000));
    scenario.run_for(time);
    Ok(())
}

fn links(scenario: &Scenario) -> BTreeMap<Host, Option<ModelRef>> {
    let nodes = scenario.nodes.iter();
    nodes.map(|(host, node)| (*host, node.lock().link())).collect()
}
