//! The options and subjects of a loopback run.

use super::{Setup, store};
use crate::{report::size_text, testbed::DirectIo};
use std::{path::PathBuf, time::Duration};

/// Settings in addition to [`Setup`].
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// The nodes' `--direct-io`.
    pub direct_io: DirectIo,
    /// Whether to measure [`Subject::Tls`].
    pub tls: bool,
    /// Whether to measure [`Subject::Xrdcp`].
    pub xrdcp: bool,
    /// Another release's `mooncake_client`, to compare with instead of the floors and other tools. Times then include
    /// the first read.
    pub baseline: Option<PathBuf>,
    /// The limit on the reads and on the writes of the receiver's disk.
    pub disk_bytes_per_s: Option<u64>,
    /// The delay that is added to each write of [`Subject::Delayed`].
    pub write_delay: Duration,
    /// The delay that is added to each sync of [`Subject::Delayed`].
    pub sync_delay: Duration,
}

impl Options {
    /// Whether the nodes are told to write with direct I/O.
    pub(super) fn is_direct(&self, setup: &Setup) -> bool {
        self.direct_io == DirectIo::On && !setup.memory
    }

    /// The subjects of one run. Those that need differently configured nodes have a testbed of their own.
    pub(super) fn subjects_by_testbed(&self, setup: &Setup, with_store: bool) -> Vec<Vec<Subject>> {
        if self.baseline.is_some() {
            let product = setup
                .chunks
                .first()
                .map(|&chunk_bytes| Subject::Product { chunk_bytes });
            return [product, Some(Subject::Baseline)]
                .into_iter()
                .flatten()
                .map(|subject| vec![subject])
                .collect();
        }
        let mut shared = vec![Subject::Floor];
        shared.extend(
            setup
                .chunks
                .iter()
                .map(|&chunk_bytes| Subject::Product { chunk_bytes }),
        );
        shared.extend(with_store.then_some(Subject::Store));
        shared.extend((!setup.memory && self.direct_io != DirectIo::Off).then_some(Subject::DirectFloor));
        shared.extend(self.tls.then_some(Subject::CipherFloor));
        shared.extend(self.xrdcp.then_some(Subject::Xrdcp));
        let has_delays = !(self.write_delay + self.sync_delay).is_zero();
        let mut testbeds = vec![shared];
        testbeds.extend(self.tls.then(|| vec![Subject::Tls]));
        testbeds.extend(has_delays.then(|| vec![Subject::Delayed]));
        testbeds
    }
}

/// A receiver that is measured.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Subject {
    /// The floor that writes through the page cache.
    Floor,
    /// The floor that writes with `O_DIRECT`.
    DirectFloor,
    /// Mooncake itself.
    Product {
        /// The manifest's chunk size.
        chunk_bytes: u64,
    },
    /// Mooncake Store.
    Store,
    /// XRootD's copy program.
    Xrdcp,
    /// The product over TLS, with the first chunk size.
    Tls,
    /// The product with delayed writes and syncs, with the first chunk size.
    Delayed,
    /// The nodes of another release, with the first chunk size.
    Baseline,
    /// The floor that writes as the nodes do, and also runs AES-128-GCM over each block at both ends.
    CipherFloor,
}

impl Subject {
    pub(super) fn tool(self) -> &'static str {
        match self {
            Self::Floor => "floor",
            Self::DirectFloor => "direct floor",
            Self::Product { .. } => "mooncake",
            Self::CipherFloor => "cipher floor",
            Self::Store => "mooncake store",
            Self::Xrdcp => "xrdcp",
            Self::Tls => "mooncake over TLS",
            Self::Delayed => "mooncake with delays",
            Self::Baseline => "baseline release",
        }
    }

    pub(super) fn chunk_bytes(self) -> Option<u64> {
        match self {
            Self::Product { chunk_bytes } => Some(chunk_bytes),
            _ => None,
        }
    }

    pub(super) fn name(self) -> String {
        match self.chunk_bytes() {
            Some(bytes) => format!("{}, chunks of {}", self.tool(), size_text(bytes)),
            None => self.tool().to_owned(),
        }
    }

    /// The number of bytes that this subject transfers.
    pub(super) fn size_bytes(self, setup: &Setup) -> u64 {
        match self {
            Self::Store => setup.size_bytes.min(store::MAX_BYTES),
            _ => setup.size_bytes,
        }
    }
}
