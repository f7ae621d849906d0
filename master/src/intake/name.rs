//! The revision of a listed commit, and the branch or tag by which a job, a pin or a pull asked for it.

use super::{
    content::{Overlap, stored_manifest},
    model_of,
    resolve::Blob,
};
use crate::problem::ApiError;
use mooncake_model_files::{Entry, subset_revision};
use mooncake_proto::{
    api::{CommitTree, HUB_PROVIDER, ListRequest, SourceListing},
    ids::{MAX_MODEL_COMPONENT_BYTES, ModelRef},
    source::{Reference, Source, registry::Object},
};
use mooncake_state::{HubFacts, Naming, RefName, State};

/// A larger listing of a commit is not stored, and a pull of that commit fetches all of it.
pub(super) const MAX_TREE_BYTES: usize = 8 << 20;

/// What the command records, and the listing that it refers to.
#[derive(Default)]
pub(crate) struct Name {
    pub naming: Naming,
    pub(super) tree: Option<Blob>,
}

/// Refuses to store a hub's default branch or a registry's default tag under the caller's revision, which was probably
/// meant to select the content.
pub(super) fn check_revision(listing: &SourceListing, request: &ListRequest) -> Result<(), ApiError> {
    let Some(revision) = &request.model.revision else {
        return Ok(());
    };
    let refuse = |default: &str, form: &str| {
        let detail = format!(
            "this would store the files of {default} under the name {:?}. To download that revision, write the source \
             as {form}REVISION and omit this field. To rename {default}, write {form}{default}",
            mooncake_proto::text::cut(revision)
        );
        Err(ApiError::invalid("/model/revision", detail))
    };
    if is_untagged(&request.source) {
        return refuse("latest", "oci://REGISTRY/REPO:");
    }
    let Some(tree) = &listing.tree else {
        return Ok(());
    };
    let names_one = ["@", "/tree/", "/blob/", "/resolve/"]
        .iter()
        .any(|mark| request.source.contains(mark));
    if names_one || (!tree.commit.is_empty() && revision.starts_with(&tree.commit)) {
        return Ok(());
    }
    refuse("main", "hf://ORG/NAME@")
}

/// If a caller's manifest with other files or other kinds of checksum has taken a commit's revision, gives the listing
/// of that whole commit a subset revision instead. The listing keeps that revision after the caller's version is gone.
/// This blocks.
pub(super) fn avoid_taken_revision(state: &State, listing: &mut SourceListing) {
    let whole = model_of(&listing.manifest);
    if listing.commit.as_ref() != Some(&whole.revision) {
        return;
    }
    let files = listing.manifest.files.iter().flatten().map(|file| Entry {
        path: file.path.clone().unwrap_or_default(),
        size_bytes: file.size_bytes.unwrap_or(0),
        checksum: file.checksum.clone(),
        url: String::new(),
    });
    let files = Vec::from_iter(files);
    let subset = ModelRef {
        revision: subset_revision(&whole.revision, &files),
        ..whole.clone()
    };
    let is_taken = match stored_manifest(state, &whole).and_then(|digest| state.manifest(&digest)) {
        Some(stored) => {
            Overlap::of(&stored, state.matches_extra_digests(&whole), &files) == Overlap::Compatible
        }
        None => stored_manifest(state, &subset).is_some(),
    };
    if is_taken {
        listing.manifest.revision = Some(subset.revision);
    }
}

/// Whether `source` is a registry's repository without a tag or digest.
fn is_untagged(source: &str) -> bool {
    matches!(
        Source::parse(source.trim()),
        Ok(Source::Registry(Reference {
            tag: None,
            object: Object::Tag(_),
            ..
        }))
    )
}

impl From<RefName> for Name {
    fn from(name: RefName) -> Self {
        let mut named = Self::default();
        named.naming.name = name;
        named
    }
}

impl Name {
    /// The name that the listing records. `None` if the version has a hub's provider but another kind of source, and so
    /// must not move the hub's names.
    pub(super) fn of(listing: &SourceListing) -> Option<Self> {
        let Some(tree) = &listing.tree else {
            let tag = listing
                .name
                .clone()
                .filter(|tag| tag.len() <= MAX_MODEL_COMPONENT_BYTES);
            let name = tag.map_or(RefName::Default, RefName::Named).into();
            return (listing.manifest.provider.as_deref() != Some(HUB_PROVIDER)).then_some(name);
        };
        let mut name = Self::of_commit(listing.name.as_deref(), tree);
        // Files that are stored under another revision no longer count as that commit.
        let revision = listing.manifest.revision.as_deref();
        if !revision.is_some_and(|revision| revision.starts_with(&tree.commit)) {
            (name.naming.hub, name.tree) = (None, None);
        }
        Some(name)
    }

    pub(super) fn of_commit(name: Option<&str>, tree: &CommitTree) -> Self {
        let fits = |text: &&str| text.len() <= MAX_MODEL_COMPONENT_BYTES;
        let bounded = |text: &str| Some(text).filter(fits).unwrap_or_default().to_owned();
        let json = serde_json::to_vec(tree).expect("plain data");
        let blob = (json.len() <= MAX_TREE_BYTES && !tree.is_partial).then(|| Blob::new(json));
        let mut hub = HubFacts::default();
        (hub.repo, hub.tree) = (bounded(&tree.repo), blob.as_ref().map(|blob| blob.digest));
        (hub.pipeline_tag, hub.library_name) = (bounded(&tree.pipeline_tag), bounded(&tree.library_name));
        let naming = Naming {
            name: name
                .filter(fits)
                .map_or(RefName::Commit, |name| RefName::Named(name.into())),
            hub: Some(hub),
            ..Default::default()
        };
        Self { naming, tree: blob }
    }
}
