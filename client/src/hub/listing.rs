//! A commit in the hub's JSON formats.

use super::{hashes::Hashes, offer::Offer, reply::Reply};
use crate::{
    checksum::{derived_id, git_blob_id},
    store::LocalCopy,
};
use mooncake_proto::{
    catalog::MAIN,
    manifest::{Checksum, HubHash},
    names::{Names, Revision},
};
use serde::Serialize;
use serde_json::{Value, json};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// A placeholder date. The cluster keeps no commit dates, but some clients need one.
const NO_DATE: &str = "1970-01-01T00:00:00.000Z";
const MAX_CARD_BYTES: u64 = 1 << 20;

/// One staged version of a commit.
pub(super) struct Part {
    pub(super) copy: Arc<LocalCopy>,
    /// The sealed root, in hex.
    pub(super) root: String,
}

/// The files of a commit that are listed to a client.
pub(super) struct Listing<'a> {
    commit: &'a str,
    /// The size and checksum of each file, by path. The checksum is a digest, unless that has yet to be computed.
    files: BTreeMap<&'a str, (u64, Checksum)>,
    /// Whether each entry includes its last commit.
    pub(super) expand: bool,
    /// Whether the client must be kept from caching the listing, because more files or hashes may follow.
    pub(super) is_provisional: bool,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Entry<'a> {
    r#type: &'static str,
    path: &'a str,
    size: u64,
    oid: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    lfs: Option<Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    last_commit: Option<Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    xet_hash: Option<String>,
}

/// How the hub identifies a file.
#[derive(Default)]
struct FileIds {
    /// The git blob id. For a large file it is that of its pointer.
    blob: Option<String>,
    /// The SHA-256 of a file in Git LFS, and the size of its pointer.
    lfs: Option<(String, usize)>,
    /// The hash of a file that is only in Xet.
    xet: Option<String>,
}

impl FileIds {
    fn new(commit: &str, size: u64, checksum: &Checksum) -> Self {
        let pointer = |spec: &str, oid: String| format!("version https://{spec}\noid {oid}\nsize {size}\n");
        let mut ids = Self::default();
        match (checksum.sha256(), checksum.hub_hash()) {
            (Some(digest), _) => {
                let pointer = pointer("git-lfs.github.com/spec/v1", format!("sha256:{digest}"));
                ids.blob = Some(git_blob_id(commit, &pointer));
                ids.lfs = Some((digest.to_string(), pointer.len()));
            }
            (_, Some((HubHash::Xet, hash))) => {
                let pointer = pointer("hf.co/spec/xet/v2", format!("xet:{hash}"));
                (ids.blob, ids.xet) = (Some(git_blob_id(commit, &pointer)), Some(hash.into()));
            }
            (_, blob) => ids.blob = blob.map(|(_, id)| id.into()),
        }
        ids
    }
}

/// A field in the front matter of a model card, if it is one plain word.
fn card_field<'a>(card: &'a str, key: &str) -> Option<&'a str> {
    let mut lines = card
        .trim_start_matches('\u{feff}')
        .trim_start()
        .lines()
        .map(str::trim_end);
    lines.next().filter(|line| *line == "---")?;
    let value = lines
        .take_while(|line| *line != "---")
        .find_map(|line| line.strip_prefix(key)?.strip_prefix(':'))?;
    let word = value.split(" #").next()?.trim().trim_matches(['"', '\'']);
    let is_word = word
        .bytes()
        .all(|b| b.is_ascii_alphanumeric() || b"-_. ".contains(&b));
    (is_word && !matches!(word, "" | "null")).then_some(word)
}

/// Reads the start of the model card, `README.md`. Blocking.
fn card(parts: &[Part]) -> Option<String> {
    let (part, index) = parts
        .iter()
        .find_map(|part| Some((part, part.find("README.md")?)))?;
    let (mut file, mut card) = (part.copy.open_published(index).ok()?, Vec::new());
    let end = part.copy.manifest().files[index].size_bytes.min(MAX_CARD_BYTES);
    while (card.len() as u64) < end {
        card.extend_from_slice(file.read(card.len() as u64..end).ok()?);
    }
    Some(String::from_utf8_lossy_owned(card))
}

impl Part {
    /// The index of the file in the manifest.
    pub(super) fn find(&self, path: &str) -> Option<usize> {
        self.copy
            .manifest()
            .files
            .iter()
            .position(|file| file.path == path)
    }
}

/// Lists the branches and tags that resolve on this node. `main` is the commit that the node serves as `main`.
pub(super) fn refs(names: &Names<'_>, main: Option<&str>) -> Reply {
    let describe = |kind: &str, name: &str, commit: &str| json!({"name": name, "ref": format!("refs/{kind}/{name}"), "targetCommit": commit});
    // A hub does not say whether a name is a branch or a tag, so all names except `main` are listed as tags.
    let others = names.refs().into_iter().filter(|name| *name != MAIN);
    let tags = others.filter_map(|name| Some(describe("tags", name, names.resolve(name)?.id)));
    let branches = Vec::from_iter(main.map(|commit| describe("heads", MAIN, commit)));
    Reply::json(
        &json!({"branches": branches, "tags": Vec::from_iter(tags), "converts": [], "pullRequests": []}),
    )
}

impl<'a> Listing<'a> {
    pub(super) fn new(offer: &'a Offer, parts: &'a [Part], hashes: &Hashes) -> Self {
        let mut files = BTreeMap::new();
        for file in offer.listed_tree().into_iter().flat_map(|tree| &tree.files) {
            files.insert(&*file.path, (file.size_bytes, Checksum::parse(&file.checksum)));
        }
        for part in parts.iter().rev() {
            for (index, file) in part.copy.manifest().files.iter().enumerate() {
                let checksum = hashes
                    .get(&part.copy, index)
                    .map_or_else(|| file.checksum.clone(), Checksum::Sha256);
                files.insert(&file.path, (file.size_bytes, checksum));
            }
        }
        Self {
            commit: &offer.commit,
            files,
            expand: false,
            is_provisional: false,
        }
    }

    pub(super) fn lacks_hashes(&self) -> bool {
        self.files.values().any(|(_, checksum)| !checksum.is_digest())
    }

    /// The response of the model info endpoint. Blocking.
    pub(super) fn info(&self, offer: &Offer, parts: &[Part]) -> Reply {
        let siblings = self.files.iter().map(|(path, (size, checksum))| {
            let ids = FileIds::new(self.commit, *size, checksum);
            let mut sibling = json!({"rfilename": path, "size": size, "blobId": ids.blob});
            if let Some((sha256, pointer_size)) = ids.lfs {
                sibling["lfs"] = json!({"sha256": sha256, "size": size, "pointerSize": pointer_size});
            }
            sibling
        });
        let id = &offer.repo;
        let mut info = json!({
            "_id": derived_id("", id)[..24], "id": id, "modelId": id, "author": id.split_once('/').map(|(org, _)| org),
            "sha": self.commit, "private": false, "gated": false, "disabled": false, "downloads": 0, "likes": 0,
            "createdAt": NO_DATE, "lastModified": NO_DATE, "siblings": Vec::from_iter(siblings),
        });
        let Revision {
            pipeline_tag,
            library_name,
            ..
        } = &offer.description;
        let card = (pipeline_tag.is_empty() || library_name.is_empty())
            .then(|| card(parts))
            .flatten();
        let mut tags = Vec::new();
        for (key, known) in [("library_name", library_name), ("pipeline_tag", pipeline_tag)] {
            let value = Some(known.as_str()).filter(|known| !known.is_empty());
            if let Some(value) = value.or_else(|| card_field(card.as_deref()?, key)) {
                info[key] = value.into();
                tags.push(value);
            }
        }
        info["tags"] = tags.into();
        Reply::json(&info)
    }

    pub(super) fn tree(&self, dir: &str, recursive: bool) -> Reply {
        let prefix = match dir.trim_matches('/') {
            "" => String::new(),
            dir => format!("{dir}/"),
        };
        let mut entries = self.entries(|path| {
            path.strip_prefix(&prefix)
                .is_some_and(|rest| recursive || !rest.contains('/'))
        });
        let Some(last) = entries.last_mut() else {
            return Reply::no_entry(dir);
        };
        // An empty Xet hash keeps `huggingface_hub` from caching the listing, and has no other effect on it.
        if self.is_provisional {
            last.xet_hash = Some(String::new());
        }
        Reply::json(&entries)
    }

    pub(super) fn paths(&self, paths: &BTreeSet<String>) -> Reply {
        Reply::json(&self.entries(|path| paths.contains(path)))
    }

    fn entries(&self, selected: impl Fn(&str) -> bool) -> Vec<Entry<'a>> {
        let entry = |r#type, path, size, oid, lfs| Entry {
            r#type,
            path,
            size,
            oid,
            lfs,
            last_commit: self
                .expand
                .then(|| json!({"id": self.commit, "title": "", "date": NO_DATE})),
            xet_hash: None,
        };
        let dirs = self
            .files
            .keys()
            .flat_map(|path| path.match_indices('/').map(|(at, _)| &path[..at]));
        let dirs = BTreeSet::from_iter(dirs.filter(|dir| selected(dir))).into_iter();
        let dirs = dirs.map(|path| entry("directory", path, 0, derived_id(self.commit, path), None));
        let files = self.files.iter().filter(|(path, _)| selected(path));
        let files = files.map(|(path, (size, checksum))| {
            let ids = FileIds::new(self.commit, *size, checksum);
            let lfs = |(oid, pointer_size)| json!({"oid": oid, "size": size, "pointerSize": pointer_size});
            Entry {
                xet_hash: ids.xet,
                ..entry(
                    "file",
                    path,
                    *size,
                    ids.blob.unwrap_or_default(),
                    ids.lfs.map(lfs),
                )
            }
        });
        dirs.chain(files).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn card_field_is_read_only_from_the_front_matter() {
        for (card, expected) in [
            (
                "---\nlicense: mit\npipeline_tag: fill-mask\n---\n",
                Some("fill-mask"),
            ),
            (
                "\u{feff}---\r\npipeline_tag: 'fill-mask'  # BERT\r\n---\r\n",
                Some("fill-mask"),
            ),
            (
                "---\nwidget:\n  pipeline_tag: fill-mask\n---\npipeline_tag: fill-mask\n",
                None,
            ),
            ("pipeline_tag: fill-mask\n", None),
            ("---\npipeline_tag: [a, b]\n---\n", None),
        ] {
            assert_eq!(card_field(card, "pipeline_tag"), expected, "{card}");
        }
    }
}
