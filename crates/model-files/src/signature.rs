//! OpenSSF model signatures in key mode, as the `model-signing` tool writes them.
//!
//! A signature is a Sigstore bundle. Its DSSE envelope signs an in-toto statement with the SHA-256 of each file.
//! Nothing in a [`Signature`] can be trusted until [`Signature::signer`] has succeeded.

mod bundle;
mod key;
#[cfg(test)]
mod tests;

pub use key::Key;

use crate::{Entry, Filter, Sample};
use base64::{Engine, prelude::BASE64_STANDARD};
use mooncake_proto::{
    api::{Warning, WarningCode},
    digest::Digest,
    manifest::{Checksum, INLINE_SOURCE, SIGNATURE_FILE},
    text::cut,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

/// Largest signature that is read: about 150,000 files.
pub const MAX_BYTES: u64 = 32 << 20;
/// The start of the message with which a node refuses a model.
pub const REFUSAL: &str = "the model fails the signature check";
/// Largest PEM file of public keys.
pub const MAX_KEY_FILE_BYTES: u64 = 64 << 10;
/// The paths that `model-signing` leaves out by default. Its first releases did not record that in the signature.
const GIT_PATHS: [&str; 4] = [".git", ".gitattributes", ".github", ".gitignore"];

/// Why a model does not count as signed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs)]
pub enum Error {
    #[error(
        "it has no model.sig at its top level. Sign it with `model_signing sign key`, or pass a signature with --signature"
    )]
    Missing,
    #[error("its signature is larger than the limit of {MAX_BYTES} bytes. Sign fewer files")]
    TooLarge,
    #[error("its signature is malformed: {0}. Sign it again with `model_signing sign key`")]
    Malformed(String),
    #[error(
        "its signature uses {0}, which is unsupported. Sign it with `model_signing sign key` and a P-256 or P-384 key"
    )]
    Unsupported(String),
    #[error(
        "it was signed with {signer}, which is not a trusted key (trusted: {trusted}). Sign it with one of those, or trust this key"
    )]
    Untrusted { signer: String, trusted: String },
    #[error("its signature names the key {0}, but does not verify with it: the signature was modified")]
    Modified(String),
    #[error("its signature does not cover {0}. Exclude what was added or renamed, or sign the model again")]
    Unsigned(String),
    #[error(
        "{:?} has changed since it was signed: expected sha256:{signed}, found sha256:{found}. Restore the file, or \
         sign the model again",
        cut(.path)
    )]
    Changed {
        path: String,
        signed: Digest,
        found: Digest,
    },
}

/// A parsed `model.sig`.
#[derive(Debug)]
pub struct Signature {
    /// The signer's claim of which key it used.
    hint: Option<Digest>,
    message: Vec<u8>,
    signatures: Vec<Vec<u8>>,
    files: BTreeMap<String, Digest>,
    ignored: BTreeSet<String>,
}

impl Signature {
    /// Reads a bundle, without verifying it.
    pub fn parse(bytes: &[u8]) -> Result<Self, Error> {
        match bytes.len() as u64 <= MAX_BYTES {
            true => bundle::parse(bytes),
            false => Err(Error::TooLarge),
        }
    }

    /// The first of the keys with which the signature verifies.
    pub fn signer<'a>(&self, keys: &[&'a Key]) -> Result<&'a Key, Error> {
        let has_signed = |key: &Key| {
            self.signatures
                .iter()
                .any(|value| key.verifies(&self.message, value))
        };
        if let Some(key) = keys.iter().find(|key| has_signed(key)) {
            return Ok(key);
        }
        if let Some(key) = keys.iter().find(|key| Some(key.id()) == self.hint) {
            return Err(Error::Modified(key.to_string()));
        }
        let mut trusted = Sample::default();
        keys.iter().for_each(|key| trusted.add(&key.to_string()));
        Err(Error::Untrusted {
            signer: self.hint.map_or("an unnamed key".into(), key::fingerprint),
            trusted: trusted.list().replace('"', ""),
        })
    }

    /// The signed files and their digests.
    pub fn files(&self) -> &BTreeMap<String, Digest> {
        &self.files
    }

    /// Whether the signer left this file out on purpose.
    pub fn ignores(&self, path: &str) -> bool {
        let mut ancestors = Path::new(path).ancestors().filter_map(Path::to_str);
        path != SIGNATURE_FILE
            && !self.files.contains_key(path)
            && (is_git_path(path) || ancestors.any(|path| self.ignored.contains(path)))
    }

    /// Removes the files that the signer left out on purpose, and warns of them.
    pub fn drop_ignored<T>(&self, files: &mut Vec<T>, path: impl Fn(&T) -> &str) -> Option<Warning> {
        let mut dropped = Sample::default();
        files.retain(|file| {
            let is_ignored = self.ignores(path(file));
            if is_ignored {
                dropped.add(path(file));
            }
            !is_ignored
        });
        dropped.warning(
            WarningCode::UnsignedSkipped,
            "skipped files that the signature ignores",
            "Sign them to include them",
        )
    }

    /// Warns of the signed files that `filter` would have selected, and that are not among `present`.
    pub fn missing<'a>(
        &self,
        filter: &Filter,
        present: impl IntoIterator<Item = &'a str>,
    ) -> Option<Warning> {
        let (present, mut missing) = (BTreeSet::from_iter(present), Sample::default());
        let absent = self
            .files
            .keys()
            .filter(|path| !present.contains(&***path) && filter.requires(path));
        absent.for_each(|path| missing.add(path));
        missing.warning(
            WarningCode::MissingFile,
            "the source lacks signed files",
            "Restore them, or exclude them",
        )
    }

    /// Fails unless every file but the signature itself is signed, with its SHA-256 where that is known.
    pub fn check<'a>(&self, files: impl IntoIterator<Item = (&'a str, Option<Digest>)>) -> Result<(), Error> {
        let mut unsigned = Sample::default();
        for (path, found) in files.into_iter().filter(|(path, _)| *path != SIGNATURE_FILE) {
            match (self.files.get(path), found) {
                (None, _) => unsigned.add(path),
                (Some(&signed), Some(found)) if signed != found => {
                    let path = path.into();
                    return Err(Error::Changed { path, signed, found });
                }
                _ => {}
            }
        }
        match unsigned.count {
            0 => Ok(()),
            _ => Err(Error::Unsigned(unsigned.list())),
        }
    }

    /// [`Signature::check`] for a listing. The signed digests then become the checksums of the files that have none.
    /// Other checksums stay, because they are part of the identity of a hub commit's version.
    pub fn apply(&self, entries: &mut [Entry]) -> Result<(), Error> {
        let checksum = |entry: &Entry| Checksum::parse(entry.checksum.as_deref().unwrap_or_default());
        let known = |entry: &Entry| known_digest(&checksum(entry), entry.size_bytes);
        self.check(entries.iter().map(|entry| (&*entry.path, known(entry))))?;
        for entry in entries.iter_mut().filter(|entry| !checksum(entry).is_digest()) {
            if let Some(digest) = self.files.get(&entry.path) {
                entry.checksum = Some(format!("sha256:{digest}"));
            }
        }
        Ok(())
    }
}

/// The SHA-256 of a file, if its manifest entry determines it.
pub fn known_digest(checksum: &Checksum, size_bytes: u64) -> Option<Digest> {
    match size_bytes {
        0 => Some(Digest::sha256(b"")),
        _ => checksum.sha256(),
    }
}

/// Whether signatures leave this file out by default.
pub fn is_git_path(path: &str) -> bool {
    GIT_PATHS.contains(&path.split('/').next().unwrap_or_default())
}

/// The file `model.sig` for a detached signature. Its source contains its bytes, so no node has to fetch them.
pub fn detached(bytes: &[u8]) -> Entry {
    Entry {
        path: SIGNATURE_FILE.into(),
        size_bytes: bytes.len() as u64,
        checksum: Some(format!("sha256:{}", Digest::sha256(bytes))),
        url: format!("{INLINE_SOURCE}{}", BASE64_STANDARD.encode(bytes)),
    }
}

/// The bytes in the source of a [`detached`] signature.
pub fn inline_bytes(source: &str) -> Option<Vec<u8>> {
    BASE64_STANDARD.decode(source.strip_prefix(INLINE_SOURCE)?).ok()
}
