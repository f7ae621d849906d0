//! What a node offers of one commit to one caller: which files it lists, and what it does about one that it lacks.

use mooncake_proto::{
    api::{CommitTree, TreeFile},
    names::{Commit, Entry, Revision},
};
use std::{collections::HashSet, sync::Arc};

#[derive(Clone, Default)]
pub(super) struct Offer {
    pub(super) repo: String,
    pub(super) commit: String,
    /// The versions on this node, the most useful first.
    pub(super) versions: Vec<Entry>,
    /// Whether those versions together have every file of the commit.
    pub(super) is_whole: bool,
    /// Whether the commit only seems whole, because of a revision name that a caller chose. Pull-through checks that
    /// against the hub's listing.
    pub(super) is_presumed_whole: bool,
    pub(super) is_fallback: bool,
    pub(super) description: Revision,
    pub(super) tree: Option<Arc<CommitTree>>,
    pub(super) may_pull: bool,
    pub(super) caller: crate::policy::Caller,
}

/// What to do about a file that no version on this node has.
#[derive(Debug, PartialEq)]
pub(super) enum Missing<'a> {
    /// The commit does not have the file, and the client may cache that.
    Absent,
    /// The file is not listed on this node, but may be later.
    NotStaged,
    /// The file must be pulled. If the pull fails, that is an error only for a listed file.
    Pull { file: &'a TreeFile, is_listed: bool },
    /// The file is listed, but this caller may not trigger a pull.
    Refused,
}

impl Offer {
    /// Fills in the offer from the local commit that the requested name resolves to.
    pub(super) fn set_local(&mut self, commit: &Commit<'_>) {
        self.commit = commit.id.to_owned();
        self.versions = commit.versions.iter().copied().cloned().collect();
        (self.is_whole, self.is_fallback) = (commit.is_whole(), commit.is_fallback);
        let has_hub_name = commit
            .versions
            .iter()
            .any(|entry| entry.model.revision == commit.id);
        self.is_presumed_whole = self.may_pull && has_hub_name;
        if let Some(record) = commit.record {
            self.description = record.clone();
        }
    }

    pub(super) fn set_tree(&mut self, tree: Arc<CommitTree>) {
        (self.repo, self.commit) = (tree.repo.clone(), tree.commit.clone());
        self.description.pipeline_tag.clone_from(&tree.pipeline_tag);
        self.description.library_name.clone_from(&tree.library_name);
        self.tree = Some(tree);
    }

    /// Checks whether a commit that was presumed whole really is, by comparing its listing with the `staged` paths.
    pub(super) fn confirm(&mut self, staged: &HashSet<&str>) {
        if let Some(tree) = &self.tree {
            self.is_whole = tree.files.iter().all(|file| staged.contains(&*file.path));
            self.is_presumed_whole = self.is_whole && tree.is_partial;
        }
    }

    pub(super) fn has_weights(&self) -> bool {
        self.versions.iter().any(|entry| !entry.lacks_weights)
    }

    /// Whether a listing of only the staged files would let a download succeed without weights that it should get.
    pub(super) fn needs_tree(&self) -> bool {
        !self.is_whole && self.versions.iter().all(Entry::awaits_weights)
    }

    /// The commit's full listing, if clients get that instead of only the staged files.
    ///
    /// If someone staged one format, the others are not listed, because an engine that downloads every file would pull
    /// them. GGUF is the exception: an engine picks one quantization from the listing.
    pub(super) fn listed_tree(&self) -> Option<&CommitTree> {
        let is_chosen =
            |entry: &Entry| !entry.is_pulled() && !entry.lacks_weights && entry.model.format != "gguf";
        let lists_all = !self.has_weights() || (self.may_pull && !self.versions.iter().any(is_chosen));
        self.tree.as_deref().filter(|_| lists_all && !self.is_whole)
    }

    /// Whether the listing of this commit id can still grow.
    pub(super) fn is_partial(&self) -> bool {
        !self.is_whole && self.listed_tree().is_none_or(|tree| tree.is_partial)
    }

    pub(super) fn missing(&self, path: &str) -> Missing<'_> {
        let is_listed = self.listed_tree().is_some();
        match self
            .tree
            .as_deref()
            .map(|tree| (tree.file(path), tree.is_partial))
        {
            _ if self.is_presumed_whole => Missing::NotStaged,
            _ if self.is_whole => Missing::Absent,
            Some((None, false)) => Missing::Absent,
            Some((Some(file), _)) if self.may_pull => Missing::Pull { file, is_listed },
            Some((Some(_), _)) if is_listed && self.needs_tree() => Missing::Refused,
            _ => Missing::NotStaged,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mooncake_proto::{catalog::Version, ids::ModelRef};

    /// Builds an offer with one subset of a commit. The commit also has the file `other`.
    fn offer(format: &str, is_pulled: bool, may_pull: bool) -> Offer {
        let model = ModelRef {
            model_id: "m".into(),
            revision: "a".repeat(40) + "-0123456789ab",
            format: format.into(),
            provider: mooncake_proto::api::HUB_PROVIDER.into(),
        };
        let version = Version {
            model,
            path: Default::default(),
            intact: true,
            commit: String::new(),
            pins: Vec::new(),
            pulled_as: Vec::from_iter(is_pulled.then(String::new)),
        };
        let mut tree = CommitTree::default();
        tree.files.push(TreeFile {
            path: "other".into(),
            size_bytes: 1,
            checksum: String::new(),
        });
        Offer {
            versions: vec![Entry::new(version, format == "files")],
            tree: Some(Arc::new(tree)),
            may_pull,
            ..Offer::default()
        }
    }

    #[test]
    fn listing_includes_unstaged_files_depending_on_the_staged_format_and_pull_through() {
        for (format, is_pulled, may_pull, lists_all) in [
            ("safetensors", true, true, true),
            ("safetensors", true, false, false),
            ("safetensors", false, true, false),
            ("gguf", false, true, true),
            ("gguf", false, false, false),
            ("files", false, false, true),
        ] {
            let offer = offer(format, is_pulled, may_pull);
            assert_eq!(
                (offer.listed_tree().is_some(), offer.is_partial()),
                (lists_all, !lists_all),
                "{format}"
            );
        }
    }

    #[test]
    fn file_is_reported_absent_only_if_the_commit_lacks_it() {
        let mut chosen = offer("safetensors", false, false);
        assert_eq!(
            [chosen.missing("other"), chosen.missing("none")],
            [Missing::NotStaged, Missing::Absent]
        );
        chosen.may_pull = true;
        std::assert_matches!(chosen.missing("other"), Missing::Pull { is_listed: false, .. });
        chosen.tree = None;
        assert_eq!(chosen.missing("none"), Missing::NotStaged);
        assert_eq!(offer("files", true, false).missing("other"), Missing::Refused);
    }
}
