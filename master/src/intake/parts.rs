//! Keeps a partial model from taking over the branch or tag of a complete one.
//!
//! The decision is made once, for the request, and the log records its result. So every node and `models refs` agree.

use super::Resolved;
use crate::{context::MasterContext, problem::ApiError};
use mooncake_model_files::{Declarations, is_broken, is_only_configuration, lacks_shards, may_be_weights};
use mooncake_proto::{
    api::{ModelSummary, Warning, WarningCode},
    catalog::MAIN,
    ids::ModelRef,
    manifest::Manifest,
    names::{is_subset, target},
    text::cut,
};
use mooncake_state::{RefName, State};
use std::{collections::BTreeMap, time::Duration};
use tokio::time::timeout;

/// Nodes that are asked in turn whether their copy is complete, and how long each may take.
const MAX_INSPECTED: usize = 3;
const INSPECT_TIMEOUT: Duration = Duration::from_secs(3);

/// Asks nodes that have the version for a defect in its files. A manifest shows only the files' names and sizes.
pub(crate) async fn known_defect(ctx: &MasterContext, state: &State, model: &ModelRef) -> Option<String> {
    for node in Vec::from_iter(state.holders(state.model_version(model)?).take(MAX_INSPECTED)) {
        if let Ok(Ok(info)) = timeout(INSPECT_TIMEOUT, ctx.sessions.inspect(node, model, false)).await
            && let Ok(summary) = serde_json::from_slice::<ModelSummary>(&info.summary)
        {
            return summary.incomplete.into_iter().next();
        }
    }
    None
}

/// The files of some versions of one commit.
#[derive(Default)]
struct Files {
    sizes: BTreeMap<String, u64>,
    has_weights: bool,
    versions: usize,
}

impl Files {
    fn add(&mut self, manifest: Manifest) {
        let sizes = Vec::from_iter(manifest.files.iter().map(|file| (&*file.path, file.size_bytes)));
        self.has_weights |= match is_subset(&manifest.model) {
            true => sizes.iter().any(|(path, size)| may_be_weights(path, *size)),
            false => !is_only_configuration(&sizes),
        };
        self.sizes.extend(
            manifest
                .files
                .into_iter()
                .map(|file| (file.path, file.size_bytes)),
        );
        self.versions += 1;
    }

    /// Adds the sealed versions of a commit, and returns them.
    fn add_commit(&mut self, state: &State, model_id: &str, commit: &str) -> Vec<ModelRef> {
        let versions = state
            .versions_of_commit(model_id, commit)
            .filter(|version| state.is_sealed(version));
        let manifests =
            versions.filter_map(|version| state.manifest(&state.model_version(version)?.manifest));
        let add = |manifest: Manifest| {
            let model = manifest.model.clone();
            self.add(manifest);
            model
        };
        manifests.map(add).collect()
    }

    /// Why these files are only a part of a model, if they are. `warnings` are about the last version added, whose
    /// missing shards the other versions may supply.
    fn defect(&self, warnings: &[Warning]) -> Option<String> {
        if !self.has_weights {
            return Some("has no weights".into());
        }
        let adds_up = || {
            let sizes = Vec::from_iter(self.sizes.iter().map(|(path, size)| (&**path, *size)));
            self.versions > 1 && !lacks_shards(&sizes, &Declarations::default())
        };
        let warning = warnings
            .iter()
            .find(|warning| !warning.is(WarningCode::MissingShard) || !adds_up())?;
        Some(format!("is incomplete ({})", warning.detail))
    }
}

/// Keeps the request from moving its branch or tag from a complete model to a partial one, and adds a warning. A pin
/// has already refused or accepted an incomplete version, so with `is_pin` the version only needs to have weights.
pub(super) async fn decide_name(
    ctx: &MasterContext,
    version: &mut Resolved,
    is_pin: bool,
) -> Result<(), ApiError> {
    let (state, model) = (ctx.consensus.state().state, version.model.clone());
    let name = match version.name.as_ref().map(|name| &name.naming.name) {
        Some(RefName::Default) => MAIN.to_owned(),
        Some(RefName::Named(name)) => name.clone(),
        _ => return Ok(()),
    };
    if !state.has_other_commits(&model) {
        return Ok(());
    }
    let reported = || {
        Warning::new(
            WarningCode::TruncatedFile,
            "a file is damaged, or a shard is missing",
        )
    };
    let mut warnings = version.warnings.clone();
    warnings.extend(version.is_incomplete.then(reported));
    warnings.retain(|warning| !is_pin && is_broken(warning));
    let (manifest, known, requested) = (version.manifest.bytes.clone(), state.clone(), name.clone());
    let judge = move || {
        let [mut new, mut old] = <[Files; 2]>::default();
        if is_subset(&model) {
            new.add_commit(&known, &model.model_id, &target(&model));
        }
        new.add(Manifest::decode(&manifest).ok()?);
        let defect = new.defect(&warnings)?;
        // Resolving a name reads all of the repository's commits, so do that only for a defective version.
        let repository = known.repository(&model.model_id)?;
        let holder = repository
            .named(&requested, |_| false)
            .filter(|it| it.target != target(&model))?;
        let versions = old.add_commit(&known, &model.model_id, &holder.target);
        old.has_weights.then_some((defect, new.has_weights, versions))
    };
    let verdict = ctx.slots.parse(version.manifest.bytes.len(), judge).await?;
    let Some((defect, has_weights, versions)) = verdict else {
        return Ok(());
    };
    // If the earlier version is incomplete too, the name moves. So a model whose layout is always misjudged as
    // incomplete still gets its updates.
    if let ([only], true) = (&versions[..], has_weights)
        && known_defect(ctx, &state, only).await.is_some()
    {
        return Ok(());
    }
    if let Some(name) = &mut version.name {
        name.naming.name = RefName::Commit;
    }
    let detail = format!(
        "{:?} stays with an earlier version, because this one {defect}. Ask for it by its revision or a pin",
        cut(&name)
    );
    version
        .warnings
        .push(Warning::new(WarningCode::NameNotMoved, detail));
    Ok(())
}
