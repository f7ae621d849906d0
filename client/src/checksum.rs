//! Computes the checksums that a manifest declares for its files.
//!
//! A file is hashed on one core, which can limit a download. This module uses AWS-LC, because it is faster than `sha2`
//! on processors without SHA instructions.

mod xet;

use aws_lc_rs::digest::{Algorithm, SHA1_FOR_LEGACY_USE_ONLY, SHA256, SHA512};
use md5::{Digest as _, Md5};
use mooncake_proto::{
    catalog::SHA256_ID_DIGITS,
    digest::Digest,
    manifest::{Checksum, ExtraDigest, FileHash, HubHash},
};
use xet::XetHasher;

pub(crate) type Hasher = aws_lc_rs::digest::Context;

/// Compares a file's content with the digest in its manifest.
#[derive(Clone)]
pub(crate) struct FileCheck {
    state: HashState,
    /// The algorithm's prefix in messages.
    prefix: &'static str,
    expected_hex: String,
}

#[derive(Clone)]
enum HashState {
    Sha(Hasher),
    Md5(Md5),
    Xet(Box<XetHasher>),
}

impl std::fmt::Debug for FileCheck {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "FileCheck({}{})", self.prefix, self.expected_hex)
    }
}

impl FileCheck {
    /// Creates a check for a declared checksum. Returns `None` unless [`Checksum::is_digest`] is true.
    pub(crate) fn declared(checksum: &Checksum, size_bytes: u64) -> Option<Self> {
        let Some((kind, hex)) = checksum.hub_hash() else {
            return Some(Self {
                expected_hex: checksum.sha256()?.to_string(),
                state: HashState::Sha(Hasher::new(&SHA256)),
                prefix: "sha256:",
            });
        };
        let state = match kind {
            HubHash::GitSha1 => HashState::Sha(git_blob(&SHA1_FOR_LEGACY_USE_ONLY, size_bytes)),
            HubHash::GitSha256 => HashState::Sha(git_blob(&SHA256, size_bytes)),
            HubHash::Xet => HashState::Xet(Box::default()),
        };
        Some(Self {
            state,
            prefix: kind.prefix(),
            expected_hex: hex.to_ascii_lowercase(),
        })
    }

    /// Creates a check for a checksum that is an [`ExtraDigest`]. Returns `None` for any other.
    pub(crate) fn extra(checksum: &Checksum) -> Option<Self> {
        let digest = ExtraDigest::of(checksum)?;
        let sha = |algorithm| HashState::Sha(Hasher::new(algorithm));
        let (state, prefix) = match digest.hash {
            FileHash::Md5 => (HashState::Md5(Md5::new()), "md5:"),
            FileHash::Sha1 => (sha(&SHA1_FOR_LEGACY_USE_ONLY), "sha1:"),
            FileHash::Sha256 => (sha(&SHA256), "sha256:"),
            FileHash::Sha512 => (sha(&SHA512), "sha512:"),
        };
        Some(Self {
            state,
            prefix,
            expected_hex: digest.hex,
        })
    }

    pub(crate) fn update(&mut self, bytes: &[u8]) {
        match &mut self.state {
            HashState::Sha(hasher) => hasher.update(bytes),
            HashState::Md5(hasher) => hasher.update(bytes),
            HashState::Xet(hasher) => hasher.update(bytes),
        }
    }

    /// Compares the computed digest with the expected one. The error gives both.
    pub(crate) fn finish(self) -> Result<(), String> {
        let actual = match self.state {
            HashState::Sha(hasher) => hex(hasher),
            HashState::Md5(hasher) => format!("{:032x}", u128::from_be_bytes(hasher.finalize().into())),
            HashState::Xet(hasher) => hasher.finish(),
        };
        match actual == self.expected_hex {
            true => Ok(()),
            false => Err(format!(
                "expected {0}{1}, got {0}{actual}",
                self.prefix, self.expected_hex
            )),
        }
    }
}

/// The hasher for the git id of a file of this size.
fn git_blob(algorithm: &'static Algorithm, size_bytes: u64) -> Hasher {
    let mut hasher = Hasher::new(algorithm);
    hasher.update(format!("blob {size_bytes}\0").as_bytes());
    hasher
}

/// The git blob id of a file with this content. The length of `commit` shows which hash algorithm the repository uses.
pub(crate) fn git_blob_id(commit: &str, content: &str) -> String {
    let algorithm = match commit.len() {
        SHA256_ID_DIGITS => &SHA256,
        _ => &SHA1_FOR_LEGACY_USE_ONLY,
    };
    let mut hasher = git_blob(algorithm, content.len() as u64);
    hasher.update(content.as_bytes());
    hex(hasher)
}

pub(crate) fn hex(hasher: Hasher) -> String {
    let digest = hasher.finish();
    digest.as_ref().iter().map(|byte| format!("{byte:02x}")).collect()
}

/// A file's ETag, by which hub clients name their cached files. For a hub model it equals the hub's own ETag.
pub(crate) fn etag(checksum: &Checksum, path: &str, root: &str) -> String {
    let digest = checksum.sha256().map(|digest| digest.to_string());
    digest
        .or(checksum.hub_hash().map(|(_, hex)| hex.to_owned()))
        .unwrap_or_else(|| derived_id(root, path))
}

/// Derives an id for a file from the model's root digest and the file's path. It is equal on all nodes, and changes
/// with the content.
pub(crate) fn derived_id(root: &str, path: &str) -> String {
    Digest::sha256(format!("{root}/{path}").as_bytes()).to_string()[..40].to_owned()
}
