//! Runs a cluster with mutual TLS and tokens, using certificates from `mooncakectl certs`.

use super::{Cluster, http_builder};
use crate::{process::binary_path, testbed::command};
use anyhow::{Context, Result};
use mooncake_api_client::Credentials;
use mooncake_proto::hello::Secret;
use mooncake_tls::{Files, Identity, Mode, Tls};
use reqwest::header::{AUTHORIZATION, HeaderMap};
use std::{fs, io::Write as _, path::PathBuf};

/// The certificate authority and admin token of a secured cluster.
#[derive(Debug)]
pub struct Security {
    pub(crate) dir: PathBuf,
}

impl Security {
    /// The path of the certificate authority's certificate.
    pub fn ca_file(&self) -> PathBuf {
        self.dir.join("ca.crt")
    }

    /// The path of the file with the admin token.
    pub fn token_file(&self) -> PathBuf {
        self.dir.join("admin-token")
    }

    /// The authority and the admin token, for the typed client.
    pub(super) fn admin_credentials(&self) -> Result<Credentials> {
        let authority = fs::read_to_string(self.ca_file())?;
        Ok(Credentials::new(
            &authority,
            &fs::read_to_string(self.token_file())?,
        )?)
    }

    /// Issues or replaces a certificate. `hosts` is a comma-separated list.
    pub fn issue(&self, identity: &Identity, hosts: &str) -> Result<Files> {
        let (kind, id) = match identity {
            Identity::Master(id) => ("master", id),
            Identity::Node(id) => ("node", id),
        };
        self.certs(&["issue", &format!("--{kind}={id}={hosts}")])?;
        let [cert, key] =
            ["crt", "key"].map(|ext| self.dir.join(format!("{kind}-{}.{ext}", id.replace(':', "_"))));
        Ok(Files {
            cert,
            key,
            ca: self.ca_file(),
        })
    }

    /// Issues the load balancer's `balancer.crt` and `balancer.key`.
    pub(crate) fn issue_balancer(&self, host: &str) -> Result<()> {
        self.certs(&["issue", "--server", host])?;
        for extension in ["crt", "key"] {
            let issued = self.dir.join(format!("server-{host}.{extension}"));
            fs::rename(issued, self.dir.join(format!("balancer.{extension}")))?;
        }
        Ok(())
    }

    /// Credentials for test code that acts as a master or node.
    pub fn credentials(&self, identity: &Identity) -> Result<Secret> {
        let tls = Tls::load(self.issue(identity, "")?, Mode::Require).map_err(anyhow::Error::msg)?;
        Ok(Secret::with_tls(None, tls))
    }

    fn certs(&self, args: &[&str]) -> Result<()> {
        let (ctl, dir) = (binary_path("mooncakectl")?, self.dir.display().to_string());
        command(&ctl.to_string_lossy(), &[&["certs"], args, &[&dir]].concat(), "")?;
        Ok(())
    }

    /// Issues a process's certificate, switches its `endpoint` to HTTPS and returns its TLS flags.
    fn enroll(&self, identity: &Identity, endpoint: &mut String) -> Result<[String; 3]> {
        *endpoint = endpoint.replace("http://", "https://");
        let url = reqwest::Url::parse(endpoint)?;
        let host = url.host_str().context("the endpoint has no host")?;
        let Files { cert, key, ca } = self.issue(identity, host)?;
        Ok([("cert", cert), ("key", key), ("ca", ca)]
            .map(|(kind, file)| format!("--tls-{kind}-file={}", file.display())))
    }
}

impl Cluster {
    /// Turns on TLS and tokens; call it before starting the processes. [`Cluster::http`], [`Cluster::ctl`], added
    /// masters and the testbed's load balancer then use them too.
    pub fn secure(&mut self) -> Result<()> {
        let security = Security {
            dir: self.dir.join("tls"),
        };
        security.certs(&["init"])?;
        let token = format!("{:032x}", rand::random::<u128>());
        let mut file = tempfile::NamedTempFile::new_in(&security.dir)?;
        file.write_all(token.as_bytes())?;
        file.persist(security.token_file())?;
        self.http = http_builder()
            .tls_certs_only([reqwest::Certificate::from_pem(&fs::read(security.ca_file())?)?])
            .default_headers(HeaderMap::from_iter([(
                AUTHORIZATION,
                format!("Bearer {token}").parse()?,
            )]))
            .build()?;
        for master in &mut self.masters {
            master
                .args_mut()
                .push(format!("--admin-token-file={}", security.token_file().display()));
        }
        self.security = Some(security);
        (0..self.clients.len()).try_for_each(|client| self.enroll_client(client))?;
        (0..self.masters.len()).try_for_each(|master| self.enroll_master(master))
    }

    /// The cluster's certificates and token, if [`Cluster::secure`] was called.
    pub fn security(&self) -> Option<&Security> {
        self.security.as_ref()
    }

    /// Gives a client its own certificate, if the cluster is secured.
    pub(super) fn enroll_client(&mut self, client: usize) -> Result<()> {
        if let Some(security) = &self.security {
            let identity = Identity::Node(self.nodes[client].clone());
            let args = self.clients[client].args_mut();
            args.retain(|arg| !arg.starts_with("--tls-"));
            args.extend(security.enroll(&identity, &mut self.client_endpoints[client])?);
        }
        Ok(())
    }

    /// Gives a master its own certificate, if the cluster is secured.
    pub(super) fn enroll_master(&mut self, master: usize) -> Result<()> {
        if let Some(security) = &self.security {
            let identity = Identity::Master(self.ids[master].to_string());
            let args = self.masters[master].args_mut();
            args.retain(|arg| !arg.starts_with("--tls-"));
            args.extend(security.enroll(&identity, &mut self.endpoints[master])?);
        }
        Ok(())
    }
}
