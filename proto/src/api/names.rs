//! Branches, tags and the commits that they refer to.

use super::{ListRequest, ManifestSpec, Warning};
use crate::ids::ModelRef;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The provider of models from a Hugging Face hub.
pub const HUB_PROVIDER: &str = "huggingface";
/// The placeholder organization for a repository whose name has none, as in `hf://-/gpt2`.
pub const NO_ORGANIZATION: &str = "-";

/// `GET /api/v1/models/refs`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct RefList {
    /// Sorted by model id.
    pub models: Vec<ModelRefs>,
    /// Absent on the last page.
    pub next_page_token: Option<String>,
}

/// The names of one model.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ModelRefs {
    /// Matches in any letter case.
    pub model_id: String,
    /// Ids that the hub redirects to this one.
    pub former_ids: Vec<String>,
    /// Its branches and tags.
    pub refs: Vec<RefView>,
}

/// A branch or tag.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct RefView {
    /// For example `main`.
    pub name: String,
    /// The commit id that engines see.
    pub commit: String,
    /// The versions that hold the commit's files. Empty if pull-through has resolved the name and none is staged.
    pub versions: Vec<ModelRef>,
    /// The nodes that have found their copy of the commit incomplete, and serve an earlier one by this name.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub passed_over_by: Vec<crate::ids::NodeId>,
}

/// A [`ListRequest`] and the options of the listing.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ListSource {
    /// The source and its patterns.
    #[serde(flatten)]
    pub request: ListRequest,
    /// The one format of weights to select.
    pub weights: Option<String>,
    /// A detached signature, to be staged as `model.sig`.
    pub signature: Option<String>,
    /// Whether a target node has trusted keys. A signed source is then listed as that node would list it.
    #[serde(default)]
    pub wants_signature: bool,
    /// Whether the caller ignores warnings, so that the node need not read the model's documents and headers.
    #[serde(default)]
    pub names_only: bool,
    /// Whether to give one warning for each file that `weights` drops, as a dry run does.
    #[serde(default)]
    pub is_detailed: bool,
    /// If set, the node also downloads the files, and compares them with this stored version.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub compare_with: Option<SealedVersion>,
    /// This release always sends true. Without it, a node of 0.8.0 refuses to list commit ids of 64 digits and Xet hashes.
    #[serde(default)]
    pub allows_new_formats: bool,
    /// The scope of the caller's token. Links and redirects must stay within it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scope: Option<crate::scope::Scope>,
}

/// What a node needs in order to check a source's files against a version's seal.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct SealedVersion {
    /// The digest of the version's manifest.
    pub manifest: crate::digest::Digest,
    /// The seal that the files must reproduce.
    pub seal: crate::manifest::Seal,
}

/// A node's response to [`ListSource`].
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct SourceListing {
    /// The selected files.
    pub manifest: ManifestSpec,
    /// Skipped files and signs of an incomplete model.
    pub warnings: Vec<Warning>,
    /// The request's `weights`, echoed to show that the node understood that option.
    pub weights: Option<String>,
    /// The branch or tag of a hub source. `None` if it named a commit.
    pub name: Option<String>,
    /// The commit of a hub source.
    pub tree: Option<CommitTree>,
    /// The id of a hub's commit, or the digest of a registry's manifest.
    #[serde(default)]
    pub commit: Option<String>,
    /// A file has no digest, ETag or time, so nothing shows whether it has changed since another listing.
    #[serde(default)]
    pub is_unversioned: bool,
    /// Present if a file has no digest: two revisions derived from the location, sizes and ETags, of which the second
    /// also depends on the node's endpoint. The master then mixes in the modification times.
    #[serde(default)]
    pub base_revisions: Option<[String; 2]>,
    /// Whether the files reproduce the seal of [`ListSource::compare_with`].
    #[serde(default)]
    pub has_sealed_bytes: Option<bool>,
    /// Set by the master if a file has no digest: a short digest of the location and of all that the source said about the files.
    /// It is the same on every cluster, whatever name the version gets. `None` if the listing is unversioned.
    #[serde(skip)]
    pub fingerprint: Option<String>,
}

/// Every file of a commit, whether or not it is staged.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct CommitTree {
    /// The repository's id, as the hub spells it.
    pub repo: String,
    /// The commit id, as 40 or 64 hex digits.
    pub commit: String,
    /// The `pipeline_tag` in the hub's description of the model, or empty if there is none.
    pub pipeline_tag: String,
    /// The `library_name` in the hub's description of the model, or empty if there is none.
    pub library_name: String,
    /// Whether `files` may be incomplete.
    pub is_partial: bool,
    /// The commit's files, sorted by path.
    pub files: Vec<TreeFile>,
    /// The files that the commit's signature leaves out on purpose, if the listing read it.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unsigned: Vec<String>,
}

impl CommitTree {
    /// The path and size of each file.
    pub fn sizes(&self) -> Vec<(&str, u64)> {
        self.files
            .iter()
            .map(|file| (&*file.path, file.size_bytes))
            .collect()
    }

    /// The file at this path.
    pub fn file(&self, path: &str) -> Option<&TreeFile> {
        let at = self.files.binary_search_by_key(&path, |file| &file.path).ok()?;
        Some(&self.files[at])
    }
}

/// One file of a [`CommitTree`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct TreeFile {
    /// The file's path, relative to the repository.
    pub path: String,
    /// The file's exact size.
    pub size_bytes: u64,
    /// The file's checksum, in the same form as in a manifest.
    pub checksum: String,
}

impl TreeFile {
    /// Whether the hub has masked the file's hash, as it does for callers without access to a gated repository.
    pub fn is_masked(&self) -> bool {
        self.checksum.ends_with('*')
    }
}
