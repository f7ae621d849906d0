//! Slow disks for masters, simulated by a preloaded library that delays `fsync` and `fdatasync`.

use super::{Testbed, command};
use anyhow::{Context, Result, ensure};
use std::path::PathBuf;

const LIBRARY: &str = "slow_sync.so";
const DELAY_PREFIX: &str = "sync-delay-";

impl Testbed {
    /// Enables [`Nemesis::SlowDisk`](crate::Nemesis::SlowDisk). Call it before starting the masters. Needs `cc`.
    pub fn allow_slow_disks(&mut self) -> Result<()> {
        let [library, prefix] =
            [LIBRARY, DELAY_PREFIX].map(|name| self.dir().join(name).display().to_string());
        command(
            "cc",
            &["-shared", "-fPIC", "-xc", "-", "-o", &library],
            include_str!("slow_sync.c"),
        )?;
        for master in &mut self.cluster.masters {
            master.preload(&library);
            master.set_env("SYNC_DELAY_PREFIX", &prefix);
        }
        Ok(())
    }

    /// Delays a master's syncs until it exits or the returned file is removed.
    pub fn delay_syncs(&self, master: usize, ms: u64) -> Result<PathBuf> {
        ensure!(self.dir().join(LIBRARY).exists(), "call allow_slow_disks first");
        let pid = self.cluster.masters[master]
            .pid()
            .context("the master is not running")?;
        let file = self.dir().join(format!("{DELAY_PREFIX}{pid}"));
        std::fs::write(&file, ms.to_string())?;
        Ok(file)
    }
}
