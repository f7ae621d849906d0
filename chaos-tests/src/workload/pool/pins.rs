//! Updates pins, rolls them back, and hashes what their links lead to.

use super::{LABEL, MODEL_BYTES, POLL, Pool};
use crate::{history::PoolOperation, model::tree};
use anyhow::{Context, Result, ensure};
use mooncake_proto::api::{PinStatus, PinVersionView, PinView};
use rand::{RngExt, rngs::StdRng};
use serde_json::json;
use std::{ops::Range, time::Duration};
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
/// Between two changes of a pin.
const PAUSE: Range<Duration> = Duration::from_millis(200)..Duration::from_secs(2);
/// The share of changes that are rollbacks, if a version is kept.
const ROLLBACKS: f64 = 0.25;
/// The share of changes that the next one does not wait for.
const OVERTAKEN: f64 = 0.2;

pub(super) struct Pin {
    name: &'static str,
    count: Option<usize>,
    keep: u32,
}

impl Pool {
    pub(super) async fn update_pin(&self, pin: &Pin, mut rng: StdRng) -> Result<()> {
        loop {
            self.change_pin(pin, rng.random_bool(ROLLBACKS)).await?;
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

    async fn change_pin(&self, pin: &Pin, roll_back: bool) -> Result<()> {
        let mut view = self.pin(pin).await?;
        // Without a pending update, the kept version cannot fall out of the pin before the request.
        let kept = view.as_ref().filter(|view| roll_back && view.pending.is_none());
        let (operation, model, path, mut request) = match kept.and_then(|view| view.previous.first()) {
            Some(kept) => (
                PoolOperation::Rollback,
                kept.model_ref.model_id.clone(),
                format!("pins/{}/rollback", pin.name),
                json!({"to": kept.model_ref}),
            ),
            None => {
                let model = self.new_model(&format!("pin-{}", pin.name), MODEL_BYTES)?;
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
            // Keeps a delayed request from undoing a later one.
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
