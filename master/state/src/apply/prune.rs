//! Removes jobs, models, blobs and nodes that have exceeded their retention limits.

use super::Apply;
use crate::{Node, PastJob, Reply, State};
use mooncake_proto::{api::NodeStatus, digest::Digest, ids::NodeId};

/// Whether a time to live has expired. Zero counts as 1 ms, or a repeated prune would remove what the first one released.
fn is_over(since_ms: u64, ttl_ms: u64, now_ms: u64) -> bool {
    since_ms.saturating_add(ttl_ms.max(1)) <= now_ms
}

fn is_forgotten(state: &State, id: &NodeId, node: &Node, now_ms: u64) -> bool {
    node.status == NodeStatus::Down
        && is_over(node.since_ms, state.limits().down_node_ttl_ms, now_ms)
        && !state.index.live_by_node.contains_key(id)
        && (state.has_placement() || !state.tombstones().any(|(node, ..)| node == id))
}

impl State {
    /// Whether pruning would remove something.
    pub fn prune_due(&self, now_ms: u64) -> bool {
        let limits = self.limits();
        let index = &self.index;
        index.terminal.len() as u64 > limits.max_terminal_jobs
            || index.past.len() as u64 > limits.max_ids
            || index
                .terminal
                .get_min()
                .is_some_and(|(at, _)| is_over(*at, limits.job_ttl_ms, now_ms))
            || index
                .past
                .get_min()
                .is_some_and(|(at, _)| is_over(*at, limits.id_ttl_ms, now_ms))
            || index
                .unwanted
                .get_min()
                .is_some_and(|(at, _)| is_over(*at, limits.unsealed_ttl_ms, now_ms))
            || self
                .unreferenced_blobs()
                .any(|(_, blob)| is_over(blob.since_ms, limits.blob_ttl_ms, now_ms))
            || self.excess_blob_bytes() > 0
            || self
                .nodes()
                .any(|(id, node)| is_forgotten(self, id, node, now_ms))
    }
}

impl Apply<'_> {
    pub(super) fn prune(&mut self) -> Reply {
        let (now, limits) = (self.now, self.state.data.limits);
        let state = &mut *self.state;

        while let Some((at, id)) = state.index.terminal.get_min().cloned() {
            let too_many = state.index.terminal.len() as u64 > limits.max_terminal_jobs;
            if !too_many && !is_over(at, limits.job_ttl_ms, now) {
                break;
            }
            state.index.terminal.remove_min();
            let record = state.data.jobs.remove(&id).expect("an indexed job exists");
            state.index.remove_job(&id, &record.job);
            state.index.past.insert((at, id.clone()));
            state.data.past_jobs.insert(
                id,
                PastJob {
                    request_digest: record.job.request_digest,
                    finished_ms: at,
                },
            );
        }

        while let Some((at, id)) = state.index.past.get_min().cloned() {
            let too_many = state.index.past.len() as u64 > limits.max_ids;
            if !too_many && !is_over(at, limits.id_ttl_ms, now) {
                break;
            }
            state.index.past.remove_min();
            state.data.past_jobs.remove(&id);
        }

        while let Some((at, model)) = self.state.index.unwanted.get_min().cloned() {
            if !is_over(at, limits.unsealed_ttl_ms, now) {
                break;
            }

            self.forget_model(&model);
        }

        let state = &mut *self.state;
        let unreferenced = state.unreferenced_blobs();
        let over = unreferenced.filter(|(_, blob)| is_over(blob.since_ms, limits.blob_ttl_ms, now));
        let over: Vec<Digest> = over.map(|(digest, _)| *digest).collect();
        over.iter().for_each(|digest| state.remove_blob(digest));
        self.remove_excess_blobs(None);

        let state = &mut *self.state;
        let forgotten = state
            .nodes()
            .filter(|(id, node)| is_forgotten(state, id, node, now));
        let forgotten: Vec<NodeId> = forgotten.map(|(id, _)| id.clone()).collect();
        for id in forgotten {
            self.forget_node(&id);
        }
        Reply::Done
    }
}
