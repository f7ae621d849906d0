//! The `X-Forwarded-For` header, in which proxies and followers name the caller.

use axum::http::HeaderMap;
use std::net::IpAddr;

pub(super) const HEADER_FORWARDED_FOR: &str = "x-forwarded-for";
/// The maximum number of addresses that are kept from the `X-Forwarded-For` header.
const MAX_FORWARDED_FOR: usize = 4;

/// The last addresses in `X-Forwarded-For`, ending with the one that the nearest proxy added.
pub(super) fn forwarded_for(headers: &HeaderMap) -> Vec<IpAddr> {
    let mut addresses: Vec<_> = headers
        .get_all(HEADER_FORWARDED_FOR)
        .iter()
        .flat_map(|value| value.as_bytes().split(|byte| *byte == b','))
        // Some proxies add the port.
        .filter_map(|address| {
            mooncake_proto::dns::split(str::from_utf8(address).ok()?.trim())
                .0
                .parse()
                .ok()
        })
        .collect();
    addresses.split_off(addresses.len().saturating_sub(MAX_FORWARDED_FOR))
}
