//! Serves one file, or a range of it. Hub clients check no hash, so a bad block ends the response early.

use super::{
    Hub,
    connection::{TIMEOUT, write},
    listing::Part,
    reply::{Body, Reply},
};
use crate::{
    checksum::etag,
    pieces::PIECE_BYTES,
    store::{LocalCopy, PublishedFile},
};
use axum::http::{HeaderMap, StatusCode, header};
use mooncake_proto::{api::TreeFile, digest::Digest, manifest::Checksum};
use mooncake_tls::Stream;
use std::{
    io::{self, ErrorKind},
    ops::Range,
    os::fd::{AsFd, AsRawFd, OwnedFd},
    sync::Arc,
    time::{Duration, Instant},
};
use tokio::{io::Interest, net::TcpStream};

/// How long one response may occupy a thread before it yields to others.
const TIME_SLICE: Duration = Duration::from_millis(50);
/// How long a sending thread waits for a full socket to become writable. Fast readers thus avoid a thread switch per
/// write.
const SOCKET_WAIT_MS: i32 = 2;
/// The limit on unsent bytes in a socket (`TCP_NOTSENT_LOWAT`). Megabytes per reader would fall out of the CPU cache
/// before they are sent.
const UNSENT_BYTES: u32 = 128 << 10;

pub(super) struct FileRange {
    copy: Arc<LocalCopy>,
    index: usize,
    /// The byte range that has not been sent yet.
    range: Range<u64>,
    file: Box<PublishedFile>,
}

/// Builds the response for one file. `computed` is the file's hash, if its manifest has none. Returns `None` if the
/// copy turns out to be damaged. Blocking.
pub(super) fn reply(
    part: &Part,
    index: usize,
    computed: Option<Digest>,
    headers: &HeaderMap,
) -> Option<Reply> {
    let (copy, entry) = (part.copy.clone(), &part.copy.manifest().files[index]);
    let path = &entry.path;
    let file = match open(&copy, index) {
        Ok(file) => Box::new(file),
        Err(_) if copy.damage().is_some() => return None,
        Err(error) => return Some(Reply::unavailable(format!("cannot serve {path:?}: {error}"))),
    };
    // A download that began before the hash was known keeps its ETag.
    let (size, earlier) = (
        entry.size_bytes,
        format!("\"{}\"", etag(&entry.checksum, path, &part.root)),
    );
    let conditions = [header::IF_RANGE, header::IF_MATCH].map(|name| headers.get(name));
    let computed = computed.filter(|_| conditions.into_iter().flatten().all(|tag| *tag != earlier));
    let etag = computed.map_or(earlier, |hash| format!("\"{hash}\""));
    let range = headers
        .get(header::RANGE)
        .filter(|_| headers.get(header::IF_RANGE).is_none_or(|tag| *tag == etag))
        .and_then(|range| parse_range(range.to_str().ok()?, size));
    let body = |range| {
        Body::File(FileRange {
            copy,
            index,
            range,
            file,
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
    Some(described(reply, &etag, size))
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

/// Opens a published file. A small file is verified before the response begins, so that its client gets an error or
/// waits for the repair.
fn open(copy: &Arc<LocalCopy>, index: usize) -> io::Result<PublishedFile> {
    let mut file = copy.open_published(index)?;
    if let size_bytes @ 1..=PIECE_BYTES = copy.manifest().files[index].size_bytes {
        file.read(0..size_bytes)?;
    }
    copy.note_use();
    Ok(file)
}

/// Parses a `Range` header. `None` unless it is a single valid range; RFC 9110 lets a server ignore any other.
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
            model: self.copy.model(),
            name: &self.copy.manifest().files[self.index].path,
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
        while self.remaining() > 0 {
            self = hub
                .blocking(move || self.file.read(self.range.clone()).map(drop).map(|()| self))
                .await??;
            let bytes = self.file.loaded(self.range.clone());
            write(stream, bytes).await?;
            self.range.start += bytes.len() as u64;
        }
        Ok(())
    }

    async fn send_plain(mut self, hub: &Hub, socket: &TcpStream) -> io::Result<()> {
        // Some sandboxed kernels lack the option.
        let _ = socket2::SockRef::from(socket).set_tcp_notsent_lowat(UNSENT_BYTES);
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
            let sent = rustix::io::write(socket, self.file.read(self.range.clone())?);
            match sent.map_err(io::Error::from) {
                Ok(bytes) => self.range.start += bytes as u64,
                Err(error) if !matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {
                    return Err(error);
                }
                Err(_) if poll_writable(socket, SOCKET_WAIT_MS).is_err() => break,
                Err(_) => {}
            }
        }
        Ok(())
    }
}

/// Fails with `WouldBlock` if the socket is still full after `wait_ms`.
fn poll_writable(socket: &impl AsRawFd, wait_ms: i32) -> io::Result<()> {
    let mut entry = libc::pollfd {
        fd: socket.as_raw_fd(),
        events: libc::POLLOUT,
        revents: 0,
    };
    // SAFETY: `entry` is a local `pollfd` that is borrowed exclusively for the call, and the count is 1. `socket` is
    // borrowed, so its descriptor stays open.
    match unsafe { libc::poll(&mut entry, 1, wait_ms) } {
        0 => Err(ErrorKind::WouldBlock.into()),
        _ => Ok(()),
    }
}
