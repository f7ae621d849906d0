//! Dry runs of jobs. The state machine itself decides, so a dry run refuses what the real run would.

use super::{Inline, Parsed, command};
use crate::{caller::Access, context::MasterContext, problem::ApiError, work::at_most};
use mooncake_proto::{api::JobPreview, ids::JobId, manifest::Manifest};
use mooncake_state::{Reply, log::Mutation};

/// Applies the job's commands to a copy of the state, and returns the reply to the job or the first refusal.
pub(super) async fn apply_to_copy(
    ctx: &MasterContext,
    access: &Access,
    job: &JobId,
    parsed: &Parsed,
) -> Result<Reply, ApiError> {
    let mut copy = ctx.consensus.state();
    let create = access.sign(command(ctx, job, parsed, Inline::Nothing));
    let tree = parsed.name.as_ref().and_then(|name| name.tree.as_ref());
    let blobs = [&parsed.manifest, &parsed.sources].into_iter().chain(tree);
    let missing = blobs.filter(|blob| copy.blob(&blob.digest).is_none());
    let (missing, now_ms) = (
        Vec::from_iter(missing.map(|blob| blob.bytes.clone())),
        ctx.now_ms(),
    );
    let apply = move || {
        let parts = missing
            .iter()
            .flat_map(|bytes| Mutation::put_blob(bytes))
            .map(|part| part.at(now_ms));
        let commands = (copy.applied_index + 1..).zip(parts.chain([create]));
        let mut replies = commands.map(|(index, command)| copy.state.apply_entry(index, command).reply);
        replies.find(|reply| *reply != Reply::Done).unwrap_or(Reply::Done)
    };
    at_most(ctx.slots.large_parses.clone(), "dry run", apply).await
}

impl Parsed {
    /// Describes the job that the request would create.
    pub async fn preview(&self, ctx: &MasterContext) -> Result<JobPreview, ApiError> {
        let encoded = self.manifest.bytes.clone();
        let list = move || {
            let files = Manifest::decode(&encoded).map_or(Vec::new(), |manifest| manifest.files);
            files
                .into_iter()
                .map(|file| (file.path, file.size_bytes))
                .collect()
        };
        let valid = &self.valid;
        Ok(JobPreview {
            model_ref: valid.manifest.model.clone(),
            seed_node_id: valid.seed.clone(),
            target_nodes: valid.targets.clone(),
            total_size_bytes: valid.manifest.total_size_bytes,
            files: at_most(ctx.slots.large_parses.clone(), "dry run", list).await?,
            warnings: valid.warnings.clone(),
        })
    }
}
