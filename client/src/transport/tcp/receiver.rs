//! Receives frames over TCP. A block is read straight into its buffer, and hashed as it arrives.

use super::{progress, too_slow};
use crate::{
    memory::{Incoming, Pool},
    transport::{
        BlockGate, Frame, FrameReceiver,
        buffer::BlockBuffer,
        frame::{HEADER_BYTES, Header, Kind},
    },
};
use futures_util::{FutureExt, future::BoxFuture};
use mooncake_tls::{ReadHalf, Stream, WriteHalf};
use std::{
    io,
    os::fd::{AsRawFd, RawFd},
    time::Duration,
};
use tokio::{
    io::AsyncReadExt,
    task::coop::unconstrained,
    time::{Instant, timeout},
};

/// Maximum size of one read, so that the bytes stay in a core's cache until they are hashed.
const PIECE_BYTES: usize = 256 << 10;
/// The reader wakes at least this often per block, so that a slow connection's rate is known early.
const MIN_WAKES: usize = 8;
const MIN_WAKE_BYTES: usize = 32 << 10;
/// After this time, the reader accepts fewer bytes than it was waiting for, so that bytes arriving on a slow link count
/// as progress.
const MAX_WAKE_DELAY: Duration = Duration::from_secs(1);
/// An upper bound on the size of a TLS record. The wake threshold is lowered by this much, because TLS may already have
/// read almost a whole record of the awaited bytes from the socket.
const TLS_RECORD_BYTES: usize = 17 << 10;
/// The socket's `SO_RCVLOWAT` while data arrives faster than it is read. With a lower one, each segment would
/// needlessly wake an idle worker thread. Linux raises the socket's buffer limit to match, within `tcp_rmem`. The
/// request window still bounds what is queued.
const BUSY_WATERMARK_BYTES: usize = 8 << 20;

pub(super) struct TcpReceiver {
    pub(super) reader: Reader,
    pub(super) buffers: Pool,
    /// Computes the time limit for a block from its length.
    pub(super) block_time: fn(u32) -> Duration,
}

impl TcpReceiver {
    async fn frame(&mut self, gate: &dyn BlockGate) -> io::Result<Frame> {
        // Give the scheduler a chance to run other tasks. `read_queued` never yields, so a steady stream of frames
        // would monopolize the thread.
        tokio::task::coop::consume_budget().await;
        let mut header = [0; HEADER_BYTES];
        self.reader.read_exact(&mut header).await?;
        let header = Header::decode(&header)?;
        match header.kind {
            Kind::Control => {
                let mut bytes = vec![0; header.len as usize];
                self.reader.read_exact(&mut bytes).await?;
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
                            "the peer sent {} bytes for request {}, expected {due:?}",
                            header.len, header.id
                        ),
                    ));
                }
                let (id, len) = (header.id, header.len as usize);
                let buffer = self.buffers.take(len);
                let mut block = Incoming::new(buffer, len, gate.algorithm(id).filter(|_| !is_compressed));
                let (limit, started) = ((self.block_time)(header.len), Instant::now());
                let read = self
                    .reader
                    .read_block(&mut block, |count| gate.arrived(id, count));
                timeout(limit, read)
                    .await
                    .unwrap_or_else(|_| Err(too_slow("sent", header.len, limit)))?;
                let bytes = BlockBuffer::received(block.finish(), started.elapsed());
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

/// The read half of a connection. It uses the socket's low watermark to wake its task once per piece of a block,
/// instead of once per TCP segment.
#[derive(Debug)]
pub(in crate::transport) struct Reader {
    pub(in crate::transport) half: ReadHalf,
    /// The descriptor of the socket, which `half` keeps open. It is stored here because a TLS half does not expose it.
    socket: RawFd,
    /// The socket's `SO_RCVLOWAT`.
    watermark: usize,
}

impl Reader {
    pub(super) fn split_from(stream: Stream) -> (Self, WriteHalf) {
        let (socket, watermark) = (stream.socket().as_raw_fd(), 1);
        let (half, write) = stream.into_split();
        (
            Self {
                half,
                socket,
                watermark,
            },
            write,
        )
    }

    fn set_watermark(&mut self, bytes: usize) {
        if std::mem::replace(&mut self.watermark, bytes) != bytes {
            set_low_watermark(self.socket, bytes);
        }
    }

    /// Reads the bytes that have already arrived, without waiting. Returns 0 if there are none.
    fn read_queued(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut filled = 0;
        // Loop, because a TLS read returns one record at a time.
        while filled < buffer.len()
            && let Some(count) = unconstrained(self.half.read(&mut buffer[filled..])).now_or_never()
        {
            filled += unless_closed(count?)?;
        }
        Ok(filled)
    }

    /// Reads at least one byte. If none is queued, it waits for `wake_bytes`, which the peer must be about to send.
    async fn read(&mut self, buffer: &mut [u8], wake_bytes: usize) -> io::Result<usize> {
        let count = self.read_queued(buffer)?;
        if count == PIECE_BYTES {
            self.set_watermark(BUSY_WATERMARK_BYTES);
        }
        if count > 0 {
            return Ok(count);
        }
        let wake_bytes = match self.half {
            ReadHalf::Plain(_) => wake_bytes,
            ReadHalf::Tls(_) => wake_bytes.saturating_sub(TLS_RECORD_BYTES),
        };
        if wake_bytes > 1 {
            self.set_watermark(wake_bytes);
            if let Ok(count) = timeout(MAX_WAKE_DELAY, self.half.read(buffer)).await {
                return unless_closed(count?);
            }
        }
        self.set_watermark(1);
        unless_closed(progress(self.half.read(buffer)).await?)
    }

    async fn read_exact(&mut self, mut rest: &mut [u8]) -> io::Result<()> {
        while !rest.is_empty() {
            let count = self.read(rest, 1).await?;
            rest = &mut rest[count..];
        }
        Ok(())
    }

    async fn read_block(&mut self, block: &mut Incoming, arrived: impl Fn(usize)) -> io::Result<()> {
        let wake_bytes = (block.remaining() / MIN_WAKES).clamp(MIN_WAKE_BYTES, PIECE_BYTES);
        while block.remaining() > 0 {
            let wake_bytes = wake_bytes.min(block.remaining());
            let count = self.read(block.unfilled(PIECE_BYTES), wake_bytes).await?;
            block.advance(count);
            arrived(count);
        }
        Ok(())
    }
}

fn unless_closed(count: usize) -> io::Result<usize> {
    match count {
        0 => Err(io::ErrorKind::UnexpectedEof.into()),
        _ => Ok(count),
    }
}

/// Sets `SO_RCVLOWAT`. Linux signals readiness again if `bytes` are already queued. Errors are ignored, because reads
/// then only wake more often.
fn set_low_watermark(socket: RawFd, bytes: usize) {
    let (value, size) = (bytes as libc::c_int, size_of::<libc::c_int>() as libc::socklen_t);
    // SAFETY: `value` is a local `c_int` that outlives the call, and the kernel only reads its `size` bytes. `socket`
    // is open, because the calling `Reader` owns the read half.
    unsafe {
        libc::setsockopt(
            socket,
            libc::SOL_SOCKET,
            libc::SO_RCVLOWAT,
            (&raw const value).cast(),
            size,
        )
    };
}
