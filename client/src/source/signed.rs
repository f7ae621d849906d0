//! Reads a source's signature before its weights.

use super::{
    Location,
    backend::{Lister, Tree},
    file::SourceFile,
    hub_url,
    trust::refusal,
};
use crate::task::TaskFailure;
use bytes::Bytes;
use mooncake_model_files::{
    Filter,
    signature::{self, Error, Signature},
};
use mooncake_proto::{
    api::{CommitTree, Warning, WarningCode},
    digest::Digest,
    failure::Code,
    manifest::{Checksum, SIGNATURE_FILE},
};

/// Reads the `model.sig` at `source` into memory.
pub(super) async fn read(lister: &Lister<'_>, source: &str, size_bytes: u64) -> Result<Bytes, TaskFailure> {
    match size_bytes {
        0 => return Ok(Bytes::new()),
        1..=signature::MAX_BYTES => {}
        _ => return Err(refusal(Error::TooLarge)),
    }
    let location = hub_url::recognize(Location::parse(source)?, lister.allow, false);
    lister.allow.check(SIGNATURE_FILE, &location)?;
    let mut file = SourceFile::named(SIGNATURE_FILE, location);
    file.size_bytes = size_bytes;
    Ok(lister.read(file, 0..size_bytes).await?)
}

/// Reduces a listing to what its signature covers, with the signed digests as checksums.
///
/// A node without trusted keys only prepares the listing for target nodes that have some. It reports a bad or missing
/// signature as a warning, and leaves the refusal to those nodes, because other targets may accept the model.
pub(super) async fn select(
    lister: &Lister<'_>,
    filter: &Filter,
    tree: &mut Tree,
    detached: Option<&str>,
) -> Result<(), TaskFailure> {
    if let Some(text) = detached {
        tree.entries.retain(|entry| entry.path != SIGNATURE_FILE);
        tree.entries.push(signature::detached(text.as_bytes()));
    }
    let is_required = lister.allow.trust().is_required() || detached.is_some();
    match apply(lister, filter, tree, detached.is_some()).await {
        Err(failure) if failure.is(Code::SignatureRefused) && !is_required => {
            let detail = format!("on nodes with trusted keys, {}", failure.message);
            tree.warnings
                .push(Warning::new(WarningCode::SignatureRefused, detail));
            Ok(())
        }
        other => other,
    }
}

pub(super) fn note_ignored(commit: &mut CommitTree, signature: &Signature) {
    let paths = commit.files.iter().map(|file| &file.path);
    commit.unsigned = paths.filter(|path| signature.ignores(path)).cloned().collect();
}

async fn apply(
    lister: &Lister<'_>,
    filter: &Filter,
    tree: &mut Tree,
    is_detached: bool,
) -> Result<(), TaskFailure> {
    let entry = tree.entries.iter_mut().find(|entry| entry.path == SIGNATURE_FILE);
    let entry = entry.ok_or_else(|| refusal(Error::Missing))?;
    let bytes = read(lister, &entry.url, entry.size_bytes).await?;
    let signature = Signature::parse(&bytes).map_err(refusal)?;
    if !Checksum::parse(entry.checksum.as_deref().unwrap_or_default()).is_digest() {
        entry.checksum = Some(format!("sha256:{}", Digest::sha256(&bytes)));
    }
    tree.warnings
        .extend(signature.drop_ignored(&mut tree.entries, |entry| &entry.path));
    let file = tree.entries.iter().find(|entry| entry.path != SIGNATURE_FILE);
    let file = file.ok_or_else(|| {
        TaskFailure::fatal(
            Code::SourceInvalid,
            "the model's signature ignores every selected file. Select others",
        )
    })?;
    let trust = lister.allow.trust();
    if trust.is_required() {
        trust.signer(&signature, &file.url)?;
    }
    if let Some((commit, _)) = tree.commit.as_mut().filter(|_| !is_detached) {
        note_ignored(commit, &signature);
    }
    // Warn of signed files that are missing, unless the caller named a single file with a detached signature. Files
    // elsewhere in the commit count as present.
    if tree.entries.len() > 2 || !is_detached {
        let of_commit = tree
            .commit
            .iter()
            .flat_map(|(commit, _)| &commit.files)
            .map(|file| &*file.path);
        let present = tree.entries.iter().map(|entry| &*entry.path).chain(of_commit);
        tree.warnings.extend(signature.missing(filter, present));
    }
    signature.apply(&mut tree.entries).map_err(refusal)
}
