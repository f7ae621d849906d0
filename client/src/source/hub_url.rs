//! The address of the Hugging Face hub, and which web URLs refer to its repositories.

use super::{credentials::environment, failure, location::Location, prefixes::Prefixes};
use crate::task::SourceFailure;
use mooncake_proto::source::{HubPath, Scheme};
use url::Url;

const DEFAULT_ENDPOINT: &str = "https://huggingface.co";

pub(super) fn misconfigured(cause: &str) -> SourceFailure {
    failure::misconfigured("hf", "HF_*", cause)
}

pub(super) fn endpoint() -> Result<Url, SourceFailure> {
    Url::parse(environment("HF_ENDPOINT").as_deref().unwrap_or(DEFAULT_ENDPOINT))
        .ok()
        .filter(|url| matches!(url.scheme(), "http" | "https"))
        .ok_or_else(|| misconfigured("HF_ENDPOINT is not an http:// or https:// URL"))
}

/// Rewrites a hub's web URL as `hf://` if the allow list covers the result. When `listing`, also rewrites URLs that
/// cannot be downloaded as plain files, so that the refusal names the form to allow.
pub(super) fn recognize(location: Location, allow: &Prefixes, listing: bool) -> Location {
    let Location::Url(url) = &location else {
        return location;
    };
    let hub = match endpoint() {
        Ok(endpoint) if endpoint.origin() == url.origin() => url
            .path()
            .strip_prefix(endpoint.path().trim_end_matches('/'))
            .filter(|rest| rest.starts_with('/'))
            .and_then(HubPath::from_web),
        _ => HubPath::from_website(url).filter(|_| Scheme::of(url.as_str()) == Some(Scheme::Web)),
    };
    let plain_file = allow.allows_url(url) && url.path().contains("/resolve/");
    match hub.map(|hub| hub.url()) {
        Some(hub) if allow.allows_url(&hub) || (listing && !plain_file) => Location::Url(hub),
        _ => location,
    }
}
