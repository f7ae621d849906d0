//! Where a redirect may lead: not from a public server into this network.
//!
//! Addresses are loopback, private or public. A redirect leads from an allowed URL to an address of the same
//! or a wider scope, never to a narrower one, and never to link-local addresses (where clouds keep their
//! metadata service and its credentials). The rule is applied to the addresses that are connected to, when
//! they are resolved, so that a name cannot show one address to the check and another to the connection.

use mooncake_proto::dns;
use parking_lot::Mutex;
use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use std::{
    collections::HashMap,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    sync::Arc,
};

/// The maximum number of host names that the redirects of one download may lead to.
const MAX_NAMES: usize = 1024;

/// From where an address is reachable, narrowest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Scope {
    Loopback,
    Private,
    Public,
}

impl Scope {
    /// The scope of an address, or `None` if no redirect may lead to it.
    pub(super) fn of(ip: IpAddr) -> Option<Self> {
        match ip {
            IpAddr::V4(ip) => Self::of_v4(ip),
            IpAddr::V6(ip) => Self::of_v6(ip),
        }
    }

    fn of_v4(ip: Ipv4Addr) -> Option<Self> {
        let [a, b, ..] = ip.octets();
        if ip.is_loopback() {
            Some(Self::Loopback)
        } else if a == 0 || ip.is_link_local() || ip.is_multicast() || a >= 240 {
            None
        } else if ip.is_private() || (a == 100 && b & 0xc0 == 64) {
            Some(Self::Private)
        } else {
            Some(Self::Public)
        }
    }

    fn of_v6(ip: Ipv6Addr) -> Option<Self> {
        let s = ip.segments();
        let low = |hi: u16, lo: u16| Ipv4Addr::from(u32::from(hi) << 16 | u32::from(lo));
        if let Some(v4) = ip.to_ipv4_mapped() {
            return Self::of_v4(v4);
        }
        match s[0] {
            _ if ip.is_loopback() => Some(Self::Loopback),
            _ if ip.is_unspecified() || ip.is_multicast() || ip.is_unicast_link_local() => None,
            _ if ip.is_unique_local() || s[0] & 0xffc0 == 0xfec0 => Some(Self::Private),
            // NAT64 and 6to4 carry an IPv4 address.
            0x64 if s[1] == 0xff9b => Self::of_v4(low(s[6], s[7])),
            0x2002 => Self::of_v4(low(s[1], s[2])),
            _ => Some(Self::Public),
        }
    }

    /// Whether a redirect from a server of this scope may lead to `ip`.
    pub(super) fn may_lead_to(self, ip: IpAddr) -> bool {
        Self::of(ip).is_some_and(|target| target >= self)
    }

    /// The scope of a server that the operator allowed by name, which is the widest scope of its addresses. A name that
    /// does not resolve here is reached only through a proxy, and counts as public.
    pub(super) async fn of_host(host: &str) -> Self {
        let addresses = dns::resolve(host).await;
        let widest = addresses
            .into_iter()
            .flatten()
            .filter_map(|a| Self::of(a.ip()))
            .max();
        widest.unwrap_or(Self::Public)
    }
}

/// A redirect led to a name whose addresses are all of a narrower scope.
#[derive(Debug, thiserror::Error)]
#[error("'{0}' is an address of this machine or of its network, where a redirect from outside may not lead")]
pub(super) struct ScopeRefused(String);

/// A DNS resolver that restricts the names that redirects led to, so that they resolve only within their allowed scope.
#[derive(Clone, Debug, Default)]
pub(super) struct Resolver {
    /// The narrowest allowed scope of each name that a redirect led to. A leaf lock, never held across an await.
    narrowest: Arc<Mutex<HashMap<String, Scope>>>,
}

impl Resolver {
    /// Restricts `name` to addresses of `scope` or wider. Returns `false` if too many names are restricted already.
    pub(super) fn restrict(&self, name: &str, scope: Scope) -> bool {
        let mut names = self.narrowest.lock();
        if names.len() >= MAX_NAMES && !names.contains_key(name) {
            return false;
        }
        let entry = names.entry(name.to_owned()).or_insert(scope);
        *entry = scope.max(*entry);
        true
    }
}

impl Resolve for Resolver {
    fn resolve(&self, name: Name) -> Resolving {
        let narrowest = self.narrowest.lock().get(name.as_str()).copied();
        Box::pin(async move {
            let mut found = dns::resolve(name.as_str()).await?;
            found.retain(|address| narrowest.is_none_or(|scope| scope.may_lead_to(address.ip())));
            if found.is_empty() && narrowest.is_some() {
                return Err(ScopeRefused(name.as_str().to_owned()).into());
            }
            Ok(Box::new(found.into_iter()) as Addrs)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ip_addresses_are_classified_as_loopback_private_public_or_forbidden() {
        let scope = |text: &str| Scope::of(text.parse().unwrap());
        for ip in [
            "127.0.0.1",
            "127.9.9.9",
            "::1",
            "::ffff:127.0.0.1",
            "64:ff9b::7f00:1",
        ] {
            assert_eq!(scope(ip), Some(Scope::Loopback), "{ip}");
        }
        for ip in [
            "10.1.2.3",
            "172.16.0.1",
            "192.168.1.1",
            "100.100.100.200",
            "fd00:ec2::254",
            "2002:a00:1::",
        ] {
            assert_eq!(scope(ip), Some(Scope::Private), "{ip}");
        }
        for ip in [
            "169.254.169.254",
            "::ffff:169.254.169.254",
            "fe80::1",
            "0.0.0.0",
            "::",
            "224.0.0.1",
            "255.255.255.255",
        ] {
            assert_eq!(scope(ip), None, "{ip}");
        }
        for ip in ["1.1.1.1", "172.32.0.1", "2606:4700::1111"] {
            assert_eq!(scope(ip), Some(Scope::Public), "{ip}");
        }
    }

    #[test]
    fn redirect_may_not_lead_to_a_narrower_scope_or_a_link_local_address() {
        let ip = |text: &str| text.parse().unwrap();
        assert!(Scope::Private.may_lead_to(ip("10.0.0.1")) && Scope::Private.may_lead_to(ip("1.1.1.1")));
        assert!(!Scope::Public.may_lead_to(ip("10.0.0.1")) && !Scope::Private.may_lead_to(ip("127.0.0.1")));
        assert!(
            !Scope::Loopback.may_lead_to(ip("169.254.169.254")),
            "link-local never"
        );
    }

    #[tokio::test]
    async fn host_name_restricted_to_public_addresses_does_not_resolve_to_loopback() {
        let resolver = Resolver::default();
        let resolve = |r: &Resolver| r.resolve("localhost".parse().unwrap());
        assert!(resolve(&resolver).await.unwrap().count() > 0);
        assert!(resolver.restrict("localhost", Scope::Public));
        assert!(
            resolver.restrict("localhost", Scope::Loopback),
            "a later, wider rule does not loosen it"
        );
        let Err(error) = resolve(&resolver).await else {
            panic!("localhost is not public")
        };
        assert!(error.to_string().contains("localhost"));
        assert_eq!(Scope::of_host("127.0.0.1").await, Scope::Loopback);
        assert_eq!(Scope::of_host("[::1]").await, Scope::Loopback);
    }
}
