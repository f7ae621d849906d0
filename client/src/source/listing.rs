//! Turns a source into a manifest, without hashing its content.

use super::{
    AllowList, Location, Shared, SourceConfig,
    backend::{self, Lister},
    compare,
    connections::Connections,
    context::SourceFile,
    http::Fetcher,
    hub, provenance, signed,
};
use crate::task::{SourceFailure, TaskFailure};
use bytes::Bytes;
use futures_util::{StreamExt, stream::FuturesUnordered};
use mooncake_model_files::{Declarations, Entry, Filter, Read, fingerprint, hub_revision};
use mooncake_proto::{
    LISTING_TIMEOUT,
    api::{ArtifactSpec, ListSource, ModelSpec, SourceListing, Warning, WarningCode},
    failure::Code,
    listed::Listed,
    manifest::Checksum,
    source::Source,
    text::cut,
};
use std::{
    collections::BTreeMap,
    ops::Range,
    path::Path,
    time::{Duration, UNIX_EPOCH},
};

/// Per request. Fewer than for a download, because a caller is waiting.
const RETRIES: u32 = 3;
/// A rate limit that lasts longer is reported immediately.
const MAX_PAUSE: Duration = Duration::from_secs(30);
/// Reads of documents and headers that may run or wait for a connection.
pub(super) const CONCURRENT_READS: usize = 256;
const READ_BUFFER_BYTES: u64 = 32 << 20;
/// After this, a further write changes the modification time, however that is rounded.
pub(super) const SETTLING_TIME: Duration = Duration::from_secs(2);

/// Lists a source. The manifest pins the listed version.
///
/// Fails with `source_not_allowed`, before any network request, if `allow` does not cover the source.
/// Dropping the future cancels the listing.
pub(crate) async fn list_source(
    ListSource {
        request,
        weights,
        signature,
        wants_signature,
        names_only,
        is_detailed,
        compare_with,
        sealed_blocks,
        ..
    }: ListSource,
    allow: &AllowList,
    config: &SourceConfig,
    shared: &Shared,
) -> Result<SourceListing, SourceFailure> {
    let format = weights.as_deref().map(str::parse).transpose();
    let format = format.map_err(|why: String| TaskFailure::fatal(Code::SourceInvalid, why))?;
    let filter = Filter::new(&request.include, &request.exclude, request.keep_metadata);
    let is_signed = wants_signature || signature.is_some() || allow.trust().is_required();
    let filter = filter?
        .with_weights(format)
        .with_details(is_detailed)
        .with_signature(is_signed);
    let location = hub::recognize(Location::parse(request.source.trim())?, allow, true);
    allow.check("", &location)?;
    let mut lister = Lister::new(SourceFile::named("", location.clone()), allow, config, shared)?;
    (lister.given, lister.names_only) = (request.model.clone(), names_only);
    let source = backend::open(&location)?;
    let list = async {
        let mut tree = source.list(&lister, filter.clone()).await?;
        if is_signed {
            signed::select(&lister, &filter, &mut tree, signature.as_deref()).await?;
        }
        // The download must not begin while another write could still get the listed time.
        let is_recent =
            |listed: &Listed| listed.time_counts && listed.time_ms > 0 && !is_settled(listed.time_ms / 1000);
        if !names_only && tree.listed.values().any(is_recent) {
            tokio::time::sleep(SETTLING_TIME).await;
        }
        let has_sealed_bytes = match compare_with {
            Some(version) => Some(
                compare::has_sealed_bytes(&lister, &tree.entries, version, sealed_blocks.as_ref()).await?,
            ),
            None => None,
        };
        Ok::<_, SourceFailure>((tree, has_sealed_bytes))
    };
    let (mut tree, has_sealed_bytes) =
        tokio::time::timeout(LISTING_TIMEOUT, list).await.map_err(|_| {
            let message = format!(
                "cannot list {location}: timed out after {LISTING_TIMEOUT:?}. Check the server or mount"
            );
            TaskFailure::transient(Code::SourceUnavailable, message)
        })??;
    // A signature gives a file a digest.
    let has_digest =
        |checksum: &Option<String>| Checksum::parse(checksum.as_deref().unwrap_or_default()).is_digest();
    let lacks_digests = tree.whole.is_none() && tree.entries.iter().any(|entry| !has_digest(&entry.checksum));
    let mut listing = SourceListing {
        has_sealed_bytes,
        commit: tree.whole.as_ref().map(|(id, _)| id.clone()),
        ..SourceListing::default()
    };
    // ETags and times identify content only within one location.
    let mut scope = provenance::identity(&location).to_string();
    let weak_etags = tree
        .entries
        .iter()
        .filter_map(|entry| Some((&entry.path, tree.listed.get(&entry.path)?.weak_etag.as_deref()?)));
    scope.extend(BTreeMap::from_iter(weak_etags).into_values());
    if let Some(why) = tree.unversioned.filter(|_| lacks_digests) {
        let detail = format!(
            "{why}, so each listing is a new version. A revision that you name stands for the same content until you choose another"
        );
        tree.warnings
            .push(Warning::new(WarningCode::SourceUnversioned, detail));
        listing.is_unversioned = true;
        scope += &uuid::Uuid::new_v4().to_string();
    }
    let revision = |endpoint: &str| fingerprint(&format!("{scope}{endpoint}"), &tree.entries);
    listing.base_revisions = lacks_digests.then(|| [revision(""), revision(&tree.endpoint)]);
    let derived = ModelSpec {
        model_id: Some(tree.model_id),
        revision: Some(match &tree.whole {
            None => revision(""),
            // With a detached signature the files are never exactly the commit's.
            Some((id, _)) if signature.is_some() => hub_revision(id, 0, &tree.entries),
            Some((id, files)) => hub_revision(id, *files, &tree.entries),
        }),
        format: None,
        provider: Some(tree.provider.into()),
    };
    listing.manifest = mooncake_model_files::manifest(&request.model, derived, tree.entries, None);
    let is_derived = request.model.revision.is_none() && !listing.is_unversioned;
    listing.manifest.listing = tree.listing.filter(|_| is_derived);
    for file in listing.manifest.files.iter_mut().flatten() {
        let listed = file.path.as_ref().and_then(|path| tree.listed.get(path));
        file.artifact = listed
            .filter(|_| !has_digest(&file.checksum))
            .map(|listed| ArtifactSpec {
                artifact_key: Some(listed.to_string()),
                object_ids: None,
            });
    }
    (listing.warnings, listing.weights) = (tree.warnings, weights);
    listing
        .warnings
        .extend(listing.manifest.model_id.as_deref().and_then(too_deep));
    if let Ok(Source::Registry(reference)) = Source::parse(request.source.trim()) {
        // `latest` is the default name.
        listing.name = reference.tag.filter(|tag| tag != "latest");
    }
    if let Some((mut commit, name)) = tree.commit {
        // Under an id of the caller's choice it is a repository of its own, which the hub cannot complete.
        if let Some(id) = request.model.model_id
            && !id.eq_ignore_ascii_case(&commit.repo)
        {
            (commit.repo, commit.files, commit.is_partial) = (id, Vec::new(), true);
        }
        (listing.tree, listing.name) = (Some(commit), name);
    }
    Ok(listing)
}

/// Warns of an id that is neither `NAME` nor `ORG/NAME`, as in Google's Artifact Registry.
fn too_deep(id: &str) -> Option<Warning> {
    id.matches('/').nth(1)?;
    let parts = Vec::from_iter(id.split('/').filter(|part| !part.is_empty()));
    Some(Warning::new(
        WarningCode::ModelIdTooDeep,
        format!(
            "engines cannot load {:?} by name, because a hub name has at most two parts. For that, pass --model-id {:?}",
            cut(id),
            cut(&parts[parts.len().saturating_sub(2)..].join("/"))
        ),
    ))
}

impl<'a> Lister<'a> {
    pub(super) fn new(
        subject: SourceFile,
        allow: &'a AllowList,
        config: &SourceConfig,
        shared: &'a Shared,
    ) -> Result<Self, TaskFailure> {
        let config = SourceConfig {
            retries: config.retries.min(RETRIES),
            retry_after_max: config.retry_after_max.min(MAX_PAUSE),
            ..config.clone()
        };
        Ok(Self {
            subject,
            given: ModelSpec::default(),
            allow,
            fetcher: Fetcher::new(allow.clone(), &config, shared)?,
            connections: Connections::new(&shared.connections).at_maximum(),
            successes: Default::default(),
            refusals: 0.into(),
            shared,
            config,
            names_only: false,
            hub_files: Default::default(),
        })
    }

    /// Reads a few bytes of a file from its own source.
    pub(super) async fn read(&self, file: SourceFile, range: Range<u64>) -> Result<Bytes, SourceFailure> {
        backend::open(&file.location)?.read(self, &file, range).await
    }
}

/// The manifest checksum that pins a file to an ETag or modification time.
pub(super) fn pin(version: &str) -> String {
    format!("{}{}", Checksum::SOURCE_VERSION_PREFIX, version.trim_matches('"'))
}

/// An ETag without its quotes, if it changes whenever the content does (RFC 9110, 8.8.1).
pub(super) fn strong_etag(tag: &str) -> Option<&str> {
    Some(tag.trim_matches('"')).filter(|tag| !tag.is_empty() && !tag.starts_with("W/"))
}

/// Whether a modification time is known, and old enough that another upload cannot get the same.
pub(super) fn is_settled(time_s: i64) -> bool {
    let now_s = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
    u64::try_from(time_s).is_ok_and(|time_s| (1..now_s.saturating_sub(1)).contains(&time_s))
}

/// The default model id of a single file.
pub(super) fn stem(name: &str) -> String {
    Path::new(name)
        .file_stem()
        .unwrap_or_default()
        .to_string_lossy()
        .into_owned()
}

fn sizes(entries: &[Entry]) -> Vec<(&str, u64)> {
    entries
        .iter()
        .map(|entry| (&*entry.path, entry.size_bytes))
        .collect()
}

/// Ends a remote listing: removes the weights that the filter does not want, and checks the rest.
pub(super) async fn select(
    lister: &Lister<'_>,
    mut filter: Filter,
    entries: &mut Vec<Entry>,
) -> Result<Vec<Warning>, SourceFailure> {
    let mut declared = Declarations::default();
    let documents = declared.documents(&sizes(entries));
    serve(lister, documents, entries, &mut declared).await?;
    filter.select(entries, |entry| (&entry.path, entry.size_bytes), &declared)?;
    serve(lister, declared.headers(&sizes(entries)), entries, &mut declared).await?;
    Ok(filter.check(&sizes(entries), &declared)?)
}

async fn serve(
    lister: &Lister<'_>,
    mut reads: Vec<Read>,
    entries: &[Entry],
    declared: &mut Declarations,
) -> Result<(), SourceFailure> {
    let (mut running, mut running_bytes) = (FuturesUnordered::new(), 0);
    let len = |read: &Read| read.range.end - read.range.start;
    reads.retain(|_| !lister.names_only);
    loop {
        while let Some(read) = reads.pop_if(|read| {
            running.is_empty()
                || (running.len() < CONCURRENT_READS && running_bytes + len(read) <= READ_BUFFER_BYTES)
        }) {
            running_bytes += len(&read);
            let file = SourceFile::listed(&entries[read.file])?;
            running.push(async move { (lister.read(file, read.range.clone()).await, read) });
        }
        let Some((bytes, read)) = running.next().await else {
            return Ok(());
        };
        running_bytes -= len(&read);
        reads.extend(declared.record(read, &bytes?));
    }
}

#[cfg(test)]
mod tests {
    use super::too_deep;

    #[test]
    fn deep_id_gets_a_well_formed_suggestion() {
        for (id, suggestion) in [("p/org/a", "org/a"), ("org//a", "org/a"), ("org/a/", "org/a")] {
            let warning = format!("{:?}", too_deep(id).unwrap());
            assert!(
                warning.contains(&format!(r#"--model-id \"{suggestion}\""#)),
                "{warning}"
            );
        }
        assert!(too_deep("org/a").is_none());
    }
}
