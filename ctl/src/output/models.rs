//! The output of `models`.

use super::{
    bytes, names, shown,
    table::{cell, render, table},
    time, version,
};
use mooncake_proto::api::{HoldKind, ModelList, ModelView, PlacementState};
use std::collections::BTreeSet;

pub(crate) fn model_list(list: &ModelList) -> String {
    if list.models.is_empty() {
        return "no models".into();
    }
    let mut rows = table(&[
        "MODEL",
        "FORMAT",
        "SIZE",
        "FILES",
        "NODES",
        "IN USE",
        "LAST USE",
        "KEPT BY",
        "PROVIDER",
        "SEALED",
        "REQUESTED",
        "CREATED",
        "STAGED ON",
        "SOURCE",
    ])
    .wide(&[
        "PROVIDER",
        "SEALED",
        "REQUESTED",
        "CREATED",
        "STAGED ON",
        "SOURCE",
    ])
    .spare(match has_namesakes(&list.models) {
        true => &["FILES", "SIZE"],
        false => &["FILES", "FORMAT", "SIZE"],
    });
    for model in &list.models {
        let (usage, copies) = (&model.usage, model.placements.iter());
        let staged = Vec::from_iter(
            copies
                .filter(|it| it.state == PlacementState::Staged)
                .map(|it| it.node_id.as_str()),
        );
        rows.add_row(vec![
            cell(version(&model.model_ref, &model.label)),
            cell(&model.model_ref.format),
            cell(bytes(model.total_size_bytes)),
            cell(model.files),
            cell(usage.staged_nodes.max(staged.len() as u64)),
            cell(
                usage
                    .nodes_in_use
                    .map_or("unknown".into(), |count| count.to_string()),
            ),
            cell(last_use(
                usage.nodes_in_use > Some(0),
                usage.last_used_at.as_deref(),
            )),
            cell(kept_by(model)),
            cell(&model.model_ref.provider),
            cell(if model.sealed { "yes" } else { "no" }),
            cell(shown(usage.requested_at.as_deref())),
            cell(shown(model.created_at.as_deref())),
            cell(if staged.is_empty() {
                "-".into()
            } else {
                staged.join(",")
            }),
            cell(shown(model.source.as_deref())),
        ]);
    }
    render(rows)
}

/// Whether two of the versions have the same label, so that only their format tells them apart.
fn has_namesakes(models: &[ModelView]) -> bool {
    BTreeSet::from_iter(models.iter().map(|model| &model.label)).len() < models.len()
}

pub(super) fn last_use(is_in_use: bool, at: Option<&str>) -> String {
    match at {
        Some(_) if is_in_use && !super::is_wide() => "now".into(),
        Some(at) => time(at),
        None => "unknown".into(),
    }
}

/// Describes what keeps the version. Without `-o wide`, it names no nodes or jobs, and omits the branch or tag of a
/// version that a pin keeps.
pub(super) fn kept_by(model: &ModelView) -> String {
    let holds = &model.usage.kept_by;
    let has_pin = holds.iter().any(|hold| hold.kind == HoldKind::Pin);
    let described = holds.iter().filter_map(|hold| match hold.kind {
        _ if super::is_wide() => Some(&*hold.detail),
        HoldKind::Name if has_pin => None,
        HoldKind::Job => Some("job"),
        HoldKind::InUse => Some("use"),
        HoldKind::Link => Some("link"),
        HoldKind::UnknownUse => Some("unknown use"),
        _ => Some(&*hold.detail),
    });
    if holds.is_empty() {
        "-".into()
    } else {
        names(described)
    }
}
