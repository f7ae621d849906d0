//! Measures how long a cluster accepts no writes after its leader is lost, for Mooncake's masters and for etcd, in the
//! same way and in the same run.
//!
//! Around each fault, a write is sent through HAProxy every [`WRITE_EVERY`], whatever happened to the earlier ones. The
//! time runs from just before the fault to the first acknowledgement of a write that was *sent after it* and has a
//! higher term. So it includes detection, election, the load balancer's reaction, and the commit.
//!
//! All clusters run concurrently, but only one has a fault at a time while the others are idle. See [`run`].
//!
//! Client retries are not measured. A failed write is not retried, and the next write follows 10 ms later.

mod etcd;
mod etcd_rpc;
pub mod generator;
mod handover;
mod mooncake;
mod overload;
mod report;
mod run;

pub use etcd::{Etcd, etcd_is_there};
pub use handover::{Cost, HandOver, hand_over};
pub use mooncake::{Answer, Mooncake, Write};
pub use mooncake_testbed::cluster::term;
pub use overload::{Heartbeats, Load, Outcome, overload};
pub use report::Report;
pub use run::{Counts, Plan, run, run_events};

use crate::{
    Disk, Process,
    testbed::{BalancerKind, Network, Testbed, TestbedOptions},
};
use anyhow::Result;
use futures_util::future::BoxFuture;
use std::time::Duration;

/// The interval between two writes.
pub const WRITE_EVERY: Duration = Duration::from_millis(10);
/// The timeout of one write, which is longer than any meaningful failover time.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);
/// The most writes in flight, which is the number sent within one timeout. Beyond it, the sender waits.
const MAX_WRITES: usize = 1_000;
/// The run fails if writes are not acknowledged again, or a cluster has not caught up, within this time.
const GIVE_UP: Duration = Duration::from_secs(60);
/// The size of a member's disk, when it needs one that can be frozen.
const DISK_BYTES: u64 = 2 << 30;
const POLL: Duration = Duration::from_millis(20);

/// The fault that is injected into the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    /// SIGKILL: the leader's host refuses connections from then on.
    Kill,
    /// SIGSTOP: the leader's host accepts connections, but nothing responds.
    Freeze,
    /// All packets to and from the leader are dropped.
    CutOff,
}

impl Fault {
    /// All variants.
    pub const ALL: [Self; 3] = [Self::Kill, Self::Freeze, Self::CutOff];

    /// The name shown in the report.
    pub fn name(self) -> &'static str {
        match self {
            Self::Kill => "kill -9",
            Self::Freeze => "SIGSTOP",
            Self::CutOff => "cut off",
        }
    }
}

/// A kind of leader failure. Each has its own row in the report.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    /// The leader is lost.
    Lost(Fault),
    /// The leader's file system is frozen.
    HungDisk,
    /// The leader's standard error is not read, so logging blocks. This needs no election, so the sample is the longest
    /// pause between writes.
    BlockedLog,
}

impl Event {
    /// The name shown in the report.
    pub fn name(self) -> &'static str {
        match self {
            Self::Lost(fault) => fault.name(),
            Self::HungDisk => "hung disk",
            Self::BlockedLog => "blocked log",
        }
    }
}

/// A cluster whose failover is measured.
pub trait Subject: Send {
    /// The name shown in the report.
    fn name(&self) -> String;
    /// Whether the benchmark's targets apply to this cluster. They do not apply to a baseline such as etcd.
    fn is_judged(&self) -> bool {
        false
    }
    /// Starts a new series of writes, whose numbers begin at 0 again.
    fn begin_series(&mut self) {}
    /// Waits until all members are up, agree and have caught up. Returns the leader's index and the term.
    fn settled(&mut self) -> BoxFuture<'_, Result<(usize, u64)>>;
    /// Sends one write through the load balancer. Returns the term in which it was acknowledged.
    fn write(&self, number: u64) -> BoxFuture<'static, Result<u64>>;
    /// Injects the fault into this member.
    fn inject(&mut self, member: usize, fault: Fault) -> Result<()>;
    /// Removes the fault from this member.
    fn heal(&mut self, member: usize, fault: Fault) -> Result<()>;
    /// The member's process and disk, if the cluster supports a blocked log or a hung disk.
    fn member(&self, _member: usize) -> Option<(&Process, Option<&Disk>)> {
        None
    }
    /// Stages a new model version on a node. Returns `None` if the cluster has no nodes.
    fn job(&self, _number: u64) -> Option<BoxFuture<'static, Result<()>>> {
        None
    }
    /// Starts a job that cannot end before [`Self::release_job`]. The future completes once long polls through the load
    /// balancer, on every member, have all seen the job end. Returns `None` if the cluster has no nodes.
    fn watch_job(&self, _number: u64) -> Option<BoxFuture<'static, Result<()>>> {
        None
    }
    /// Lets the job started by [`Self::watch_job`] finish.
    fn release_job(&self) -> Result<()> {
        Ok(())
    }
}

/// Creates a testbed for a measured cluster. With a `balancer`, it also starts Mooncake's processes.
async fn testbed(
    masters: usize,
    clients: usize,
    balancer: Option<BalancerKind>,
    event: Option<Event>,
) -> Result<Testbed> {
    let options = TestbedOptions {
        masters,
        clients,
        balancer,
        master_disk_bytes: (event == Some(Event::HungDisk)).then_some(DISK_BYTES),
        ..Default::default()
    };
    match balancer {
        Some(_) => {
            Testbed::start_with(options, |bed| {
                bed.cluster
                    .masters
                    .iter_mut()
                    .filter(|_| event == Some(Event::BlockedLog))
                    .for_each(Process::pipe_log);
                Ok(())
            })
            .await
        }
        None => Testbed::prepare(options).await,
    }
}

/// Sends one caller's request with the given sequence number. Any unexpected response is an error.
pub type Asker = Box<dyn Fn(u64) -> BoxFuture<'static, Result<()>> + Send + Sync>;

fn cut_off(network: &mut Network, host: &str) -> Result<()> {
    network.isolate(host).map(drop)
}
