//! `models prune`. The masters decide which versions are deleted.

use super::{args::PruneArgs, await_removal, confirm, name::plain_name};
use crate::{
    api::Api,
    error::Failure,
    output::{
        self, Format, bytes, names,
        table::{cell, render, table},
        version,
    },
};
use mooncake_proto::api::{ModelDeleted, ModelsPruned, PruneModels};
use std::collections::BTreeSet;

pub(super) async fn run(api: &Api, args: &PruneArgs, format: Format) -> Result<(), Failure> {
    let mut request = PruneModels {
        all: args.all,
        keep: args.keep,
        unused_for_s: args.unused_for.map(|time| time.as_secs_f64().ceil() as u64),
        dry_run: true,
        ..PruneModels::default()
    };
    if let Some(text) = &args.model {
        request.model_id = Some(model_id(api, text).await?);
    }
    let mut report = api.prune_models(&request).await?;
    if !args.dry_run && !report.deleted.is_empty() {
        if !args.yes {
            confirm(&describe(&report))?;
            request.only = Some(report.deleted.iter().map(|one| one.model_ref.clone()).collect());
        }
        // The masters decide again, because the confirmation prompt may have been open for a long time.
        request.dry_run = false;
        report = with_earlier_deletions(api.prune_models(&request).await?, report);
    }
    report.dry_run = args.dry_run;
    if !report.dry_run && !report.deleted.is_empty() {
        await_removal(api, &report.deleted).await;
    }
    output::print(format, &report, describe);
    match report.unknown_nodes.is_empty() {
        true => Ok(()),
        false => Err(Failure::Job(format!(
            "cannot tell whether versions are in use on {}, so those stay. A node cannot see open files on NFS, and does not report \
             them while it is disconnected. Use `mooncakectl models delete` for a version that you know is unused",
            names(&report.unknown_nodes)
        ))),
    }
}

/// Adds the planned deletions that are missing from `report`. A request that was resent after a failover does not see
/// what its first attempt has deleted.
fn with_earlier_deletions(mut report: ModelsPruned, plan: ModelsPruned) -> ModelsPruned {
    let deleted = report.deleted.iter().map(|one| one.model_ref.clone());
    let seen = BTreeSet::from_iter(deleted.chain(report.kept.iter().map(|one| one.model_ref.clone())));
    for one in plan
        .deleted
        .into_iter()
        .filter(|one| !seen.contains(&one.model_ref))
    {
        report.freed_bytes += one.total_size_bytes * one.nodes.len() as u64;
        report.deleted.push(ModelDeleted {
            dry_run: false,
            ..one
        });
    }
    report
}

/// The stored id of a model in any form of its name.
async fn model_id(api: &Api, text: &str) -> Result<String, Failure> {
    let (versions, all) = api.find_models(&plain_name(text)).await?;
    match all.first().map(|view| &view.model_ref.model_id) {
        None => Err(Failure::usage(format!(
            "there is no model {text:?}. See `mooncakectl models`"
        ))),
        Some(id) if versions.len() != all.len() || (text.contains('@') && !id.contains('@')) => {
            Err(Failure::usage(format!(
                "{text:?} has a revision. Give only the id, {id}, or use `mooncakectl models delete`"
            )))
        }
        Some(id) => Ok(id.clone()),
    }
}

fn describe(report: &ModelsPruned) -> String {
    let mut rows = table(&["VERSION", "ACTION", "DETAIL"]);
    for kept in &report.kept {
        rows.add_row(vec![
            cell(version(&kept.model_ref, &kept.label)),
            cell("keep"),
            cell(&kept.reason),
        ]);
    }
    for one in &report.deleted {
        let copies = match &one.nodes[..] {
            [] => "no node has it".into(),
            [node] => format!("{} on {node}", bytes(one.total_size_bytes)),
            nodes => format!("{} on each of {} nodes", bytes(one.total_size_bytes), nodes.len()),
        };
        rows.add_row(vec![
            cell(version(&one.model_ref, &one.label)),
            cell("delete"),
            cell(copies),
        ]);
    }
    let (deleted, all) = (report.deleted.len(), report.deleted.len() + report.kept.len());
    let (verb, effect) = if report.dry_run {
        ("would delete", "would free")
    } else {
        ("deleted", "frees")
    };
    let summary = format!(
        "{verb} {deleted} of {all} versions, which {effect} {}",
        bytes(report.freed_bytes)
    );
    if all == 0 {
        summary
    } else {
        format!("{}\n{summary}", render(rows))
    }
}
