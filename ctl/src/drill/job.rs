//! The job that is in flight across each fault. It is created through `POST /api/v1/model-distribution/jobs`.
//!
//! By default the drill is itself the source: it uploads one file before the fault, and the other once a new leader is
//! known. So the job cannot end early, however small it is.

use crate::{
    api::Api,
    error::Failure,
    manifest,
    options::{FilterArgs, Globals, ModelArgs, parse_node},
    output::{bytes, waiting},
    push::{Files, Uploader},
};
use mooncake_proto::{
    MAX_ACQUISITIONS,
    api::{
        DRILL_MODEL_ID, DeleteModel, JobDetails, JobPreview, JobStatus, ManifestJob, ManifestSpec, NodeEntry,
        NodeStatus, ProblemCode, PushRequest, SourceJob,
    },
    ids::{JobId, NodeId},
    labels::Location,
};
use mooncake_runtime::task::spawn_blocking;
use std::{
    cell::Cell,
    future::pending,
    sync::Arc,
    time::{Duration, Instant},
};
use tempfile::TempDir;
use tokio::time::sleep;

const FILES: [&str; 2] = ["before.bin", "during.bin"];
const FILE_BYTES: usize = 4 << 20;
/// The free space that a node needs in addition to the drill's model. With less, it might evict another model.
const SPARE_BYTES: u64 = 64 << 20;
/// The most nodes that the drill picks in addition to the seed.
const MAX_PEERS: usize = 2;
/// The most nodes that the drill offers the leader as seeds.
const MAX_SEED_CANDIDATES: usize = 500;
const POLL: Duration = Duration::from_millis(100);
const NAME_A_SOURCE: &str = "name a source that the nodes may read with --source";

#[derive(Debug, clap::Args)]
#[command(next_help_heading = "The job")]
pub(super) struct JobArgs {
    /// Distribute this source, which must take long enough to span the fault [default: 8 MiB that the drill uploads to a node with push://]
    #[arg(long, value_parser = parse_source)]
    source: Option<String>,
    /// The job's nodes [default: the seed, and one or two of its nearest nodes]
    #[arg(long, value_name = "NODE,...", value_delimiter = ',', value_parser = parse_node)]
    to: Vec<NodeId>,
    /// Create no job. The verdict is then INCOMPLETE, with exit code 0
    #[arg(long, conflicts_with_all = ["source", "to"])]
    pub(super) no_push: bool,
}

/// Turns `--source` into a URL. A path must be valid on the nodes too.
fn parse_source(text: &str) -> std::io::Result<String> {
    match text.contains("://") {
        true => Ok(text.into()),
        false => Ok(std::path::absolute(text)?.to_string_lossy().into()),
    }
}

/// Writes a model that no node has yet and that does not compress, and returns its directory and manifest.
fn write_model(name: &ModelArgs) -> Result<(TempDir, ManifestSpec), Failure> {
    let dir = tempfile::tempdir().map_err(Failure::usage)?;
    let mut content = vec![0; FILE_BYTES];
    for file in FILES {
        aws_lc_rs::rand::fill(&mut content).map_err(Failure::usage)?;
        std::fs::write(dir.path().join(file), &content).map_err(Failure::usage)?;
    }
    let manifest = manifest::create(dir.path(), name, &FilterArgs::default())?;
    Ok((dir, manifest))
}

/// Creates and removes the drill's jobs.
pub(super) struct Jobs<'a> {
    cli: &'a Globals,
    api: &'a Api,
    args: &'a JobArgs,
    has_created: Cell<bool>,
}

pub(super) struct Job<'a> {
    api: &'a Api,
    plan: Plan,
    pub(super) created: JobDetails,
}

/// What a job is created from.
struct Plan {
    request: Request,
    size_bytes: u64,
    upload: Option<(Arc<Uploader>, TempDir)>,
}

enum Request {
    Manifest(Box<ManifestJob>),
    Source(Box<SourceJob>),
}

impl Request {
    async fn send(&self, api: &Api) -> Result<JobDetails, Failure> {
        Ok(match self {
            Self::Manifest(request) => api.create_manifest_job(request).await?,
            Self::Source(request) => api.create_source_job(request).await?,
        })
    }
}

impl<'a> Jobs<'a> {
    pub(super) fn new(cli: &'a Globals, api: &'a Api, args: &'a JobArgs) -> Self {
        let has_created = Cell::new(false);
        Self {
            cli,
            api,
            args,
            has_created,
        }
    }

    /// Refuses a mistyped `--source` or `--to`, before the drill causes an election.
    pub(super) async fn check_arguments(&self) -> Result<(), Failure> {
        if self.args.source.is_some() || !self.args.to.is_empty() {
            self.plan().await?;
        }
        Ok(())
    }

    /// Creates the round's job. An error says why no job can run, and how to allow one.
    pub(super) async fn create(&self) -> Result<Job<'a>, String> {
        if self.args.no_push {
            return Err("run the drill without --no-push".into());
        }
        self.submit().await.map_err(|error| match error {
            Failure::Refused(problem) if self.args.source.is_none() => match problem.code {
                ProblemCode::NoMatchingNodes => {
                    format!("no node in service accepts pushes. Put one in service that has push:// in its allow_source, or {NAME_A_SOURCE}")
                }
                _ => format!("the masters refused the upload: {}. Correct that, or {NAME_A_SOURCE}", problem.detail),
            },
            error => error.to_string(),
        })
    }

    async fn submit(&self) -> Result<Job<'a>, Failure> {
        let plan = self.plan().await?;
        self.has_created.set(true);
        Ok(Job {
            api: self.api,
            created: plan.request.send(self.api).await?,
            plan,
        })
    }

    async fn plan(&self) -> Result<Plan, Failure> {
        // A unique format gives each round its own version. The revision cannot do that, because a hub source
        // determines it.
        let unique = uuid::Uuid::new_v4();
        let name = ModelArgs {
            model_id: Some(DRILL_MODEL_ID.into()),
            format: Some(format!("drill-{:.8}", unique.to_string())),
            ..ModelArgs::default()
        };
        let id = format!("{}{unique}", mooncake_proto::api::DRILL_JOB_PREFIX);
        match &self.args.source {
            Some(source) => self.plan_download(id, &name, source).await,
            None => self.plan_upload(id, &name).await,
        }
    }

    async fn plan_download(&self, id: String, name: &ModelArgs, source: &str) -> Result<Plan, Failure> {
        let mut request = SourceJob::default();
        (request.source, request.model, request.dry_run) = (source.into(), name.name(), true);
        // The size is not known yet, but the leader prefers a seed that has space for it.
        request.target_nodes = self.seed_candidates(0).await?;
        request.count = request.target_nodes.is_none().then_some(1);
        let preview = self.api.create_source_job(&request).await?;
        (request.job_id, request.count, request.dry_run) = (Some(id), None, false);
        (request.seed_node_id, request.target_nodes) = self.nodes(&preview).await?;
        Ok(Plan {
            request: Request::Source(request.into()),
            size_bytes: preview.total_size_bytes,
            upload: None,
        })
    }

    async fn plan_upload(&self, id: String, name: &ModelArgs) -> Result<Plan, Failure> {
        // The drill's requests run on this thread, and a pause of theirs would count against the cluster.
        let name = name.clone();
        let written = spawn_blocking(move || write_model(&name)).await;
        let (dir, manifest) = written.map_err(Failure::usage)??;
        let mut push = PushRequest::default();
        let size_bytes = (FILES.len() * FILE_BYTES) as u64;
        (push.target_nodes, push.dry_run) = (self.seed_candidates(size_bytes).await?, true);
        push.manifest = manifest;
        push.count = push.target_nodes.is_none().then_some(1);
        let files = Files::take(&mut push.manifest);
        let preview: JobPreview = self.api.create_push(&push).await?;
        let uploader = Uploader::new(self.cli, files, None, preview.total_size_bytes)?;
        uploader.withhold(Some(FILES[1]));

        let mut request = ManifestJob::default();
        (request.job_id, request.model) = (Some(id), Some(manifest::model_of(&push.manifest)));
        (request.seed_node_id, request.target_nodes) = self.nodes(&preview).await?;
        request.manifest = Some(push.manifest);
        Ok(Plan {
            request: Request::Manifest(request.into()),
            size_bytes: preview.total_size_bytes,
            upload: Some((uploader.into(), dir)),
        })
    }

    /// Returns the targets for the dry run, among which the leader prefers to pick the seed. They are the nodes of
    /// `--to`, or else those that could start a transfer now.
    async fn seed_candidates(&self, size_bytes: u64) -> Result<Option<Vec<String>>, Failure> {
        let mut candidates = self.args.to.clone();
        if candidates.is_empty() {
            let nodes = self.api.nodes().await?.nodes.into_iter();
            let ready = nodes
                .filter(|node| is_in_service(node) && has_space(node, size_bytes) && has_free_slot(node));
            candidates.extend(ready.map(|node| node.node_id).take(MAX_SEED_CANDIDATES));
        }
        Ok((!candidates.is_empty()).then(|| candidates.iter().map(NodeId::to_string).collect()))
    }

    /// Chooses the seed and the targets of the job's request.
    async fn nodes(&self, preview: &JobPreview) -> Result<(Option<String>, Option<Vec<String>>), Failure> {
        let (nodes, seed) = (self.api.nodes().await?.nodes, &preview.seed_node_id);
        let targets =
            pick_nodes(&nodes, seed, &self.args.to, preview.total_size_bytes).map_err(Failure::usage)?;
        Ok((
            Some(seed.to_string()),
            Some(targets.iter().map(NodeId::to_string).collect()),
        ))
    }

    /// Cancels the model's jobs and deletes its versions, including those of a drill that was killed.
    pub(super) async fn remove(&self) -> Result<(), Failure> {
        if !self.has_created.get() {
            return Ok(());
        }
        for entry in self.api.unfinished_jobs(None).await? {
            if entry.model_ref.model_id == DRILL_MODEL_ID
                && let Err(error) = self.api.cancel_job(&entry.job_id).await
                && !error.is(ProblemCode::JobTerminal)
            {
                return Err(error.into());
            }
        }
        for model in self.api.models(Some(DRILL_MODEL_ID)).await?.models {
            let request = DeleteModel {
                model: model.model_ref,
                all: true,
                nodes: Vec::new(),
                generation: None,
                dry_run: false,
            };
            match self.api.delete_model(&request).await {
                Err(error) if !error.is(ProblemCode::ModelNotFound) => return Err(error.into()),
                _ => {}
            }
        }
        Ok(())
    }
}

fn is_in_service(node: &NodeEntry) -> bool {
    node.status == NodeStatus::Up && !node.draining && !node.cordoned
}

/// Whether the node can take the model without evicting another.
fn has_space(node: &NodeEntry, size_bytes: u64) -> bool {
    node.free_bytes.saturating_sub(node.queued_bytes.unwrap_or(0)) >= size_bytes.saturating_add(SPARE_BYTES)
}

/// Whether the node would start another transfer immediately, even if all of its present ones are downloads.
fn has_free_slot(node: &NodeEntry) -> bool {
    let transfers = node.unfinished_transfers.unwrap_or(0);
    (transfers as usize) < MAX_ACQUISITIONS && node.max_transfers.is_none_or(|max| transfers < max)
}

/// The `named` nodes, or else the seed and those that are likeliest to share its network: the nearest by their labels, and then
/// by their addresses. Nodes with a free slot come before all others. Fails if one of them might have to evict a model.
fn pick_nodes(
    nodes: &[NodeEntry],
    seed: &NodeId,
    named: &[NodeId],
    size_bytes: u64,
) -> Result<Vec<NodeId>, String> {
    let needed = size_bytes.saturating_add(SPARE_BYTES);
    let is_involved = |node: &&NodeEntry| node.node_id == *seed || named.contains(&node.node_id);
    if let Some(full) = nodes
        .iter()
        .filter(is_involved)
        .find(|node| !has_space(node, size_bytes))
    {
        let (node, needed) = (&full.node_id, bytes(needed));
        return Err(format!(
            "node {node} has less than {needed} free, and might evict a model. Name other nodes with --to"
        ));
    }
    let others = nodes
        .iter()
        .filter(|node| node.node_id != *seed && is_in_service(node));
    let picked = match nodes.iter().find(|node| node.node_id == *seed) {
        Some(seed) if named.is_empty() => {
            let peers = others.clone().filter(|node| has_space(node, size_bytes));
            let rank = |node: &NodeEntry| (!has_free_slot(node), distance(node, seed));
            let best = peers.clone().map(rank).min();
            let nearest = peers.filter(|node| Some(rank(node)) == best).take(MAX_PEERS);
            Vec::from_iter([seed].into_iter().chain(nearest).map(|node| node.node_id.clone()))
        }
        _ => named.into(),
    };
    // Without a second target, the leader would choose a node for the second copy itself, even a full one.
    if picked.iter().all(|node| node == seed) && others.count() > 0 {
        return Err(format!(
            "the job needs a node besides {seed} that has {} free. Name one with --to",
            bytes(needed)
        ));
    }
    Ok(picked)
}

/// Returns a sort key for how far a node is from the seed: by their labels, and then by the common prefix of their
/// addresses.
fn distance(node: &NodeEntry, seed: &NodeEntry) -> impl Ord + use<> {
    let addresses = node.data_address.bytes().zip(seed.data_address.bytes());
    let shared = addresses.take_while(|(a, b)| a == b).count();
    let by_labels = Location::of(&node.labels).distance(&Location::of(&seed.labels));
    (by_labels, std::cmp::Reverse(shared))
}

impl Job<'_> {
    pub(super) fn id(&self) -> &JobId {
        &self.created.job_id
    }

    pub(super) fn size_bytes(&self) -> u64 {
        self.plan.size_bytes
    }

    /// Uploads the files that are not withheld, for as long as this future is polled.
    pub(super) async fn feed(&self) -> ! {
        let Some((uploader, _)) = &self.plan.upload else {
            pending().await
        };
        let find_seed = async {
            loop {
                if let Ok(status) = self.api.push_status(self.id()).await {
                    uploader.send_to(status.upload_url, status.upload_authorities);
                }
                sleep(POLL).await;
            }
        };
        tokio::select! {
            never = find_seed => never,
            failure = uploader.run() => {
                uploader.note(&failure.to_string());
                pending().await
            }
        }
    }

    /// Waits until the seed has the first file of an upload, or has begun to download. The error says why it has not.
    pub(super) async fn until_in_flight(&self, limit: Duration) -> Result<(), String> {
        let (began, uploader) = (
            Instant::now(),
            self.plan.upload.as_ref().map(|(uploader, _)| uploader),
        );
        loop {
            let job = self.api.job(self.id()).await.map_err(|error| error.to_string())?;
            if let Some(error) = &job.last_error {
                return Err(format!(
                    "the job fails even without a fault: {error}. Name another source with --source"
                ));
            }
            let is_in_flight = match uploader {
                Some(uploader) => uploader.sent_bytes() >= FILE_BYTES as u64,
                None => job.status != JobStatus::Planned,
            };
            if is_in_flight {
                return Ok(());
            }
            let (seed, is_late) = (&job.seed_node_id, began.elapsed() > limit);
            // An upload starts only once the seed has a slot, so until then the network is not to blame.
            if uploader.is_some_and(|it| it.is_out_of_reach() || (is_late && it.is_unanswered())) {
                return Err(format!(
                    "this machine cannot upload to node {seed}. Open that node's HTTP port to it, or name a source with --source"
                ));
            }
            if is_late {
                let wait = job.waiting.iter().find(|wait| wait.node_id == *seed);
                let why = wait.map_or_else(|| format!("node {seed} gives no reason"), waiting::describe);
                return Err(format!(
                    "the job has not started within {} s: {why}. Try again later, or name other nodes with --to",
                    limit.as_secs()
                ));
            }
            sleep(POLL).await;
        }
    }

    /// Releases the withheld file, so that the job can finish.
    pub(super) fn release(&self) {
        self.plan
            .upload
            .iter()
            .for_each(|(uploader, _)| uploader.withhold(None));
    }

    /// Sends the create request again, like a caller that has lost the response.
    pub(super) async fn retry(&self) -> Result<JobDetails, String> {
        self.plan
            .request
            .send(self.api)
            .await
            .map_err(|error| error.to_string())
    }
}

impl Drop for Job<'_> {
    fn drop(&mut self) {
        self.plan.upload.iter().for_each(|(uploader, _)| uploader.pause());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn drill_picks_the_nodes_nearest_to_the_seed_that_have_space() {
        let node = |(address, zone, free_mib): (&str, &str, u64)| {
            let node = json!({
                "node_id": address, "status": "up", "data_address": address, "http_address": "", "transports": [],
                "labels": {"zone": zone}, "incarnation": 1, "version": "", "capacity_bytes": 0, "free_bytes": free_mib << 20,
                "staged_models": 0, "since": "",
            });
            serde_json::from_value::<NodeEntry>(node).unwrap()
        };
        let nodes = [
            ("10.1.0.1:1", "a", 100),
            ("10.1.0.2:1", "b", 100),
            ("10.1.0.3:1", "a", 65),
            ("10.1.0.4:1", "a", 100),
            ("10.2.0.1:1", "a", 100),
        ];
        let (nodes, id) = (nodes.map(node), |text: &str| NodeId(text.into()));
        let pick = |named: &[NodeId]| pick_nodes(&nodes, &id("10.1.0.1:1"), named, 8 << 20);
        assert_eq!(pick(&[]), Ok(vec![id("10.1.0.1:1"), id("10.1.0.4:1")]));
        assert_eq!(pick(&[id("10.2.0.1:1")]), Ok(vec![id("10.2.0.1:1")]));
        assert!(pick(&[id("10.1.0.3:1")]).unwrap_err().contains("might evict"));
        assert!(
            pick(&[id("10.1.0.1:1")])
                .unwrap_err()
                .contains("needs a node beside")
        );
        let pick = |nodes: &[NodeEntry]| pick_nodes(nodes, &id("10.1.0.4:1"), &[], 8 << 20);
        assert!(pick(&nodes[2..4]).unwrap_err().contains("needs a node beside"));
        assert_eq!(pick(&nodes[3..4]), Ok(vec![id("10.1.0.4:1")]));
    }
}
