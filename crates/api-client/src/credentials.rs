//! Trusted authorities and bearer tokens.

use crate::{Error, Result};
use reqwest::{
    Certificate, ClientBuilder,
    header::{AUTHORIZATION, HeaderMap, HeaderValue},
};
use rustls::pki_types::{CertificateDer, pem::PemObject};

/// The authorities that a client trusts, and the token that it sends.
#[derive(Clone, Debug, Default)]
pub struct Credentials {
    /// The trusted certificate authorities. If this is empty, the system's are trusted.
    pub authorities: Vec<CertificateDer<'static>>,
    /// The server is a node, whose certificate need not name its address.
    is_for_upload: bool,
    pub(crate) headers: HeaderMap,
}

impl Credentials {
    /// Creates credentials from PEM certificates of authorities, and a token.
    pub fn new(authorities: &str, token: &str) -> Result<Self> {
        let mut credentials = Self {
            authorities: Result::from_iter(CertificateDer::pem_slice_iter(authorities.as_bytes()))
                .map_err(Error::invalid)?,
            ..Self::default()
        };
        credentials.set_token(token, "the token's text")?;
        Ok(credentials)
    }

    /// Sets the token to the first line of `token` that is not empty or a comment. `origin` names the text in errors.
    pub fn set_token(&mut self, token: &str, origin: &str) -> Result<()> {
        // An admin token file can hold comments, and a second token during a rotation.
        let token = token
            .lines()
            .map(str::trim)
            .find(|line| !line.is_empty() && !line.starts_with('#'))
            .unwrap_or_default();
        let mut header = HeaderValue::from_str(&format!("Bearer {token}"))
            .ok()
            .filter(|_| !token.is_empty() && token.bytes().all(|b| b.is_ascii_graphic()))
            .ok_or_else(|| {
                Error::invalid(format!(
                    "{origin} holds no token. Put the token alone on the first line"
                ))
            })?;
        header.set_sensitive(true);
        self.headers.insert(AUTHORIZATION, header);
        Ok(())
    }

    /// Also trusts these PEM certificates. If the system's authorities were trusted, they no longer are.
    pub fn add_authorities(&mut self, pem: &str) {
        self.authorities
            .extend(CertificateDer::pem_slice_iter(pem.as_bytes()).flatten());
    }

    /// A copy of these credentials for uploads to a node, whose certificate need not name its address.
    pub fn for_upload(&self) -> Self {
        Self {
            is_for_upload: true,
            ..self.clone()
        }
    }

    pub(crate) fn trust(&self, builder: ClientBuilder) -> ClientBuilder {
        if self.authorities.is_empty() {
            return builder;
        }
        match self
            .is_for_upload
            .then(|| mooncake_tls::node_caller(self.authorities.clone()))
        {
            Some(Ok(tls)) => builder.tls_backend_preconfigured(tls),
            _ => builder.tls_certs_only(self.authorities.iter().flat_map(|der| Certificate::from_der(der))),
        }
    }
}
