//! The second stage: a version's manifest, sources and name, wherever they came from.

use super::{
    content::{self, Mismatch},
    name::Name,
};
use crate::{context::MasterContext, placement::Download, problem::ApiError, work::at_most};
use mooncake_proto::{
    api::{ManifestSpec, SourceListing, Warning},
    digest::Digest,
    ids::{ModelRef, NodeId},
    manifest::{Manifest, Sources, ValidateOptions, validate_manifest},
    source::Source,
};
use mooncake_state::{Bytes, ListedRequest, Reply, State};
use std::{collections::BTreeSet, sync::Arc};

#[derive(Clone)]
pub(crate) struct Blob {
    pub digest: Digest,
    pub bytes: Bytes,
}

impl Blob {
    pub(super) fn new(bytes: Vec<u8>) -> Self {
        Self {
            digest: Digest::sha256(&bytes),
            bytes: bytes.into(),
        }
    }

    fn stored(state: &State, digest: Digest) -> Option<Self> {
        state.blob(&digest).cloned().map(|bytes| Self { digest, bytes })
    }
}

/// Who vouches for a version's files.
#[derive(PartialEq)]
pub(crate) enum Origin {
    /// The caller gave the manifest, or chose the source and the id.
    Caller,
    /// A node listed the model in the hub repository that has its id.
    Hub,
    /// The caller uploads the files, and then updates the named pin, if there is one.
    Push(Option<String>),
    /// The caller named a version that the cluster has.
    Staged,
    /// The job continues the work of an earlier request, on this generation of the model.
    Earlier(u64),
}

/// A valid version. The manifest stays encoded, so that a million object ids are not kept twice.
pub(crate) struct Resolved {
    pub model: ModelRef,
    pub size_bytes: u64,
    pub manifest: Blob,
    pub sources: Blob,
    pub origin: Origin,
    /// The branch or tag that the request moves, if any.
    pub name: Option<Name>,
    pub warnings: Vec<Warning>,
    /// Whether the caller has found that a file is damaged or a shard is missing.
    pub is_incomplete: bool,
    /// The listing from which the version's files were selected.
    pub listing: Option<String>,
    /// The request whose listing produced this version, which the state will remember.
    pub listed: Option<ListedRequest>,
    /// How the manifest differs from the one that is stored under the same name.
    pub mismatch: Option<Mismatch>,
    /// See [`content::files_with_ids`].
    files_with_ids: Arc<BTreeSet<String>>,
}

impl Resolved {
    pub fn new(
        manifest: &Manifest,
        sources: &Sources,
        files_with_ids: BTreeSet<String>,
        warnings: Vec<Warning>,
    ) -> Self {
        Self {
            model: manifest.model.clone(),
            size_bytes: manifest.total_size_bytes,
            manifest: Blob::new(manifest.encode()),
            sources: Blob::new(sources.encode()),
            origin: Origin::Caller,
            name: Some(Name::default()),
            warnings,
            is_incomplete: false,
            listing: None,
            listed: None,
            mismatch: None,
            files_with_ids: files_with_ids.into(),
        }
    }

    pub async fn from_manifest(ctx: &MasterContext, spec: ManifestSpec) -> Result<Self, ApiError> {
        let require_checksums = ctx.options.require_checksums;
        let validate = move || {
            let (with_ids, listing) = (content::files_with_ids(&spec), spec.listing.clone());
            validate_manifest(spec, ValidateOptions { require_checksums }).map(
                |(manifest, sources, warnings)| Self {
                    listing,
                    ..Self::new(&manifest, &sources, with_ids, warnings)
                },
            )
        };
        Ok(at_most(ctx.slots.large_parses.clone(), "manifest validator", validate).await??)
    }

    pub async fn from_listing(ctx: &MasterContext, listing: SourceListing) -> Result<Self, ApiError> {
        let name = Name::of(&listing);
        let mut version = Self::from_manifest(ctx, listing.manifest).await?;
        version.warnings.extend(listing.warnings);
        let is_own = matches!(
            version.first_source().map(Source::parse),
            Some(Ok(Source::Hub(hub))) if format!("{}/{}", hub.org, hub.name).eq_ignore_ascii_case(&version.model.model_id)
        );
        // The whole listing of a commit is kept only under the id that the hub gave, which may be a new one.
        if name
            .as_ref()
            .is_some_and(|name| name.tree.is_some() || (name.naming.hub.is_some() && is_own))
        {
            version.origin = Origin::Hub;
        }
        Ok(Self { name, ..version })
    }

    /// A version that the cluster knows, with this stored source list. Without one, only peers can supply it.
    pub fn from_state(state: &State, model: &ModelRef, sources: Option<Digest>) -> Result<Self, ApiError> {
        let found = state
            .model_version(model)
            .and_then(|known| Some((known, Blob::stored(state, known.manifest)?)));
        let (version, manifest) = found.ok_or_else(|| ApiError::refused(Reply::ModelNotFound))?;
        let none = || Blob::new(Sources(vec![String::new(); version.files as usize]).encode());
        Ok(Self {
            model: model.clone(),
            size_bytes: version.total_size_bytes,
            manifest,
            sources: sources
                .and_then(|digest| Blob::stored(state, digest))
                .unwrap_or_else(none),
            origin: Origin::Earlier(version.generation),
            name: None,
            warnings: Vec::new(),
            is_incomplete: false,
            listing: None,
            listed: None,
            mismatch: None,
            files_with_ids: Arc::default(),
        })
    }

    /// The source of one file, to ask nodes whether they may read it.
    pub fn first_source(&self) -> Option<&str> {
        Sources::first(&self.sources.bytes)
    }

    /// Describes this version's download, for ranking its seeds.
    pub fn download<'a>(&'a self, targets: &'a [NodeId], preferred: &'a [NodeId]) -> Download<'a> {
        Download {
            model: Some(&self.model),
            size_bytes: self.size_bytes,
            targets,
            preferred,
            ..Download::default()
        }
    }

    /// Decodes the manifest and the sources for `inspect`.
    pub(super) async fn inspect<T: Send + 'static>(
        &self,
        ctx: &MasterContext,
        inspect: impl FnOnce(Manifest, Sources) -> T + Send + 'static,
    ) -> Result<T, ApiError> {
        let (manifest, sources) = (self.manifest.bytes.clone(), self.sources.bytes.clone());
        let bytes = manifest.len() + sources.len();
        let decode = move || {
            inspect(
                Manifest::decode(&manifest).expect("validated"),
                Sources::decode(&sources).expect("validated"),
            )
        };
        ctx.slots.parse(bytes, decode).await
    }

    pub(super) fn generation(&self) -> Option<u64> {
        match self.origin {
            Origin::Earlier(generation) => Some(generation),
            _ => None,
        }
    }

    /// Takes the manifest that is stored under the model's name, if that has the same content. Otherwise returns how they differ.
    pub(super) async fn adopt_stored(&mut self, ctx: &MasterContext) -> Result<Option<Mismatch>, ApiError> {
        let state = ctx.consensus.state();
        let model = &self.model;
        let other = content::stored_manifest(&state, model).filter(|digest| *digest != self.manifest.digest);
        let Some(stored) = other.and_then(|digest| Blob::stored(&state, digest)) else {
            return Ok(None);
        };
        let (known, extra_match) = (stored.bytes.clone(), state.matches_extra_digests(model));
        let known = ctx
            .slots
            .parse(known.len(), move || Manifest::decode(&known).expect("validated"))
            .await?;
        let with_ids = self.files_with_ids.clone();
        let compare = move |manifest, sources| {
            content::match_sources(&known, extra_match, &manifest, &with_ids, sources)
                .map(|(urls, warning)| (Blob::new(urls.encode()), warning))
        };
        match self.inspect(ctx, compare).await? {
            Err(mismatch) => return Ok(Some(mismatch)),
            // Keep an earlier request's own manifest, because its scope and quota were recorded with that.
            Ok(_) if self.generation().is_some() => {}
            Ok((sources, warning)) => {
                (self.manifest, self.sources) = (stored, sources);
                self.warnings.extend(warning);
            }
        }
        Ok(None)
    }
}
