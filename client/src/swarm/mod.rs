//! The swarm: nodes pull verified blocks from each other while they and their peers still receive.
//!
//! - [`Swarm::serve`] answers on the data port: whatever this node verified, of artifacts in staging and of
//!   published ones, goes to whoever asks, block by block, from the first one on.
//! - [`Swarm::fetch`] brings one artifact to this node from any peers that have it.
//!
//! [`chooser`] (what to ask of whom), [`words`] (which digest to expect), [`sent`] (one copy before a second),
//! [`slots`] (who sends next) and [`bits`] are pure, and [`simulation`] drives them with thousands of nodes; `link` is the puller's end of a connection, `serve` the server's, `fetch` the loop
//! that joins them. `coding` compresses blocks on the wire.
//!
//! # Guaranteed
//! - Nothing is recorded whose bytes did not match the digest that their sender had announced for them; a
//!   sender of other bytes is reported and left. The fault may have been the wire's, so it may come back after a penalty that quadruples:
//!   a seed or one that sent good bytes too, whenever that is over; any other, if it is needed. Wrong bytes that came by RDMA
//!   bring no penalty: the peer is asked again over TCP.
//! - [`Swarm::fetch`] returns `Ok` only when every block is held and the node's own digest list reproduces the
//!   seal. A peer that lied before the seal was known costs work: the right list is fetched from a peer, proven
//!   against the root, and what differs is forgotten and fetched again.
//! - When a fetch has returned, nothing of it touches the artifact any more.
//! - The masters are not needed: with peers and seal known, or with the seal to come, a transfer goes on.
//! - Memory: blocks that are requested and not yet written stay within the node's window, over all fetches.
//! - A slow disk delays requests for blocks, but never the reading of a connection.
//! - No block is asked of a node that is not the one that was named (the hello proves it, as far as the
//!   cluster secret goes), and never of oneself.
//!
//! # Not guaranteed
//! - An end: while no peer is reachable, or no peer has a block, a fetch waits (and says so in the log, every
//!   [`fetch::REPORT_EVERY`]); the master decides when that is a failure.
//! - Secrecy.

/// A fixed set of bits, one per block.
pub mod bits {
    pub use crate::bits::{Bits, ones};
}
pub mod chooser;
pub(crate) mod coding;
pub mod fetch;
mod link;
mod repair;
pub mod sent;
mod serve;
pub mod simulation;
pub mod slots;
#[cfg(test)]
mod tests;
pub mod words;

pub use crate::transport::PeerAddress;
pub use coding::Compression;
pub use fetch::{BadSource, BadSources};
pub use link::Received;
pub use serve::ServeStats;

use crate::{
    budget::Limits,
    rate::{Limit, Rate},
    resources::Resources,
    store::{Artifact, Store},
    task::{DRAIN_TIMEOUT, TaskFailure, TransferCounters},
    transport::{
        FEATURE_BLOCKS_ONLY, FEATURE_MANY_LANES,
        buffer::{BufferPool, MIN_RECEIVED},
        rdma::{self, Fabric},
        tcp::{self, Tcp},
    },
};
use coding::{Coding, Savings};
use link::Links;
use mooncake_proto::{
    hello::HelloConfig,
    manifest::{BLOCK_SIZE_RANGE, Seal},
};
use serve::Server;
use std::{sync::Arc, time::Duration};
use tokio::{
    net::TcpListener,
    sync::{Semaphore, watch},
};
use tokio_util::sync::CancellationToken;

/// The most that [`SwarmConfig::max_writers`] is by default, however many cores there are.
pub const MAX_WRITERS: usize = 32;
/// Digest lists being hashed or applied at once, over all fetches.
const MAX_PROOFS: usize = 4;

/// How the swarm of a node behaves.
#[derive(Clone, Debug)]
pub struct SwarmConfig {
    /// Concurrent uploads. Each may take a thread.
    pub max_uploads: usize,
    /// Most bytes requested or received and not yet written, over all fetches.
    pub buffer_bytes: usize,
    /// Received blocks may wait for the disk up to half this many per fetch.
    pub max_writers: usize,
    /// Has no effect: `buffer_bytes` bounds the received blocks.
    pub max_received: usize,
    /// This node's rack, if racks are known (`rack` of its labels).
    pub rack: Option<String>,
    /// First penalty of a peer that sent bad bytes; quadruples each time.
    pub penalty: Duration,
    /// How long a peer that was asked for its digest list may send no part of it before another is asked.
    pub list_timeout: Duration,
    /// See [`DRAIN_TIMEOUT`].
    pub drain_timeout: Duration,
    /// Most bytes per second to peers. Under a small one fewer blocks are sent at a time: whoever has a slot waits for
    /// about a second then, others are told `busy` and ask elsewhere.
    pub upload: Option<Limit>,
    /// Of what comes from peers, and whatever else shares it.
    pub download: Arc<Rate>,
    /// Breaks the rule that everything is verified, to see that the tests notice.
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
            // While one block is written by each writer, the next one arrives for it.
            max_received: (2 * max_writers).max(MIN_RECEIVED),
            rack: None,
            penalty: Duration::from_secs(30),
            // A slow peer sends at most one block before it answers.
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
    /// The most upload slots. Under a small upload limit, each must still send a block in about a second.
    fn max_slots(&self) -> usize {
        let largest = u64::from(*BLOCK_SIZE_RANGE.end());
        let within = self.upload.map_or(u64::MAX, |limit| limit.0 / largest);
        self.max_uploads
            .min(usize::try_from(within).unwrap_or(usize::MAX))
            .max(1)
    }

    /// Most blocking calls under way at once.
    pub fn blocking_calls(&self) -> usize {
        self.max_uploads.max(1)
            + self.max_writers.max(1)
            + MAX_PROOFS
            + serve::MAX_SEALS
            + serve::MAX_EARLY_ENCODINGS
            + tcp::MAX_LOOKUPS
            + rdma::MAX_KERNEL_CALLS
    }

    /// The configuration within a node's limits. `max_uploads` is the operator's, if there is one.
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
    /// Overrides [`SwarmConfig::rack`].
    assigned_rack: parking_lot::Mutex<Option<String>>,
    links: Arc<Links>,
    server: Arc<Server>,
    coding: Arc<Coding>,
    /// Roots and lists being computed and applied: each hashes up to 32 MiB, or waits for the disk.
    proofs: Arc<Semaphore>,
}

impl Inner {
    /// A peer counts as near unless both racks are known and differ.
    fn is_near(&self, rack: Option<&String>) -> bool {
        let assigned = self.assigned_rack.lock();
        let racks = assigned.as_ref().or(self.config.rack.as_ref()).zip(rack);
        racks.is_none_or(|(own, other)| own == other)
    }
}

/// A handle, cheap to clone. One per node.
#[derive(Clone)]
pub struct Swarm {
    inner: Arc<Inner>,
}

impl Swarm {
    /// Serves from `store`. With `rdma`, blocks use it with peers that can, and `hello` must show that feature.
    pub(crate) fn start(
        store: Store,
        hello: Arc<HelloConfig>,
        config: SwarmConfig,
        rdma: Option<Arc<Fabric>>,
        compression: Compression,
        resources: Arc<Resources>,
    ) -> Self {
        let limits = resources.limits;
        let hello = Arc::new(HelloConfig {
            features: hello.features | FEATURE_MANY_LANES,
            ..HelloConfig::clone(&hello)
        });
        let coding = Arc::new(Coding::new(
            compression,
            store.clone(),
            limits.coding_bytes as usize,
        ));
        let transport = Arc::new(Tcp::with_rdma(hello.clone(), rdma.clone()));
        let lanes = Arc::new(transport.blocks_only());
        let buffers = Arc::new(BufferPool::from(resources.buffers.clone()));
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
                hello,
                config,
                assigned_rack: Default::default(),
            }),
        }
    }

    /// Follows the node's label `rack`, which callers can change. Never returns.
    pub(crate) async fn follow_rack(self, policy: crate::policy::Policy) {
        let mut updates = policy.subscribe();
        loop {
            let rack = updates
                .borrow_and_update()
                .as_ref()
                .map(|policy| policy.rack.clone());
            *self.inner.assigned_rack.lock() = rack.filter(|rack| !rack.is_empty());
            // `policy` keeps the channel open.
            let _ = updates.changed().await;
        }
    }

    /// Serves data connections on `listener` until `cancel`.
    pub async fn serve(&self, listener: TcpListener, cancel: CancellationToken) {
        self.inner.server.clone().run(listener, cancel).await;
    }

    /// What the serving side did so far.
    pub fn stats(&self) -> &ServeStats {
        &self.inner.server.stats
    }

    /// What came from peers so far, whatever became of it.
    pub fn received(&self) -> &Received {
        self.inner.links.received()
    }

    pub(crate) fn coding(&self) -> &Coding {
        &self.inner.coding
    }

    /// Fetches what `artifact` misses from `peers`, whose list may change at any time, and proves it by
    /// `seal`, which may come at any time: returns `Ok` once every block is held and the digest list
    /// reproduces the seal. Fails only for local reasons (disk, cancellation). What was verified stays.
    /// It accepts deltas against the candidates in `savings`.
    pub(crate) async fn replicate(
        &self,
        artifact: Arc<Artifact>,
        peers: watch::Receiver<Vec<PeerAddress>>,
        seal: watch::Receiver<Option<Seal>>,
        (counters, savings): (Arc<TransferCounters>, Arc<Savings>),
        bad_sources: BadSources,
        cancel: CancellationToken,
    ) -> Result<(), TaskFailure> {
        fetch::Fetch::new(self.inner.clone(), artifact, counters, savings, bad_sources)
            .run(peers, seal, cancel)
            .await
    }
}
