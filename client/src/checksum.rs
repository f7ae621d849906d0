//! Computes the checksums that a manifest declares for its files.
//!
//! One core hashes a whole file, which limits a download. Without the processor's SHA instructions, AWS-LC is faster
//! than `sha2`.

use aws_lc_rs::digest::{SHA1_FOR_LEGACY_USE_ONLY, SHA256, SHA512};
use md5::{Digest as _, Md5};
use mooncake_proto::{
    digest::Digest,
    manifest::{Checksum, ExtraDigest, FileHash},
};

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
}

impl std::fmt::Debug for FileCheck {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "FileCheck({}{})", self.prefix, self.expected_hex)
    }
}

impl FileCheck {
    /// `None` unless [`Checksum::is_digest`].
    pub(crate) fn declared(checksum: &Checksum, size_bytes: u64) -> Option<Self> {
        let (hasher, prefix, expected_hex) = match checksum.sha256() {
            Some(digest) => (Hasher::new(&SHA256), "sha256:", digest.to_string()),
            None => (
                git_blob(size_bytes),
                Checksum::GIT_BLOB_PREFIX,
                checksum.git_blob_id()?.to_ascii_lowercase(),
            ),
        };
        Some(Self {
            state: HashState::Sha(hasher),
            prefix,
            expected_hex,
        })
    }

    /// `None` unless the checksum is an [`ExtraDigest`].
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
        }
    }

    /// The error gives the expected and the actual digest.
    pub(crate) fn finish(self) -> Result<(), String> {
        let actual = match self.state {
            HashState::Sha(hasher) => hex(hasher),
            HashState::Md5(hasher) => format!("{:032x}", u128::from_be_bytes(hasher.finalize().into())),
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
