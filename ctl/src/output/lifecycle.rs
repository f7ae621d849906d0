//! Output of dry runs, deletions, drains and single models.

use super::{
    bytes, cell, fit_lines, line, models::last_use, name, names, placement_cell, render, shown, table,
    version, warning_lines,
};
use mooncake_proto::api::{
    DeletionList, DrainProgress, JobPreview, ManifestSpec, ModelDeleted, ModelDetails, ModelView, RefList,
};

/// Renders the output of `distribute --dry-run`.
pub(crate) fn preview(preview: &JobPreview) -> String {
    let mut files = table(&["FILE", "SIZE"]);
    for (path, size) in &preview.files {
        files.add_row(vec![cell(path), cell(bytes(*size))]);
    }
    [
        render(files) + "\n",
        line("model", &preview.model_ref),
        line(
            "files",
            format!("{} ({})", preview.files.len(), bytes(preview.total_size_bytes)),
        ),
        line("seed", &preview.seed_node_id),
        line("targets", names(&preview.target_nodes)),
        fit_lines(preview.fit.as_ref()),
        warning_lines(&preview.warnings),
        "\ndry run: no job was created".into(),
    ]
    .concat()
}

/// Renders the output of `models get`.
pub(crate) fn model_details(details: &ModelDetails) -> String {
    if details.copies.is_empty() {
        return described_model(&details.model, description(details));
    }
    let mut copies = table(&["NODE", "WHY", "KEPT FROM EVICTION BY"]);
    for copy in &details.copies {
        let holds = Vec::from_iter(copy.kept_by.iter().map(|hold| hold.detail.as_str())).join(", ");
        let holds = if holds.is_empty() { "nothing" } else { &holds };
        copies.add_row(vec![cell(&copy.node_id), cell(&copy.reason), cell(holds)]);
    }
    format!(
        "{}\n\n{}",
        described_model(&details.model, description(details)),
        render(copies)
    )
}

/// Renders the file table of `models get`. The version has `total` files.
pub(crate) fn manifest_files(manifest: &ManifestSpec, total: u64) -> String {
    let mut rows = table(&["FILE", "SIZE", "CHUNKS", "CHECKSUM"]).spare(&["CHUNKS", "CHECKSUM"]);
    let files = manifest.files.as_deref().unwrap_or_default();
    for file in files {
        let layout = file.chunk_layout.clone().unwrap_or_default();
        let [count, size] = [layout.chunk_count, layout.chunk_size_bytes].map(Option::unwrap_or_default);
        rows.add_row(vec![
            cell(shown(file.path.as_deref())),
            cell(bytes(file.size_bytes.unwrap_or_default())),
            cell(format!("{count} of {}", bytes(size))),
            cell(shown(file.checksum.as_deref())),
        ]);
    }
    match total.saturating_sub(files.len() as u64) {
        0 => render(rows),
        more => render(rows) + &format!("(and {more} more: --json lists all)"),
    }
}

fn description(details: &ModelDetails) -> String {
    let model = &details.model;
    let mut lines = Vec::from_iter(model.source.iter().map(|source| line("source", source)));
    lines.extend(model.created_at.iter().map(|at| line("created", at)));
    if !model.usage.kept_by.is_empty() {
        lines.push(line(
            "kept by",
            names(model.usage.kept_by.iter().map(|hold| &hold.detail)),
        ));
    }
    if let Some(summary) = &details.summary {
        lines.extend(summary.architecture.iter().map(|name| line("type", name)));
        for part in &summary.components {
            let facts = [
                part.parameters.map(parameters),
                part.precision.clone(),
                Some(format!("{} of {}", bytes(part.size_bytes), part.format)),
            ];
            let facts = Vec::from_iter(facts.into_iter().flatten()).join(", ");
            lines.push(line("weights", format!("{}: {facts}", part.name)));
        }
        lines.extend(
            summary
                .incomplete
                .iter()
                .map(|why| line("warning", format!("incomplete: {why}"))),
        );
    }
    lines.extend(details.checksum_mismatch.iter().map(|why| line("warning", why)));
    lines.extend(details.signers.iter().map(|signer| line("signer", signer)));
    lines.concat()
}

fn parameters(count: u64) -> String {
    match [(1e12, 'T'), (1e9, 'B'), (1e6, 'M')]
        .into_iter()
        .find(|(unit, _)| count as f64 >= *unit)
    {
        Some((unit, letter)) => format!("{:.1}{letter} parameters", count as f64 / unit),
        None => format!("{count} parameters"),
    }
}

fn described_model(model: &ModelView, description: String) -> String {
    let mut copies = table(&["NODE", "STATE", "LAST USE", "PATH", "ERROR"]).wide(&["PATH"]);
    for p in &model.placements {
        copies.add_row(vec![
            cell(&p.node_id),
            placement_cell(p.state),
            cell(last_use(p.in_use == Some(true), p.last_used_at.as_deref())),
            cell(shown(p.local_path.as_deref())),
            cell(shown(p.last_error.as_deref())),
        ]);
    }
    [
        line("model", &model.model_ref),
        line(
            "files",
            format!("{} ({})", model.files, bytes(model.total_size_bytes)),
        ),
        description,
        line("seal", shown(model.root.as_deref())) + "\n",
        render(copies),
    ]
    .concat()
}

/// Renders the output of `models delete`.
pub(crate) fn deleted(deleted: &ModelDeleted) -> String {
    format!(
        "{} {}, {} per copy, from: {}{}",
        if deleted.dry_run {
            "would delete"
        } else {
            "deleted"
        },
        names([version(&deleted.model_ref, &deleted.label)]),
        bytes(deleted.total_size_bytes),
        names(&deleted.nodes),
        if deleted.name_freed {
            "\nThis leaves no copy and frees the name."
        } else {
            ""
        },
    )
}

/// Renders the output of `models deletions`.
pub(crate) fn deletions(list: &DeletionList) -> String {
    if list.deletions.is_empty() {
        return "no pending deletions".into();
    }
    let mut t = table(&["NODE", "STATUS", "MODEL", "ERROR"]);
    for d in &list.deletions {
        t.add_row(vec![
            cell(&d.node_id),
            cell(name(d.node_status)),
            cell(version(&d.model_ref, "")),
            cell(shown(d.last_error.as_deref())),
        ]);
    }
    render(t)
}

/// Renders the output of `nodes drain` and `nodes undrain`.
pub(crate) fn drain(status: &DrainProgress) -> String {
    let node = names([&status.node_id]);
    if !status.draining {
        format!("{node} is in service")
    } else if status.jobs.is_empty() && status.only_copies.is_empty() {
        format!("{node} is drained and can be stopped")
    } else {
        format!(
            "{node} is draining\nunfinished jobs: {}\nonly copies: {}",
            names(&status.jobs),
            names(&status.only_copies)
        )
    }
}

/// Renders the output of `models refs`.
pub(crate) fn refs(list: &RefList) -> String {
    let (mut rows, mut former) = (
        table(&["MODEL", "NAME", "COMMIT", "VERSIONS"]).spare(&["VERSIONS"]),
        String::new(),
    );
    for model in &list.models {
        for named in &model.refs {
            let versions =
                names(
                    named
                        .versions
                        .iter()
                        .map(|version| match version.model_id == model.model_id {
                            true => version.revision.clone(),
                            false => format!("{}@{}", version.model_id, version.revision),
                        }),
                );
            rows.add_row(vec![
                cell(&model.model_id),
                cell(&named.name),
                cell(&named.commit),
                cell(versions),
            ]);
            if !named.passed_over_by.is_empty() {
                let (id, name, nodes) = (&model.model_id, &named.name, names(&named.passed_over_by));
                former += &format!(
                    "\n{} is incomplete on {nodes}, where engines get an earlier version",
                    names([format!("{id}@{name}")])
                );
            }
        }
        if !model.former_ids.is_empty() {
            former += &format!(
                "\n{} is also called {}",
                names([&model.model_id]),
                names(&model.former_ids)
            );
        }
    }
    match list.models.iter().all(|model| model.refs.is_empty()) {
        true => "no branches or tags".into(),
        false => render(rows) + &former,
    }
}
