//! Sets the cluster's identity, and raises fencing tokens above those of earlier masters after a restore, a recovery or
//! a rebuild.

use super::{Apply, stale};
use crate::{Fence, Reply, TaskKind};
use mooncake_proto::{api::PlacementState, ids::ModelRef};

/// The cap on an attempt number that a node reports. No real cluster reaches it, and it keeps a faulty node from
/// exhausting the fencing tokens or JSON's exact integers.
const MAX_ATTEMPT_FLOOR: u64 = 1 << 48;

impl Apply<'_> {
    pub(super) fn set_identity(&mut self, disk_ids: &[String]) -> Reply {
        let data = &mut self.state.data;
        if data.identity.is_empty() {
            data.identity = disk_ids.to_vec();
            data.policy_revision += 1;
        }
        Reply::Done
    }

    pub(super) fn raise_attempts(&mut self, floor: u64) -> Reply {
        let (data, floor) = (&mut self.state.data, floor.min(MAX_ATTEMPT_FLOOR));
        data.floor_attempt = data.floor_attempt.max(floor);
        let lower = data
            .models
            .iter()
            .filter(|(_, record)| record.version.attempts < floor);
        for model in Vec::from_iter(lower.map(|(model, _)| model.clone())) {
            self.model_version_mut(&model).attempts = floor;
        }
        Reply::Done
    }

    /// Gives running attempts fencing tokens of the new epoch, because nodes may have obeyed higher ones of the old epoch
    /// that the restored log lacks.
    pub(super) fn raise_recovery_epoch(&mut self, epoch: u64) -> Reply {
        if epoch <= self.state.data.recovery_epoch {
            return stale(format!(
                "the recovery epoch is {} already",
                self.state.data.recovery_epoch
            ));
        }
        self.state.data.recovery_epoch = epoch;
        if self.state.has_placement() {
            // Drop the backup's pending deletions, because a node may have been given the model again since. Any copy
            // that still exists is recorded when the node reports it.
            self.state.data.tombstones.clear();
            self.state.index.deleting_nodes.clear();
        }
        let models: Vec<ModelRef> = self.state.data.models.keys().cloned().collect();
        for model in models {
            let version = self.model_version_mut(&model);
            let mut renewed = Vec::new();
            for (node, placement) in &mut version.placements {
                if placement.state == PlacementState::Acquiring {
                    version.attempts += 1;
                    placement.fence = Fence {
                        recovery_epoch: epoch,
                        attempt: version.attempts,
                    };
                    renewed.push((node.clone(), placement.kind, version.attempts, placement.whole));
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
                    let job = &self.state.data.jobs[id].job;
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
