//! Peer-to-peer transfer: nodes fetch verified blocks from each other, even from peers that are still downloading.
//!
//! - [`Swarm::serve`] listens on the data port and serves every verified block of staging and published copies.
//! - [`Swarm::replicate`] fetches one model from any peers that have it.
//!
//! [`chooser`] (block and peer selection), [`announced`] (expected digests), [`sent`] (duplicate upload suppression),
//! [`slots`] (upload scheduling) and [`bits`] are pure, and the example `simulate_broadcast` drives them with thousands
//! of nodes. `link` is the client end of a connection, `serve` the server end, and `fetch` the event loop of one download.
//! `coding` compresses blocks on the wire. A *lane* is an additional TCP connection to a peer that carries only blocks.
//!
//! # Guaranteed
//! - A block is recorded only if it matches the digest that its sender announced. A peer that sends a corrupt block is
//!   reported and disconnected. The network may be at fault, so the peer is retried after a penalty that quadruples
//!   each time: always if it is a seed or has also sent valid blocks, otherwise only if it is needed. Corruption over
//!   RDMA carries no penalty: the peer is retried over TCP.
//! - [`Swarm::replicate`] returns `Ok` only when every block is held and the local digest list reproduces the seal. False
//!   digests announced before the seal was known only cost work: the correct list is fetched from a peer and verified
//!   against the root, and blocks that differ are discarded and fetched again.
//! - Once a fetch has returned, none of its tasks touches the local copy.
//! - A transfer continues without the masters once its peers are known, whether or not the seal has arrived.
//! - Memory: blocks that are requested and not yet written stay within the node's window, over all fetches.
//! - A slow disk delays requests for blocks, but never the reading of a connection.
//! - Blocks are requested only from the listed node (authenticated by the cluster secret in the handshake), and never
//!   from this node itself.
//!
//! # Not guaranteed
//! - Termination: while no peer is reachable, or none has a block, a fetch waits and logs that every
//!   [`fetch::REPORT_EVERY`]. The master decides when that is a failure.
//! - Confidentiality.

/// A fixed set of bits, one per block.
pub mod bits {
    pub use crate::bits::{Bits, ones};
}
mod announced;
pub mod chooser;
pub(crate) mod coding;
mod fetch;
mod link;
mod repair;
pub mod sent;
mod serve;
pub mod slots;
#[cfg(test)]
mod tests;

pub(crate) use crate::transport::PeerAddress;
pub(crate) use coding::Compression;
pub(crate) use fetch::{BadSource, BadSources};
pub(crate) use link::Received;
pub(crate) use serve::ServeStats;
pub use serve::{ANNOUNCE_INTERVAL, BUSY_AFTER};

use crate::{
    budget::Limits,
    rate::{Limit, Rate},
    resources::Resources,
    store::{LocalCopy, Store},
    task::{DRAIN_TIMEOUT, TaskFailure, TransferCounters},
    transport::{
        FEATURE_BLOCKS_ONLY, Transport,
        rdma::{self, Fabric},
        tcp::Tcp,
    },
};
use coding::{Coding, Savings};
use link::Links;
use mooncake_proto::{
    api::WaitReason,
    failure::Code,
    hello::HelloConfig,
    labels::{Distance, Location},
    manifest::{BLOCK_SIZE_RANGE, Seal},
    pb::session::Policy,
};
use serve::Server;
use std::{
    sync::{Arc, atomic::AtomicU64},
    time::Duration,
};
use tokio::{
    net::TcpListener,
    sync::{Semaphore, watch},
};
use tokio_util::sync::CancellationToken;

/// Upper bound on the default of [`SwarmConfig::max_writers`], regardless of the core count.
pub(crate) const MAX_WRITERS: usize = 32;
/// Maximum digest lists being hashed or applied concurrently, over all fetches.
const MAX_PROOFS: usize = 4;

/// A node's settings for peer-to-peer transfers.
#[derive(Clone, Debug)]
pub struct SwarmConfig {
    /// The maximum number of concurrent uploads. Each may take a thread.
    pub max_uploads: usize,
    /// Maximum bytes requested or received but not yet written, over all fetches.
    pub buffer_bytes: usize,
    /// A fetch stops requesting blocks while half this many full blocks wait for the disk.
    pub max_writers: usize,
    /// This node's rack, if racks are known (`rack` of its labels).
    pub rack: Option<String>,
    /// Initial penalty for a peer that sent a corrupt block; quadruples with each repeat.
    pub penalty: Duration,
    /// How long to wait for the next part of a peer's digest list before asking another peer.
    pub list_timeout: Duration,
    /// How long an ending fetch waits for its disk writes to finish. See [`DRAIN_TIMEOUT`].
    pub drain_timeout: Duration,
    /// Upload limit in bytes per second. A low limit reduces the number of upload slots, so that an upload with a slot
    /// waits only about a second. Other requests are declined as `busy` and go to other peers.
    pub upload: Option<Limit>,
    /// Rate limiter for downloads from peers. Other downloads may share it.
    pub download: Arc<Rate>,
    /// Disables verification, to check that the tests detect the injected bug.
    #[cfg(test)]
    pub trust_anything: bool,
}

impl Default for SwarmConfig {
    fn default() -> Self {
        let max_writers = (2 * crate::budget::cores()).clamp(4, MAX_WRITERS);
        Self {
            max_uploads: 16,
            buffer_bytes: 64 << 20,
            max_writers,
            rack: None,
            penalty: Duration::from_secs(30),
            // A slow peer sends at most one block before it responds.
            list_timeout: Duration::from_secs(10),
            drain_timeout: DRAIN_TIMEOUT,
            upload: None,
            download: Arc::default(),
            #[cfg(test)]
            trust_anything: false,
        }
    }
}

impl SwarmConfig {
    /// Maximum upload slots. Under a low upload limit, each must still send a block in about a second.
    fn max_slots(&self) -> usize {
        let largest = u64::from(*BLOCK_SIZE_RANGE.end());
        let within = self.upload.map_or(u64::MAX, |limit| limit.0 / largest);
        self.max_uploads
            .min(usize::try_from(within).unwrap_or(usize::MAX))
            .max(1)
    }

    /// Maximum concurrent blocking calls.
    pub(crate) fn blocking_calls(&self, limits: &Limits) -> usize {
        self.max_uploads.max(1)
            + limits.writers
            + MAX_PROOFS
            + serve::MAX_SEALS
            + limits.early_encodings()
            + rdma::MAX_KERNEL_CALLS
    }

    /// Derives the configuration from a node's limits. `max_uploads` is the operator's override.
    pub(crate) fn within(limits: &Limits, max_uploads: Option<usize>) -> Self {
        Self {
            max_uploads: max_uploads.unwrap_or(limits.upload_slots + limits.lanes),
            buffer_bytes: limits.window_bytes as usize,
            max_writers: limits.writers,
            ..Self::default()
        }
    }
}

struct Inner {
    hello: Arc<HelloConfig>,
    config: SwarmConfig,
    resources: Arc<Resources>,
    position: watch::Sender<Position>,
    /// Bytes of blocks received, by [`Distance`].
    bytes_by_distance: [AtomicU64; Distance::NAMED.len()],
    links: Arc<Links>,
    server: Arc<Server>,
    coding: Arc<Coding>,
    /// Limits concurrent work on roots and digest lists: each job hashes up to 32 MiB or waits for the disk.
    proofs: Arc<Semaphore>,
}

/// This node's zone and rack, as far as the leader has reported them.
#[derive(Debug, PartialEq)]
struct Position {
    location: Location,
    /// Whether this node's zone is known. It is false before the first policy arrives, and with a policy that an
    /// earlier release stored.
    has_zones: bool,
}

impl Position {
    fn new(config: &SwarmConfig, policy: Option<&Policy>) -> Self {
        let rack = policy
            .map(|policy| &policy.rack)
            .filter(|rack| !rack.is_empty())
            .or(config.rack.as_ref());
        Self {
            location: Location::new(
                policy.map_or("", |policy| &policy.zone),
                rack.map_or("", String::as_str),
            ),
            has_zones: policy.is_some_and(|policy| policy.has_zones),
        }
    }

    fn distance(&self, mut peer: Location) -> Distance {
        if !self.has_zones {
            peer.zone.clear();
        }
        self.location.distance(&peer)
    }
}

/// A handle to the node's peer-to-peer transfers. There is one swarm per node, and the handle is cheap to clone.
#[derive(Clone)]
pub(crate) struct Swarm {
    inner: Arc<Inner>,
}

impl Swarm {
    /// Serves from `store`. With `rdma`, `hello` must advertise that feature; peers that support it then use RDMA.
    pub(crate) fn start(
        store: Store,
        hello: Arc<HelloConfig>,
        config: SwarmConfig,
        rdma: Option<Arc<Fabric>>,
        compression: Compression,
        resources: Arc<Resources>,
    ) -> Self {
        let limits = resources.limits;
        let coding = Arc::new(Coding::new(
            compression,
            store.clone(),
            limits.coding_bytes as usize,
        ));
        let transport = Arc::new(Tcp::with_rdma(hello.clone(), rdma.clone()));
        let lanes = Arc::new(transport.blocks_only());
        let buffers = resources.buffers.clone();
        let server_hello = Arc::new(HelloConfig {
            features: hello.features | FEATURE_BLOCKS_ONLY,
            ..HelloConfig::clone(&hello)
        });
        Self {
            inner: Arc::new(Inner {
                links: Links::new(transport, lanes, limits.lanes, rdma.clone(), buffers.clone()),
                server: Arc::new(Server::new(
                    store,
                    server_hello,
                    buffers,
                    rdma,
                    &config,
                    &limits,
                    coding.clone(),
                )),
                coding,
                resources,
                proofs: Arc::new(Semaphore::new(MAX_PROOFS)),
                position: watch::Sender::new(Position::new(&config, None)),
                bytes_by_distance: Default::default(),
                hello,
                config,
            }),
        }
    }

    /// Tracks the node's zone and rack, which can change at run time. Never returns.
    pub(crate) async fn follow_location(self, policy: crate::policy::Policy) {
        let mut updates = policy.subscribe();
        loop {
            let position = Position::new(&self.inner.config, updates.borrow_and_update().as_deref());
            self.inner
                .position
                .send_if_modified(|known| std::mem::replace(known, position) != *known);
            // This cannot fail, because `policy` keeps the channel open.
            let _ = updates.changed().await;
        }
    }

    /// Serves data connections on `listener` until `cancel`.
    pub(crate) async fn serve(&self, listener: TcpListener, cancel: CancellationToken) {
        self.inner.server.clone().run(listener, cancel).await;
    }

    /// Tests whether a handshake with the peer succeeds, on a TCP connection of its own.
    pub(crate) async fn dial(&self, peer: &PeerAddress) -> Result<(), TaskFailure> {
        let hello = HelloConfig {
            features: 0,
            ..HelloConfig::clone(&self.inner.hello)
        };
        let buffers = self.inner.resources.buffers.clone();
        let connected = Tcp::new(Arc::new(hello)).connect(peer, buffers).await;
        connected.map(drop).map_err(|error| {
            let is_unreachable = error.wait_reason() == WaitReason::PeerConnection;
            let code = if is_unreachable {
                Code::PeerUnreachable
            } else {
                Code::PeerRefused
            };
            TaskFailure::transient(code, error.to_string())
        })
    }

    /// Cumulative upload counters.
    pub(crate) fn stats(&self) -> &ServeStats {
        &self.inner.server.stats
    }

    /// Bytes received from peers so far, including discarded ones.
    pub(crate) fn received(&self) -> &Received {
        self.inner.links.received()
    }

    /// Bytes of blocks received from peers at this distance.
    pub(crate) fn received_from(&self, distance: Distance) -> &AtomicU64 {
        &self.inner.bytes_by_distance[distance as usize]
    }

    pub(crate) fn coding(&self) -> &Coding {
        &self.inner.coding
    }

    /// Fetches the missing blocks of `copy` from `peers`, accepting deltas against the candidates in `savings`. The
    /// peer list may change and `seal` may arrive at any time. Returns `Ok` once every block is held and the digest
    /// list reproduces the seal. Fails only for local reasons (disk, cancellation), and keeps the verified blocks.
    pub(crate) async fn replicate(
        &self,
        copy: Arc<LocalCopy>,
        peers: watch::Receiver<Vec<PeerAddress>>,
        seal: watch::Receiver<Option<Seal>>,
        (counters, savings): (Arc<TransferCounters>, Arc<Savings>),
        bad_sources: BadSources,
        cancel: CancellationToken,
    ) -> Result<(), TaskFailure> {
        fetch::Fetch::new(self.inner.clone(), copy, counters, savings, bad_sources)
            .run(peers, seal, cancel)
            .await
    }
}
