//! Framing for a connection whose blocks use RDMA, so that all frames are small. Unlike on a plain connection, reading
//! is cancel safe, because it is polled together with the NIC, and both halves write.

use crate::transport::{
    frame::{HEADER_BYTES, Header, Kind},
    tcp::{Reader, write_frame},
};
use mooncake_tls::WriteHalf;
use prost::bytes::{BufMut, Bytes};
use std::{
    io,
    time::{Duration, Instant},
};
use tokio::{io::AsyncReadExt, sync::Mutex};

/// Reads frames.
#[derive(Debug)]
pub(super) struct Frames {
    reader: Reader,
    header: [u8; HEADER_BYTES],
    filled: usize,
    /// Set once the header has been read completely.
    parsed: Option<Header>,
    body: Vec<u8>,
    last_byte: Instant,
}

impl Frames {
    pub(super) fn new(reader: Reader) -> Self {
        Self {
            reader,
            header: [0; HEADER_BYTES],
            filled: 0,
            parsed: None,
            body: Vec::new(),
            last_byte: Instant::now(),
        }
    }

    /// Returns the underlying reader. Panics if a frame is partly read.
    pub(super) fn into_reader(self) -> Reader {
        assert!(
            self.filled == 0 && self.parsed.is_none(),
            "half a frame would be lost"
        );
        self.reader
    }

    /// The time since the last received byte or the last [`Self::reset_idle_timer`].
    pub(super) fn silent_for(&self) -> Duration {
        self.last_byte.elapsed()
    }

    /// Called when a wait for frames starts, so that earlier silence does not count.
    pub(super) fn reset_idle_timer(&mut self) {
        self.last_byte = Instant::now();
    }

    /// Reads the next frame, and fails if it is a block. Cancel safe.
    pub(super) async fn next(&mut self) -> io::Result<(Header, Bytes)> {
        loop {
            let got = match self.parsed {
                None => self.reader.half.read(&mut self.header[self.filled..]).await?,
                Some(header) => {
                    let rest = header.len as usize - self.body.len();
                    if rest == 0 {
                        self.parsed = None;
                        return Ok((header, std::mem::take(&mut self.body).into()));
                    }
                    self.reader
                        .half
                        .read_buf(&mut (&mut self.body).limit(rest))
                        .await?
                }
            };
            if got == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            self.last_byte = Instant::now();
            if self.parsed.is_none() {
                self.filled += got;
                if self.filled == HEADER_BYTES {
                    self.filled = 0;
                    let header = Header::decode(&self.header)?;
                    if header.kind == Kind::Block {
                        let what = "the peer sent a block over a connection whose blocks go by RDMA";
                        return Err(io::Error::new(io::ErrorKind::InvalidData, what));
                    }
                    self.body = Vec::with_capacity(header.len as usize);
                    self.parsed = Some(header);
                }
            }
        }
    }
}

/// Writes frames for both halves of a connection without interleaving them.
#[derive(Debug)]
pub(super) struct Writer(Mutex<WriteHalf>);

impl Writer {
    pub(super) fn new(half: WriteHalf) -> Self {
        Self(Mutex::new(half))
    }

    pub(super) fn into_half(self) -> WriteHalf {
        self.0.into_inner()
    }

    /// Writes one frame. Not cancel safe: a caller that cancels it must close the connection.
    pub(super) async fn write(&self, kind: Kind, id: u64, body: &[u8]) -> io::Result<()> {
        let header = Header {
            kind,
            len: u32::try_from(body.len()).map_err(io::Error::other)?,
            id,
        };
        write_frame(&mut *self.0.lock().await, &header, body).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::AsyncWriteExt as _;
    use tokio::net::{TcpListener, TcpStream};

    async fn pair() -> (Frames, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (a, b) = tokio::join!(
            TcpStream::connect(listener.local_addr().unwrap()),
            listener.accept()
        );
        (
            Frames::new(crate::transport::tcp::split(b.unwrap().0.into()).0),
            a.unwrap(),
        )
    }

    #[tokio::test]
    async fn canceled_read_loses_no_bytes() {
        let (mut frames, mut peer) = pair().await;
        let mut bytes = Vec::new();
        for (kind, id, body) in [
            (Kind::Control, 0, &b"hello"[..]),
            (Kind::Done, 7, b""),
            (Kind::Granted, 8, b"0123456789"),
        ] {
            let len = body.len() as u32;
            bytes.extend_from_slice(&Header { kind, len, id }.encode());
            bytes.extend_from_slice(body);
        }
        let mut got = Vec::new();
        for byte in bytes {
            peer.write_all(&[byte]).await.unwrap();
            // Cancel the read after every byte.
            let wait = Duration::from_millis(2);
            if let Ok(frame) = tokio::time::timeout(wait, frames.next()).await {
                let (header, body) = frame.unwrap();
                got.push((header.kind, header.id, body));
            }
        }
        // Collect the frames that arrived late on a busy machine.
        while got.len() < 3 {
            let (header, body) = frames.next().await.unwrap();
            got.push((header.kind, header.id, body));
        }
        let expected = [
            (Kind::Control, 0, Bytes::from_static(b"hello")),
            (Kind::Done, 7, Bytes::new()),
            (Kind::Granted, 8, Bytes::from_static(b"0123456789")),
        ];
        assert_eq!(got, expected);
        frames.into_reader();
    }

    #[tokio::test]
    async fn block_frame_is_refused_before_its_body_is_read() {
        let (mut frames, mut peer) = pair().await;
        let header = Header {
            kind: Kind::Block,
            len: 4 << 20,
            id: 1,
        };
        peer.write_all(&header.encode()).await.unwrap();
        let error = frames.next().await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::InvalidData);
    }

    #[tokio::test]
    async fn concurrent_writes_do_not_interleave_frames() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (a, b) = tokio::join!(
            TcpStream::connect(listener.local_addr().unwrap()),
            listener.accept()
        );
        let writer = Writer::new(crate::transport::tcp::split(a.unwrap().into()).1);
        let mut frames = Frames::new(crate::transport::tcp::split(b.unwrap().0.into()).0);
        let body = vec![3; 100_000];
        let writing = async {
            tokio::join!(
                async { writer.write(Kind::Control, 0, &body).await.unwrap() },
                async { writer.write(Kind::Done, 9, &[]).await.unwrap() },
            )
        };
        let reading = async {
            let first = frames.next().await.unwrap();
            let second = frames.next().await.unwrap();
            [first.0.kind, second.0.kind]
        };
        let (_, mut kinds) = tokio::join!(writing, reading);
        kinds.sort_by_key(|k| *k as u8);
        assert_eq!(kinds, [Kind::Control, Kind::Done]);
        assert!(frames.silent_for() < Duration::from_secs(5));
    }
}
