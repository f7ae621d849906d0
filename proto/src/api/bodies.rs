//! The bodies that create jobs and pins. Clients send these types, and masters derive their parser and `/openapi.json`
//! from them. A new field is serialized only if it is set, because masters of the previous release refuse it.

use super::{ChosenBy, JobPolicy, ManifestSpec, MinReady, ModelSpec, PinSpec, ReplicaPolicy, at_most};
use crate::{digest::Digest, ids::ModelRef, manifest::MAX_TARGETS};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use utoipa::ToSchema;

/// A job whose files a node lists from a source.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
#[schema(as = SourceJobRequest)]
pub struct SourceJob {
    /// Makes the request safe to retry. Default: a new UUID.
    pub job_id: Option<String>,
    /// `hf://`, `oci://`, `s3://`, `gs://`, `az://`, an HTTP URL, a file or directory on the seed, or a staged version:
    /// `model://ID@REVISION` or `pin://NAME`.
    #[schema(required = true)]
    pub source: String,
    /// Glob patterns of files to distribute. Default: all files.
    pub include: Vec<String>,
    /// Glob patterns of files to skip; applied after `include`.
    pub exclude: Vec<String>,
    /// Keep `.git` and `.cache/huggingface`.
    pub keep_metadata: bool,
    /// Overrides parts of the name that is derived from the source.
    pub model: ModelSpec,
    /// Default: a node with access to the source, replaced if it goes down.
    pub seed_node_id: Option<String>,
    /// Nodes that each download a share of the source, 1 to 16. Default: 1.
    pub seeds: Option<u32>,
    /// Explicit targets. Cannot be combined with `selector` or `count`.
    pub target_nodes: Option<Vec<String>>,
    /// Targets the nodes in service that have all of these labels; `{}` matches every node.
    pub selector: Option<BTreeMap<String, String>>,
    /// Targets this many of the matching nodes.
    pub count: Option<u32>,
    /// Attempts and deadline.
    pub policy: Option<JobPolicy>,
    /// -10 to 10. Default: 0.
    pub priority: Option<i64>,
    /// Check the request and describe the job, but do not create it.
    pub dry_run: bool,
    /// Keep one format of weights: `auto`, a format such as `safetensors`, or `gguf:Q4_K_M`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub weights: Option<String>,
    /// The text of a detached OpenSSF signature, at most 256 KiB. It is staged as `model.sig`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub signature: Option<String>,
    /// The version to send deltas against. Default: another version of the model.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub base: Option<ModelRef>,
}

impl SourceJob {
    /// The digest that identifies this request. It does not cover the source's listing, so a retry finds its job even
    /// if the source has changed. Fields with default values are omitted, so adding a field keeps stored digests valid.
    pub fn digest(&self) -> Digest {
        const IGNORED: [&str; 3] = ["job_id", "dry_run", "base"];
        let defaults = serde_json::json!(Self::default());
        let mut fields = serde_json::json!(self);
        fields
            .as_object_mut()
            .expect("a struct")
            .retain(|name, value| defaults[name] != *value && !IGNORED.contains(&name.as_str()));
        fields.sort_all_objects();
        Digest::sha256(fields.to_string().as_bytes())
    }
}

/// A job whose request lists the files.
// Required fields are optional here, so that one response can name all that are missing.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(expecting = "an object")]
#[schema(as = ManifestJobRequest)]
pub struct ManifestJob {
    /// Makes the request safe to retry. Default: a new UUID.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub job_id: Option<String>,
    /// The model version; must agree with the manifest.
    #[schema(required = true, nullable = false)]
    pub model: Option<ModelSpec>,
    /// What is distributed.
    #[schema(required = true, nullable = false)]
    pub manifest: Option<ManifestSpec>,
    /// The node that downloads from the source. Required with `target_nodes`. Otherwise the default is one that can read it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub seed_node_id: Option<String>,
    /// Target node ids, at most 4,096. Required unless there is a `selector` or a `count`.
    #[serde(
        default,
        deserialize_with = "at_most::<MAX_TARGETS, _, _>",
        skip_serializing_if = "Option::is_none"
    )]
    pub target_nodes: Option<Vec<String>>,
    /// Target the nodes in service that have all of these labels. `{}` matches every node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub selector: Option<BTreeMap<String, String>>,
    /// Target this many of the matching nodes.
    #[schema(minimum = 1)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub count: Option<u32>,
    /// Checked against the nodes named.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replica_policy: Option<ReplicaPolicy>,
    /// Attempts and deadline.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub policy: Option<JobPolicy>,
    /// -10 to 10. Higher values get a node's link, slots and space first. Default: 0.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub priority: Option<i64>,
    /// Nodes that each download a share of the source. Default: 1.
    #[schema(minimum = 1, maximum = 16)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub seeds: Option<u32>,
    /// How the caller chose the nodes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub chosen_by: Option<ChosenBy>,
    /// The version to send deltas against. Default: another version of the model.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub base: Option<ModelRef>,
    /// Check the request and describe the job, but do not create it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dry_run: Option<bool>,
    /// The caller has found that a file is damaged or a shard is missing, so the version takes no name from a whole one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub incomplete: Option<bool>,
}

/// Creates or updates a pin. With neither `source` nor `manifest`, only the settings of an existing pin change.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = ApplyPin)]
pub struct PinRequest {
    /// 1 to 63 of `a-z 0-9 . _ -`, starting with a letter or digit.
    #[schema(pattern = "^[a-z0-9][a-z0-9._-]{0,62}$")]
    pub name: String,
    /// Replaces all of the pin's settings.
    pub settings: PinSpec,
    /// A source as in a job. It is listed once, during this request.
    pub source: Option<String>,
    /// Glob patterns of the source's files to pin. Default: all files.
    #[serde(default)]
    pub include: Vec<String>,
    /// Glob patterns of the source's files to skip.
    #[serde(default)]
    pub exclude: Vec<String>,
    /// Keep one format of the source's weights: `auto`, a format such as `safetensors`, or `gguf:Q4_K_M`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub weights: Option<String>,
    /// The text of a detached OpenSSF signature of the source, at most 256 KiB. It is staged as `model.sig`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub signature: Option<String>,
    /// The version to send deltas against. Default: the pin's current version.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub base: Option<ModelRef>,
    /// The options that selected the files of `manifest`, such as `--weights auto`. An update warns if it drops them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub filters: Vec<String>,
    /// What the user typed, if the caller has turned it into `manifest` or another `source`. It is only shown.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub typed_source: Option<String>,
    /// How the caller made `manifest`, or with a `source` only the path of `signature`. It is only stored, for `pin export`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub typed_request: Option<super::VersionRequest>,
    /// The `lock` that `pin export` printed for `source`, or that a pin has stored for it. A branch or tag is read at that commit, and any other source that has
    /// changed is refused.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lock: Option<String>,
    /// Keep the source's `.git` and `.cache/huggingface`.
    #[serde(default)]
    pub keep_metadata: bool,
    /// Overrides parts of the name that is derived from the source.
    #[serde(default)]
    pub model: ModelSpec,
    /// The files, instead of a source.
    pub manifest: Option<ManifestSpec>,
    /// Refuse a change unless the pin has this generation. 0 means that it must not exist.
    pub if_generation: Option<u64>,
    /// Report the outcome, and change nothing.
    #[serde(default)]
    pub dry_run: bool,
    /// For a dry run: the bytes that other changes will take first, by node.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub planned_bytes: BTreeMap<String, u64>,
    /// Accept a version with missing shards or Git LFS pointers.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub allow_incomplete: bool,
    /// Never evict the last copy of a version that fell out of `keep`. Default: unchanged, or false for a new pin.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keep_last_copy: Option<bool>,
    /// How many nodes must have an update before it becomes current. Default: unchanged, or `100%` for a new pin.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub min_ready: Option<MinReady>,
    /// Stage the update without switching to it. `false` promotes a held update. Default: false with a source or
    /// manifest, and otherwise unchanged.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hold: Option<bool>,
    /// The program that manages the pin. It is set at creation, and every update must repeat it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub owner: Option<String>,
    /// Retry failed nodes now, even if the request changes nothing.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub retry: bool,
    /// Let engines reload again after a failure has stopped them.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub resume_reloads: bool,
    /// Drop the good version if it is beyond `keep`. Lowering `keep` does that too.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub release_good_version: bool,
    /// How many engines reloads may make unavailable. Default: unchanged, or `25%` for a new pin.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_reloading: Option<super::MaxReloading>,
    /// The training step of the version.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub step: Option<u64>,
    /// What `POST /api/v1/pins/{name}/begin` returned when the work on this update began. Default: this request's arrival.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub began: Option<u64>,
    /// Change nothing, and warn with `superseded`, if a rollback or an update that began later has set another version.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unless_superseded: bool,
}
