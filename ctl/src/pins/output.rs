//! Tables of pins.

use crate::output::{
    bytes, line, name, names,
    table::{cell, render, table},
};
use mooncake_proto::api::{PinApplied, PinDetails, PinList, PinSpec, PinVersionView, PinView};

/// The version that the pin has or is moving to.
pub fn wanted(pin: &PinView) -> &PinVersionView {
    pin.pending.as_ref().unwrap_or(&pin.current)
}

pub fn progress(pin: &PinView) -> String {
    let others = match pin.unavailable_nodes {
        0 => String::new(),
        count => format!(" ({count} more offline or draining)"),
    };
    format!(
        "{}, staged on {} of {} nodes{others}",
        name(pin.status),
        wanted(pin).staged_nodes,
        pin.nodes
    )
}

pub fn outcome(applied: &PinApplied) -> String {
    let suffix = if applied.dry_run { " (dry run)" } else { "" };
    format!(
        "pin {} {}{suffix}\n",
        names([&applied.pin.name]),
        name(applied.outcome)
    )
}

pub fn list(list: &PinList) -> String {
    if list.pins.is_empty() {
        return "no pins".into();
    }
    let mut rows = table(&[
        "NAME", "STATUS", "STAGED", "TARGETS", "CURRENT", "PENDING", "ERROR",
    ]);
    for pin in &list.pins {
        let failure = versions(pin).find_map(|(_, version)| version.failures.first());
        rows.add_row(vec![
            cell(&pin.name),
            cell(name(pin.status)),
            cell(format!("{}/{}", wanted(pin).staged_nodes, pin.nodes)),
            cell(targets(&pin.settings)),
            cell(&pin.current.model_ref),
            pin.pending
                .as_ref()
                .map_or(cell("-"), |version| cell(&version.model_ref)),
            failure.map_or(cell("-"), |f| cell(format!("{}: {}", f.node_id, f.error))),
        ]);
    }
    render(rows)
}

pub fn get(pin: &PinDetails) -> String {
    let mut text = details(&pin.pin);
    if !pin.filters.is_empty() {
        text += &line("filters", pin.filters.join(" "));
    }
    if let Some(owner) = &pin.owner {
        text += &line("owner", owner);
    }
    if pin.keep_last_copy {
        text += "The last copies of old versions are never evicted (--keep-last-copy).\n";
    }
    text
}

pub fn details(pin: &PinView) -> String {
    let mut rows = table(&["VERSION", "MODEL", "SIZE", "STAGED", "JOBS"]);
    let mut errors = String::new();
    for (role, version) in versions(pin) {
        rows.add_row(vec![
            cell(role),
            cell(&version.model_ref),
            cell(bytes(version.total_size_bytes)),
            cell(format!("{}/{}", version.staged_nodes, pin.nodes)),
            cell(names(&version.jobs)),
        ]);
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
        line("status", progress(pin)),
        line("targets", targets(&pin.settings)),
        line("link", format!("ROOT/pins/{}/current", pin.name)) + "\n",
        render(rows) + "\n",
        errors,
    ]
    .concat()
}

pub fn versions(pin: &PinView) -> impl Iterator<Item = (&'static str, &PinVersionView)> {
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
