//! Starts a recovery epoch, after a restore or the loss of a quorum.

use super::{Apply, stale};
use crate::{Fence, Reply, TaskKind};
use mooncake_proto::{api::PlacementState, ids::ModelRef};

impl Apply<'_> {
    /// Running attempts get fences of the new epoch: nodes may have obeyed higher ones of the old epoch that the
    /// restored log does not know.
    pub(super) fn raise_recovery_epoch(&mut self, epoch: u64) -> Reply {
        if epoch <= self.state.data.recovery_epoch {
            return stale(format!(
                "the recovery epoch is {} already",
                self.state.data.recovery_epoch
            ));
        }
        self.state.data.recovery_epoch = epoch;
        if self.state.has_placement() {
            // The node may have been given the model again since. A copy that is still there gets recorded.
            self.state.data.lifecycle.tombstones.clear();
        }
        let models: Vec<ModelRef> = self.state.data.artifacts.keys().cloned().collect();
        for model in models {
            let artifact = self.artifact_mut(&model);
            let mut renewed = Vec::new();
            for (node, placement) in &mut artifact.placements {
                if placement.state == PlacementState::Acquiring {
                    artifact.attempts += 1;
                    placement.fence = Fence {
                        recovery_epoch: epoch,
                        attempt: artifact.attempts,
                    };
                    renewed.push((node.clone(), placement.kind, artifact.attempts, placement.whole));
                }
            }
            let jobs = if renewed.is_empty() {
                Vec::new()
            } else {
                self.live_jobs(&model)
            };
            for (node, kind, attempt, whole) in renewed {
                for id in &jobs {
                    self.begin_view(id, &node, attempt, kind);
                    let job = &self.state.data.jobs[id];
                    if let Some(at) = job
                        .position(&node)
                        .filter(|at| whole && !job.views[*at].is_finished())
                    {
                        self.job_mut(id).views[at].acquired = kind == TaskKind::Acquire;
                    }
                }
            }
        }
        Reply::Done
    }
}
