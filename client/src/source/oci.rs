//! Artifacts in OCI registries. Each raw layer is one file, and its digest is that file's checksum. Small
//! archive layers are unpacked.

mod archive;
mod credentials;
mod manifest;
mod session;

use super::{
    backend::{Backend, Lister, Tree},
    context::Context,
    downloader::{self, Endpoint},
    failure::{RequestError, invalid},
    file::SourceFile,
    http::{self, Fetcher, Target, protocol},
    inline::Inline,
    requests, selection,
};
use crate::task::{SourceFailure, TaskFailure, blocking};
use async_trait::async_trait;
use bytes::Bytes;
use manifest::{Document, Layer};
use mooncake_model_files::{Entry, Filter};
use mooncake_proto::{
    api::{Warning, WarningCode},
    digest::Digest,
    failure::Code,
    source::registry::{Object, Reference},
};
use reqwest::{
    Response,
    header::{ACCEPT, HeaderMap, HeaderValue},
};
use session::Session;
use std::{
    ops::Range,
    sync::{Arc, OnceLock},
};

const MANIFEST_TYPES: &str = "application/vnd.oci.image.manifest.v1+json, application/vnd.oci.image.index.v1+json, \
    application/vnd.docker.distribution.manifest.v2+json, application/vnd.docker.distribution.manifest.list.v2+json";
/// The largest manifest that is read: twice what registries are expected to accept.
const MAX_MANIFEST_BYTES: u64 = 8 << 20;
/// The maximum number of nested indexes before a manifest.
const MAX_INDEXES: usize = 3;

/// Requests for one blob or manifest.
struct Blob {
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

    async fn get(
        &self,
        fetcher: &Fetcher,
        file: &SourceFile,
        headers: HeaderMap,
    ) -> Result<Response, RequestError> {
        let session = Session::of(fetcher, &self.reference);
        let mut url = session.base(fetcher, file).await?.clone();
        url.set_path(&self.reference.api_path());
        let target = self.target.get_or_init(|| Target::registry(url, None));
        session.get(fetcher, file, target, headers).await
    }
}

#[async_trait]
impl Endpoint for Blob {
    async fn send(
        &self,
        fetcher: &Fetcher,
        file: &SourceFile,
        _: Option<Range<u64>>,
        headers: HeaderMap,
    ) -> Result<Response, RequestError> {
        self.get(fetcher, file, headers).await
    }

    /// A registry authorizes each request and reads megabytes ahead for it.
    fn wants_long_requests(&self) -> bool {
        true
    }
}

pub(super) struct Registry(pub(super) Reference);

impl Registry {
    /// The digest that the reference resolves to now, and the layers of its manifest.
    async fn layers(&self, lister: &Lister<'_>) -> Result<(Digest, Vec<Layer>), SourceFailure> {
        let (file, fetcher) = (&lister.subject, &lister.fetcher);
        if let Object::Member(..) = self.0.object {
            return Err(invalid(
                "a file in an archive cannot be listed. Name the OCI artifact that contains it",
            ));
        }
        if let Object::Blob(digest) = self.0.object {
            let response = requests::first_byte(lister, &Blob::new(self.0.clone())).await?;
            let layer = Layer {
                path: Some(digest.to_string()),
                digest,
                size_bytes: http::size_of(&response)
                    .ok_or_else(|| protocol(file, "does not report the blob's size"))?,
                media_type: String::new(),
                is_archive: false,
                is_image: false,
            };
            return Ok((digest, vec![layer]));
        }
        let accept = HeaderMap::from_iter([(ACCEPT, HeaderValue::from_static(MANIFEST_TYPES))]);
        let (mut object, mut first) = (self.0.object.clone(), None);
        for _ in 0..=MAX_INDEXES {
            let blob = Blob::new(self.0.with(object.clone()));
            let get = || blob.get(fetcher, file, accept.clone());
            let bytes = requests::read_body(lister, MAX_MANIFEST_BYTES, get).await?;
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
        Err(unusable(format!(
            "it has more than {MAX_INDEXES} levels of indexes"
        )))
    }

    /// Downloads and unpacks an archive layer.
    async fn unpack(
        &self,
        lister: &Lister<'_>,
        layer: Digest,
        max_bytes: u64,
    ) -> Result<archive::Files, SourceFailure> {
        let blob = Blob::new(self.0.with(Object::Blob(layer)));
        let get = || blob.get(&lister.fetcher, &lister.subject, HeaderMap::new());
        let bytes = requests::read_body(lister, max_bytes, get).await?;
        let unpack = blocking(move || {
            if Digest::sha256(&bytes) != layer {
                let message = format!(
                    "the registry sent other bytes for {}. Check the registry",
                    blob.reference
                );
                return Err(TaskFailure::fatal(Code::ChecksumMismatch, message));
            }
            Ok(archive::unpack(bytes))
        });
        unpack
            .await??
            .map_err(|why| cannot_unpack(&format!("sha256:{layer}"), &why))
    }

    fn entry(&self, path: String, size_bytes: u64, digest: Digest, object: Object) -> Entry {
        Entry {
            path,
            size_bytes,
            checksum: Some(format!("sha256:{digest}")),
            url: self.0.with(object).to_string(),
        }
    }
}

/// Returns a file from an archive layer. `last` caches the latest unpacked layer, and `unpack` is awaited only for
/// another one.
async fn member(
    last: &mut Option<(Digest, archive::Files)>,
    layer: Digest,
    wanted: Digest,
    unpack: impl Future<Output = Result<archive::Files, SourceFailure>>,
) -> Result<Inline, SourceFailure> {
    let files = match last.take().filter(|(digest, _)| *digest == layer) {
        Some((_, files)) => files,
        None => unpack.await?,
    };
    let found = last
        .insert((layer, files))
        .1
        .values()
        .find(|(digest, _)| *digest == wanted);
    let found = found.ok_or_else(|| invalid("the archive layer has no file with this digest"))?;
    Ok(Inline(found.1.clone()))
}

fn unusable(why: impl std::fmt::Display) -> SourceFailure {
    TaskFailure::fatal(Code::SourceInvalid, format!("cannot use this artifact: {why}")).into()
}

fn cannot_unpack(layer: &str, why: &str) -> SourceFailure {
    unusable(format!(
        "cannot unpack the layer {layer}: {why}. Push each file as its own layer, with \
         `oras push REFERENCE FILE...` (files, not directories) or `modctl build --raw`"
    ))
}

/// The reason, if any, not to download an archive layer. `earlier_bytes` is the size of the archives before it.
fn obstacle(layer: &Layer, earlier_bytes: u64) -> Option<String> {
    let [one, all] = [archive::MAX_BYTES, archive::MAX_TOTAL_BYTES];
    match layer.size_bytes {
        _ if layer.is_image => Some("it is part of a container image".into()),
        bytes if bytes > one || earlier_bytes + bytes > all => Some(format!(
            "archives are limited to {} MiB each and {} MiB in all",
            one >> 20,
            all >> 20
        )),
        _ => None,
    }
}

#[async_trait]
impl Backend for Registry {
    async fn list(&self, lister: &Lister<'_>, mut filter: Filter) -> Result<Tree, SourceFailure> {
        let (digest, layers) = self.layers(lister).await?;
        let (mut entries, mut unnamed) = (Vec::new(), Vec::new());
        let (mut all_files, mut archive_bytes) = (layers.len(), 0);
        for layer in &layers {
            let path = layer.path.as_deref();
            let is_wanted = |filter: &mut Filter| path.map_or(Ok(true), |path| filter.accept(path));
            if !layer.is_archive {
                match path {
                    Some(path) if filter.accept(path)? => {
                        let object = Object::Blob(layer.digest);
                        entries.push(self.entry(path.into(), layer.size_bytes, layer.digest, object));
                    }
                    Some(_) => {}
                    None => unnamed.push(layer),
                }
            } else if path.is_some_and(|path| filter.excludes_archive(path)) {
                continue;
            } else if let Some(why) = obstacle(layer, archive_bytes) {
                if is_wanted(&mut filter)? {
                    return Err(cannot_unpack(&layer.describe(), &why));
                }
            } else {
                archive_bytes += layer.size_bytes.max(archive::LEAST_COST_BYTES);
                let files = match self.unpack(lister, layer.digest, layer.size_bytes).await {
                    // Skip an invalid archive whose path the filter does not select.
                    Err(failure) if failure.is(Code::SourceInvalid) && !is_wanted(&mut filter)? => continue,
                    other => other?,
                };
                all_files = all_files + files.len() - 1;
                for (path, (digest, bytes)) in files {
                    if filter.accept(&path)? {
                        let object = Object::Member(layer.digest, digest);
                        entries.push(self.entry(path, bytes.len() as u64, digest, object));
                    }
                }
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
            return Err(unusable(why));
        }
        let mut warnings = selection::select(lister, filter, &mut entries).await?;
        warnings.extend(skipped.map(|why| {
            Warning::new(
                WarningCode::LayerSkipped,
                format!("skipped part of the artifact: {why}"),
            )
        }));
        Ok(Tree {
            provider: "oci",
            model_id: self.0.repository.clone(),
            whole: Some((digest.to_string(), all_files - unnamed.len())),
            entries,
            warnings,
            ..Tree::default()
        })
    }

    async fn read(
        &self,
        lister: &Lister<'_>,
        file: &SourceFile,
        range: Range<u64>,
    ) -> Result<Bytes, SourceFailure> {
        if let Object::Member(layer, wanted) = self.0.object {
            let session = Session::of(&lister.fetcher, &self.0);
            let unpack = self.unpack(lister, layer, archive::MAX_BYTES);
            let member = member(&mut *session.archive.lock().await, layer, wanted, unpack).await?;
            return member.read(lister, file, range).await;
        }
        requests::read_range(lister, file, range, &Blob::new(self.0.clone())).await
    }

    async fn fetch(&self, context: &Arc<Context>, file: &Arc<SourceFile>) -> Result<(), TaskFailure> {
        let Object::Member(layer, wanted) = self.0.object else {
            return downloader::fetch(context, file, &Blob::new(self.0.clone())).await;
        };
        if !context.needs_source(file) {
            return Ok(());
        }
        let session = Session::of(context.fetcher()?, &self.0);
        let mut last = session.archive.lock().await;
        let unpack = async {
            let subject = SourceFile::clone(file);
            let lister = Lister::new(subject, &context.allow, &context.config, &context.shared, |_| {
                Err(invalid("an archive layer names no other source"))
            })?;
            self.unpack(&lister, layer, archive::MAX_BYTES).await
        };
        let member = member(&mut last, layer, wanted, unpack).await?;
        member.fetch(context, file).await
    }
}

/// Fuzz target: parses the data as a manifest, and also as an archive layer.
pub(crate) fn fuzz_manifest(data: &[u8]) {
    match archive::unpack(Bytes::copy_from_slice(data)) {
        Ok(files) => assert!(
            files
                .keys()
                .all(|path| !path.starts_with('/') && !path.split('/').any(|part| part == ".."))
        ),
        Err(why) => assert!(!why.contains(char::is_control)),
    }
    let text = match manifest::parse(data) {
        Ok(Document::Index(_)) => return,
        Ok(Document::Manifest(layers)) => layers.iter().map(Layer::describe).collect(),
        Err(failure) => failure.message.clone(),
    };
    assert!(!text.contains(char::is_control));
}
