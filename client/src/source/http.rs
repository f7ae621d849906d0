//! The HTTP client for all remote sources.
//!
//! A request follows at most ten redirects, and never from https to http. They may lead to other hosts, as signed URLs
//! of storage services do. They may never lead from a public server to this machine or a private network, or to a
//! link-local address; see [`scope`]. A redirect to a URL on the allow list is always followed.

mod body;
mod client;
mod fetcher;
mod head;
mod proxies;
mod refusal;
mod retry;
mod scope;
mod target;
mod verifier;

pub(super) use {
    body::read_all,
    client::{Client, ConnectionError},
    fetcher::{Fetcher, is_content, protocol},
    head::{ContentRange, compression, content_length, size_of},
    refusal::{PROXY_LOGIN, Refused},
    retry::Retry,
    target::{Login, Target},
};
