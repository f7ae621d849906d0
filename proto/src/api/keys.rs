//! The TLS keys of masters and nodes, and their revocation.
//!
//! A key is named by its fingerprint: the SHA-256 of the public key, in hex. A process is named by its node id, or as
//! `master ID`.

use crate::ids::{ModelRef, NodeId};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// This many digits of a fingerprint suffice to name a key that the masters know.
pub const SHORT_FINGERPRINT_DIGITS: usize = 16;

/// `GET /api/v1/keys`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct KeyList {
    /// The masters and nodes that are connected to the leader.
    pub processes: Vec<ProcessKey>,
    /// The revoked keys, the latest first.
    pub revoked: Vec<KeyDetails>,
    /// The other keys that the masters have seen and that no connected process has, the latest first.
    pub others: Vec<KeyDetails>,
}

/// The certificate that a connected master or node has presented.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ProcessKey {
    /// A node's id, or `master ID`.
    pub process: String,
    /// The key's fingerprint. Null without TLS.
    pub key: Option<String>,
    /// RFC 3339: when the certificate expires. Null without TLS.
    pub expires_at: Option<String>,
    /// The certificate is valid for several processes.
    pub shared: bool,
    /// False for a process that accepts plaintext.
    pub enforces_revocations: bool,
}

/// What the masters know about a key.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct KeyDetails {
    /// The key's fingerprint.
    pub key: String,
    /// A node's id, `master ID`, or `*` for a key that nodes share. Null if unknown.
    pub owner: Option<String>,
    /// The number of registered nodes, connected or not, whose latest key it is.
    pub node_count: usize,
    /// RFC 3339: when a process last began to use it. Null if none has.
    pub seen_at: Option<String>,
    /// RFC 3339. Null unless it is revoked.
    pub revoked_at: Option<String>,
}

/// `POST /api/v1/keys/revoke` and `POST /api/v1/keys/unrevoke`. Give `key`, `node` or `master`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct ChangeKey {
    /// A fingerprint, or at least its first 16 digits.
    pub key: Option<String>,
    /// The node whose key is meant. Fails if that could be one of several. With `key`, the node or `*` that its certificate names.
    pub node: Option<String>,
    /// The same for a master. With `key`, the master that its certificate names.
    pub master: Option<u64>,
    /// Also revoke a shared key, or one that the masters have never seen.
    pub force: bool,
    /// Refuse a revocation, as a node's removal is refused, unless other nodes have intact copies of the models of the key's nodes.
    pub keep_last_copies: bool,
    /// Report the outcome, and change nothing.
    pub dry_run: bool,
}

/// The outcome of a revocation or of its undo. The change is stored even if some processes do not enforce it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct KeyChanged {
    /// The key.
    #[serde(flatten)]
    pub details: KeyDetails,
    /// Several nodes may use it.
    pub shared: bool,
    /// The nodes whose latest key it is.
    pub nodes: Vec<NodeId>,
    /// The models of which only those nodes had a copy in service.
    pub lost_models: Vec<ModelRef>,
    /// The processes that are not known to enforce revocations, because they accept plaintext.
    pub cannot_enforce: Vec<String>,
    /// The nodes that are not down, but have not confirmed the change. Repeat the request to ask again.
    pub unconfirmed: Vec<NodeId>,
    /// The processes that are down or cut off from the masters, and get the change when they return.
    pub offline: Vec<String>,
    /// Nothing was changed.
    pub dry_run: bool,
}
