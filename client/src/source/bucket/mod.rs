//! Object stores: `s3://`, `gs://` and `az://`. Endpoints and credentials come from the node's environment only.

mod transport;

use super::{
    allow::{append, decode},
    backend::{Lister, Source, SourceError, Tree},
    context::{Context, SourceFile},
    http::{self, Endpoint, Fetcher, Trouble, retrying},
    limits, listing,
};
use crate::task::TaskFailure;
use async_trait::async_trait;
use futures_util::TryStreamExt;
use mooncake_files::{Entry, Filter};
use object_store::{
    GetOptions, ObjectMeta, ObjectStore, RetryConfig,
    aws::AmazonS3Builder,
    azure::MicrosoftAzureBuilder,
    gcp::GoogleCloudStorageBuilder,
    list::{PaginatedListOptions, PaginatedListStore},
    path::Path,
};
use parking_lot::Mutex;
use reqwest::{
    Response, StatusCode,
    header::{CONTENT_RANGE, ETAG},
};
use std::{collections::HashMap, ops::Range, sync::Arc};
use transport::Transport;
use url::Url;

pub(super) trait Store: ObjectStore + PaginatedListStore {}
impl<T: ObjectStore + PaginatedListStore> Store for T {}

/// The clients of one download or listing, by bucket. Each caches its temporary credentials.
pub(super) type Stores = Mutex<HashMap<Url, Arc<dyn Store>>>;

/// An object, or the prefix of several.
pub(super) struct Object {
    scheme: &'static str,
    variables: &'static str,
    bucket: Url,
    pub(super) key: Path,
    /// Written with a trailing `/`.
    directory: bool,
    version: Option<String>,
}

impl Object {
    pub(super) fn parse(url: &Url) -> Result<Self, SourceError> {
        const FORM: SourceError = SourceError::Invalid(
            "expected s3://, gs:// or az:// followed by BUCKET[/KEY][?versionId=ID]. Percent-encode ?, # and % in \
             keys; set endpoints and credentials on the node",
        );
        let (scheme, variables) = match url.scheme() {
            "s3" => ("s3", "AWS_*"),
            "gs" => ("gs", "GOOGLE_*"),
            "az" => ("az", "AZURE_*"),
            _ => return Err(FORM),
        };
        let named = url.host_str().is_some_and(super::hub::is_name);
        if !named
            || url.port().is_some()
            || url.fragment().is_some()
            || url.query_pairs().any(|(name, _)| name != "versionId")
        {
            return Err(FORM);
        }
        Ok(Self {
            scheme,
            variables,
            bucket: url.join("/").map_err(|_| FORM)?,
            key: Path::parse(decode(url.path())?).map_err(|_| FORM)?,
            directory: url.path().is_empty() || url.path().ends_with('/'),
            version: url.query_pairs().next().map(|(_, id)| id.into_owned()),
        })
    }

    fn name(&self) -> &str {
        self.bucket.host_str().expect("checked by parse")
    }

    fn store(&self, fetcher: &Fetcher) -> Result<Arc<dyn Store>, TaskFailure> {
        fn shared(store: impl Store) -> Arc<dyn Store> {
            Arc::new(store)
        }
        let mut stores = fetcher.stores.lock();
        if let Some(store) = stores.get(&self.bucket) {
            return Ok(store.clone());
        }
        let transport = Transport {
            client: fetcher.client.clone(),
            timeout: fetcher.head_timeout,
        };
        // The caller retries, so that throttling reduces the number of connections.
        let retry = RetryConfig {
            max_retries: 0,
            ..RetryConfig::default()
        };
        let store = match self.scheme {
            "s3" => AmazonS3Builder::from_env()
                .with_bucket_name(self.name())
                .with_http_connector(transport)
                .with_retry(retry)
                .build()
                .map(shared),
            "gs" => GoogleCloudStorageBuilder::from_env()
                .with_bucket_name(self.name())
                .with_http_connector(transport)
                .with_retry(retry)
                .build()
                .map(shared),
            _ => MicrosoftAzureBuilder::from_env()
                .with_container_name(self.name())
                .with_http_connector(transport)
                .with_retry(retry)
                .build()
                .map(shared),
        };
        let store = store.map_err(|e| SourceError::Config {
            scheme: self.scheme,
            variables: self.variables,
            cause: transport::cause(&e),
        })?;
        stores.insert(self.bucket.clone(), store.clone());
        Ok(store)
    }

    /// Reads a range, or the whole object. The result is an HTTP response, so that all remote sources share one
    /// downloader.
    pub(super) async fn get(
        &self,
        fetcher: &Fetcher,
        file: &SourceFile,
        range: Option<Range<u64>>,
    ) -> Result<Response, Trouble> {
        let status = if range.is_some() {
            StatusCode::PARTIAL_CONTENT
        } else {
            StatusCode::OK
        };
        let options = GetOptions {
            range: Some(range.map_or((0u64..).into(), Into::into)),
            version: self.version.clone(),
            ..GetOptions::default()
        };
        let result = self.store(fetcher)?.get_opts(&self.key, options).await;
        let result = result.map_err(|e| transport::trouble(file, self.variables, &e))?;
        let etag = result.meta.e_tag.clone().unwrap_or_default();
        file.check_listed_version(etag.trim_matches('"'))?;
        let (range, size) = (result.range.clone(), result.meta.size);
        let body = result.into_stream().map_err(|e| transport::cause(&e));
        axum::http::Response::builder()
            .status(status)
            .header(ETAG, etag)
            .header(
                CONTENT_RANGE,
                format!("bytes {}-{}/{size}", range.start, range.end.saturating_sub(1)),
            )
            .body(reqwest::Body::wrap_stream(body))
            .map(Response::from)
            .map_err(|_| http::protocol(file, "sends an invalid ETag").into())
    }

    async fn head(&self, lister: &Lister<'_>, key: &Path) -> Result<ObjectMeta, TaskFailure> {
        retrying(lister, || async {
            let options = GetOptions {
                head: true,
                version: self.version.clone(),
                ..GetOptions::default()
            };
            let result = self.store(&lister.fetcher)?.get_opts(key, options).await;
            result
                .map(|result| result.meta)
                .map_err(|e| transport::trouble(&lister.subject, self.variables, &e))
        })
        .await
    }

    fn entry(&self, path: &str, object: &ObjectMeta) -> Entry {
        let mut url = append(&self.bucket, object.location.as_ref().split('/'));
        if let Some(version) = &self.version {
            url.query_pairs_mut().append_pair("versionId", version);
        }
        Entry {
            path: path.into(),
            size_bytes: object.size,
            checksum: object.e_tag.as_deref().map(listing::pin),
            url: url.into(),
        }
    }

    /// The object with exactly this key, unless the key is to be listed as a prefix.
    async fn single(&self, lister: &Lister<'_>) -> Result<Option<ObjectMeta>, TaskFailure> {
        if self.version.is_some() {
            return self.head(lister, &self.key).await.map(Some);
        }
        if self.directory {
            return Ok(None);
        }
        match self.head(lister, &self.key).await {
            // Some stores report a directory as an empty object.
            Ok(object) => Ok(Some(object).filter(|object| object.size > 0)),
            Err(failure) if is_absent(&failure) => Ok(None),
            Err(failure) => Err(failure),
        }
    }

    async fn entries(&self, lister: &Lister<'_>, filter: &mut Filter) -> Result<Vec<Entry>, SourceError> {
        let prefix = self.key.filename().map(|_| format!("{}/", self.key));
        let (mut entries, mut page_token) = (Vec::new(), None);
        for _ in 0..limits::MAX_PAGES {
            let page = retrying(lister, || async {
                let options = PaginatedListOptions {
                    page_token: page_token.clone(),
                    ..Default::default()
                };
                let page = self
                    .store(&lister.fetcher)?
                    .list_paginated(prefix.as_deref(), options)
                    .await;
                page.map_err(|e| transport::trouble(&lister.subject, self.variables, &e))
            })
            .await?;
            for object in page.result.objects {
                let path = object
                    .location
                    .as_ref()
                    .strip_prefix(prefix.as_deref().unwrap_or_default());
                let Some(path) = path.filter(|path| !path.is_empty()) else {
                    continue;
                };
                if !filter.accept(path)? {
                    continue;
                }
                // object_store drops the trailing slash of a directory marker, which then looks like an empty file.
                if object.size == 0
                    && let Err(failure) = self.head(lister, &object.location).await
                {
                    if is_absent(&failure) {
                        continue;
                    }
                    return Err(failure.into());
                }
                entries.push(self.entry(path, &object));
            }
            page_token = page.page_token.filter(|token| !token.is_empty());
            if page_token.is_none() {
                return Ok(without_directories(entries));
            }
        }
        Err(SourceError::TooManyPages)
    }
}

/// S3 responds with 403 for a missing key if the credentials may list only a prefix.
fn is_absent(failure: &TaskFailure) -> bool {
    matches!(failure.code.as_str(), "source_not_found" | "source_forbidden")
}

/// Drops empty objects that stand for the directory of other objects.
fn without_directories(mut entries: Vec<Entry>) -> Vec<Entry> {
    // Descending by component, a directory directly follows its contents.
    entries.sort_by(|a, b| b.path.split('/').cmp(a.path.split('/')));
    entries.dedup_by(|entry, kept| {
        entry.size_bytes == 0 && std::path::Path::new(&kept.path).starts_with(&entry.path)
    });
    entries
}

#[async_trait]
impl Source for Object {
    async fn list(&self, lister: &Lister<'_>, mut filter: Filter) -> Result<Tree, SourceError> {
        let name = self.key.filename().unwrap_or(self.name());
        let (model_id, mut entries) = match self.single(lister).await? {
            Some(object) => {
                filter.accept(name)?;
                (listing::stem(name), vec![self.entry(name, &object)])
            }
            None => (name.into(), self.entries(lister, &mut filter).await?),
        };
        let warnings = listing::warnings(filter, &mut entries)?;
        Ok(Tree {
            provider: self.scheme,
            model_id,
            revision: None,
            entries,
            warnings,
            commit: None,
        })
    }

    async fn fetch(&self, context: &Arc<Context>, file: &Arc<SourceFile>) -> Result<(), SourceError> {
        Ok(http::fetch(context, file, Endpoint::Object(self)).await?)
    }
}
