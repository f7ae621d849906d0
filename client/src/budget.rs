//! Divides the node's memory budget among buffers, windows and source connections.
//!
//! Every share assumes blocks of the largest size. The budget is a ceiling: buffers are allocated when needed. It
//! does not cover the page cache, socket buffers or registered RDMA memory.

use crate::source::limits::MAX_BUFFERS;
use mooncake_program::units;
use mooncake_proto::manifest::BLOCK_SIZE_RANGE;
use std::{fs, path::Path, str::FromStr};

const BLOCK_BYTES: u64 = *BLOCK_SIZE_RANGE.end() as u64;
const MIN_BYTES: u64 = 128 << 20;
const MAX_BYTES: u64 = 1 << 40;
/// Gives one peer a window of 400 Gbit/s over about 15 ms.
const MAX_DEFAULT_BYTES: u64 = 4 << 30;
/// For code, stacks and the preallocated small buffers. A sixteenth of the budget is added for digest lists.
const RESERVED_BYTES: u64 = 38 << 20;
/// One block, and the HTTP and TLS buffers.
const CONNECTION_BYTES: u64 = BLOCK_BYTES + (1 << 20);
/// Source connections that use the shared buffers and need none of their own.
const POOLED_CONNECTIONS: usize = 6;
/// Upper bound of [`MemoryBudget::source_scale`].
pub(crate) const MAX_SOURCE_SCALE: usize = 8;

/// The cores that this process may use.
pub fn cores() -> usize {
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
    /// A quarter of the RAM or of the cgroup limit, whichever is lower, within 128 MiB to 4 GiB.
    pub fn detect() -> Self {
        Self::detect_below(Path::new("/"))
    }

    fn detect_below(root: &Path) -> Self {
        let available = cgroup_limits(root).into_iter().chain(ram_bytes(root)).min();
        Self((available.unwrap_or(0) / 4).clamp(MIN_BYTES, MAX_DEFAULT_BYTES))
    }

    /// The whole budget.
    pub fn bytes(self) -> u64 {
        self.0
    }

    /// Multiplier for the shared source buffers and the threads that read, hash and write them.
    pub(crate) fn source_scale(self, cores: usize) -> usize {
        (cores / 4)
            .min((self.0 >> 29) as usize)
            .clamp(1, MAX_SOURCE_SCALE)
    }

    /// What the three shares below divide among them.
    fn transfer_bytes(self, cores: usize) -> u64 {
        let shared_buffers = (self.source_scale(cores) * MAX_BUFFERS) as u64 * BLOCK_BYTES;
        self.0 - self.0 / 16 - RESERVED_BYTES - shared_buffers
    }

    /// For encoding, decoding and the cache of compressed blocks.
    pub(crate) fn coding_bytes(self, cores: usize) -> u64 {
        (self.transfer_bytes(cores) / 8).max(crate::swarm::coding::MIN_BYTES as u64)
    }

    /// Bytes requested from peers and not yet written.
    pub(crate) fn window_bytes(self, cores: usize) -> u64 {
        ((self.transfer_bytes(cores) - self.coding_bytes(cores)) / 2).max(2 * BLOCK_BYTES)
    }

    pub(crate) fn source_connections(self, cores: usize) -> usize {
        let bytes = self.transfer_bytes(cores) - self.coding_bytes(cores) - self.window_bytes(cores);
        POOLED_CONNECTIONS + (bytes / CONNECTION_BYTES) as usize
    }
}

fn ram_bytes(root: &Path) -> Option<u64> {
    let text = fs::read_to_string(root.join("proc/meminfo")).ok()?;
    let line = text.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    line.split_whitespace()
        .next()?
        .parse::<u64>()
        .ok()?
        .checked_mul(1024)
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
                MemoryBudget::detect_below(root.path()).0 >> 20,
                expected_mib,
                "{path}"
            );
        }
    }

    #[test]
    fn the_shares_fit_every_accepted_budget() {
        for text in ["128MiB", "200MB", "1GiB", "4GiB", "1TiB"] {
            let budget: MemoryBudget = text.parse().unwrap();
            for cores in [1, 8, 256] {
                let window = budget.window_bytes(cores);
                let buffers = budget.source_scale(cores) * MAX_BUFFERS + budget.source_connections(cores)
                    - POOLED_CONNECTIONS;
                assert!(window >= 2 * BLOCK_BYTES, "{text}");
                assert!(
                    RESERVED_BYTES + window + budget.coding_bytes(cores) + buffers as u64 * BLOCK_BYTES
                        <= budget.0,
                    "{text}"
                );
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
