//! A new job's seeds, and the base that they send deltas against.

use super::{Parsed, find_seeds, rank_seeds};
use crate::leader::CallError;
use crate::{
    caller::Access,
    context::MasterContext,
    placement::{Download, is_available, is_path},
    plan::Inbound,
    problem::ApiError,
};
use mooncake_proto::{
    api::{PUSH_SOURCE, Warning},
    ids::{ModelRef, NodeId},
};
use mooncake_state::{JobOptions, State as Replicated};
use std::cmp::Reverse;

impl Parsed {
    /// Refuses a manifest whose files nobody would upload.
    pub fn refuse_push(&self) -> Result<(), ApiError> {
        match self.first_source.as_deref() {
            Some(PUSH_SOURCE) => {
                let detail = format!("only POST /api/v1/pushes takes files from {PUSH_SOURCE}");
                Err(ApiError::invalid("/manifest", detail))
            }
            _ => Ok(()),
        }
    }

    /// Warns if the model has to be read from a path, and neither `seed` nor, without one, any node may read it.
    pub async fn check_path(&mut self, ctx: &MasterContext, seed: Option<&NodeId>) {
        let is_needed = !is_available(&ctx.consensus.state(), &self.valid.manifest.model);
        let Some(source) = self
            .first_source
            .as_ref()
            .filter(|source| is_needed && is_path(source))
        else {
            return;
        };
        let nodes = seed.map_or_else(
            || rank_seeds(ctx, &Download::default()),
            |seed| vec![seed.clone()],
        );
        let (readers, errors) = ctx.sessions.with_access(&nodes, source).await;
        // A node that did not respond may yet read it.
        let is_refusal = |(_, error): &(NodeId, CallError)| matches!(error, CallError::Failed { .. });
        if !nodes.is_empty() && readers.is_empty() && errors.iter().all(is_refusal) {
            self.warn_unreadable(seed);
        }
    }

    fn warn_unreadable(&mut self, seed: Option<&NodeId>) {
        let who = seed.map_or("no node in service may".into(), |seed| {
            format!("node {seed} may not")
        });
        let remedy = match self.first_source.as_deref().is_some_and(is_path) {
            true => {
                "The files must be on a node, below its --allow-source. To send them from another machine, use `mooncakectl push`"
            }
            false => "Add it to a node's --allow-source",
        };
        self.valid.warnings.push(Warning {
            code: "source_unreadable".into(),
            pointer: None,
            detail: format!("{who} read the source. {remedy}"),
        });
    }

    /// Replaces the request's seed if it may not read the source, and adds spare seeds.
    pub async fn choose_seed(&mut self, ctx: &MasterContext) {
        let state = ctx.consensus.state();
        self.intent.preferred_seed = self.intent.selector.is_none().then(|| self.valid.seed.clone());
        let (valid, model) = (&self.valid, &self.valid.manifest.model);
        let needs_seed =
            state.has_lifecycle() && state.node(&valid.seed).is_some() && !is_available(&state, model);
        let Some(source) = self.first_source.as_ref().filter(|_| needs_seed) else {
            return;
        };
        let download = Download {
            model: Some(model),
            size_bytes: valid.manifest.total_size_bytes,
            targets: &valid.targets,
            preferred: self.intent.preferred_seed.as_slice(),
            ..Download::default()
        };
        let mut seeds = find_seeds(ctx, source, &download).await;
        if seeds.is_empty() {
            return self.warn_unreadable(None);
        }
        self.valid.seed = seeds.remove(0);
        self.set_seeds(seeds, self.options.extra_seeds);
        self.prefer_seed_with_base(ctx);
    }

    /// A base is only a hint, so one that cannot be used gives a warning.
    pub fn set_base(&mut self, state: &Replicated, access: &Access, base: Option<ModelRef>) {
        let Some(base) = base else { return };
        let why = match &mut self.name {
            _ if !access.sees(&base) => "its id is outside the token's scope",
            _ if state.artifact(&base).is_none() => "the cluster does not have it",
            Some(name) if state.has_placement() => return name.naming.base = Some(base),
            _ => "the masters and the seed must be upgraded first",
        };
        let name = match access.sees(&base) {
            true => base.to_string(),
            false => "this model".into(),
        };
        self.valid.warnings.push(Warning {
            code: "base_ignored".into(),
            pointer: Some("/base".into()),
            detail: format!(
                "{} is not used as the base: {why}",
                mooncake_proto::text::cut(&name)
            ),
        });
    }

    /// Only a seed that has a base can send deltas. The seed that it replaces becomes the first spare.
    pub fn prefer_seed_with_base(&mut self, ctx: &MasterContext) {
        let facts = ctx.sessions.facts();
        let state = ctx.consensus.state();
        if !state.has_placement() {
            // A seed that cannot read the source would not be replaced.
            return;
        }
        let (valid, named) = (
            &self.valid,
            self.name.as_ref().and_then(|name| name.naming.base.as_ref()),
        );
        let model = (&valid.manifest.model, valid.manifest.total_size_bytes);
        let sessions = &facts.observed.sessions;
        let nodes = valid.targets.iter().chain([&valid.seed]);
        let nodes = nodes.filter(|node| {
            sessions
                .get(*node)
                .is_some_and(|session| session.compresses && session.inbound < Inbound::Silent)
        });
        let ranks = state.base_ranks(model, named, nodes);
        let rank = |node: &NodeId| Reverse(ranks.get(node).copied().unwrap_or(0));
        let spares = self.options.spare_seeds.iter().enumerate();
        let best = spares
            .filter(|(_, node)| valid.targets.contains(node))
            .map(|(at, node)| (rank(node), at))
            .min();
        if let Some((_, at)) = best.filter(|(best, _)| *best < rank(&valid.seed)) {
            self.options.spare_seeds[..=at].rotate_right(1);
            std::mem::swap(&mut self.valid.seed, &mut self.options.spare_seeds[0]);
        }
    }

    pub fn set_seeds(&mut self, spare_seeds: Vec<NodeId>, extra_seeds: u32) {
        self.valid
            .warnings
            .retain(|warning| warning.code != "fewer_seeds");
        let usable = spare_seeds
            .iter()
            .filter(|node| self.valid.targets.contains(node))
            .count();
        let mut warn = |detail| {
            self.valid.warnings.push(Warning {
                code: "fewer_seeds".into(),
                pointer: Some("/seeds".into()),
                detail,
            })
        };
        if usable < extra_seeds as usize {
            warn(format!(
                "only {} nodes can be seeds: extra seeds must be targets with access to the source",
                usable + 1
            ));
        }
        if extra_seeds > 0 && !self.can_share {
            warn(
                "one seed downloads the files that have no checksum and are not in a bucket with real ETags"
                    .into(),
            );
        }
        self.options = JobOptions {
            spare_seeds,
            extra_seeds,
            ..JobOptions::default()
        };
    }
}
