//! Turns a source into a manifest, without hashing its content.

use super::{
    AllowList, Location, Shared, SourceConfig,
    backend::Lister,
    backends,
    file::SourceFile,
    hub_url, provenance, signed,
    version::{SETTLING_TIME, is_settled},
};
use crate::task::{SourceFailure, TaskFailure};
use bytes::Bytes;
use mooncake_model_files::{Filter, fingerprint, hub_revision};
use mooncake_proto::{
    LISTING_TIMEOUT,
    api::{ArtifactSpec, ListSource, ModelSpec, SourceListing, Warning, WarningCode},
    failure::Code,
    listed::Listed,
    manifest::{Checksum, SIGNATURE_FILE},
    source::Source,
    text::cut,
};
use std::collections::BTreeMap;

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
    let location = hub_url::recognize(Location::parse(request.source.trim())?, allow, true);
    allow.check("", &location)?;
    let mut lister = Lister::new(
        SourceFile::named("", location.clone()),
        allow,
        config,
        shared,
        backends::open,
    )?;
    (lister.given, lister.names_only) = (request.model.clone(), names_only);
    let source = backends::open(&location)?;
    let list = async {
        let mut tree = source.list(&lister, filter.clone()).await?;
        if is_signed {
            signed::select(&lister, &filter, &mut tree, signature.as_deref()).await?;
        }
        // Wait until the listed times are old enough that another write would change them, before the download can
        // begin.
        let is_recent =
            |listed: &Listed| listed.time_counts && listed.time_ms > 0 && !is_settled(listed.time_ms / 1000);
        if !names_only && tree.listed.values().any(is_recent) {
            tokio::time::sleep(SETTLING_TIME).await;
        }
        Ok::<_, SourceFailure>(tree)
    };
    let mut tree = tokio::time::timeout(LISTING_TIMEOUT, list).await.map_err(|_| {
        let message =
            format!("cannot list {location}: timed out after {LISTING_TIMEOUT:?}. Check the server or mount");
        TaskFailure::transient(Code::SourceUnavailable, message)
    })??;
    // Check this only now, because applying a signature gives files digests.
    let has_digest =
        |checksum: &Option<String>| Checksum::parse(checksum.as_deref().unwrap_or_default()).is_digest();
    let lacks_digests = tree.whole.is_none() && tree.entries.iter().any(|entry| !has_digest(&entry.checksum));
    let mut listing = SourceListing {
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
        // Under a model id that the caller chose, the version is a separate repository, so the hub's file list does not
        // apply.
        if let Some(id) = request.model.model_id
            && !id.eq_ignore_ascii_case(&commit.repo)
        {
            (commit.repo, commit.files, commit.is_partial) = (id, Vec::new(), true);
        }
        (listing.tree, listing.name) = (Some(commit), name);
    }
    Ok(listing)
}

/// Reads the `model.sig` at `source` into memory.
pub(crate) async fn read_signature(
    source: &str,
    size_bytes: u64,
    allow: &AllowList,
    config: &SourceConfig,
    shared: &Shared,
) -> Result<Bytes, TaskFailure> {
    // An empty file need not have a source.
    if size_bytes == 0 {
        return Ok(Bytes::new());
    }
    let subject = SourceFile::named(SIGNATURE_FILE, Location::parse(source)?);
    signed::read(
        &Lister::new(subject, allow, config, shared, backends::open)?,
        source,
        size_bytes,
    )
    .await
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

#[cfg(test)]
mod tests {
    use super::too_deep;

    #[test]
    fn model_id_with_too_many_parts_gets_a_two_part_suggestion() {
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
