//! Connections to another master's HTTP port.

use axum::http::Uri;
use futures_util::future::BoxFuture;
use hyper_util::rt::TokioIo;
use mooncake_proto::dns;
use mooncake_tls::{Stream, Tls};
use std::{
    task::{Context, Poll},
    time::Duration,
};
use tower::{BoxError, Service};

const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
const TLS_TIMEOUT: Duration = Duration::from_secs(1);

/// A hyper connector for `http://` URIs that adds TLS if the cluster uses it. Requests carry the caller's token,
/// so the other end must then have a master's certificate.
#[derive(Clone)]
pub(crate) struct MasterConnector(pub Option<Tls>);

impl Service<Uri> for MasterConnector {
    type Response = TokioIo<Stream>;
    type Error = BoxError;
    type Future = BoxFuture<'static, Result<Self::Response, BoxError>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let tls = self.0.clone();
        Box::pin(async move {
            let address = uri.authority().ok_or("the address has no host")?;
            let socket = dns::connect(address.as_str(), CONNECT_TIMEOUT).await?;
            socket.set_nodelay(true)?;
            let stream = match tls {
                Some(tls) => tokio::time::timeout(TLS_TIMEOUT, tls.connect(socket)).await??,
                None => socket.into(),
            };
            if stream.peer_certificate().is_some_and(|peer| !peer.is_master()) {
                return Err("its certificate is not a master's. Check the advertised HTTP address".into());
            }
            Ok(TokioIo::new(stream))
        })
    }
}
