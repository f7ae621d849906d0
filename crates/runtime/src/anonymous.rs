//! Decides which callers an HTTP port serves while it requires no token.
//!
//! Such a caller must be on loopback, as must every address that a proxy has reported for it. Unless it uses TLS, it must
//! also name the server as its host, because any web site can point its own name at 127.0.0.1 (DNS rebinding).
//! `--allow-anonymous` lifts both rules.

mod socket_owner;

use clap::{ArgAction, Args, builder::BoolishValueParser};
use http::{HeaderMap, header};
use mooncake_proto::{dns, http::Connection, text::cut};
use std::net::IpAddr;

// No doc comment: clap would show it as the program's description.
#[allow(missing_docs)]
#[derive(Args, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AnonymousFlags {
    /// While the cluster has no tokens, serve callers on other machines too, and under any host name. Anyone who can
    /// reach an HTTP port can then use it
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, action = ArgAction::Set)]
    #[arg(default_value_t = false, default_missing_value = "true", value_parser = BoolishValueParser::new())]
    pub allow_anonymous: bool,
    /// Of the callers without a token, serve only this user and root. `mooncakectl dev` sets this
    #[arg(long, hide = true)]
    pub own_user_only: bool,
}

/// Why a caller without a token is refused.
#[derive(Debug, PartialEq, Eq)]
pub enum Refusal {
    /// The request comes from this address, which is not loopback.
    OtherMachine(String),
    /// The request names this host, which is not the server.
    OtherHost(String),
    /// Another user may have opened the connection, for this reason.
    OtherUser(String),
}

impl Refusal {
    /// The cause and the remedies. `server` is "master" or "node".
    pub fn explain(&self, server: &str) -> String {
        let rule = match self {
            Self::OtherMachine(address) => {
                format!("only callers on loopback, and this request comes from '{address}'")
            }
            Self::OtherHost(host) => format!(
                "only requests that name it by an IP address, as localhost or as in its settings, and this one names '{host}'"
            ),
            Self::OtherUser(why) => {
                return format!(
                    "`mooncakectl dev` serves only the user who started it, and root, because it uses that user's logins. \
                     {why}. Run the caller as that user, or start your own cluster with --port-offset"
                );
            }
        };
        format!(
            "while it has no tokens, this {server} serves {rule}. Call 127.0.0.1 on its machine, enable tokens with \
             --admin-token-file on the masters, or start this {server} with --allow-anonymous"
        )
    }
}

impl AnonymousFlags {
    /// Checks whether a request without a token may be served. `own_addresses` yields the server's configured
    /// addresses, as `HOST` or `HOST:PORT`.
    pub fn check(
        self,
        connection: &Connection,
        headers: &HeaderMap,
        own_addresses: impl IntoIterator<Item = impl AsRef<str>>,
    ) -> Result<(), Refusal> {
        if self.allow_anonymous {
            return Ok(());
        }
        if self.own_user_only {
            check_user(connection).map_err(Refusal::OtherUser)?;
        }
        if !connection.peer.ip().to_canonical().is_loopback() {
            return Err(Refusal::OtherMachine(
                connection.peer.ip().to_canonical().to_string(),
            ));
        }
        if let Some(client) = proxied_clients(headers).find(|client| !is_loopback(client)) {
            return Err(Refusal::OtherMachine(cut(&client).into()));
        }
        // A browser always sends `Host`, so a request without one is not the result of rebinding.
        let Some(host) = headers.get(header::HOST).filter(|_| !connection.is_tls) else {
            return Ok(());
        };
        let host = String::from_utf8_lossy(host.as_bytes());
        let is_own = name(&host).parse::<IpAddr>().is_ok()
            || is_same_host(&host, "localhost")
            || own_addresses
                .into_iter()
                .any(|own| is_same_host(&host, own.as_ref()));
        is_own.ok_or_else(|| Refusal::OtherHost(cut(name(&host)).into()))
    }
}

fn check_user(connection: &Connection) -> Result<(), String> {
    match socket_owner::of_peer(connection) {
        Ok(user) if user == 0 || user == rustix::process::geteuid().as_raw() => Ok(()),
        Ok(user) => Err(format!("This connection belongs to user {user}")),
        Err(error) => Err(format!(
            "The kernel does not say who owns this connection: {error}"
        )),
    }
}

/// Every client that a proxy has named, in any of the three usual headers.
fn proxied_clients(headers: &HeaderMap) -> impl Iterator<Item = String> {
    let items = |header: &str| {
        let values = headers.get_all(header).into_iter();
        let parts = values.flat_map(|value| value.as_bytes().split(|byte| b",;".contains(byte)));
        parts.map(|part| String::from_utf8_lossy(part).trim().to_ascii_lowercase())
    };
    let standard = items("forwarded").filter_map(|pair| Some(pair.strip_prefix("for=")?.replace('"', "")));
    let all = items("x-forwarded-for").chain(items("x-real-ip")).chain(standard);
    all.filter(|client| !client.is_empty())
}

fn is_loopback(address: &str) -> bool {
    let ip = name(address).parse::<IpAddr>();
    ip.is_ok_and(|ip| ip.to_canonical().is_loopback()) || is_same_host(address, "localhost")
}

fn is_same_host(a: &str, b: &str) -> bool {
    name(a).eq_ignore_ascii_case(name(b))
}

/// The host of an address, without the final dot of an absolute name.
fn name(address: &str) -> &str {
    dns::split(address).0.trim_end_matches('.')
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(peer: &str, is_tls: bool, header: &'static str) -> Result<(), Refusal> {
        let connection = Connection {
            peer: (peer.parse::<IpAddr>().unwrap(), 1).into(),
            local: ([127, 0, 0, 1], 2).into(),
            is_tls,
        };
        let (name, value) = header.split_once(": ").unwrap();
        let headers = HeaderMap::from_iter([(name.parse().unwrap(), value.parse().unwrap())]);
        let open = AnonymousFlags {
            allow_anonymous: true,
            ..AnonymousFlags::default()
        };
        assert_eq!(open.check(&connection, &headers, [""]), Ok(()));
        AnonymousFlags::default().check(&connection, &headers, ["m1.example:9003"])
    }

    #[test]
    fn caller_and_every_proxied_client_must_be_on_loopback() {
        for (peer, header) in [
            ("127.0.0.2", "accept: */*"),
            (
                "::1",
                "x-forwarded-for: 127.0.0.1:5, [::1]:6, ::ffff:127.0.0.1, localhost",
            ),
            (
                "::ffff:127.0.0.1",
                "forwarded: for=\"[::1]:4\";by=10.0.0.1;proto=http",
            ),
        ] {
            assert_eq!(check(peer, false, header), Ok(()), "{header}");
        }
        for (peer, header, origin) in [
            ("10.0.0.7", "x-forwarded-for: 127.0.0.1", "10.0.0.7"),
            ("127.0.0.1", "x-forwarded-for: 10.0.0.7, 127.0.0.1", "10.0.0.7"),
            ("127.0.0.1", "x-forwarded-for: 127.0.0.1,unknown", "unknown"),
            ("127.0.0.1", "x-real-ip: 10.0.0.7", "10.0.0.7"),
            ("127.0.0.1", "forwarded: proto=http; For=10.0.0.7", "10.0.0.7"),
        ] {
            for is_tls in [false, true] {
                assert_eq!(
                    check(peer, is_tls, header),
                    Err(Refusal::OtherMachine(origin.into()))
                );
            }
        }
    }

    #[test]
    fn plaintext_request_is_refused_if_its_host_header_names_another_host() {
        for header in [
            "host: 10.0.0.7",
            "host: [::1]:9003",
            "host: LocalHost.:80",
            "host: M1.example",
        ] {
            assert_eq!(check("127.0.0.1", false, header), Ok(()), "{header}");
        }
        for header in [
            "host: site.example",
            "host: localhost.site.example",
            "host: 127.0.0.1.site.example",
        ] {
            assert_eq!(
                check("127.0.0.1", false, header),
                Err(Refusal::OtherHost(header[6..].into()))
            );
            assert_eq!(check("127.0.0.1", true, header), Ok(()));
        }
    }
}
