//! Updates pins, rolls them back, and hashes what their links lead to.
//!
//! Each version is a training step from the one before, so it travels as a delta. Meanwhile, its base may be
//! corrupted, evicted, or lost with its node.

use super::{LABEL, MODEL_BYTES, POLL, Pool};
use crate::{history::PoolOperation, model::tree, weights::Weights};
use anyhow::{Context, Result, ensure};
use mooncake_proto::api::{PinStatus, PinVersionView, PinView};
use rand::{RngExt, rngs::StdRng};
use serde_json::json;
use std::{fs::File, ops::Range, os::unix::fs::FileExt, path::Path, time::Duration};
use tokio::time::sleep;

pub(super) const PINS: [Pin; 2] = [
    Pin {
        name: "all",
        count: None,
        keep: 2,
    },
    Pin {
        name: "one",
        count: Some(1),
        keep: 1,
    },
];
/// The range of the pause between two changes of a pin.
const PAUSE: Range<Duration> = Duration::from_millis(200)..Duration::from_secs(2);
/// The share of changes that are rollbacks, if a version is kept.
const ROLLBACKS: f64 = 0.25;
/// The share of changes after which the next change starts without waiting for the pin to converge.
const OVERTAKEN: f64 = 0.2;
/// The share of changes during which a copy of the previous version is corrupted.
const ROTTEN: f64 = 0.2;

/// Corrupts one byte of a staged file, and restores it on drop.
struct Rot(File, u8);

impl Rot {
    const OFFSET: u64 = MODEL_BYTES / 2;

    fn start(path: &Path) -> std::io::Result<Self> {
        let (file, mut byte) = (File::options().read(true).write(true).open(path)?, [0]);
        file.read_exact_at(&mut byte, Self::OFFSET)?;
        file.write_all_at(&[!byte[0]], Self::OFFSET)?;
        Ok(Self(file, byte[0]))
    }
}

impl Drop for Rot {
    fn drop(&mut self) {
        let _ = self.0.write_all_at(&[self.1], Self::OFFSET);
    }
}

pub(super) struct Pin {
    name: &'static str,
    count: Option<usize>,
    keep: u32,
}

impl Pool {
    pub(super) async fn update_pin(&self, pin: &Pin, mut rng: StdRng) -> Result<()> {
        loop {
            let rolls_back = rng.random_bool(ROLLBACKS);
            let rots = pin.count.is_none() && !rolls_back && rng.random_bool(ROTTEN);
            let rot = rots.then(|| self.rot_base(pin, rng.random_range(self.members.clone())));
            self.change_pin(pin, rolls_back).await?;
            if rots {
                sleep(PAUSE.end).await;
            }
            drop(rot);
            if !rng.random_bool(OVERTAKEN) {
                // A pin that is stuck stays as it is, for the convergence check to report.
                while self.check_pin(pin, false).await.is_err() {
                    sleep(POLL).await;
                }
                self.record(PoolOperation::Converge, pin.name);
            }
            sleep(rng.random_range(PAUSE)).await;
        }
    }

    /// Corrupts this client's copy of the pin's latest version. That copy may be the last, so the version is no longer
    /// required to survive.
    fn rot_base(&self, pin: &Pin, client: usize) -> Option<Rot> {
        let model = self.state.lock().wanted.get(pin.name)?.last()?.clone();
        self.state.lock().excused.insert(model.clone());
        Rot::start(&self.copy(client, &model).join("model.safetensors")).ok()
    }

    async fn change_pin(&self, pin: &Pin, roll_back: bool) -> Result<()> {
        let mut view = self.pin(pin).await?;
        // Roll back only without a pending update, whose switch could drop the kept version from the pin before the
        // request.
        let kept = view.as_ref().filter(|view| roll_back && view.pending.is_none());
        let (operation, model, path, mut request) = match kept.and_then(|view| view.previous.first()) {
            Some(kept) => (
                PoolOperation::Rollback,
                kept.model_ref.model_id.clone(),
                format!("pins/{}/rollback", pin.name),
                json!({"to": kept.model_ref}),
            ),
            None => {
                let earlier = self.state.lock().weights.remove(pin.name);
                let weights = earlier
                    .unwrap_or_else(|| Weights::synthetic(MODEL_BYTES as usize))
                    .step(0.02, 2);
                let model = self.add_model(&format!("pin-{}", pin.name), |directory| {
                    weights.write(directory, 1)
                })?;
                self.state.lock().weights.insert(pin.name, weights);
                let settings = json!({"selector": {LABEL.0: LABEL.1}, "count": pin.count, "keep": pin.keep});
                let request = json!({"name": pin.name, "settings": settings, "manifest": model.manifest()});
                (PoolOperation::Update, model.id, "pins".into(), request)
            }
        };
        self.state
            .lock()
            .wanted
            .entry(pin.name)
            .or_default()
            .push(model.clone());
        loop {
            // The generation keeps a delayed request from undoing a later one.
            request["if_generation"] = json!(view.map_or(0, |view| view.generation));
            if self.scene.call(&path, Some(&request)).await?.is_some() {
                break;
            }
            sleep(POLL).await;
            view = self.pin(pin).await?;
        }
        self.record(operation, &model);
        self.state.lock().wanted.insert(pin.name, vec![model]);
        Ok(())
    }

    /// Retries a pin's failed job, as an operator must after repairing a source. Otherwise, a pin that got the wrong
    /// content twice waits for ten minutes.
    pub(super) async fn retry_wrong_content(&self, pin: &Pin) -> Result<()> {
        let Some(view) = self.pin(pin).await? else {
            return Ok(());
        };
        let mut failures = view.pending.unwrap_or(view.current).failures.into_iter();
        let failure =
            failures.find(|failure| failure.failed_jobs >= 2 && failure.error.contains("declared checksum"));
        if let Some(job) = failure.map(|failure| failure.job_id) {
            let request = json!({"job_id": format!("retry-{job}")});
            let path = format!("model-distribution/jobs/{job}/retry");
            // If the retry is refused because the job has expired, change the pin instead, which also ends its wait.
            if self.scene.call(&path, Some(&request)).await?.is_none() {
                let mut settings = view.settings;
                settings.priority = Some(i64::from(settings.priority == Some(0)));
                let request =
                    json!({"name": pin.name, "settings": settings, "if_generation": view.generation});
                self.scene.call("pins", Some(&request)).await?;
            }
        }
        Ok(())
    }

    /// Succeeds if the pin is ready with the wanted version, and its nodes link to that version's bytes. Unless the
    /// pool is `healthy`, nodes may be out of service, and those may have other links.
    pub(super) async fn check_pin(&self, pin: &Pin, healthy: bool) -> Result<()> {
        let name = pin.name;
        let wanted = self.state.lock().wanted.get(name).cloned().unwrap_or_default();
        let view = self
            .pin(pin)
            .await?
            .with_context(|| format!("pin {name} does not exist"))?;
        let current = &view.current.model_ref.model_id;
        ensure!(
            view.status == PinStatus::Ready && wanted.contains(current),
            "pin {name} is not ready with one of {wanted:?}: {view:?}"
        );
        let files = self.state.lock().models[current].files.clone();
        let (mut right, mut wrong) = (0, Vec::new());
        for client in self.members.clone() {
            let link = self.roots[client].join(format!("pins/{name}/current"));
            let Ok(target) = link.read_link() else { continue };
            match tree(&link.join(".")).is_ok_and(|linked| linked == files) {
                true => right += 1,
                false => wrong.push((self.node(client), target)),
            }
        }
        let converged = match healthy {
            true => wrong.is_empty() && [right, view.nodes] == [pin.count.unwrap_or(Self::NODES) as u64; 2],
            false => right >= view.nodes,
        };
        ensure!(
            converged,
            "pin {name} is ready on {} nodes, {right} links lead to the bytes of {current}, and these do not: {wrong:?}",
            view.nodes
        );
        Ok(())
    }

    /// The current, pending and kept versions of all pins.
    pub(super) async fn pinned(&self) -> Result<Vec<PinVersionView>> {
        let mut versions = Vec::new();
        for pin in &PINS {
            let Some(view) = self.pin(pin).await? else {
                continue;
            };
            versions.extend(
                [view.current]
                    .into_iter()
                    .chain(view.pending)
                    .chain(view.previous),
            );
        }
        Ok(versions)
    }

    async fn pin(&self, pin: &Pin) -> Result<Option<PinView>> {
        let view = self.scene.call(&format!("pins/{}", pin.name), None).await?;
        Ok(view.map(serde_json::from_value).transpose()?)
    }
}
