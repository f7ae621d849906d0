//! Disturbs one model, runs a job for it, and hashes the copies that the job reports as staged.
//!
//! A worker has its own model and source and takes one step at a time, so nothing else changes a copy between the end
//! of a job and its inspection. Requests and waits continue through faults; the caller bounds them by dropping the future.

use super::{Scene, Template, audit::while_disk_is_away};
use crate::{
    Behaviour, HttpSource, Model,
    history::{CopiesSeen, Disturbance, Files, History, Record},
    model::tree,
};
use anyhow::Result;
use mooncake_proto::{
    api::{JobStatus, PlacementState},
    digest::Digest,
};
use rand::{RngExt, SeedableRng, rngs::StdRng, seq::SliceRandom};
use serde_json::{Value, json};
use std::{
    collections::BTreeMap,
    fs::{self, File},
    io,
    os::unix::fs::{FileExt, PermissionsExt},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};
use tokio::time::{sleep, timeout};

const JOBS: &str = "model-distribution/jobs";
/// The model's files. Without a checksum, only files above 1 MiB are resumed, so one is above that size and one below.
const FILES: [(&str, u64); 2] = [("weights.bin", 1280 << 10), ("config.json", 1000)];
/// How much of the large file is downloaded before the source changes.
const PARTIAL_BYTES: u64 = 512 << 10;
/// The time allowed for the blocks that the source has served to reach the target nodes.
const SPREAD: Duration = Duration::from_millis(300);
/// How long to wait for a download to start. Faults can prevent it.
const DOWNLOAD_TIMEOUT: Duration = Duration::from_secs(10);
/// The longest random delay before each of a delete and a create that race each other.
const RACE_JITTER: Duration = Duration::from_millis(20);
const POLL: Duration = Duration::from_millis(50);
const ATTEMPTS: u32 = 5;

/// A worker that repeatedly disturbs its own model, and checks the copies of the next job.
pub struct Churn {
    scene: Scene,
    history: Arc<History>,
    source: Arc<HttpSource>,
    model: Template,
    checksums: bool,
    /// The contents that a staged copy may have.
    versions: Vec<Files>,
    /// The directories of all copies. Empty unless the last job completed.
    copies: Vec<PathBuf>,
    jobs: u64,
    rng: StdRng,
}

impl Churn {
    /// Writes a model into `directory`, which `source` serves to this worker only.
    pub async fn new(
        scene: &Scene,
        history: Arc<History>,
        source: Arc<HttpSource>,
        directory: &Path,
        checksums: bool,
        seed: u64,
    ) -> Result<Self> {
        let id = if checksums {
            "churn-checked"
        } else {
            "churn-unchecked"
        };
        let model = Model::create(&directory.join(id), id, &FILES)?;
        let base = format!("{}/{id}", source.url);
        let mut versions = vec![model.files()?];
        if !checksums {
            source.behave(Behaviour::Changed);
            let mut changed = Files::new();
            for (name, size) in FILES {
                let response = scene.http.get(format!("{base}/{name}")).send().await?;
                let digest = Digest::sha256(&response.error_for_status()?.bytes().await?);
                changed.insert(name.into(), (size, digest.to_string()));
            }
            versions.push(changed);
        }
        Ok(Self {
            scene: scene.clone(),
            history,
            source,
            model: Template::of(&model, &base)?,
            checksums,
            versions,
            copies: Vec::new(),
            jobs: 0,
            rng: StdRng::seed_from_u64(seed ^ (u64::from(checksums) << 32)),
        })
    }

    /// Cycles through all disturbances in random order. Returns only on an error.
    pub async fn run(&mut self) -> Result<()> {
        loop {
            let mut all = Disturbance::ALL;
            all.shuffle(&mut self.rng);
            for disturbance in all {
                self.step(disturbance).await?;
            }
        }
    }

    /// Applies one disturbance and records the result of the job that follows it.
    pub async fn step(&mut self, disturbance: Disturbance) -> Result<()> {
        let job = match disturbance {
            Disturbance::SourceChangedBetweenJobs => self.change_between_jobs().await?,
            Disturbance::SourceChangedDuringJob => self.change_during_job().await?,
            Disturbance::DeleteRacingCreate => self.race().await?,
            _ => self.damage_copies(disturbance).await?,
        };
        let Some(job) = job else {
            self.copies.clear();
            return Ok(());
        };
        self.inspect(&job, Some(disturbance)).await?;
        if self.copies.is_empty() && disturbance != Disturbance::SilentCorruption {
            // Run a job with a healthy source, to check that what the failed job left behind does not end up in its
            // copies.
            self.source.behave(Behaviour::Honest);
            self.distribute(Some(disturbance)).await?;
        }
        Ok(())
    }

    async fn damage_copies(&mut self, disturbance: Disturbance) -> Result<Option<String>> {
        self.ensure_staged().await?;
        self.copies.shuffle(&mut self.rng);
        let victims = self.rng.random_range(1..=self.copies.len());
        let (name, size) = FILES[self.rng.random_range(0..FILES.len())];
        let offset = self.rng.random_range(0..size);
        for directory in &self.copies[..victims] {
            // Damaging the copy fails while a fault has taken the disk away, so skip this step.
            if damage(disturbance, directory, name, offset).is_err() {
                return Ok(None);
            }
        }
        let request = self.next_request();
        if disturbance != Disturbance::SilentCorruption {
            return self.start(JOBS, &request).await;
        }
        let verify =
            json!({"model": request["model"], "job_id": request["job_id"], "nodes": self.scene.nodes});
        self.start("models/verify", &verify).await
    }

    async fn change_between_jobs(&mut self) -> Result<Option<String>> {
        self.reset().await?;
        self.source.behave(Behaviour::Stall {
            after_bytes: PARTIAL_BYTES,
        });
        let served = self.source.bytes_served();
        let Some(job) = self.create().await? else {
            return Ok(None);
        };
        let started = wait_until(|| self.source.bytes_served() >= served + PARTIAL_BYTES).await;
        sleep(SPREAD).await;
        self.scene
            .call(&format!("{JOBS}/{job}/cancel"), Some(&Value::Null))
            .await?;
        if !started || !wait_until(|| self.source.bodies() == 0).await {
            return Ok(None);
        }
        self.source.behave(Behaviour::Changed);
        self.create().await
    }

    /// Changes the source during a job: the first response for the large file ends early, and the request for the rest
    /// gets the new version.
    async fn change_during_job(&mut self) -> Result<Option<String>> {
        self.reset().await?;
        self.source.behave(Behaviour::Short { bytes: PARTIAL_BYTES });
        self.source.hold_at(0);
        let job = self.create().await?;
        // Change the source only once both files are requested. Without checksums, a client cannot detect a change
        // between its first requests for two files.
        let started = job.is_some() && wait_until(|| self.source.waiting() >= FILES.len()).await;
        if started {
            self.source.behave(Behaviour::Changed);
        }
        self.source.release();
        Ok(job.filter(|_| started))
    }

    async fn race(&mut self) -> Result<Option<String>> {
        self.ensure_staged().await?;
        let Some(model) = self.scene.listed(&self.model.id).await? else {
            return Ok(None);
        };
        let request = self.next_request();
        let node = self.rng.random_bool(0.5).then(|| self.any_node());
        let delays = [(); 2].map(|()| self.rng.random_range(Duration::ZERO..RACE_JITTER));
        let delete = async {
            sleep(delays[0]).await;
            self.scene.delete(&model, node).await
        };
        let create = async {
            sleep(delays[1]).await;
            self.start(JOBS, &request).await
        };
        Ok(tokio::try_join!(delete, create)?.1)
    }

    async fn ensure_staged(&mut self) -> Result<()> {
        while self.copies.is_empty() {
            self.reset().await?;
            self.distribute(None).await?;
        }
        Ok(())
    }

    async fn distribute(&mut self, after: Option<Disturbance>) -> Result<()> {
        match self.create().await? {
            Some(job) => self.inspect(&job, after).await?,
            None => sleep(POLL).await,
        }
        Ok(())
    }

    /// Deletes the model everywhere and restores the source's first version.
    async fn reset(&mut self) -> Result<()> {
        while let Some(model) = self.scene.listed(&self.model.id).await? {
            if !self.scene.delete(&model, None).await? {
                sleep(POLL).await;
            }
        }
        self.source.behave(Behaviour::Honest);
        Ok(())
    }

    /// Waits for the job to end, and records what its staged placements contain.
    async fn inspect(&mut self, job: &str, after: Option<Disturbance>) -> Result<()> {
        let ended = self.scene.ended(job).await?;
        self.copies.clear();
        let mut found = BTreeMap::new();
        for placement in ended
            .placements
            .into_iter()
            .filter(|p| p.state == PlacementState::Staged)
        {
            let path = PathBuf::from(placement.local_path.unwrap_or_default());
            self.copies.push(path.clone());
            let (history, node) = (self.history.clone(), placement.node_id.0.clone());
            let read = move || while_disk_is_away(&history, &node, || tree(&path));
            let files = tokio::task::spawn_blocking(read).await?;
            found.insert(placement.node_id.0, files.map_err(|e| format!("{e:#}")));
        }
        // A racing or delayed delete may commit after the job. Only that removes a placement from the list.
        let remaining = self
            .scene
            .listed(&self.model.id)
            .await?
            .map(|model| model.placements)
            .unwrap_or_default();
        found.retain(|node, _| remaining.iter().any(|p| p.node_id.0 == *node));
        if ended.status != JobStatus::Completed || found.len() < self.copies.len() {
            self.copies.clear();
        }
        self.history.record(Record::Copies(CopiesSeen {
            at_us: self.history.now_us(),
            job: job.into(),
            after,
            versions: self.versions.clone(),
            found,
        }));
        Ok(())
    }

    fn any_node(&mut self) -> String {
        self.scene.nodes[self.rng.random_range(0..self.scene.nodes.len())].clone()
    }

    fn next_request(&mut self) -> Value {
        self.jobs += 1;
        let (job, seed) = (format!("{}-{}", self.model.id, self.jobs), self.any_node());
        let mut request = self.model.request(&job, &seed, &self.scene.nodes, ATTEMPTS);
        if !self.checksums {
            for file in request["manifest"]["files"].as_array_mut().into_iter().flatten() {
                file["checksum"] = json!("dummy");
            }
        }
        request
    }

    async fn create(&mut self) -> Result<Option<String>> {
        let request = self.next_request();
        self.start(JOBS, &request).await
    }

    /// Returns the id of the new job, unless it was refused.
    async fn start(&self, path: &str, request: &Value) -> Result<Option<String>> {
        let job = self.scene.call(path, Some(request)).await?;
        Ok(job.and_then(|job| job["job_id"].as_str().map(str::to_owned)))
    }
}

impl Drop for Churn {
    /// Lets the job of an interrupted step end.
    fn drop(&mut self) {
        self.source.behave(Behaviour::Honest);
        self.source.release();
    }
}

/// Returns whether the condition held within [`DOWNLOAD_TIMEOUT`].
async fn wait_until(condition: impl Fn() -> bool) -> bool {
    let wait = async {
        while !condition() {
            sleep(POLL).await;
        }
    };
    timeout(DOWNLOAD_TIMEOUT, wait).await.is_ok()
}

pub(super) fn damage(disturbance: Disturbance, directory: &Path, name: &str, offset: u64) -> io::Result<()> {
    let path = directory.join(name);
    match disturbance {
        Disturbance::FolderRemoved => return fs::remove_dir_all(directory),
        Disturbance::FileRemoved => return fs::remove_file(path),
        _ => {}
    }
    let modified = path.metadata()?.modified()?;
    fs::set_permissions(&path, fs::Permissions::from_mode(0o644))?;
    let file = File::options().read(true).write(true).open(path)?;
    if disturbance == Disturbance::FileTruncated {
        file.set_len(offset)?;
    } else {
        let mut byte = [0];
        file.read_exact_at(&mut byte, offset)?;
        file.write_all_at(&[!byte[0]], offset)?;
    }
    if disturbance == Disturbance::SilentCorruption {
        file.set_modified(modified)?;
    }
    // Sync, because a power loss could otherwise keep the edit and lose its timestamp.
    file.sync_all()
}
