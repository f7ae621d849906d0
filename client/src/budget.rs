//! Derives the node's limits from its memory budget, cores and descriptors.
//!
//! Each share of the budget is sized for blocks of the largest size. The budget is a ceiling: buffers are allocated
//! when needed. It does not cover the page cache, socket buffers or registered RDMA memory.

use mooncake_proto::manifest::BLOCK_SIZE_RANGE;
use mooncake_runtime::units;
use std::{fs, path::Path, str::FromStr};

const BLOCK_BYTES: u64 = *BLOCK_SIZE_RANGE.end() as u64;
const MIN_BYTES: u64 = 128 << 20;
const MAX_BYTES: u64 = 1 << 40;
/// The memory reserved for code and stacks. A further sixteenth of the budget is reserved for digest lists.
const RESERVED_BYTES: u64 = 38 << 20;
/// The memory of one source connection: one block, and the HTTP and TLS buffers.
const CONNECTION_BYTES: u64 = BLOCK_BYTES + (1 << 20);
/// The number of source connections that use the shared buffers and need none of their own.
const POOLED_CONNECTIONS: usize = 6;
/// Shared source buffers per unit of [`Limits::scale`].
pub(crate) const SOURCE_BUFFERS: usize = 16;
/// The minimum of [`Limits::source_files`]. Small files need concurrency, because each costs a round trip.
pub(crate) const SOURCE_FILES: usize = 8;
/// The minimum memory for compression: a block to encode, one to decode, and a small cache.
pub(crate) const MIN_CODING_BYTES: u64 = 2 * BLOCK_BYTES + (2 << 20);
/// The minimum request window: two blocks of the largest size, so that a transfer can overlap receiving and writing.
pub(crate) const MIN_WINDOW_BYTES: u64 = 2 * BLOCK_BYTES;
/// The upper limit of `--max-uploads`. Each upload may take a thread.
pub(crate) const MAX_UPLOADS: usize = 256;

/// Up to this [`Limits::scale`], a node allows no more concurrent pushed blocks, source comparisons and object reads
/// than the smallest node, so they need no extra memory.
const SMALL_SCALE: usize = 8;
/// The memory that each unit of [`Limits::scale`] above [`SMALL_SCALE`] takes from the budget. It covers two pushed
/// blocks with their decoders, one block each for a comparison and an object read, and the buffers of the disk workers
/// and the hub endpoint.
const SCALE_BYTES: u64 = 40 << 20;
/// The compression memory that keeps one core busy: the blocks and coders of both directions, as many blocks again that
/// wait to be sent, and the cache.
const CODEC_CORE_BYTES: u64 = 44 << 20;
/// Each unit of [`Limits::scale`] needs this many cores, and this much of the budget.
const CORES_PER_SCALE: usize = 4;
const BUDGET_PER_SCALE: u64 = 512 << 20;

/// The cores that this process may use.
pub(crate) fn cores() -> usize {
    std::thread::available_parallelism().map_or(2, |n| n.get())
}

/// The value of `--memory-budget`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryBudget(u64);

impl FromStr for MemoryBudget {
    type Err = String;
    fn from_str(text: &str) -> Result<Self, String> {
        match units::positive_size(text)? {
            bytes @ MIN_BYTES..=MAX_BYTES => Ok(Self(bytes)),
            bytes => Err(format!("{bytes} bytes is out of range. Use 128MiB to 1TiB")),
        }
    }
}

impl MemoryBudget {
    /// A quarter of the RAM or of the cgroup limit, whichever is lower. At least 128 MiB, and at most 4 GiB or 128 MiB
    /// per core, whichever is more.
    pub fn detect() -> Self {
        Self::detect_below(Path::new("/"), cores())
    }

    fn detect_below(root: &Path, cores: usize) -> Self {
        // With 4 GiB, one peer's request window sustains 400 Gbit/s at a latency of about 15 ms.
        let max = (cores as u64 * MIN_BYTES).clamp(4 << 30, MAX_BYTES);
        Self((memory_bytes(root, "MemTotal:").unwrap_or(0) / 4).clamp(MIN_BYTES, max))
    }

    /// The budget in bytes.
    pub fn bytes(self) -> u64 {
        self.0
    }
}

/// How much of each shared resource a node may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Limits {
    pub(crate) cores: usize,
    /// The number of parallel streams that a transfer aims for. It multiplies the shared source buffers and the threads
    /// that read and hash them.
    pub(crate) scale: usize,
    pub(crate) source_connections: usize,
    /// The number of a model's files that are read from the source concurrently, unless more are needed to keep its
    /// connections busy.
    pub(crate) source_files: usize,
    /// The memory for encoding, decoding and the cache of compressed blocks.
    pub(crate) coding_bytes: u64,
    /// The limit on bytes that are requested from peers and not yet written.
    pub(crate) window_bytes: u64,
    /// The limit on bytes that are written and not yet journaled.
    pub(crate) unjournaled_bytes: u64,
    /// Concurrent block writes. One model may use half of them.
    pub(crate) writers: usize,
    /// The limit on concurrent uploads, not counting those on lanes (additional connections).
    pub(crate) upload_slots: usize,
    /// The limit on lanes: additional TCP connections that the node opens to peers. Each needs a part of the request
    /// window.
    pub(crate) lanes: usize,
    /// The limit on lanes that the node accepts from peers. Each costs only a file descriptor.
    pub(crate) accepted_lanes: usize,
    /// The number of data files that the store keeps open between uses.
    pub(crate) open_files: usize,
}

impl Limits {
    /// Derives the limits for this process from its cores and its limit on open files.
    pub(crate) fn detect(budget: MemoryBudget) -> Self {
        let descriptors = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
        Self::derive(budget, cores(), descriptors.unwrap_or(u64::MAX))
    }

    fn derive(MemoryBudget(budget): MemoryBudget, cores: usize, descriptors: u64) -> Self {
        let scale = (cores / CORES_PER_SCALE)
            .min((budget / BUDGET_PER_SCALE) as usize)
            .max(1);
        let source_buffers = (scale * SOURCE_BUFFERS) as u64 * BLOCK_BYTES;
        let scale_bytes = scale.saturating_sub(SMALL_SCALE) as u64 * SCALE_BYTES;
        let transfer_bytes = budget - budget / 16 - RESERVED_BYTES - source_buffers - scale_bytes;
        let coding_bytes = (transfer_bytes / 8).max(MIN_CODING_BYTES);
        let window_bytes = ((transfer_bytes - coding_bytes) / 2).max(MIN_WINDOW_BYTES);
        let connection_bytes = transfer_bytes - coding_bytes - window_bytes;
        Self {
            cores,
            scale,
            source_connections: POOLED_CONNECTIONS + (connection_bytes / CONNECTION_BYTES) as usize,
            source_files: (2 * scale).min((descriptors / 16) as usize).max(SOURCE_FILES),
            coding_bytes,
            window_bytes,
            // A crash loses up to this many bytes, so the limit grows only with the rate that the cores can reach.
            unjournaled_bytes: window_bytes.clamp(64 << 20, (cores as u64 * (64 << 20)).max(512 << 20)),
            // A writer mostly waits for the disk, so even a small node needs a deep queue.
            writers: (4 * cores).max(32),
            upload_slots: (cores / 2).clamp(16, MAX_UPLOADS),
            lanes: (window_bytes / BLOCK_BYTES).min(descriptors / 8).max(28) as usize,
            accepted_lanes: (descriptors / 4).clamp(64, 1 << 16) as usize,
            open_files: (descriptors / 4).clamp(8, 256) as usize,
        }
    }

    /// The memory budget that would be needed to use all cores, or `None` if the current budget is enough.
    pub(crate) fn budget_for_cores(&self) -> Option<u64> {
        let scale = self.cores / CORES_PER_SCALE;
        (scale > self.scale).then_some(scale as u64 * BUDGET_PER_SCALE)
    }

    /// Threads that verify or copy blocks of local copies: two per core, so that one hashes while the other waits for the disk.
    pub(crate) fn disk_workers(&self) -> usize {
        (2 * self.cores).clamp(4, 16).max(2 * self.scale)
    }

    /// Concurrent steps of copying from other local models, over all transfers.
    pub(crate) fn local_copies(&self) -> usize {
        self.disk_workers().max(16)
    }

    /// The limit on concurrent steps of rehashing blocks from before a restart. Transfers queue for each step, so that
    /// all show progress.
    pub(crate) fn rehashes(&self) -> usize {
        self.scale.max(4)
    }

    /// Files whose SHA-256 is computed concurrently during downloads.
    pub(crate) fn hashers(&self) -> usize {
        4 * self.scale
    }

    /// Files that are hashed concurrently to check a signature.
    pub(crate) fn signature_readers(&self) -> usize {
        self.cores.clamp(2, 16).max(self.scale)
    }

    /// The limit on concurrent filesystem calls for listing local sources. Each occupies a thread.
    pub(crate) fn local_listings(&self) -> usize {
        self.scale.max(4)
    }

    /// The number of concurrent requests that one push should make. The node handles twice as many in total, each of
    /// which holds one block.
    pub(crate) fn push_requests(&self) -> usize {
        self.scale.max(8)
    }

    /// Objects that the HTTP port serves concurrently. Each may hold one block.
    pub(crate) fn object_reads(&self) -> usize {
        self.scale.max(16)
    }

    /// Threads that serve the hub endpoint's requests.
    pub(crate) fn hub_threads(&self) -> usize {
        (2 * self.scale).max(16)
    }

    /// The number of cores that compression may use: a quarter of them if the budget has the memory for that, but at
    /// least eight, or all if there are fewer.
    pub(crate) fn codec_cores(&self) -> usize {
        let fed = (self.coding_bytes / CODEC_CORE_BYTES) as usize;
        (self.cores / 4).min(fed).max(self.cores.min(8))
    }

    /// The limit on threads that encode queued blocks before they get an upload slot.
    pub(crate) fn early_encodings(&self) -> usize {
        self.codec_cores().max(8)
    }
}

/// Memory that the page cache can grow into. `None` if the system does not say.
pub(crate) fn available_memory() -> Option<u64> {
    memory_bytes(Path::new("/"), "MemAvailable:")
}

/// A field of `/proc/meminfo`, or the cgroup limit if that is lower.
fn memory_bytes(root: &Path, field: &str) -> Option<u64> {
    let text = fs::read_to_string(root.join("proc/meminfo")).unwrap_or_default();
    let kib = |line: &str| {
        line.strip_prefix(field)?
            .split_whitespace()
            .next()?
            .parse::<u64>()
            .ok()
    };
    let bytes = text.lines().find_map(kib).and_then(|kib| kib.checked_mul(1024));
    cgroup_limits(root).into_iter().chain(bytes).min()
}

/// The limits of this process's cgroup and its ancestors, in cgroup v1 and v2.
fn cgroup_limits(root: &Path) -> Vec<u64> {
    let groups = fs::read_to_string(root.join("proc/self/cgroup")).unwrap_or_default();
    let mut limits = Vec::new();
    for (controllers, group) in groups
        .lines()
        .filter_map(|line| line.split_once(':')?.1.split_once(":/"))
    {
        let files: &[&str] = match controllers {
            "" => &["memory.max", "memory.high"],
            _ => &["memory.limit_in_bytes"],
        };
        for ancestor in Path::new(group).ancestors() {
            let dir = root.join("sys/fs/cgroup").join(controllers).join(ancestor);
            let read = |file| {
                fs::read_to_string(dir.join(file))
                    .ok()?
                    .trim()
                    .parse::<u64>()
                    .ok()
            };
            limits.extend(files.iter().filter_map(read));
        }
    }
    limits
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_budget_follows_the_lowest_memory_limit() {
        let root = tempfile::tempdir().unwrap();
        for (path, text, expected_mib) in [
            ("proc/self/cgroup", "4:memory:/docker/x\n0::/pod/node\n", 128),
            ("proc/meminfo", "MemTotal:  1073741824 kB\n", 4096),
            ("proc/meminfo", "MemTotal:  8388608 kB\n", 2048),
            ("sys/fs/cgroup/pod/node/memory.max", "max\n", 2048),
            ("sys/fs/cgroup/pod/memory.max", "4294967296\n", 1024),
            ("sys/fs/cgroup/memory/memory.limit_in_bytes", "1073741824\n", 256),
            ("sys/fs/cgroup/pod/node/memory.high", "4096\n", 128),
        ] {
            let file = root.path().join(path);
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, text).unwrap();
            assert_eq!(
                MemoryBudget::detect_below(root.path(), 8).0 >> 20,
                expected_mib,
                "{path}"
            );
        }
    }

    #[test]
    fn derived_resource_limits_grow_with_the_core_count() {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir(root.path().join("proc")).unwrap();
        fs::write(root.path().join("proc/meminfo"), "MemTotal: 2147483648 kB\n").unwrap();
        let [medium, large] = [64, 192].map(|cores| {
            let limits = Limits::derive(MemoryBudget::detect_below(root.path(), cores), cores, 1 << 20);
            let counts = [limits.scale, limits.writers, limits.upload_slots, limits.lanes];
            [
                &counts.map(|count| count as u64)[..],
                &[limits.window_bytes, limits.unjournaled_bytes],
            ]
            .concat()
        });
        assert!(
            medium
                .iter()
                .zip(&large)
                .all(|(medium, large)| *large > 2 * medium),
            "{medium:?} {large:?}"
        );
    }

    #[test]
    fn concurrency_grows_with_the_cores_as_far_as_the_budget_allows() {
        let counts = |cores, budget: &str| {
            let limits = Limits::derive(budget.parse().unwrap(), cores, 1 << 20);
            let streams = [
                limits.source_files,
                limits.disk_workers(),
                limits.push_requests(),
                limits.hub_threads(),
                limits.codec_cores(),
            ];
            (streams, limits.budget_for_cores())
        };
        assert_eq!(counts(2, "4GiB"), ([8, 4, 8, 16, 2], None));
        assert_eq!(counts(128, "512MiB"), ([8, 16, 8, 16, 8], Some(16 << 30)));
        assert_eq!(counts(128, "16GiB"), ([64, 64, 32, 64, 32], None));
    }

    #[test]
    fn derived_limits_fit_within_every_accepted_budget() {
        for text in ["128MiB", "200MB", "1GiB", "4GiB", "1TiB"] {
            let budget: MemoryBudget = text.parse().unwrap();
            for cores in [1, 8, 256] {
                let limits = Limits::derive(budget, cores, 1024);
                let buffers = limits.scale * SOURCE_BUFFERS + limits.source_connections - POOLED_CONNECTIONS;
                let shares = limits.window_bytes + limits.coding_bytes + buffers as u64 * BLOCK_BYTES;
                assert!(limits.window_bytes >= MIN_WINDOW_BYTES, "{text}");
                let scale_bytes = limits.scale.saturating_sub(SMALL_SCALE) as u64 * SCALE_BYTES;
                assert!(RESERVED_BYTES + shares + scale_bytes <= budget.0, "{text}");
                assert!(limits.lanes + limits.accepted_lanes < 1024 / 2, "{text}");
            }
        }
        for text in ["512", "127MiB", "2TiB"] {
            assert!(
                text.parse::<MemoryBudget>()
                    .unwrap_err()
                    .contains("128MiB to 1TiB")
            );
        }
    }
}
