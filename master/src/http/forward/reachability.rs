//! Checks that the masters reach each other's HTTP ports, which forwarding needs and Raft does not show.

use super::{HEADER_FORWARDED_TO, connector::MasterConnector};
use crate::{consensus::health::Probe, context::MasterContext};
use axum::http::{Request, StatusCode};
use bytes::Bytes;
use http_body_util::Empty;
use hyper_util::{client::legacy::Client, rt::TokioExecutor};
use mooncake_raft_store::Node;
use std::{error::Error, sync::Arc, time::Duration};
use tokio::time::error::Elapsed;

const INTERVAL: Duration = Duration::from_secs(2);
/// How often per interval the prober checks whether a probe is needed early. That is the case for a master that has
/// just started, which counts toward the failure tolerance only after a probe.
const CHECKS: u32 = 10;
const TIMEOUT: Duration = Duration::from_secs(3);
/// The padding of a probe: more than an Ethernet frame holds, and less than proxies allow in a header.
const PADDING_BYTES: usize = 2048;

/// Probes the other masters' HTTP ports periodically. Never returns.
pub(crate) async fn probe_masters(ctx: Arc<MasterContext>) {
    // Use a new connection for each probe, because an open one does not show whether new ones succeed.
    let client: &Client<_, Empty<Bytes>> = &Client::builder(TokioExecutor::new())
        .pool_max_idle_per_host(0)
        .build(MasterConnector(ctx.tls.clone()));
    let probe = |node: Node| async move {
        let request = Request::get(format!("http://{}/livez", node.http_address));
        let Ok(request) = request
            .header(HEADER_FORWARDED_TO, node.disk_id)
            .header("x-mooncake-padding", "0".repeat(PADDING_BYTES))
            .body(Empty::new())
        else {
            return Probe::Failed;
        };
        match tokio::time::timeout(TIMEOUT, client.request(request)).await {
            // Another master is at that address.
            Ok(Ok(response)) if response.status() == StatusCode::SERVICE_UNAVAILABLE => Probe::Failed,
            Ok(Ok(_)) => Probe::Responded,
            // A TLS handshake that times out means a slow master: its kernel has accepted the TCP connection, but its
            // process has not run.
            Ok(Err(error)) if error.source().is_some_and(|cause| cause.is::<Elapsed>()) => Probe::Slow,
            Ok(Err(_)) => Probe::Failed,
            Err(_) => Probe::Slow,
        }
    };
    loop {
        for _ in 0..CHECKS {
            tokio::time::sleep(INTERVAL / CHECKS).await;
            if ctx.consensus.health().is_http_probe_awaited() {
                break;
            }
        }
        ctx.consensus.probe_http(probe).await;
    }
}
