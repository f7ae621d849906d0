//! Finds out why a node does not have a model yet. This is advisory, so every error means that no reason is known.

use super::Source;
use crate::{api::Api, models::ModelName, options::Globals, output::waiting};
use mooncake_proto::{
    api::{
        NO_PEER_SENDS, NodeTransfer, NodeTransfers, PinStatus, Progress, TRANSFERS_FILE, WaitReason,
        parse_pin_name,
    },
    ids::ModelRef,
    names::Reading,
};
use std::{cell::RefCell, collections::VecDeque, time::Duration};
use tokio::{
    sync::Notify,
    time::{Instant, sleep},
};

const NODE_INTERVAL: Duration = Duration::from_secs(1);
/// The interval between requests to the masters. It is long, because a whole fleet may be waiting.
const MASTER_INTERVAL: Duration = Duration::from_secs(5);
const MASTER_TIMEOUT: Duration = Duration::from_secs(5);

/// The transfer rate is measured over this many polls of the node.
const RATE_SAMPLES: usize = 6;

/// The state that the loop which waits for the model shares with [`track`].
#[derive(Default)]
pub(super) struct Reason {
    text: RefCell<Option<String>>,
    /// Samples of the node's progress as (time, staged bytes, total bytes), oldest first.
    samples: RefCell<VecDeque<(Instant, u64, u64)>>,
    wanted: Notify,
}

impl Reason {
    pub(super) fn get(&self) -> Option<String> {
        self.wanted.notify_one();
        self.text.borrow().clone()
    }

    /// Returns the transfer's progress, or `None` unless the model is being transferred.
    pub(super) fn progress(&self) -> Option<Progress> {
        let samples = self.samples.borrow();
        let (&(start, before, _), &(end, bytes_staged, bytes_total)) = samples.front().zip(samples.back())?;
        let seconds = (end - start).max(NODE_INTERVAL).as_secs_f64();
        Some(Progress {
            bytes_total,
            bytes_staged,
            bytes_per_second: (bytes_staged.saturating_sub(before) as f64 / seconds) as u64,
            placements_total: 1,
            placements_staged: 0,
        })
    }

    fn record(&self, transfer: Option<&NodeTransfer>) {
        let mut samples = self.samples.borrow_mut();
        let Some(transfer) = transfer.filter(|transfer| transfer.total_bytes > 0) else {
            return samples.clear();
        };
        if samples.len() == RATE_SAMPLES {
            samples.pop_front();
        }
        samples.push_back((Instant::now(), transfer.staged_bytes, transfer.total_bytes));
    }
}

/// Keeps `reason` up to date.
pub(super) async fn track(cli: &Globals, source: &Source, name: &ModelName, reason: &Reason) -> ! {
    let describe = |own: &NodeTransfer| format!("{}: {}", own.model_ref, own.detail);
    let (mut masters, mut from_masters, mut ask_at) = (None, None, Instant::now());
    loop {
        let own = from_node(source, name).await;
        reason.record(own.as_ref());
        reason
            .text
            .replace(from_masters.clone().or(own.as_ref().map(describe)));
        // Start only once a reason is needed, so that an already staged model causes no request to the masters.
        reason.wanted.notified().await;
        // Use the node's own reason, unless that is only that no peer sends. The node cannot see that its peers all
        // wait for the seed.
        if own.as_ref().is_some_and(|own| own.detail != NO_PEER_SENDS) {
            from_masters = None;
        } else if cli.has_endpoint() && Instant::now() >= ask_at {
            masters = masters.or_else(|| cli.api().ok());
            if let Some(api) = &masters {
                from_masters = tokio::time::timeout(MASTER_TIMEOUT, ask_masters(api, source, name))
                    .await
                    .ok()
                    .flatten();
            }
            ask_at = Instant::now() + MASTER_INTERVAL;
        }
        reason
            .text
            .replace(from_masters.clone().or(own.as_ref().map(describe)));
        sleep(NODE_INTERVAL).await;
    }
}

/// Whether `name` may refer to this model. Only the id is compared, because the commit of a branch or tag is not known
/// before it is staged.
fn is_meant(name: &ModelName, model: &ModelRef, pins: &[String]) -> bool {
    let has_id =
        |reading: &Reading<'_>| reading.id.eq_ignore_ascii_case(&model.model_id) && reading.fits(model);
    name.fits(model) && (pins.contains(&name.model) || Reading::all(&name.model).iter().any(has_id))
}

async fn from_node(source: &Source, name: &ModelName) -> Option<NodeTransfer> {
    let NodeTransfers { transfers, .. } = match source {
        Source::Root(root) => serde_json::from_slice(&std::fs::read(root.join(TRANSFERS_FILE)).ok()?).ok()?,
        Source::Node(_, api) => api.transfers().await.ok()?,
    };
    let transfers = transfers
        .into_iter()
        .filter(|transfer| is_meant(name, &transfer.model_ref, &transfer.pins));
    transfers.min_by_key(|transfer| transfer.reason)
}

async fn ask_masters(api: &Api, source: &Source, name: &ModelName) -> Option<String> {
    let node = node_id(source).await;
    for entry in api.unfinished_jobs(node.as_deref()).await.ok()? {
        if !is_meant(name, &entry.model_ref, entry.origin.pin.as_slice()) {
            continue;
        }
        let (id, mut waits) = (&entry.job_id, Vec::from_iter(entry.wait));
        if let Some(node) = &node
            && waits.iter().any(|wait| wait.node_id.as_str() != node)
        {
            let all = api.job(id).await.ok()?.waiting;
            let own = all.iter().find(|wait| wait.node_id.as_str() == node);
            let seed = own
                .filter(|own| own.reason == WaitReason::Seed)
                .and_then(|own| own.peer.as_ref());
            let of_seed = all.iter().find(|wait| Some(&wait.node_id) == seed);
            waits = own.into_iter().chain(of_seed).cloned().collect();
        }
        if !waits.is_empty() {
            return Some(format!(
                "job {id} on {}",
                Vec::from_iter(waits.iter().map(waiting::describe)).join("; ")
            ));
        }
    }
    let details = api.find_pin(&parse_pin_name(&name.model).ok()?).await.ok()??;
    let pin = details.pin;
    if details.rollout.unconfirmed.is_some() {
        return Some(crate::output::unconfirmed::explanation(&pin.name));
    }
    if matches!(pin.status, PinStatus::Ready | PinStatus::WaitingForNodes) {
        return Some(format!(
            "pin {0} is {1}, but not meant for this node. Compare the targets in `mooncakectl pin get {0}` with \
             `mooncakectl nodes`, where the node must be up and neither draining nor cordoned",
            pin.name,
            pin.summary()
        ));
    }
    let failures = &pin.current.failures;
    let failure = failures
        .iter()
        .find(|failure| Some(&failure.node_id.0) == node.as_ref())
        .or(failures.first())?;
    Some(format!(
        "the pin has failed on {}, and keeps retrying: {}",
        failure.node_id, failure.error
    ))
}

async fn node_id(source: &Source) -> Option<String> {
    let Source::Node(_, api) = source else {
        return None;
    };
    // The body names the node whether or not it is ready, so the retries of `Api::get` do not apply.
    for (url, client) in api.clients() {
        let url = format!("{}/readyz", url.as_str().trim_end_matches('/'));
        if let Ok(response) = client.get(url).send().await {
            let readiness: serde_json::Value = response.json().await.ok()?;
            return Some(readiness["node_id"].as_str()?.into());
        }
    }
    None
}
