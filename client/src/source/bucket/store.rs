//! The `object_store` client of each bucket.

use super::{Object, failure, transport::Transport};
use crate::{
    source::{
        backend::SourceError,
        context::SourceFile,
        http::{Fetcher, Trouble},
    },
    task::TaskFailure,
};
use object_store::{
    ObjectStore, RetryConfig,
    aws::{AmazonS3Builder, AwsCredentialProvider},
    azure::MicrosoftAzureBuilder,
    gcp::GoogleCloudStorageBuilder,
    list::PaginatedListStore,
};
use parking_lot::Mutex;
use std::{collections::HashMap, sync::Arc};
use url::Url;

pub(super) trait Store: ObjectStore + PaginatedListStore {}
impl<T: ObjectStore + PaginatedListStore> Store for T {}

pub(super) type Client = Arc<dyn Store>;

/// The clients of one download or listing, by bucket. Each caches its temporary credentials.
#[derive(Default)]
pub(in crate::source) struct Stores(Mutex<HashMap<Url, Bucket>>);

#[derive(Clone)]
struct Bucket {
    client: Client,
    /// The region that S3 has named, if the node's own was wrong.
    region: Option<String>,
    /// Kept when the region changes: only the node's own region may have a route to STS.
    credentials: Option<AwsCredentialProvider>,
}

impl Object {
    /// Makes one request, and follows the bucket to its region.
    pub(super) async fn call<T, F: Future<Output = object_store::Result<T>>>(
        &self,
        fetcher: &Fetcher,
        file: &SourceFile,
        request: impl Fn(Client) -> F,
    ) -> Result<T, Trouble> {
        let mut result = request(self.client(fetcher, None)?).await;
        if let Some(region) = result
            .as_ref()
            .err()
            .and_then(failure::region)
            .filter(|_| self.scheme == "s3")
        {
            result = request(self.client(fetcher, Some(region))?).await;
        }
        result.map_err(|e| failure::trouble(file, self, &e))
    }

    fn client(&self, fetcher: &Fetcher, region: Option<String>) -> Result<Client, TaskFailure> {
        let mut stores = fetcher.stores.0.lock();
        let credentials = match stores.get(&self.bucket) {
            Some(known) if region.is_none() || region == known.region => return Ok(known.client.clone()),
            known => known.and_then(|known| known.credentials.clone()),
        };
        let bucket = self
            .connect(fetcher, region, credentials)
            .map_err(|e| SourceError::Config {
                scheme: self.scheme,
                variables: self.variables,
                cause: failure::config_cause(&e),
            })?;
        stores.insert(self.bucket.clone(), bucket.clone());
        Ok(bucket.client)
    }

    fn connect(
        &self,
        fetcher: &Fetcher,
        region: Option<String>,
        mut credentials: Option<AwsCredentialProvider>,
    ) -> object_store::Result<Bucket> {
        let transport = Transport {
            client: fetcher.client.clone(),
            timeout: fetcher.head_timeout,
        };
        // The caller retries, so that throttling reduces the number of connections.
        let retry = RetryConfig {
            max_retries: 0,
            ..RetryConfig::default()
        };
        let client: Client = match self.scheme {
            "s3" => {
                let mut builder = AmazonS3Builder::from_env().with_bucket_name(self.name());
                if let (Some(region), Some(credentials)) = (&region, credentials) {
                    builder = builder.with_region(region).with_credentials(credentials);
                }
                let store = builder.with_http_connector(transport).with_retry(retry).build()?;
                credentials = Some(store.credentials().clone());
                Arc::new(store)
            }
            "gs" => {
                let builder = GoogleCloudStorageBuilder::from_env().with_bucket_name(self.name());
                Arc::new(builder.with_http_connector(transport).with_retry(retry).build()?)
            }
            _ => {
                let builder = MicrosoftAzureBuilder::from_env().with_container_name(self.name());
                Arc::new(builder.with_http_connector(transport).with_retry(retry).build()?)
            }
        };
        Ok(Bucket {
            client,
            region,
            credentials,
        })
    }
}
