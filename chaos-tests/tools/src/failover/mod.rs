//! How long a cluster takes no writes after its leader is lost: Mooncake's masters, and etcd measured the same way on
//! the same machine in the same run.
//!
//! Around each fault a write is sent every [`WRITE_EVERY`] through HAProxy, whatever became of those before it. The
//! clock runs from the moment before the fault to the first acknowledgement of a write that was *sent after it* and
//! carries a higher term. So it holds detection, election, the load balancer's part, and the commit.
//!
//! All clusters are up at once and take turns, see [`run`]: what one loses is measured while the others are at rest.
//!
//! Not measured: clients' own retries. A write that fails is not repeated; the next one is 10 ms behind it.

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
pub use report::{Report, Verdict};
pub use run::{Counts, Plan, run, run_events};

use crate::{
    Disk, Process,
    testbed::{BalancerKind, Network, Testbed, TestbedOptions},
};
use anyhow::Result;
use futures_util::future::BoxFuture;
use std::time::Duration;

/// Between two writes.
pub const WRITE_EVERY: Duration = Duration::from_millis(10);
/// How long one write may take; longer than any failover that is worth a number.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);
/// Writes under way at once: those of one time-out. Beyond it the measurement waits, and says so.
const MAX_WRITES: usize = 1_000;
/// How long until writes are acknowledged again, or a cluster has caught up: the run fails after that.
const GIVE_UP: Duration = Duration::from_secs(60);
/// Of a member whose disk can be frozen.
const DISK_BYTES: u64 = 2 << 30;
const POLL: Duration = Duration::from_millis(20);

/// What happens to the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    /// kill -9 of its process: its host refuses connections from then on.
    Kill,
    /// SIGSTOP: its host accepts connections, nobody answers.
    Freeze,
    /// All packets to and from it are dropped.
    CutOff,
}

impl Fault {
    /// All of them.
    pub const ALL: [Self; 3] = [Self::Kill, Self::Freeze, Self::CutOff];

    /// As the table says it.
    pub fn name(self) -> &'static str {
        match self {
            Self::Kill => "kill -9",
            Self::Freeze => "SIGSTOP",
            Self::CutOff => "cut off",
        }
    }
}

/// A row of the table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    /// The leader is lost.
    Lost(Fault),
    /// Its filesystem is frozen.
    HungDisk,
    /// Nobody reads its standard error. This needs no election, so the sample is the longest pause between writes.
    BlockedLog,
}

impl Event {
    /// As the table says it.
    pub fn name(self) -> &'static str {
        match self {
            Self::Lost(fault) => fault.name(),
            Self::HungDisk => "hung disk",
            Self::BlockedLog => "blocked log",
        }
    }
}

/// A cluster whose leader can be lost.
pub trait Subject: Send {
    /// As the table says it.
    fn name(&self) -> String;
    /// Whether the targets of this benchmark are its targets; a yardstick has none.
    fn is_judged(&self) -> bool {
        false
    }
    /// The numbers of writes begin at 0 again.
    fn begin_series(&mut self) {}
    /// Who leads, and in which term, once all members are there, agree and have caught up.
    fn settled(&mut self) -> BoxFuture<'_, Result<(usize, u64)>>;
    /// One write through the load balancer; the term in which it was acknowledged.
    fn write(&self, number: u64) -> BoxFuture<'static, Result<u64>>;
    /// Does it to this member.
    fn inject(&mut self, member: usize, fault: Fault) -> Result<()>;
    /// Undoes it.
    fn heal(&mut self, member: usize, fault: Fault) -> Result<()>;
    /// The member's process and disk, if it can be made sick.
    fn member(&self, _member: usize) -> Option<(&Process, Option<&Disk>)> {
        None
    }
    /// Stages a new model version on a node, if it has nodes.
    fn job(&self, _number: u64) -> Option<BoxFuture<'static, Result<()>>> {
        None
    }
    /// Starts a job that cannot end before [`Self::release_job`], if it has nodes. The future ends once long polls through
    /// the load balancer, on every member, have all learned of that end.
    fn watch_job(&self, _number: u64) -> Option<BoxFuture<'static, Result<()>>> {
        None
    }
    /// Lets that job end.
    fn release_job(&self) -> Result<()> {
        Ok(())
    }
}

/// A testbed that a subject stands on: `masters` and `clients` as asked, HAProxy where Mooncake needs it.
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

/// One caller's request, again and again, by its number; anything but what was wished for is an error.
pub type Asker = Box<dyn Fn(u64) -> BoxFuture<'static, Result<()>> + Send + Sync>;

fn cut_off(network: &mut Network, host: &str) -> Result<()> {
    network.isolate(host).map(drop)
}
