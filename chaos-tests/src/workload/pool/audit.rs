//! Hashes the copies of every protected model, for [`crate::checks::last_copy`].

use super::{POLL, Pool};
use crate::{
    history::{ProtectedSeen, Record},
    model::tree,
};
use anyhow::Result;
use std::{collections::BTreeSet, time::Duration};
use tokio::{task::block_in_place, time::sleep};

const INTERVAL: Duration = Duration::from_secs(1);
/// The number of scans that must all miss a copy before it counts as lost. A scan reads one disk after the other, and
/// can miss a copy that is moving.
const SCANS: u32 = 3;

impl Pool {
    pub(super) async fn watch(&self) -> Result<()> {
        loop {
            sleep(INTERVAL).await;
            self.audit(None).await?;
            self.remove_retired().await?;
        }
    }

    pub(super) async fn audit(&self, drained: Option<&str>) -> Result<()> {
        let mut found = Vec::new();
        for model in self.protected().await? {
            let mut intact_on = self.scan(&model).await;
            for _ in 1..SCANS {
                if intact_on.iter().all(|node| Some(node.as_str()) == drained) {
                    intact_on = self.scan(&model).await;
                }
            }
            found.push(ProtectedSeen {
                at_us: self.history.now_us(),
                model,
                intact_on,
                drained: drained.map(Into::into),
            });
        }
        // Protection may have ended during the scans.
        let protected = self.protected().await?;
        for seen in found.into_iter().filter(|seen| protected.contains(&seen.model)) {
            self.history.record(Record::Protected(seen));
        }
        Ok(())
    }

    async fn protected(&self) -> Result<BTreeSet<String>> {
        let pinned = self.pinned().await?;
        let mut state = self.state.lock();
        let mut models = state.requested.clone();
        for version in pinned {
            let model = version.model_ref.model_id;
            if version.staged_nodes > 0 || state.staged.contains(&model) {
                state.staged.insert(model.clone());
                models.insert(model);
            }
        }
        Ok(&models - &state.excused)
    }

    /// The nodes with an intact copy. Waits while a fault has taken a disk away.
    async fn scan(&self, model: &str) -> BTreeSet<String> {
        let files = self.state.lock().models[model].files.clone();
        let disks = || {
            let nodes = self.state.lock().nodes.clone();
            Vec::from_iter(nodes.iter().map(|node| self.history.disk_trouble(node)))
        };
        loop {
            let before = disks();
            if !before.iter().any(|disk| disk.is_active()) {
                let is_intact =
                    |&client: &usize| tree(&self.copy(client, model)).is_ok_and(|copy| copy == files);
                let clients = (0..self.roots.len()).filter(is_intact);
                let nodes = block_in_place(|| clients.map(|client| self.node(client)).collect());
                if disks() == before {
                    return nodes;
                }
            }
            sleep(POLL).await;
        }
    }
}
