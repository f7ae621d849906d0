//! The `object_store` client of each bucket.

use super::{Object, failure, transport::Transport};
use crate::{
    source::{
        credentials::{CA_BUNDLE, Variables, check_value, environment, is_on},
        failure::{RequestError, misconfigured},
        file::SourceFile,
        http::Fetcher,
    },
    task::TaskFailure,
};
use mooncake_proto::source::Cloud;
use object_store::{
    ObjectStore, RetryConfig,
    aws::{AmazonS3Builder, AmazonS3ConfigKey, AwsCredentialProvider},
    azure::MicrosoftAzureBuilder,
    gcp::GoogleCloudStorageBuilder,
    list::PaginatedListStore,
};
use parking_lot::Mutex;
use std::{collections::HashMap, ffi::OsString, str::FromStr, sync::Arc};
use url::Url;

pub(super) trait Store: ObjectStore + PaginatedListStore {}
impl<T: ObjectStore + PaginatedListStore> Store for T {}

pub(super) type Client = Arc<dyn Store>;

/// The most clients that are kept. Each change of a credential file adds one.
const MAX_CLIENTS: usize = 256;

/// The clients of one download or listing, by bucket and by the content of its credential file. Each caches its temporary
/// credentials.
#[derive(Default)]
struct Stores(Mutex<HashMap<Key, Bucket>>);

type Key = (Url, Option<Arc<Variables>>);

#[derive(Clone)]
struct Bucket {
    client: Client,
    /// The region that S3 has named, if the node's own was wrong.
    region: Option<String>,
    /// The credential provider. It is kept when the region changes, because the node may reach STS only in its own
    /// region.
    credentials: Option<AwsCredentialProvider>,
}

impl Object {
    /// Makes one request, and repeats it in the bucket's region if S3 names another one.
    pub(super) async fn call<T, F: Future<Output = object_store::Result<T>>>(
        &self,
        fetcher: &Fetcher,
        file: &SourceFile,
        request: impl Fn(Client) -> F,
    ) -> Result<T, RequestError> {
        let credentials = fetcher.allow.credentials().find(&self.url);
        let variables = match credentials {
            Some(credentials) => Some(credentials.variables().await?),
            None => None,
        };
        let key = (self.bucket.clone(), variables);
        let call = async {
            let mut result = request(self.client(fetcher, &key, None)?).await;
            let region = result.as_ref().err().and_then(failure::region);
            if let Some(region) = region.filter(|_| self.cloud == Cloud::Aws) {
                result = request(self.client(fetcher, &key, Some(region))?).await;
            }
            let error = match result {
                Ok(value) => return Ok(value),
                Err(error) => error,
            };
            if let Some((credentials, used)) = credentials.zip(key.1.as_ref())
                && let Some(wait) = failure::renewal_wait(&error)
                && credentials.is_renewed(used, wait).await?
            {
                return Err(RequestError::transient(
                    "it refused keys that have since been replaced",
                ));
            }
            Err(failure::request_error(file, self, &error))
        };
        call.await.map_err(|error| match credentials {
            Some(credentials) => credentials.explain(error),
            None => error,
        })
    }

    fn client(&self, fetcher: &Fetcher, key: &Key, region: Option<String>) -> Result<Client, TaskFailure> {
        let stores = fetcher.state::<Stores>();
        let mut stores = stores.0.lock();
        let credentials = match stores.get(key) {
            Some(known) if region.is_none() || region == known.region => return Ok(known.client.clone()),
            known => known.and_then(|known| known.credentials.clone()),
        };
        let bucket = self
            .connect(fetcher, key.1.as_deref(), region, credentials)
            .map_err(|cause| misconfigured(self.cloud.scheme(), self.variables, cause))?;
        if stores.len() >= MAX_CLIENTS {
            stores.clear();
        }
        stores.insert(key.clone(), bucket.clone());
        Ok(bucket.client)
    }

    /// Builds a client for this bucket. If `variables` are given, they replace the environment.
    fn connect(
        &self,
        fetcher: &Fetcher,
        variables: Option<&Variables>,
        region: Option<String>,
        mut credentials: Option<AwsCredentialProvider>,
    ) -> Result<Bucket, String> {
        let invalid = |error| failure::config_cause(&error);
        let own_bundle = variables.and_then(|variables| variables.get(CA_BUNDLE).cloned());
        let bundle = own_bundle
            .or_else(|| environment(CA_BUNDLE))
            .filter(|_| self.cloud == Cloud::Aws);
        let trusting = bundle.map(|path| fetcher.client.trusting(CA_BUNDLE, path.trim()));
        let transport = Transport {
            client: trusting.unwrap_or_else(|| fetcher.client.clone()),
            timeout: fetcher.head_timeout,
        };
        // Disable the library's retries. The caller retries instead, so that it sees throttling and can reduce the
        // number of connections.
        let retry = RetryConfig {
            max_retries: 0,
            ..RetryConfig::default()
        };
        // The library's builders have the same methods, but no common trait.
        macro_rules! builder {
            ($builder:ty) => {
                configure(
                    variables,
                    self.variables,
                    <$builder>::from_env,
                    <$builder>::with_config,
                )?
                .with_http_connector(transport)
                .with_retry(retry)
            };
        }
        let client: Client = match self.cloud {
            Cloud::Aws => {
                let mut builder = builder!(AmazonS3Builder).with_bucket_name(self.name());
                if let Some(endpoint) = virtual_host(&builder) {
                    let endpoint = bucket_endpoint(&endpoint, self.name())?;
                    builder = builder.with_config(AmazonS3ConfigKey::S3Endpoint, endpoint);
                }
                if let (Some(region), Some(credentials)) = (&region, credentials) {
                    builder = builder.with_region(region).with_credentials(credentials);
                }
                let store = builder.build().map_err(invalid)?;
                credentials = Some(store.credentials().clone());
                Arc::new(store)
            }
            Cloud::Google => {
                let builder = builder!(GoogleCloudStorageBuilder).with_bucket_name(self.name());
                Arc::new(builder.build().map_err(invalid)?)
            }
            Cloud::Azure => {
                let builder = builder!(MicrosoftAzureBuilder).with_container_name(self.name());
                Arc::new(builder.build().map_err(invalid)?)
            }
        };
        Ok(Bucket {
            client,
            region,
            credentials,
        })
    }
}

/// Creates a builder from `variables`, or else from the environment. Unknown names are ignored in both. `pattern`, such
/// as `AWS_*`, matches the variables' names.
fn configure<B: Default, K: FromStr>(
    variables: Option<&Variables>,
    pattern: &str,
    from_env: fn() -> B,
    set: fn(B, K, String) -> B,
) -> Result<B, String> {
    // A value from a Kubernetes Secret often ends with a line break.
    let trimmed = |(name, value): (OsString, OsString)| {
        Some((name.into_string().ok()?, value.to_str()?.trim().to_owned()))
    };
    let environment = std::env::vars_os().filter_map(trimmed);
    let environment = environment
        .filter(|(name, value)| name.starts_with(pattern.trim_end_matches('*')) && !value.is_empty());
    let (mut builder, variables) = variables.map_or_else(
        || (from_env(), environment.collect()),
        |own| (B::default(), own.clone()),
    );
    for (name, value) in variables {
        if let Ok(key) = name.to_ascii_lowercase().parse() {
            check_value(&name, &value)?;
            builder = set(builder, key, value);
        }
    }
    Ok(builder)
}

/// The configured endpoint, if requests are virtual-hosted. The library then adds no bucket to it.
fn virtual_host(builder: &AmazonS3Builder) -> Option<String> {
    let value = |key| builder.get_config_value(&key);
    value(AmazonS3ConfigKey::VirtualHostedStyleRequest).filter(|value| is_on(value))?;
    value(AmazonS3ConfigKey::S3Endpoint).or_else(|| value(AmazonS3ConfigKey::Endpoint))
}

/// The virtual-hosted endpoint of this bucket. Fails for an endpoint that names another bucket, because it would serve
/// that bucket's objects.
fn bucket_endpoint(endpoint: &str, bucket: &str) -> Result<String, String> {
    const PLACEHOLDER: &str = "{bucket}";
    let is_named = |url: Url| match url.path().trim_matches('/') {
        "" => format!("{}.", url.host_str().unwrap_or_default()).starts_with(&format!("{bucket}.")),
        path => path.rsplit('/').next() == Some(bucket),
    };
    if endpoint.contains(PLACEHOLDER) || Url::parse(endpoint).is_ok_and(is_named) {
        return Ok(endpoint.replace(PLACEHOLDER, bucket));
    }
    Err(format!(
        "requests are virtual-hosted, and AWS_ENDPOINT_URL does not name the bucket {bucket:?}. Write it as \
         https://{PLACEHOLDER}.HOST, with the braces"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_virtual_hosted_endpoint_serves_only_the_bucket_that_it_names() {
        for (endpoint, expected) in [
            (
                "https://{bucket}.store.example",
                Some("https://a.b.store.example"),
            ),
            ("https://a.b.store.example", Some("https://a.b.store.example")),
            ("http://store.example/a.b/", Some("http://store.example/a.b/")),
            ("https://a.bc.store.example", None),
            ("https://store.example", None),
            ("https://a.b.store.example/other", None),
        ] {
            assert_eq!(
                bucket_endpoint(endpoint, "a.b").ok().as_deref(),
                expected,
                "{endpoint}"
            );
        }
    }
}
