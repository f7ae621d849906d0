//! Chooses the nodes of a pin that has a node count, and releases the nodes that a pin no longer selects.
//!
//! A node that is no longer selected is *leaving*. All leaving nodes keep their links until one selected node has a
//! link. After that, one leaving node keeps its link for each selected node that still lacks one.

use super::{
    Round, has_fault,
    pin_status::{Progress, progress},
};
use mooncake_proto::{
    api::{MAX_PIN_USES, NodeStatus, PlacementState},
    failure::Code,
    ids::{ModelRef, NodeId},
    labels::spread,
};
use mooncake_state::{
    Node, Pin, PinVersion,
    log::{Entry, MAX_AUTHORISE_NODES, Mutation},
};
use std::collections::BTreeSet;

/// A node is unfit after this many consecutive jobs failed on it although the model was available.
const UNFIT_AFTER_FAILURES: u32 = 2;
/// How long a node that was replaced because of a failure stays unfit.
const UNFIT_MS: u64 = 600_000;
/// Once this many nodes have been replaced because of failures, the version is the likely cause, and no further node is
/// tried for now.
const MAX_REPLACED: usize = 8;
/// The time that a node is given to create a link once it has the model and the policy.
const LINK_MS: u64 = 500;
/// A drain is reported as blocked once every replacement node has had this many consecutive failed jobs.
const BLOCKED_AFTER_FAILURES: u32 = 3;

/// How well a node can serve a pin, best first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Fitness {
    Fit,
    /// The node cannot get the latest version, because it is full, cordoned or failing.
    Unfit,
    Draining,
    Gone,
    /// The node has just reconnected, and the node that it would replace may be about to reconnect too.
    Early,
}

/// A sort key for a pin's candidate nodes. The best node has the lowest key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Tier {
    is_unused: bool,
    fitness: Fitness,
    lacks_current: bool,
    is_new: bool,
}

enum Choice {
    Stays,
    /// The choice waits for nodes that are reconnecting or booting.
    Undecided,
    Changes(BTreeSet<NodeId>),
}

/// The result of [`Round::place`].
pub(super) struct Placing {
    pub change: Option<Entry>,
    /// Whether the pin's nodes are settled: neither a change of sessions nor the passing of time can change them.
    pub is_settled: bool,
}

/// Why a draining node cannot leave a pin yet.
pub(super) struct Handover<'a> {
    /// The pin's current version.
    pub model: &'a ModelRef,
    pub stage: Stage,
}

#[derive(Clone, PartialEq, Eq)]
pub(super) enum Stage {
    Choosing,
    Staging,
    Blocked(String),
}

impl<'a> Round<'a> {
    pub(super) fn place(
        &mut self,
        name: &str,
        pin: &'a Pin,
        selected: impl Iterator<Item = &'a NodeId>,
    ) -> Placing {
        let (state, generation, now_ms) = (self.state, pin.generation, self.now_ms);
        let leaving = &state.rollout(name).leaving;
        let place = |chosen, released| {
            let (name, released) = (name.to_owned(), Some(released));
            Mutation::PlacePin {
                name,
                generation,
                chosen,
                released,
            }
            .at(now_ms)
        };
        let change = match self.choose(name, pin) {
            Choice::Stays => {
                let released = self.release(name, pin, selected);
                let is_met = |count| {
                    pin.chosen.len() >= count as usize
                        && pin.chosen.iter().all(|node| state.is_in_service(node))
                };
                return Placing {
                    change: (!released.is_empty()).then(|| place(pin.chosen.clone(), released)),
                    is_settled: leaving.is_empty() && pin.settings.count.is_none_or(is_met),
                };
            }
            Choice::Undecided => None,
            Choice::Changes(chosen) => Some(place(chosen, BTreeSet::new())),
        };
        self.hand_over(pin, pin.chosen.iter().chain(leaving), &Stage::Choosing);
        Placing {
            change,
            is_settled: false,
        }
    }

    fn hand_over(&mut self, pin: &'a Pin, nodes: impl Iterator<Item = &'a NodeId>, stage: &Stage) {
        for node in nodes.filter(|node| self.state.is_draining(node)) {
            let (model, stage) = (&pin.current.content.model, stage.clone());
            self.handovers
                .entry(node)
                .or_default()
                .push(Handover { model, stage });
        }
    }

    fn choose(&mut self, name: &str, pin: &Pin) -> Choice {
        let (state, rollout, latest) = (self.state, self.state.rollout(name), &pin.latest().content);
        let Some(count) = pin.settings.count.map(|count| count as usize) else {
            return Choice::Stays;
        };
        let used = BTreeSet::from_iter(rollout.in_use.values().flatten());
        let is_placed = |id: &NodeId| pin.chosen.contains(id) || rollout.leaving.contains(id);
        let is_open = |id: &NodeId| {
            state.is_in_service(id)
                && self.reports.nodes.contains_key(id)
                && (used.contains(id) || state.admits(&latest.model, id))
        };
        let candidates = state.nodes().filter(|(id, node)| {
            pin.settings.matches(id, &node.about.labels) && (is_placed(id) || is_open(id))
        });
        let (known, mut strangers): (Vec<_>, Vec<_>) = candidates.partition(|(id, _)| {
            is_placed(id) || used.contains(id) || pin.versions().any(|version| version.job_on(id).is_some())
        });
        let mut ranked = Vec::from_iter(
            known
                .into_iter()
                .map(|(id, node)| (self.tier(pin, id, node, used.contains(id)), id, node)),
        );
        let among = |ranked: &[(Tier, _, _)], is_new, fitness| {
            ranked
                .iter()
                .filter(|(tier, ..)| (tier.is_new, tier.fitness) == (is_new, fitness))
                .count()
        };
        if among(&ranked, false, Fitness::Fit) >= count {
            strangers.clear();
        }
        let least = match among(&ranked, true, Fitness::Unfit) {
            ..MAX_REPLACED => Fitness::Fit,
            _ => Fitness::Unfit,
        };
        for (id, node) in strangers {
            let tier = self.tier(pin, id, node, false);
            ranked.push((
                Tier {
                    fitness: tier.fitness.max(least),
                    ..tier
                },
                id,
                node,
            ));
        }
        let mut is_early = false;
        if among(&ranked, false, Fitness::Gone) > 0 {
            for (tier, id, node) in &mut ranked {
                if tier.is_new && tier.lacks_current && tier.is_unused && self.has_just_returned(id, node) {
                    (tier.fitness, is_early) = (Fitness::Early, true);
                }
            }
        }
        ranked.sort_by_cached_key(|&(tier, id, _)| {
            (
                tier,
                self.ranking
                    .as_receiver(&latest.model, latest.total_size_bytes, id),
            )
        });
        let count = count.max(
            ranked
                .iter()
                .filter(|(tier, ..)| !tier.is_unused)
                .count()
                .min(MAX_PIN_USES),
        );
        let ranked = ranked
            .into_iter()
            .map(|(tier, id, node)| (tier, &node.about.labels, id));
        let chosen = BTreeSet::from_iter(spread(ranked.collect(), count).into_iter().cloned());
        let is_complete = chosen.len() == count && chosen.iter().all(|node| !state.is_draining(node));
        if chosen == pin.chosen && (is_complete || !(is_early || self.awaits_reconnects())) {
            return Choice::Stays;
        }
        if chosen == pin.chosen || self.awaits_reconnects() {
            return Choice::Undecided;
        }
        for node in chosen.difference(&pin.chosen) {
            self.ranking.assign(node, latest.total_size_bytes, 0);
        }
        Choice::Changes(chosen)
    }

    fn tier(&mut self, pin: &Pin, id: &NodeId, node: &Node, is_used: bool) -> Tier {
        let (state, latest, is_new) = (self.state, pin.latest(), !pin.chosen.contains(id));
        let content = &latest.content;
        let has_latest = state.is_staged(&content.model, id)
            || matches!(progress(state, pin, latest, id), Progress::Running(_));
        let fitness = if self.is_gone(node) {
            Fitness::Gone
        } else if state.is_draining(id) {
            Fitness::Draining
        } else if (!has_latest
            && (state.is_cordoned(id) || (is_new && !self.ranking.fits(id, content.total_size_bytes))))
            || [&pin.current]
                .into_iter()
                .chain(&pin.pending)
                .any(|version| self.fails_by_itself(pin, version, id))
        {
            Fitness::Unfit
        } else {
            Fitness::Fit
        };
        Tier {
            is_unused: !is_used || fitness > Fitness::Unfit,
            fitness,
            lacks_current: !matches!(progress(state, pin, &pin.current, id), Progress::Staged),
            is_new,
        }
    }

    /// Whether the version has failed on the node for a reason that another node would not have.
    fn fails_by_itself(&mut self, pin: &Pin, version: &PinVersion, node: &NodeId) -> bool {
        let state = self.state;
        let Progress::Failed {
            job,
            failures,
            retry_ms,
            ..
        } = progress(state, pin, version, node)
        else {
            return false;
        };
        // A target whose seed has failed gets the seed's error, but its placement does not fail.
        let placement = state
            .model_version(&version.content.model)
            .and_then(|model_version| model_version.placements.get(node));
        let code = state
            .cause(job, Some(node))
            .and_then(|cause| Code::parse(&cause.code));
        let is_of_disk = matches!(
            code,
            Some(
                Code::DiskError
                    | Code::DiskFull
                    | Code::DiskNotWritable
                    | Code::NotEnoughSpace
                    | Code::FinalFolderExists
            )
        );
        placement.is_some_and(|placement| placement.state == PlacementState::Failed)
            && (is_of_disk
                || (failures >= UNFIT_AFTER_FAILURES && state.job(job).is_some_and(|job| job.seeded)))
            && (pin.chosen.contains(node) || !self.has_passed(retry_ms.saturating_add(UNFIT_MS)))
            && !has_fault!(self, FailingChoicesStay)
    }

    /// Whether the node registered within the last grace period, and has copies from before that registration.
    fn has_just_returned(&mut self, id: &NodeId, node: &Node) -> bool {
        let state = self.state;
        let mut placements = state
            .models_on(id)
            .filter_map(|model| state.model_version(model)?.placements.get(id));
        placements.any(|placement| placement.authorised_ms < node.since_ms)
            && !self.has_passed(node.since_ms.saturating_add(self.memory.config.grace_ms))
    }

    /// Returns the leaving nodes whose links are no longer needed.
    fn release(
        &mut self,
        name: &str,
        pin: &'a Pin,
        selected: impl Iterator<Item = &'a NodeId>,
    ) -> BTreeSet<NodeId> {
        let (state, rollout) = (self.state, self.state.rollout(name));
        if rollout.leaving.is_empty() {
            return BTreeSet::new();
        }
        // `errors` has one entry for each selected node without a link: its error if it keeps failing, or else `None`.
        let (mut errors, mut linked) = (Vec::new(), 0);
        for (id, node) in selected.filter_map(|id| Some((id, state.node(id)?))) {
            let report = self.reports.ready(id);
            match progress(state, pin, &pin.current, id) {
                _ if self.is_gone(node) || state.is_draining(id) => {}
                Progress::Staged
                    if report.is_some_and(|report| report.policy_revision >= rollout.placed_revision) =>
                {
                    linked += 1
                }
                Progress::Staged => {
                    // Ask for a wake-up, because sessions do not wake the planner when they send a policy.
                    self.has_passed(self.now_ms + LINK_MS);
                    errors.push(None);
                }
                Progress::Running(_) => errors.push(None),
                _ if !state.admits(&pin.current.content.model, id) => {}
                Progress::Failed { failures, error, .. } if failures >= BLOCKED_AFTER_FAILURES => {
                    errors.push(Some(format!(
                        "node {id} is to take over pin {name}, and fails: {error}"
                    )));
                }
                Progress::Failed { .. } | Progress::Missing => errors.push(None),
            }
        }
        // Leaving nodes also keep their links while the pin has fewer nodes than it wants. A drain does not wait for
        // those missing nodes, only for the `awaited` ones.
        let wanted = match pin.settings.count {
            _ if linked == 0 => usize::MAX,
            Some(count) => count as usize,
            None => pin.settings.nodes.len(),
        };
        let (awaited, needed) = (errors.len(), errors.len().max(wanted.saturating_sub(linked)));
        let nodes = rollout
            .leaving
            .iter()
            .filter_map(|id| Some((id, state.node(id)?)));
        let mut staying = Vec::from_iter(nodes.filter(|(_, node)| !self.is_gone(node)));
        let lacks_current = |id| !state.is_staged(&pin.current.content.model, id);
        staying.sort_by_key(|&(id, node)| {
            (
                node.status != NodeStatus::Up,
                lacks_current(id),
                state.is_draining(id),
            )
        });
        staying.truncate(if has_fault!(self, LinksGoFirst) { 0 } else { needed });
        let blocked = errors
            .into_iter()
            .collect::<Option<Vec<_>>>()
            .and_then(|mut errors| errors.pop());
        let staying = staying.into_iter().map(|(id, _)| id);
        self.hand_over(
            pin,
            staying.clone().take(awaited),
            &blocked.map_or(Stage::Staging, Stage::Blocked),
        );
        let staying = BTreeSet::from_iter(staying);
        let spare = Vec::from_iter(rollout.leaving.iter().filter(|id| !staying.contains(id)));
        self.hand_over(pin, spare.iter().copied(), &Stage::Staging);
        if spare.is_empty() {
            self.memory.replaced_since_ms.remove(name);
            return BTreeSet::new();
        }
        let since_ms = *self
            .memory
            .replaced_since_ms
            .entry(name.to_owned())
            .or_insert(self.now_ms);
        if !self.has_passed(since_ms + LINK_MS) {
            return BTreeSet::new();
        }
        self.memory.replaced_since_ms.remove(name);
        spare.into_iter().take(MAX_AUTHORISE_NODES).cloned().collect()
    }
}
