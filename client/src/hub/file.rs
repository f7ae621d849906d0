//! Serves one file, or a range of it. Without TLS the kernel sends it straight from the page cache.
//!
//! Each block is looked up when it is sent, so damage found meanwhile cuts the response short.

use super::{
    Hub,
    connection::{TIMEOUT, write},
    listing::Part,
    reply::{Body, Reply},
};
use crate::{
    checksum::etag,
    store::{Artifact, Store},
};
use axum::http::{HeaderMap, StatusCode, header};
use mooncake_proto::{api::TreeFile, manifest::Checksum};
use mooncake_tls::Stream;
use std::{
    fs::File,
    io::{self, ErrorKind},
    ops::Range,
    os::{
        fd::{AsFd, AsRawFd, OwnedFd},
        unix::fs::FileExt,
    },
    sync::Arc,
    time::{Duration, Instant},
};
use tokio::{io::Interest, net::TcpStream};

/// Per TLS connection.
const BUFFER_BYTES: u64 = 256 << 10;
/// How long one response keeps a thread before others get it.
const TIME_SLICE: Duration = Duration::from_millis(50);
/// How long that thread waits for a full socket. Fast readers thus avoid a thread switch per write.
const SOCKET_WAIT_MS: i32 = 2;

pub(super) struct FileRange {
    artifact: Arc<Artifact>,
    index: usize,
    /// Not sent yet.
    range: Range<u64>,
    /// Stays open, which prevents eviction.
    _in_use: File,
}

/// Blocking.
pub(super) fn reply(store: &Store, part: &Part, index: usize, headers: &HeaderMap) -> Reply {
    let (artifact, entry) = (part.artifact.clone(), &part.artifact.manifest().files[index]);
    let path = &entry.path;
    let _in_use = match open_verified(store, &artifact, index) {
        Ok(file) => file,
        Err(error) => return Reply::unavailable(format!("cannot serve {path:?}: {error}")),
    };
    let (size, etag) = (
        entry.size_bytes,
        format!("\"{}\"", etag(&entry.checksum, path, &part.root)),
    );
    let range = headers
        .get(header::RANGE)
        .filter(|_| headers.get(header::IF_RANGE).is_none_or(|tag| *tag == etag))
        .and_then(|range| parse_range(range.to_str().ok()?, size));
    let body = |range| {
        Body::File(FileRange {
            artifact,
            index,
            range,
            _in_use,
        })
    };
    let reply = match range {
        None => Reply::new(StatusCode::OK, body(0..size)),
        Some(range) if range.is_empty() => Reply::error(
            StatusCode::RANGE_NOT_SATISFIABLE,
            format!("the file has {size} bytes"),
        )
        .header("content-range", format!("bytes */{size}")),
        Some(range) => Reply::new(StatusCode::PARTIAL_CONTENT, body(range.clone())).header(
            "content-range",
            format!("bytes {}-{}/{size}", range.start, range.end - 1),
        ),
    };
    described(reply, &etag, size)
}

/// The response to `HEAD` for a file that is not here yet. `None` unless its `ETag` is known already.
pub(super) fn preview(file: &TreeFile) -> Option<Reply> {
    let checksum = Some(Checksum::parse(&file.checksum)).filter(Checksum::is_digest)?;
    let reply = Reply::new(StatusCode::OK, Body::Omitted(file.size_bytes));
    Some(described(
        reply,
        &format!("\"{}\"", etag(&checksum, "", "")),
        file.size_bytes,
    ))
}

fn described(reply: Reply, etag: &str, size: u64) -> Reply {
    let reply = reply.header("etag", etag).header("x-linked-etag", etag);
    reply
        .header("x-linked-size", size.to_string())
        .header("accept-ranges", "bytes")
}

/// Rehashes the file first if its metadata changed since it was verified.
fn open_verified(store: &Store, artifact: &Artifact, index: usize) -> anyhow::Result<File> {
    let unchanged = artifact
        .file_path(index)
        .symlink_metadata()
        .is_ok_and(|meta| artifact.is_unchanged(index, &meta));
    anyhow::ensure!(
        unchanged || store.recheck(artifact.model())?,
        "this node's copy is damaged. Try again after its repair"
    );
    artifact.note_use();
    Ok(artifact.file(index)?.try_clone()?)
}

/// `None` unless the header is a single valid range; RFC 9110 lets a server ignore it then.
pub(super) fn parse_range(header: &str, size: u64) -> Option<Range<u64>> {
    let number = |text: &str| text.parse::<u64>().ok();
    Some(match header.strip_prefix("bytes=")?.split_once('-')? {
        ("", suffix) => size.saturating_sub(number(suffix)?)..size,
        (first, "") => number(first)?..size,
        (first, last) => number(first)?..number(last)?.saturating_add(1).min(size),
    })
}

impl FileRange {
    pub(super) fn download(&self) -> crate::access_log::Download<'_> {
        crate::access_log::Download {
            port: "hub",
            model: self.artifact.model(),
            name: &self.artifact.manifest().files[self.index].path,
            range: self.range.clone(),
        }
    }

    pub(super) fn remaining(&self) -> u64 {
        self.range.end - self.range.start
    }

    pub(super) async fn send(mut self, hub: &Hub, stream: &mut Stream) -> io::Result<()> {
        if let Stream::Plain(socket) = stream {
            return self.send_plain(hub, socket).await;
        }
        let mut buffer = vec![0; self.remaining().min(BUFFER_BYTES) as usize];
        while self.remaining() > 0 {
            let length;
            (length, self, buffer) = hub
                .blocking(move || {
                    let limit = buffer.len();
                    let length =
                        self.advance(|file, at, length| file.read_at(&mut buffer[..length.min(limit)], at));
                    (length, self, buffer)
                })
                .await?;
            write(stream, &buffer[..length?]).await?;
        }
        Ok(())
    }

    async fn send_plain(mut self, hub: &Hub, socket: &TcpStream) -> io::Result<()> {
        while self.remaining() > 0 {
            let writable = socket.async_io(Interest::WRITABLE, || poll_writable(socket, 0));
            tokio::time::timeout(TIMEOUT, writable).await??;
            // The thread can outlive this future, so it gets its own descriptor.
            let socket = socket.as_fd().try_clone_to_owned()?;
            self = hub
                .blocking(move || self.send_slice(&socket).map(|()| self))
                .await??;
        }
        Ok(())
    }

    fn send_slice(&mut self, socket: &OwnedFd) -> io::Result<()> {
        let start = Instant::now();
        while self.remaining() > 0 && start.elapsed() < TIME_SLICE {
            match self.advance(|file, mut at, length| {
                Ok(rustix::fs::sendfile(socket, file, Some(&mut at), length)?)
            }) {
                Err(error) if !matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {
                    return Err(error);
                }
                Err(_) if poll_writable(socket, SOCKET_WAIT_MS).is_err() => break,
                _ => {}
            }
        }
        Ok(())
    }

    /// Passes the rest of the current block to `read`, which returns how many bytes it took.
    fn advance(&mut self, read: impl FnOnce(&File, u64, usize) -> io::Result<usize>) -> io::Result<usize> {
        let block = self
            .artifact
            .blocks()
            .overlapping(self.index, self.range.clone())
            .start;
        let (file, offset, length) = self.artifact.block_file(block)?;
        let end = self.range.end.min(offset + u64::from(length));
        let error = match read(&file, self.range.start, (end - self.range.start) as usize) {
            Ok(0) => ErrorKind::UnexpectedEof.into(),
            Err(error) if error.raw_os_error() == Some(libc::EIO) => error,
            other => return other.inspect(|taken| self.range.start += *taken as u64),
        };
        self.artifact.suspect(block);
        Err(error)
    }
}

/// Fails with `WouldBlock` if the socket is still full after `wait_ms`.
fn poll_writable(socket: &impl AsRawFd, wait_ms: i32) -> io::Result<()> {
    let mut entry = libc::pollfd {
        fd: socket.as_raw_fd(),
        events: libc::POLLOUT,
        revents: 0,
    };
    // SAFETY: `entry` is one valid `pollfd` for the length of the call.
    match unsafe { libc::poll(&mut entry, 1, wait_ms) } {
        0 => Err(ErrorKind::WouldBlock.into()),
        _ => Ok(()),
    }
}
