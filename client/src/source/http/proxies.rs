//! Which proxy the environment names for a URL.

use hyper_util::client::proxy::matcher::Matcher;
use std::fmt;
use url::Url;

/// The values of the proxy variables.
#[derive(Default)]
pub(super) struct Proxies {
    http: Option<Url>,
    https: Option<Url>,
    all: Option<Url>,
    exceptions: String,
}

/// Omits the values, which may contain passwords.
impl fmt::Debug for Proxies {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Proxies").finish_non_exhaustive()
    }
}

impl Proxies {
    pub(super) fn from_env() -> Self {
        let variable = |name: &str| {
            let value = std::env::var(name).or_else(|_| std::env::var(name.to_ascii_lowercase()));
            value.ok().filter(|value| !value.is_empty())
        };
        let proxy = |name| {
            let parsed = parse(&variable(name)?).inspect_err(|error| {
                tracing::warn!(%error, "ignoring {name}, which is not a URL. Percent-encode the characters of a password");
            });
            parsed.ok().inspect(|url| {
                if !url.scheme().starts_with("http") && !url.scheme().starts_with("socks") {
                    tracing::warn!(
                        "ignoring {name}. Start it with http://, https://, socks5:// or socks5h://"
                    );
                }
            })
        };
        Self {
            http: proxy("HTTP_PROXY"),
            https: proxy("HTTPS_PROXY"),
            all: proxy("ALL_PROXY"),
            exceptions: variable("NO_PROXY").unwrap_or_default(),
        }
    }

    /// The proxy's URL, which may include a password.
    pub(super) fn find(&self, url: &Url) -> Option<&Url> {
        let own = if url.scheme() == "https" {
            &self.https
        } else {
            &self.http
        };
        let applies = |proxy: &Url| {
            // The library's `NO_PROXY` matcher supports neither ports nor `*` for IP addresses, so handle both here.
            let port = url.port_or_known_default()?;
            let hosts = Vec::from_iter(
                self.exceptions
                    .split([',', ' '])
                    .filter_map(|entry| host_at(entry.trim(), port)),
            );
            let matcher = Matcher::builder()
                .all(proxy.as_str())
                .no(hosts.join(","))
                .build_lossy();
            matcher.intercept(&url.origin().ascii_serialization().parse().ok()?)?;
            Some(!hosts.contains(&"*"))
        };
        own.iter()
            .chain(&self.all)
            .find(|proxy| applies(proxy) == Some(true))
    }
}

fn parse(proxy: &str) -> Result<Url, url::ParseError> {
    match proxy.contains("://") {
        true => proxy.parse(),
        false => format!("http://{proxy}").parse(),
    }
}

/// An entry of `NO_PROXY` without its port. `None` if the entry names a different port.
fn host_at(entry: &str, port: u16) -> Option<&str> {
    let host = match entry.rsplit_once(':') {
        Some((host, own_port)) if !host.contains(':') || host.ends_with(']') => {
            (own_port.parse() == Ok(port)).then_some(host)?
        }
        _ => entry,
    };
    let host = host.trim_prefix("*.");
    Some(host.trim_matches(['[', ']'])).filter(|host| !host.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_proxy_entries_support_ports_and_wildcards() {
        for (exceptions, url, is_direct) in [
            ("", "https://store.example/a", false),
            ("*", "http://10.0.0.1/a", true),
            ("a *.example", "https://store.example/a", true),
            ("*.ample", "https://store.example/a", false),
            ("a, .example", "https://store.example:9000/a", true),
            ("store.example:9000", "https://store.example:9000/a", true),
            ("store.example:9000", "https://store.example/a", false),
            ("example:443", "https://store.example/a", true),
            ("10.0.0.0/8", "http://10.0.0.1:9000/a", true),
            ("10.0.0.1:9000", "http://10.0.0.1:9001/a", false),
            ("fd00::80", "http://[fd00::80]:9000/a", true),
            ("[fd00::1]:9000", "http://[fd00::1]:9000/a", true),
            ("[fd00::1]:9000", "http://[fd00::1]/a", false),
        ] {
            let proxies = Proxies {
                all: parse("me@example.com:p@ss@proxy:3128").ok(),
                exceptions: exceptions.into(),
                ..Proxies::default()
            };
            let expected = (!is_direct).then_some("proxy:3128");
            assert_eq!(
                proxies
                    .find(&url.parse().unwrap())
                    .map(|proxy| &proxy[url::Position::BeforeHost..url::Position::AfterPort]),
                expected,
                "{exceptions} {url}"
            );
        }
    }
}
