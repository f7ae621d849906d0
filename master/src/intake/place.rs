//! The fourth stage: a job's targets and seeds.

use super::{
    Authorized, Identity, Request, SeedChoice, choose_targets, find_seeds, matching_nodes,
    nodes::{check_cordons, skipped_nodes},
    rank_seeds,
};
use crate::{
    context::MasterContext,
    leader::CallError,
    placement::{Download, is_available, is_path},
    problem::ApiError,
    scheduler::Inbound,
};
use mooncake_proto::{
    api::{Warning, WarningCode},
    ids::NodeId,
    listed,
    manifest::{Faults, Manifest, Sources, validate_targets},
};
use mooncake_state::{Purpose, State};
use std::cmp::Reverse;

/// A job with its nodes.
pub(super) struct Placed {
    pub version: Authorized,
    pub request: Request,
    targets: Vec<NodeId>,
    /// The seed, then its spares.
    seeds: Vec<NodeId>,
}

impl Placed {
    pub async fn new(
        ctx: &MasterContext,
        mut request: Request,
        version: Authorized,
        identity: &Identity,
    ) -> Result<Self, ApiError> {
        let (model, size_bytes, state) = (&version.model, version.size_bytes, ctx.consensus.state());
        let targets = match request.targets.take() {
            Some(named) => named,
            None => {
                let matching = matching_nodes(ctx, &request.intent)?;
                request
                    .warnings
                    .extend(skipped_nodes(&state, &request.intent, matching.len()));
                let is_named = request.seed_choice == SeedChoice::NamedWithTargets;
                let seed = request.seeds.first().filter(|_| is_named);
                choose_targets(ctx, (model, size_bytes), matching, request.intent.count, seed)
            }
        };
        validate_targets(&targets)?;
        let (is_new, needs_download) = (version.generation().is_none(), !is_available(&state, model));
        let (mut readers, mut compares_bases) = (Vec::new(), request.seed_choice == SeedChoice::ByBase);
        if let (SeedChoice::Search(preferred), Some(source)) = (&request.seed_choice, version.first_source())
            && (needs_download || !is_new)
        {
            readers = find_seeds(ctx, source, &version.download(&targets, preferred)).await;
            let is_unreadable = needs_download && readers.is_empty();
            request
                .warnings
                .extend(is_unreadable.then(|| unreadable(source, None)));
            // Compare bases only for a new job, because a retry must not return to a seed that has failed.
            compares_bases = is_new;
        }
        let mut seeds = choose_seeds(&request, &targets, readers);
        if compares_bases {
            prefer_base(ctx, &version, &targets, &mut seeds);
        } else if matches!(
            request.seed_choice,
            SeedChoice::Named | SeedChoice::NamedWithTargets
        ) && identity.dry_run
        {
            request
                .warnings
                .extend(unreadable_path(ctx, &version, seeds.first()).await);
        }
        if is_new && needs_download && request.intent.any_seed {
            let earlier = state.unfinished_downloader(model);
            let has_files = Vec::from_iter(seeds.iter().map(|seed| Some(seed) == earlier));
            promote_best(&mut seeds, &has_files);
        }
        let extra_seeds = request.options.extra_seeds as usize;
        let usable = seeds[1..].iter().filter(|node| targets.contains(node)).count();
        let can_share = extra_seeds == 0 || version.inspect(ctx, can_share).await?;
        request
            .warnings
            .extend(fewer_seeds(extra_seeds, usable, can_share));
        let job = Self {
            version,
            request,
            targets,
            seeds,
        };
        // Only a dry run gets here with an existing job. Skip the checks then, because the real request would just
        // return that job.
        if !identity.exists(&state)? {
            job.admit(&state)?;
        }
        Ok(job)
    }

    /// The checks that depend on the cluster as it is now, and so apply only to a new job.
    pub fn admit(&self, state: &State) -> Result<(), ApiError> {
        let Self {
            version,
            request,
            targets,
            seeds,
        } = self;
        let is_new = version.generation().is_none();
        let mut errors = request.violations.clone();
        if is_new {
            unknown_nodes(
                state,
                seeds[0].as_str(),
                targets.iter().map(NodeId::as_str),
                &mut errors,
            );
        }
        if !errors.is_empty() {
            return Err(errors.into());
        }
        // Pulls ignore cordons, because an engine on the node is waiting.
        if request.intent.purpose == Purpose::Pull || request.options.existing_copies {
            return Ok(());
        }
        let seed = (is_new && !is_available(state, &version.model)).then_some(&seeds[0]);
        check_cordons(state, &version.model, targets.iter().chain(seed))
    }

    /// The seed, its spares and the targets.
    pub fn nodes(&self) -> (NodeId, Vec<NodeId>, Vec<NodeId>) {
        (
            self.seeds[0].clone(),
            self.seeds[1..].to_vec(),
            self.targets.clone(),
        )
    }

    pub fn warnings(&self) -> Vec<Warning> {
        [&self.version.warnings[..], &self.request.warnings].concat()
    }
}

/// The seed and its spares. `readers` are what a search has found, if there was one.
fn choose_seeds(request: &Request, targets: &[NodeId], readers: Vec<NodeId>) -> Vec<NodeId> {
    match (&request.seeds[..], &request.seed_choice) {
        _ if !readers.is_empty() => readers,
        ([], _) => targets[..1].to_vec(),
        ([seed], SeedChoice::NamedWithTargets) => {
            let extra = targets
                .iter()
                .filter(|node| *node != seed)
                .take(request.options.extra_seeds as usize);
            [seed].into_iter().chain(extra).cloned().collect()
        }
        ([seed, spares @ ..], SeedChoice::Named) => {
            let extra = spares.iter().filter(|node| targets.contains(node));
            let extra = extra.take(request.options.extra_seeds as usize);
            [seed].into_iter().chain(extra).cloned().collect()
        }
        (seeds, _) => seeds.to_vec(),
    }
}

/// Adds a validation error for each well-formed node id that is not registered.
pub(crate) fn unknown_nodes<'a>(
    state: &State,
    seed: &'a str,
    targets: impl Iterator<Item = &'a str>,
    errors: &mut Faults,
) {
    for (at, text) in [seed].into_iter().chain(targets).enumerate() {
        if let Some(node) = NodeId::parse(text).ok().filter(|node| state.node(node).is_none()) {
            let pointer = at.checked_sub(1).map(|at| format!("/target_nodes/{at}"));
            let detail =
                format!("no node '{node}' has ever registered; GET /api/v1/nodes lists those that have");
            errors.push(pointer.unwrap_or("/seed_node_id".into()), "unknown_node", detail);
        }
    }
}

/// Warns if the model has to be read from a path, and neither `seed` nor, without one, any node may read it.
pub(crate) async fn unreadable_path(
    ctx: &MasterContext,
    version: &Authorized,
    seed: Option<&NodeId>,
) -> Option<Warning> {
    let is_needed = !is_available(&ctx.consensus.state(), &version.model);
    let source = version.first_source().filter(|path| is_needed && is_path(path))?;
    let nodes = seed.map_or_else(
        || rank_seeds(ctx, &Download::default()),
        |seed| vec![seed.clone()],
    );
    let (readers, errors) = ctx.sessions.with_access(&nodes, source).await;
    // Warn only if every node refused: a node that did not respond may still be able to read the path.
    let is_refusal = |(_, error): &(NodeId, CallError)| matches!(error, CallError::Failed { .. });
    (!nodes.is_empty() && readers.is_empty() && errors.iter().all(is_refusal))
        .then(|| unreadable(source, seed))
}

fn unreadable(source: &str, seed: Option<&NodeId>) -> Warning {
    let who = seed.map_or("no node in service may".into(), |seed| {
        format!("node {seed} may not")
    });
    let remedy = match is_path(source) {
        true => {
            "The files must be on a node, below its --allow-source. To send them from another machine, use `mooncakectl push`"
        }
        false => "Add it to a node's --allow-source",
    };
    Warning::new(
        WarningCode::SourceUnreadable,
        format!("{who} read the source. {remedy}"),
    )
}

/// Moves the seed with the best base version to the front, because only a seed that has a base can send deltas.
fn prefer_base(ctx: &MasterContext, version: &Authorized, targets: &[NodeId], seeds: &mut [NodeId]) {
    let (facts, state) = (ctx.sessions.facts(), ctx.consensus.state());
    let senders = targets.iter().chain(seeds.first()).filter(|node| {
        let session = facts.observed.sessions.get(*node);
        session.is_some_and(|session| {
            session.summary.capabilities.compresses && session.summary.inbound < Inbound::Silent
        })
    });
    let named = version.name.as_ref().and_then(|name| name.naming.base.as_ref());
    let ranks = state.base_ranks((&version.model, version.size_bytes), named, senders);
    let ranks = Vec::from_iter(seeds.iter().map(|seed| ranks.get(seed).copied().unwrap_or(0)));
    promote_best(seeds, &ranks);
}

/// Moves the first seed with the highest rank to the front. The others keep their order.
fn promote_best<T>(seeds: &mut [T], ranks: &[impl Ord]) {
    let best = (0..seeds.len()).min_by_key(|at| Reverse(&ranks[*at]));
    seeds[..=best.unwrap_or(0)].rotate_right(1);
}

/// Whether every file's download can be split among several seeds.
fn can_share(manifest: Manifest, sources: Sources) -> bool {
    let mut files = manifest.files.iter().zip(&sources.0);
    files.all(|(file, url)| file.size_bytes == 0 || listed::can_share(file, url))
}

/// Why fewer than the `wanted` extra seeds take part.
fn fewer_seeds(wanted: usize, usable: usize, can_share: bool) -> impl Iterator<Item = Warning> {
    let too_few = || {
        format!(
            "only {} nodes can be seeds: extra seeds must be targets with access to the source",
            usable + 1
        )
    };
    let unshared =
        "one seed downloads the files that have no checksum and are not in a bucket with real ETags";
    let details = [
        (usable < wanted).then(too_few),
        (wanted > 0 && !can_share).then(|| unshared.into()),
    ];
    details
        .into_iter()
        .flatten()
        .map(|detail| Warning::new(WarningCode::FewerSeeds, detail).at("/seeds"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seeds_are_the_nodes_that_can_read_the_source_or_else_the_requested_ones() {
        let nodes = |names: &str| Vec::from_iter(names.chars().map(|name| NodeId(name.into())));
        for (choice, requested, readers, expected) in [
            (SeedChoice::Fixed, "", "", "a"),
            (SeedChoice::Fixed, "xyab", "", "xyab"),
            (SeedChoice::Named, "xyab", "", "xa"),
            (SeedChoice::Search(Vec::new()), "x", "", "x"),
            (SeedChoice::Search(Vec::new()), "x", "yb", "yb"),
        ] {
            let mut request = Request::default();
            (request.seed_choice, request.seeds, request.options.extra_seeds) = (choice, nodes(requested), 1);
            assert_eq!(
                choose_seeds(&request, &nodes("ab"), nodes(readers)),
                nodes(expected)
            );
        }
    }

    #[test]
    fn promote_best_replaces_the_first_seed_only_with_a_higher_rank() {
        for (ranks, expected) in [([1, 1, 0], b"abc"), ([0, 1, 1], b"bac"), ([0, 1, 2], b"cab")] {
            let mut seeds = *b"abc";
            promote_best(&mut seeds, &ranks);
            assert_eq!(&seeds, expected);
        }
    }

    #[test]
    fn fewer_seeds_warns_only_if_requested_extra_seeds_cannot_be_used() {
        let count = |(wanted, usable, can_share)| fewer_seeds(wanted, usable, can_share).count();
        assert_eq!(
            [(0, 0, false), (1, 1, true), (2, 1, true), (2, 1, false)].map(count),
            [0, 0, 1, 2]
        );
    }
}
