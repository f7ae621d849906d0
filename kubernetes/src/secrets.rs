//! Reads the Secrets of the installation's namespace.

use anyhow::Context;
use k8s_openapi::api::core::v1::Secret;
use kube::{Api, Client};

/// The value of `key`, if it is text.
pub(crate) fn text<'a>(secret: &'a Secret, key: &str) -> Option<&'a str> {
    std::str::from_utf8(&secret.data.as_ref()?.get(key)?.0).ok()
}

/// The first of these Secrets that exists and that `read` accepts.
pub(crate) async fn first<T>(
    client: &Client,
    names: &[String],
    wanted: &str,
    read: impl Fn(&Secret) -> Option<T>,
) -> anyhow::Result<T> {
    let api = Api::<Secret>::default_namespaced(client.clone());
    for name in names {
        let secret = api.get_opt(name).await;
        let secret = secret.with_context(|| format!("cannot read the Secret {name}"))?;
        if let Some(found) = secret.as_ref().and_then(&read) {
            return Ok(found);
        }
    }
    anyhow::bail!("waiting for {wanted} in one of the Secrets {}", names.join(", "))
}
