//! Generates the cluster's certificates and admin token, and renews the certificates. Helm cannot: it has no way to put
//! an identity into a certificate, and does not run when one expires.

use super::Args;
use crate::{pin::digest, secrets::text};
use anyhow::Context;
use k8s_openapi::{ByteString, api::core::v1::Secret, jiff::Timestamp};
use kube::{Api, Client, ResourceExt, api::PostParams};
use mooncake_tls::authority::{Authority, generate_key};
use mooncake_tls::{ANY_NODE, Certificate, Identity};
use rustls::pki_types::{CertificateDer, pem::PemObject};
use std::time::Duration;
use tokio::time::{sleep, timeout};
use uuid::Uuid;

const LIFETIME_S: i64 = 365 * 86_400;
const RENEW_BEFORE_S: i64 = LIFETIME_S / 3;
const CHECK_INTERVAL: Duration = Duration::from_secs(60);
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// The annotation with a digest of the authority and the host names that the certificate was issued with.
const ISSUED_WITH: &str = "mooncake.distribution/issued-with";

#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Kind {
    Tls,
    Token,
}

/// Keeps the generated Secrets up to date. Never returns.
pub(crate) async fn maintain(client: &Client, args: &Args) {
    let secrets = Generated {
        api: Api::default_namespaced(client.clone()),
        args,
    };
    loop {
        let result = timeout(CHECK_INTERVAL, secrets.update()).await;
        match result.unwrap_or_else(|late| Err(late.into())) {
            Ok(()) => sleep(CHECK_INTERVAL).await,
            Err(error) => {
                tracing::warn!("cannot update the generated Secrets: {error:#}");
                sleep(RETRY_INTERVAL).await;
            }
        }
    }
}

struct Generated<'a> {
    api: Api<Secret>,
    args: &'a Args,
}

impl Generated<'_> {
    async fn update(&self) -> anyhow::Result<()> {
        if self.args.generate.contains(&Kind::Token) {
            let secret = self.read("admin-token").await?;
            if secret.uid().is_none() {
                let token = format!("{}{}", Uuid::new_v4().simple(), Uuid::new_v4().simple());
                self.write(secret, [("token", token)]).await?;
            }
        }
        if !self.args.generate.contains(&Kind::Tls) {
            return Ok(());
        }
        let mut ca = self.read("ca").await?;
        if ca.uid().is_none() {
            let key = generate_key()?;
            ca = self
                .write(ca, [("ca.crt", Authority::create(&key)?), ("ca.key", key)])
                .await?;
        }
        for (id, host) in &self.args.masters {
            let hosts = [std::slice::from_ref(host), &self.args.api_hosts].concat();
            self.issue(
                &ca,
                &format!("master-{id}"),
                Identity::Master(id.to_string()),
                hosts,
            )
            .await?;
        }
        let hosts = self.args.hub_hosts.clone();
        self.issue(&ca, "node", Identity::Node(ANY_NODE.into()), hosts)
            .await
    }

    /// Writes `STEM.crt`, `STEM.key` and `ca.crt`, if the certificate is missing or due for renewal.
    async fn issue(
        &self,
        ca: &Secret,
        stem: &str,
        identity: Identity,
        hosts: Vec<String>,
    ) -> anyhow::Result<()> {
        let missing = || format!("the Secret {} needs ca.crt and ca.key", ca.name_any());
        let (bundle, ca_key) = text(ca, "ca.crt").zip(text(ca, "ca.key")).with_context(missing)?;
        let (certificate_name, key_name) = (format!("{stem}.crt"), format!("{stem}.key"));
        let (mut secret, inputs) = (self.read(stem).await?, digest(&(bundle, ca_key, &hosts)));
        let earlier = secret
            .annotations_mut()
            .insert(ISSUED_WITH.into(), inputs.clone());
        if earlier == Some(inputs) && !is_due(text(&secret, &certificate_name), Timestamp::now().as_second())
        {
            return Ok(());
        }
        let (key, lifetime) = (generate_key()?, Duration::from_secs(LIFETIME_S as u64));
        let certificate =
            Authority::open(bundle, ca_key)?.issue(stem, Some(&identity), hosts, lifetime, &key)?;
        let data = [
            ("ca.crt", bundle.into()),
            (&*certificate_name, certificate),
            (&*key_name, key),
        ];
        self.write(secret, data).await.map(drop)
    }

    /// Reads a generated Secret. If it does not exist, the result is an empty Secret with that name.
    async fn read(&self, suffix: &str) -> anyhow::Result<Secret> {
        let name = format!("{}-generated-{suffix}", self.args.release);
        let mut secret = self.api.get_opt(&name).await?.unwrap_or_default();
        secret.metadata.name = Some(name);
        Ok(secret)
    }

    /// Fails if another process has written the Secret since it was read.
    async fn write<const N: usize>(
        &self,
        mut secret: Secret,
        data: [(&str, String); N],
    ) -> anyhow::Result<Secret> {
        secret.data = Some(
            data.map(|(key, value)| (key.into(), ByteString(value.into())))
                .into(),
        );
        let (name, params) = (secret.name_any(), PostParams::default());
        let written = match secret.uid() {
            Some(_) => self.api.replace(&name, &params, &secret).await?,
            None => self.api.create(&params, &secret).await?,
        };
        tracing::info!(secret = name, "generated");
        Ok(written)
    }
}

fn is_due(certificate: Option<&str>, now_s: i64) -> bool {
    let der = certificate.and_then(|pem| CertificateDer::from_pem_slice(pem.as_bytes()).ok());
    let certificate = der.and_then(|der| Certificate::parse(&der).ok());
    certificate.is_none_or(|certificate| certificate.not_after - now_s < RENEW_BEFORE_S)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_certificate_is_renewed_in_the_last_third_of_its_life() {
        let key = generate_key().unwrap();
        let authority = Authority::open(&Authority::create(&key).unwrap(), &key).unwrap();
        let (identity, lifetime) = (
            Identity::Master("1".into()),
            Duration::from_secs(LIFETIME_S as u64),
        );
        let pem = authority
            .issue("m", Some(&identity), [], lifetime, &generate_key().unwrap())
            .unwrap();
        let after = |days: i64| is_due(Some(&pem), Timestamp::now().as_second() + days * 86_400);
        assert_eq!([0, 240, 245, 400].map(after), [false, false, true, true]);
        assert!(is_due(None, 0) && is_due(Some("damaged"), 0));
    }
}
