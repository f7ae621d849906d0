//! Whether a caller may store a request's model, from its sources.

use super::Parsed;
use crate::{caller::Access, context::MasterContext, problem::ApiError, work::at_most};
use mooncake_proto::manifest::Sources;
use mooncake_state::{Purpose, RefName, State as Replicated};

impl Parsed {
    /// Fails unless the caller may store this model from these sources.
    pub async fn authorize(&mut self, ctx: &MasterContext, access: &Access) -> Result<(), ApiError> {
        let state = ctx.consensus.state().state;
        access.check_model(&state, &self.valid.manifest.model)?;
        let Some(scope) = access.scope() else {
            return Ok(());
        };
        self.keep_shared_id(&state, access)?;
        let hub = self.name.as_ref().and_then(|name| name.naming.hub.as_ref());
        // The hub may have redirected the source to another repository.
        if let Some(hub) = hub.filter(|hub| hub.repo.contains('/')) {
            access.check_sources([&*format!("hf://{}", hub.repo)].into_iter())?;
        }
        // The model would share its branches and tags with the repository that it came from.
        if let Some(name) = &mut self.name
            && let Some(hub) = &name.naming.hub
            && !hub.repo.is_empty()
            && !access.has_name(&state, &hub.repo)
        {
            (name.naming.hub, name.tree) = (None, None);
        }
        let (encoded, is_allowed) = (self.sources.bytes.clone(), scope.source_test());
        let find_denied = move || {
            let Sources(all) = Sources::decode(&encoded).ok()?;
            Some(
                all.into_iter()
                    .find(|one| Sources::is_place(one) && !is_allowed(one)),
            )
        };
        let denied = match self.sources.is_inline() {
            true => find_denied(),
            false => at_most(ctx.slots.large_parses.clone(), "source check", find_denied).await?,
        };
        access.check_sources(
            denied
                .ok_or_else(|| access.source_denied())?
                .as_deref()
                .into_iter(),
        )
    }

    /// A caller that only uses a model can ask for the hub's versions of it, and for those that the cluster has.
    fn keep_shared_id(&mut self, state: &Replicated, access: &Access) -> Result<(), ApiError> {
        let model = &self.valid.manifest.model;
        if self.is_from_hub
            || self.intent.purpose == Purpose::Pull
            || !access.only_uses(state, &model.model_id)
        {
            return Ok(());
        }
        let known = state.artifact(model).filter(|artifact| artifact.seal.is_some());
        if known.is_none_or(|artifact| artifact.manifest != self.manifest.digest) {
            let remedy = "Take it from the hub repository of that name or from a staged version, or store your own files \
                under another --model-id";
            return Err(access.shared_denied(&model.model_id, remedy));
        }
        if let Some(name) = &mut self.name {
            (name.naming.name, name.naming.hub, name.tree) = (RefName::Commit, None, None);
        }
        Ok(())
    }
}
