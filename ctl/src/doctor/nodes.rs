//! Checks of the nodes' sessions, addresses, stores and source access.

use super::{
    hosts::gauge,
    report::Check,
    survey::{Node, Survey},
};
use crate::output::{bytes, name};
use mooncake_proto::api::NodeStatus;
use std::{collections::HashMap, io::ErrorKind};

/// A store with less free space than this is reported, as in the `MooncakeStoreAlmostFull` alert.
const MIN_FREE_PERCENT: u64 = 5;
/// A store reserves this much for metadata before it accepts any model.
const MIN_FREE_BYTES: u64 = 1 << 20;

fn running<'a>(survey: &'a Survey, check: &mut Check) -> Vec<&'a Node> {
    let Some(nodes) = check.require("the node list", &survey.nodes) else {
        return Vec::new();
    };
    let up: Vec<_> = nodes
        .iter()
        .filter(|node| node.view.status == NodeStatus::Up)
        .collect();
    if up.is_empty() {
        check.skip("no node is up");
    }
    up
}

pub(super) fn status(survey: &Survey, check: &mut Check) {
    if survey.confirmed.is_err() {
        return check.skip("needs a leader");
    }
    let Some(nodes) = check.require("the node list", &survey.nodes) else {
        return;
    };
    check.summary = format!("{} up", nodes.len());
    if nodes.iter().all(|node| node.view.status != NodeStatus::Up) {
        check.fail(
            "no_nodes",
            "no node is up".into(),
            "Start mooncake_client with --masters set to the masters' RPC addresses",
        );
    }
    for Node {
        view, host, refusal, ..
    } in nodes
    {
        if view.status == NodeStatus::Up {
            if view.draining {
                check.warn(
                    "node_draining",
                    format!("{} is draining, so it gets no new models", host.name),
                    "Stop it once `mooncakectl nodes drain NODE --watch` succeeds, or run `mooncakectl nodes undrain NODE`",
                );
            }
            for problem in &view.transport_problems {
                check.warn(
                    "transport_degraded",
                    format!("{}: {problem}", host.name),
                    "Fix the RDMA setup as described, or start the node with --transport tcp",
                );
            }
        } else if view.matches(Some("revoked"), &Default::default()) {
            check.warn(
                "node_down",
                format!(
                    "{} has been locked out since {}, because its key is revoked",
                    host.name, view.since
                ),
                "Give it a new key and certificate, or run `mooncakectl nodes remove NODE`",
            );
        } else if let Some(node) = survey
            .cut_off_nodes
            .iter()
            .find(|node| node.node_id == view.node_id)
        {
            let cause = format!(
                "{} is running and reaches master {}, but cannot reach the leader",
                host.name, node.reaches_master
            );
            check.fail("node_disconnected", cause,
                "Check the firewall and its route to the leader's RPC port. Meanwhile, `mooncakectl cluster transfer ID` moves leadership");
        } else if host
            .scrape
            .as_ref()
            .is_ok_and(|scrape| scrape.gauge("session_registered") == Some(1))
        {
            check.fail("node_disconnected", format!("{} has a session, but not with this cluster's leader", host.name),
                "If you have moved it to another cluster, run `mooncakectl nodes remove NODE` here. Otherwise, check its --masters");
        } else if host.scrape.is_ok() {
            let reason = refusal.as_deref().unwrap_or("it cannot connect to the leader");
            check.fail("node_disconnected", format!("{} is running but has no session: {reason}", host.name),
                "Check its --masters, cluster id, secret and certificate, and its route to the masters' RPC ports");
        } else {
            check.warn(
                "node_down",
                format!(
                    "{} has been {} since {}",
                    host.name,
                    name(view.status),
                    view.since
                ),
                "Start its mooncake_client, or find out why that does not respond. If it is gone for good, run `mooncakectl nodes remove NODE` or `mooncakectl nodes remove --down-for 1h`",
            );
        }
    }
}

pub(super) fn addresses(survey: &Survey, check: &mut Check) {
    check.summary = "every running node accepts connections at its advertised address".into();
    let nodes = running(survey, check);
    // If nothing responds, this machine is probably outside the nodes' network.
    let is_inside = nodes
        .iter()
        .any(|node| node.data_port.is_ok() || node.host.scrape.is_ok());
    for Node {
        view,
        host,
        data_port,
        ..
    } in nodes
    {
        let cause = match data_port {
            Err(error) if is_inside => Some(error),
            Err(_) if survey.outbound_only_nodes.is_empty() => {
                return check.skip("no node is reachable from this machine. Run doctor on one of them");
            }
            _ => None,
        };
        let advertises = format!("{} advertises {}", host.name, view.data_address);
        let remedy =
            "Set its --advertise-address to an address that other nodes can reach, and open that port";
        let effect = "Other nodes cannot connect to it, as behind NAT or a firewall. It receives models, but supplies none and \
                      cannot keep a last copy";
        let is_outbound_only = survey.outbound_only_nodes.contains(&view.node_id);
        let effect = if is_outbound_only {
            format!(". {effect}")
        } else {
            String::new()
        };
        match cause {
            // The host responds, so it is not behind NAT or in another network.
            Some(error) if host.scrape.is_ok() || error.kind() == ErrorKind::ConnectionRefused => check.fail(
                "address_unreachable",
                format!("{advertises}, which is unreachable from here: {error}{effect}"),
                remedy,
            ),
            _ if is_outbound_only => check.warn("node_accepts_no_connections", format!("{advertises}{effect}"), remedy),
            Some(error) => check.warn(
                "address_unreachable",
                format!("{advertises}, to which this machine has no route: {error}"),
                "If the node is in another network, run doctor there too. Otherwise, correct its --advertise-address",
            ),
            None => {}
        }
    }
}

pub(super) fn storage(survey: &Survey, check: &mut Check) {
    const FREE_SPACE: &str = "Run `mooncakectl models delete`, start the node with --evict, lower its --min-free, or enlarge \
                              its disk or --max-store-size";
    check.summary =
        format!("every store is writable, and at least {MIN_FREE_PERCENT}% of it is free or evictable");
    let fleet = survey.fleet.iter().flat_map(|fleet| &fleet.nodes);
    let evictable =
        HashMap::<_, _>::from_iter(fleet.filter_map(|node| Some((&node.node_id, node.evictable_bytes?))));
    for Node { view, host, .. } in running(survey, check) {
        if gauge(check, host, "store_writable") == Some(0) {
            check.fail("store_read_only", format!("{} cannot write to its --root", host.name),
                "Check the directory's owner and mode, and the kernel log for disk errors. Remount it read-write");
        }
        let size = |name| u64::try_from(host.scrape.as_ref().ok()?.gauge(name)?).ok();
        // Measure against the store's own capacity, because the filesystem may be much larger than --max-store-size.
        let free = size("store_available_bytes").unwrap_or(view.free_bytes);
        let total = free.saturating_add(size("store_used_bytes").unwrap_or(0));
        // A store that evicts is meant to be full, so report it only if it is beyond its limits.
        if size("store_evicts") == Some(1) {
            if let Some(deficit @ 1..) = size("store_deficit_bytes") {
                check.warn(
                    "store_over_limit",
                    format!("{} has not evicted the {} that --min-free or --max-store-size requires", host.name, bytes(deficit)),
                    "Free other files on its disk, or delete models. `mooncakectl models get` says what keeps each one",
                );
            } else if let Some(room) = evictable
                .get(&view.node_id)
                .map(|bytes| bytes.saturating_add(free))
                && room < total / 100 * MIN_FREE_PERCENT
            {
                check.warn(
                    "store_cannot_evict",
                    format!(
                        "{} can make room for only {}: pins and last copies take the rest of its store",
                        host.name,
                        bytes(room)
                    ),
                    "Lower --keep, delete pins or models, or enlarge its disk or --max-store-size",
                );
            }
            continue;
        }
        let cause = format!("{} has {} left for models", host.name, bytes(free));
        if free < MIN_FREE_BYTES {
            check.fail("store_full", cause, FREE_SPACE);
        } else if free < total / 100 * MIN_FREE_PERCENT {
            check.warn("store_almost_full", cause, FREE_SPACE);
        }
    }
}

pub(super) fn sources(survey: &Survey, check: &mut Check) {
    const METRIC: &str = "allowed_sources";
    let nodes = running(survey, check);
    for Node { host, .. } in &nodes {
        let scrape = host.scrape.as_ref().ok();
        if let Some(count @ 1..) = scrape.and_then(|scrape| scrape.gauge("broken_source_credentials")) {
            check.warn(
                "source_credentials_broken",
                format!("{} cannot use {count} of its --source-credentials, so it cannot read their sources", host.name),
                "Run its mooncake_client with --check-config to see why, and correct the file; no restart is needed",
            );
        }
    }
    let scrapes = nodes.iter().filter_map(|node| node.host.scrape.as_ref().ok());
    let seeds = scrapes.filter(|scrape| scrape.gauge(METRIC) > Some(0)).count();
    check.summary = format!("{seeds} of {} nodes may read sources", nodes.len());
    if seeds > 0 || nodes.is_empty() {
        return;
    }
    let known = nodes
        .iter()
        .filter_map(|node| gauge(check, &node.host, METRIC))
        .count();
    if known == nodes.len() {
        check.fail(
            "no_source_access",
            "no running node may read a source, so no new model can be downloaded".into(),
            "Start at least one node with --allow-source, such as hf:// or /models",
        );
    }
}
