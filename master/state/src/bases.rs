//! Chooses delta bases: the versions on a node against which another version can be sent as a delta.

use crate::{ModelVersion, State};
use mooncake_proto::{
    MAX_BASES,
    api::PlacementState,
    ids::{ModelRef, NodeId},
};
use std::{cmp::Reverse, collections::BTreeMap};

/// Versions whose sizes differ by at most 1/100 probably have the same tensors.
const SIMILAR_SIZE_DIVISOR: u64 = 100;
/// How many of the newest commits are searched for bases first. That suffices for a node that keeps up with a model,
/// however many versions it has.
const LATEST_COMMITS: usize = 32;

impl State {
    /// The model's delta bases on `node`, best first: the one that the caller `named`, the versions of the model's pins,
    /// then its other versions, similar sizes and newest first. Every node ranks them alike, so peers agree on one.
    pub fn bases<'a>(
        &'a self,
        (model, size_bytes): (&'a ModelRef, u64),
        named: Option<&'a ModelRef>,
        node: &NodeId,
    ) -> Vec<&'a ModelRef> {
        let is_usable = |other: &&ModelRef| *other != model && self.is_staged(other, node);
        let mut versions = self.candidates(node, model);
        versions.sort_by_cached_key(|&(other, model_version)| {
            let record = self.data.names.records.get(&self.data.names.key(other));
            (
                model_version.total_size_bytes.abs_diff(size_bytes) > size_bytes / SIMILAR_SIZE_DIVISOR,
                Reverse(record.map(|record| record.order)),
                other,
            )
        });
        let versions = versions.into_iter().map(|(other, _)| other);
        let pinned = self.pins_of(model).flat_map(|(_, pin)| pin.versions());
        // A pin file names the same base for every update. The pin's other versions with that base are then more
        // similar than the base itself, so they rank first.
        let (siblings, others): (Vec<_>, Vec<_>) = pinned
            .map(|version| &version.content.model)
            .partition(|other| named.is_some() && self.named_base(other) == named);
        let chosen = siblings.into_iter().chain(named).chain(others).filter(is_usable);
        let mut ranked = Vec::from_iter(chosen.chain(versions));
        // Prefer bases in the same format, because formats name their tensors differently.
        ranked.sort_by_key(|other| other.format != model.format);
        let mut bases = Vec::new();
        for base in ranked {
            if bases.len() < MAX_BASES && !bases.contains(&base) {
                bases.push(base);
            }
        }
        bases
    }

    /// The model's other versions that are staged on `node`, in any order. Versions older than the [`LATEST_COMMITS`]
    /// are omitted if the newest ones give enough bases in the model's format.
    fn candidates<'a>(&'a self, node: &NodeId, model: &'a ModelRef) -> Vec<(&'a ModelRef, &'a ModelVersion)> {
        let is_staged = |&(other, version): &(&ModelRef, &ModelVersion)| {
            let copy = version.placements.get(node);
            other != model && copy.is_some_and(|copy| copy.state == PlacementState::Staged)
        };
        let repository = self.data.names.repository(&model.model_id);
        let commits = self.index.sealed_commits.get(&repository).into_iter().flatten();
        let latest = commits.rev().take(LATEST_COMMITS);
        let latest = latest.filter_map(|(_, target)| self.record(&repository, target));
        let latest = latest.flat_map(|record| &record.versions);
        let latest = latest.filter_map(|other| Some((other, self.model_version(other)?)));
        let mut found = BTreeMap::from_iter(latest.filter(is_staged));
        if found.keys().filter(|other| other.format == model.format).count() < MAX_BASES {
            found.extend(self.model_versions_of(&model.model_id).filter(is_staged));
        }
        Vec::from_iter(found)
    }

    /// Scores each node as a sender of deltas to the others: 0 if it has no base. The score grows with the number of
    /// nodes that have one of its bases, and with how highly they rank that base.
    pub fn base_ranks<'n>(
        &self,
        model: (&ModelRef, u64),
        named: Option<&ModelRef>,
        nodes: impl Iterator<Item = &'n NodeId>,
    ) -> BTreeMap<&'n NodeId, usize> {
        let bases = BTreeMap::from_iter(nodes.map(|node| (node, self.bases(model, named, node))));
        let mut votes = BTreeMap::<_, usize>::new();
        for (at, base) in bases.values().flat_map(|bases| bases.iter().enumerate()) {
            *votes.entry(*base).or_default() += MAX_BASES - at;
        }
        let rank = |bases: &[&ModelRef]| bases.iter().map(|base| votes[base]).max().unwrap_or(0);
        bases.iter().map(|(node, bases)| (*node, rank(bases))).collect()
    }

    /// The base that a job or pin named for this version.
    pub fn named_base(&self, model: &ModelRef) -> Option<&ModelRef> {
        self.data
            .names
            .records
            .get(&self.data.names.key(model))?
            .base
            .as_ref()
    }
}
