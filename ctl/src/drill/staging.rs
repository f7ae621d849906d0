//! Pushes a small model, to show that the leader and the nodes work together.

use crate::{api::Api, error::Failure, options::Globals, push::PushArgs};
use clap::{Args, FromArgMatches};
use mooncake_proto::api::{DeleteModel, NodeStatus, ProblemCode};
use std::{
    cell::Cell,
    ffi::OsStr,
    time::{Duration, Instant},
};

pub(super) const MODEL_ID: &str = "mooncake-drill/probe";
const MODEL_BYTES: usize = 64 << 10;
/// With less free space, a node might evict someone's model for this one.
const MIN_FREE_BYTES: u64 = 64 << 20;

pub(super) struct Staging<'a> {
    cli: &'a Globals,
    api: &'a Api,
    timeout: Duration,
    has_pushed: Cell<bool>,
}

impl<'a> Staging<'a> {
    pub(super) fn new(cli: &'a Globals, api: &'a Api, timeout: Duration) -> Self {
        let has_pushed = Cell::new(false);
        Self {
            cli,
            api,
            timeout,
            has_pushed,
        }
    }

    /// Stages the model before any fault. An error says why the rounds must do without.
    pub(super) async fn try_out(&self) -> Result<(), String> {
        self.check_space().await?;
        self.push()
            .await
            .map_err(|error| match error.is(ProblemCode::NoMatchingNodes) {
                true => "no node accepts pushes (--allow-source push://)".into(),
                false => format!("a push fails even without a fault: {error}"),
            })
    }

    /// How long it took, or why it failed. The outer error says why it was not tried.
    pub(super) async fn stage(&self) -> Result<Result<Duration, String>, String> {
        self.check_space().await?;
        let began = Instant::now();
        let pushed = self.push().await.map_err(|error| error.to_string());
        Ok(pushed.map(|()| began.elapsed()))
    }

    /// The leader chooses the nodes, so all of them must have room.
    async fn check_space(&self) -> Result<(), String> {
        let nodes = self.api.nodes().await.map_err(|error| error.to_string())?.nodes;
        let mut in_service = nodes
            .iter()
            .filter(|node| node.status == NodeStatus::Up && !node.draining);
        match in_service.find(|node| node.free_bytes < MIN_FREE_BYTES) {
            Some(node) => Err(format!("node {} is full, and might evict a model", node.node_id)),
            None => Ok(()),
        }
    }

    async fn push(&self) -> Result<(), Failure> {
        let dir = tempfile::tempdir().map_err(Failure::usage)?;
        // New content each time, so that no node has it already.
        let content = uuid::Uuid::new_v4().as_bytes().repeat(MODEL_BYTES / 16);
        std::fs::write(dir.path().join("probe.bin"), content).map_err(Failure::usage)?;
        let words = ["push", "--model-id", MODEL_ID, "--count", "1"].map(OsStr::new);
        let matches = PushArgs::augment_args(clap::Command::new("push"))
            .try_get_matches_from(words.into_iter().chain([dir.path().as_os_str()]));
        let args = matches
            .and_then(|matches| PushArgs::from_arg_matches(&matches))
            .map_err(Failure::usage)?;
        self.has_pushed.set(true);
        match tokio::time::timeout(self.timeout, crate::push::push(self.cli, &args)).await {
            Ok(pushed) => pushed.map(drop),
            Err(_) => Err(Failure::Job(format!(
                "it was not staged within {} s",
                self.timeout.as_secs_f32()
            ))),
        }
    }

    /// Cancels the model's jobs and deletes its versions, including those of a drill that was killed.
    pub(super) async fn remove(&self) -> Result<(), Failure> {
        if !self.has_pushed.get() {
            return Ok(());
        }
        for entry in self.api.unfinished_jobs(None).await? {
            if entry.model_ref.model_id == MODEL_ID
                && let Err(error) = self.api.cancel_job(&entry.job_id).await
                && !error.is(ProblemCode::JobTerminal)
            {
                return Err(error.into());
            }
        }
        for model in self.api.models(Some(MODEL_ID)).await?.models {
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
