//! The formats of a hub's repositories, and the checksum that each gives a file.
//!
//! A repository has git's SHA-1 or SHA-256 object format. Its large files are in Git LFS, or from storage version 2 only
//! in Xet. The field names are those that `huggingface_hub` reads.

use crate::{source::file::SourceFile, task::TaskFailure};
use mooncake_proto::{
    catalog::{SHA256_ID_DIGITS, is_commit},
    failure::Code,
    manifest::HubHash,
    text::cut,
};
use serde::Deserialize;
use serde_json::Value;

/// The format that a repository declares. A hub may omit both fields, so the ids themselves decide how they are parsed.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Format {
    hash_algorithm: Value,
    storage_version: Value,
}

/// A file or directory in the listing of a commit.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct TreeEntry {
    pub(super) r#type: String,
    pub(super) path: String,
    #[serde(default)]
    pub(super) size: u64,
    /// The git blob id. For a large file it is that of its pointer.
    oid: String,
    lfs: Option<Lfs>,
    xet_hash: Option<String>,
}

#[derive(Deserialize)]
struct Lfs {
    oid: String,
}

/// A repository format that this release cannot verify, as the error names it.
#[derive(Debug, PartialEq)]
pub(super) struct UnknownFormat(String);

impl UnknownFormat {
    pub(super) fn failure(self, source: &SourceFile) -> TaskFailure {
        let message = format!(
            "{source} has a repository format that this release cannot verify: {}. Upgrade Mooncake, or download the \
             files and distribute their directory",
            cut(&self.0)
        );
        TaskFailure::fatal(Code::SourceInvalid, message)
    }
}

impl Format {
    /// Fails unless this release can read the repository that has this commit.
    pub(super) fn check(&self, commit: &str) -> Result<(), UnknownFormat> {
        let (algorithm, storage) = (&self.hash_algorithm, &self.storage_version);
        if !algorithm.is_null() && !matches!(algorithm.as_str(), Some("sha1" | "sha256")) {
            Err(UnknownFormat(format!("hashAlgorithm {algorithm}")))
        } else if !storage.is_null() && !matches!(storage.as_u64(), Some(0..=2)) {
            Err(UnknownFormat(format!("storageVersion {storage}")))
        } else if !is_commit(commit) {
            Err(UnknownFormat(format!(
                "the commit id {commit:?} is not 40 or 64 hex digits"
            )))
        } else {
            Ok(())
        }
    }
}

impl TreeEntry {
    /// The file's checksum, as a manifest has it. A gated repository may send asterisks in place of the digits.
    pub(super) fn checksum(&self) -> Result<String, UnknownFormat> {
        // A node's hub endpoint sends an empty Xet hash, so that clients do not cache a listing that may grow.
        let xet_hash = self.xet_hash.as_ref().filter(|hash| !hash.is_empty());
        let (kind, hex) = match (&self.lfs, xet_hash) {
            (Some(lfs), _) => return Ok(format!("sha256:{}", lfs.oid)),
            (None, Some(hash)) => (HubHash::Xet, hash),
            (None, None) if self.oid.len() == SHA256_ID_DIGITS => (HubHash::GitSha256, &self.oid),
            (None, None) => (HubHash::GitSha1, &self.oid),
        };
        if hex.len() != kind.digits() && !hex.ends_with('*') {
            Err(UnknownFormat(format!(
                "an id of {} digits for {:?}",
                hex.len(),
                self.path
            )))
        } else {
            Ok(format!("{}{hex}", kind.prefix()))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;
    use std::assert_matches;

    #[test]
    fn xet_hash_is_used_as_the_checksum_only_if_the_file_has_no_lfs_sha256() {
        let (short, long) = ("a".repeat(40), "b".repeat(64));
        for (mut fields, expected) in [
            (json!({"oid": short}), format!("git-blob-sha1:{short}")),
            (
                json!({"oid": short, "xetHash": ""}),
                format!("git-blob-sha1:{short}"),
            ),
            (json!({"oid": long}), format!("git-blob-sha256:{long}")),
            (
                json!({"oid": short, "xetHash": long}),
                format!("xet-file-hash:{long}"),
            ),
            (
                json!({"oid": short, "xetHash": "*", "lfs": {"oid": long}}),
                format!("sha256:{long}"),
            ),
        ] {
            (fields["type"], fields["path"]) = ("file".into(), "w".into());
            let entry: TreeEntry = serde_json::from_value(fields).unwrap();
            assert_eq!(entry.checksum(), Ok(expected));
        }
    }

    #[test]
    fn unknown_format_is_refused_and_named_in_the_error() {
        let check = |fields, digits| {
            serde_json::from_value::<Format>(fields)
                .unwrap()
                .check(&"a".repeat(digits))
        };
        assert_eq!(
            check(json!({"hashAlgorithm": "sha256", "storageVersion": 2}), 64),
            Ok(())
        );
        assert_eq!(check(json!({"hashAlgorithm": null}), 40), Ok(()));
        for (fields, digits, name) in [
            (json!({"hashAlgorithm": "blake3"}), 64, "blake3"),
            (json!({"storageVersion": 3}), 40, "storageVersion 3"),
            (json!({}), 128, "commit id"),
        ] {
            assert_matches!(check(fields, digits), Err(UnknownFormat(format)) if format.contains(name));
        }
    }
}
