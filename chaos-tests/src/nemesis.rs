//! Named faults that are injected into a [`Testbed`], and healed.
//!
//! A [`Nemesis`] describes a fault and its victims. [`Nemesis::inject`] applies it and returns an [`Injected`], which
//! can undo it. `Leader` and `Follower` are resolved at the time of the injection. Several faults may be active
//! concurrently, as long as no two have the same victim. `tests/chaos/nemeses` shows that each fault has its intended
//! effect.
//!
//! The cluster may not be healthy yet right after [`Injected::heal`], so wait for the condition that you need.

mod inject;
mod liveness;
mod operate;
mod sickness;

pub use liveness::{PROBE_PATH, RESPONSE_LIMIT, wait_settled};
pub use operate::wait_purged;
pub use sickness::{Patient, Sick, Sickness};

use crate::{
    history::Concern,
    process::Process,
    source::Behaviour,
    testbed::{Testbed, Wire},
};
use anyhow::{Context, Result};
use std::path::PathBuf;

/// The masters that a fault affects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Who {
    /// The current leader.
    Leader,
    /// One follower.
    Follower,
    /// The smallest majority that includes the leader.
    Majority,
    /// All masters.
    All,
}

impl Who {
    fn name(self) -> &'static str {
        match self {
            Self::Leader => "leader",
            Self::Follower => "follower",
            Self::Majority => "majority",
            Self::All => "all",
        }
    }

    /// Returns the selected masters' indexes. For a majority, the leader comes first.
    pub async fn find(self, bed: &mut Testbed) -> Result<Vec<usize>> {
        let count = bed.cluster.masters.len();
        if self == Self::All {
            return Ok((0..count).collect());
        }
        let leader = bed.cluster.leader().await?;
        let followers = (0..count).filter(|&i| i != leader);
        Ok(match self {
            Self::Leader => vec![leader],
            Self::Follower => followers.take(1).collect(),
            Self::Majority => [leader].into_iter().chain(followers.take(count / 2)).collect(),
            Self::All => (0..count).collect(),
        })
    }
}

/// Where a packet filter is, and what it refuses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Filter {
    /// On one follower. It refuses all connections between that follower and the leader, whichever opens them.
    AtFollower,
    /// On the leader. It refuses the other masters' connections to it, while its own connections to them still work.
    AtLeader,
}

/// A fault. Clients are named by index.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Nemesis {
    /// SIGKILL. Healed by a restart on the same disk.
    Kill(Who),
    /// SIGSTOP: the master does not respond, but its kernel still accepts connections. Healed by SIGCONT.
    Freeze(Who),
    /// Drops all packets between these masters and any other host. The test process can still reach them.
    Isolate(Who),
    /// The leader receives no packets, but those that it sends arrive.
    DeafLeader,
    /// The leader's packets are dropped, but those sent to it arrive.
    MuteLeader,
    /// The leader and one follower cannot reach each other. All other masters reach both.
    Bridge,
    /// Every host drops a share of the packets that it receives.
    Loss {
        /// The percentage of packets to drop, from 0 to 100.
        percent: u8,
    },
    /// Limits these masters' links to this many bits per second, in both directions.
    SlowLink(Who, u64),
    /// A follower is killed, and is restarted on a slow link once the leader has purged the entries that it lacks, so
    /// that it needs a snapshot. Healed by restoring the link's rate. Needs ongoing writes, and a small
    /// `--snapshot-every` and `--snapshot-keep`.
    SlowSnapshot {
        /// The rate of the follower's link, in both directions.
        bits_per_second: u64,
    },
    /// Delays the RPC traffic between these masters and the other masters by this many milliseconds in each direction.
    Delay(Who, u64),
    /// The masters are killed, and their disks lose all unsynced writes. Healed by a remount and restart. Needs
    /// `master_disk_bytes`.
    PowerLoss(Who),
    /// Fills the masters' disks completely. Healed by freeing the space, and restarting any master that exited. Needs
    /// `master_disk_bytes`.
    DiskFull(Who),
    /// Every sync takes this many milliseconds longer. Needs [`Testbed::allow_slow_disks`].
    SlowDisk(Who, u64),
    /// The master is killed, and its data directory is deleted. Healing restarts it under its old id, which must be
    /// refused so that it exits. An operator's command then replaces it with a master that has a new id.
    Wipe(Who),
    /// A packet filter resets connections with the leader, although the leader is healthy.
    RefuseLeader(Filter),
    /// Transfers leadership repeatedly, as fast as possible. Needs no healing.
    TransferStorm {
        /// The number of transfers.
        times: u32,
    },
    /// A fourth master is added and promoted, and then a follower is removed and exits. Healing replaces the fourth
    /// master with a new one on the follower's host, under a new id. All steps use the operator's commands.
    MembershipChurn,
    /// Offsets the wall clock by this many seconds. Healed by restoring the correct time. Needs the `clocks` option.
    ClockJump(Who, i64),
    /// Stops each master with SIGTERM and restarts it, waiting until it is ready before the next. Needs no healing.
    RollingRestart,
    /// SIGKILL to a client; healed by a start on the same disk.
    KillClient(usize),
    /// SIGSTOP to a client.
    FreezeClient(usize),
    /// Like [`Nemesis::PowerLoss`], for a client.
    ClientPowerLoss(usize),
    /// Like [`Nemesis::DiskFull`], for a running client.
    ClientDiskFull(usize),
    /// A client is killed and a bit of the largest file that it has not published yet is flipped; healed by a start.
    /// Waits until there is such a file.
    CorruptStaging(usize),
    /// Flips bits in the data that one client receives from another client's data port.
    CorruptWire {
        /// The index of the receiving client.
        to: usize,
        /// The index of the sending client.
        from: usize,
        /// The total number of bits to flip.
        times: u64,
    },
    /// The source misbehaves.
    Source(Behaviour),
}

impl Nemesis {
    /// The fault's name in reports. It omits numeric parameters.
    pub fn name(&self) -> String {
        match self {
            Self::Kill(who) => format!("kill-{}", who.name()),
            Self::Freeze(who) => format!("freeze-{}", who.name()),
            Self::Isolate(who) => format!("isolate-{}", who.name()),
            Self::DeafLeader => "deaf-leader".into(),
            Self::MuteLeader => "mute-leader".into(),
            Self::Bridge => "bridge".into(),
            Self::Loss { .. } => "loss".into(),
            Self::SlowLink(who, _) => format!("slow-link-{}", who.name()),
            Self::SlowSnapshot { .. } => "slow-snapshot".into(),
            Self::Delay(who, _) => format!("delay-{}", who.name()),
            Self::PowerLoss(who) => format!("power-loss-{}", who.name()),
            Self::DiskFull(who) => format!("disk-full-{}", who.name()),
            Self::SlowDisk(who, _) => format!("slow-disk-{}", who.name()),
            Self::Wipe(who) => format!("wipe-{}", who.name()),
            Self::ClockJump(who, s) => {
                let way = if *s < 0 { "back" } else { "ahead" };
                format!("clock-{way}-{}", who.name())
            }
            Self::RefuseLeader(Filter::AtFollower) => "refuse-at-follower".into(),
            Self::RefuseLeader(Filter::AtLeader) => "refuse-at-leader".into(),
            Self::TransferStorm { .. } => "transfer-storm".into(),
            Self::MembershipChurn => "membership-churn".into(),
            Self::RollingRestart => "rolling-restart".into(),
            Self::KillClient(_) => "kill-client".into(),
            Self::FreezeClient(_) => "freeze-client".into(),
            Self::ClientPowerLoss(_) => "power-loss-client".into(),
            Self::ClientDiskFull(_) => "disk-full-client".into(),
            Self::CorruptStaging(_) => "corrupt-staging".into(),
            Self::CorruptWire { .. } => "corrupt-wire".into(),
            Self::Source(behaviour) => format!("source-{}", behaviour.name()),
        }
    }

    /// The parts of the cluster that the fault affects, which limit what the checkers may excuse. `nodes` has the
    /// clients' node ids by index.
    pub fn concerns(&self, nodes: &[String]) -> Vec<Concern> {
        let node = |i: &usize| nodes.get(*i).cloned().unwrap_or_default();
        match self {
            Self::Kill(_)
            | Self::Freeze(_)
            | Self::Isolate(_)
            | Self::DeafLeader
            | Self::MuteLeader
            | Self::Bridge
            | Self::SlowLink(..)
            | Self::SlowSnapshot { .. }
            | Self::Delay(..)
            | Self::PowerLoss(_)
            | Self::DiskFull(_)
            | Self::SlowDisk(..)
            | Self::Wipe(_)
            | Self::RefuseLeader(_)
            | Self::TransferStorm { .. }
            | Self::MembershipChurn
            | Self::ClockJump(..)
            | Self::RollingRestart => vec![Concern::Masters],
            // Packet loss affects every host, and also the data that comes from the source.
            Self::Loss { .. } => {
                let nodes = nodes.iter().cloned().map(Concern::Node);
                nodes.chain([Concern::Masters, Concern::Source]).collect()
            }
            Self::ClientPowerLoss(i) => vec![Concern::Node(node(i)), Concern::Disk(node(i))],
            Self::KillClient(i)
            | Self::FreezeClient(i)
            | Self::ClientDiskFull(i)
            | Self::CorruptStaging(i)
            | Self::CorruptWire { to: i, .. } => vec![Concern::Node(node(i))],
            Self::Source(_) => vec![Concern::Source],
        }
    }
}

/// A fault that is active.
#[derive(Debug)]
#[must_use = "dropping it does not heal it"]
pub struct Injected {
    /// The fault that was injected.
    pub nemesis: Nemesis,
    /// The indexes of the affected masters or clients.
    pub victims: Vec<usize>,
    /// Whether the fault had no effect, because there was no download to damage.
    pub met_nothing: bool,
    undo: Vec<Undo>,
}

/// One step of healing.
#[derive(Debug)]
enum Undo {
    StartMaster(usize),
    StartClient(usize),
    ThawMaster(usize),
    ThawClient(usize),
    Rules(Vec<u64>),
    Link(String),
    PowerCycleMaster(usize),
    PowerCycleClient(usize),
    RemoveFile(PathBuf),
    RestartMasterIfDead(usize),
    ReplaceWiped(usize),
    /// Replaces the fourth master, which is the last in the list, with a new one at the removed follower's index.
    EndChurn(usize),
    Clock(String),
    Wire(Wire, u64),
    Source,
}

impl Injected {
    /// The number of bits that this fault's proxies have flipped so far.
    pub fn flips(&self) -> u64 {
        self.wires().map(Wire::flips).sum()
    }

    /// The number of connections that have passed through this fault's proxies so far.
    pub fn wire_connections(&self) -> u64 {
        self.wires().map(Wire::connections).sum()
    }

    fn wires(&self) -> impl Iterator<Item = &Wire> {
        self.undo.iter().filter_map(|u| match u {
            Undo::Wire(wire, _) => Some(wire),
            _ => None,
        })
    }

    /// Undoes the fault. The variants of [`Nemesis`] describe how.
    pub async fn heal(self, bed: &mut Testbed) -> Result<()> {
        let name = self.nemesis.name();
        for step in self.undo {
            let what = format!("cannot heal {name}: {step:?}");
            step.apply(bed).await.context(what)?;
        }
        Ok(())
    }
}

impl Undo {
    async fn apply(self, bed: &mut Testbed) -> Result<()> {
        let cluster = &mut bed.cluster;
        match self {
            Self::StartMaster(i) => restart(&mut cluster.masters[i]),
            Self::StartClient(i) => restart(&mut cluster.clients[i]),
            Self::RestartMasterIfDead(i) if cluster.masters[i].is_running() => Ok(()),
            Self::RestartMasterIfDead(i) => restart(&mut cluster.masters[i]),
            Self::ReplaceWiped(i) => operate::replace_wiped(bed, i).await,
            Self::EndChurn(i) => operate::end_churn(bed, i).await,
            Self::ThawMaster(i) => cluster.masters[i].thaw(),
            Self::ThawClient(i) => cluster.clients[i].thaw(),
            Self::Rules(tokens) => bed.network.remove_rules(&tokens),
            Self::Link(host) => bed.network.shape(&host, bed.link()),
            Self::PowerCycleMaster(i) => bed.master_disks[i].power_cycle(),
            Self::PowerCycleClient(i) => bed.client_disks[i].power_cycle(),
            Self::RemoveFile(path) => Ok(std::fs::remove_file(path)?),
            Self::Clock(host) => bed.set_clock(&host, 0),
            Self::Wire(wire, token) => bed.remove_wire(wire, token),
            Self::Source => {
                bed.source()?.behave(Behaviour::Honest);
                Ok(())
            }
        }
    }
}

/// Restarts a process that was already killed or has exited. The `kill` only reaps it.
fn restart(process: &mut Process) -> Result<()> {
    process.kill();
    process.start()
}
