//! Tracks inbound Raft connections. A process that exits for any reason closes its connections immediately, long before
//! a timeout would detect it.
//!
//! Guaranteed: a connection counts from before its first call is served until its stream ended, failed or was dropped.
//!
//! Not guaranteed: that a peer without a connection is dead, or that one with a connection is alive: a frozen
//! process, and a host that lost its network, keep theirs.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::task::{Context, Poll};

use mooncake_proto::hello::{HelloStream, PeerInfo};
use mooncake_raft_store::NodeId;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::watch;
use tonic::transport::server::Connected;

/// How many connections are open for each key. A key without any is absent.
type Counts<K> = watch::Sender<BTreeMap<K, usize>>;

/// The open Raft connections. Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct Inbound {
    by_master: Counts<NodeId>,
    by_address: Counts<IpAddr>,
}

impl Inbound {
    /// Whether a master is connected from this address.
    pub(crate) fn has_address(&self, address: IpAddr) -> bool {
        self.by_address.borrow().contains_key(&address)
    }

    /// Watches the number of open connections from each master.
    pub(crate) fn subscribe(&self) -> watch::Receiver<BTreeMap<NodeId, usize>> {
        self.by_master.subscribe()
    }

    /// Counts `stream` for its sender. If the handshake had no master id, it is not counted and its calls are refused.
    pub(crate) fn track(&self, stream: HelloStream) -> TrackedStream {
        let from = stream.connect_info().node_id.parse().ok();
        let open = from.zip(stream.peer_addr().ok()).map(|(from, address)| {
            let address = address.ip().to_canonical();
            (
                Open::new(&self.by_master, from),
                Open::new(&self.by_address, address),
            )
        });
        TrackedStream { inner: stream, open }
    }
}

/// Counts one connection until dropped.
struct Open<K: Ord + Copy> {
    key: K,
    counts: Counts<K>,
}

impl<K: Ord + Copy> Open<K> {
    fn new(counts: &Counts<K>, key: K) -> Self {
        counts.send_modify(|counts| *counts.entry(key).or_insert(0) += 1);
        Self {
            key,
            counts: counts.clone(),
        }
    }
}

impl<K: Ord + Copy> Drop for Open<K> {
    fn drop(&mut self) {
        self.counts.send_modify(|counts| {
            if let Some(count) = counts.get_mut(&self.key) {
                *count -= 1;
                if *count == 0 {
                    counts.remove(&self.key);
                }
            }
        });
    }
}

/// See [`Inbound::track`].
pub(crate) struct TrackedStream {
    inner: HelloStream,
    open: Option<(Open<NodeId>, Open<IpAddr>)>,
}

impl Connected for TrackedStream {
    type ConnectInfo = PeerInfo;
    fn connect_info(&self) -> PeerInfo {
        self.inner.connect_info()
    }
}

impl AsyncRead for TrackedStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        let read = Pin::new(&mut self.inner).poll_read(cx, buf);
        let ended = match &read {
            Poll::Ready(Ok(())) => buf.filled().len() == before && buf.remaining() > 0,
            Poll::Ready(Err(_)) => true,
            Poll::Pending => false,
        };
        if ended {
            // Do not wait for the server to finish the calls in progress.
            self.open = None;
        }
        read
    }
}

impl AsyncWrite for TrackedStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.inner).poll_write(cx, buf)
    }
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(cx)
    }
    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(cx)
    }
}
