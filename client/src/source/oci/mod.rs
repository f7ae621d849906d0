//! Artifacts in OCI registries. Each raw layer is one file, and its digest is that file's checksum.

mod credentials;
mod manifest;
mod reference;
mod session;

pub(super) use reference::{Reference, prefix, registry, tag};
pub(super) use session::Sessions;

use super::{
    backend::{Lister, Source, SourceError, Tree},
    context::{Context, SourceFile},
    http::{self, Endpoint, Fetcher, Target, Trouble, protocol},
    listing,
};
use crate::task::TaskFailure;
use async_trait::async_trait;
use bytes::Bytes;
use manifest::{Document, Layer};
use mooncake_files::{Entry, Filter};
use mooncake_proto::{api::Warning, digest::Digest, failure::Code};
use reference::Object;
use reqwest::{
    Response,
    header::{ACCEPT, HeaderMap, HeaderValue},
};
use session::Session;
use std::sync::{Arc, OnceLock};

const MANIFEST_TYPES: &str = "application/vnd.oci.image.manifest.v1+json, application/vnd.oci.image.index.v1+json, \
    application/vnd.docker.distribution.manifest.v2+json, application/vnd.docker.distribution.manifest.list.v2+json";
/// Twice what registries are expected to accept.
const MAX_MANIFEST_BYTES: u64 = 8 << 20;
/// Indexes that may lead to one another before a manifest.
const MAX_INDEXES: usize = 3;

/// Requests for one blob or manifest.
pub(super) struct Blob {
    reference: Reference,
    target: OnceLock<Target>,
}

impl Blob {
    fn new(reference: Reference) -> Self {
        Self {
            reference,
            target: OnceLock::new(),
        }
    }

    pub(super) async fn get(
        &self,
        fetcher: &Fetcher,
        file: &SourceFile,
        headers: HeaderMap,
    ) -> Result<Response, Trouble> {
        let session = Session::of(fetcher, &self.reference);
        let mut url = session.base(fetcher, file).await?.clone();
        url.set_path(&self.reference.api_path());
        let target = self.target.get_or_init(|| Target::registry(url, None));
        session.get(fetcher, file, target, headers).await
    }
}

impl Reference {
    /// The digest that the reference means now, and the layers behind it.
    async fn layers(&self, lister: &Lister<'_>) -> Result<(Digest, Vec<Layer>), SourceError> {
        let (file, fetcher) = (&lister.subject, &lister.fetcher);
        if let Object::Blob(digest) = self.object {
            let blob = Blob::new(self.clone());
            let response =
                http::retrying(lister, || blob.get(fetcher, file, http::range_header(0, 0))).await?;
            let layer = Layer {
                path: Some(digest.to_string()),
                digest,
                size_bytes: http::size_of(&response)
                    .ok_or_else(|| protocol(file, "does not report the blob's size"))?,
                media_type: String::new(),
                is_archive: false,
            };
            return Ok((digest, vec![layer]));
        }
        let accept = HeaderMap::from_iter([(ACCEPT, HeaderValue::from_static(MANIFEST_TYPES))]);
        let (mut object, mut first) = (self.object.clone(), None);
        for _ in 0..=MAX_INDEXES {
            let blob = Blob::new(self.with(object.clone()));
            let bytes = http::read_body(lister, MAX_MANIFEST_BYTES, || {
                blob.get(fetcher, file, accept.clone())
            })
            .await?;
            let digest = Digest::sha256(&bytes);
            if matches!(object, Object::Manifest(wanted) if wanted != digest) {
                let message = format!(
                    "the registry sent a manifest with the digest sha256:{digest} for {}. Check the registry",
                    blob.reference
                );
                return Err(TaskFailure::fatal(Code::ChecksumMismatch, message).into());
            }
            let first = *first.get_or_insert(digest);
            match manifest::parse(&bytes)? {
                Document::Index(next) => object = Object::Manifest(next),
                Document::Manifest(layers) => return Ok((first, layers)),
            }
        }
        Err(SourceError::Artifact(format!(
            "it has more than {MAX_INDEXES} levels of indexes"
        )))
    }
}

fn archive(layer: &Layer) -> SourceError {
    let or_exclude = if layer.path.is_some() {
        ", or skip this layer with --exclude"
    } else {
        ""
    };
    SourceError::Artifact(format!(
        "the layer {} is an archive, and only raw layers are supported. Push each file as its own layer, with \
         `oras push REFERENCE FILE...` (files, not directories) or `modctl build --raw`{or_exclude}",
        layer.describe()
    ))
}

#[async_trait]
impl Source for Reference {
    async fn list(&self, lister: &Lister<'_>, mut filter: Filter) -> Result<Tree, SourceError> {
        let (digest, layers) = self.layers(lister).await?;
        let (mut entries, mut unnamed) = (Vec::new(), Vec::new());
        for layer in &layers {
            let is_selected = |filter: &mut Filter, path: &str| {
                // A packed directory is also skipped by the pattern that skips its files.
                Ok::<_, SourceError>(
                    filter.accept(path)? && (!layer.is_archive || filter.accept(&format!("{path}/"))?),
                )
            };
            match &layer.path {
                Some(path) if !is_selected(&mut filter, path)? => {}
                _ if layer.is_archive => return Err(archive(layer)),
                Some(path) => entries.push(Entry {
                    path: path.clone(),
                    size_bytes: layer.size_bytes,
                    checksum: Some(format!("sha256:{}", layer.digest)),
                    url: self.with(Object::Blob(layer.digest)).to_string(),
                }),
                None => unnamed.push(layer),
            }
        }
        let skipped = unnamed.first().map(|first| {
            format!(
                "{} of its layers have no file name, such as {}. Give them the annotation org.opencontainers.image.title",
                unnamed.len(),
                first.describe()
            )
        });
        if let Some(why) = skipped.clone().filter(|_| unnamed.len() == layers.len()) {
            return Err(SourceError::Artifact(why));
        }
        let mut warnings = listing::warnings(filter, &mut entries)?;
        warnings.extend(skipped.map(|why| Warning {
            code: "layer_skipped".into(),
            pointer: None,
            detail: format!("skipped part of the artifact: {why}"),
        }));
        Ok(Tree {
            provider: "oci",
            model_id: self.repository.clone(),
            whole: Some((digest.to_string(), layers.len() - unnamed.len())),
            entries,
            warnings,
            commit: None,
        })
    }

    async fn read(&self, lister: &Lister<'_>) -> Result<Bytes, SourceError> {
        let (blob, file) = (Blob::new(self.clone()), &lister.subject);
        Ok(http::read_body(lister, file.size_bytes, || {
            blob.get(&lister.fetcher, file, HeaderMap::new())
        })
        .await?)
    }

    async fn fetch(&self, context: &Arc<Context>, file: &Arc<SourceFile>) -> Result<(), SourceError> {
        Ok(http::fetch(context, file, Endpoint::Blob(&Blob::new(self.clone()))).await?)
    }
}

pub(crate) fn fuzz_manifest(data: &[u8]) {
    let text = match manifest::parse(data) {
        Ok(Document::Index(_)) => return,
        Ok(Document::Manifest(layers)) => layers.iter().map(Layer::describe).collect(),
        Err(error) => error.to_string(),
    };
    assert!(!text.contains(char::is_control));
}
