//! Plain HTTP clients, for the API and for other servers.

use crate::{Credentials, Error, Result};
use hyper_util::client::proxy::matcher::Matcher;
use mooncake_proto::{dns, text::chain};
use reqwest::{
    Client,
    dns::{Addrs, Name, Resolve, Resolving},
};
use std::{
    io,
    sync::{Arc, LazyLock},
    time::Duration,
};
use url::Url;

/// The connect timeout. It is short, so that a dead master does not delay the attempt at the next one.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// An HTTP client for this machine's loopback, and one that uses proxies. Neither sends the token.
pub fn clients(credentials: &Credentials, needs_tls: bool) -> Result<(Client, Client)> {
    build_clients(credentials, needs_tls, usize::MAX)
}

/// Like [`clients`], but each request opens a new connection. This suits a server that closes connections unannounced.
pub fn unpooled_clients(needs_tls: bool) -> Result<(Client, Client)> {
    build_clients(&Credentials::default(), needs_tls, 0)
}

fn build_clients(credentials: &Credentials, needs_tls: bool, max_idle: usize) -> Result<(Client, Client)> {
    let client = |proxies: bool| {
        let builder = || {
            let builder = credentials
                .trust(Client::builder())
                .user_agent(concat!("mooncakectl/", env!("CARGO_PKG_VERSION")))
                .dns_resolver(Arc::new(SharedResolver))
                .connect_timeout(CONNECT_TIMEOUT)
                .pool_max_idle_per_host(max_idle)
                .redirect(reqwest::redirect::Policy::none());
            if proxies { builder } else { builder.no_proxy() }
        };
        // A host without CA certificates needs none for plain HTTP.
        builder()
            .build()
            .or_else(|e| match needs_tls {
                true => Err(e),
                false => builder().tls_certs_only([]).build(),
            })
            .map_err(|e| {
                Error::Invalid(format!(
                    "cannot set up HTTP: {}; are the CA certificates of the system installed (or SSL_CERT_FILE \
                     set), and the proxy variables valid?",
                    chain(&e)
                ))
            })
    };
    Ok((client(false)?, client(true)?))
}

struct SharedResolver;

impl Resolve for SharedResolver {
    fn resolve(&self, name: Name) -> Resolving {
        Box::pin(async move { Ok(Box::new(dns::resolve(name.as_str()).await?.into_iter()) as Addrs) })
    }
}

/// Resolves the host that a request to `url` connects to, which may be a proxy. Call it first, because the connect timeout
/// of [`clients`] is shorter than a look-up while a name server is down.
pub async fn resolve(url: &Url) -> io::Result<()> {
    static PROXIES: LazyLock<Matcher> = LazyLock::new(Matcher::from_env);
    let uri = url.as_str().parse().ok().filter(|_| !is_loopback(url));
    let proxy = uri.and_then(|uri| PROXIES.intercept(&uri));
    let host = proxy.as_ref().map_or(url.host_str(), |proxy| proxy.uri().host());
    dns::prepare(host.unwrap_or_default()).await
}

/// Whether the request failed on the server's certificate.
pub fn is_untrusted(error: &reqwest::Error) -> bool {
    matches!(tls_error(error), Some(rustls::Error::InvalidCertificate(_)))
}

/// Why a request failed, with the remedy for common TLS mistakes.
pub fn describe(error: reqwest::Error) -> String {
    use rustls::{CertificateError::*, Error::*, InvalidMessage::InvalidContentType};
    let remedy = match tls_error(&error) {
        Some(InvalidCertificate(NotValidForName | NotValidForNameContext { .. })) => {
            ". Use a listed name, or add this one with `mooncakectl certs issue`"
        }
        Some(InvalidCertificate(Expired | ExpiredContext { .. })) => {
            ". Renew it with `mooncakectl certs issue`"
        }
        Some(InvalidCertificate(_)) => {
            ". Pass the cluster's ca.crt with --ca-file. It replaces the system's authorities, so append that of a load balancer to it"
        }
        Some(InvalidMessage(InvalidContentType)) => ". This port does not use TLS; use http://",
        _ => "",
    };
    chain(&error.without_url()) + remedy
}

fn tls_error<'a>(error: &'a (dyn std::error::Error + 'static)) -> Option<&'a rustls::Error> {
    match error.downcast_ref::<io::Error>() {
        // Use `get_ref`, because `io::Error::source` skips the wrapped error.
        Some(wrapper) => tls_error(wrapper.get_ref()?),
        None => error.downcast_ref().or_else(|| tls_error(error.source()?)),
    }
}

/// Whether the URL names this machine, which a proxy cannot reach.
pub fn is_loopback(url: &Url) -> bool {
    match url.host() {
        Some(url::Host::Ipv4(ip)) => ip.is_loopback(),
        Some(url::Host::Ipv6(ip)) => ip.is_loopback(),
        Some(url::Host::Domain(name)) => name == "localhost",
        None => false,
    }
}
