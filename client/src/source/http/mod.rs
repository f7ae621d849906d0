//! The HTTP client for all remote sources.
//!
//! Redirects: at most ten; from https only to https; to other hosts (signed URLs of storage services are the
//! norm), but never from a public server to an address of this machine or of a private network, and never to a
//! link-local address; see [`scope`]. A place that the allow list names may always be redirected to.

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
