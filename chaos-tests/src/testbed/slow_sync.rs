//! Slow disks, simulated by a preloaded library that delays `fsync`, `fdatasync`, `pwrite64` and `pwritev64`.

use super::{Testbed, command};
use crate::process::Process;
use anyhow::{Context, Result, ensure};
use std::{
    path::{Path, PathBuf},
    time::Duration,
};

const LIBRARY: &str = "slow_sync.so";
const DELAY_PREFIX: &str = "sync-delay-";
const WRITE_COUNTER: &str = "delayed-write-bytes";

/// The directory that has the preloaded library and the files that set the delays.
pub struct SlowSyncs(pub PathBuf);

impl SlowSyncs {
    /// Compiles the library into `dir`. Needs `cc`.
    pub fn build(dir: &Path) -> Result<Self> {
        let library = dir.join(LIBRARY).display().to_string();
        command(
            "cc",
            &["-shared", "-fPIC", "-xc", "-", "-o", &library],
            include_str!("slow_sync.c"),
        )?;
        Ok(Self(dir.into()))
    }

    /// Preloads the library into the process. Call it before starting the process.
    pub fn preload(&self, process: &mut Process) {
        let [library, prefix] = [LIBRARY, DELAY_PREFIX].map(|name| self.0.join(name).display().to_string());
        process.preload(&library);
        process.set_env("SYNC_DELAY_PREFIX", prefix);
    }

    /// Delays each of the process's positioned writes. Call it after [`Self::preload`], before starting the process.
    pub fn delay_writes(&self, process: &mut Process, delay: Duration) -> Result<()> {
        let counter = self.0.join(WRITE_COUNTER);
        std::fs::write(&counter, 0u64.to_ne_bytes())?;
        process.set_env("WRITE_DELAY_US", delay.as_micros().to_string());
        process.set_env("WRITE_DELAY_COUNTER", counter.display().to_string());
        Ok(())
    }

    /// The bytes written since [`Self::delay_writes`]. Writes that bypass the C library are neither delayed nor counted.
    pub fn delayed_bytes(&self) -> Result<u64> {
        let counter = std::fs::read(self.0.join(WRITE_COUNTER))?;
        Ok(u64::from_ne_bytes(counter[..].try_into()?))
    }

    /// Delays the process's syncs until it exits or the returned file is removed.
    pub fn delay(&self, process: &Process, ms: u64) -> Result<PathBuf> {
        ensure!(self.0.join(LIBRARY).exists(), "call allow_slow_disks first");
        let pid = process.pid().context("the process is not running")?;
        let file = self.0.join(format!("{DELAY_PREFIX}{pid}"));
        std::fs::write(&file, ms.to_string())?;
        Ok(file)
    }
}

impl Testbed {
    /// Enables [`Nemesis::SlowDisk`](crate::Nemesis::SlowDisk). Call it before starting the masters. Needs `cc`.
    pub fn allow_slow_disks(&mut self) -> Result<()> {
        let slow = SlowSyncs::build(self.dir())?;
        self.cluster
            .masters
            .iter_mut()
            .chain(&mut self.cluster.clients)
            .for_each(|process| slow.preload(process));
        Ok(())
    }

    /// [`SlowSyncs::delay`] for a master.
    pub fn delay_syncs(&self, master: usize, ms: u64) -> Result<PathBuf> {
        SlowSyncs(self.dir().into()).delay(&self.cluster.masters[master], ms)
    }
}
