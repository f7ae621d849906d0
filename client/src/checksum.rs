//! Computes the checksums that a manifest declares for its files.

use mooncake_proto::manifest::Checksum;
use sha2::digest::DynDigest;

pub(crate) type Hasher = Box<dyn DynDigest + Send>;

/// The hasher for a file's declared digest, the digest's prefix, and its hex digits.
pub(crate) fn declared(checksum: &Checksum, size_bytes: u64) -> Option<(Hasher, &'static str, String)> {
    if let Some(digest) = checksum.sha256() {
        return Some((Box::new(sha2::Sha256::default()), "sha256:", digest.to_string()));
    }
    let id = checksum.git_blob_id()?;
    let mut hasher = Box::new(sha1::Sha1::default());
    hasher.update(format!("blob {size_bytes}\0").as_bytes());
    Some((hasher, Checksum::GIT_BLOB_PREFIX, id.to_ascii_lowercase()))
}

pub(crate) fn hex(hasher: Hasher) -> String {
    hasher
        .finalize()
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect()
}
