//! Validates what a node sends, and converts it to the leader's types. An error is a sentence for the node's log.

use crate::scheduler::{Capabilities, Held, HeldState, ReportedWait};
use mooncake_proto::{
    digest::Digest,
    ids::{MAX_MODEL_COMPONENT_BYTES, ModelRef, NodeId},
    manifest::Seal,
    pb::session as pb,
};
use mooncake_state::{NodeAbout, NodeTransports};
use std::num::NonZeroU32;

/// The maximum length of free text from a node, such as an error message or a path. Longer text is truncated.
const MAX_TEXT_BYTES: usize = 4096;
/// The maximum number of a node's labels, and (below) the maximum size of a key or value.
const MAX_LABELS: usize = 64;
const MAX_LABEL_BYTES: usize = 256;
/// The maximum total size of a node's labels. They are in every snapshot of the state, and some are in task
/// assignments.
const MAX_LABELS_BYTES: usize = 4096;
/// The maximum number of transports that a node may name.
const MAX_TRANSPORTS: usize = 8;
/// The most problems of a node's transports that are kept.
const MAX_TRANSPORT_PROBLEMS: usize = 8;

/// Truncates a text to [`MAX_TEXT_BYTES`].
pub(super) fn bounded(mut text: String) -> String {
    if text.len() > MAX_TEXT_BYTES {
        text.truncate(text.floor_char_boundary(MAX_TEXT_BYTES));
        text.push('…');
    }
    text
}

pub(super) fn seal(seal: pb::Seal) -> Result<Seal, String> {
    Seal::try_from(seal).map_err(str::to_owned)
}

/// Converts a model reference, and refuses one whose parts are longer than a job allows.
pub(super) fn model(model: pb::ModelRef) -> Result<ModelRef, String> {
    let model = ModelRef::from(model);
    let parts = [&model.model_id, &model.revision, &model.format, &model.provider];
    match parts.iter().all(|part| part.len() <= MAX_MODEL_COMPONENT_BYTES) {
        true => Ok(model),
        false => Err(format!(
            "a part of a model's name is longer than {MAX_MODEL_COMPONENT_BYTES} bytes"
        )),
    }
}

pub(super) fn holding(holding: pb::Holding) -> Result<(ModelRef, Option<Held>), String> {
    let said = holding.state();
    let model = model(holding.model.ok_or("an inventory entry has no model")?)?;
    let state = match said {
        pb::HoldingState::Partial => HeldState::Partial,
        pb::HoldingState::Whole => HeldState::Whole,
        pb::HoldingState::Staged => HeldState::Staged,
        pb::HoldingState::Absent => return Ok((model, None)),
        pb::HoldingState::Unspecified => return Err(format!("the inventory entry of {model} has no state")),
    };
    let manifest = Digest::try_from(holding.manifest_digest.as_ref())
        .map_err(|_| format!("the manifest digest in the inventory entry of {model} is not 32 bytes"))?;
    let held = Held {
        generation: holding.generation,
        manifest,
        state,
        verified_bytes: holding.verified_bytes,
        seal: holding.seal.map(seal).transpose()?,
        local_path: bounded(holding.local_path),
        fence: holding.fence.unwrap_or_default().into(),
        rehashing: holding.rehashing,
        from_inventory: false,
        usage: holding.usage,
    };
    Ok((model, Some(held)))
}

fn long(text: impl AsRef<str>) -> bool {
    text.as_ref().len() > MAX_LABEL_BYTES
}

fn check_transports(names: &[String]) -> Result<(), String> {
    match names.len() > MAX_TRANSPORTS || names.iter().any(long) {
        true => Err(format!(
            "a node names at most {MAX_TRANSPORTS} transports of {MAX_LABEL_BYTES} bytes"
        )),
        false => Ok(()),
    }
}

pub(super) fn transports(told: pb::Transports) -> Result<NodeTransports, String> {
    check_transports(&told.names)?;
    let problems = told.problems.into_iter().take(MAX_TRANSPORT_PROBLEMS);
    Ok(NodeTransports {
        names: told.names,
        problems: problems.map(bounded).collect(),
    })
}

/// Validates a node's registration.
pub(crate) fn register(register: &pb::Register) -> Result<(NodeId, NodeAbout), String> {
    let node = NodeId::parse(&register.node_id).map_err(|e| format!("node id: {e}"))?;
    if register.store_id.is_empty() || register.store_id.len() > 128 {
        return Err("the store id must have 1 to 128 characters".into());
    }
    NodeId::parse(&register.data_address).map_err(|e| format!("data address: {e}"))?;
    if !register.http_address.is_empty() {
        NodeId::parse(&register.http_address).map_err(|e| format!("HTTP address: {e}"))?;
    }
    if register.labels.len() > MAX_LABELS || register.labels.iter().any(|(k, v)| long(k) || long(v)) {
        return Err(format!(
            "a node has at most {MAX_LABELS} labels of {MAX_LABEL_BYTES} bytes"
        ));
    }
    let labels_bytes: usize = register.labels.iter().map(|(k, v)| k.len() + v.len()).sum();
    if labels_bytes > MAX_LABELS_BYTES {
        return Err(format!(
            "the node's labels have {labels_bytes} bytes together, the limit is {MAX_LABELS_BYTES}: give it fewer or shorter ones"
        ));
    }
    check_transports(&register.transports)?;
    let about = NodeAbout {
        data_address: register.data_address.clone(),
        http_address: register.http_address.clone(),
        transports: register.transports.clone(),
        labels: register.labels.clone().into_iter().collect(),
        version: bounded(register.version.clone()),
        capacity_bytes: register.capacity_bytes,
        free_bytes: register.free_bytes,
    };
    Ok((node, about))
}

pub(crate) fn capabilities(register: &pb::Register) -> Capabilities {
    Capabilities {
        compresses: register.compresses,
        requires_signatures: register.requires_signatures,
        max_transfers: NonZeroU32::new(register.max_transfers),
        upload_limit: register.upload_limit,
        never_evicts: register.never_evicts,
        enforces_revocations: register.enforces_revocations,
    }
}

pub(super) fn wait(wait: pb::Wait, pause_end_ms: u64, can_resume: bool) -> ReportedWait {
    ReportedWait {
        reason: mooncake_proto::api::WaitReason::named(&wait.reason),
        detail: bounded(wait.detail),
        peer: mooncake_proto::ids::NodeId::parse(&wait.peer).ok(),
        pause_end_ms,
        can_resume,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn registration_is_validated() {
        let good = pb::Register {
            node_id: "127.0.0.1:25001".into(),
            store_id: "s".into(),
            data_address: "127.0.0.1:50052".into(),
            ..Default::default()
        };
        assert!(register(&good).is_ok());
        let cases: [fn(&mut pb::Register); 6] = [
            |r| r.node_id = "x".into(),
            |r| r.store_id.clear(),
            |r| r.data_address = "nowhere".into(),
            |r| {
                r.labels
                    .extend((0..=MAX_LABELS).map(|i| (i.to_string(), String::new())))
            },
            |r| {
                r.labels
                    .extend((10..27).map(|i| (i.to_string(), "v".repeat(MAX_LABEL_BYTES))))
            },
            |r| r.transports = vec!["t".into(); MAX_TRANSPORTS + 1],
        ];
        for spoil in cases {
            let mut bad = good.clone();
            spoil(&mut bad);
            assert!(register(&bad).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn largest_task_assignment_fits_into_a_frame() {
        use crate::scheduler::{Order, OrderBody, Peer, tests::MAX_PEERS};
        use prost::Message as _;
        let long = "x".repeat(MAX_LABEL_BYTES);
        let host = |c: &str| format!("{}:65535", c.repeat(247));
        let mut largest = pb::Register {
            node_id: host("n"),
            store_id: "s".into(),
            data_address: host("d"),
            transports: vec![long.clone(); MAX_TRANSPORTS],
            ..Default::default()
        };
        for key in ["rack".to_owned(), "zone".to_owned()]
            .into_iter()
            .chain((0..).map(|i| format!("{i:0>220}")))
        {
            largest.labels.insert(key.clone(), long.clone());
            if register(&largest).is_err() {
                largest.labels.remove(&key);
                break;
            }
        }
        let (node, about) = register(&largest).unwrap();
        assert!(about.labels.len() > 5, "{}", about.labels.len());
        let record = mooncake_state::Node {
            store_id: "s".into(),
            incarnation: 1,
            about,
            status: mooncake_proto::api::NodeStatus::Up,
            since_ms: 0,
            free_at_ms: 0,
            reason: None,
        };
        let peer = Peer::new(&node, &record, true);
        assert_eq!(peer.labels.keys().collect::<Vec<_>>(), ["rack", "zone"]);
        let order = Order {
            model: ModelRef {
                model_id: "m".repeat(1024),
                revision: "r".repeat(1024),
                format: "f".repeat(1024),
                provider: "p".repeat(1024),
            },
            generation: u64::MAX,
            fence: Default::default(),
            body: OrderBody::PeersChanged {
                peers: vec![peer; MAX_PEERS],
            },
        };
        let bytes = order.to_wire(u64::MAX, true).encoded_len();
        assert!(bytes < mooncake_proto::MAX_SESSION_FRAME_BYTES * 3 / 4, "{bytes}");
    }

    #[test]
    fn text_is_truncated_at_a_character_boundary() {
        assert_eq!(bounded("short".into()), "short");
        let cut = bounded("ä".repeat(MAX_TEXT_BYTES));
        assert!(cut.len() <= MAX_TEXT_BYTES + 3 && cut.ends_with('…'));
    }

    #[test]
    fn inventory_entry_may_be_absent_but_needs_a_state() {
        let model = Some(pb::ModelRef {
            model_id: "m".into(),
            ..Default::default()
        });
        let mut h = pb::Holding {
            model,
            state: pb::HoldingState::Absent as i32,
            ..Default::default()
        };
        std::assert_matches!(holding(h.clone()), Ok((_, None)));
        h.state = pb::HoldingState::Unspecified as i32;
        assert!(holding(h.clone()).is_err());
        h.state = pb::HoldingState::Partial as i32;
        assert!(holding(h.clone()).unwrap_err().contains("manifest digest"));
        h.manifest_digest = vec![7; 32].into();
        std::assert_matches!(holding(h), Ok((_, Some(_))));
    }
}
