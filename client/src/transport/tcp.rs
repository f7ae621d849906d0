//! Blocks over TCP: `sendfile` on the sender, one read straight into the block's buffer on the receiver.
//!
//! `sendfile` may wait for the disk, so that it runs on a blocking thread, which it holds only while the socket
//! takes bytes; the swarm bounds how many blocks are being sent at once, and with it these threads.
//! With TLS the same thread reads and encrypts the block piece by piece.

use super::{
    BlockGate, BlockSource, ConnectError, Connection, Frame, FrameReceiver, FrameSender, NO_PROGRESS_TIMEOUT,
    PeerAddress, Room, Sent, Transport, block_time,
    buffer::BufferPool,
    frame::{Batch, HEADER_BYTES, Header, Kind, MAX_CONTROL_BYTES},
    rdma::Fabric,
};
use futures_util::{FutureExt, future::BoxFuture};
use mooncake_proto::hello::{self, FEATURE_RDMA, HelloConfig, HelloError, PeerInfo, Purpose};
use mooncake_tls::{ReadHalf, WriteHalf};
use prost::bytes::{BufMut, Bytes};
use rustix::{io::Errno, net::SendFlags};
use std::{
    io,
    net::{SocketAddr, ToSocketAddrs},
    os::{fd::AsRawFd, unix::fs::FileExt},
    sync::Arc,
    time::Duration,
};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWriteExt, Interest},
    net::TcpStream,
    sync::Semaphore,
    time::{Instant, timeout},
};

/// Longest wait for a TCP connection inside a cluster.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Bytes of a block that are queued before its reader wakes.
const WAKE_BYTES: usize = 256 << 10;

/// Bytes read from the file per TLS write: what rustls buffers.
const TLS_PIECE_BYTES: usize = 64 << 10;

/// Names looked up at once: each takes a thread, for as long as a name server may hang.
pub const MAX_LOOKUPS: usize = 8;

/// Dials over TCP.
#[derive(Clone, Debug)]
pub struct Tcp {
    hello: Arc<HelloConfig>,
    lookups: Arc<Semaphore>,
    rdma: Option<Arc<Fabric>>,
}

impl Tcp {
    /// Says `hello` on every connection.
    pub fn new(hello: Arc<HelloConfig>) -> Self {
        Self::with_rdma(hello, None)
    }

    /// Like [`Tcp::new`]; blocks go by RDMA where the other end can, too. `hello` shows the feature then.
    pub fn with_rdma(hello: Arc<HelloConfig>, rdma: Option<Arc<Fabric>>) -> Self {
        debug_assert_eq!(rdma.is_some(), hello.features & FEATURE_RDMA != 0);
        Self {
            hello,
            lookups: Arc::new(Semaphore::new(MAX_LOOKUPS)),
            rdma,
        }
    }

    /// A dialler for connections without RDMA and without announcements.
    pub(crate) fn blocks_only(&self) -> Self {
        let hello = HelloConfig {
            features: super::FEATURE_BLOCKS_ONLY,
            ..HelloConfig::clone(&self.hello)
        };
        Self {
            hello: Arc::new(hello),
            lookups: self.lookups.clone(),
            rdma: None,
        }
    }

    async fn stream(&self, address: &str) -> io::Result<TcpStream> {
        if let Ok(literal) = address.parse::<SocketAddr>() {
            return TcpStream::connect(literal).await;
        }
        let turn = self
            .lookups
            .clone()
            .acquire_owned()
            .await
            .map_err(io::Error::other)?;
        let name = address.to_owned();
        // Not tokio's: a look-up that hangs keeps its turn, though nobody waits for it any more.
        let found = tokio::task::spawn_blocking(move || {
            let found = name.to_socket_addrs().map(Vec::from_iter);
            drop(turn);
            found
        });
        let found = found.await.map_err(io::Error::other)??;
        TcpStream::connect(found.as_slice()).await
    }

    async fn dial(&self, peer: &PeerAddress, buffers: Arc<BufferPool>) -> Result<Connection, ConnectError> {
        let (node_id, address) = (&peer.node_id, &peer.data_address);
        let failed = |source| ConnectError::Dial {
            node_id: node_id.clone(),
            address: address.clone(),
            source,
        };
        let socket = timeout(CONNECT_TIMEOUT, self.stream(address))
            .await
            .map_err(|_| failed(io::ErrorKind::TimedOut.into()))?
            .map_err(failed)?;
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
        let (read, write) = stream.into_split();
        match &self.rdma {
            Some(rdma) if info.features & FEATURE_RDMA != 0 => {
                rdma.dialled((read, write), info, buffers).await.map_err(failed)
            }
            _ => Ok(connection((read, write), info, buffers)),
        }
    }
}

impl Transport for Tcp {
    fn connect<'a>(
        &'a self,
        peer: &'a PeerAddress,
        buffers: Arc<BufferPool>,
    ) -> BoxFuture<'a, Result<Connection, ConnectError>> {
        Box::pin(self.dial(peer, buffers))
    }
}

/// The accepting side: demands the hello of a data connection.
pub async fn accept(
    stream: TcpStream,
    config: &HelloConfig,
    buffers: Arc<BufferPool>,
    rdma: Option<&Arc<Fabric>>,
) -> Result<Connection, HelloError> {
    let (stream, info) = hello::admit(stream, config, &[Purpose::Data]).await?;
    let halves = stream.into_split();
    match rdma {
        Some(rdma) if info.features & FEATURE_RDMA != 0 => Ok(rdma.accepted(halves, info, buffers).await?),
        _ => Ok(connection(halves, info, buffers)),
    }
}

/// A connection whose blocks go over it.
pub(super) fn connection(
    (read, write): (ReadHalf, WriteHalf),
    peer: PeerInfo,
    buffers: Arc<BufferPool>,
) -> Connection {
    Connection {
        peer,
        transport: super::TCP,
        better_from: None,
        sender: Box::new(TcpSender {
            half: Some(write),
            block_time,
        }),
        receiver: Box::new(TcpReceiver {
            half: read,
            buffers,
            block_time,
        }),
    }
}

struct TcpSender {
    /// Out while a blocking thread sends, and for good after an error.
    half: Option<WriteHalf>,
    /// [`block_time`].
    block_time: fn(u32) -> Duration,
}

impl TcpSender {
    async fn control(&mut self, message: Bytes) -> io::Result<()> {
        assert!(
            message.len() <= MAX_CONTROL_BYTES as usize,
            "control message of {} bytes",
            message.len()
        );
        let half = self.half.as_mut().ok_or(io::ErrorKind::NotConnected)?;
        let header = Header {
            kind: Kind::Control,
            len: message.len() as u32,
            id: 0,
        };
        write_frame(half, &header, &message).await
    }

    async fn block(&mut self, id: u64, source: Box<dyn BlockSource>) -> io::Result<Sent> {
        let half = self.half.take().ok_or(io::ErrorKind::NotConnected)?;
        let mut upload = Upload {
            half,
            id,
            source,
            open: None,
        };
        let started = Instant::now();
        loop {
            let pushed = tokio::task::spawn_blocking(move || {
                let result = upload.push();
                (upload, result)
            });
            let result;
            (upload, result) = pushed.await.map_err(io::Error::other)?;
            match result? {
                Pushed::Full => {
                    let len = upload.open.as_ref().map_or(0, |o| o.len);
                    let most = (self.block_time)(len);
                    if started.elapsed() >= most {
                        return Err(too_slow("took", len, most));
                    }
                    match &mut upload.half {
                        WriteHalf::Plain(half) => progress(half.writable()).await?,
                        WriteHalf::Tls(half) => progress(half.flush()).await?,
                    }
                }
                Pushed::Done(sent) => {
                    progress(upload.half.flush()).await?;
                    self.half = Some(upload.half);
                    return Ok(sent);
                }
            }
        }
    }
}

impl FrameSender for TcpSender {
    fn send_control(&mut self, message: Bytes) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(self.control(message))
    }
    fn send_block(
        &mut self,
        id: u64,
        block: Box<dyn BlockSource>,
        _room: Room,
    ) -> BoxFuture<'_, io::Result<Sent>> {
        Box::pin(self.block(id, block))
    }
    fn send_batch(&mut self, batch: Batch) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(async move {
            let half = self.half.as_mut().ok_or(io::ErrorKind::NotConnected)?;
            let len = batch.0.len() as u32;
            let most = (self.block_time)(len);
            timeout(most, write_all(half, &batch.0))
                .await
                .unwrap_or_else(|_| Err(too_slow("took", len, most)))
        })
    }
}

/// A block on its way out. What waits for the disk runs on a blocking thread ([`Upload::push`]), what waits
/// for the receiver does not hold one.
struct Upload {
    half: WriteHalf,
    id: u64,
    source: Box<dyn BlockSource>,
    open: Option<Open>,
}

struct Open {
    file: Arc<std::fs::File>,
    header: [u8; HEADER_BYTES],
    header_sent: usize,
    len: u32,
    at: u64,
    end: u64,
}

impl Open {
    /// Writes what a TLS connection takes without waiting. Blocking.
    fn encrypt(&mut self, half: &mut WriteHalf) -> io::Result<Pushed> {
        let mut buffer = [0; TLS_PIECE_BYTES];
        while self.header_sent < HEADER_BYTES || self.at < self.end {
            let header = &self.header[self.header_sent..];
            let len = (header.len() + (self.end - self.at) as usize).min(TLS_PIECE_BYTES);
            buffer[..header.len()].copy_from_slice(header);
            self.file.read_exact_at(&mut buffer[header.len()..len], self.at)?;
            let written = half.write(&buffer[..len]).now_or_never().unwrap_or(Ok(0))?;
            self.at += written.saturating_sub(header.len()) as u64;
            self.header_sent += written.min(header.len());
            if written < len {
                return Ok(Pushed::Full);
            }
        }
        Ok(Pushed::Done(Sent::Done))
    }
}

enum Pushed {
    /// The socket takes no more for now.
    Full,
    Done(Sent),
}

impl Upload {
    /// Sends what the socket takes: the header, then the block from the page cache without a copy through
    /// this process. Blocking.
    fn push(&mut self) -> io::Result<Pushed> {
        if self.open.is_none() {
            let (file, offset, len) = match self.source.open() {
                Ok(opened) => opened,
                Err(e) => return Ok(Pushed::Done(Sent::Unreadable(e))),
            };
            let header = Header {
                kind: Kind::Block,
                len,
                id: self.id,
            }
            .encode();
            self.open = Some(Open {
                file,
                header,
                header_sent: 0,
                len,
                at: offset,
                end: offset + u64::from(len),
            });
        }
        let open = self.open.as_mut().expect("just set");
        let socket: &TcpStream = match &self.half {
            WriteHalf::Plain(half) => half.as_ref(),
            WriteHalf::Tls(_) => return open.encrypt(&mut self.half),
        };
        let full = loop {
            let rest = &open.header[open.header_sent..];
            let step = if rest.is_empty() {
                let left = (open.end - open.at) as usize;
                if left == 0 {
                    break false;
                }
                let sent = attempt(socket, || {
                    rustix::fs::sendfile(socket, &open.file, Some(&mut open.at), left)
                })?;
                if sent == Some(0) {
                    let what = "the file became shorter while a block of it was sent";
                    return Err(io::Error::new(io::ErrorKind::UnexpectedEof, what));
                }
                sent
            } else {
                // MORE: header and first bytes of the block share a segment.
                let flags = SendFlags::MORE | SendFlags::NOSIGNAL;
                let sent = attempt(socket, || rustix::net::send(socket, rest, flags))?;
                open.header_sent += sent.unwrap_or(0);
                sent
            };
            if step.is_none() {
                break true;
            }
        };
        Ok(if full {
            Pushed::Full
        } else {
            Pushed::Done(Sent::Done)
        })
    }
}

/// Calls until not interrupted; `None` if it would block.
fn attempt<T>(socket: &TcpStream, mut call: impl FnMut() -> Result<T, Errno>) -> io::Result<Option<T>> {
    loop {
        match socket.try_io(Interest::WRITABLE, || call().map_err(io::Error::from)) {
            Ok(done) => return Ok(Some(done)),
            Err(e) if e.kind() == io::ErrorKind::WouldBlock => return Ok(None),
            Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
            Err(e) => return Err(e),
        }
    }
}

/// A header and what follows it, in one write if the socket takes it.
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
    }
    progress(half.flush()).await
}

pub(super) fn stalled() -> io::Error {
    let s = NO_PROGRESS_TIMEOUT.as_secs();
    io::Error::new(
        io::ErrorKind::TimedOut,
        format!("the connection made no progress for {s} s"),
    )
}

pub(super) fn too_slow(did: &str, len: u32, most: Duration) -> io::Error {
    io::Error::new(
        io::ErrorKind::TimedOut,
        format!(
            "the peer {did} less than a block of {len} bytes in {} s",
            most.as_secs()
        ),
    )
}

pub(super) async fn progress<T>(step: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    timeout(NO_PROGRESS_TIMEOUT, step)
        .await
        .unwrap_or_else(|_| Err(stalled()))
}

struct TcpReceiver {
    half: ReadHalf,
    buffers: Arc<BufferPool>,
    /// [`block_time`].
    block_time: fn(u32) -> Duration,
}

impl TcpReceiver {
    async fn frame(&mut self, gate: &dyn BlockGate) -> io::Result<Frame> {
        let mut header = [0; HEADER_BYTES];
        let mut filled = 0;
        while filled < HEADER_BYTES {
            match progress(self.half.read(&mut header[filled..])).await? {
                0 => return Err(io::ErrorKind::UnexpectedEof.into()),
                n => filled += n,
            }
        }
        let header = Header::decode(&header)?;
        match header.kind {
            Kind::Control => {
                let mut bytes = Vec::with_capacity(header.len as usize);
                read_exactly(&mut self.half, &mut bytes, header.len as usize).await?;
                Ok(Frame::Control(bytes.into()))
            }
            Kind::Block => {
                let due = gate.due(header.id);
                let is_compressed =
                    header.len > 0 && due > Some(header.len) && gate.accepts_compressed(header.id);
                if due != Some(header.len) && !is_compressed {
                    return Err(io::Error::new(
                        io::ErrorKind::InvalidData,
                        format!(
                            "the peer sent {} bytes for request {}, due were {due:?}",
                            header.len, header.id
                        ),
                    ));
                }
                // Until there is room the connection rests, and with it its sender.
                let mut buffer = self.buffers.take(header.len as usize).await;
                let (most, started) = ((self.block_time)(header.len), Instant::now());
                // Not for ever, byte by byte: others wait for the buffer.
                timeout(
                    most,
                    read_block(&mut self.half, buffer.own(), header.len as usize),
                )
                .await
                .unwrap_or_else(|_| Err(too_slow("sent", header.len, most)))?;
                buffer.arrival_time = started.elapsed();
                Ok(Frame::Block {
                    id: header.id,
                    bytes: buffer,
                })
            }
            kind @ (Kind::SetUp | Kind::Granted | Kind::Done) => Err(io::Error::new(
                io::ErrorKind::InvalidData,
                format!("the peer sent a {kind:?} frame on a connection whose blocks go over TCP"),
            )),
        }
    }
}

impl FrameReceiver for TcpReceiver {
    fn receive<'a>(&'a mut self, gate: &'a dyn BlockGate) -> BoxFuture<'a, io::Result<Frame>> {
        Box::pin(self.frame(gate))
    }
}

/// Like [`read_exactly`], but wakes once per [`WAKE_BYTES`] instead of once per segment.
async fn read_block(half: &mut ReadHalf, into: &mut Vec<u8>, len: usize) -> io::Result<()> {
    let ReadHalf::Plain(half) = half else {
        return read_exactly(half, into, len).await;
    };
    let mut watermark = 1;
    while into.len() < len {
        let rest = len - into.len();
        match half.try_read_buf(&mut (&mut *into).limit(rest)) {
            Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
            Ok(_) => {}
            Err(e) if e.kind() == io::ErrorKind::WouldBlock => {
                if watermark != rest.min(WAKE_BYTES) {
                    watermark = rest.min(WAKE_BYTES);
                    set_low_watermark(half.as_ref(), watermark);
                }
                progress(half.readable()).await?;
            }
            Err(e) => return Err(e),
        }
    }
    if watermark != 1 {
        set_low_watermark(half.as_ref(), 1);
    }
    Ok(())
}

/// Linux signals readiness again if `bytes` are already queued. A system without the option just wakes more often.
fn set_low_watermark(socket: &TcpStream, bytes: usize) {
    let (value, size) = (bytes as libc::c_int, size_of::<libc::c_int>() as libc::socklen_t);
    // SAFETY: the descriptor is open, and the kernel only reads `size` bytes of `value`.
    unsafe {
        libc::setsockopt(
            socket.as_raw_fd(),
            libc::SOL_SOCKET,
            libc::SO_RCVLOWAT,
            (&raw const value).cast(),
            size,
        )
    };
}

/// Fills `into`, which is empty, with exactly `len` bytes, without writing zeros there first.
async fn read_exactly(half: &mut (impl AsyncRead + Unpin), into: &mut Vec<u8>, len: usize) -> io::Result<()> {
    debug_assert!(into.is_empty());
    while into.len() < len {
        let rest = len - into.len();
        if progress(half.read_buf(&mut (&mut *into).limit(rest))).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests;
