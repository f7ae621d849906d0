//! Computes the checksums that a manifest declares for its files.
//!
//! One core hashes a whole file, which limits a download. Without the processor's SHA instructions, `ring` is faster
//! than `sha2`.

use mooncake_proto::{digest::Digest, manifest::Checksum};
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, SHA256};

pub(crate) type Hasher = ring::digest::Context;

/// The hasher for a file's declared digest, the digest's prefix, and its hex digits.
pub(crate) fn declared(checksum: &Checksum, size_bytes: u64) -> Option<(Hasher, &'static str, String)> {
    if let Some(digest) = checksum.sha256() {
        return Some((Hasher::new(&SHA256), "sha256:", digest.to_string()));
    }
    let id = checksum.git_blob_id()?.to_ascii_lowercase();
    Some((git_blob(size_bytes), Checksum::GIT_BLOB_PREFIX, id))
}

/// The hasher for the git id of a file of this size.
pub(crate) fn git_blob(size_bytes: u64) -> Hasher {
    let mut hasher = Hasher::new(&SHA1_FOR_LEGACY_USE_ONLY);
    hasher.update(format!("blob {size_bytes}\0").as_bytes());
    hasher
}

pub(crate) fn hex(hasher: Hasher) -> String {
    let digest = hasher.finish();
    digest.as_ref().iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Hub clients name cached files by this. For a hub model it equals the hub's own.
pub(crate) fn etag(checksum: &Checksum, path: &str, root: &str) -> String {
    let digest = checksum.sha256().map(|digest| digest.to_string());
    digest
        .or(checksum.git_blob_id().map(str::to_owned))
        .unwrap_or_else(|| derived_id(root, path))
}

/// Equal on all nodes, and different for different content.
pub(crate) fn derived_id(root: &str, path: &str) -> String {
    Digest::sha256(format!("{root}/{path}").as_bytes()).to_string()[..40].to_owned()
}
