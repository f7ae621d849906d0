//! `models prune`.
//!
//! Versions are grouped by commit and ordered by their newest member, and all groups down to the Nth that is whole stay. An
//! older group is deleted unless one of its members has no recorded time, has a name, or is needed by a pin or a job.

use super::{args::PruneArgs, await_removal, commit, confirm, linking_nodes};
use crate::{
    api::Api,
    error::Failure,
    output::{
        self, Format, bytes, names,
        table::{cell, render, table},
    },
};
use futures_util::{StreamExt, TryStreamExt, stream};
use mooncake_model_files::{Declarations, is_only_configuration, lacks_shards};
use mooncake_proto::{
    api::{DeleteModel, ModelDeleted, ModelView, PlacementState, ProblemCode, RefView},
    ids::ModelRef,
    names::{artifact_digest, hub_commit},
};
use serde::Serialize;
use std::{cmp::Reverse, collections::BTreeMap};

/// A plan takes three requests for each version, none of which changes anything.
const CONCURRENT_REQUESTS: usize = 8;

/// What the command does with each version, newest first.
#[derive(Default, Serialize)]
struct Report {
    deleted: Vec<ModelDeleted>,
    kept: Vec<Kept>,
    dry_run: bool,
}

#[derive(Serialize)]
struct Kept {
    model_ref: ModelRef,
    reason: String,
}

/// The versions of one commit.
type Group<'a> = Vec<&'a ModelView>;

/// What the staged versions of a commit add up to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Content {
    /// Nothing is staged, or a shard is missing.
    Incomplete,
    Configuration,
    Weights,
}

impl Content {
    /// `files` are paths and sizes.
    fn of(files: &[(&str, u64)]) -> Self {
        if files.is_empty() || lacks_shards(files, &Declarations::default()) {
            Self::Incomplete
        } else if is_only_configuration(files) {
            Self::Configuration
        } else {
            Self::Weights
        }
    }

    async fn read(api: &Api, group: &Group<'_>) -> Result<Self, Failure> {
        let mut sizes = BTreeMap::new();
        for view in group {
            if view
                .placements
                .iter()
                .any(|copy| copy.state == PlacementState::Staged)
            {
                let files = api.manifest(&view.model_ref, usize::MAX).await?.files;
                sizes.extend(
                    files
                        .into_iter()
                        .flatten()
                        .filter_map(|file| file.path.zip(file.size_bytes)),
                );
            }
        }
        Ok(Self::of(&Vec::from_iter(
            sizes.iter().map(|(path, size)| (&**path, *size)),
        )))
    }
}

pub(super) async fn run(api: &Api, args: &PruneArgs, format: Format) -> Result<(), Failure> {
    let mut report = plan(api, args).await?;
    if args.dry_run {
        output::print(format, &report, describe);
        return Ok(());
    }
    if !args.yes && !report.deleted.is_empty() {
        confirm(&describe(&report))?;
        // A name may have moved while the question was open.
        let confirmed = std::mem::replace(&mut report, plan(api, args).await?).deleted;
        let is_confirmed = |now: &ModelDeleted| {
            let mut all = confirmed.iter();
            all.any(|then| then.model_ref == now.model_ref && then.generation == now.generation)
        };
        for late in Vec::from_iter(report.deleted.extract_if(.., |now| !is_confirmed(now))) {
            report.keep(late.model_ref, "its deletion was not confirmed".into());
        }
    }
    report.dry_run = false;
    let mut result = Ok(());
    for planned in std::mem::take(&mut report.deleted) {
        let model = planned.model_ref.clone();
        if result.is_err() {
            report.keep(model, "an earlier deletion failed".into());
            continue;
        }
        match commit(api, request(&model, planned.generation), planned).await {
            Ok(deleted) => report.deleted.push(deleted),
            Err(Failure::Refused(problem)) if problem.code == ProblemCode::ModelInUse => {
                report.keep(model, problem.detail)
            }
            Err(failure) => result = Err(failure),
        }
    }
    if result.is_ok() && !report.deleted.is_empty() {
        await_removal(api, &report.deleted, None).await;
    }
    output::print(format, &report, describe);
    result
}

impl Report {
    fn keep(&mut self, model_ref: ModelRef, reason: String) {
        self.kept.push(Kept { model_ref, reason });
    }
}

fn request(model: &ModelRef, generation: u64) -> DeleteModel {
    DeleteModel {
        model: model.clone(),
        all: true,
        nodes: Vec::new(),
        generation: Some(generation),
        dry_run: true,
    }
}

/// Changes nothing.
async fn plan(api: &Api, args: &PruneArgs) -> Result<Report, Failure> {
    let text = &args.model;
    let (versions, all) = api.find_models(text).await?;
    let Some(id) = all.first().map(|view| &view.model_ref.model_id) else {
        return Err(Failure::usage(format!(
            "there is no model {text:?}. See `mooncakectl models`"
        )));
    };
    if versions.len() != all.len() {
        return Err(Failure::usage(format!(
            "{text:?} has a revision. Give only the id, {id}, or use `mooncakectl models delete`"
        )));
    }
    let known = api.refs(Some(id)).await?.models;
    // A scope hides the names of a repository that the hub has renamed to an id outside it.
    if known.is_empty() && api.whoami().await?.limits.scope.is_some() {
        return Err(Failure::usage(format!(
            "this token sees no branches or tags of {id}, so it cannot tell which versions they name. Ask an admin to prune it"
        )));
    }
    let refs = Vec::from_iter(known.into_iter().flat_map(|model| model.refs));
    let mut report = Report {
        dry_run: true,
        ..Report::default()
    };
    let read = async |group| Ok::<_, Failure>((Content::read(api, &group).await?, group));
    let groups = stream::iter(by_commit(&versions)).map(read);
    let groups = groups.buffered(CONCURRENT_REQUESTS).try_collect().await?;
    let judge = async |(group, reason): (Group<'_>, Option<String>)| {
        let outcome = match reason {
            Some(reason) => Err(reason),
            None => preview(api, &group).await?,
        };
        let models = Vec::from_iter(group.iter().map(|view| view.model_ref.clone()));
        Ok::<_, Failure>((models, outcome))
    };
    let outcomes = stream::iter(select(groups, &refs, args.keep)).map(judge);
    let outcomes: Vec<_> = outcomes.buffered(CONCURRENT_REQUESTS).try_collect().await?;
    for (models, outcome) in outcomes {
        match outcome {
            Ok(deletions) => report.deleted.extend(deletions),
            Err(reason) => models
                .into_iter()
                .for_each(|model| report.keep(model, reason.clone())),
        }
    }
    Ok(report)
}

/// The dry runs of a commit's deletions, or what needs one of its versions.
async fn preview(api: &Api, group: &[&ModelView]) -> Result<Result<Vec<ModelDeleted>, String>, Failure> {
    let mut deletions = Vec::new();
    for view in group {
        let deletion = match api.delete_model(&request(&view.model_ref, view.generation)).await {
            Err(e) if e.is(ProblemCode::ModelNotFound) => continue,
            Err(mooncake_api_client::Error::Refused(problem)) if problem.code == ProblemCode::ModelInUse => {
                return Ok(Err(problem.detail));
            }
            other => other?,
        };
        let linked = linking_nodes(api, &deletion).await?;
        if !linked.is_empty() {
            return Ok(Err(format!("a pin's link points to it on {}", names(linked))));
        }
        deletions.push(deletion);
    }
    Ok(Ok(deletions))
}

/// Newest first.
fn by_commit(versions: &[ModelView]) -> Vec<Group<'_>> {
    let mut commits = BTreeMap::<_, Vec<_>>::new();
    for view in versions {
        let model = &view.model_ref;
        let commit = hub_commit(model).or(artifact_digest(&model.revision));
        commits
            .entry(commit.unwrap_or(&model.revision))
            .or_default()
            .push(view);
    }
    let mut groups = Vec::from_iter(commits.into_values());
    // These times have one width and one zone, so they sort as text.
    groups.sort_by_cached_key(|group| Reverse(group.iter().map(|view| view.created_at.clone()).max()));
    groups
}

/// Says why each group stays, if it does.
fn select<'a>(
    groups: Vec<(Content, Group<'a>)>,
    refs: &[RefView],
    keep: usize,
) -> Vec<(Group<'a>, Option<String>)> {
    // A configuration is whole only in a repository that has no weights, such as a tokenizer's.
    let whole = groups
        .iter()
        .fold(Content::Configuration, |most, (content, _)| most.max(*content));
    let mut staged = 0;
    let judge = |(content, group): (Content, Group<'a>)| {
        let is_member = |model: &ModelRef| group.iter().any(|view| view.model_ref == *model);
        let named = Vec::from_iter(refs.iter().filter(|named| named.versions.iter().any(is_member)));
        let reason = if group.iter().any(|view| view.created_at.is_none()) {
            Some("its age is unknown".into())
        } else if staged < keep {
            // A failed or incomplete version must not take the place of one that engines can load.
            let counts = content == whole && named.iter().all(|named| named.passed_over_by.is_empty());
            staged += usize::from(counts);
            Some(match counts {
                true => format!("it is among the newest {keep}"),
                false => "it is recent, but does not count, because it is not staged or is incomplete".into(),
            })
        } else {
            let list = names(named.iter().map(|named| &named.name));
            (!named.is_empty()).then(|| format!("it is named by {list}"))
        };
        (group, reason)
    };
    groups.into_iter().map(judge).collect()
}

fn describe(report: &Report) -> String {
    let verb = if report.dry_run { "would delete" } else { "deleted" };
    let mut rows = table(&["VERSION", "ACTION", "DETAIL"]);
    for kept in &report.kept {
        rows.add_row(vec![cell(&kept.model_ref), cell("keep"), cell(&kept.reason)]);
    }
    for one in &report.deleted {
        let copies = format!(
            "{} per copy, from: {}",
            bytes(one.total_size_bytes),
            names(&one.nodes)
        );
        rows.add_row(vec![cell(&one.model_ref), cell("delete"), cell(copies)]);
    }
    let (deleted, all) = (report.deleted.len(), report.deleted.len() + report.kept.len());
    format!("{}\n{verb} {deleted} of {all} versions", render(rows))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn version(revision: &str, day: Option<u8>) -> ModelView {
        let view = json!({
            "model_ref": {"model_id": "m", "revision": revision, "format": "f", "provider": "huggingface"},
            "generation": 1, "manifest_digest": "", "sealed": true, "digest_algorithm": "", "block_size_bytes": 1,
            "total_size_bytes": 1, "files": 1, "objects": 1, "placements": [],
            "created_at": day.map(|day| format!("2027-01-0{day}T00:00:00.000Z")),
        });
        serde_json::from_value(view).unwrap()
    }

    #[test]
    fn only_whole_commits_count_and_only_older_ones_without_a_name_go() {
        let subset = |digit: &str| format!("{}-{}", "a".repeat(40), digit.repeat(12));
        let versions = [
            version("unknown", None),
            version("old", Some(1)),
            version("tagged", Some(2)),
            version("middle", Some(3)),
            version(&subset("1"), Some(4)),
            version(&subset("2"), Some(5)),
            version("failed", Some(6)),
            version("shard", Some(7)),
            version("config", Some(8)),
        ];
        let refs = [RefView {
            versions: vec![versions[2].model_ref.clone()],
            ..RefView::default()
        }];
        let deleted = |keep, usual| {
            let content = |group: &Group<'_>| match &*group[0].model_ref.revision {
                "old" | "failed" => Content::of(&[]),
                "shard" => Content::of(&[("model-00001-of-00002.safetensors", 9)]),
                "config" => Content::of(&[("config.json", 9)]),
                _ => Content::of(&[(usual, 9)]),
            };
            let groups = by_commit(&versions)
                .into_iter()
                .map(|group| (content(&group), group));
            let judged = select(groups.collect(), &refs, keep).into_iter();
            let unwanted = judged
                .filter(|(_, reason)| reason.is_none())
                .flat_map(|(group, _)| group);
            Vec::from_iter(unwanted.map(|view| &*view.model_ref.revision))
        };
        assert_eq!(deleted(1, "model.safetensors"), ["middle", "old"]);
        assert_eq!(deleted(2, "model.safetensors"), ["old"]);
        assert!(deleted(4, "model.safetensors").is_empty());
        assert_eq!(deleted(2, "tokenizer.json"), ["middle", "old"]);
    }
}
