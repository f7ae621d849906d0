//! Plans the rounds of a broadcast benchmark before anything starts.

use anyhow::{Result, ensure};
use std::{path::Path, time::Duration};

/// The maximum number of target nodes in one testbed. The seed and a node that joins late are not counted.
const MAX_FOLLOWERS: usize = 100;
/// The minimum model size. Below it, the measurement would mostly show the time to start a transfer.
const LEAST_SIZE_BYTES: u64 = 1 << 20;
/// Extra space in the tmpfs, for journals, staging directories and file system overhead.
const MEMORY_SPARE_BYTES: u64 = 256 << 20;
/// If all targets together would need more than this share of the disk's write rate, their stores are kept in memory.
const DISK_SHARE: f64 = 0.7;
/// The share of the available memory that in-memory stores may use.
const MEMORY_SHARE: f64 = 0.8;

/// Another tool that is compared with Mooncake over the same links.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Peer {
    /// BitTorrent by aria2: every piece's SHA-1 is checked.
    Aria2,
    /// One nginx on the seed, from which every target fetches with curl. Nothing is verified.
    Nginx,
    /// A chain of socat and tee. It neither verifies nor recovers, so no other chain can be faster.
    Socat,
    /// One rsync daemon; every node, the seed too, copies the directory and syncs it.
    Rsync,
    /// A zstd patch or compressed file, sent through a socat chain.
    Zstd,
}

impl Peer {
    /// The tools that are compared by default for a single file.
    pub const ALL: [Self; 3] = [Self::Aria2, Self::Nginx, Self::Socat];

    /// The name shown in the report.
    pub fn name(self) -> &'static str {
        match self {
            Self::Aria2 => "aria2",
            Self::Nginx => "nginx+curl",
            Self::Socat => "socat chain",
            Self::Rsync => "rsync+sync",
            Self::Zstd => "zstd+socat",
        }
    }

    /// The required programs, each with its Debian package.
    pub fn needs(self) -> &'static [(&'static str, &'static str)] {
        match self {
            Self::Aria2 => &[("aria2c", "aria2")],
            Self::Nginx => &[("nginx", "nginx-light"), ("curl", "curl")],
            Self::Socat => &[("socat", "socat"), ("tee", "coreutils")],
            Self::Rsync => &[("rsync", "rsync"), ("sync", "coreutils")],
            Self::Zstd => &[("zstd", "zstd"), ("socat", "socat")],
        }
    }

    /// The value of `--peers` that selects this tool.
    pub fn flag(self) -> &'static str {
        match self {
            Self::Aria2 => "aria2",
            Self::Nginx => "nginx",
            Self::Socat => "socat",
            Self::Rsync => "rsync",
            Self::Zstd => "zstd",
        }
    }
}

/// Fails, with installation advice, if a program that the tools need is in none of the directories in `path`.
pub fn tools_are_there<'a>(peers: &[Peer], path: impl IntoIterator<Item = &'a Path> + Clone) -> Result<()> {
    for peer in peers {
        for (program, package) in peer.needs() {
            let found = path
                .clone()
                .into_iter()
                .any(|directory| directory.join(program).is_file());
            let others: Vec<_> = peers.iter().filter(|p| *p != peer).map(|p| p.flag()).collect();
            let others = if others.is_empty() {
                "none".to_owned()
            } else {
                others.join(",")
            };
            ensure!(
                found,
                "{program}, which the peer {} needs, is not on the PATH: install Debian's {package} \
                 (scripts/setup.sh {package}), or measure without this peer (--peers {others})",
                peer.name()
            );
        }
    }
    Ok(())
}

/// The tool or variant that is measured.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Subject {
    /// Mooncake, without any disturbance.
    Mooncake,
    /// Mooncake, with a target that is killed or joins halfway through.
    Disturbed,
    /// Another tool.
    Peer(Peer),
}

impl Subject {
    /// The name shown in the report.
    pub fn name(self) -> &'static str {
        match self {
            Self::Mooncake => "mooncake",
            Self::Disturbed => "mooncake, disturbed",
            Self::Peer(peer) => peer.name(),
        }
    }
}

/// The targets that have slower links.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Slow {
    /// The number of slow targets, which are the last ones.
    pub followers: usize,
    /// The rate of their links, in both directions.
    pub link_bits_per_s: u64,
}

/// The parameters of a broadcast benchmark.
#[derive(Clone, Debug)]
pub struct Setup {
    /// The total size of the model.
    pub size_bytes: u64,
    /// The number of equally sized files in the model.
    pub files: u64,
    /// Real weights to send instead of random data. `size_bytes` and `files` then describe these weights.
    pub weights: Option<super::Work>,
    /// The nodes' `--compression`.
    pub compression: String,
    /// The number of nodes that each download a part of the source.
    pub seeds: u32,
    /// The source's limit applies to each node instead of to their sum.
    pub source_per_node: bool,
    /// Cap on each TCP flow between nodes.
    pub flow_bits_per_s: Option<u64>,
    /// The numbers of targets to measure, excluding the seed. Each gets a row in the report.
    pub followers: Vec<usize>,
    /// The manifest chunk sizes to measure. Mooncake gets a row in the report for each.
    pub chunks: Vec<u64>,
    /// The rate of every link, in both directions.
    pub link_bits_per_s: u64,
    /// The rate of the seed's link, if it differs.
    pub seed_link_bits_per_s: Option<u64>,
    /// The targets that have slower links.
    pub slow: Option<Slow>,
    /// If set, the source is an HTTP server on its own host, limited to this rate, instead of a directory on the seed.
    pub source_bits_per_s: Option<u64>,
    /// Whether to also measure a run in which a target is killed halfway through.
    pub kill: bool,
    /// Whether to also measure a run in which another target joins halfway through, with a second job.
    pub join: bool,
    /// The other tools to compare with.
    pub peers: Vec<Peer>,
    /// The number of runs of each measurement. Their medians are compared.
    pub runs: usize,
}

/// One testbed, and the tools that are measured on it, one after the other.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Round {
    /// The number of the run, starting at 1.
    pub run: usize,
    /// The number of targets, excluding the seed.
    pub followers: usize,
    /// The manifest's chunk size.
    pub chunk_bytes: u64,
    /// The tools to measure, in order.
    pub subjects: Vec<Subject>,
}

impl Setup {
    /// Fails if the parameters are invalid or cannot be combined.
    pub fn check(&self) -> Result<()> {
        ensure!(self.runs > 0, "--runs must be at least 1");
        ensure!(
            self.size_bytes >= LEAST_SIZE_BYTES,
            "--size must be at least {LEAST_SIZE_BYTES} bytes"
        );
        ensure!(!self.followers.is_empty(), "--followers needs a number");
        ensure!(!self.chunks.is_empty(), "--chunk needs a size");
        ensure!(
            (1..=self.size_bytes).contains(&self.files),
            "--files {}: give 1 to {}",
            self.files,
            self.size_bytes
        );
        ensure!(
            self.files == 1 || self.peers.iter().all(|peer| *peer == Peer::Rsync),
            "--files: only rsync carries several files. Use --peers rsync or --peers none"
        );
        ensure!(
            self.seeds == 1 || self.source_per_node,
            "--seeds needs --source-limit and --per-node"
        );
        ensure!(
            self.followers
                .iter()
                .all(|followers| (1..=followers + 1).contains(&(self.seeds as usize))),
            "--seeds {}: give 1 to the number of followers plus one",
            self.seeds
        );
        for &followers in &self.followers {
            ensure!(
                (1..=MAX_FOLLOWERS).contains(&followers),
                "--followers {followers}: 1 to {MAX_FOLLOWERS}"
            );
            if let Some(slow) = self.slow {
                ensure!(
                    slow.followers < followers,
                    "--slow {} of {followers} followers: one at least must have the usual link",
                    slow.followers
                );
            }
            ensure!(
                self.without_base() < followers,
                "--without-base: at least one of the {followers} followers must have the base"
            );
            ensure!(
                !self.kill || followers >= 2,
                "--kill needs at least 2 followers, so that one is left"
            );
        }
        ensure!(
            self.source_bits_per_s.is_none() || self.peers.is_empty(),
            "--source-limit: peers have no source beside their seed, measure with --peers none"
        );
        if let Some(limit) = self.source_bits_per_s {
            ensure!(
                limit <= self.link_bits_per_s,
                "--source-limit must be at most the --link"
            );
        }
        Ok(())
    }

    /// Names and sizes of the model's files.
    pub fn layout(&self) -> Vec<(String, u64)> {
        if let Some(work) = &self.weights {
            return work.layout.clone();
        }
        let size = |n| self.size_bytes / self.files + u64::from(n < self.size_bytes % self.files);
        (0..self.files)
            .map(|n| (format!("model-{n:05}.bin"), size(n)))
            .collect()
    }

    /// Returns the rounds in order. They are grouped by run, so that an interrupted benchmark has results of every
    /// kind.
    pub fn rounds(&self) -> Vec<Round> {
        let mut rounds = Vec::new();
        for run in 1..=self.runs {
            for &followers in &self.followers {
                for (i, &chunk_bytes) in self.chunks.iter().enumerate() {
                    let mut round = |subjects| {
                        rounds.push(Round {
                            run,
                            followers,
                            chunk_bytes,
                            subjects,
                        });
                    };
                    let mut subjects = vec![Subject::Mooncake];
                    // The other tools have no chunk size, so measure them only once.
                    if i == 0 {
                        subjects.extend(self.peers.iter().copied().map(Subject::Peer));
                    }
                    round(subjects);
                    if self.kill || self.join {
                        round(vec![Subject::Disturbed]);
                    }
                }
            }
        }
        rounds
    }

    /// The number of clients in a round's testbed: the seed, the targets, and the node that joins late, if any.
    pub fn clients(&self, followers: usize) -> usize {
        1 + followers + usize::from(self.join)
    }

    /// The client indexes of the targets that have the normal link rate and do not lack the base. The seed is client 0.
    pub fn usual(&self, followers: usize) -> std::ops::RangeInclusive<usize> {
        1..=followers - self.slow.map_or(0, |slow| slow.followers) - self.without_base()
    }

    /// The number of targets that lack the base version. They are the last ones.
    pub fn without_base(&self) -> usize {
        self.weights.as_ref().map_or(0, |work| work.without_base)
    }

    /// The directory of the weights that the nodes have beforehand.
    pub fn base(&self) -> Option<&Path> {
        self.weights.as_ref()?.base.as_deref()
    }

    /// Whether the stores should be in memory, because with all targets writing concurrently the disk would be the
    /// bottleneck instead of the network.
    pub fn wants_memory(&self, disk_bytes_per_s: f64) -> bool {
        let most = self.followers.iter().copied().max().unwrap_or_default();
        let needed = most as f64 * self.link_bits_per_s as f64 / 8.0;
        let speedup = self.weights.as_ref().map_or(1.0, |work| 1.0 / work.targets.0);
        needed * speedup > DISK_SHARE * disk_bytes_per_s
    }

    /// The size of the tmpfs for a round's testbed.
    pub fn memory_bytes(&self, followers: usize) -> u64 {
        // Each file can waste most of a page.
        let copies = self.clients(followers) as u64 * if self.weights.is_some() { 2 } else { 1 };
        (self.size_bytes + self.files * 4096) * copies + MEMORY_SPARE_BYTES
    }

    /// Fails if there is not enough memory for in-memory stores.
    pub fn memory_is_there(&self, available_bytes: u64) -> Result<()> {
        let most = self.followers.iter().copied().max().unwrap_or_default();
        let needed = self.memory_bytes(most);
        ensure!(
            needed as f64 <= MEMORY_SHARE * available_bytes as f64,
            "the folders of {} nodes need {} MiB of memory, {} MiB are available: give a smaller --size or fewer \
             --followers, or keep them on the disk (--folders disk)",
            self.clients(most),
            needed >> 20,
            available_bytes >> 20
        );
        Ok(())
    }
}

/// The time to transfer `bytes` at this rate.
pub fn time_for(bytes: u64, bytes_per_s: f64) -> Duration {
    Duration::from_secs_f64(bytes as f64 / bytes_per_s)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn setup() -> Setup {
        Setup {
            size_bytes: 512 << 20,
            followers: vec![1, 8],
            chunks: vec![4 << 20, 256 << 20],
            link_bits_per_s: 200_000_000,
            seed_link_bits_per_s: None,
            slow: None,
            source_bits_per_s: None,
            files: 1,
            weights: None,
            compression: "auto".into(),
            seeds: 1,
            source_per_node: false,
            flow_bits_per_s: None,
            kill: false,
            join: false,
            peers: vec![Peer::Aria2, Peer::Socat],
            runs: 3,
        }
    }

    #[test]
    fn other_tools_are_measured_once_and_mooncake_once_per_chunk_size() {
        let rounds = setup().rounds();
        assert_eq!(rounds.len(), 12);
        let of = |subject| {
            let with = rounds.iter().filter(|r| r.subjects.contains(&subject));
            with.count()
        };
        assert_eq!(of(Subject::Mooncake), 12);
        assert_eq!(of(Subject::Peer(Peer::Socat)), 6);
        assert_eq!(of(Subject::Peer(Peer::Nginx)), 0);
        // All rounds of the first run come before those of the second.
        assert!(rounds[..4].iter().all(|r| r.run == 1) && rounds[4].run == 2);
    }

    #[test]
    fn round_that_kills_or_adds_a_target_follows_a_round_without_faults() {
        let disturbed = Setup {
            followers: vec![8],
            chunks: vec![4 << 20],
            peers: Vec::new(),
            kill: true,
            join: true,
            ..setup()
        };
        disturbed.check().unwrap();
        let subjects: Vec<_> = disturbed.rounds().into_iter().flat_map(|r| r.subjects).collect();
        assert_eq!(
            subjects,
            [Subject::Mooncake, Subject::Disturbed].repeat(disturbed.runs)
        );
        assert_eq!(disturbed.clients(8), 10);
    }

    #[test]
    fn slow_links_go_to_the_last_targets_and_at_least_one_target_keeps_the_normal_rate() {
        let slow = Slow {
            followers: 2,
            link_bits_per_s: 50_000_000,
        };
        let mut setup = Setup {
            slow: Some(slow),
            followers: vec![8],
            ..setup()
        };
        setup.check().unwrap();
        assert_eq!(setup.usual(8), 1..=6);
        setup.followers = vec![2];
        assert!(setup.check().is_err(), "nobody left");
    }

    #[test]
    fn stores_are_in_memory_when_disk_is_the_bottleneck() {
        let setup = setup();
        // Eight targets together write 200 MB/s.
        assert!(setup.wants_memory(250e6));
        assert!(!setup.wants_memory(300e6));
        assert!(setup.memory_is_there(8 << 30).is_ok());
        let error = setup.memory_is_there(4 << 30).unwrap_err().to_string();
        assert!(error.contains("--folders disk"), "{error}");
    }

    #[test]
    fn missing_tool_error_names_its_package_and_how_to_skip_it() {
        let directory = tempfile::tempdir().unwrap();
        std::fs::write(directory.path().join("aria2c"), "").unwrap();
        let path = [directory.path()];
        tools_are_there(&[Peer::Aria2], path).unwrap();
        let error = tools_are_there(&[Peer::Aria2, Peer::Socat], path).unwrap_err();
        let error = error.to_string();
        assert!(error.contains("scripts/setup.sh socat"), "{error}");
        assert!(error.contains("--peers aria2"), "{error}");
        let error = tools_are_there(&[Peer::Nginx], path).unwrap_err().to_string();
        assert!(error.contains("--peers none"), "{error}");
    }

    #[test]
    fn invalid_setups_are_rejected() {
        for broken in [
            Setup { runs: 0, ..setup() },
            Setup { files: 0, ..setup() },
            Setup { files: 2, ..setup() },
            Setup { seeds: 2, ..setup() },
            Setup {
                followers: vec![0],
                ..setup()
            },
            Setup {
                kill: true,
                ..setup()
            },
            Setup {
                source_bits_per_s: Some(100_000_000),
                ..setup()
            },
            Setup {
                peers: Vec::new(),
                source_bits_per_s: Some(300_000_000),
                ..setup()
            },
        ] {
            assert!(broken.check().is_err(), "{broken:?}");
        }
    }
}
