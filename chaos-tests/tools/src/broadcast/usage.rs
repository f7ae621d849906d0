//! The disk reads and data connections of the target nodes during a transfer.

use crate::{
    process::{disk_read_bytes, proc_number},
    testbed::Testbed,
};
use anyhow::{Context, Result};
use std::{
    sync::mpsc::{self, RecvTimeoutError},
    thread::JoinHandle,
    time::Duration,
};

const INTERVAL: Duration = Duration::from_millis(100);

/// The highest values of any one target node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// Bytes read from the disk. Hits in the page cache do not count.
    pub disk_read_bytes: u64,
    /// Data connections that were open concurrently, in both directions.
    pub connections: usize,
}

/// Samples the target nodes until it is finished or dropped.
pub(super) struct Monitor {
    stop: mpsc::Sender<()>,
    thread: JoinHandle<Usage>,
}

struct Target {
    pid: u32,
    read_before: u64,
    peak_sockets: u64,
}

impl Monitor {
    pub(super) fn start(bed: &Testbed, targets: usize) -> Result<Self> {
        let port = bed.data_address(0)?.port();
        let mut nodes = Vec::new();
        for client in &bed.cluster.clients[1..=targets] {
            let pid = client.pid().context("a node is not running")?;
            nodes.push(Target {
                pid,
                read_before: disk_read_bytes(pid)?,
                peak_sockets: 0,
            });
        }
        let (stop, stopped) = mpsc::channel();
        let thread = std::thread::spawn(move || {
            let mut usage = Usage::default();
            loop {
                let is_last = stopped.recv_timeout(INTERVAL) != Err(RecvTimeoutError::Timeout);
                for node in &mut nodes {
                    // Sampling fails for a node that was killed, so ignore errors.
                    let _ = node.sample(port, &mut usage);
                }
                if is_last {
                    return usage;
                }
            }
        });
        Ok(Self { stop, thread })
    }

    pub(super) fn finish(self) -> Usage {
        drop(self.stop);
        self.thread.join().expect("sampling does not panic")
    }
}

impl Target {
    fn sample(&mut self, port: u16, usage: &mut Usage) -> Option<()> {
        let read = disk_read_bytes(self.pid).ok()? - self.read_before;
        usage.disk_read_bytes = usage.disk_read_bytes.max(read);
        // Listing sockets scans a hash table of the whole machine, so do it only when their number has a new peak.
        let sockets = proc_number(self.pid, "net/sockstat", "TCP: inuse").ok()?;
        if sockets > self.peak_sockets {
            self.peak_sockets = sockets;
            let table = std::fs::read_to_string(format!("/proc/{}/net/tcp", self.pid)).ok()?;
            usage.connections = usage.connections.max(connections(&table, port));
        }
        Some(())
    }
}

/// Counts the connections in `/proc/net/tcp` that have `port` at either end and are established or being opened.
fn connections(table: &str, port: u16) -> usize {
    let suffix = format!(":{port:04X}");
    let is_data = |line: &&str| match line.split_whitespace().take(4).collect::<Vec<_>>()[..] {
        [_, local, remote, "01" | "02"] => local.ends_with(&suffix) || remote.ends_with(&suffix),
        _ => false,
    };
    table.lines().filter(is_data).count()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_open_data_connections_in_both_directions() {
        let table = "sl local_address rem_address st\n\
                     0: 0100007F:C384 00000000:0000 0A\n\
                     1: 0100007F:C384 0200007F:9000 01\n\
                     2: 0100007F:9002 0200007F:C384 01\n\
                     3: 0100007F:9004 0200007F:C384 06\n\
                     4: 0100007F:9006 0300007F:C383 01\n";
        assert_eq!(connections(table, 50052), 2);
    }
}
