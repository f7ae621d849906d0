//! Object stores: `s3://`, `gs://` and `az://`. Endpoints and credentials come from the node, never from a request.

mod failure;
mod store;
mod transport;

pub(super) use store::Stores;

use super::{
    AllowList,
    backend::{Backend, Lister, Tree, too_many_pages},
    context::{Context, SourceFile},
    http::{self, Endpoint, Fetcher, Modified, RequestError, retrying},
    limits, listing,
    times::is_settled,
};
use crate::task::{SourceFailure, TaskFailure, blocking};
use async_trait::async_trait;
use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use mooncake_model_files::{Entry, Filter};
use mooncake_proto::{
    digest::Digest,
    etag::{self, ListedTime, MODIFIED},
    failure::Code,
    manifest::{Checksum, Manifest, Sources},
    source::{BucketKey, Cloud, Source, append},
    text::cut,
};
use object_store::{GetOptions, ObjectMeta, list::PaginatedListOptions, path::Path};
use reqwest::{
    Response, StatusCode,
    header::{CONTENT_RANGE, ETAG, LAST_MODIFIED},
};
use std::{
    collections::{HashMap, HashSet},
    ops::Range,
    sync::Arc,
};
use url::Url;

/// The size that gateways to a filesystem report for a directory.
const DIRECTORY_BYTES: u64 = 4096;
/// Concurrent requests that tell directories from files.
const MAX_PROBES: usize = 32;

/// The ETag or modification time that the entry is pinned to.
fn version(entry: &Entry) -> &str {
    let checksum = entry.checksum.as_deref().unwrap_or_default();
    checksum
        .strip_prefix(Checksum::SOURCE_VERSION_PREFIX)
        .unwrap_or_default()
}

/// Whether the entry is pinned by a time that is not settled.
fn is_unversioned(entry: &Entry) -> bool {
    let time = version(entry).strip_prefix(MODIFIED);
    time.is_some_and(|time| !time.parse().is_ok_and(is_settled))
}

/// Whether the entry's version has too many random digits to occur in another store by chance, like an MD5 or Azure's clock.
/// The revision of such entries omits the endpoint, so that nodes that reach one store by different names agree on it.
fn is_unique_across_stores(entry: &Entry) -> bool {
    etag::long_hex_runs(version(entry)).next().is_some()
}

/// The directory in which every file that is pinned to a version has its path as its key: its URL, a space, and a digest of
/// the endpoint. Two files with the same location, path, size, ETag and listed time have the same content.
/// `None` if there is no such directory, or the store has no true ETags. Blocking.
pub(crate) fn bucket_location(manifest: &Manifest, sources: &Sources, allow: &AllowList) -> Option<String> {
    let constants = etag::constants(etag::versions(&manifest.files));
    let files = manifest
        .files
        .iter()
        .zip(&sources.0)
        .filter(|(file, _)| file.size_bytes > 0);
    let mut locations = files.filter_map(|(file, source)| {
        let version = file.checksum.source_version()?;
        let location = || {
            let Ok(Source::Bucket(key)) = Source::parse(source) else {
                return None;
            };
            let object = Object::new(key);
            let directory = object.key.as_ref().strip_suffix(&file.path)?;
            let is_whole_component = directory.is_empty() || directory.ends_with('/');
            let has_etag = !constants.contains(version) && !version.starts_with(MODIFIED);
            let endpoint = allow
                .credentials()
                .endpoint(&object.url)
                .filter(|_| is_whole_component && has_etag)?;
            Some((append(&object.bucket, directory.split('/')), endpoint))
        };
        Some(location())
    });
    let first = locations.next()??;
    let is_common = locations.all(|other| other.as_ref() == Some(&first));
    is_common.then(|| {
        format!(
            "{} {:.16}",
            first.0,
            Digest::sha256(first.1.as_bytes()).to_string()
        )
    })
}

/// An object, or the prefix of several.
pub(super) struct Object {
    cloud: Cloud,
    variables: &'static str,
    url: Url,
    bucket: Url,
    pub(super) key: Path,
    /// Written with a trailing `/`.
    directory: bool,
    version: Option<String>,
}

impl Object {
    pub(super) fn new(BucketKey { cloud, url, key }: BucketKey) -> Self {
        Self {
            cloud,
            variables: match cloud {
                Cloud::Aws => "AWS_*",
                Cloud::Google => "GOOGLE_*",
                Cloud::Azure => "AZURE_*",
            },
            bucket: url.join("/").expect("a URL with a host"),
            key: Path::parse(key).expect("a checked key"),
            directory: url.path().is_empty() || url.path().ends_with('/'),
            version: url.query_pairs().next().map(|(_, id)| id.into_owned()),
            url,
        }
    }

    fn name(&self) -> &str {
        self.bucket.host_str().expect("checked by parse")
    }

    /// Reads a range, or the whole object. The result is an HTTP response, so that all remote sources share one
    /// downloader.
    pub(super) async fn get(
        &self,
        fetcher: &Fetcher,
        file: &SourceFile,
        range: Option<Range<u64>>,
    ) -> Result<Response, RequestError> {
        let status = if range.is_some() {
            StatusCode::PARTIAL_CONTENT
        } else {
            StatusCode::OK
        };
        let options = GetOptions {
            range: Some(range.map_or((0u64..).into(), Into::into)),
            version: self.version.clone(),
            extensions: transport::to_bucket(),
            ..GetOptions::default()
        };
        let get = |store: store::Client| {
            let options = options.clone();
            async move { store.get_opts(&self.key, options).await }
        };
        let result = self.call(fetcher, file, get).await?;
        let etag = match file.checksum.source_version() {
            // The time is compared by itself.
            Some(listed) if listed.starts_with(MODIFIED) => listed.into(),
            _ => result.meta.e_tag.clone().unwrap_or_default(),
        };
        let (range, size) = (result.range.clone(), result.meta.size);
        let time = Some(result.meta.last_modified).filter(|time| is_settled(time.timestamp()));
        let time = time.map(|time| httpdate::fmt_http_date(time.into()));
        let modified = Modified(result.meta.last_modified.timestamp());
        let body = result.into_stream().map_err(|e| failure::cause(&e));
        axum::http::Response::builder()
            .status(status)
            .extension(modified)
            .header(ETAG, etag)
            .header(LAST_MODIFIED, time.unwrap_or_default())
            .header(
                CONTENT_RANGE,
                format!("bytes {}-{}/{size}", range.start, range.end.saturating_sub(1)),
            )
            .body(reqwest::Body::wrap_stream(body))
            .map(Response::from)
            .map_err(|_| http::protocol(file, "sends an invalid ETag").into())
    }

    async fn head(&self, lister: &Lister<'_>, key: &Path) -> Result<ObjectMeta, SourceFailure> {
        let head = |store: store::Client| async move {
            let options = GetOptions {
                head: true,
                version: self.version.clone(),
                extensions: transport::to_bucket(),
                ..GetOptions::default()
            };
            Ok(store.get_opts(key, options).await?.meta)
        };
        retrying(lister, || self.call(&lister.fetcher, &lister.subject, head)).await
    }

    fn entry(&self, path: &str, object: &ObjectMeta) -> Entry {
        let mut url = append(&self.bucket, object.location.as_ref().split('/'));
        if let Some(version) = &self.version {
            url.query_pairs_mut().append_pair("versionId", version);
        }
        let etag = object.e_tag.as_deref().and_then(listing::strong_etag);
        let modified = format!("{MODIFIED}{}", object.last_modified.timestamp());
        Entry {
            path: path.into(),
            size_bytes: object.size,
            checksum: Some(listing::pin(etag.unwrap_or(&modified))),
            url: url.into(),
        }
    }

    /// The object with exactly this key, unless the key is to be listed as a prefix.
    async fn single(&self, lister: &Lister<'_>) -> Result<Option<ObjectMeta>, SourceFailure> {
        if self.version.is_some() {
            return self.head(lister, &self.key).await.map(Some);
        }
        if self.directory {
            return Ok(None);
        }
        match self.head(lister, &self.key).await {
            Ok(object) => Ok(Some(object).filter(|object| object.size > 0)),
            Err(failure) if is_absent(&failure) => Ok(None),
            Err(failure) => Err(failure),
        }
    }

    /// Adds each entry's modification time to `times`.
    async fn entries(
        &self,
        lister: &Lister<'_>,
        filter: &mut Filter,
        times: &mut HashMap<String, i64>,
    ) -> Result<Vec<Entry>, SourceFailure> {
        let prefix = self.key.filename().map(|_| format!("{}/", self.key));
        let (mut objects, mut page_token) = (Vec::new(), None);
        for _ in 0..limits::MAX_PAGES {
            let options = PaginatedListOptions {
                page_token: page_token.take(),
                extensions: transport::to_bucket(),
                ..Default::default()
            };
            let list = |store: store::Client| {
                let (prefix, options) = (prefix.as_deref(), options.clone());
                async move { store.list_paginated(prefix, options).await }
            };
            let page = retrying(lister, || self.call(&lister.fetcher, &lister.subject, list)).await?;
            for object in page.result.objects {
                let path = object
                    .location
                    .as_ref()
                    .strip_prefix(prefix.as_deref().unwrap_or_default());
                if let Some(path) = path.filter(|path| !path.is_empty())
                    && filter.accept(path)?
                {
                    times.insert(path.into(), object.last_modified.timestamp_millis());
                    objects.push((self.entry(path, &object), object.location));
                }
            }
            page_token = page.page_token.filter(|token| !token.is_empty());
            if page_token.is_none() {
                return self.without_directories(lister, objects).await;
            }
        }
        Err(too_many_pages())
    }

    /// `object_store` drops the trailing slash of a directory's key, which then looks like a file.
    async fn without_directories(
        &self,
        lister: &Lister<'_>,
        objects: Vec<(Entry, Path)>,
    ) -> Result<Vec<Entry>, SourceFailure> {
        let paths = objects.iter().map(|(entry, _)| &entry.path);
        let parents = paths.flat_map(|path| path.match_indices('/').map(|(at, _)| path[..at].to_owned()));
        let parents = &HashSet::<_>::from_iter(parents);
        let keep = |(entry, key): (Entry, Path)| async move {
            let is_suspect = match (parents.contains(&entry.path), entry.size_bytes) {
                (true, 0) => return Ok(None),
                (true, _) | (_, 0) => true,
                (_, size) => size == DIRECTORY_BYTES && key.extension().is_none(),
            };
            if !is_suspect {
                return Ok(Some(entry));
            }
            match self.head(lister, &key).await {
                Ok(_) => Ok(Some(entry)),
                // A file with content that may not be read must fail the job, not go missing.
                Err(failure) if failure.is(Code::SourceForbidden) && entry.size_bytes > 0 => Ok(Some(entry)),
                // That may also be an expired token, so it does not make a file a directory.
                Err(failure) if failure.is(Code::SourceRefused) && !parents.contains(&entry.path) => {
                    Err(failure)
                }
                Err(failure) if is_absent(&failure) => Ok(None),
                Err(failure) => Err(failure),
            }
        };
        let kept = stream::iter(objects).map(keep).buffer_unordered(MAX_PROBES);
        let kept: Vec<_> = kept.try_collect().await?;
        Ok(kept.into_iter().flatten().collect())
    }
}

/// Whether a HEAD request found no file. S3 responds with 403 if the credentials may list only a prefix, and stores with
/// real directories respond with 400, 405 or 409, or without the headers of an object.
fn is_absent(failure: &TaskFailure) -> bool {
    failure.is_any(&[
        Code::SourceNotFound,
        Code::SourceForbidden,
        Code::SourceRefused,
        Code::SourceProtocol,
    ])
}

#[async_trait]
impl Backend for Object {
    async fn list(&self, lister: &Lister<'_>, mut filter: Filter) -> Result<Tree, SourceFailure> {
        let name = self.key.filename().unwrap_or(self.name());
        let (single, mut times) = (self.single(lister).await?, HashMap::new());
        let mut entries = match &single {
            None => self.entries(lister, &mut filter, &mut times).await?,
            Some(object) if object.size == DIRECTORY_BYTES && self.version.is_none() => {
                match self.entries(lister, &mut filter, &mut times).await {
                    Err(failure) if is_absent(&failure) => Vec::new(),
                    other => other?,
                }
            }
            Some(_) => Vec::new(),
        };
        let mut model_id = name.to_owned();
        if let Some(object) = single.filter(|_| entries.is_empty()) {
            filter.accept(name)?;
            times.insert(name.into(), object.last_modified.timestamp_millis());
            (model_id, entries) = (listing::stem(name), vec![self.entry(name, &object)]);
        }
        let mut warnings = listing::select(lister, filter, &mut entries).await?;
        let versions = entries.iter().map(|entry| (version(entry), entry.size_bytes));
        let constants = etag::constants(versions);
        let times = HashMap::from_iter(entries.iter().filter_map(|entry| {
            let pins = constants.contains(version(entry)) || version(entry).starts_with(MODIFIED);
            let time = ListedTime {
                millis: times[&entry.path],
                pins,
            };
            (entry.size_bytes > 0 && time.millis >= 1000).then(|| (entry.path.clone(), time))
        }));
        if let Some(etag) = constants.first() {
            let why = format!("the store's ETag {:?} may be a placeholder", cut(etag));
            warnings.push(listing::unversioned(&why));
        } else if entries.iter().any(is_unversioned) {
            warnings.push(listing::unversioned(
                "the store sends no usable ETag, and a modification time is missing or has only just passed",
            ));
        }
        let mut discriminator = String::new();
        if !entries.iter().all(is_unique_across_stores) {
            let (allow, url) = (lister.allow.clone(), self.url.clone());
            discriminator = blocking(move || allow.credentials().endpoint(&url).unwrap_or_default()).await?;
        }
        Ok(Tree {
            discriminator,
            provider: self.cloud.scheme(),
            model_id,
            entries,
            times,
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
        http::read_range(lister, file, range, Endpoint::Object(self)).await
    }

    async fn fetch(&self, context: &Arc<Context>, file: &Arc<SourceFile>) -> Result<(), TaskFailure> {
        http::fetch(context, file, Endpoint::Object(self)).await
    }
}
