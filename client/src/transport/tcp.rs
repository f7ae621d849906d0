//! Data connections over TCP: dialing, accepting, and the timeouts that both halves share.

mod receiver;
mod sender;

pub(super) use receiver::Reader;

use super::{
    ConnectError, Connection, NO_PROGRESS_TIMEOUT, PeerAddress, Transport,
    frame::{HEADER_BYTES, Header},
    rdma::Fabric,
};
use crate::memory::Pool;
use futures_util::future::BoxFuture;
use mooncake_proto::{
    dns,
    hello::{self, FEATURE_RDMA, HelloConfig, HelloError, PeerInfo, Purpose},
};
use mooncake_tls::{Stream, WriteHalf};
use receiver::TcpReceiver;
use sender::{TLS_PIECE_BYTES, TcpSender};
use std::{io, sync::Arc, time::Duration};
use tokio::{io::AsyncWriteExt, net::TcpStream, time::timeout};
use tokio_rustls::TlsStream;

/// Longest wait for a TCP connection inside a cluster.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The minimum rate of a block. A slower block ends its connection, because it holds a buffer at one end and an upload
/// slot at the other. With 64 peers, this rate corresponds to a link of 8 Mbit/s.
const MIN_BYTES_PER_S: f64 = (16 << 10) as f64;

/// Dials over TCP.
#[derive(Clone, Debug)]
pub(crate) struct Tcp {
    hello: Arc<HelloConfig>,
    rdma: Option<Arc<Fabric>>,
}

impl Tcp {
    /// Creates a dialer that uses `hello` for every handshake.
    pub(crate) fn new(hello: Arc<HelloConfig>) -> Self {
        Self::with_rdma(hello, None)
    }

    /// Like [`Tcp::new`], but uses `rdma` with peers that support it. `hello` must then advertise the feature.
    pub(crate) fn with_rdma(hello: Arc<HelloConfig>, rdma: Option<Arc<Fabric>>) -> Self {
        debug_assert_eq!(rdma.is_some(), hello.features & FEATURE_RDMA != 0);
        Self { hello, rdma }
    }

    /// A dialler for connections without RDMA and without announcements.
    pub(crate) fn blocks_only(&self) -> Self {
        let hello = HelloConfig {
            features: super::FEATURE_BLOCKS_ONLY,
            ..HelloConfig::clone(&self.hello)
        };
        Self {
            hello: Arc::new(hello),
            rdma: None,
        }
    }

    async fn dial(&self, peer: &PeerAddress, buffers: Pool) -> Result<Connection, ConnectError> {
        let (node_id, address) = (&peer.node_id, &peer.data_address);
        let failed = |source| ConnectError::Dial {
            node_id: node_id.clone(),
            address: address.clone(),
            source,
        };
        let socket = dns::connect(address, CONNECT_TIMEOUT).await.map_err(failed)?;
        let (stream, info) = hello::open(socket, &self.hello, Purpose::Data)
            .await
            .map_err(|source| ConnectError::Hello {
                node_id: node_id.clone(),
                address: address.clone(),
                source,
            })?;
        if info.node_id != *node_id || info.instance_id == self.hello.instance_id {
            let found = info.node_id;
            return Err(ConnectError::WrongNode {
                node_id: node_id.clone(),
                address: address.clone(),
                found,
            });
        }
        match &self.rdma {
            Some(rdma) if info.features & FEATURE_RDMA != 0 => {
                rdma.dialled(split(stream), info, buffers).await.map_err(failed)
            }
            _ => Ok(connection(split(stream), info, buffers)),
        }
    }
}

impl Transport for Tcp {
    fn connect<'a>(
        &'a self,
        peer: &'a PeerAddress,
        buffers: Pool,
    ) -> BoxFuture<'a, Result<Connection, ConnectError>> {
        Box::pin(self.dial(peer, buffers))
    }
}

/// Performs the accepting side of a data connection's handshake.
pub(crate) async fn accept(
    stream: TcpStream,
    config: &HelloConfig,
    buffers: Pool,
    rdma: Option<&Arc<Fabric>>,
) -> Result<Connection, HelloError> {
    let (stream, info) = hello::admit(stream, config, &[Purpose::Data]).await?;
    match rdma {
        Some(rdma) if info.features & FEATURE_RDMA != 0 => {
            Ok(rdma.accepted(split(stream), info, buffers).await?)
        }
        _ => Ok(connection(split(stream), info, buffers)),
    }
}

/// Splits a data connection into its halves. With TLS, it also sizes the send buffer to hold a frame header and
/// `TLS_PIECE_BYTES` of a block.
pub(super) fn split(mut stream: Stream) -> (Reader, WriteHalf) {
    if let Stream::Tls(tls) = &mut stream {
        let limit = Some(HEADER_BYTES + TLS_PIECE_BYTES);
        match &mut **tls {
            TlsStream::Client(tls) => tls.get_mut().1.set_buffer_limit(limit),
            TlsStream::Server(tls) => tls.get_mut().1.set_buffer_limit(limit),
        }
    }
    Reader::split_from(stream)
}

/// Builds a connection that carries its blocks over TCP.
pub(super) fn connection((reader, write): (Reader, WriteHalf), peer: PeerInfo, buffers: Pool) -> Connection {
    Connection {
        peer,
        transport: super::TCP,
        better_from: None,
        sender: Box::new(TcpSender {
            half: Some(write),
            block_time,
        }),
        receiver: Box::new(TcpReceiver {
            reader,
            buffers,
            block_time,
        }),
    }
}

/// The time limit for a block of `len` bytes: one stall, plus the transfer at the minimum rate.
fn block_time(len: u32) -> Duration {
    NO_PROGRESS_TIMEOUT + Duration::from_secs_f64(f64::from(len) / MIN_BYTES_PER_S)
}

/// Writes a header and its body, in one call if the socket buffer has space.
pub(super) async fn write_frame(half: &mut WriteHalf, header: &Header, body: &[u8]) -> io::Result<()> {
    let mut frame = Vec::with_capacity(HEADER_BYTES + body.len());
    frame.extend_from_slice(&header.encode());
    frame.extend_from_slice(body);
    write_all(half, &frame).await
}

async fn write_all(half: &mut WriteHalf, mut rest: &[u8]) -> io::Result<()> {
    while !rest.is_empty() {
        let written = progress(half.write(rest)).await?;
        if written == 0 {
            return Err(io::ErrorKind::WriteZero.into());
        }
        rest = &rest[written..];
        flush(half).await?;
    }
    Ok(())
}

/// Sends what the TLS layer has buffered. A flush reports no progress, so its timeout is the time that a full buffer
/// takes at the minimum rate.
async fn flush(half: &mut WriteHalf) -> io::Result<()> {
    let len = TLS_PIECE_BYTES as u32;
    timeout(block_time(len), half.flush())
        .await
        .unwrap_or_else(|_| Err(too_slow("took", len, block_time(len))))
}

pub(super) fn stalled() -> io::Error {
    let s = NO_PROGRESS_TIMEOUT.as_secs();
    io::Error::new(
        io::ErrorKind::TimedOut,
        format!("the connection made no progress for {s} s"),
    )
}

pub(super) fn too_slow(did: &str, len: u32, limit: Duration) -> io::Error {
    io::Error::new(
        io::ErrorKind::TimedOut,
        format!(
            "the peer {did} less than a block of {len} bytes in {} s",
            limit.as_secs()
        ),
    )
}

pub(super) async fn progress<T>(step: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    timeout(NO_PROGRESS_TIMEOUT, step)
        .await
        .unwrap_or_else(|_| Err(stalled()))
}

#[cfg(test)]
mod tests;
