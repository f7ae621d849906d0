//! Sends one request to another master, and says whether it may have taken effect.

use super::{HEADER_GENERATED_JOB_ID, connector::MasterConnector};
use crate::http::{
    forwarded_for::HEADER_FORWARDED_FOR,
    prepared::{Kind, Prepared},
};
use crate::{
    context::{LEADER_WITHIN, MasterContext},
    http::params::Params,
};
use axum::{
    body::Body,
    http::{HeaderMap, HeaderName, HeaderValue, StatusCode, Uri, header, request::Parts},
    response::Response,
};
use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use hyper_util::{
    client::legacy::Client,
    rt::{TokioExecutor, TokioTimer},
};
use mooncake_proto::{api::HEADER_FORWARDED_BY, http::Connection, text::chain};
use std::time::Duration;

/// Idle connections kept per master. Responses come in bursts of one commit, and a smaller pool would close the
/// connections that the next requests need.
const POOL_IDLE_PER_HOST: usize = 2048;
/// Idle connections are closed before the other end does it.
const POOL_IDLE_TIMEOUT: Duration = Duration::from_secs(20);
const PING_INTERVAL: Duration = Duration::from_secs(1);
/// The largest response that is buffered, so that the request can be repeated if it breaks off. Larger ones are streamed.
const MAX_RESPONSE_BYTES: usize = 64 << 20;

/// The outcome of forwarding a request.
pub(super) enum Sent {
    Response(Response),
    /// The request had no effect, because it did not arrive.
    NotDone(String),
    /// The request had no effect, according to the other master.
    Declined(String),
    /// The outcome is unknown: the request may have taken effect.
    Lost(String),
}

/// The pooled clients.
pub(super) struct Forwarder {
    client: Client<MasterConnector, Full<Bytes>>,
    /// Long polls share one HTTP/2 connection. After a failover they all go to the new leader at the same moment, and a TLS
    /// handshake for each would stall both masters.
    long_polls: Client<MasterConnector, Full<Bytes>>,
}

impl Forwarder {
    pub(super) fn new(tls: Option<mooncake_tls::Tls>) -> Self {
        let mut builder = Client::builder(TokioExecutor::new());
        builder
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(POOL_IDLE_TIMEOUT)
            .pool_max_idle_per_host(POOL_IDLE_PER_HOST);
        let client = builder.build(MasterConnector(tls.clone()));
        // The pings close a connection that an outage has left stalled.
        builder
            .timer(TokioTimer::new())
            .http2_only(true)
            .http2_keep_alive_interval(PING_INTERVAL)
            .http2_keep_alive_timeout(LEADER_WITHIN);
        let long_polls = builder.build(MasterConnector(tls));
        Self { client, long_polls }
    }

    pub(super) async fn send(
        &self,
        ctx: &MasterContext,
        kind: Kind,
        address: &str,
        parts: &Parts,
        uri: Uri,
        prepared: &Prepared,
    ) -> Sent {
        let path = uri.path_and_query().map_or("/", |p| p.as_str());
        let mut request = match axum::http::Request::builder()
            .method(parts.method.clone())
            .uri(format!("http://{address}{path}"))
            .body(Full::new(prepared.body.bytes.clone()))
        {
            Ok(request) => request,
            Err(e) => return Sent::NotDone(format!("cannot address the leader at {address}: {e}")),
        };
        copy_headers(&parts.headers, request.headers_mut());
        if let Some(Connection { peer, .. }) = parts.extensions.get()
            && let Ok(address) = HeaderValue::from_str(&peer.ip().to_string())
        {
            request.headers_mut().append(HEADER_FORWARDED_FOR, address);
        }
        request.headers_mut().insert(
            HEADER_FORWARDED_BY,
            HeaderValue::from(ctx.consensus.identity().node_id),
        );
        if let Ok(id) = HeaderValue::from_str(prepared.generated_job_id.as_str()) {
            request.headers_mut().insert(HEADER_GENERATED_JOB_ID, id);
        }

        let is_long_poll =
            kind == Kind::Read && Params::parse(uri.query()).is_ok_and(|params| params.is_long_poll());
        let client = match is_long_poll {
            true => &self.long_polls,
            false => &self.client,
        };
        let response = match client.request(request).await {
            Ok(response) => response,
            Err(e) if e.is_connect() => {
                return Sent::NotDone(format!(
                    "the leader at {address} cannot be reached: {}",
                    chain(&e)
                ));
            }
            Err(e) => {
                return Sent::Lost(format!(
                    "the connection to the leader at {address} broke: {}",
                    chain(&e)
                ));
            }
        };
        if response.status() != StatusCode::SERVICE_UNAVAILABLE {
            ctx.consensus.health().forwarded();
        }
        let (head, body) = response.into_parts();
        let is_large = axum::body::HttpBody::size_hint(&body).lower() > MAX_RESPONSE_BYTES as u64;
        if (kind == Kind::Download || is_large) && head.status.is_success() {
            let mut response = Response::new(Body::new(body));
            *response.status_mut() = head.status;
            copy_headers(&head.headers, response.headers_mut());
            return Sent::Response(response);
        }
        let body = match Limited::new(body, MAX_RESPONSE_BYTES).collect().await {
            Ok(body) => body.to_bytes(),
            Err(e) => return Sent::Lost(format!("the response of the leader at {address} broke off: {e}")),
        };
        match head.status {
            // 503 means that the request had no effect.
            StatusCode::SERVICE_UNAVAILABLE => Sent::Declined(format!(
                "the master at {address} no longer leads, or has no quorum"
            )),
            // The leader lost its leadership meanwhile, so only the next leader knows the outcome.
            StatusCode::GATEWAY_TIMEOUT => {
                Sent::Lost(format!("the leader at {address} does not know the outcome"))
            }
            status => {
                let mut response = Response::new(Body::from(body));
                *response.status_mut() = status;
                copy_headers(&head.headers, response.headers_mut());
                Sent::Response(response)
            }
        }
    }
}

/// Copies all but the hop-by-hop headers.
fn copy_headers(from: &HeaderMap, to: &mut HeaderMap) {
    let named: Vec<HeaderName> = from
        .get_all(header::CONNECTION)
        .iter()
        .filter_map(|value| value.to_str().ok())
        .flat_map(|value| value.split(','))
        .filter_map(|option| option.trim().parse().ok())
        // Keep `X-Forwarded-For` even if `Connection` names it. Otherwise a caller could keep its address, which a load
        // balancer has added, out of the audit log.
        .filter(|name| name != HEADER_FORWARDED_FOR)
        .collect();
    for (name, value) in from {
        if !is_hop_by_hop(name) && !named.contains(name) {
            to.append(name.clone(), value.clone());
        }
    }
}

/// Whether the header belongs to one connection even if `Connection` does not name it (RFC 9110, 7.6.1), or is one that
/// the HTTP client computes itself.
fn is_hop_by_hop(name: &HeaderName) -> bool {
    const NAMES: [&str; 11] = [
        "connection",
        "proxy-connection",
        "keep-alive",
        "proxy-authenticate",
        "proxy-authorization",
        "te",
        "trailer",
        "transfer-encoding",
        "upgrade",
        "content-length",
        "expect",
    ];
    NAMES.contains(&name.as_str()) || name == header::HOST
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hop_by_hop_headers_are_not_forwarded() {
        let mut from = HeaderMap::new();
        from.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
        from.insert(header::CONNECTION, HeaderValue::from_static("close, X-One"));
        from.append(header::CONNECTION, HeaderValue::from_static("x-two"));
        from.insert("x-one", HeaderValue::from_static("1"));
        from.insert("x-two", HeaderValue::from_static("2"));
        from.insert(header::TRANSFER_ENCODING, HeaderValue::from_static("chunked"));
        from.insert(header::HOST, HeaderValue::from_static("a"));
        let mut to = HeaderMap::new();
        copy_headers(&from, &mut to);
        assert_eq!(to.len(), 1);
        assert!(to.contains_key(header::CONTENT_TYPE));
    }
}
