//! Pushes: jobs whose seed gets the files from the caller.
//!
//! The caller creates the job at a master, and polls its [`PushStatus`] for an upload URL on the seed. It then repeats
//! two requests to that URL until the seed lacks nothing: a `POST` of an [`UploadOffer`], which returns an
//! [`UploadPlan`], and `PUT`s of blocks, each after a [`BlockHeader`].

use super::{JobPolicy, JobStatus, ManifestSpec, Wait};
use crate::{
    digest::Digest,
    ids::{ModelRef, NodeId},
};
use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, ops::Range};
use utoipa::ToSchema;

/// The source of every pushed file, and the prefix that allows pushes on a node or for a token.
pub const PUSH_SOURCE: &str = "push://";
/// The path of upload URLs on a node, before their key.
pub const UPLOAD_PATH: &str = "/api/v1/uploads";
/// The number of copies that the cluster keeps of a pushed version, which cannot be downloaded again.
pub const PUSHED_COPIES: usize = 2;
/// The maximum number of files in an [`UploadOffer`].
pub const MAX_BASE_FILES: usize = 4096;

/// Creates a job whose files the caller uploads.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct PushRequest {
    /// Makes the request safe to retry. Default: a new UUID.
    pub job_id: Option<String>,
    /// Every file needs a SHA-256 checksum, and the `download_url` `push://`.
    #[schema(required = true)]
    pub manifest: ManifestSpec,
    /// The pin that the caller will update. The version is then evicted like the pin's others.
    pub pin: Option<String>,
    /// Explicit targets. Default with `pin`: its nodes.
    pub target_nodes: Option<Vec<String>>,
    /// Targets the nodes in service that have all of these labels; `{}` matches every node.
    pub selector: Option<BTreeMap<String, String>>,
    /// Targets this many of the matching nodes.
    pub count: Option<u32>,
    /// Default: a node that accepts pushes, replaced if it goes down.
    pub seed_node_id: Option<String>,
    /// Nodes that the caller cannot reach. They are not the seed, unless no other node can be.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unreachable_nodes: Vec<String>,
    /// The version that nodes send each other deltas against. Default: the pin's latest, or another version of the model.
    pub base: Option<ModelRef>,
    /// Attempts and deadline.
    pub policy: Option<JobPolicy>,
    /// -10 to 10. Default: 0.
    pub priority: Option<i64>,
    /// Check the request and describe the job, but do not create it.
    pub dry_run: bool,
}

impl PushRequest {
    /// Identifies the request, whatever the order of its fields and files. Fields with default values are omitted, so adding a
    /// field keeps stored digests valid.
    pub fn digest(&self) -> Digest {
        let mut request = Self {
            job_id: None,
            dry_run: false,
            ..self.clone()
        };
        request.manifest.listing = None;
        let mut files = request.manifest.files.take().unwrap_or_default();
        files.sort_unstable_by(|a, b| a.path.cmp(&b.path));
        let (mut fields, defaults) = (serde_json::json!(request), serde_json::json!(Self::default()));
        fields
            .as_object_mut()
            .expect("a struct")
            .retain(|name, value| defaults[name] != *value);
        fields.sort_all_objects();
        Digest::sha256(&serde_json::to_vec(&(fields, files)).expect("plain data"))
    }
}

/// Where a push stands.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct PushStatus {
    /// The version.
    pub model_ref: ModelRef,
    /// Of its job.
    pub status: JobStatus,
    /// Set while a connected seed expects files. It needs no token, so keep it secret.
    pub upload_url: Option<String>,
    /// With TLS, the PEM certificates of the authorities that sign the nodes' certificates. Set with `upload_url`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub upload_authorities: Option<String>,
    /// The nodes in service that have staged the version.
    pub copies: u64,
    /// The push has succeeded when `copies` reaches this: 2, unless only one node can have it or it has another source.
    pub wanted_copies: u64,
    /// Why the job failed, or no second copy can be made.
    pub error: Option<String>,
    /// The job failed because a node or the upload went away. The same request with another `job_id` continues it.
    pub interrupted: bool,
    /// What the job is waiting for.
    pub waiting: Option<Wait>,
    /// The node that takes the upload.
    pub seed_node_id: NodeId,
}

impl PushStatus {
    /// Creates a status with no copies, error or upload URL.
    pub fn new(model_ref: ModelRef, status: JobStatus, seed_node_id: NodeId) -> Self {
        Self {
            model_ref,
            status,
            upload_url: None,
            upload_authorities: None,
            copies: 0,
            wanted_copies: 1,
            error: None,
            interrupted: false,
            waiting: None,
            seed_node_id,
        }
    }
}

/// The base files against which the caller can send deltas.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct UploadOffer {
    /// The SHA-256 of each file. A delta names its base file by its index here.
    pub base_files: Vec<Digest>,
}

/// The seed's response to an [`UploadOffer`], which says what to upload.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct UploadPlan {
    /// The size of every block of a file, except its last.
    pub block_size_bytes: u32,
    /// The files of which the seed lacks blocks.
    pub files: Vec<MissingBlocks>,
    /// For each offered base file, whether the seed has it.
    pub has_base: Vec<bool>,
    /// The number of concurrent requests that the seed can use, or 0 if it does not report that.
    #[serde(default)]
    pub requests: usize,
}

/// The blocks that a seed lacks of one file.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct MissingBlocks {
    /// The file's path in the manifest.
    pub path: String,
    /// The number of the file's first block.
    pub first_block: u32,
    /// The numbers of the missing blocks, as ranges.
    pub blocks: Vec<Range<u32>>,
}

/// Precedes each block of an upload, as three little-endian numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BlockHeader {
    /// The block's number.
    pub block: u32,
    /// The number of bytes that follow. If that is less than the block's size, the block is compressed.
    pub len: u32,
    /// The CRC-32 of the decoded block. It detects a delta against the wrong base before the whole file is hashed.
    pub crc: u32,
}

impl BlockHeader {
    /// The size of an encoded header.
    pub const BYTES: usize = 12;

    /// Creates a header.
    pub const fn new(block: u32, len: u32, crc: u32) -> Self {
        Self { block, len, crc }
    }

    /// Encodes the header for sending.
    pub fn encode(self) -> [u8; Self::BYTES] {
        let fields = [self.block, self.len, self.crc].map(u32::to_le_bytes);
        std::array::from_fn(|at| fields[at / 4][at % 4])
    }

    /// Reads [`Self::encode`]'s bytes.
    pub fn decode(bytes: [u8; Self::BYTES]) -> Self {
        let field = |at: usize| u32::from_le_bytes(std::array::from_fn(|byte| bytes[4 * at + byte]));
        Self::new(field(0), field(1), field(2))
    }
}

/// The last segment of the upload URL for a manifest, on the node that registered with this secret.
pub fn upload_key(secret: &[u8], manifest: &Digest) -> Digest {
    Digest::sha256(&[manifest.as_bytes(), secret].concat())
}
