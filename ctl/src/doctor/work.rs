//! Checks of recent jobs, pins and models.

use super::{hosts::gauge, report::Check, survey::Survey};
use crate::{
    output::waiting,
    pins::{BUDGET_SPENT, stop_advice},
};
use jiff::{SignedDuration, Timestamp};
use mooncake_proto::api::{JobEntry, JobKind, JobStatus, PinDetails, PinStatus, Wait, WaitReason};
use std::collections::BTreeSet;

/// Seconds without progress after which a job counts as stalled, if something is known to block it.
const BLOCKED_S: u64 = 5;
/// Seconds without progress after which a job counts as stalled, if nothing is known to block it.
const IDLE_S: u64 = 60;

/// An update that has been pending for this long is reported. The `MooncakePinUpdateStalled` alert has the same threshold.
const STALLED_UPDATE: SignedDuration = SignedDuration::from_hours(2);

fn is_stalled(wait: &Wait) -> bool {
    match wait.reason {
        // These placements wait for other work, or make progress that is not measured, so they do not count as stalled.
        WaitReason::Queued | WaitReason::Seed | WaitReason::Verifying => false,
        reason if reason.is_blocked() => wait.idle_s >= BLOCKED_S,
        _ => wait.idle_s >= IDLE_S,
    }
}

fn is_of_pin(entry: &JobEntry) -> bool {
    entry.origin.kind == Some(JobKind::Pin)
}

pub(super) fn jobs(survey: &Survey, check: &mut Check) {
    check.summary = "none is stalled, and no unresolved failure in the last hour".into();
    for entry in check
        .require("the unfinished jobs", &survey.unfinished_jobs)
        .into_iter()
        .flatten()
    {
        if let Some(wait) = entry.wait.as_ref().filter(|wait| is_stalled(wait)) {
            let (id, idle) = (&entry.job_id, waiting::duration(wait.idle_s));
            check.warn(
                "job_stalled",
                format!(
                    "job {id} has made no progress for {idle} on {}",
                    waiting::describe(wait)
                ),
                "Fix the cause and the job continues. `mooncakectl jobs get JOB` shows every node's reason",
            );
        }
    }
    let Some(list) = check.require("the job list", &survey.jobs) else {
        return;
    };
    let since = Timestamp::now() - SignedDuration::from_hours(1);
    // The list is newest first, and a later job for the same model supersedes a failure.
    let mut models = BTreeSet::new();
    for job in list
        .jobs
        .iter()
        // Pins retry their own jobs, and have their own check.
        .filter(|entry| !is_of_pin(entry))
        .filter(|job| models.insert(job.model_ref.clone()))
    {
        let finished = job
            .finished_at
            .as_ref()
            .and_then(|time| time.parse::<Timestamp>().ok());
        if job.status == JobStatus::Failed && finished > Some(since) {
            check.warn(
                "job_failed",
                format!(
                    "job {} failed: {}",
                    job.job_id,
                    job.last_error.as_deref().unwrap_or_default()
                ),
                "Fix the cause, then run `mooncakectl jobs retry JOB`",
            );
        }
    }
}

pub(super) fn pins(survey: &Survey, check: &mut Check) {
    for host in survey.hosts() {
        if let Ok(scrape) = &host.scrape
            && let Some(count @ 1..) = scrape.gauge("inherited_links")
        {
            check.warn(
                "pin_link_inherited",
                format!(
                    "{} has links from its former cluster, which get no updates: {count}",
                    host.name
                ),
                "Create or update those pins so that they select the node, or delete ROOT/pins/NAME there. Its log names them",
            );
        }
    }
    let Some(list) = check.require("the pin list", &survey.pins) else {
        return;
    };
    check.summary = format!("{} ready or staging", list.pins.len());
    let fleet = check.require("the fleet summary", &survey.fleet);
    let healths = fleet
        .into_iter()
        .flat_map(|fleet| &fleet.pins)
        .filter_map(|pin| pin.engine_health);
    let counts = healths.map(|health| (health.serving, health.following));
    if let Some((serving, following)) = counts.reduce(|sum, pin| (sum.0 + pin.0, sum.1 + pin.1)) {
        check.summary += &format!(", {serving} of {following} engines serving");
    }
    let pins = fleet.into_iter().flat_map(|fleet| &fleet.pins);
    let unconfirmed = Vec::from_iter(
        pins.filter(|it| it.rollout.unconfirmed.is_some())
            .map(|it| &it.pin.name),
    );
    if !unconfirmed.is_empty() {
        check.warn(
            "pin_unconfirmed",
            format!(
                "these pins were restored from a backup, and their links do not move yet: {}",
                crate::output::names(&unconfirmed)
            ),
            "Run `mooncakectl pin confirm`, which compares the backup's versions with the links and asks",
        );
    }
    for PinDetails {
        pin,
        rollout,
        engines,
        engine_health,
        versions,
        ..
    } in fleet.into_iter().flat_map(|fleet| &fleet.pins)
    {
        let serving = engine_health.map_or_default(|health| {
            format!(" ({} of {} engines serving)", health.serving, health.following)
        });
        let advice = stop_advice(&pin.name, &pin.current.model_ref, rollout.good_version.as_ref());
        if engine_health.is_some_and(|health| health.down > 0) {
            check.warn(
                "engines_down",
                format!(
                    "pin {} has engines that are down, hung or still starting{serving}",
                    pin.name
                ),
                "`mooncakectl pin get` names them. Read their logs, and restart them. Roll back only if the current version is at fault",
            );
        }
        for version in versions {
            let is_live = [&pin.current, pin.wanted()]
                .iter()
                .any(|live| live.model_ref == version.model_ref);
            if let Some(why) = version.checksum_mismatch.as_ref().filter(|_| is_live) {
                check.warn(
                    "checksum_not_matched",
                    format!("pin {}, version {}: {why}", pin.name, version.label),
                    "Check the file at its source. `mooncakectl pin rollback` returns to the previous version",
                );
            }
        }
        if let Some(failure) = &rollout.reloads_stopped {
            check.warn(
                "reloads_stopped",
                format!(
                    "pin {} is degraded{serving}: its rollout has stopped because of {failure}",
                    pin.name
                ),
                &advice,
            );
        } else if engine_health.is_some_and(|health| health.budget_spent) {
            check.warn(
                "reload_budget_spent",
                format!("pin {} is degraded{serving}: {BUDGET_SPENT}", pin.name),
                &advice,
            );
        }
        if let Some(group) = engines.iter().find(|group| group.has_failed()) {
            check.warn(
                "engine_behind",
                format!("engine {} does not have the version of pin {}: {}", group.name, pin.name, group.detail),
                "`mooncakectl pin get` shows all such engines. Restart them with the new version, or roll back",
            );
        }
        let since = rollout
            .pending_since
            .as_ref()
            .and_then(|time| time.parse::<Timestamp>().ok());
        if let Some(since) = since.filter(|since| {
            *since < Timestamp::now() - STALLED_UPDATE
                && (!rollout.held || rollout.ahead.is_some())
                && pin.nodes > 0
        }) {
            check.warn(
                "pin_update_stalled",
                format!("pin {} has had an update pending since {since}", pin.name),
                "`mooncakectl pin get` shows which nodes it waits for. Fix or cordon them, lower --min-ready, or roll back",
            );
        }
    }
    for pin in list.pins.iter().map(|details| &details.pin) {
        let versions = pin.pending.iter().chain([&pin.current]);
        if let Some(failure) = versions.flat_map(|version| &version.failures).next() {
            check.warn("pin_failing", format!("pin {} fails on node {}: {}", pin.name, failure.node_id, failure.error),
                "Fix the cause and the pin retries by itself, or undo an update with `mooncakectl pin rollback`");
        } else if pin.status == PinStatus::WaitingForNodes {
            let labels = match (&pin.settings.selector, &survey.nodes) {
                _ if pin.unavailable_nodes > 0 => {
                    format!(
                        ". {} more are offline, draining or cordoned",
                        pin.unavailable_nodes
                    )
                }
                (Some(selector), Ok(nodes)) => {
                    mooncake_proto::labels::advice(selector, nodes.iter().map(|node| &node.view.labels))
                }
                _ => String::new(),
            };
            check.warn(
                "pin_without_nodes",
                format!(
                    "pin {} matches {} nodes in service, which is too few{labels}",
                    pin.name, pin.nodes
                ),
                "Compare its targets with the labels in `mooncakectl nodes`, or start or uncordon nodes",
            );
        }
    }
}

pub(super) fn models(survey: &Survey, check: &mut Check) {
    check.summary = "no protected model has lost its last copy".into();
    let list = check.require("deletions", &survey.deletions);
    let mut deletions = list.iter().flat_map(|list| &list.deletions);
    if let Some((deletion, error)) =
        deletions.find_map(|deletion| Some((deletion, deletion.last_error.as_ref()?)))
    {
        check.warn(
            "deletion_failing",
            format!(
                "node {} cannot delete {}: {error}",
                deletion.node_id, deletion.model_ref
            ),
            "Fix the cause, and the node retries by itself. `mooncakectl models deletions` lists all of them",
        );
    }
    let leader = survey
        .confirmed
        .as_ref()
        .ok()
        .and_then(|cluster| cluster.leader_id);
    let Some(leader) = survey
        .masters
        .iter()
        .find(|master| Some(master.view.id) == leader)
    else {
        return check.skip("needs a leader");
    };
    if let Some(count @ 1..) = gauge(check, &leader.host, "mooncake_lost_models") {
        check.warn(
            "models_lost",
            format!("model versions with no intact copy left: {count}"),
            "Find them in `mooncakectl models list`. Distribute them again, or delete them",
        );
    }
}
