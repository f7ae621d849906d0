//! Task assignments, with the blobs that they refer to resolved.

use super::{
    decide::{Ask, Head, TaskKind},
    share::Share,
};
use crate::store::Fence;
use bytes::Bytes;
use mooncake_proto::{
    digest::Algorithm,
    ids::ModelRef,
    manifest::Seal,
    pb::session::{self as pb, order::Body},
    scope::Scope,
};
use std::collections::VecDeque;

/// A task assignment from the leader.
#[derive(Debug)]
pub(crate) struct Assignment {
    pub(crate) model: ModelRef,
    pub(crate) generation: u64,
    pub(crate) fence: Fence,
    pub(crate) term: u64,
    pub(crate) payload: Payload,
    /// Set if this node is one of several seeds.
    pub(super) share: Option<Share>,
    /// The model versions that may serve as the base for deltas, best first.
    pub(super) bases: Vec<ModelRef>,
    /// The source location of one of the model's files. It selects the keys that are trusted to sign the model.
    pub(super) origin: String,
    /// The scope of the token that requested the model.
    pub(super) scope: Option<Scope>,
    /// Other versions downloaded from a bucket, whose local copies may have some of the same objects.
    pub(crate) bucket_copies: Vec<pb::BucketCopy>,
}

/// The payload of an assignment.
#[derive(Clone, Debug)]
pub(crate) enum Payload {
    /// Download from the source, and publish once the seal is committed.
    Acquire(AcquireOrder),
    /// Replicate from peers, and publish once the seal is committed.
    Replicate(ReplicateOrder),
    /// Replaces the list of peers.
    PeersChanged(Vec<pb::Peer>),
    /// The committed seal.
    Sealed(Seal),
    /// Stop the task. The string gives the reason.
    Revoke(String),
    /// Remove the staging directory. The string gives the reason.
    Delete(String),
}

/// A model's files and their division into blocks. The manifest stays encoded until the task decodes it, since that can
/// take long.
#[derive(Clone, Debug)]
pub(crate) struct Layout {
    /// The manifest, as encoded by [`mooncake_proto::manifest::Manifest::encode`].
    pub manifest: Bytes,
    /// The block size in bytes.
    pub block_size: u32,
    /// The digest algorithm for blocks.
    pub algorithm: Algorithm,
}

/// An assignment to download a model from its source. See [`Payload::Acquire`].
#[derive(Clone, Debug)]
pub(crate) struct AcquireOrder {
    /// The model's files and blocks.
    pub layout: Layout,
    /// The source list, as encoded by [`mooncake_proto::manifest::Sources::encode`]. It may hold signed URLs, so it is
    /// never logged.
    pub sources: Redacted,
    /// The seal that the download must reproduce.
    pub expected_seal: Option<Seal>,
    /// Refuse a file that declares no checksum.
    pub require_checksums: bool,
}

/// An assignment to replicate a model from peers. See [`Payload::Replicate`].
#[derive(Clone, Debug)]
pub(crate) struct ReplicateOrder {
    /// The model's files and blocks.
    pub layout: Layout,
    /// The nodes that have, or will have, blocks.
    pub peers: Vec<pb::Peer>,
    /// The seal, if it is already committed.
    pub seal: Option<Seal>,
}

/// Bytes that `Debug` does not show.
#[derive(Clone)]
pub(crate) struct Redacted(pub Bytes);

impl std::fmt::Debug for Redacted {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "({} bytes)", self.0.len())
    }
}

/// Why an assignment cannot be decoded.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub(crate) enum OrderError {
    /// The master did not send a blob before the assignment, or the blob is no longer cached.
    #[error("it refers to a blob that the master has not sent, or that is no longer cached")]
    MissingBlob,
    /// A field is missing or invalid.
    #[error("{0}")]
    Malformed(String),
}

impl Assignment {
    pub(crate) fn new(model: ModelRef, generation: u64, fence: Fence, term: u64, payload: Payload) -> Self {
        Self {
            model,
            generation,
            fence,
            term,
            payload,
            share: None,
            bases: Vec::new(),
            origin: String::new(),
            scope: None,
            bucket_copies: Vec::new(),
        }
    }

    /// Decodes the wire form. `blob` looks up a blob by its digest.
    pub(crate) fn from_wire(
        order: pb::Order,
        blob: impl Fn(&[u8]) -> Option<Bytes>,
    ) -> Result<Self, OrderError> {
        let malformed = |why: &str| OrderError::Malformed(why.to_owned());
        let model = order.model.ok_or_else(|| malformed("it names no model"))?.into();
        let fence = order
            .fence
            .ok_or_else(|| malformed("it has no fencing token"))?
            .into();
        let share = order.share.and_then(|share| {
            let sources = blob(&share.sources_digest)?;
            Share::new(share, sources)
        });
        let blob = |digest: &[u8]| blob(digest).ok_or(OrderError::MissingBlob);
        let layout = |digest: &[u8], block_size: u32, algorithm: pb::DigestAlgorithm| {
            Ok(Layout {
                manifest: blob(digest)?,
                block_size,
                algorithm: algorithm.try_into().map_err(malformed)?,
            })
        };
        let seal = |s: Option<pb::Seal>| s.map(Seal::try_from).transpose().map_err(malformed);
        let payload = match order
            .body
            .ok_or_else(|| malformed("it has a type that this client version does not support"))?
        {
            Body::Acquire(a) => Payload::Acquire(AcquireOrder {
                layout: layout(&a.manifest_digest, a.block_size_bytes, a.algorithm())?,
                sources: Redacted(blob(&a.sources_digest)?),
                expected_seal: seal(a.expected_seal)?,
                require_checksums: a.require_checksums,
            }),
            Body::Replicate(r) => Payload::Replicate(ReplicateOrder {
                layout: layout(&r.manifest_digest, r.block_size_bytes, r.algorithm())?,
                peers: r.peers,
                seal: seal(r.seal)?,
            }),
            Body::PeersChanged(p) => Payload::PeersChanged(p.peers),
            Body::Sealed(s) => Payload::Sealed(seal(s.seal)?.ok_or_else(|| malformed("it has no seal"))?),
            Body::Revoke(r) => Payload::Revoke(r.reason),
            Body::Delete(d) => Payload::Delete(d.reason),
        };
        Ok(Self {
            share,
            bases: order.bases.into_iter().map(Into::into).collect(),
            origin: order.origin,
            scope: order.scope.map(Into::into),
            ..Self::new(model, order.generation, fence, order.term, payload)
        })
    }

    pub(crate) fn head(&self) -> Head {
        let ask = match &self.payload {
            Payload::Acquire(_) => Ask::Task(TaskKind::Acquire),
            Payload::Replicate(_) => Ask::Task(TaskKind::Replicate),
            Payload::PeersChanged(_) => Ask::PeersChanged,
            Payload::Sealed(_) => Ask::Sealed,
            Payload::Revoke(_) => Ask::Revoke,
            Payload::Delete(_) => Ask::Delete,
        };
        Head {
            generation: self.generation,
            fence: self.fence,
            ask,
        }
    }
}

/// Adds an assignment to one model version's queue, and drops those that it supersedes. If the new assignment is stale,
/// it is returned instead.
///
/// The queue holds at most one assignment of each kind, all with the same fencing token. So it stays bounded however
/// much a master sends while a task is slow to stop.
pub(super) fn enqueue(queue: &mut VecDeque<Assignment>, new: Assignment) -> Option<Assignment> {
    if queue.iter().any(|q| q.fence > new.fence) {
        return Some(new);
    }
    queue.retain(|q| q.fence == new.fence);
    let ask = new.head().ask;
    match queue.iter_mut().find(|q| q.head().ask == ask) {
        // Replace it in place, so that a queued seal cannot overtake the task that needs it.
        Some(same) => *same = new,
        None => queue.push_back(new),
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::executor::tests::{fence, model};

    fn assignment(attempt: u64, payload: Payload) -> Assignment {
        Assignment::new(model("m"), 1, fence(attempt), 1, payload)
    }

    fn replicate(peer: &str) -> Payload {
        Payload::Replicate(ReplicateOrder {
            layout: Layout {
                manifest: Bytes::new(),
                block_size: 1 << 18,
                algorithm: Algorithm::Blake3,
            },
            peers: vec![pb::Peer {
                node_id: peer.into(),
                ..Default::default()
            }],
            seal: None,
        })
    }

    #[test]
    fn queue_drops_superseded_assignments() {
        let mut queue = VecDeque::new();
        for n in 0..1000 {
            assert!(enqueue(&mut queue, assignment(1, replicate(&n.to_string()))).is_none());
            assert!(enqueue(&mut queue, assignment(1, Payload::PeersChanged(Vec::new()))).is_none());
        }
        assert_eq!(queue.len(), 2);
        std::assert_matches!(&queue[0].payload, Payload::Replicate(r) if r.peers[0].node_id == "999");
        assert!(enqueue(&mut queue, assignment(2, Payload::Revoke("gone".into()))).is_none());
        assert_eq!(queue.len(), 1, "a higher token drops the earlier ones");
        assert!(
            enqueue(&mut queue, assignment(1, replicate("late"))).is_some(),
            "and refuses them"
        );
        assert!(enqueue(&mut queue, assignment(2, Payload::Delete("gone".into()))).is_none());
        assert_eq!(queue.len(), 2);
    }

    #[test]
    fn decodes_valid_assignments_and_rejects_others() {
        let seal = Seal {
            block_size_bytes: 1 << 18,
            algorithm: Algorithm::Blake3,
            root: Algorithm::Blake3.digest(b""),
        };
        let wire = |body| pb::Order {
            model: Some(model("m").into()),
            generation: 7,
            fence: Some(pb::Fence {
                recovery_epoch: 1,
                attempt: 2,
            }),
            term: 3,
            body,
            ..pb::Order::default()
        };
        let known = |digest: &[u8]| (digest == b"known").then(|| Bytes::from_static(b"blob"));
        let acquire = |manifest: &'static [u8], algorithm: i32| {
            wire(Some(Body::Acquire(pb::Acquire {
                manifest_digest: Bytes::from_static(manifest),
                sources_digest: Bytes::from_static(b"known"),
                block_size_bytes: 1 << 18,
                algorithm,
                expected_seal: Some(seal.into()),
                require_checksums: false,
            })))
        };
        let read = Assignment::from_wire(acquire(b"known", 1), known).unwrap();
        assert_eq!(
            read.fence,
            Fence {
                recovery_epoch: 1,
                attempt: 2
            }
        );
        let Payload::Acquire(a) = read.payload else {
            panic!("an acquire order")
        };
        assert_eq!(
            (a.layout.manifest.as_ref(), a.expected_seal),
            (&b"blob"[..], Some(seal))
        );
        assert!(
            !format!("{:?}", a.sources).contains("98"),
            "sources are not shown"
        );

        assert_eq!(
            Assignment::from_wire(acquire(b"other", 1), known).unwrap_err(),
            OrderError::MissingBlob
        );
        std::assert_matches!(
            Assignment::from_wire(acquire(b"known", 0), known),
            Err(OrderError::Malformed(_))
        );
        std::assert_matches!(
            Assignment::from_wire(wire(None), known),
            Err(OrderError::Malformed(_))
        );
        let no_seal = wire(Some(Body::Sealed(pb::Sealed { seal: None })));
        std::assert_matches!(
            Assignment::from_wire(no_seal, known),
            Err(OrderError::Malformed(_))
        );
        let no_fence = pb::Order {
            fence: None,
            ..acquire(b"known", 1)
        };
        std::assert_matches!(
            Assignment::from_wire(no_fence, known),
            Err(OrderError::Malformed(_))
        );
    }
}
