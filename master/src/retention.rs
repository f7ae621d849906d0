//! The one rule that says what keeps a model version, and how the version is used.
//!
//! A version is kept by a pin, an unfinished job, a branch or tag, or use on a node. A node that is down keeps only its
//! own copy. Any other node that cannot report whether it uses its copy keeps the whole version.
//!
//! Nodes sample the use of their copies and report it with their inventory, so none of it enters the log.

pub(crate) mod prune;

use crate::caller::Access;
use mooncake_proto::{
    api::{Hold, HoldKind, PlacementState, VersionUsage},
    ids::{ModelRef, NodeId},
    pb::session as pb,
    time::rfc3339,
};
use mooncake_state::State;
use std::{cell::RefCell, collections::BTreeMap};

/// The maximum number of nodes that the description of a hold names.
const MAX_NAMED_NODES: usize = 3;

/// What a node last reported about its copy of a version.
pub(crate) type Reported<'a> = &'a dyn Fn(&ModelRef, &NodeId) -> Option<pb::Usage>;

/// Applies the rule to one state, for one caller.
pub(crate) struct Retention<'a> {
    state: &'a State,
    access: &'a Access,
    reported: Reported<'a>,
    now_ms: u64,
    /// The repository that was last asked about, and its branches and tags by commit.
    names: RefCell<(String, BTreeMap<String, Vec<String>>)>,
}

/// How one version is used, and what keeps it.
#[derive(Default)]
pub(crate) struct Standing<'a> {
    pub holds: Vec<Hold>,
    /// The number of nodes that have a staged copy and are not down.
    staged_nodes: u64,
    using: Vec<&'a NodeId>,
    /// The nodes that cannot say whether they use their copies.
    unknown: Vec<&'a NodeId>,
    last_use_ms: Option<u64>,
    requested_ms: Option<u64>,
    /// The time of the version's latest request or, without one, the time since which it has had a record and no job.
    known_ms: u64,
}

impl<'a> Retention<'a> {
    pub fn new(state: &'a State, access: &'a Access, reported: Reported<'a>, now_ms: u64) -> Self {
        Self {
            state,
            access,
            reported,
            now_ms,
            names: RefCell::default(),
        }
    }

    /// Whether the node's copy is in use and when it last was, as far as those are known.
    pub fn use_of(&self, model: &ModelRef, node: &NodeId) -> (Option<bool>, Option<u64>) {
        let usage = (self.reported)(model, node).unwrap_or_default();
        (usage.in_use, self.last_use_ms(usage))
    }

    fn last_use_ms(&self, usage: pb::Usage) -> Option<u64> {
        match usage.in_use {
            Some(true) => Some(self.now_ms),
            _ => Some(usage.last_use_ms.min(self.now_ms)).filter(|ms| *ms > 0),
        }
    }

    pub fn standing(&self, model: &ModelRef) -> Standing<'a> {
        let (state, mut linking) = (self.state, Vec::new());
        let requested_ms = state.requested_ms(model);
        let recorded_ms = state.model_version(model).and_then(|it| it.unwanted_since_ms);
        let mut standing = Standing {
            requested_ms,
            known_ms: requested_ms.or(recorded_ms).unwrap_or(self.now_ms),
            ..Standing::default()
        };
        for (node, placement) in state
            .model_version(model)
            .into_iter()
            .flat_map(|it| &it.placements)
        {
            if state.is_down(node) {
                continue;
            }
            let is_staged = placement.state == PlacementState::Staged;
            let usage = (self.reported)(model, node).unwrap_or_default();
            standing.staged_nodes += u64::from(is_staged);
            standing.last_use_ms = standing.last_use_ms.max(self.last_use_ms(usage));
            match usage.in_use {
                Some(true) => standing.using.push(node),
                None if is_staged => standing.unknown.push(node),
                _ => {}
            }
            linking.extend(usage.is_linked.then_some(node));
        }
        let pins = state.pins_of(model).map(|(name, _)| {
            let is_visible = self.access.sees_pin(state, name);
            let shown = if is_visible { name } else { "outside the scope" };
            Hold::new(HoldKind::Pin, format!("pin {shown}"))
        });
        standing.holds.extend(pins);
        // A link is a hold of its own only if no pin keeps the version, as on a node that lags behind its pin.
        linking.retain(|_| standing.holds.is_empty());
        let job = state.live_jobs_of(model).next();
        standing
            .holds
            .extend(job.map(|(id, _)| Hold::new(HoldKind::Job, format!("job {id}"))));
        standing.holds.extend(self.names_of(model));
        standing
            .holds
            .extend(on_nodes(HoldKind::InUse, "in use", &standing.using));
        standing
            .holds
            .extend(on_nodes(HoldKind::Link, "a pin's link", &linking));
        standing
            .holds
            .extend(on_nodes(HoldKind::UnknownUse, "unknown use", &standing.unknown));
        standing
    }

    fn names_of(&self, model: &ModelRef) -> Vec<Hold> {
        let ((id, commit), mut cached) = (self.state.commit_of(model), self.names.borrow_mut());
        if cached.0 != id {
            let (repository, mut by_commit) = (
                self.state.repository(&id).unwrap_or_default(),
                BTreeMap::<_, Vec<_>>::new(),
            );
            let is_visible = self.access.has_name(self.state, &id);
            for name in repository.names() {
                if let Some(revision) = repository.named(name, |_| false) {
                    let shown = if is_visible { name } else { "outside the scope" };
                    by_commit
                        .entry(revision.target.clone())
                        .or_default()
                        .push(format!("ref {shown}"));
                }
            }
            *cached = (id, by_commit);
        }
        let names = cached.1.get(&commit).into_iter().flatten();
        names.map(|name| Hold::new(HoldKind::Name, name)).collect()
    }
}

fn on_nodes(kind: HoldKind, what: &str, nodes: &[&NodeId]) -> Option<Hold> {
    let named = Vec::from_iter(nodes.iter().take(MAX_NAMED_NODES).map(|node| node.as_str())).join(", ");
    match nodes.len() {
        0 => None,
        1..=MAX_NAMED_NODES => Some(Hold::new(kind, format!("{what} on {named}"))),
        all => Some(Hold::new(
            kind,
            format!("{what} on {named} and {} more", all - MAX_NAMED_NODES),
        )),
    }
}

impl Standing<'_> {
    /// Whether it is known that no node has used the version, and nobody has asked for it, after this time.
    pub fn is_unused_since(&self, ms: u64) -> bool {
        let is_idle = self.unknown.is_empty() && self.using.is_empty();
        is_idle && self.last_use_ms.max(Some(self.known_ms)) <= Some(ms)
    }

    pub fn view(self) -> VersionUsage {
        let is_known = !self.using.is_empty() || self.unknown.is_empty();
        VersionUsage {
            staged_nodes: self.staged_nodes,
            nodes_in_use: is_known.then_some(self.using.len() as u64),
            last_used_at: self.last_use_ms.map(rfc3339),
            requested_at: self.requested_ms.map(rfc3339),
            kept_by: self.holds,
        }
    }
}
