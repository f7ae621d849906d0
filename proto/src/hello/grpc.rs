//! The handshake below gRPC: a lazy channel whose connections start with it, and an accept loop that requires it.

use super::{HANDSHAKE_TIMEOUT, HelloConfig, PeerInfo, Purpose, admit, open};
use hyper_util::rt::TokioIo;
use mooncake_tls::Stream;
use rand::seq::SliceRandom;
use std::{
    io,
    net::SocketAddr,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::{TcpListener, TcpStream},
    sync::{Semaphore, mpsc},
    task::JoinSet,
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::{Channel, Endpoint, Server, server::Connected};

/// The maximum number of concurrent handshakes on one port, so that silent connections cannot exhaust the process.
const MAX_HANDSHAKES: usize = 256;
/// The maximum number of accepted connections that wait for the server to take them.
const ACCEPT_QUEUE: usize = 64;
/// How long to wait for a TCP connection inside a cluster.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long to try one address of a name before also trying the next, as in RFC 8305.
const NEXT_ADDRESS_AFTER: Duration = Duration::from_millis(250);
/// The interval of HTTP/2 pings, which detect a peer that vanished without a reset.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(5);
/// How long to wait for the response to a ping before closing the connection.
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(5);

/// A connection whose handshake has succeeded.
#[derive(Debug)]
pub struct HelloStream {
    inner: Stream,
    peer: PeerInfo,
}

impl HelloStream {
    /// The address that the connection comes from.
    pub fn peer_addr(&self) -> io::Result<std::net::SocketAddr> {
        self.inner.socket().peer_addr()
    }
}

impl Connected for HelloStream {
    type ConnectInfo = PeerInfo;
    fn connect_info(&self) -> PeerInfo {
        self.peer.clone()
    }
}

impl AsyncRead for HelloStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_read(cx, buf)
    }
}

impl AsyncWrite for HelloStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.inner).poll_write(cx, buf)
    }
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(cx)
    }
    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(cx)
    }
}

/// A lazy gRPC channel to `address` (`host:port`), each of whose connections starts with the
/// handshake. After a failure, it reconnects when it is next used.
///
/// # Panics
/// If `address` is not `host:port` (addresses are checked where they are configured).
pub fn channel(address: &str, config: Arc<HelloConfig>, purpose: Purpose) -> Channel {
    channel_with(address, config, purpose, Ok)
}

/// [`channel_with`] for plaintext connections only.
pub fn channel_over<S>(
    address: &str,
    config: Arc<HelloConfig>,
    purpose: Purpose,
    wrap: fn(TcpStream) -> io::Result<S>,
) -> Channel
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    channel_with(address, config, purpose, move |stream| match stream {
        Stream::Plain(socket) => wrap(socket),
        Stream::Tls(_) => Err(io::Error::other(
            "channel_over does not support TLS; use channel_with",
        )),
    })
}

/// Like [`channel`], passing each connection through `wrap` after its handshake.
///
/// # Panics
/// If `address` is not `host:port`.
pub fn channel_with<S>(
    address: &str,
    config: Arc<HelloConfig>,
    purpose: Purpose,
    wrap: impl Fn(Stream) -> io::Result<S> + Copy + Send + 'static,
) -> Channel
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let target: Arc<str> = address.into();
    // The URI only fills HTTP/2's :authority; the connector dials `target`.
    Endpoint::from_shared(format!("http://{address}"))
        .expect("host:port makes a URI")
        .connect_timeout(CONNECT_TIMEOUT + HANDSHAKE_TIMEOUT)
        .http2_keep_alive_interval(KEEP_ALIVE_INTERVAL)
        .keep_alive_timeout(KEEP_ALIVE_TIMEOUT)
        .keep_alive_while_idle(true)
        .connect_with_connector_lazy(tower::service_fn(move |_| {
            let (target, config) = (target.clone(), config.clone());
            async move {
                let mut addresses = crate::dns::resolve(&target).await?;
                // Shuffle the addresses, because one name can resolve to all masters, and one that responds may still
                // be unusable.
                addresses.shuffle(&mut rand::rng());
                let stream = dial(addresses, config, purpose).await?;
                Ok::<_, io::Error>(TokioIo::new(wrap(stream)?))
            }
        }))
}

/// Connects to the first address that completes the handshake. A frozen process still accepts TCP connections.
async fn dial(
    mut addresses: Vec<SocketAddr>,
    config: Arc<HelloConfig>,
    purpose: Purpose,
) -> io::Result<Stream> {
    let (mut attempts, mut errors) = (JoinSet::new(), Vec::new());
    loop {
        if let Some(address) = addresses.pop() {
            let config = config.clone();
            attempts.spawn(async move {
                let socket = tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await??;
                io::Result::Ok(open(socket, &config, purpose).await?.0)
            });
        }
        match tokio::time::timeout(NEXT_ADDRESS_AFTER, attempts.join_next()).await {
            Ok(Some(attempt)) => match attempt? {
                Ok(stream) => return Ok(stream),
                Err(error) => errors.push(error),
            },
            Ok(None) => break,
            Err(_) => {}
        }
    }
    // Prefer a handshake error, which is more informative than a refused connection.
    let error = errors.into_iter().max_by_key(|error| error.get_ref().is_some());
    Err(error.unwrap_or_else(|| io::Error::other("the name has no address")))
}

/// A gRPC server that closes the connections of hosts that have vanished.
pub fn grpc_server() -> Server {
    Server::builder()
        .http2_keepalive_interval(Some(KEEP_ALIVE_INTERVAL))
        .http2_keepalive_timeout(Some(2 * KEEP_ALIVE_TIMEOUT))
}

/// Accepts connections, and yields those whose handshake succeeds. Up to 256 handshakes run concurrently. A connection
/// whose handshake fails is logged once at `warn`, and closed. Dropping the stream stops accepting.
pub fn incoming(
    listener: TcpListener,
    config: Arc<HelloConfig>,
    allowed: Vec<Purpose>,
) -> impl tokio_stream::Stream<Item = io::Result<HelloStream>> {
    let (tx, rx) = mpsc::channel(ACCEPT_QUEUE);
    let allowed: Arc<[Purpose]> = allowed.into();
    tokio::spawn(async move {
        let handshakes = Arc::new(Semaphore::new(MAX_HANDSHAKES));
        loop {
            let permit = handshakes.clone().acquire_owned().await.expect("never closed");
            let accepted = tokio::select! {
                accepted = listener.accept() => accepted,
                () = tx.closed() => return,
            };
            let (socket, from) = match accepted {
                Ok(accepted) => accepted,
                Err(error) => {
                    // Either file descriptors have run out, or a queued connection died. Keep listening in both cases.
                    tracing::warn!(%error, "cannot accept a connection");
                    tokio::time::sleep(Duration::from_millis(50)).await;
                    continue;
                }
            };
            let (tx, config, allowed) = (tx.clone(), config.clone(), allowed.clone());
            tokio::spawn(async move {
                let _permit = permit;
                match admit(socket, &config, &allowed).await {
                    Ok((stream, peer)) => {
                        let _ = tx.send(Ok(HelloStream { inner: stream, peer })).await;
                    }
                    Err(error) => tracing::warn!(%from, %error, "refused a connection"),
                }
            });
        }
    });
    ReceiverStream::new(rx)
}
