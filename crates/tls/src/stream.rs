//! A TCP connection with or without TLS. TLS buffers writes, so writers must flush.

use crate::{Certificate, revocation::Socket};
use hyper_util::client::legacy::connect::{Connected, Connection};
use std::{
    io::{self, IoSlice},
    pin::Pin,
    task::{Context, Poll, Waker},
};
use tokio::{
    io::{AsyncRead, AsyncWrite, BufReader, ReadBuf},
    net::{TcpStream, tcp},
};

type Encrypted = Box<tokio_rustls::TlsStream<BufReader<Socket>>>;

/// A connection.
#[derive(Debug)]
pub enum Stream {
    /// Not encrypted.
    Plain(TcpStream),
    /// Encrypted.
    Tls(Encrypted),
}

/// The receiving half of a [`Stream`].
#[derive(Debug)]
pub enum ReadHalf {
    /// Not encrypted.
    Plain(tcp::OwnedReadHalf),
    /// Encrypted.
    Tls(tokio::io::ReadHalf<Encrypted>),
}

/// The sending half of a [`Stream`]. Dropping it closes this direction.
#[derive(Debug)]
pub enum WriteHalf {
    /// Not encrypted, so `sendfile` works.
    Plain(tcp::OwnedWriteHalf),
    /// Encrypted.
    Tls(tokio::io::WriteHalf<Encrypted>),
}

impl From<TcpStream> for Stream {
    fn from(socket: TcpStream) -> Self {
        Self::Plain(socket)
    }
}

impl Stream {
    /// Whether the connection is encrypted.
    pub fn is_tls(&self) -> bool {
        matches!(self, Self::Tls(_))
    }

    /// The socket, for options and addresses.
    pub fn socket(&self) -> &TcpStream {
        match self {
            Self::Plain(socket) => socket,
            Self::Tls(stream) => &stream.get_ref().0.get_ref().tcp,
        }
    }

    /// The peer's verified certificate; `None` only in plaintext. A TLS peer without a readable certificate has
    /// no identities.
    pub fn peer_certificate(&self) -> Option<Certificate> {
        let Self::Tls(stream) = self else { return None };
        let leaf = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
        Some(
            leaf.and_then(|der| Certificate::parse(der).ok())
                .unwrap_or_default(),
        )
    }

    /// Splits the connection into halves for use by two tasks.
    pub fn into_split(self) -> (ReadHalf, WriteHalf) {
        match self {
            Self::Plain(socket) => {
                let (read, write) = socket.into_split();
                (ReadHalf::Plain(read), WriteHalf::Plain(write))
            }
            Self::Tls(stream) => {
                let (read, write) = tokio::io::split(stream);
                (ReadHalf::Tls(read), WriteHalf::Tls(write))
            }
        }
    }
}

impl Connection for Stream {
    fn connected(&self) -> Connected {
        self.socket().connected()
    }
}

impl Drop for WriteHalf {
    fn drop(&mut self) {
        // This is best effort. If the send buffer is full, the connection closes only when the read half is dropped
        // too.
        if let Self::Tls(half) = self {
            let _ = Pin::new(half).poll_shutdown(&mut Context::from_waker(Waker::noop()));
        }
    }
}

macro_rules! delegate {
    ($method:ident($($arg:ident: $type:ty)?) -> $output:ty) => {
        fn $method(self: Pin<&mut Self>, cx: &mut Context<'_> $(, $arg: $type)?) -> Poll<io::Result<$output>> {
            match self.get_mut() {
                Self::Plain(inner) => Pin::new(inner).$method(cx $(, $arg)?),
                Self::Tls(inner) => Pin::new(inner).$method(cx $(, $arg)?),
            }
        }
    };
}

macro_rules! impl_io {
    ($reader:ty, $writer:ty) => {
        impl AsyncRead for $reader {
            delegate!(poll_read(buf: &mut ReadBuf<'_>) -> ());
        }

        impl AsyncWrite for $writer {
            delegate!(poll_write(buf: &[u8]) -> usize);
            delegate!(poll_write_vectored(bufs: &[IoSlice<'_>]) -> usize);
            delegate!(poll_flush() -> ());
            delegate!(poll_shutdown() -> ());

            fn is_write_vectored(&self) -> bool {
                true
            }
        }
    };
}

impl_io!(Stream, Stream);
impl_io!(ReadHalf, WriteHalf);
