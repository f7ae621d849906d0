//! The `models` commands.

mod args;
mod name;
mod prune;

pub(crate) use args::{ModelName, ModelsCommand};
pub(crate) use name::find_base;

pub(crate) use name::{find_id, note_pending_source, pin_name, plain_name, source_of, staged_source};

use crate::{
    api::Api,
    error::Failure,
    output::{self, Format, names, note},
    watch,
};
use args::DeleteArgs;
use mooncake_api_client::ModelFilter;
use mooncake_proto::{
    api::{
        DeleteModel, Hold, HoldKind, ManifestSpec, ModelDeleted, ModelDetails, NodeStatus, ProblemCode,
        VerifyModel,
    },
    ids::{JobId, ModelRef, NodeId},
};
use name::{Purpose, resolve};
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long a deletion waits for connected nodes to remove their files, unless `--max-wait` is given.
const REMOVAL_WAIT: Duration = Duration::from_secs(10);
/// The most files in the table of `models get`.
const MAX_SHOWN_FILES: usize = 100;

pub(crate) async fn run(api: &Api, command: Option<&ModelsCommand>, format: Format) -> Result<(), Failure> {
    match command {
        None => list(api, None, None, format).await?,
        Some(ModelsCommand::List { node, unused_for }) => {
            list(api, node.as_ref(), *unused_for, format).await?
        }
        Some(ModelsCommand::Get(name)) => get(api, name, format).await?,
        Some(ModelsCommand::Prune(args)) => prune::run(api, args, format).await?,
        Some(ModelsCommand::Verify { name, on, job }) => {
            let id = job.job_id.clone().unwrap_or_else(JobId::generate);
            let request = VerifyModel {
                model: resolve(api, name, Purpose::Read).await?.model_ref,
                nodes: on.clone(),
                job_id: Some(id.to_string()),
            };
            let response = api.verify_model(&request).await;
            watch::created(api, &id, response, job.watch, format).await?;
        }
        Some(ModelsCommand::Delete(args)) => delete(api, args, format).await?,
        Some(ModelsCommand::Refs { model }) => {
            let list = match model {
                Some(text) => name::refs_of(api, text).await?,
                None => api.refs(None).await?,
            };
            output::print(format, &list, output::refs)
        }
        Some(ModelsCommand::Deletions) => output::print(format, &api.deletions().await?, output::deletions),
    }
    Ok(())
}

async fn list(
    api: &Api,
    node: Option<&NodeId>,
    unused_for: Option<Duration>,
    format: Format,
) -> Result<(), Failure> {
    if let Some(node) = node {
        api.node(node).await?;
    }
    let filter = ModelFilter {
        node: node.map(NodeId::to_string),
        unused_for,
        is_brief: format == Format::Table && !output::is_wide(),
        ..ModelFilter::default()
    };
    let is_filtered = node.is_some() || unused_for.is_some();
    output::print(format, &api.filtered_models(filter).await?, |list| {
        match is_filtered && list.models.is_empty() {
            true => "no models match".into(),
            false => output::model_list(list),
        }
    });
    Ok(())
}

async fn get(api: &Api, name: &ModelName, format: Format) -> Result<(), Failure> {
    #[derive(serde::Serialize)]
    struct Described {
        #[serde(flatten)]
        details: ModelDetails,
        manifest: ManifestSpec,
    }
    let model = resolve(api, name, Purpose::Read).await?.model_ref;
    let details = api.model_details(&model).await?;
    let max_files = match format {
        Format::Table => MAX_SHOWN_FILES,
        Format::Json => usize::MAX,
    };
    let manifest = api.manifest(&model, max_files).await?;
    output::print(format, &Described { details, manifest }, |it| {
        let files = output::manifest_files(&it.manifest, it.details.model.files);
        format!("{}\n{files}", output::model_details(&it.details))
    });
    Ok(())
}

/// Warns of everything that would keep a prune from deleting the version. A deletion goes ahead regardless.
fn warn_of_holds(plan: &ModelDeleted) {
    for Hold { kind, detail } in &plan.kept_by {
        note(match kind {
            HoldKind::InUse => format!(
                "warning: this version is {detail}. After the deletion, an engine there cannot reread it \
                 or restart with it"
            ),
            HoldKind::Link => format!(
                "warning: this version has {detail}. The link is then missing until the pin's current version is there"
            ),
            _ => format!("warning: a prune would keep this version: {detail}"),
        });
    }
}

/// Returns advice on how to release the version, for each pin that keeps it only for rollback.
async fn release_advice(api: &Api, model: &ModelRef) -> String {
    let pins = api.pins().await.map(|list| list.pins).unwrap_or_default();
    let pins = pins
        .iter()
        .map(|details| &details.pin)
        .filter(|pin| pin.wanted().model_ref != *model);
    String::from_iter(pins.filter_map(|pin| {
        let newer = 1 + pin.previous.iter().position(|old| old.model_ref == *model)?;
        let keep = pin.settings.keep.map_or(newer, |keep| newer.min(keep as usize));
        Some(format!(
            ". `mooncakectl pin update {} --keep {keep}` releases this version and older ones",
            pin.name
        ))
    }))
}

async fn delete(api: &Api, args: &DeleteArgs, format: Format) -> Result<(), Failure> {
    let view = resolve(api, &args.name, Purpose::Delete).await?;
    let model = &view.model_ref;
    let request = DeleteModel {
        model: model.clone(),
        all: args.all,
        nodes: args.from.clone(),
        generation: Some(view.generation),
        dry_run: true,
    };
    let plan = match api.delete_model(&request).await {
        Err(mooncake_api_client::Error::Refused(mut problem)) if problem.code == ProblemCode::ModelInUse => {
            problem.detail += &release_advice(api, model).await;
            return Err(Failure::Refused(problem));
        }
        other => other?,
    };
    let without_copy = Vec::from_iter(args.from.iter().filter(|node| !plan.nodes.contains(node)));
    if !without_copy.is_empty() {
        note(format!(
            "no copy is recorded on {}. A directory that a node has no record of is never deleted; remove it by hand",
            names(without_copy)
        ));
    }
    warn_of_holds(&plan);
    if args.dry_run {
        output::print(format, &plan, output::deleted);
        return Ok(());
    }
    if !args.yes {
        confirm(&output::deleted(&plan))?;
    } else if !name::has_revision(&args.name.model, model) {
        // Require the full revision. Otherwise a script that runs twice could delete a second version.
        return Err(Failure::usage(format!(
            "--yes requires the full revision: {}@{}",
            model.model_id, model.revision
        )));
    }
    let deleted = commit(api, request, plan).await?;
    let pending = await_removal(api, std::slice::from_ref(&deleted)).await;
    output::print(format, &deleted, |deleted| {
        let mut confirmed = deleted.clone();
        confirmed.nodes.retain(|node| !pending.contains(node));
        confirmed.name_freed &= pending.is_empty();
        match confirmed.nodes.is_empty() && !pending.is_empty() {
            true => format!("no node has deleted {} yet", names([model])),
            false => output::deleted(&confirmed),
        }
    });
    Ok(())
}

/// Performs the deletion. `plan` is the result of a dry run of `request`.
async fn commit(api: &Api, mut request: DeleteModel, plan: ModelDeleted) -> Result<ModelDeleted, Failure> {
    request.dry_run = false;
    match api.delete_model(&request).await {
        // The model existed for the dry run, so an attempt whose response was lost has deleted it.
        Err(e) if e.is(ProblemCode::ModelNotFound) => Ok(ModelDeleted {
            dry_run: false,
            ..plan
        }),
        other => Ok(other?),
    }
}

/// Like [`report_pending`], but counts every node as pending if the masters do not respond.
async fn await_removal(api: &Api, deleted: &[ModelDeleted]) -> Vec<NodeId> {
    let timeout = api.max_wait.unwrap_or(REMOVAL_WAIT);
    report_pending(api, deleted, timeout).await.unwrap_or_else(|e| {
        note(format!(
            "the deletion is committed, but its progress is unknown: {e}"
        ));
        deleted.iter().flat_map(|one| one.nodes.clone()).collect()
    })
}

fn confirm(plan: &str) -> Result<(), Failure> {
    let question = format!("{plan}\nDelete?");
    match crate::prompt::confirm(&question, "Pass --yes, or --dry-run to preview")? {
        true => Ok(()),
        false => Err(Failure::usage("nothing was deleted")),
    }
}

/// Waits for the nodes that can remove their copies now, then names and returns those that have not.
async fn report_pending(
    api: &Api,
    deleted: &[ModelDeleted],
    timeout: Duration,
) -> Result<Vec<NodeId>, Failure> {
    let start = Instant::now();
    let models = std::collections::BTreeSet::from_iter(deleted.iter().map(|one| &one.model_ref));
    loop {
        let mut pending = api.deletions().await?;
        pending.deletions.retain(|d| models.contains(&d.model_ref));
        if pending.deletions.is_empty() {
            return Ok(Vec::new());
        }
        let active = pending
            .deletions
            .iter()
            .any(|d| d.node_status == NodeStatus::Up && d.last_error.is_none());
        if !active || start.elapsed() >= timeout {
            let nodes = pending.deletions.iter().map(|d| {
                format!(
                    "{} ({})",
                    d.node_id,
                    d.last_error
                        .clone()
                        .unwrap_or_else(|| output::name(d.node_status))
                )
            });
            note(format!(
                "still pending on {}. See `mooncakectl models deletions`",
                names(std::collections::BTreeSet::from_iter(nodes))
            ));
            return Ok(pending.deletions.into_iter().map(|d| d.node_id).collect());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
