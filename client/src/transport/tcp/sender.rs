//! Sends blocks over TCP: a recent one from memory, and any other from its file.
//!
//! Reading a file may wait for the disk, so it runs on a blocking thread, with `sendfile` or, for TLS, piece by piece.
//! The upload slots bound these threads.

use super::{flush, progress, too_slow, write_all, write_frame};
use crate::transport::{
    BlockSource, FrameSender, Room, Sent,
    frame::{Batch, HEADER_BYTES, Header, Kind, MAX_CONTROL_BYTES},
};
use futures_util::{FutureExt, future::BoxFuture};
use mooncake_runtime::task::spawn_blocking;
use mooncake_tls::WriteHalf;
use prost::bytes::Bytes;
use rustix::{io::Errno, net::SendFlags};
use std::{
    io::{self, IoSlice},
    os::fd::AsRawFd,
    sync::Arc,
    time::Duration,
};
use tokio::{
    io::{AsyncWriteExt, Interest},
    net::TcpStream,
    time::{Instant, timeout},
};

/// The number of bytes that are read, encrypted and sent together. They fit in a core's cache.
pub(super) const TLS_PIECE_BYTES: usize = 256 << 10;
/// How long a sending thread polls a full socket before it leaves the wait to the runtime. On a fast link, polling is
/// cheaper than switching threads twice.
const DRAIN_WAIT_MS: libc::c_int = 5;

pub(super) struct TcpSender {
    /// `None` while a block is being sent, and after an error.
    pub(super) half: Option<WriteHalf>,
    /// Computes the time limit for a block from its length.
    pub(super) block_time: fn(u32) -> Duration,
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

    fn within_block_time<F: Future<Output = io::Result<()>>>(
        &self,
        len: u32,
        write: F,
    ) -> impl Future<Output = io::Result<()>> + use<F> {
        let limit = (self.block_time)(len);
        timeout(limit, write).map(move |result| result.unwrap_or_else(|_| Err(too_slow("took", len, limit))))
    }

    async fn block(&mut self, id: u64, source: Box<dyn BlockSource>) -> io::Result<Sent> {
        let mut half = self.half.take().ok_or(io::ErrorKind::NotConnected)?;
        if let Some(bytes) = source.in_memory() {
            let (kind, len) = (Kind::Block, bytes.len() as u32);
            let write = async {
                write_all(&mut half, &Header { kind, len, id }.encode()).await?;
                write_all(&mut half, &bytes).await
            };
            self.within_block_time(len, write).await?;
            self.half = Some(half);
            return Ok(Sent::Done);
        }
        let mut upload = Upload {
            half,
            id,
            source,
            open: None,
        };
        let started = Instant::now();
        loop {
            let pushed = spawn_blocking(move || {
                let result = upload.push();
                (upload, result)
            });
            let result;
            (upload, result) = pushed.await.map_err(io::Error::other)?;
            match result? {
                Pushed::Full => {
                    let len = upload.open.as_ref().map_or(0, |o| o.len);
                    let limit = (self.block_time)(len);
                    if started.elapsed() >= limit {
                        return Err(too_slow("took", len, limit));
                    }
                    match &mut upload.half {
                        WriteHalf::Plain(half) => progress(half.writable()).await?,
                        tls => flush(tls).await?,
                    }
                }
                Pushed::Done(sent) => {
                    flush(&mut upload.half).await?;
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
            let mut half = self.half.take().ok_or(io::ErrorKind::NotConnected)?;
            self.within_block_time(batch.0.len() as u32, write_all(&mut half, &batch.0))
                .await?;
            self.half = Some(half);
            Ok(())
        })
    }
}

/// A block that is being sent from its file. It releases its thread while it waits for a slow receiver.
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
    /// Writes as much as the TLS connection accepts without waiting. Blocks on file reads.
    fn encrypt(&mut self, half: &mut WriteHalf) -> io::Result<Pushed> {
        let mut buffer = Box::<[u8]>::new_uninit_slice(TLS_PIECE_BYTES.min(self.len as usize));
        while self.header_sent < HEADER_BYTES || self.at < self.end {
            let header = &self.header[self.header_sent..];
            let wanted = buffer.len().min((self.end - self.at) as usize);
            let piece = match rustix::io::pread(&self.file, &mut buffer[..wanted], self.at) {
                Err(Errno::INTR) => continue,
                Ok(([], _)) if wanted > 0 => return Err(truncated()),
                read => read?.0,
            };
            let (len, parts) = (header.len() + piece.len(), [header, piece].map(IoSlice::new));
            let written = half.write_vectored(&parts).now_or_never().unwrap_or(Ok(0))?;
            self.at += written.saturating_sub(header.len()) as u64;
            self.header_sent += written.min(header.len());
            // Stop while TLS still has unsent data, because it could not accept the next piece.
            if written < len || half.flush().now_or_never().transpose()?.is_none() {
                return Ok(Pushed::Full);
            }
        }
        Ok(Pushed::Done(Sent::Done))
    }
}

enum Pushed {
    /// The socket's send buffer is full.
    Full,
    Done(Sent),
}

impl Upload {
    /// Sends as much of the header and the block as the socket accepts. Without TLS, the block goes from the page cache
    /// to the socket with no copy through this process. Blocking.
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
        let mut was_full = false;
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
                    return Err(truncated());
                }
                sent
            } else {
                // `MORE` lets the header share a TCP segment with the first bytes of the block.
                let flags = SendFlags::MORE | SendFlags::NOSIGNAL;
                let sent = attempt(socket, || rustix::net::send(socket, rest, flags))?;
                open.header_sent += sent.unwrap_or(0);
                sent
            };
            // Poll only once in a row: under memory pressure, a socket can be writable and still accept nothing.
            if step.is_none() && (was_full || !drains_soon(socket)) {
                break true;
            }
            was_full = step.is_none();
        };
        Ok(if full {
            Pushed::Full
        } else {
            Pushed::Done(Sent::Done)
        })
    }
}

fn truncated() -> io::Error {
    io::Error::new(
        io::ErrorKind::UnexpectedEof,
        "the file became shorter while a block of it was sent",
    )
}

/// Retries `call` if it is interrupted. Returns `None` if the socket is full.
fn attempt<T>(socket: &TcpStream, mut call: impl FnMut() -> Result<T, Errno>) -> io::Result<Option<T>> {
    loop {
        // Bypass tokio's readiness, which `drains_soon` does not update. `try_io` clears it if the socket is full.
        let result = match call() {
            Err(Errno::AGAIN) => socket.try_io(Interest::WRITABLE, || Ok(call()?)),
            result => result.map_err(io::Error::from),
        };
        match result {
            Ok(done) => return Ok(Some(done)),
            Err(e) if e.kind() == io::ErrorKind::WouldBlock => return Ok(None),
            Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
            Err(e) => return Err(e),
        }
    }
}

fn drains_soon(socket: &TcpStream) -> bool {
    let mut wanted = libc::pollfd {
        fd: socket.as_raw_fd(),
        events: libc::POLLOUT,
        revents: 0,
    };
    // SAFETY: `wanted` is a local `pollfd`, borrowed exclusively for the call, and the count of 1 matches it. The
    // borrow of `socket` keeps its descriptor open.
    unsafe { libc::poll(&mut wanted, 1, DRAIN_WAIT_MS) == 1 }
}
