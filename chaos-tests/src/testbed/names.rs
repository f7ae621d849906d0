//! Host names for the masters' RPC ports. The library in `slow_sync.c` resolves them, and simulates a failing name server.

use super::Testbed;
use anyhow::{Result, ensure};
use std::path::PathBuf;

fn with_name(address: &str) -> String {
    address.replacen(':', ".test:", 1)
}

impl Testbed {
    /// Makes masters and nodes address the masters by host name. Call it after [`Testbed::allow_sickness`], before any
    /// process starts.
    pub fn use_host_names(&mut self) {
        self.has_names = true;
        let (file, cluster) = (self.name_fault_file().display().to_string(), &mut self.cluster);
        for process in cluster.masters.iter_mut().chain(&mut cluster.clients) {
            process.set_env("NAME_FAULT_FILE", &file);
            let args = process.args_mut();
            let flag = args
                .iter()
                .position(|arg| arg == "--initial-cluster" || arg == "--masters");
            let list = &mut args[flag.expect("every process lists the masters") + 1];
            for address in &cluster.rpc_addresses {
                *list = list.replace(address, &with_name(address));
            }
        }
    }

    /// The address to store for a master that joins.
    pub(crate) fn advertised_rpc_address(&self, master: usize) -> String {
        let address = &self.cluster.rpc_addresses[master];
        match self.has_names {
            true => with_name(address),
            false => address.clone(),
        }
    }

    /// Makes every DNS lookup take 5 s, and then fail if `fails`, until the returned file is removed.
    pub(crate) fn delay_lookups(&self, fails: bool) -> Result<PathBuf> {
        ensure!(self.has_names, "call use_host_names first");
        let file = self.name_fault_file();
        std::fs::write(&file, if fails { "dead" } else { "slow" })?;
        Ok(file)
    }

    fn name_fault_file(&self) -> PathBuf {
        self.dir().join("name-fault")
    }
}
