//! The branches and tags in a node's policy. Nodes with the same models share one set, which is never built on a
//! session's thread.

use crate::context::MasterContext;
use mooncake_proto::{
    MAX_SESSION_FRAME_BYTES,
    digest::{Algorithm, Digest},
    ids::{ModelRef, NodeId},
    names::Repository,
};
use mooncake_runtime::task::spawn_blocking;
use mooncake_state::State;
use prost::Message;
use std::{collections::VecDeque, sync::Arc};
use tokio::sync::Mutex;

/// The maximum size of one node's names in a frame. For names beyond it, the node uses its own order of versions.
const MAX_BYTES: usize = MAX_SESSION_FRAME_BYTES / 2;
/// The number of sets of models whose names are cached.
const MAX_RECENT: usize = 16;

pub(super) struct NodeNames {
    models: Vec<ModelRef>,
    pub(super) repositories: Vec<Repository>,
    pub(super) digest: Digest,
    /// The size that the names add to a policy.
    pub(super) size_bytes: usize,
}

/// The names that were built from one state, the latest first.
#[derive(Default)]
pub(super) struct RecentNames {
    state: Option<State>,
    names: VecDeque<Arc<NodeNames>>,
}

/// Leaves out the branches and tags that refer to an unconfirmed version of a frozen pin, so that nodes keep their own.
/// A pin is frozen while the version to link comes from a backup and has not been confirmed.
pub(super) fn withhold_unconfirmed(state: &State, repositories: &mut [Repository]) {
    let frozen = state.pins().filter(|(name, pin)| state.is_frozen(name, pin));
    for model in frozen.flat_map(|(name, _)| state.unconfirmed_versions(name)) {
        if let Some(repository) = repositories.iter_mut().find(|it| it.is_called(&model.model_id)) {
            repository.withdraw_names(model);
        }
    }
}

impl NodeNames {
    /// The current state, and the node's names in it. `None` if the runtime is shutting down.
    pub(super) async fn of(
        ctx: &MasterContext,
        recent: &Mutex<RecentNames>,
        node: &NodeId,
    ) -> Option<(State, Arc<Self>)> {
        let mut recent = recent.lock().await;
        let state = ctx.consensus.state().state;
        let earlier = recent.state.replace(state.clone());
        if !earlier.is_some_and(|earlier| earlier.has_same_names(&state)) {
            recent.names.clear();
        }
        let is_same = |names: &&Arc<Self>| names.models.iter().eq(state.models_on(node));
        if let Some(names) = recent.names.iter().find(is_same).cloned() {
            return Some((state, names));
        }
        let node = node.clone();
        let build = spawn_blocking(move || (Arc::new(Self::build(&state, &node)), state));
        let (names, state) = build.await.ok()?;
        recent.names.truncate(MAX_RECENT - 1);
        recent.names.push_front(names.clone());
        Some((state, names))
    }

    fn build(state: &State, node: &NodeId) -> Self {
        let (mut repositories, mut bytes) = (state.repositories_on(node), Vec::new());
        repositories.retain(|repository| {
            bytes.len() + repository.encoded_len() <= MAX_BYTES
                && repository.encode_length_delimited(&mut bytes).is_ok()
        });
        Self {
            models: state.models_on(node).cloned().collect(),
            size_bytes: bytes.len() + repositories.len(),
            repositories,
            digest: Algorithm::Blake3.digest(&bytes),
        }
    }
}
