//! The HTTP client under every remote source, and what a failed connection means.

use super::{
    head::correct_range_status,
    proxies::Proxies,
    refusal::{Exchange, secrets},
    scope::{Resolver, ScopeRefused},
    verifier::{UnknownAuthority, tls_config},
};
use crate::{
    source::{failure::RequestError, file::SourceFile},
    task::TaskFailure,
};
use mooncake_proto::{
    failure::Code,
    text::{chain, cut},
};
use reqwest::{
    Proxy, Request, Response,
    header::{AUTHORIZATION, RANGE},
};
use rustls::{CertificateError, ClientConfig};
use std::{error::Error, ops::Range, sync::Arc, time::Duration};
use url::{Position, Url};

/// Idle connections are kept about as long as servers keep them.
const POOL_IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// A URL's host and port, without its login.
const HOST: Range<Position> = Position::BeforeHost..Position::AfterPort;
const ADD_AUTHORITY: &str = "add its CA to the system's certificates, or to SSL_CERT_FILE";

/// An HTTP client that follows no redirects, and sends no cookies and no referrer.
#[derive(Clone, Debug)]
pub(in crate::source) struct Client {
    pub(super) http: reqwest::Client,
    settings: Arc<Settings>,
    /// Why the configured CA bundle could not be used, if so. Certificate errors quote it.
    bundle_error: Option<String>,
}

#[derive(Debug)]
struct Settings {
    resolver: Resolver,
    proxies: Proxies,
    connect_timeout: Duration,
    max_idle: usize,
    is_scoped: bool,
}

impl Client {
    pub(super) fn new(
        resolver: Resolver,
        connect_timeout: Duration,
        max_idle: usize,
        is_scoped: bool,
    ) -> Result<Self, TaskFailure> {
        let settings = Settings {
            resolver,
            proxies: Proxies::from_env(),
            connect_timeout,
            max_idle,
            is_scoped,
        };
        Self::build(settings.into(), tls_config(Vec::new()).ok()).map_err(|error| {
            TaskFailure::fatal(Code::HttpSetup, format!("cannot set up HTTP: {}", chain(&error)))
        })
    }

    /// A client that also trusts the CAs in the PEM file at `path`, which `variable` names. An unusable file is not an
    /// error, because the system's CAs may be enough.
    pub(in crate::source) fn trusting(&self, variable: &str, path: &str) -> Self {
        let build = || -> Result<Self, Box<dyn Error>> {
            let authorities =
                mooncake_tls::read_certificates(&mooncake_runtime::input::expand_home(path.into())?)?;
            Ok(Self::build(
                self.settings.clone(),
                Some(tls_config(authorities)?),
            )?)
        };
        build().unwrap_or_else(|error| {
            let why = format!("{variable} is ignored: {error}");
            tracing::warn!("{why}");
            Self {
                bundle_error: Some(why),
                ..self.clone()
            }
        })
    }

    /// The host and port that a request for `url` goes to, and its proxy.
    fn peer(&self, url: &Url) -> String {
        let host = cut(&url[HOST]);
        match self.settings.proxies.find(url) {
            Some(proxy) => format!("{host} (through the proxy {})", &proxy[HOST]),
            None => host.into(),
        }
    }

    fn build(settings: Arc<Settings>, tls: Option<ClientConfig>) -> reqwest::Result<Self> {
        let shared = settings.clone();
        let builder = reqwest::Client::builder()
            .user_agent(concat!("mooncake_client/", env!("CARGO_PKG_VERSION")))
            .redirect(reqwest::redirect::Policy::none())
            .referer(false)
            .proxy(Proxy::custom(move |url| shared.proxies.find(url).cloned()))
            .connect_timeout(settings.connect_timeout)
            .dns_resolver(Arc::new(settings.resolver.clone()))
            .pool_idle_timeout(POOL_IDLE_TIMEOUT)
            .pool_max_idle_per_host(settings.max_idle);
        let http = match tls {
            Some(config) => builder.tls_backend_preconfigured(config),
            // A node without any trusted CA can still use plain HTTP.
            None => builder.tls_certs_only([]),
        };
        Ok(Self {
            http: http.build()?,
            bundle_error: None,
            settings,
        })
    }

    /// Sends a request. `timeout` limits the wait for the response's headers. A range response gets status 206, even if
    /// the server sent it as 200.
    pub(in crate::source) async fn send(
        &self,
        request: Request,
        timeout: Duration,
    ) -> Result<Response, ConnectionError> {
        let (url, is_range) = (request.url().clone(), request.headers().contains_key(RANGE));
        let login = request.headers().get(AUTHORIZATION).cloned();
        let mut error = match tokio::time::timeout(timeout, self.http.execute(request)).await {
            Ok(Ok(response)) if is_range && response.status().is_success() => {
                return Ok(correct_range_status(response));
            }
            Ok(Ok(mut response)) => {
                response.extensions_mut().insert(Exchange {
                    peer: self.peer(&url),
                    secrets: secrets(&url, login.as_ref(), self.settings.proxies.find(&url)),
                    is_scoped: self.settings.is_scoped,
                });
                return Ok(response);
            }
            Ok(Err(error)) => error.into(),
            Err(_) => ConnectionError {
                why: format!("no response within {timeout:?}"),
                kind: Kind::Transient,
            },
        };
        error.why += &format!(" at {}", self.peer(&url));
        if let (Kind::Untrusted(_), Some(why)) = (&error.kind, &self.bundle_error) {
            error.why += &format!(" ({why})");
        }
        Err(error)
    }
}

/// Why a request got no response. It quotes no URL.
#[derive(Debug, thiserror::Error)]
#[error("{why}")]
pub(in crate::source) struct ConnectionError {
    why: String,
    kind: Kind,
}

#[derive(Debug, PartialEq)]
enum Kind {
    /// The server's certificate is not trusted. Holds the remedy to suggest.
    Untrusted(&'static str),
    NotTls,
    RedirectRefused,
    ProxyLogin,
    /// The proxy has responded to CONNECT with another error, of unknown status.
    TunnelRefused,
    Transient,
}

impl From<reqwest::Error> for ConnectionError {
    fn from(error: reqwest::Error) -> Self {
        let error = error.without_url();
        let mut why = chain(&error);
        let mut causes = std::iter::successors(Some::<&(dyn Error + 'static)>(&error), |&cause| {
            // The `source` of an I/O error skips the error that it wraps.
            match cause.downcast_ref().and_then(std::io::Error::get_ref) {
                Some(inner) => Some(inner),
                None => cause.source(),
            }
        });
        let kind = causes.find_map(|cause| match cause.downcast_ref() {
            Some(rustls::Error::InvalidCertificate(CertificateError::Other(other)))
                if other.0.is::<UnknownAuthority>() =>
            {
                why = other.0.to_string();
                Some(Kind::Untrusted(ADD_AUTHORITY))
            }
            Some(rustls::Error::InvalidCertificate(error)) => Some(Kind::Untrusted(remedy(error))),
            Some(rustls::Error::InvalidMessage(_)) => Some(Kind::NotTls),
            _ if cause.is::<ScopeRefused>() => Some(Kind::RedirectRefused),
            // hyper-util does not export the type of these errors.
            _ => match &*cause.to_string() {
                "tunnel error: proxy authorization required" => Some(Kind::ProxyLogin),
                "tunnel error: unsuccessful" => Some(Kind::TunnelRefused),
                _ => None,
            },
        });
        Self {
            why,
            kind: kind.unwrap_or(Kind::Transient),
        }
    }
}

impl ConnectionError {
    /// Whether the server responded to the handshake with something other than TLS.
    pub(super) fn is_not_tls(&self) -> bool {
        self.kind == Kind::NotTls
    }

    pub(in crate::source) fn request_error(&self, file: &SourceFile) -> RequestError {
        match self.kind {
            Kind::Untrusted(remedy) => {
                let message =
                    format!("{file} has a certificate that this machine does not trust: {self}; {remedy}");
                TaskFailure::fatal(Code::SourceUntrusted, message).into()
            }
            Kind::RedirectRefused => TaskFailure::fatal(
                Code::RedirectRefused,
                format!("a redirect of {file} is refused: {self}"),
            )
            .into(),
            Kind::ProxyLogin => RequestError::transient(format!(
                "{self}. Put the proxy's login in the node's HTTPS_PROXY, as in http://USER:PASSWORD@HOST:PORT"
            )),
            Kind::TunnelRefused => RequestError::transient(format!(
                "{self}. Check that the proxy allows and reaches this host, or add the host to NO_PROXY"
            )),
            Kind::NotTls | Kind::Transient => RequestError::transient(&self.why),
        }
    }
}

fn remedy(error: &CertificateError) -> &'static str {
    use CertificateError::*;
    match error {
        Expired | ExpiredContext { .. } | NotValidYet | NotValidYetContext { .. } => {
            "renew it, or correct this machine's clock"
        }
        NotValidForName | NotValidForNameContext { .. } => {
            "use a name from its subjectAltName, or issue one that has this name"
        }
        Other(_) => {
            "issue one with basicConstraints=CA:FALSE, because a server cannot use a CA's own, such as the \
             self-signed one of a plain `openssl req -x509`. Add it or its CA to SSL_CERT_FILE"
        }
        _ => ADD_AUTHORITY,
    }
}
