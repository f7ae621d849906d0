//! Object stores: `s3://`, `gs://` and `az://`. Endpoints and credentials come from the node, never from a request.

mod failure;
mod relisting;
mod store;
mod transport;

pub(super) use relisting::Relisting;

use super::{
    AllowList,
    backend::{Backend, Lister, Tree},
    context::Context,
    downloader::{self, Endpoint},
    failure::{RequestError, too_many_pages},
    file::SourceFile,
    http::{self, Fetcher},
    limits,
    requests::{self, retrying},
    selection,
    version::{self, Stamp},
};
use crate::task::{SourceFailure, TaskFailure, blocking};
use async_trait::async_trait;
use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, future::BoxFuture, stream};
use mooncake_model_files::{Entry, Filter};
use mooncake_proto::{
    digest::Digest,
    failure::Code,
    listed::{Listed, MODIFIED},
    manifest::{Manifest, Sources},
    source::{BucketKey, Cloud, Source, append},
};
use object_store::{GetOptions, ObjectMeta, list::PaginatedListOptions, path::Path};
use reqwest::{
    Response, StatusCode,
    header::{CONTENT_RANGE, ETAG, HeaderMap},
};
use std::{collections::HashSet, ops::Range, sync::Arc};
use url::Url;

/// The size that gateways to a filesystem report for a directory.
const DIRECTORY_BYTES: u64 = 4096;
/// The maximum number of concurrent requests that distinguish directories from files.
const MAX_PROBES: usize = 32;

/// An object's metadata, and whether it came from a cloud provider's own endpoint.
type Described = (ObjectMeta, bool);

/// One page of a listing.
struct Page {
    objects: Vec<ObjectMeta>,
    /// The token that continues the listing, unless this page is the last.
    token: Option<String>,
    /// Whether the page came from a cloud provider's own endpoint.
    is_cloud: bool,
}

/// What a manifest records about an object: the text of its `source-version:` checksum, and its listed time and weak
/// ETag.
fn describe(object: &ObjectMeta, is_cloud: bool) -> (String, Listed) {
    let etag = object.e_tag.as_deref().and_then(version::strong_etag);
    let listed = Listed {
        time_ms: object.last_modified.timestamp_millis().max(0),
        time_counts: !is_cloud || etag.is_none(),
        weak_etag: object.e_tag.clone().filter(|etag| etag.starts_with("W/")),
    };
    let modified = || format!("{MODIFIED}{}", object.last_modified.timestamp());
    (etag.map_or_else(modified, Into::into), listed)
}

/// Identifies the bucket directory that holds all files that are pinned to a source version, each under its manifest
/// path. The result is the directory's URL, a space, and a digest of the endpoint. Two files with the same location,
/// path, size, ETag and listed time have the same content. `None` if there is no such directory. Blocking.
pub(crate) fn bucket_location(manifest: &Manifest, sources: &Sources, allow: &AllowList) -> Option<String> {
    let files = manifest
        .files
        .iter()
        .zip(&sources.0)
        .filter(|(file, _)| file.size_bytes > 0);
    let mut locations = files.filter_map(|(file, source)| {
        file.checksum.source_version()?;
        let location = || {
            let Ok(Source::Bucket(key)) = Source::parse(source) else {
                return None;
            };
            let object = Object::new(key);
            let directory = object.key.as_ref().strip_suffix(&file.path)?;
            let is_whole_component = directory.is_empty() || directory.ends_with('/');
            let endpoint = allow
                .credentials()
                .endpoint(&object.url)
                .filter(|_| is_whole_component)?;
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
    /// Whether the URL names a directory: its path is empty or ends with `/`.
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

    async fn head(&self, lister: &Lister<'_>, key: &Path) -> Result<Described, SourceFailure> {
        let head = |store: store::Client| async move {
            let options = GetOptions {
                head: true,
                version: self.version.clone(),
                extensions: transport::to_bucket(),
                ..GetOptions::default()
            };
            let result = store.get_opts(key, options).await?;
            Ok((result.meta, transport::is_from_cloud(&result.extensions)))
        };
        retrying(lister, || self.call(&lister.fetcher, &lister.subject, head)).await
    }

    async fn page(
        &self,
        fetcher: &Fetcher,
        subject: &SourceFile,
        prefix: &str,
        page_token: Option<String>,
    ) -> Result<Page, RequestError> {
        let options = PaginatedListOptions {
            page_token,
            extensions: transport::to_bucket(),
            ..Default::default()
        };
        let list = |store: store::Client| {
            let (prefix, options) = (Some(prefix).filter(|prefix| !prefix.is_empty()), options.clone());
            async move { store.list_paginated(prefix, options).await }
        };
        let page = self.call(fetcher, subject, list).await?;
        if page.page_token.is_some() && page.page_token == options.page_token {
            return Err(http::protocol(subject, "repeats the continuation token of its listing").into());
        }
        Ok(Page {
            is_cloud: transport::is_from_cloud(&page.result.extensions),
            objects: page.result.objects,
            token: page.page_token.filter(|token| !token.is_empty()),
        })
    }

    /// Builds the listing entry of an object, and adds its version metadata to `tree`.
    fn entry(&self, path: &str, (object, is_cloud): (&ObjectMeta, bool), tree: &mut Tree) -> Entry {
        let mut url = append(&self.bucket, object.location.as_ref().split('/'));
        if let Some(version) = &self.version {
            url.query_pairs_mut().append_pair("versionId", version);
        }
        let (version, listed) = describe(object, is_cloud);
        let has_etag = !version.starts_with(MODIFIED) || listed.weak_etag.is_some();
        if object.size > 0 && (has_etag || listed.time_ms >= 1000) {
            tree.listed.insert(path.into(), listed);
        }
        Entry {
            path: path.into(),
            size_bytes: object.size,
            checksum: Some(version::pin(&version)),
            url: url.into(),
        }
    }

    /// The objects below the key.
    async fn entries(
        &self,
        lister: &Lister<'_>,
        filter: &mut Filter,
        tree: &mut Tree,
    ) -> Result<Vec<Entry>, SourceFailure> {
        let prefix = self
            .key
            .filename()
            .map(|_| format!("{}/", self.key))
            .unwrap_or_default();
        let (mut objects, mut token) = (Vec::new(), None);
        let mut whole = mooncake_proto::digest::Algorithm::Sha256.hasher();
        whole.update(self.bucket.as_str().as_bytes());
        for _ in 0..limits::MAX_PAGES {
            let page = retrying(lister, || {
                self.page(&lister.fetcher, &lister.subject, &prefix, token.clone())
            })
            .await?;
            for object in page.objects {
                let (key, time) = (&object.location, object.last_modified);
                whole.update(format!("{key}\0{} {time} {:?}\0", object.size, object.e_tag).as_bytes());
                let path = object.location.as_ref().strip_prefix(&prefix);
                if let Some(path) = path.filter(|path| !path.is_empty())
                    && filter.accept(path)?
                {
                    objects.push((self.entry(path, (&object, page.is_cloud), tree), object.location));
                }
            }
            token = page.token;
            if token.is_none() {
                tree.listing = Some(whole.finish().to_string());
                return self.without_directories(lister, objects).await;
            }
        }
        Err(too_many_pages())
    }

    /// The object with exactly this key, unless the key is to be listed as a prefix.
    async fn single(&self, lister: &Lister<'_>) -> Result<Option<Described>, SourceFailure> {
        if self.version.is_some() {
            return self.head(lister, &self.key).await.map(Some);
        }
        if self.directory {
            return Ok(None);
        }
        match self.head(lister, &self.key).await {
            Ok(found) => Ok(Some(found).filter(|(object, _)| object.size > 0)),
            Err(failure) if is_absent(&failure) => Ok(None),
            Err(failure) => Err(failure),
        }
    }

    /// Removes directory markers from a listing. `object_store` drops the trailing slash of their keys, so they look
    /// like files.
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
                // Keep a non-empty file that may not be read, so that the job fails instead of silently omitting it.
                Err(failure) if failure.is(Code::SourceForbidden) && entry.size_bytes > 0 => Ok(Some(entry)),
                // This refusal may also mean an expired token, so it does not prove that the entry is a directory.
                Err(failure) if failure.is(Code::SourceRefused) && !parents.contains(&entry.path) => {
                    Err(failure)
                }
                // Some stores describe a directory without the headers of an object.
                Err(failure) if failure.is(Code::SourceProtocol) && parents.contains(&entry.path) => Ok(None),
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
/// real directories respond with 400, 405 or 409.
fn is_absent(failure: &TaskFailure) -> bool {
    failure.is_any(&[Code::SourceNotFound, Code::SourceForbidden, Code::SourceRefused])
}

#[async_trait]
impl Endpoint for Object {
    /// Reads a range, or the whole object. The result is an HTTP response, so that all remote sources share one
    /// downloader.
    async fn send(
        &self,
        fetcher: &Fetcher,
        file: &SourceFile,
        range: Option<Range<u64>>,
        _: HeaderMap,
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
        let (etag, range, size) = (result.meta.e_tag.clone(), result.range.clone(), result.meta.size);
        let stamp = Stamp {
            time_s: result.meta.last_modified.timestamp(),
            is_cloud: transport::is_from_cloud(&result.extensions),
        };
        let body = result.into_stream().map_err(|e| failure::cause(&e));
        axum::http::Response::builder()
            .status(status)
            .extension(stamp)
            .header(ETAG, etag.unwrap_or_default())
            .header(
                CONTENT_RANGE,
                format!("bytes {}-{}/{size}", range.start, range.end.saturating_sub(1)),
            )
            .body(reqwest::Body::wrap_stream(body))
            .map(Response::from)
            .map_err(|_| http::protocol(file, "sends an invalid ETag").into())
    }

    fn list_again<'a>(
        &self,
        context: &'a Context,
        file: &SourceFile,
    ) -> Option<BoxFuture<'a, Result<(), TaskFailure>>> {
        Some(Box::pin(Relisting::of([file])?.confirm(context)))
    }
}

#[async_trait]
impl Backend for Object {
    async fn list(&self, lister: &Lister<'_>, mut filter: Filter) -> Result<Tree, SourceFailure> {
        let name = self.key.filename().unwrap_or(self.name());
        let mut tree = Tree {
            provider: self.cloud.scheme(),
            model_id: name.into(),
            ..Tree::default()
        };
        let mut entries = Vec::new();
        let single = match self.single(lister).await {
            // Some stores describe a directory without the headers of an object. Treat the key as a directory only if
            // there are objects below it.
            Err(failure) if failure.is(Code::SourceProtocol) && self.version.is_none() => {
                entries = self.entries(lister, &mut filter, &mut tree).await?;
                entries.first().map(|_| None).ok_or(failure)?
            }
            Ok(None) => {
                entries = self.entries(lister, &mut filter, &mut tree).await?;
                None
            }
            other => other?,
        };
        if let Some((object, is_cloud)) = single {
            if object.size == DIRECTORY_BYTES && self.version.is_none() {
                entries = match self.entries(lister, &mut filter, &mut tree).await {
                    Err(failure) if is_absent(&failure) => Vec::new(),
                    other => other?,
                };
            }
            if entries.is_empty() {
                filter.accept(name)?;
                tree.model_id = selection::stem(name);
                entries.push(self.entry(name, (&object, is_cloud), &mut tree));
            }
        }
        tree.warnings = selection::select(lister, filter, &mut entries).await?;
        let is_unversioned = |entry: &Entry| entry.size_bytes > 0 && !tree.listed.contains_key(&entry.path);
        let has_unversioned = entries.iter().any(is_unversioned);
        tree.unversioned =
            has_unversioned.then_some("the store lists an object with neither an ETag nor a time");
        let (allow, url) = (lister.allow.clone(), self.url.clone());
        tree.endpoint = blocking(move || allow.credentials().endpoint(&url).unwrap_or_default()).await?;
        Ok(Tree { entries, ..tree })
    }

    async fn read(
        &self,
        lister: &Lister<'_>,
        file: &SourceFile,
        range: Range<u64>,
    ) -> Result<Bytes, SourceFailure> {
        requests::read_range(lister, file, range, self).await
    }

    async fn fetch(&self, context: &Arc<Context>, file: &Arc<SourceFile>) -> Result<(), TaskFailure> {
        downloader::fetch(context, file, self).await
    }
}
