//! Records which version of which source the staged blocks of a file came from.
//!
//! Needed only where neither a checksum nor a seal would detect a mixture of two versions. The invariant: if a
//! file has a record, every block of it that this node downloaded belongs to the recorded version. So older blocks
//! are durably forgotten before the record changes, and the record is durable before new blocks are written.
//! A file without a record is downloaded again, unless it is a listed object: that needs one only while its responses differ
//! from the listing. Records contain only hashes, because URLs may contain secrets.

use super::{
    Location,
    context::{Context, Record, Records, disk_failure},
    file::SourceFile,
};
use crate::{
    store::{LocalCopy, durable},
    task::TaskFailure,
};
use mooncake_proto::digest::Digest;
use std::sync::Arc;
use url::{Position, Url};

pub(super) const FILE_NAME: &str = "provenance";
const KIND: durable::Kind = durable::Kind {
    magic: b"MCSOURCE",
    version: 1,
    points: durable::ANY_POINTS,
};
/// Files up to this size get no record: downloading them again is cheaper than syncing one.
const SMALL_FILE_BYTES: u64 = 1 << 20;
/// Bounds the provenance file, which is rewritten for each record. A file gets a record only if it is larger than the
/// model's size divided by this.
const MAX_RECORDS: u64 = 4096;
/// Query parameters of signed URLs (S3, GCS, CloudFront, Azure) that do not select the object.
const SIGNING_PARAMETERS: &str = "signature expires awsaccesskeyid googleaccessid policy key-pair-id \
    sig se st sp sv sr ss srt si sip spr skoid sktid skt ske sks skv";

/// Loads the records of earlier attempts. An unreadable provenance file counts as empty.
pub(super) async fn load(context: &Arc<Context>, copy: &Arc<LocalCopy>) -> Result<(), TaskFailure> {
    let (shared, copy) = (context.clone(), copy.clone());
    context
        .on_disk(move || {
            let path = copy.staging_directory().join(FILE_NAME);
            let records = match durable::read(&path, KIND) {
                Ok(None) => return Ok(()),
                Ok(Some(bytes)) => postcard::from_bytes(&bytes).ok(),
                Err(error) => {
                    tracing::warn!(%error, "files without a checksum will be downloaded again");
                    None
                }
            };
            // A download with an expected seal writes blocks without recording their source version. Clear the records
            // in that case, because they would no longer describe all of a file's blocks.
            match records.filter(|_| !shared.sealed) {
                Some(records) => *shared.provenance.lock() = records,
                None => save(&copy, &Records::new())?,
            }
            Ok(())
        })
        .await
}

/// The blocks that cannot be resumed, whichever version the source has now.
pub(super) fn unusable(context: &Context, copy: &LocalCopy, file: &SourceFile) -> Vec<u32> {
    // An extra seed also gets blocks from its peers, and later compares its copy with the seal, so it keeps all blocks.
    if context.can_verify(file) || context.share.is_some() || file.is_finished {
        return Vec::new();
    }
    let record = context.provenance.lock().get(&file.blocks.start).copied();
    if file.is_listed_object || record.is_some_and(|record| record.identity == identity(&file.location)) {
        copy.unproven(file.blocks.clone())
    } else {
        file.blocks.clone().filter(|&b| copy.has(b)).collect()
    }
}

/// Declares the version that is about to be read, and discards blocks of any other. `None` matches no version.
/// `is_as_listed`: the response shows what the listing has recorded. No write to the file may be in progress.
pub(super) async fn bind(
    context: &Arc<Context>,
    file: &SourceFile,
    validator: Option<String>,
    is_as_listed: bool,
) -> Result<(), TaskFailure> {
    let is_needed = !context.can_verify(file) && context.share.is_none();
    let Some(copy) = context.sink.copy().filter(|_| is_needed).cloned() else {
        return Ok(());
    };
    let needs_record = !(file.is_listed_object && is_as_listed);
    let small = SMALL_FILE_BYTES.max(context.total_bytes / MAX_RECORDS);
    let validator = validator.filter(|_| file.size_bytes > small);
    let is_unresumable = needs_record && validator.is_none();
    // A listed object needs at least an empty record. Without one, its blocks would later be mistaken for the listed
    // version's.
    let needs_marker = file.is_listed_object && file.blocks.len() > 1;
    let validator = validator.or(needs_marker.then(String::new));
    let record = validator.filter(|_| needs_record).map(|validator| Record {
        identity: identity(&file.location),
        validator: Digest::sha256(validator.as_bytes()),
    });
    if is_unresumable {
        copy.activity.unresumable(file.size_bytes);
    }
    let key = file.blocks.start;
    let unchanged = context.provenance.lock().get(&key) == record.as_ref();
    if is_unresumable || !unchanged {
        super::hash::restart(context, file).await?;
    }
    if unchanged {
        return Ok(());
    }
    let shared = context.clone();
    context
        .on_disk(move || {
            let _writer = shared.provenance_writer.lock();
            let mut records = shared.provenance.lock().clone();
            records.remove(&key);
            records.extend(record.map(|record| (key, record)));
            save(&copy, &records)?;
            *shared.provenance.lock() = records;
            Ok(())
        })
        .await
}

fn save(copy: &LocalCopy, records: &Records) -> Result<(), TaskFailure> {
    let bytes = postcard::to_stdvec(records).expect("integers and digests serialize");
    copy.check_open()
        .and_then(|()| durable::write(&copy.staging_directory().join(FILE_NAME), KIND, &bytes))
        .map_err(|e| disk_failure(e.code(), &e))
}

/// Identifies the object behind a location. Signing a URL again does not change it.
pub(super) fn identity(location: &Location) -> Digest {
    match location {
        Location::Path(path) => Digest::sha256(path.components().as_path().as_os_str().as_encoded_bytes()),
        Location::Url(url) => Digest::sha256(unsigned(url).as_bytes()),
    }
}

fn unsigned(url: &Url) -> String {
    let pairs = url.query().unwrap_or_default().split('&');
    let name = |pair: &str| pair.split('=').next().unwrap_or_default().to_ascii_lowercase();
    let signed = pairs
        .clone()
        .map(name)
        .any(|name| name == "sig" || name.ends_with("signature"));
    let signs = |name: String| {
        name.starts_with("x-amz-")
            || name.starts_with("x-goog-")
            || SIGNING_PARAMETERS.split(' ').any(|p| p == name)
    };
    let kept: Vec<_> = pairs.filter(|pair| !(signed && signs(name(pair)))).collect();
    format!(
        "{}?{}",
        url[..Position::AfterPath].trim_end_matches('/'),
        kept.join("&")
    )
}
