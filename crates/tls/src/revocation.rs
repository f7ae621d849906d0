//! The keys that a process refuses, and the means to close their connections.
//!
//! A handshake with a revoked key fails in the verifiers. A connection that is already open fails in its next read or
//! write, and a task that waits for one is woken. That also ends RDMA, whose queue pairs last only as long as their
//! TCP connection.

use crate::{Certificate, KeyFingerprint};
use futures_util::task::AtomicWaker;
use parking_lot::Mutex;
use rustls::{CertificateError, pki_types::CertificateDer};
use std::{
    collections::BTreeSet,
    io::{self, IoSlice},
    pin::Pin,
    sync::{Arc, OnceLock, Weak},
    task::{Context, Poll, Waker},
};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::TcpStream,
};

const REVOKED: &str = "the other end's key was revoked";

/// The revoked keys and the open connections. One lock covers both, so that no connection escapes a revocation that
/// arrives during its handshake.
#[derive(Debug, Default)]
pub(crate) struct Revocations(Mutex<Inner>);

#[derive(Debug, Default)]
struct Inner {
    revoked: BTreeSet<KeyFingerprint>,
    /// The certificate of the other end of each connection. Closed connections are removed when the list is full.
    connections: Vec<(Certificate, Weak<Cutoff>)>,
}

impl Revocations {
    /// Replaces the revoked keys, and closes their connections.
    pub fn set(&self, revoked: BTreeSet<KeyFingerprint>) {
        let mut inner = self.0.lock();
        inner.revoked = revoked;
        inner.close(REVOKED, |peer| inner.revoked.contains(&peer.key));
    }

    /// Closes every connection with a master.
    pub fn disconnect_masters(&self, reason: &'static str) {
        self.0.lock().close(reason, Certificate::is_master);
    }

    pub fn contains(&self, key: &KeyFingerprint) -> bool {
        self.0.lock().revoked.contains(key)
    }

    /// Fails if the certificate is of a revoked key. rustls then tells the other end so.
    pub fn check(&self, leaf: &CertificateDer<'_>) -> Result<(), rustls::Error> {
        let certificate = Certificate::parse(leaf).map_err(|_| CertificateError::BadEncoding)?;
        match self.contains(&certificate.key) {
            true => Err(CertificateError::Revoked.into()),
            false => Ok(()),
        }
    }

    /// Registers a connection whose handshake has succeeded.
    pub fn track(&self, peer: Certificate, cutoff: &Arc<Cutoff>) {
        let mut inner = self.0.lock();
        if inner.revoked.contains(&peer.key) {
            cutoff.trigger(REVOKED);
        }
        let connections = &mut inner.connections;
        if connections.len() == connections.capacity() {
            connections.retain(|(_, cutoff)| cutoff.strong_count() > 0);
            connections.reserve(connections.len());
        }
        connections.push((peer, Arc::downgrade(cutoff)));
    }
}

impl Inner {
    fn close(&self, reason: &'static str, matches: impl Fn(&Certificate) -> bool) {
        let matching = self.connections.iter().filter(|(peer, _)| matches(peer));
        for cutoff in matching.filter_map(|(_, cutoff)| cutoff.upgrade()) {
            cutoff.trigger(reason);
        }
    }
}

/// Lets another thread end the use of a [`Socket`].
#[derive(Debug, Default)]
pub(crate) struct Cutoff {
    reason: OnceLock<&'static str>,
    reader: AtomicWaker,
    writer: AtomicWaker,
}

impl Cutoff {
    fn trigger(&self, reason: &'static str) {
        self.reason.get_or_init(|| reason);
        self.reader.wake();
        self.writer.wake();
    }

    /// Fails if the cutoff has been triggered. Otherwise registers `task` to be woken by a trigger.
    fn check(&self, waiting: &AtomicWaker, task: &Waker) -> io::Result<()> {
        waiting.register(task);
        match self.reason.get() {
            Some(reason) => Err(io::Error::new(io::ErrorKind::ConnectionAborted, *reason)),
            None => Ok(()),
        }
    }
}

/// The TCP connection below TLS, which a revocation can close.
#[derive(Debug)]
pub struct Socket {
    pub(crate) tcp: TcpStream,
    pub(crate) cutoff: Arc<Cutoff>,
}

impl Socket {
    pub(crate) fn new(tcp: TcpStream) -> Self {
        Self {
            tcp,
            cutoff: Arc::default(),
        }
    }

    fn writable(&mut self, cx: &Context<'_>) -> io::Result<Pin<&mut TcpStream>> {
        self.cutoff.check(&self.cutoff.writer, cx.waker())?;
        Ok(Pin::new(&mut self.tcp))
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        // Reset a connection that was cut off. Otherwise the kernel would still deliver the megabytes in its send
        // buffer.
        if self.cutoff.reason.get().is_some() {
            let _ = self.tcp.set_zero_linger();
        }
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.cutoff.check(&self.cutoff.reader, cx.waker())?;
        Pin::new(&mut self.tcp).poll_read(cx, buf)
    }
}

impl AsyncWrite for Socket {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.writable(cx)?.poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.writable(cx)?.poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.writable(cx)?.poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.writable(cx)?.poll_shutdown(cx)
    }
}
