//! Receives frames over TCP. A block is read straight into its buffer, and hashed as it arrives.

use super::{progress, too_slow};
use crate::{
    memory::Incoming,
    transport::{
        BlockGate, Frame, FrameReceiver,
        buffer::{BlockBuffer, BufferPool},
        frame::{HEADER_BYTES, Header, Kind},
    },
};
use futures_util::future::BoxFuture;
use mooncake_tls::ReadHalf;
use std::{io, os::fd::AsRawFd, sync::Arc, time::Duration};
use tokio::{
    io::AsyncReadExt,
    net::TcpStream,
    time::{Instant, timeout},
};

/// Maximum size of one read, so that the bytes stay in a core's cache until they are hashed.
const PIECE_BYTES: usize = 256 << 10;
/// The reader wakes at least this often per block, so that a slow connection's rate is known early.
const MIN_WAKES: usize = 8;
const MIN_WAKE_BYTES: usize = 32 << 10;

pub(super) struct TcpReceiver {
    pub(super) half: ReadHalf,
    pub(super) buffers: Arc<BufferPool>,
    /// The time limit for a block of this length.
    pub(super) block_time: fn(u32) -> Duration,
}

impl TcpReceiver {
    async fn frame(&mut self, gate: &dyn BlockGate) -> io::Result<Frame> {
        let mut header = [0; HEADER_BYTES];
        read_exact(&mut self.half, &mut header).await?;
        let header = Header::decode(&header)?;
        match header.kind {
            Kind::Control => {
                let mut bytes = vec![0; header.len as usize];
                read_exact(&mut self.half, &mut bytes).await?;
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
                let (id, len) = (header.id, header.len as usize);
                let (buffer, slot) = self.buffers.reserve(len).await;
                let mut block = Incoming::new(buffer, len, gate.algorithm(id).filter(|_| !is_compressed));
                let (limit, started) = ((self.block_time)(header.len), Instant::now());
                let read = read_block(&mut self.half, &mut block, |count| gate.arrived(id, count));
                timeout(limit, read)
                    .await
                    .unwrap_or_else(|_| Err(too_slow("sent", header.len, limit)))?;
                let bytes = BlockBuffer::received(block.finish(), slot, started.elapsed());
                Ok(Frame::Block { id, bytes })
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

/// Reads a block's body. Without TLS, the task wakes once per piece instead of once per TCP segment.
async fn read_block(half: &mut ReadHalf, block: &mut Incoming, arrived: impl Fn(usize)) -> io::Result<()> {
    let (wake_bytes, mut watermark) = (
        (block.remaining() / MIN_WAKES).clamp(MIN_WAKE_BYTES, PIECE_BYTES),
        1,
    );
    while block.remaining() > 0 {
        let count = match half {
            ReadHalf::Plain(half) => match half.try_read(block.unfilled(PIECE_BYTES)) {
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => {
                    if watermark != block.remaining().min(wake_bytes) {
                        watermark = block.remaining().min(wake_bytes);
                        set_low_watermark(half.as_ref(), watermark);
                    }
                    progress(half.readable()).await?;
                    continue;
                }
                result => result?,
            },
            ReadHalf::Tls(half) => progress(half.read(block.unfilled(PIECE_BYTES))).await?,
        };
        if count == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        block.advance(count);
        arrived(count);
    }
    if let (ReadHalf::Plain(half), 2..) = (half, watermark) {
        set_low_watermark(half.as_ref(), 1);
    }
    Ok(())
}

/// Sets `SO_RCVLOWAT`. Linux signals readiness again if `bytes` are already queued. Without it, reads wake more often.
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

async fn read_exact(half: &mut ReadHalf, mut rest: &mut [u8]) -> io::Result<()> {
    while !rest.is_empty() {
        match progress(half.read(rest)).await? {
            0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            count => rest = &mut rest[count..],
        }
    }
    Ok(())
}
