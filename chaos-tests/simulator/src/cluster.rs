//! The hosts of one simulation, and the loop that advances them.

use crate::{
    disk::{CommittedLog, Disk},
    interpose::{self, now},
    network::{self, Host, Network, ip},
    process::Process,
    timeline,
};
use futures_util::StreamExt;
use mooncake_master::{config::Config, resources::Resources, server};
use mooncake_runtime::process::Stop;
use rand::{RngExt, SeedableRng, rngs::StdRng};
use std::{collections::BTreeMap, ops::RangeInclusive, sync::Arc, time::Duration};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

pub const NODES: RangeInclusive<Host> = 11..=13;
/// The host that runs the callers, their load balancer and the probes.
pub const CALLERS: Host = 20;
pub const OPERATOR: Host = 21;
/// The host that sends the checks' requests.
pub const AUDITOR: Host = 22;
/// The cluster version of the last release.
pub const HELD_VERSION: u32 = mooncake_state::MIN_CLUSTER_VERSION;
/// The version that the masters support. It is above the hold even while this release adds none.
pub const NEXT_VERSION: u32 = HELD_VERSION + 1;
pub const RPC_PORT: u16 = 50051;
pub const HTTP_PORT: u16 = 9003;
/// The cluster secret and the admin token.
pub const SECRET: &str = "0123456789abcdef0123456789abcdef";
/// The id of the master of an unrelated cluster that has the same secret.
pub const STRANGER_ID: u64 = 99;

pub fn url(host: Host) -> String {
    format!("http://{}:{HTTP_PORT}", ip(host))
}

/// The settings that stay fixed throughout a simulation.
#[derive(Clone, Copy, Debug)]
pub struct Setup {
    pub masters: Host,
    /// The masters advertise names instead of IP addresses.
    pub uses_names: bool,
    pub snapshot_every: u64,
}

impl Setup {
    /// The spare host, on which a replacement master runs.
    pub fn spare(self) -> Host {
        self.masters + 1
    }

    pub fn master_hosts(self) -> RangeInclusive<Host> {
        1..=self.spare()
    }

    pub fn hosts(self) -> impl Iterator<Item = Host> {
        self.master_hosts()
            .chain(NODES)
            .chain([CALLERS, OPERATOR, AUDITOR])
    }

    pub fn address(self, host: Host, port: u16) -> String {
        match self.uses_names {
            true => format!("{}:{port}", network::name(host)),
            false => format!("{}:{port}", ip(host)),
        }
    }
}

pub struct Cluster {
    pub setup: Setup,
    /// The running processes. They are declared before `network` so that they are dropped first, because dropping their
    /// sockets needs the network.
    pub processes: BTreeMap<Host, Process>,
    pub network: Network,
    pub disks: BTreeMap<Host, Arc<Disk>>,
    pub log: Arc<CommittedLog>,
    /// The master that the operator removes, which may then exit.
    pub leaving: Option<Host>,
    /// The masters that start with `--max-cluster-version`.
    pub holding: Vec<Host>,
    /// The last time at which a master exited after it was told to stop.
    pub last_stop: Duration,
    /// The senders for stop signals, for each master that has not been told to stop yet.
    signals: BTreeMap<Host, mpsc::Sender<Stop>>,
}

impl Cluster {
    pub fn new(setup: Setup, rng: &mut StdRng) -> std::io::Result<Self> {
        std::fs::write("secret", SECRET)?;
        let log = Arc::<CommittedLog>::default();
        Ok(Self {
            setup,
            processes: BTreeMap::new(),
            network: Network::new(setup.hosts(), StdRng::seed_from_u64(rng.random())),
            disks: setup
                .master_hosts()
                .map(|host| (host, Arc::new(Disk::new(log.clone()))))
                .collect(),
            log,
            leaving: None,
            holding: Vec::new(),
            last_stop: Duration::ZERO,
            signals: BTreeMap::new(),
        })
    }

    /// Starts `main` as the host's process. Kills the previous process, if there is one.
    pub fn spawn(&mut self, host: Host, main: impl Future<Output = anyhow::Result<()>> + Send + 'static) {
        self.processes
            .insert(host, Process::new(host, &self.network, main));
    }

    /// Starts the host's master unless it is running. One that is stopping is killed first.
    pub fn ensure_master(&mut self, host: Host) {
        if self.processes.contains_key(&host) && self.signals.contains_key(&host) {
            return;
        }
        let setup = self.setup;
        let member = |id| {
            format!(
                "{id}={}/{}",
                setup.address(id, RPC_PORT),
                setup.address(id, HTTP_PORT)
            )
        };
        let flags = match host == setup.spare() {
            true => String::new(),
            false => format!(
                "--bootstrap --initial-cluster {}",
                Vec::from_iter((1..=setup.masters).map(member)).join(",")
            ),
        };
        self.start_master(host, host.into(), self.disks[&host].clone(), &flags);
    }

    /// Starts an unrelated single-master cluster on this host.
    pub fn start_stranger(&mut self, host: Host) {
        self.leaving = None;
        self.holding.retain(|other| *other != host);
        self.start_master(host, STRANGER_ID, Arc::default(), "--bootstrap");
    }

    fn start_master(&mut self, host: Host, id: u64, disk: Arc<Disk>, flags: &str) {
        let (ip, every) = (ip(host), self.setup.snapshot_every);
        let [rpc, http] = [RPC_PORT, HTTP_PORT].map(|port| self.setup.address(host, port));
        let command = format!(
            "mooncake_master --node-id {id} --data-dir master-{id} --cluster-secret-file secret --admin-token-file secret \
             --rpc-address {ip}:{RPC_PORT} --http-address {ip}:{HTTP_PORT} --advertise-rpc-address {rpc} \
             --advertise-http-address {http} --snapshot-every {every} --snapshot-keep {} {flags}",
            every / 5
        );
        let hold = self.holding.contains(&host).then_some(HELD_VERSION);
        let (signal, signals) = mpsc::channel(1);
        self.signals.insert(host, signal);
        self.spawn(host, async move {
            let mut config = Config::load(command.split_whitespace().map(Into::into))?;
            config.max_cluster_version = hold;
            let mut resources = Resources::default();
            resources.versions.supported = NEXT_VERSION;
            resources.engine = Some(disk);
            resources.runtime = Some(tokio::runtime::Handle::current());
            Ok(server::serve(config, resources, ReceiverStream::new(signals).boxed()).await?)
        });
    }

    /// Gives the stopped master this disk, and runs `recover` or `restore` on it.
    pub fn offline(&mut self, host: Host, disk: Disk, command: &str) -> anyhow::Result<()> {
        let (disk, mut resources) = (Arc::new(disk), Resources::default());
        resources.versions.supported = NEXT_VERSION;
        resources.engine = Some(disk.clone());
        self.disks.insert(host, disk);
        let command = format!("mooncake_master {command} --node-id {host} --data-dir master-{host}");
        let arguments = command.split_whitespace().map(Into::into).collect();
        mooncake_master::offline::perform(arguments, resources)
            .map(drop)
            .map_err(anyhow::Error::msg)
    }

    /// Sends these requests from the host [`AUDITOR`], and runs the cluster until they have finished.
    pub fn audit<T: Send + 'static>(&mut self, requests: impl Future<Output = T> + Send + 'static) -> T {
        let (sender, result) = std::sync::mpsc::channel();
        self.spawn(AUDITOR, async move {
            let _ = sender.send(requests.await);
            Ok(())
        });
        while self.processes.contains_key(&AUDITOR) {
            self.run_for(Duration::from_millis(10));
        }
        result.try_recv().expect("the auditor has not panicked")
    }

    /// Sends a simulated SIGTERM to the host's master.
    pub fn terminate(&mut self, host: Host) {
        if let (Some(signal), Some(process)) = (self.signals.remove(&host), self.processes.get_mut(&host)) {
            let _ = signal.try_send(Stop::Terminate);
            process.interrupt();
        }
    }

    pub fn run_for(&mut self, time: Duration) {
        let end = now() + time;
        self.network.transmit();
        while now() < end {
            interpose::tick();
            let (mut is_active, now, mut ended) = (self.network.deliver(), now(), Vec::new());
            for (host, process) in &mut self.processes {
                if process.is_due(now) {
                    is_active = true;
                    ended.extend(process.run().map(|result| (*host, result)));
                }
            }
            for (host, result) in ended {
                self.exited(host, result);
            }
            if is_active {
                self.network.transmit();
            }
        }
    }

    fn exited(&mut self, host: Host, result: anyhow::Result<()>) {
        self.processes.remove(&host);
        if host < CALLERS {
            self.last_stop = now();
        }
        let error = match result {
            Ok(()) if self.signals.contains_key(&host) => anyhow::anyhow!("nothing has stopped it"),
            Ok(()) => return,
            Err(error) => error,
        };
        // Two errors are expected: a master whose disk hangs fails to stop in time, and a removed master exits with
        // code 3.
        let is_expected = error.downcast_ref::<server::RunError>().is_some_and(|error| {
            !self.signals.contains_key(&host) || (self.leaving == Some(host) && error.exit_code() == 3)
        });
        if !is_expected {
            timeline::fail("keeps_running", format!("host {host} exited: {error:#}"));
        }
    }
}
