//! Derives the node's limits from its memory budget, cores and descriptors.
//!
//! Every share assumes blocks of the largest size. The budget is a ceiling: buffers are allocated when needed. It
//! does not cover the page cache, socket buffers or registered RDMA memory.

use mooncake_proto::manifest::BLOCK_SIZE_RANGE;
use mooncake_runtime::units;
use std::{fs, path::Path, str::FromStr};

const BLOCK_BYTES: u64 = *BLOCK_SIZE_RANGE.end() as u64;
const MIN_BYTES: u64 = 128 << 20;
const MAX_BYTES: u64 = 1 << 40;
/// For code and stacks. A sixteenth of the budget is added for digest lists.
const RESERVED_BYTES: u64 = 38 << 20;
/// One block, and the HTTP and TLS buffers.
const CONNECTION_BYTES: u64 = BLOCK_BYTES + (1 << 20);
/// Source connections that use the shared buffers and need none of their own.
const POOLED_CONNECTIONS: usize = 6;
/// Shared source buffers per unit of [`Limits::source_scale`].
pub(crate) const SOURCE_BUFFERS: usize = 16;
/// The least memory that compression works with: a block to encode, one to decode, and a small cache.
pub(crate) const MIN_CODING_BYTES: u64 = 2 * BLOCK_BYTES + (2 << 20);
/// Two of the largest blocks, or a transfer could not overlap receiving and writing.
pub(crate) const MIN_WINDOW_BYTES: u64 = 2 * BLOCK_BYTES;
/// Each upload may take a thread.
pub(crate) const MAX_UPLOADS: usize = 256;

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
        // 4 GiB gives one peer a window of 400 Gbit/s over about 15 ms.
        let max = (cores as u64 * MIN_BYTES).clamp(4 << 30, MAX_BYTES);
        Self((memory_bytes(root, "MemTotal:").unwrap_or(0) / 4).clamp(MIN_BYTES, max))
    }

    /// The whole budget.
    pub fn bytes(self) -> u64 {
        self.0
    }
}

/// How much of each shared resource a node may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Limits {
    pub(crate) cores: usize,
    /// Multiplies the shared source buffers, and the threads that read and hash them.
    pub(crate) source_scale: usize,
    pub(crate) source_connections: usize,
    /// For encoding, decoding and the cache of compressed blocks.
    pub(crate) coding_bytes: u64,
    /// Requested from peers and not yet written.
    pub(crate) window_bytes: u64,
    /// Written and not yet journaled.
    pub(crate) unjournaled_bytes: u64,
    /// Concurrent block writes. One model may use half of them.
    pub(crate) writers: usize,
    /// Concurrent uploads, not counting those on lanes.
    pub(crate) upload_slots: usize,
    /// Additional TCP connections that the node opens. Each needs a part of the window.
    pub(crate) lanes: usize,
    /// Those that it accepts, which cost only a descriptor.
    pub(crate) accepted_lanes: usize,
    /// Data files that the store keeps open between uses.
    pub(crate) open_files: usize,
}

impl Limits {
    /// For this process.
    pub(crate) fn detect(budget: MemoryBudget) -> Self {
        let descriptors = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
        Self::derive(budget, cores(), descriptors.unwrap_or(u64::MAX))
    }

    fn derive(MemoryBudget(budget): MemoryBudget, cores: usize, descriptors: u64) -> Self {
        let source_scale = (cores / 4).min((budget >> 29) as usize).max(1);
        let source_buffers = (source_scale * SOURCE_BUFFERS) as u64 * BLOCK_BYTES;
        let transfer_bytes = budget - budget / 16 - RESERVED_BYTES - source_buffers;
        let coding_bytes = (transfer_bytes / 8).max(MIN_CODING_BYTES);
        let window_bytes = ((transfer_bytes - coding_bytes) / 2).max(MIN_WINDOW_BYTES);
        let connection_bytes = transfer_bytes - coding_bytes - window_bytes;
        Self {
            cores,
            source_scale,
            source_connections: POOLED_CONNECTIONS + (connection_bytes / CONNECTION_BYTES) as usize,
            coding_bytes,
            window_bytes,
            // A crash loses this much, so it grows only with the rate that the cores can reach.
            unjournaled_bytes: window_bytes.clamp(64 << 20, (cores as u64 * (64 << 20)).max(512 << 20)),
            writers: writers(cores),
            upload_slots: (cores / 2).clamp(16, MAX_UPLOADS),
            lanes: (window_bytes / BLOCK_BYTES).min(descriptors / 8).max(28) as usize,
            accepted_lanes: (descriptors / 4).clamp(64, 1 << 16) as usize,
            open_files: (descriptors / 4).clamp(8, 256) as usize,
        }
    }
}

/// A writer mostly waits for the disk, so even a small node needs a deep queue.
pub(crate) fn writers(cores: usize) -> usize {
    (4 * cores).max(32)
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
    fn the_default_follows_the_lowest_limit() {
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
    fn limits_grow_with_the_server() {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir(root.path().join("proc")).unwrap();
        fs::write(root.path().join("proc/meminfo"), "MemTotal: 2147483648 kB\n").unwrap();
        let [medium, large] = [64, 192].map(|cores| {
            let limits = Limits::derive(MemoryBudget::detect_below(root.path(), cores), cores, 1 << 20);
            let counts = [
                limits.source_scale,
                limits.writers,
                limits.upload_slots,
                limits.lanes,
            ];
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
    fn the_shares_fit_every_accepted_budget() {
        for text in ["128MiB", "200MB", "1GiB", "4GiB", "1TiB"] {
            let budget: MemoryBudget = text.parse().unwrap();
            for cores in [1, 8, 256] {
                let limits = Limits::derive(budget, cores, 1024);
                let buffers =
                    limits.source_scale * SOURCE_BUFFERS + limits.source_connections - POOLED_CONNECTIONS;
                let shares = limits.window_bytes + limits.coding_bytes + buffers as u64 * BLOCK_BYTES;
                assert!(limits.window_bytes >= MIN_WINDOW_BYTES, "{text}");
                assert!(RESERVED_BYTES + shares <= budget.0, "{text}");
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
