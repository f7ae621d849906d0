//! The connection limits of the API port. [`mooncake_proto::http`] enforces them.

use crate::context::{MAX_LONG_POLLS, MasterContext};
use mooncake_proto::http::Limits;
use std::{sync::Arc, time::Duration};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

const LIMITS: Limits = Limits {
    // This exceeds the limits on requests and long polls, because callers keep idle connections.
    connections: 20_480,
    // Idle connections stay open longer than the 60 s of common load balancers, so that the load balancer closes first.
    head: Duration::from_secs(75),
    // A caller that reads nothing of a response for this long is assumed to be gone.
    write: Duration::from_secs(30),
    // A load balancer or a follower can then move any number of long polls without a burst of TLS handshakes.
    http2_streams: Some(MAX_LONG_POLLS as u32),
};

/// Serves the API on `listener` until `cancel`. Then finishes the requests in flight (long polls return immediately)
/// and returns. The caller bounds how long it waits for that.
pub(crate) async fn serve(ctx: Arc<MasterContext>, listener: TcpListener, cancel: CancellationToken) {
    let tls = ctx.tls.clone();
    mooncake_proto::http::serve_with(
        listener,
        tls,
        super::router(ctx),
        LIMITS,
        cancel.cancelled_owned(),
    )
    .await;
}
