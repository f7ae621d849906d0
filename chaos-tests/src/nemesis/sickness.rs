//! Faults of one process that leave it running, and the check that the cluster still works meanwhile.

use super::{Undo, Who, inject::disk, operate};
use crate::{
    Model, Testbed,
    cluster::{JOBS_PATH, READY_DEADLINE},
    testbed::{SlowSyncs, client_host, master_host},
};
use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;
use std::{
    fs,
    path::Path,
    time::{Duration, Instant},
};

/// The timeout is short, so that a request that reaches the faulty master is soon retried.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
const POLL: Duration = Duration::from_millis(50);

/// The process that a [`Sickness`] affects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Patient {
    /// The current leader.
    Leader,
    /// Another master.
    Follower,
    /// A client, by index.
    Node(usize),
}

/// A fault that impairs a process, usually without stopping it. Needs a testbed with disks, and
/// [`Testbed::allow_sickness`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sickness {
    /// A master's filesystem is frozen. On a node only syncs hang, because workloads write to its store.
    HungDisk,
    /// The disk has no free block.
    FullDisk,
    /// The process's standard error is not read, so logging blocks.
    BlockedLog,
    /// The host receives no packets.
    Deaf,
    /// The packets that the host sends are lost.
    Mute,
    /// The host receives no packets from nodes.
    DeafToNodes,
    /// A master's `apply`, `planner` or `scheduler` blocks. Needs a build with the feature `sabotage`.
    Stuck(&'static str),
    /// Every master loses its disk and is replaced, one by one, starting with this one.
    Replaced,
    /// The host receives packets from only one node, the last.
    DeafToMostNodes,
    /// A master loses its disk, and a backup is restored on it alone. It must refuse to serve, and is replaced.
    WronglyRestored,
    /// A master is killed while every DNS lookup takes 5 s. Needs [`Testbed::use_host_names`].
    SlowNames,
    /// A master is killed while every DNS lookup fails after 5 s. Needs [`Testbed::use_host_names`].
    DeadNames,
    /// A master reaches one master fewer than it needs for a quorum. Others are killed until the rest are a bare
    /// majority.
    NoQuorum,
}

/// An active [`Sickness`]. Drop or heal it before dropping the testbed.
#[must_use]
pub struct Sick {
    /// The index of the master or client.
    pub victim: usize,
    guard: Option<Box<dyn Send>>,
    undo: Vec<Undo>,
}

impl Sickness {
    /// The name in reports of this fault on this process.
    pub fn name(self, patient: Patient) -> String {
        let what = match self {
            Self::HungDisk => "hung-disk",
            Self::FullDisk => "disk-full",
            Self::BlockedLog => "blocked-log",
            Self::Deaf => "deaf",
            Self::Mute => "mute",
            Self::DeafToNodes => "deaf-to-nodes",
            Self::Stuck(part) => &format!("stuck-{part}"),
            Self::Replaced => "replace-all-from",
            Self::DeafToMostNodes => "deaf-to-most-nodes",
            Self::WronglyRestored => "wrongly-restored",
            Self::SlowNames => "slow-names-and-kill",
            Self::DeadNames => "dead-names-and-kill",
            Self::NoQuorum => "no-quorum",
        };
        match patient {
            Patient::Leader => format!("{what}-leader"),
            Patient::Follower => format!("{what}-follower"),
            Patient::Node(_) => format!("{what}-client"),
        }
    }

    /// Injects the fault into the process that `patient` selects.
    pub async fn inject(self, bed: &mut Testbed, patient: Patient) -> Result<Sick> {
        let (victim, is_master) = match patient {
            Patient::Leader => (Who::Leader.find(bed).await?[0], true),
            Patient::Follower => (Who::Follower.find(bed).await?[0], true),
            Patient::Node(client) => (client, false),
        };
        let (process, disks, host) = match is_master {
            true => (
                &bed.cluster.masters[victim],
                &bed.master_disks,
                master_host(victim),
            ),
            false => (
                &bed.cluster.clients[victim],
                &bed.client_disks,
                client_host(victim),
            ),
        };
        let (mut guard, mut undo) = (None, Vec::new());
        match self {
            Self::HungDisk if is_master => guard = Some(disk(disks, victim)?.freeze()?),
            Self::HungDisk => undo.push(Undo::RemoveFile(
                SlowSyncs(bed.dir().into()).delay(process, u32::MAX.into())?,
            )),
            Self::FullDisk => {
                undo.push(Undo::RemoveFile(disk(disks, victim)?.fill(0)?));
                undo.extend(is_master.then_some(Undo::RestartMasterIfDead(victim)));
            }
            Self::BlockedLog => guard = Some(process.block_log()?),
            Self::Deaf | Self::Mute | Self::DeafToNodes | Self::DeafToMostNodes => {
                undo.push(self.cut(bed, &host)?)
            }
            Self::NoQuorum => {
                let count = bed.cluster.masters.len();
                let others = Vec::from_iter((0..count).filter(|master| *master != victim));
                for &down in others.iter().skip(count / 2 + 1) {
                    bed.cluster.masters[down].kill();
                    undo.push(Undo::StartMaster(down));
                }
                for &far in others.iter().take(2) {
                    undo.push(Undo::Rules(bed.network.cut_both(&host, &master_host(far))?));
                }
            }
            Self::WronglyRestored => operate::restore_alone(bed, victim).await?,
            Self::SlowNames | Self::DeadNames => {
                undo.push(Undo::RemoveFile(bed.delay_lookups(self == Self::DeadNames)?));
                bed.cluster.masters[victim].kill();
                undo.push(Undo::StartMaster(victim));
            }
            Self::Stuck(part) => {
                let file = bed
                    .dir()
                    .join(format!("{part}-{}", process.pid().context("it is not running")?));
                fs::write(&file, "")?;
                undo.push(Undo::RemoveFile(file));
            }
            Self::Replaced => {
                for master in (victim..bed.cluster.masters.len()).chain(0..victim) {
                    bed.cluster.masters[master].kill();
                    fs::remove_dir_all(&bed.cluster.data_dirs[master])?;
                    operate::replace_wiped(bed, master).await?;
                }
            }
        }
        Ok(Sick { victim, guard, undo })
    }

    /// Drops the packets to `host`, or for `Mute` the packets from it.
    pub(super) fn cut(self, bed: &mut Testbed, host: &str) -> Result<Undo> {
        let others: Vec<_> = match self {
            Self::DeafToNodes => (0..bed.cluster.clients.len()).map(client_host).collect(),
            Self::DeafToMostNodes => (1..bed.cluster.clients.len())
                .map(|n| client_host(n - 1))
                .collect(),
            _ => bed.network.hosts().map(|other| other.name.clone()).collect(),
        };
        let cut = |other: &String| match self {
            Self::Mute => bed.network.cut(host, other),
            _ => bed.network.cut(other, host),
        };
        Ok(Undo::Rules(
            others
                .iter()
                .filter(|other| **other != host)
                .map(cut)
                .collect::<Result<_>>()?,
        ))
    }
}

impl Sick {
    /// Removes the fault, and restarts a master that has exited because of it.
    pub async fn heal(self, bed: &mut Testbed) -> Result<()> {
        drop(self.guard);
        for step in self.undo {
            step.apply(bed).await?;
        }
        Ok(())
    }
}

impl Testbed {
    /// Enables every [`Sickness`], and slow disks. Call it before any process starts.
    pub fn allow_sickness(&mut self) -> Result<()> {
        let dir = self.dir().display().to_string();
        for process in self.cluster.masters.iter_mut().chain(&mut self.cluster.clients) {
            process.pipe_log();
            process.set_env("MOONCAKE_STALLS", &dir);
        }
        self.allow_slow_disks()
    }

    /// The liveness check: creates a model in the served `directory`, and stages it on a client through the load balancer.
    /// The job is named `id`. If it fails because the node was down, it is retried with a suffix on the id.
    pub async fn complete_new_job(&self, directory: &Path, id: &str, client: usize) -> Result<()> {
        let (model, node) = (
            Model::create(&directory.join(id), id, &[("weights.bin", 4096)])?,
            &self.cluster.nodes[client],
        );
        let mut body = model.request(id, &format!("{}/{id}", self.source()?.url), node, &[node])?;
        let url = format!("{}{JOBS_PATH}", self.url());
        let (started, mut is_acknowledged) = (Instant::now(), false);
        loop {
            // A retry of the request returns the job's status. The typed client would hide the 201 that reveals a
            // lost job.
            let send = async {
                let response = self
                    .cluster
                    .http
                    .post(&url)
                    .json(&body)
                    .timeout(REQUEST_TIMEOUT)
                    .send()
                    .await?;
                reqwest::Result::Ok((response.status().as_u16(), response.json::<Value>().await?))
            };
            match send.await {
                Ok((201, _)) if is_acknowledged => bail!("the acknowledged job {id} was lost"),
                Ok((_, job)) if job["status"] == "completed" => {
                    return model
                        .assert_equal(job["placements"][0]["local_path"].as_str().context("no path")?);
                }
                last if started.elapsed() > READY_DEADLINE => bail!("job {id} does not complete: {last:?}"),
                Ok((_, job)) if job["status"] == "failed" => {
                    ensure!(job["last_error"].to_string().contains("down"), "{job:#}");
                    (body["job_id"], is_acknowledged) =
                        (format!("{id}-{}", started.elapsed().as_millis()).into(), false);
                }
                last => is_acknowledged |= matches!(last, Ok((200 | 201, _))),
            }
            tokio::time::sleep(POLL).await;
        }
    }
}
