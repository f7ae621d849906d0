//! Tables of pins.

use crate::output::{
    bytes, line, meter, name, names,
    table::{cell, render, table},
    time, version, waiting,
};
use mooncake_proto::api::{
    EngineAvailability, EngineGroup, EngineStatus, MinReady, PinApplied, PinDetails, PinHistory, PinList,
    PinSpec, PinVersionView, PinView, VersionOrigin, Wait,
};
use mooncake_proto::ids::ModelRef;

/// The result of `pin get`.
#[derive(serde::Serialize)]
pub(crate) struct Status {
    #[serde(flatten)]
    pub details: PinDetails,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub waiting: Vec<Wait>,
}

/// Names the version as it was requested, if `origins` has that request.
pub(crate) fn label(origins: &[VersionOrigin], model: &ModelRef) -> String {
    let origin = origins.iter().find(|origin| origin.model_ref == *model);
    version(
        model,
        &mooncake_proto::names::label(model, origin.and_then(|origin| origin.name.as_deref())),
    )
}

pub(crate) fn step(origins: &[VersionOrigin], model: &ModelRef) -> Option<u64> {
    origins.iter().find(|origin| origin.model_ref == *model)?.step
}

/// Why a pin's engines wait when unavailable engines use up its reload limit (its budget).
pub(crate) const BUDGET_SPENT: &str =
    "engines that have died or vanished after a reload use all of --max-reloading";

/// What to do about a rollout that has stopped, or has spent its budget.
pub(crate) fn stop_advice(pin: &str, current: &ModelRef, good: Option<&ModelRef>) -> String {
    let remedy = match good {
        Some(good) if good == current => "The pin is on its good version".into(),
        Some(good) => format!(
            "Roll back with `mooncakectl pin rollback {pin} --to-revision {}`",
            good.revision
        ),
        None => "Update the pin to a sound version".to_owned(),
    };
    format!(
        "{remedy}. If the engine is at fault, repair it or go on without it: `mooncakectl pin update {pin} --resume-reloads`"
    )
}

/// Returns a warning if the pin's rollout is still stopped after a change that kept its version.
pub(super) fn stop_warning(PinDetails { pin, rollout, .. }: &PinDetails) -> Option<String> {
    rollout.reloads_stopped.as_ref()?;
    let advice = stop_advice(&pin.name, &pin.current.model_ref, rollout.good_version.as_ref());
    Some(format!(
        "warning: the rollout of pin {} stays stopped. {advice}",
        pin.name
    ))
}

fn optional(value: Option<impl ToString>) -> String {
    value.map_or("-".into(), |value| value.to_string())
}

pub(crate) fn progress(pin: &PinView) -> String {
    staging(pin, pin.summary())
}

fn staging(pin: &PinView, summary: &str) -> String {
    let others = match pin.unavailable_nodes {
        0 => String::new(),
        count => format!(" ({count} more offline, draining or cordoned)"),
    };
    format!(
        "{summary}, staged on {} of {} nodes{others}",
        pin.wanted().staged_nodes,
        pin.nodes
    )
}

pub(crate) fn outcome(applied: &PinApplied) -> String {
    change(&applied.pin, &name(applied.outcome), applied.dry_run)
}

pub(crate) fn change(pin: &PinView, outcome: &str, dry_run: bool) -> String {
    let suffix = if dry_run { " (dry run)" } else { "" };
    format!("pin {} {outcome}{suffix}\n", names([&pin.name]))
}

pub(crate) fn history(history: &PinHistory) -> String {
    if history.events.is_empty() {
        return "no recorded changes".into();
    }
    let mut rows = table(&["TIME", "ACTION", "BY", "MODEL", "STEP"]).optional(&["STEP"]);
    for event in &history.events {
        let by = event.by.as_deref().unwrap_or("-");
        rows.add_row(vec![
            cell(time(&event.time)),
            cell(name(event.action)),
            cell(by),
            cell(version(&event.model_ref, &event.label)),
            cell(optional(event.step)),
        ]);
    }
    render(rows)
}

pub(crate) fn list(list: &PinList) -> String {
    if list.pins.is_empty() {
        return "no pins".into();
    }
    let mut rows = table(&[
        "NAME", "STATUS", "STAGED", "TARGETS", "CURRENT", "STEP", "PENDING", "PROGRESS", "ENGINES", "ERROR",
        "WAITING",
    ])
    .optional(&["STEP", "PENDING", "PROGRESS", "ENGINES"])
    .spare(&["TARGETS"]);
    for details in &list.pins {
        let PinDetails {
            pin,
            versions: origins,
            progress,
            wait,
            ..
        } = details;
        let failure = versions(pin).find_map(|(_, version)| version.failures.first());
        rows.add_row(vec![
            cell(&pin.name),
            cell(&details.summary),
            cell(format!("{}/{}", pin.wanted().staged_nodes, pin.nodes)),
            cell(targets(&pin.settings)),
            cell(label(origins, &pin.current.model_ref)),
            cell(optional(step(origins, &pin.current.model_ref))),
            pin.pending
                .as_ref()
                .map_or(cell("-"), |version| cell(label(origins, &version.model_ref))),
            progress
                .as_ref()
                .map_or(cell("-"), |progress| cell(meter::describe(progress))),
            cell(optional(engine_counts(details))),
            failure.map_or(cell("-"), |f| cell(format!("{}: {}", f.node_id, f.error))),
            wait.as_ref()
                .map_or(cell("-"), |wait| cell(waiting::describe(wait))),
        ]);
    }
    render(rows)
}

fn engine_counts(details: &PinDetails) -> Option<String> {
    // `pin list` has no engine groups, so it cannot tell failed engines from those that need a restart.
    let needs_restart = |group: &EngineGroup| group.status == EngineStatus::NeedsRestart;
    let trouble = match details.engines.is_empty() || details.engines.iter().any(needs_restart) {
        true => "failed or to restart",
        false => "failed",
    };
    let health = details.engine_health.unwrap_or_default();
    let parts = [
        details
            .engine_health
            .map(|health| format!("{}/{} serving", health.serving, health.following)),
        (details.failed_engines > 0).then(|| format!("{} {trouble}", details.failed_engines)),
        details
            .rollout
            .reloads_stopped
            .as_ref()
            .map(|_| "reloads stopped".into()),
        health.budget_spent.then(|| "budget spent".into()),
        (health.outdated > 0).then(|| format!("{} on another version", health.outdated)),
    ];
    parts
        .into_iter()
        .flatten()
        .reduce(|text, part| format!("{text}, {part}"))
}

pub(crate) fn get(
    Status {
        details: pin,
        waiting,
    }: &Status,
) -> String {
    let mut text = describe(&pin.pin, &pin.versions, &pin.summary);
    text.extend(
        pin.progress
            .iter()
            .map(|progress| line("bytes", meter::describe(progress))),
    );
    text.extend(waiting::lines(waiting).iter().map(|reason| line("waits", reason)));
    for (role, version) in versions(&pin.pin) {
        let origin = pin
            .versions
            .iter()
            .find(|origin| origin.model_ref == version.model_ref);
        if let Some((origin, time)) = origin.and_then(|origin| Some((origin, origin.created_at.as_ref()?))) {
            let by = origin
                .created_by
                .as_ref()
                .map_or_default(|by| format!(" by {by}"));
            let source = origin
                .source
                .clone()
                .unwrap_or_else(|| format!("a {}", name(origin.kind)));
            text += &line("added", format!("{role} version{by} at {time}, from {source}"));
        }
    }
    let rollout = &pin.rollout;
    if let Some(since) = &rollout.pending_since {
        let held = if rollout.held {
            ", held until `pin promote`"
        } else {
            ""
        };
        text += &line("update", format!("pending since {since}{held}"));
    }
    if let Some(ahead) = &rollout.ahead {
        text += &line(
            "first",
            format!(
                "{} becomes current first, and is staged on {} of {} nodes",
                label(&pin.versions, &ahead.model_ref),
                ahead.staged_nodes,
                pin.pin.nodes
            ),
        );
        text.extend(
            ahead
                .failures
                .iter()
                .map(|f| line("error", format!("on {}: {}", f.node_id, f.error))),
        );
    }
    if let Some(comparison) = super::confirm::comparison(pin) {
        let advice = crate::output::unconfirmed::advice(&pin.pin.name);
        text += &line("restore", format!("{comparison}. {advice}"));
    }
    if rollout.min_ready != MinReady::ALL {
        text += &line("switch", format!("at --min-ready {}", rollout.min_ready));
    }
    if rollout.max_reloading.is_limited() {
        text += &line("reloads", format!("at --max-reloading {}", rollout.max_reloading));
    }
    if let Some((health, counts)) = pin.engine_health.zip(engine_counts(pin)) {
        text += &line(
            "health",
            if health.degraded {
                format!("degraded, {counts}")
            } else {
                counts
            },
        );
    }
    if let Some(good) = &rollout.good_version {
        let linked = if rollout.links_good_version {
            ", which starting engines get"
        } else {
            ""
        };
        text += &line("good", label(&pin.versions, good) + linked);
    }
    let advice = stop_advice(
        &pin.pin.name,
        &pin.pin.current.model_ref,
        rollout.good_version.as_ref(),
    );
    if let Some(failure) = &rollout.reloads_stopped {
        text += &line(
            "stopped",
            format!("no more engines reload. {advice}. The cause is {failure}"),
        );
    } else if pin.engine_health.is_some_and(|health| health.budget_spent) {
        text += &line("waits", format!("{BUDGET_SPENT}. {advice}"));
    }
    for engine in &pin.vanished_engines {
        let (name, node) = (&engine.name, &engine.node_id);
        text += &line(
            "gone",
            format!(
                "engine {name} on {node} has vanished in its turn, and counts against --max-reloading until --resume-reloads"
            ),
        );
    }
    if !rollout.leaving_nodes.is_empty() {
        text += &line("leaving", names(&rollout.leaving_nodes));
    }
    for version in &rollout.in_use {
        text += &line(
            "in use",
            format!(
                "{} on {}",
                label(&pin.versions, &version.model_ref),
                names(&version.nodes)
            ),
        );
    }
    if !pin.filters.is_empty() {
        text += &line("filters", pin.filters.join(" "));
    }
    if let Some(owner) = &pin.owner {
        text += &line("owner", owner);
    }
    if let Some(team) = &pin.team_name {
        text += &line("team", team);
    }
    text.extend(
        pin.engines
            .iter()
            .map(|group| line("engines", engines(group, &pin.versions))),
    );
    if pin.keep_last_copy {
        text += "The last copies of old versions are never evicted (--keep-last-copy).\n";
    }
    text
}

fn engines(group: &EngineGroup, origins: &[VersionOrigin]) -> String {
    let mut status = name(group.status).replace("needs_restart", "needs a restart");
    if let Some(shown @ (EngineAvailability::Starting | EngineAvailability::Unavailable)) = group.availability
    {
        status = format!("{status}, {}", name(shown));
    }
    let version = group
        .model_ref
        .as_ref()
        .map_or("no known version".into(), |model| label(origins, model));
    let mut text = format!(
        "{} with {version}, {status}, on {}",
        group.count,
        names(&group.nodes)
    );
    if !group.detail.is_empty() {
        text += &format!(" ({}: {})", group.name, group.detail);
    }
    text
}

pub(crate) fn details(pin: &PinView, origins: &[VersionOrigin]) -> String {
    describe(pin, origins, pin.summary())
}

fn describe(pin: &PinView, origins: &[VersionOrigin], summary: &str) -> String {
    let mut rows = table(&["VERSION", "MODEL", "STEP", "SIZE", "STAGED", "JOBS"])
        .optional(&["STEP"])
        .spare(&["JOBS"]);
    let mut errors = String::new();
    for (role, version) in versions(pin) {
        rows.add_row(vec![
            cell(role),
            cell(label(origins, &version.model_ref)),
            cell(optional(step(origins, &version.model_ref))),
            cell(bytes(version.total_size_bytes)),
            cell(format!("{}/{}", version.staged_nodes, pin.nodes)),
            cell(names(&version.jobs)),
        ]);
        let origin = origins
            .iter()
            .find(|origin| origin.model_ref == version.model_ref);
        if let Some(why) = origin.and_then(|origin| origin.checksum_mismatch.as_ref()) {
            errors += &line("warning", format!("{role} version: {why}"));
        }
        for f in &version.failures {
            errors += &line(
                "error",
                format!(
                    "{role} version on {} (failure {}, retry at {}): {}",
                    f.node_id, f.failed_jobs, f.retry_at, f.error
                ),
            );
        }
    }
    [
        line("pin", &pin.name),
        line("status", staging(pin, summary)),
        line("targets", targets(&pin.settings)),
        line("link", format!("ROOT/pins/{}/current", pin.name)) + "\n",
        render(rows) + "\n",
        errors,
    ]
    .concat()
}

pub(crate) fn versions(pin: &PinView) -> impl Iterator<Item = (&'static str, &PinVersionView)> {
    let pending = pin.pending.iter().map(|version| ("pending", version));
    pending
        .chain([("current", &pin.current)])
        .chain(pin.previous.iter().map(|version| ("previous", version)))
}

fn targets(settings: &PinSpec) -> String {
    let labels: Vec<_> = settings
        .selector
        .iter()
        .flatten()
        .map(|(key, value)| format!("{key}={value}"))
        .collect();
    let labels = if labels.is_empty() {
        "all".into()
    } else {
        labels.join(",")
    };
    match (&settings.target_nodes, settings.count) {
        (Some(nodes), _) => names(nodes),
        (None, Some(count)) => format!("{count} of {labels}"),
        (None, None) => labels,
    }
}
