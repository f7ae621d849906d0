//! The pool's worker that acts as an operator. It stages models whose last copy must stay, and drains and replaces
//! nodes, one step at a time.

use super::{FILE, MODEL_BYTES, POLL, Pool};
use crate::{
    Cluster,
    history::{Disturbance, PoolOperation},
    workload::{Template, api::Outcome, churn::damage},
};
use anyhow::{Context, Result, ensure};
use mooncake_proto::api::{DrainProgress, JobStatus};
use rand::{RngExt, rngs::StdRng, seq::SliceRandom};
use reqwest::Method;
use serde_json::{Value, json};
use std::time::Duration;
use tokio::{sync::oneshot, time::sleep};

/// The most models staged by jobs that are kept at a time.
const REQUESTED: usize = 3;
const ATTEMPTS: u32 = 5;
/// The pause before a node leaves, which lets the pins fill the stores.
const PAUSE: Duration = Duration::from_secs(3);
/// The sizes to try for a model that fills a store, as multiples of an ordinary model. The first fits only if the store
/// has at most two pinned versions.
const FILLERS: [u64; 3] = [6, 5, 4];
/// The ways in which a node leaves: whether it is drained first, and how it is replaced. `None` means that it is
/// undrained.
const DEPARTURES: [(bool, Option<PoolOperation>); 6] = [
    (true, None),
    (true, None),
    (true, Some(PoolOperation::ReplaceDisk)),
    (true, Some(PoolOperation::ReplaceNode)),
    (false, Some(PoolOperation::ReplaceDisk)),
    (false, Some(PoolOperation::ReplaceNode)),
];

/// A requested node replacement, which [`Pool::replace_node`] carries out.
pub(super) struct Replacement {
    client: usize,
    new_id: bool,
    done: oneshot::Sender<()>,
}

impl Pool {
    pub(super) async fn operate(&self, mut rng: StdRng) -> Result<()> {
        let mut models = Vec::new();
        loop {
            let mut departures = DEPARTURES;
            departures.shuffle(&mut rng);
            for (drain, replacement) in departures {
                let mut clients = Vec::from_iter(self.members.clone());
                clients.shuffle(&mut rng);
                // Give the node that will leave the only intact copy of a new model. Another node may get a corrupt
                // copy.
                let copies = rng.random_range(1..=2);
                if models.len() == REQUESTED {
                    self.delete(models.remove(0)).await?;
                }
                models.push(self.stage(&clients[..copies]).await?);
                match rng.random_bool(0.5) {
                    true => self.fill(clients[0]).await?,
                    false => sleep(PAUSE).await,
                }
                // Without a drain, another node leaves, so that the new model stays protected.
                let client = if drain { clients[0] } else { clients[2] };
                if drain {
                    let node = self.node(client);
                    self.state.lock().draining = Some(node.clone());
                    while self.drain(&node).await?.is_some() {
                        sleep(POLL).await;
                    }
                }
                let Some(replacement) = replacement else {
                    self.undrain().await?;
                    continue;
                };
                let (done, replaced) = oneshot::channel();
                let new_id = replacement == PoolOperation::ReplaceNode;
                self.state.lock().replacement = Some(Replacement { client, new_id, done });
                replaced.await?;
            }
        }
    }

    /// Runs a job for a new model, and corrupts its copy on the second client, if there is one.
    async fn stage(&self, clients: &[usize]) -> Result<String> {
        let model = self.new_model("protected", MODEL_BYTES)?;
        if !self.distribute(&model, clients).await? {
            return Ok(model.id);
        }
        self.state.lock().requested.insert(model.id.clone());
        self.record(PoolOperation::Protect, &model.id);
        // Corrupt the second copy only while the first still exists. If a fault delayed the job's result, the first may
        // already have been evicted after a reread of the second, and the leader relies on such a recent reread.
        if let [first, twin] = *clients
            && self.copy(first, &model.id).exists()
            && damage(
                Disturbance::SilentCorruption,
                &self.copy(twin, &model.id),
                FILE,
                0,
            )
            .is_ok()
        {
            self.record(PoolOperation::Corrupt, &model.id);
        }
        Ok(model.id)
    }

    /// Stages and deletes the largest model that fits, so that the node offers even its newest copies for eviction.
    async fn fill(&self, client: usize) -> Result<()> {
        for size in FILLERS {
            let model = self.new_model("filler", size * MODEL_BYTES)?;
            self.state.lock().filler = Some(model.id.clone());
            let completed = self.distribute(&model, &[client]).await?;
            self.delete_filler().await?;
            if completed {
                self.record(PoolOperation::Fill, &model.id);
                break;
            }
        }
        Ok(())
    }

    async fn delete_filler(&self) -> Result<()> {
        let filler = self.state.lock().filler.clone();
        if let Some(model) = filler {
            self.delete(model).await?;
            self.state.lock().filler = None;
        }
        Ok(())
    }

    /// Runs a job, and returns whether it completed.
    async fn distribute(&self, model: &Template, clients: &[usize]) -> Result<bool> {
        let nodes: Vec<_> = clients.iter().map(|&client| self.node(client)).collect();
        let request = model.request(&model.id, &nodes[0], &nodes, ATTEMPTS);
        let job = self.scene.call("model-distribution/jobs", Some(&request)).await?;
        Ok(job.is_some() && self.scene.ended(&model.id).await?.status == JobStatus::Completed)
    }

    async fn delete(&self, model: String) -> Result<()> {
        self.state.lock().requested.remove(&model);
        while let Some(listed) = self.scene.listed(&model).await? {
            if !self.scene.delete(&listed, None).await? {
                sleep(POLL).await;
            }
        }
        Ok(())
    }

    /// Starts or polls a drain, and returns it while it is unfinished. A finished one is audited.
    async fn drain(&self, node: &str) -> Result<Option<DrainProgress>> {
        let path = format!("nodes/{node}/drain");
        let status = loop {
            match self
                .scene
                .attempt(Method::POST, &path, Some(&Value::Null))
                .await?
            {
                Outcome::Decided(status) => break status,
                Outcome::Unknown => self.state.lock().drains_in_doubt.insert(node.to_owned()),
            };
        };
        let status: DrainProgress =
            serde_json::from_value(status.with_context(|| format!("cannot drain {node}"))?)?;
        if !status.draining || !status.jobs.is_empty() || !status.only_copies.is_empty() {
            return Ok(Some(status));
        }
        self.audit(Some(node)).await?;
        self.record(PoolOperation::Drain, node);
        Ok(None)
    }

    async fn undrain(&self) -> Result<()> {
        let node = self.state.lock().draining.clone();
        if let Some(node) = node {
            let status = self
                .scene
                .call(&format!("nodes/{node}/undrain"), Some(&Value::Null))
                .await?;
            status.with_context(|| format!("cannot undrain {node}"))?;
            self.state.lock().draining = None;
        }
        Ok(())
    }

    /// Replaces the node that the operator wants replaced, if any. Call it while no fault is active.
    pub async fn replace_node(&self, cluster: &mut Cluster) -> Result<()> {
        let Some(Replacement { client, new_id, done }) = self.state.lock().replacement.take() else {
            return Ok(());
        };
        let old = self.node(client);
        if new_id {
            // Stop it cleanly, because an id that never returns would otherwise block its jobs for the whole grace
            // period.
            cluster.clients[client]
                .terminate(crate::cluster::READY_DEADLINE)
                .await?;
        }
        cluster.clients[client].kill();
        {
            let state = &mut *self.state.lock();
            if state.draining.take().is_none() {
                let lost = state
                    .models
                    .keys()
                    .filter(|model| self.copy(client, model).exists());
                state.excused.extend(lost.cloned());
            }
        }
        cluster.renew_client(client, new_id)?;
        if new_id {
            let mut state = self.state.lock();
            state.nodes.clone_from(&cluster.nodes);
            state.retired.insert(old.clone());
        }
        cluster.clients[client].start()?;
        // Ask the client itself, because the masters may still list the old process as up.
        cluster.wait_client_ready(client).await?;
        let operation = match new_id {
            true => PoolOperation::ReplaceNode,
            false => PoolOperation::ReplaceDisk,
        };
        self.record(operation, &old);
        let _ = done.send(());
        Ok(())
    }

    /// Tries to remove the ids of replaced nodes. Their disks are gone, so removal is forced.
    pub(super) async fn remove_retired(&self) -> Result<()> {
        let retired = self.state.lock().retired.clone();
        for node in retired {
            self.scene
                .send(Method::DELETE, &format!("nodes/{node}?force=true"), None)
                .await?;
            let nodes = self
                .scene
                .call("nodes", None)
                .await?
                .context("cannot list nodes")?;
            if !nodes["nodes"]
                .as_array()
                .into_iter()
                .flatten()
                .any(|other| other["node_id"] == json!(node))
            {
                self.state.lock().retired.remove(&node);
                self.record(PoolOperation::Remove, &node);
            }
        }
        Ok(())
    }

    pub(super) async fn settle_nodes(&self) -> Result<()> {
        self.delete_filler().await?;
        let draining = self.state.lock().draining.clone();
        let in_doubt = self.state.lock().drains_in_doubt.clone();
        for node in in_doubt {
            if draining.as_ref() != Some(&node) {
                self.scene
                    .call(&format!("nodes/{node}/undrain"), Some(&Value::Null))
                    .await?;
            }
        }
        if let Some(node) = draining {
            let unfinished = self.drain(&node).await?;
            ensure!(unfinished.is_none(), "a drain is unfinished: {unfinished:?}");
            self.undrain().await?;
        }
        self.remove_retired().await?;
        let retired = &self.state.lock().retired;
        ensure!(retired.is_empty(), "cannot remove the replaced nodes {retired:?}");
        Ok(())
    }
}
