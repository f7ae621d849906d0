//! Branches, tags and the commits that they refer to.

use super::{ListRequest, ManifestSpec, Warning};
use crate::ids::ModelRef;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The provider of models from a Hugging Face hub.
pub const HUB_PROVIDER: &str = "huggingface";
/// Stands for the organization in the source of a repository whose name has none, as in `hf://-/gpt2`.
pub const NO_ORGANIZATION: &str = "-";

/// What to do before the cluster accepts the hub's SHA-256 and Xet formats.
pub const NEW_FORMATS_ADVICE: &str = "Programs of 0.7.0 cannot verify that. Upgrade every master and node, and remove \
                                      --max-cluster-version from the masters";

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
    /// A target has trusted keys, so a signed source is listed as that node would list it.
    #[serde(default)]
    pub wants_signature: bool,
    /// Nobody uses the warnings, so the node need not read the model's documents and headers.
    #[serde(default)]
    pub names_only: bool,
    /// For a dry run: one warning for each file that `weights` drops.
    #[serde(default)]
    pub is_detailed: bool,
    /// Also download the files, and compare them with a stored version.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub compare_with: Option<SealedVersion>,
    /// No program of 0.7.0 is left in the cluster, so a listing may have commit ids of 64 digits and Xet hashes.
    #[serde(default)]
    pub allows_new_formats: bool,
    /// Masters always set this, because a node of 0.6.0 otherwise records no modification times.
    #[serde(default)]
    pub wants_times: bool,
    /// Of the caller's token. Links and redirects must stay within it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scope: Option<crate::scope::Scope>,
}

/// All that is needed to compute a version's seal from its files.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct SealedVersion {
    /// The digest of its manifest.
    pub manifest: crate::digest::Digest,
    /// The seal that its files give.
    pub seal: crate::manifest::Seal,
}

/// A node's response to [`ListSource`].
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct SourceListing {
    /// The selected files.
    pub manifest: ManifestSpec,
    /// Skipped files and signs of an incomplete model.
    pub warnings: Vec<Warning>,
    /// The request's `weights`, which shows that the node understood them.
    pub weights: Option<String>,
    /// The branch or tag of a hub source. `None` if it named a commit.
    pub name: Option<String>,
    /// The commit of a hub source.
    pub tree: Option<CommitTree>,
    /// The id of a hub's commit, or the digest of a registry's manifest. A node of 0.6.0 gives none.
    #[serde(default)]
    pub commit: Option<String>,
    /// A file has no digest, ETag or time, so nothing shows whether it has changed since another listing.
    #[serde(default)]
    pub is_unversioned: bool,
    /// If a file has no digest: the revision that follows from the location, sizes and ETags, and one that also depends on the
    /// node's endpoint. The master adds the times.
    #[serde(default)]
    pub base_revisions: Option<[String; 2]>,
    /// The result of [`ListSource::compare_with`]. A node of 0.6.0 gives none.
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
    /// 40 or 64 hex digits.
    pub commit: String,
    /// From the hub's description; empty if it has none.
    pub pipeline_tag: String,
    /// Likewise.
    pub library_name: String,
    /// The commit may have more files than these.
    pub is_partial: bool,
    /// Sorted by path.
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
    /// Relative to the repository.
    pub path: String,
    /// Exact size.
    pub size_bytes: u64,
    /// As in a manifest.
    pub checksum: String,
}

impl TreeFile {
    /// Whether the hub has hidden its hash, as it does from those who have no access to a gated repository.
    pub fn is_masked(&self) -> bool {
        self.checksum.ends_with('*')
    }
}
