//! Sends this node's state to the master during one session: its transports, its full inventory, later changes to the
//! inventory, and task reports.
//!
//! This task, the *pump*, runs on the node's main runtime instead of the session's thread, so that its waits for the
//! disk or for a store lock never delay a heartbeat.

use crate::{
    executor::{Cursor, Reports, wire_failure},
    store::{CopyState, Holding, Store},
    task::TaskFailure,
    transport::status::TransportStatus,
};
use bytes::Bytes;
use mooncake_proto::{failure::Code, ids::ModelRef, pb::session as pb, pb::session::node_frame::Body};
use mooncake_runtime::task::spawn_blocking;
use prost::Message;
use serde::Serialize;
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::{
    sync::{mpsc, watch},
    time::Instant,
};

/// The maximum bytes of inventory entries or reports in one frame. It is well below
/// [`mooncake_proto::MAX_SESSION_FRAME_BYTES`].
const BATCH_BYTES: usize = 256 << 10;
/// How often progress is reported while it changes.
pub(crate) const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);
/// The minimum time between two updates of a list. It is short, because a trainer may be waiting for the list of
/// engines.
const LIST_INTERVAL: Duration = Duration::from_millis(50);
/// Inventory changes within this time are sent together, because computing the inventory costs a hash per copy.
const HOLDINGS_INTERVAL: Duration = Duration::from_millis(100);

/// The sources of the state that the node reports to the master.
#[derive(Clone)]
pub(crate) struct Facts {
    /// The store, which provides the local inventory.
    pub store: Store,
    /// The progress and outcomes of tasks.
    pub reports: Arc<Reports>,
    /// The transports by which this node can send and receive blocks.
    pub transports: TransportStatus,
}

/// Sends the node's state until the session ends, which closes `out`. A frame from `responses` is sent after the
/// inventory changes that preceded it.
pub(crate) async fn pump(
    facts: Facts,
    mut responses: mpsc::Receiver<Body>,
    out: mpsc::Sender<pb::NodeFrame>,
) {
    let mut holdings_changed = facts.store.changed();
    let mut reports_changed = facts.reports.changed();
    let mut said = BTreeMap::new();
    let mut cursor = Cursor::default();
    let mut complete = false;
    let mut holdings_due = Some(Instant::now());
    let mut transports = facts.transports.clone();
    let mut reported = None;
    let mut response = None;
    loop {
        let now = transports.now();
        if reported.as_ref() != Some(&now) {
            let frame = pb::NodeFrame {
                body: Some(Body::Transports(now.clone())),
            };
            if out.send(frame).await.is_err() {
                return;
            }
            reported = Some(now);
        }
        if holdings_due.is_some_and(|at| at <= Instant::now()) {
            holdings_due = None;
            holdings_changed.borrow_and_update();
            let store = facts.store.clone();
            let Ok(now) = spawn_blocking(move || inventory(&store)).await else {
                return;
            };
            let changed = difference(&mut said, now);
            if !send_holdings(&out, changed, !complete).await {
                return;
            }
            complete = true;
        }
        reports_changed.borrow_and_update();
        let (mut due, live) = facts.reports.take_due(&mut cursor);
        for report in due.iter_mut().filter(|r| r.outcome() == pb::TaskOutcome::Staged) {
            let model = ModelRef::from(report.model.clone().unwrap_or_default());
            let state = facts.store.find(&model).map(|copy| copy.state());
            if matches!(state, Some(CopyState::Staged { .. })) {
                // The leader updates its inventory from this report, so any later loss must count as a change.
                said.entry(model)
                    .or_insert_with(|| pb::Holding {
                        model: report.model.clone(),
                        ..Default::default()
                    })
                    .set_state(pb::HoldingState::Staged);
            } else {
                // Outcomes are resent to each new leader, possibly long after the task. This copy is no longer staged,
                // so report a failure instead.
                report.set_outcome(pb::TaskOutcome::Failed);
                report.failure = Some(wire_failure(&TaskFailure::transient(
                    Code::CopyLost,
                    "the copy was damaged or removed after it was staged",
                )));
            }
        }
        for reports in batches(due, BATCH_BYTES) {
            let batch = pb::ReportBatch { reports };
            if out
                .send(pb::NodeFrame {
                    body: Some(Body::Reports(batch)),
                })
                .await
                .is_err()
            {
                return;
            }
        }
        if let Some(body) = response.take()
            && out.send(pb::NodeFrame { body: Some(body) }).await.is_err()
        {
            return;
        }
        let tick = async {
            if live {
                tokio::time::sleep(PROGRESS_INTERVAL).await
            } else {
                std::future::pending().await
            }
        };
        let collected = async {
            match holdings_due {
                Some(at) => tokio::time::sleep_until(at).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            () = out.closed() => return,
            () = tick => {}
            () = collected => {}
            () = transports.changed() => {}
            Some(body) = responses.recv() => {
                response = Some(body);
                if holdings_due.is_some() || holdings_changed.has_changed().unwrap_or(false) {
                    holdings_due = Some(Instant::now());
                }
            }
            // These channels cannot close, because both senders live as long as `facts`.
            _ = reports_changed.changed() => {}
            _ = holdings_changed.changed(), if holdings_due.is_none() => {
                holdings_due = Some(Instant::now() + HOLDINGS_INTERVAL.max(mooncake_proto::time::batch_interval(said.len())));
            }
        }
    }
}

/// Sends a list to the master as JSON, and again whenever it changes. An initially empty list is not sent.
pub(super) async fn list<T: Serialize>(
    mut list: watch::Receiver<Vec<T>>,
    body: fn(Bytes) -> Body,
    out: mpsc::WeakSender<pb::NodeFrame>,
) {
    if !list.borrow_and_update().is_empty() {
        list.mark_changed();
    }
    while list.changed().await.is_ok()
        && let Some(out) = out.upgrade()
    {
        let json = serde_json::to_vec(&*list.borrow_and_update()).expect("plain data");
        let body = Some(body(json.into()));
        let _ = out.send(pb::NodeFrame { body }).await;
        drop(out);
        tokio::time::sleep(LIST_INTERVAL).await;
    }
}

/// Reports which revocations the node has stored, now and after every change. A node that has never had any reports nothing.
pub(super) async fn stored_revocations(
    mut changed_ms: watch::Receiver<u64>,
    out: mpsc::WeakSender<pb::NodeFrame>,
) {
    if *changed_ms.borrow_and_update() != 0 {
        changed_ms.mark_changed();
    }
    while changed_ms.changed().await.is_ok()
        && let Some(out) = out.upgrade()
    {
        let body = Some(Body::RevocationsStored(*changed_ms.borrow_and_update()));
        let _ = out.send(pb::NodeFrame { body }).await;
    }
}

async fn send_holdings(
    out: &mpsc::Sender<pb::NodeFrame>,
    changed: Vec<pb::Holding>,
    inventory: bool,
) -> bool {
    let mut frames = batches(changed, BATCH_BYTES);
    if frames.is_empty() {
        if !inventory {
            return true;
        }
        frames.push(Vec::new());
    }
    let last = frames.len() - 1;
    for (n, holdings) in frames.into_iter().enumerate() {
        let frame = pb::Holdings {
            holdings,
            inventory_complete: inventory && n == last,
        };
        if out
            .send(pb::NodeFrame {
                body: Some(Body::Holdings(frame)),
            })
            .await
            .is_err()
        {
            return false;
        }
    }
    true
}

fn inventory(store: &Store) -> Vec<pb::Holding> {
    let lines = store.holdings().into_iter().map(|holding| {
        let copy = store.find(&holding.model);
        let damaged = copy.as_ref().filter(|_| holding.state == CopyState::Partial);
        let damage = damaged
            .and_then(|copy| copy.damage())
            .map(|(reason, id)| pb::Damage { reason, id });
        pb::Holding {
            damage,
            verified_bytes: copy
                .as_ref()
                .map_or(holding.verified_bytes, |copy| copy.stored_bytes()),
            usage: copy.as_ref().and_then(|copy| copy.usage()),
            refused_pins: copy.map_or_default(|copy| copy.refused_pins()),
            ..wire_holding(holding)
        }
    });
    lines.collect()
}

/// Returns the inventory entries that differ from `said`, the inventory last sent, and updates `said`. Entries that
/// have disappeared are returned as `ABSENT`.
fn difference(said: &mut BTreeMap<ModelRef, pb::Holding>, now: Vec<pb::Holding>) -> Vec<pb::Holding> {
    let now: BTreeMap<_, _> = now
        .into_iter()
        .map(|h| (ModelRef::from(h.model.clone().unwrap_or_default()), h))
        .collect();
    let gone = said
        .iter()
        .filter(|(model, _)| !now.contains_key(*model))
        .map(|(_, line)| pb::Holding {
            state: pb::HoldingState::Absent as i32,
            verified_bytes: 0,
            verified_blocks: 0,
            seal: None,
            local_path: String::new(),
            rehashing: false,
            damage: None,
            refused_pins: Vec::new(),
            usage: None,
            ..line.clone()
        });
    let mut out: Vec<_> = gone.collect();
    out.extend(
        now.iter()
            .filter(|(model, line)| said.get(*model) != Some(line))
            .map(|(_, line)| line.clone()),
    );
    *said = now;
    out
}

/// Converts one inventory entry to its wire form.
pub(crate) fn wire_holding(h: Holding) -> pb::Holding {
    let (state, local_path) = match h.state {
        CopyState::Partial => (pb::HoldingState::Partial, String::new()),
        CopyState::Whole => (pb::HoldingState::Whole, String::new()),
        CopyState::Staged { local_path } => (
            pb::HoldingState::Staged,
            local_path.to_string_lossy().into_owned(),
        ),
    };
    pb::Holding {
        model: Some(h.model.into()),
        generation: h.generation,
        manifest_digest: h.manifest_digest.as_bytes().to_vec().into(),
        state: state as i32,
        verified_bytes: h.verified_bytes,
        verified_blocks: h.verified_blocks.into(),
        seal: h.seal.map(Into::into),
        local_path,
        fence: Some(h.fence.into()),
        rehashing: h.rehashing,
        damage: None,
        refused_pins: Vec::new(),
        usage: None,
    }
}

/// Splits a list into batches of at most `limit` encoded bytes. A single larger item gets a batch of its own. Items are
/// bounded where they are created, far below a frame's limit.
fn batches<M: Message>(items: Vec<M>, limit: usize) -> Vec<Vec<M>> {
    let mut out: Vec<Vec<M>> = Vec::new();
    let mut room = 0;
    for item in items {
        // Allow 8 bytes for the tag and length prefix of a repeated field.
        let len = item.encoded_len() + 8;
        match out.last_mut() {
            Some(last) if len <= room => {
                room -= len;
                last.push(item);
            }
            _ => {
                room = limit.saturating_sub(len);
                out.push(vec![item]);
            }
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::Fence;
    use mooncake_proto::digest::Digest;

    fn holding(name: &str, blocks: u32) -> pb::Holding {
        wire_holding(Holding {
            model: ModelRef {
                model_id: name.into(),
                revision: "r".into(),
                format: "f".into(),
                provider: "p".into(),
            },
            generation: 1,
            manifest_digest: Digest::sha256(name.as_bytes()),
            state: CopyState::Partial,
            verified_bytes: blocks.into(),
            verified_blocks: blocks,
            seal: None,
            fence: Fence::default(),
            rehashing: false,
        })
    }

    #[test]
    fn only_inventory_changes_are_reported() {
        let mut said = BTreeMap::new();
        assert_eq!(
            difference(&mut said, vec![holding("a", 0), holding("b", 1)]).len(),
            2
        );
        assert!(difference(&mut said, vec![holding("a", 0), holding("b", 1)]).is_empty());
        let changed = difference(&mut said, vec![holding("b", 2), holding("c", 0)]);
        let states: Vec<_> = changed
            .iter()
            .map(|h| (h.model.as_ref().unwrap().model_id.as_str(), h.state()))
            .collect();
        assert_eq!(
            states,
            [
                ("a", pb::HoldingState::Absent),
                ("b", pb::HoldingState::Partial),
                ("c", pb::HoldingState::Partial)
            ]
        );
        assert!(
            difference(&mut said, vec![holding("b", 2), holding("c", 0)]).is_empty(),
            "a loss is said once"
        );
    }

    #[test]
    fn inventory_is_split_into_ordered_batches_within_the_byte_limit() {
        let items: Vec<_> = (0..1000).map(|n| holding(&"x".repeat(n % 200), 1)).collect();
        let frames = batches(items.clone(), 4096);
        assert!(frames.len() > 10);
        for holdings in &frames {
            let frame = pb::Holdings {
                holdings: holdings.clone(),
                inventory_complete: true,
            };
            assert!(frame.encoded_len() <= 4096 + 8);
        }
        assert_eq!(frames.concat(), items);
        assert_eq!(batches(vec![holding(&"x".repeat(9000), 1)], 4096).len(), 1);
        assert!(batches(Vec::<pb::Holding>::new(), 4096).is_empty());
    }
}
