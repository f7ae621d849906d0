//! Builds API responses from the state and from the reports that the leader keeps in memory.

use crate::{Pin, RefName, state::State, types::*};
use mooncake_proto::{
    MAX_ACQUISITIONS,
    api::*,
    catalog::MAIN,
    ids::{JobId, ModelRef, NodeId},
    names::{hub_commit, label, typed_name},
    time::rfc3339,
};
use std::collections::BTreeMap;

/// What nodes have reported to the leader, beyond the state. It is advisory. Followers use `()`, which reports nothing.
pub trait Live {
    /// The node's latest reported progress on the model.
    fn progress(&self, _model: &ModelRef, _node: &NodeId) -> Option<LiveProgress> {
        None
    }
    /// The transports over which the node's latest copy of the model came from its peers.
    fn transports(&self, _model: &ModelRef, _node: &NodeId) -> Vec<&'static str> {
        Vec::new()
    }
    /// The network traffic of this attempt, if the node fetched anything from peers.
    fn transfer(
        &self,
        _model: &ModelRef,
        _node: &NodeId,
        _attempt: u64,
    ) -> Option<mooncake_proto::api::Transfer> {
        None
    }
    /// The free bytes in the node's latest heartbeat.
    fn free_bytes(&self, _node: &NodeId) -> Option<u64> {
        None
    }
    /// The block transports that the node last reported.
    fn node_transports(&self, _node: &NodeId) -> Option<NodeTransports> {
        None
    }
    /// How many model versions the node fetches, if it is known to have a limit.
    fn transfers(&self, _state: &State, _node: &NodeId) -> Option<Transfers> {
        None
    }
}

impl Live for () {}

/// The transports over which a node can send and receive blocks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeTransports {
    /// As in [`NodeAbout::transports`](crate::types::NodeAbout::transports).
    pub names: Vec<String>,
    /// Why a transport that should be usable is not, each with its remedy.
    pub problems: Vec<String>,
}

/// A node's concurrent transfers, and its limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Transfers {
    /// The number of model versions that the node is fetching.
    pub running: usize,
    /// The most that the node fetches concurrently.
    pub most: usize,
}

impl Transfers {
    /// Whether another transfer would have to wait.
    pub fn is_full(&self) -> bool {
        self.running >= self.most
    }
}

/// One placement's live progress.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LiveProgress {
    /// The bytes that matched their digests.
    pub verified_bytes: u64,
    /// Objects all of whose blocks are verified.
    pub objects_done: u64,
    /// Recent rate of `verified_bytes`.
    pub bytes_per_second: u64,
    /// The node has reported activity on this task in its current session.
    pub running: bool,
}

impl State {
    /// A job's status, as the API returns it.
    pub fn job_snapshot(&self, id: &JobId, live: &dyn Live) -> Option<JobDetails> {
        let job = self.job(id)?;
        let placements: Vec<_> = job
            .nodes()
            .enumerate()
            .map(|(at, n)| placement_view(job, at, n, live))
            .collect();
        Some(JobDetails {
            job_id: id.clone(),
            status: job.status,
            progress: progress(job, live),
            placements,
            last_error: job.last_error.clone(),
            waiting_for: self.waits_for(job, live),
            model_ref: job.model.clone(),
            model_label: self.label(&job.model),
            cost: self.job_cost(id),
            priority: job.priority,
            seed_node_id: job.seed.clone(),
            target_nodes: job.targets.clone(),
            transitions: job.transitions.iter().map(|(s, at)| (*s, rfc3339(*at))).collect(),
            warnings: job.warnings.clone(),
            tasks: job
                .nodes()
                .enumerate()
                .filter_map(|(at, n)| task_view(job, at, n, live))
                .collect(),
            version: job.version,
            transfer: None,
            origin: JobOrigin::default(),
            waiting: Vec::new(),
        })
    }

    /// Describes what the job is waiting for. A node's limits on concurrent downloads and transfers apply across all
    /// jobs.
    fn waits_for(&self, job: &Job, live: &dyn Live) -> Option<String> {
        let version = self.model_version(&job.model).filter(|_| job.is_live())?;
        if let Some(node) = job.nodes().find(|node| self.is_deleting(&job.model, node)) {
            return Some(format!("node {node} is deleting its previous copy"));
        }
        if let Some((node, _)) = self.pending_checks(job).find(|(_, is_target)| *is_target) {
            return Some(format!("node {node} is checking its copy"));
        }
        if version.acquiring.is_none() && !self.is_available(version) {
            let running = self.downloads_on(&job.seed);
            if running >= MAX_ACQUISITIONS {
                return Some(format!(
                    "node {} works at {running} downloads, as many as a node does at once: this one begins when one of \
                     them ends",
                    job.seed
                ));
            }
            return self.waits_for_place(job, &job.seed, "the download", live);
        }
        let views = job.targets.iter().zip(&job.views);
        let mut begun_nowhere =
            views.filter(|(_, view)| view.state == PlacementState::Planned || view.is_lost());
        begun_nowhere.find_map(|(node, _)| self.waits_for_place(job, node, "the copy", live))
    }

    fn waits_for_place(&self, job: &Job, node: &NodeId, what: &str, live: &dyn Live) -> Option<String> {
        // A node keeps its slot between two attempts, so it does not wait for another.
        let full = live
            .transfers(self, node)
            .filter(|t| t.is_full() && !self.is_under_way(&job.model, node))?;
        let Transfers { running, most } = full;
        Some(format!(
            "node {node} fetches {running} model version{} (its --max-transfers is {most}): {what} there begins when there is \
             a place, jobs of a higher priority first, then older ones",
            if running == 1 { "" } else { "s" }
        ))
    }

    /// Why a job that has failed or was canceled cannot be retried, if it cannot.
    pub fn retry_obstacle(&self, job: &Job) -> Option<&'static str> {
        if !self.is_sealed(&job.model) && self.is_pushed(&job.model) {
            Some("its files have to be uploaded. Run `mooncakectl push` again")
        } else if self.model_version(&job.model).map(|known| known.generation) != Some(job.generation) {
            Some("its model was deleted, replaced or has expired. Create a new job")
        } else if self.blob(&job.sources).is_none() {
            Some("its source URLs are no longer stored. Create a new job")
        } else {
            None
        }
    }

    /// A job's entry in the job list.
    pub fn job_summary(&self, id: &JobId, live: &dyn Live) -> Option<JobEntry> {
        let job = self.job(id)?;
        Some(JobEntry {
            job_id: id.clone(),
            status: job.status,
            model_ref: job.model.clone(),
            model_label: self.label(&job.model),
            cost: self.job_cost(id),
            priority: job.priority,
            seed_node_id: job.seed.clone(),
            progress: progress(job, live),
            created_at: rfc3339(job.created_ms()),
            finished_at: job.finished_ms().map(rfc3339),
            last_error: job.last_error.clone(),
            origin: JobOrigin::default(),
            wait: None,
        })
    }

    /// A node, as the API returns it.
    pub fn node_view(&self, id: &NodeId, live: &dyn Live) -> Option<NodeEntry> {
        let node = self.node(id)?;
        let staged = self.models_on(id).filter(|m| {
            let placement = self.model_version(m).and_then(|a| a.placements.get(id));
            placement.is_some_and(|p| p.state == PlacementState::Staged && p.incarnation == node.incarnation)
        });
        let transports = live.node_transports(id).unwrap_or_else(|| NodeTransports {
            names: node.about.transports.clone(),
            problems: Vec::new(),
        });
        let cordoned = mooncake_proto::labels::is_cordoned(&node.about.labels);
        let is_locked_out = self.node_key(id).is_some_and(|key| self.is_revoked(&key));
        Some(NodeEntry {
            node_id: id.clone(),
            status: node.status,
            data_address: node.about.data_address.clone(),
            http_address: node.about.http_address.clone(),
            transports: transports.names,
            transport_problems: transports.problems,
            labels: node.about.labels.clone(),
            incarnation: node.incarnation,
            version: node.about.version.clone(),
            capacity_bytes: node.about.capacity_bytes,
            free_bytes: live.free_bytes(id).unwrap_or(node.about.free_bytes),
            staged_models: staged.count() as u64,
            max_transfers: live
                .transfers(self, id)
                .map(|t| u32::try_from(t.most).unwrap_or(u32::MAX)),
            since: rfc3339(node.since_ms),
            draining: self.is_draining(id),
            cordoned,
            summary: node.status.summary(self.is_draining(id), cordoned)
                + if is_locked_out { ",revoked" } else { "" },
            queued_bytes: None,
            unfinished_transfers: None,
        })
    }

    /// The response to `GET /api/v1/nodes`.
    pub fn node_list(&self, live: &dyn Live) -> NodeList {
        NodeList {
            nodes: self
                .data
                .nodes
                .keys()
                .filter_map(|id| self.node_view(id, live))
                .collect(),
        }
    }

    /// The version's display name. It includes the branch or tag by which a pin requested it, or else by which it was
    /// last requested.
    pub fn label(&self, model: &ModelRef) -> String {
        let name = match self.pins_of(model).next() {
            Some((pin, _)) => self.requested_name(pin, model),
            // Omit `main` for a source without branches, where it is a default that nobody has typed.
            None => self
                .last_requested_name(model)
                .filter(|name| *name != MAIN || hub_commit(model).is_some()),
        };
        label(model, name)
    }

    /// The branch or tag by which the pin requested the version.
    pub fn requested_name(&self, pin: &str, model: &ModelRef) -> Option<&str> {
        match self.pin_request(pin, model)?.0 {
            RefName::Named(name) => Some(name),
            RefName::Default => hub_commit(model).map(|_| MAIN),
            // A version that was requested as a commit moves no name, but its source may have been typed with one.
            RefName::Commit => typed_name(self.pin_source(pin, model)?, model),
        }
    }

    /// A model version, as the API returns it, but without its source and usage, which depend on the caller and the nodes.
    /// It has the placements on the nodes that `shows` accepts.
    pub fn model_view(&self, model: &ModelRef, shows: impl Fn(&NodeId) -> bool) -> Option<ModelView> {
        let version = self.model_version(model)?;
        let pins = Vec::from_iter(self.pins_of(model));
        Some(ModelView {
            model_ref: model.clone(),
            label: self.label(model),
            generation: version.generation,
            manifest_digest: version.manifest.to_string(),
            sealed: version.seal.is_some(),
            root: version.seal.map(|s| s.root.to_string()),
            digest_algorithm: version.algorithm.name().to_owned(),
            block_size_bytes: version.block_size_bytes,
            total_size_bytes: version.total_size_bytes,
            files: version.files,
            objects: version.objects,
            placements: version
                .placements
                .iter()
                .filter(|(node, _)| shows(node))
                .map(|(node, p)| self.copy_view(model, &pins, node, p))
                .collect(),
            created_at: self.data.models[model].created_ms.map(rfc3339),
            source: None,
            source_file: None,
            usage: VersionUsage::default(),
        })
    }

    /// A copy on a node that is down is shown as failed, as it is in a job. `pins` are those that have the model.
    fn copy_view(
        &self,
        model: &ModelRef,
        pins: &[(&String, &Pin)],
        id: &NodeId,
        placement: &Placement,
    ) -> ModelPlacementView {
        let is_in_job = self.live_job_for(model, id).is_some();
        let is_pinned = || pins.iter().any(|(name, pin)| self.keeps_on(name, pin, id));
        let mut view = ModelPlacementView {
            node_id: id.clone(),
            state: placement.state,
            local_path: placement.local_path.clone(),
            last_error: placement.last_error.clone(),
            in_use: None,
            last_used_at: None,
            stopped: !is_in_job
                && matches!(
                    placement.state,
                    PlacementState::Planned | PlacementState::Acquiring
                ),
            node_down: false,
            needed: is_in_job || (!placement.is_useless() && is_pinned()),
        };
        let down = self.node(id).filter(|node| node.status == NodeStatus::Down);
        if let Some(node) = down.filter(|_| placement.state == PlacementState::Staged) {
            (view.state, view.local_path, view.node_down) = (PlacementState::Failed, None, true);
            view.last_error = Some(format!(
                "the node has been down since {}. Its copy counts again if it returns",
                rfc3339(node.since_ms)
            ));
        }
        view
    }

    /// Model versions by name, starting after the cursor `after`, or with the first if there is no cursor.
    pub fn models_after(&self, after: Option<&ModelRef>) -> impl Iterator<Item = &ModelRef> {
        use std::ops::Bound::{Excluded, Unbounded};
        let start = after.map_or(Unbounded, Excluded);
        self.data
            .models
            .range::<_, ModelRef>((start, Unbounded))
            .map(|(model, _)| model)
    }
}

/// The reported progress of a view that can still change.
fn live_progress(job: &Job, at: usize, node: &NodeId, live: &dyn Live) -> Option<LiveProgress> {
    let view = &job.views[at];
    let running = job.is_live() && view.effective_state() == PlacementState::Acquiring;
    running.then(|| live.progress(&job.model, node)).flatten()
}

fn staged_bytes(job: &Job, at: usize, node: &NodeId, live: &dyn Live) -> u64 {
    let bytes = live_progress(job, at, node, live).map_or(0, |l| l.verified_bytes);
    job.views[at].staged_bytes.max(bytes).min(job.total_size_bytes)
}

fn placement_view(job: &Job, at: usize, node: &NodeId, live: &dyn Live) -> PlacementView {
    let view = &job.views[at];
    let mut transitions = BTreeMap::from([(PlacementState::Planned, rfc3339(view.planned_ms))]);
    if let Some(ms) = view.acquiring_ms {
        transitions.insert(PlacementState::Acquiring, rfc3339(ms));
    }
    if let Some(ms) = view.finished_ms {
        transitions.insert(view.state, rfc3339(ms));
    }
    PlacementView {
        node_id: node.clone(),
        state: view.state,
        local_path: view.local_path.clone(),
        staged_bytes: staged_bytes(job, at, node, live),
        checksum_verified: view.checksum_verified,
        last_error: view.last_error.clone(),
        requested: job.is_requested(at),
        attempt: view.attempt,
        failures: view.failures,
        transports: match view.state {
            PlacementState::Planned => Vec::new(),
            _ => live
                .transports(&job.model, node)
                .into_iter()
                .map(Into::into)
                .collect(),
        },
        transitions,
    }
}

fn progress(job: &Job, live: &dyn Live) -> Progress {
    let mut progress = Progress {
        bytes_total: job.total_size_bytes.saturating_mul(job.targets.len() as u64),
        placements_total: job.targets.len() as u64,
        ..Progress::default()
    };
    for (at, node) in job.targets.iter().enumerate() {
        let bytes = staged_bytes(job, at, node, live);
        progress.bytes_staged = progress.bytes_staged.saturating_add(bytes);
        progress.placements_staged += u64::from(job.views[at].state == PlacementState::Staged);
        // Nodes report these rates, so the sum saturates: an overflow must not crash a master.
        let rate = live_progress(job, at, node, live).map_or(0, |l| l.bytes_per_second);
        progress.bytes_per_second = progress.bytes_per_second.saturating_add(rate);
    }
    progress
}

fn task_view(job: &Job, at: usize, node: &NodeId, live: &dyn Live) -> Option<TaskView> {
    let view = &job.views[at];
    let kind = view.kind?;
    let seen = live_progress(job, at, node, live);
    let state = match view.effective_state() {
        PlacementState::Staged => TaskState::Succeeded,
        _ if kind == TaskKind::Acquire && view.acquired => TaskState::Succeeded,
        PlacementState::Failed => TaskState::Failed,
        _ if !job.is_live() => TaskState::Canceled,
        _ if seen.is_some_and(|l| l.running) => TaskState::Running,
        _ => TaskState::Pending,
    };
    let objects_done = match state {
        TaskState::Succeeded => job.objects,
        _ => seen.map_or(0, |l| l.objects_done).min(job.objects),
    };
    Some(TaskView {
        kind: match kind {
            TaskKind::Acquire => TaskType::ModelDownload,
            TaskKind::Replicate => TaskType::Copy,
        },
        node_id: node.clone(),
        state,
        objects_done,
        objects_total: job.objects,
    })
}
