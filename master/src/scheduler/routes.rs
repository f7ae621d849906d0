//! What the leader knows of the network between nodes, and which targets are cut off from a model.

use super::observed::{HeldState, Observed};
use mooncake_proto::ids::{ModelRef, NodeId};
use mooncake_state::TaskKind;
use std::collections::{BTreeMap, BTreeSet};

/// Whether other nodes can connect to a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Inbound {
    /// Another node has connected, or there is no node that could be asked to try.
    #[default]
    Open,
    /// The first connection attempts are running.
    Probing,
    /// The connection attempts take so long that a firewall is probably dropping them.
    Silent,
    /// Every attempt failed.
    Closed,
}

/// The connection problems of one replication, and their remedy. The record lasts for one attempt.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Route {
    /// The peers that the node reports as unreachable.
    pub unreachable: BTreeSet<NodeId>,
    /// A supplier that the node does reach. It is listed in addition to the node's neighbors.
    pub extra_peer: Option<NodeId>,
    /// Why no download can replace the missing connections.
    pub obstacle: Option<Obstacle>,
}

/// Why a target that reaches no supplier gets no download in its own network.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Obstacle {
    Pushed,
    NoSource,
    SourceChanged,
    NoReader,
}

impl Obstacle {
    /// The cause and the remedy, to be followed by the node's own connection error.
    pub fn explanation(self) -> &'static str {
        macro_rules! text {
            ($why:literal) => {
                concat!("it reaches no node that has the model, and ", $why, ": ")
            };
        }
        match self {
            Self::Pushed => {
                text!("a pushed version has no source to download from. Open a route to such a node")
            }
            Self::NoSource => {
                text!("the job has no source. Open a route to such a node, or name the model's source")
            }
            Self::SourceChanged => {
                text!("the source now has other content. Open a route to such a node, or restore the source")
            }
            Self::NoReader => {
                text!(
                    "no node that it reaches can read the source. Give one of them access, or open a route to such a node"
                )
            }
        }
    }
}

impl Observed {
    /// By model: the targets from which no chain of connections leads to a node that has or downloads it. A model is
    /// left out if no connected node has or downloads it, because its seed downloads it again if its holders do not
    /// return.
    pub(crate) fn isolated_targets(&self) -> BTreeMap<ModelRef, BTreeSet<NodeId>> {
        let routes = self.sessions.values().flat_map(|session| session.routes.keys());
        let isolated = BTreeSet::from_iter(routes)
            .into_iter()
            .map(|model| (model.clone(), self.isolated_from(model)));
        isolated.filter(|(_, targets)| !targets.is_empty()).collect()
    }

    fn isolated_from(&self, model: &ModelRef) -> BTreeSet<NodeId> {
        let (mut suppliers, mut isolated) = (Vec::new(), BTreeSet::new());
        let mut receivers = BTreeMap::<_, Vec<_>>::new();
        for (id, session) in &self.sessions {
            let is_whole = session
                .holdings
                .get(model)
                .is_some_and(|held| held.state >= HeldState::Whole);
            let task = session.sent.get(model).filter(|sent| sent.running.is_some());
            if is_whole || task.is_some_and(|sent| sent.running == Some(TaskKind::Acquire)) {
                suppliers.push(id);
            } else if let Some(sent) = task {
                isolated.insert(id);
                let route = session.routes.get(model);
                for peer in &sent.peers {
                    if route.is_none_or(|route| !route.unreachable.contains(&peer.node)) {
                        receivers.entry(&peer.node).or_default().push(id);
                    }
                }
            }
        }
        if suppliers.is_empty() {
            return BTreeSet::new();
        }
        while let Some(supplier) = suppliers.pop() {
            let supplied = receivers.remove(supplier).into_iter().flatten();
            suppliers.extend(supplied.filter(|id| isolated.remove(id)));
        }
        isolated.into_iter().cloned().collect()
    }
}
