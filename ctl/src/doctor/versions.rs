//! The check that masters and nodes run the same software.

use super::{hosts::scrape, report::Check, survey::Survey};
use crate::output::names;
use mooncake_proto::api::NodeStatus;
use std::collections::BTreeMap;

/// Strips the commit from a version, so that `0.2.0+1a2b3c4` becomes `0.2.0`.
fn release(version: &str) -> &str {
    version.split('+').next().unwrap_or(version)
}

/// Returns a version's numbers, for comparing releases. The result is empty if the version is not numeric.
fn numbers(version: &str) -> Vec<u64> {
    version
        .split(['.', '+', '-'])
        .take(3)
        .map_while(|part| part.parse().ok())
        .collect()
}

pub(super) fn compare(survey: &Survey, check: &mut Check) {
    let mut releases = BTreeMap::<String, Vec<&str>>::new();
    let mut formats = releases.clone();
    for host in survey.masters.iter().map(|master| &master.host) {
        let Some(scrape) = scrape(check, host) else {
            continue;
        };
        releases
            .entry(release(scrape.version().unwrap_or("unknown")).into())
            .or_default()
            .push(&host.name);
        let supported = scrape.gauge("master_supported_cluster_version");
        let hold = scrape.gauge("master_max_cluster_version");
        if let Some(hold) = hold.filter(|hold| Some(*hold) < supported) {
            let (state, remedy) = match &survey.confirmed {
                Ok(status) if i64::from(status.cluster_version) > hold => (
                    format!("but the cluster is already at {}", status.cluster_version),
                    "Only a restore can return to the older release. Restart each master without --max-cluster-version or its variable",
                ),
                _ => (
                    "and supports a newer one".into(),
                    "Once you trust this release, restart each master without --max-cluster-version or its variable. New features stay off until then",
                ),
            };
            let cause = format!("{} allows cluster versions up to {hold}, {state}", host.name);
            check.warn("version_held", cause, remedy);
        }
        formats
            .entry(supported.map_or("unknown".into(), |version| version.to_string()))
            .or_default()
            .push(&host.name);
    }
    let nodes = check
        .require("the node list", &survey.nodes)
        .into_iter()
        .flatten();
    for node in nodes.filter(|node| node.view.status == NodeStatus::Up) {
        releases
            .entry(release(&node.view.version).into())
            .or_default()
            .push(&node.host.name);
    }
    check.summary = names(releases.keys());
    odd_nodes(
        survey,
        check,
        releases
            .keys()
            .map(|release| numbers(release))
            .max()
            .unwrap_or_default(),
    );
    for (what, groups) in [("releases", releases), ("supported cluster versions", formats)] {
        if groups.len() > 1 {
            let groups: Vec<_> = groups
                .iter()
                .map(|(version, hosts)| format!("{version} on {}", names(hosts)))
                .collect();
            check.warn("mixed_versions", format!("the {what} differ: {}", groups.join("; ")),
                "Finish the upgrade, one master at a time. New features stay off until every master supports them");
        }
    }
}

/// Reports the nodes that are older than the `newest` release, or do not run its most common build.
fn odd_nodes(survey: &Survey, check: &mut Check, newest: Vec<u64>) {
    let nodes = survey
        .nodes
        .iter()
        .flatten()
        .filter(|node| node.view.status == NodeStatus::Up);
    let masters = survey
        .masters
        .iter()
        .filter_map(|master| master.host.scrape.as_ref().ok()?.version());
    let mut builds = BTreeMap::<&str, (usize, usize)>::new();
    for version in masters.filter(|version| version.contains('+')) {
        builds.entry(version).or_default().0 += 1;
    }
    for node in nodes.clone() {
        builds.entry(&node.view.version).or_default().1 += 1;
    }
    // A build that masters run counts as the usual one, however many nodes run another.
    let usual = builds
        .into_iter()
        .filter(|(version, _)| numbers(version) == newest)
        .max_by_key(|(_, count)| *count);
    for node in nodes {
        let (name, version) = (&node.host.name, &node.view.version);
        if numbers(version) < newest {
            let newest = Vec::from_iter(newest.iter().map(u64::to_string)).join(".");
            check.warn(
                "node_outdated",
                format!("{name} runs {version}, which is older than {newest}"),
                "Upgrade and restart its mooncake_client",
            );
        } else if let Some((usual, _)) = usual.filter(|(usual, _)| usual != version) {
            check.warn(
                "node_other_commit",
                format!("{name} runs {version}, whereas others run {usual}"),
                "Install the same build on every host",
            );
        }
    }
}
