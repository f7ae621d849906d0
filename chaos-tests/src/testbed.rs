//! The testbed: the real binaries, one network namespace each, on one bridge.
//!
//! ```no_run
//! # async fn f() -> anyhow::Result<()> {
//! use mooncake_testbed::testbed::{Testbed, TestbedOptions};
//! let mut bed = Testbed::start(TestbedOptions { masters: 3, clients: 2, ..Default::default() }).await?;
//! let leader = bed.cluster.leader().await?;
//! bed.cluster.masters[leader].kill();
//! bed.network.partition(&[&["m1", "m2"], &["m3"]])?;
//! bed.network.heal()?;
//! let nodes = bed.cluster.api()?.nodes().await?;
//! bed.finish();
//! # Ok(()) }
//! ```
//!
//! The hosts are the masters `m1`, `m2`, … (numbered by initial Raft id), the clients `c0`, `c1`, …, the load balancer
//! `lb` and the source `src`. All are reachable from the default namespace. Everything that a run creates is always
//! removed; see [`run`]. If a test does not reach [`Testbed::finish`], the logs of all processes are kept below the
//! target directory, and their path is printed.
//!
//! Needs root, iproute2, nftables, and for the balancers haproxy and nginx. The hosts share this machine's CPUs and
//! page cache.

mod balancer;
mod direct_io;
mod names;
mod namespace;
pub mod network;
pub mod run;
mod slow_sync;
pub mod thin_disk;
pub mod tool;
pub mod wire;

pub use balancer::{Balancer, BalancerKind};
pub use direct_io::DirectIo;
pub use namespace::{Namespace, command};
pub use network::{Host, Network, Rule, Traffic, parse_rate};
pub use wire::{Wire, WireFault};

pub use slow_sync::SlowSyncs;

use crate::{
    cluster::{Cluster, ClusterOptions, Layout, READY_DEADLINE, Seat},
    disk::Disk,
    process::{Process, binary_path},
    source::HttpSource,
};
use anyhow::{Context, Result, bail, ensure};
use run::Run;
use std::{
    net::SocketAddrV4,
    path::{Path, PathBuf},
    sync::atomic::{AtomicUsize, Ordering},
    time::{Duration, Instant},
};
use tokio::sync::SemaphorePermit;

const POLL: Duration = Duration::from_millis(20);
const RPC_PORT: u16 = 50051;
const MASTER_HTTP_PORT: u16 = 9003;
const DATA_PORT: u16 = 50052;
const CLIENT_HTTP_PORT: u16 = 9300;
const SOURCE_PORT: u16 = 8000;
/// The last byte of the IP address of the source, the balancer, the first master and the first client.
const SOURCE_HOST: u8 = 5;
const BALANCER_HOST: u8 = 10;
const FIRST_MASTER: u8 = 11;
const FIRST_CLIENT: u8 = 101;
const MAX_MASTERS: usize = 9;
const MAX_CLIENTS: usize = 150;
/// A cluster that listens beyond loopback needs a secret. Its value does not matter.
const SECRET: &str = "the secret of every cluster in a testbed";
const FAKETIME_DIR: &str = "/usr/lib";

/// The size and configuration of a testbed.
#[derive(Clone, Debug)]
pub struct TestbedOptions {
    /// Number of masters, all voters.
    pub masters: usize,
    /// Number of clients.
    pub clients: usize,
    /// Rate of every master's, client's and the source's link in bits per second, both ways.
    pub link: Option<u64>,
    /// The load balancer to start in front of the masters, if any.
    pub balancer: Option<BalancerKind>,
    /// Puts each master's data directory on its own disk of this size, into which faults can be injected.
    pub master_disk_bytes: Option<u64>,
    /// Puts each client's store on its own disk of this size, into which faults can be injected.
    pub client_disk_bytes: Option<u64>,
    /// Puts all clients' stores in one tmpfs of this size, for measurements that should not depend on this machine's
    /// disk.
    pub client_memory_bytes: Option<u64>,
    /// Lets a test set the wall clock of each master and client ([`Testbed::set_clock`]).
    pub clocks: bool,
    /// Further arguments of every master.
    pub master_args: Vec<String>,
    /// Further arguments of every client.
    pub client_args: Vec<String>,
    /// The source prefixes that clients may read from, in addition to the testbed's own source.
    pub allow_sources: Vec<String>,
}

impl Default for TestbedOptions {
    fn default() -> Self {
        Self {
            masters: 3,
            clients: 3,
            link: None,
            balancer: Some(BalancerKind::HaProxy),
            master_disk_bytes: None,
            client_disk_bytes: None,
            client_memory_bytes: None,
            clocks: false,
            master_args: Vec::new(),
            client_args: Vec::new(),
            allow_sources: Vec::new(),
        }
    }
}

/// A cluster in network namespaces. The fields are ordered so that the processes are dropped before the disks and the
/// network that they use.
pub struct Testbed {
    /// Masters and clients, their addresses, and requests to them.
    pub cluster: Cluster,
    /// The load balancer.
    pub balancer: Option<Balancer>,
    /// Disk of each master, with `master_disk_bytes`.
    pub master_disks: Vec<Disk>,
    /// Disk of each client, with `client_disk_bytes`.
    pub client_disks: Vec<Disk>,
    /// Hosts, links and partitions.
    pub network: Network,
    source: Option<HttpSource>,
    link: Option<u64>,
    clocks: bool,
    has_names: bool,
    finished: bool,
    run: Run,
    _turn: SemaphorePermit<'static>,
}

impl Testbed {
    /// Starts everything and waits until every master is ready, every node is up and the balancer responds.
    pub async fn start(options: TestbedOptions) -> Result<Self> {
        Self::start_with(options, |_| Ok(())).await
    }

    /// Like [`Testbed::start`], calling `setup` before any process starts.
    pub async fn start_with(
        options: TestbedOptions,
        setup: impl FnOnce(&mut Self) -> Result<()>,
    ) -> Result<Self> {
        let mut bed = Self::prepare(options.clone()).await?;
        setup(&mut bed)?;
        bed.cluster.start_all().await?;
        if let Some(kind) = options.balancer {
            bed.start_balancer(kind).await?;
        }
        Ok(bed)
    }

    /// Three masters and a node with TLS, behind a balancer.
    pub async fn start_secure_behind(kind: BalancerKind) -> Result<Self> {
        let options = TestbedOptions {
            clients: 1,
            balancer: Some(kind),
            ..Default::default()
        };
        Self::start_with(options, |bed| bed.cluster.secure()).await
    }

    /// Creates the hosts, disks and directories, without starting any process.
    pub async fn prepare(options: TestbedOptions) -> Result<Self> {
        ensure!(
            (1..=MAX_MASTERS).contains(&options.masters) && options.clients <= MAX_CLIENTS,
            "a testbed has 1 to {MAX_MASTERS} masters and 0 to {MAX_CLIENTS} clients"
        );
        ensure!(
            options.client_disk_bytes.is_none() || options.client_memory_bytes.is_none(),
            "clients have disks that fail, or memory, not both"
        );
        let turn = Cluster::shared_turn().await?;
        let run = Run::begin()?;
        let dir = run.dir().to_owned();
        let mut hosts = vec![("lb".to_owned(), BALANCER_HOST), ("src".to_owned(), SOURCE_HOST)];
        hosts.extend((0..options.masters).map(|i| (master_host(i), FIRST_MASTER + i as u8)));
        hosts.extend((0..options.clients).map(|i| (client_host(i), FIRST_CLIENT + i as u8)));
        let network = Network::create(&run, &hosts)?;
        if let Some(rate) = options.link {
            for (name, _) in hosts.iter().filter(|(name, _)| name != "lb") {
                network.shape(name, Some(rate))?;
            }
        }
        let (mut master_disks, mut client_disks) = (Vec::new(), Vec::new());
        let (mut masters, mut clients) = (Vec::new(), Vec::new());
        for i in 0..options.masters {
            let name = format!("master-{}", i + 1);
            let directory = directory(&dir, &name, options.master_disk_bytes, &mut master_disks)?;
            masters.push(seat(
                network.host(&master_host(i))?,
                RPC_PORT,
                MASTER_HTTP_PORT,
                directory,
            ));
        }
        let roots = match options.client_memory_bytes {
            Some(bytes) => memory(&dir, bytes)?,
            None => dir.clone(),
        };
        for i in 0..options.clients {
            let name = format!("client-{i}");
            let directory = directory(&roots, &name, options.client_disk_bytes, &mut client_disks)?;
            clients.push(seat(
                network.host(&client_host(i))?,
                DATA_PORT,
                CLIENT_HTTP_PORT,
                directory,
            ));
        }
        let source = format!("http://{}:{SOURCE_PORT}/", network.host("src")?.address);
        let mut allow_sources = options.allow_sources;
        allow_sources.push(source);
        let cluster_options = ClusterOptions {
            masters: options.masters,
            clients: options.clients,
            allow_sources,
            master_args: options.master_args,
            client_args: options.client_args,
            secret: Some(SECRET.into()),
            ..Default::default()
        };
        let layout = Layout {
            dir,
            masters,
            clients,
        };
        let mut bed = Self {
            cluster: Cluster::lay_out(&cluster_options, layout)?,
            balancer: None,
            master_disks,
            client_disks,
            network,
            source: None,
            link: options.link,
            clocks: options.clocks,
            has_names: false,
            finished: false,
            run,
            _turn: turn,
        };
        if options.clocks {
            bed.give_clocks()?;
        }
        Ok(bed)
    }

    /// The run's number, directory and names.
    pub fn run(&self) -> &Run {
        &self.run
    }

    /// The run's directory, which has the logs, the data and the balancer's configuration.
    pub fn dir(&self) -> &Path {
        self.run.dir()
    }

    /// The rate that links were given at the start.
    pub fn link(&self) -> Option<u64> {
        self.link
    }

    /// Base URL of the load balancer, or of the first master where there is none.
    pub fn url(&self) -> &str {
        match &self.balancer {
            Some(balancer) => &balancer.url,
            None => &self.cluster.endpoints[0],
        }
    }

    /// Starts the load balancer, and waits until it forwards requests.
    pub async fn start_balancer(&mut self, kind: BalancerKind) -> Result<()> {
        ensure!(self.balancer.is_none(), "there is a balancer already");
        let balancer = Balancer::start(kind, &self.cluster, self.network.host("lb")?)?;
        let url = format!("{}/readyz", balancer.url);
        self.balancer = Some(balancer);
        let until = Instant::now() + READY_DEADLINE;
        loop {
            let answer = self.cluster.http.get(&url).send().await;
            if answer.as_ref().is_ok_and(|a| a.status().is_success()) {
                return Ok(());
            }
            let process = self.balancer.as_mut().map(|b| &mut b.process);
            if let Some(process) = process
                && (!process.is_running() || Instant::now() >= until)
            {
                bail!(
                    "the load balancer does not pass requests on: {answer:?}\n{}",
                    process.log_tail()
                );
            }
            tokio::time::sleep(POLL).await;
        }
    }

    /// Starts HAProxy with the shipped configuration in front of other `servers`, with `check` as its health check
    /// path.
    pub fn balancer_for(&self, servers: &[String], check: &str) -> Result<Balancer> {
        Balancer::start_for(self.run.dir(), self.network.host("lb")?, servers, check)
    }

    /// Serves the files below `directory` from the host `src`; clients may read from it. Replaces an earlier one.
    pub async fn serve(&mut self, directory: &Path) -> Result<&HttpSource> {
        self.source = None;
        let host = self.network.host_mut("src")?;
        let address = format!("{}:{SOURCE_PORT}", host.address);
        let directory = directory.to_owned();
        let source = host
            .runtime()?
            .spawn(async move { HttpSource::listen(&directory, &address).await })
            .await??;
        Ok(self.source.insert(source))
    }

    /// The source that [`Testbed::serve`] started.
    pub fn source(&self) -> Result<&HttpSource> {
        self.source.as_ref().context("this testbed serves no folder")
    }

    /// Routes the connections from host `from` to the address `to` through a [`Wire`] proxy. Existing connections are
    /// reset, so that they reconnect through it. [`Testbed::remove_wire`] undoes this.
    pub async fn add_wire(&mut self, from: &str, to: SocketAddrV4) -> Result<(Wire, u64)> {
        let runtime = self.network.host_mut(from)?.runtime()?.clone();
        let wire = Wire::start(&runtime, to).await?;
        let rule = Rule::Redirect { to, port: wire.port };
        let token = self.network.add_rule(from, rule)?;
        Ok((wire, token))
    }

    /// Removes a proxy. Its connections break, and new ones are direct.
    pub fn remove_wire(&mut self, wire: Wire, token: u64) -> Result<()> {
        self.network.remove_rules(&[token])?;
        drop(wire);
        Ok(())
    }

    /// Data address of a client.
    pub fn data_address(&self, client: usize) -> Result<SocketAddrV4> {
        Ok(SocketAddrV4::new(
            self.network.host(&client_host(client))?.address,
            DATA_PORT,
        ))
    }

    /// RPC address of a master.
    pub fn rpc_address(&self, master: usize) -> Result<SocketAddrV4> {
        Ok(SocketAddrV4::new(
            self.network.host(&master_host(master))?.address,
            RPC_PORT,
        ))
    }

    /// Prepares another master on its own host, which is created unless an earlier master left it. The master is not
    /// started, is not a member yet, and has no disk that can fail. Returns its index.
    pub fn add_master(&mut self) -> Result<usize> {
        let index = self.cluster.masters.len();
        ensure!(index < MAX_MASTERS, "a testbed has at most {MAX_MASTERS} masters");
        let name = master_host(index);
        if self.network.host(&name).is_err() {
            self.network.add(&name, FIRST_MASTER + index as u8)?;
            self.network.shape(&name, self.link)?;
        }
        let used = self.cluster.ids.len() + self.cluster.retired.len();
        let directory = self.dir().join(format!("master-data-{}", used + 1));
        let seat = seat(self.network.host(&name)?, RPC_PORT, MASTER_HTTP_PORT, directory);
        let index = self.cluster.add_master_at(seat)?;
        if self.clocks {
            self.set_clock(&name, 0)?;
            let file = self.clock_file(&name).display().to_string();
            self.cluster.masters[index].set_env("FAKETIME_TIMESTAMP_FILE", file);
        }
        Ok(index)
    }

    /// Offsets the wall clock of one host's process (such as `m1` or `c0`) by `offset_s`, whether or not it is running.
    /// Its monotonic clock is unaffected. Needs the `clocks` option.
    pub fn set_clock(&self, host: &str, offset_s: i64) -> Result<()> {
        ensure!(self.clocks, "this testbed was started without `clocks`");
        // Replace the file atomically, because libfaketime may read it at any time.
        let (path, new) = (self.clock_file(host), self.clock_file(&format!("{host}.new")));
        std::fs::write(&new, format!("{offset_s:+}s\n"))?;
        std::fs::rename(new, path)?;
        Ok(())
    }

    fn clock_file(&self, host: &str) -> PathBuf {
        self.dir().join(format!("clock-{host}"))
    }

    /// Preloads libfaketime into each process, so that its clock can be changed while it runs, with no support in the
    /// product.
    fn give_clocks(&mut self) -> Result<()> {
        let library = walkdir::WalkDir::new(FAKETIME_DIR)
            .max_depth(3)
            .into_iter()
            .filter_map(Result::ok)
            .find(|e| e.file_name() == "libfaketime.so.1")
            .context("libfaketime.so.1 is not below /usr/lib: install Debian's libfaketime")?;
        let hosts: Vec<String> = (0..self.cluster.masters.len())
            .map(master_host)
            .chain((0..self.cluster.clients.len()).map(client_host))
            .collect();
        for host in &hosts {
            self.set_clock(host, 0)?;
        }
        let files: Vec<String> = hosts
            .iter()
            .map(|h| self.clock_file(h).display().to_string())
            .collect();
        let processes = self.cluster.masters.iter_mut().chain(&mut self.cluster.clients);
        for (process, file) in processes.zip(files) {
            process.preload(&library.path().display().to_string());
            process.set_env("FAKETIME_TIMESTAMP_FILE", file);
            process.set_env("FAKETIME_NO_CACHE", "1");
            process.set_env("FAKETIME_DONT_FAKE_MONOTONIC", "1");
            process.set_env("NO_FAKE_STAT", "1");
        }
        Ok(())
    }

    /// Marks the test as passed, and removes the testbed. Without this call, the logs are kept.
    pub fn finish(mut self) {
        self.finished = true;
    }

    fn keep_logs(&self) -> Result<PathBuf> {
        let target = binary_path("..")?;
        static KEPT: AtomicUsize = AtomicUsize::new(0);
        let name = format!("{}-{}", std::process::id(), KEPT.fetch_add(1, Ordering::Relaxed));
        let directory = target.join("chaos-logs").join(name);
        std::fs::create_dir_all(&directory)?;
        for entry in std::fs::read_dir(self.dir())? {
            let path = entry?.path();
            let wanted = path
                .extension()
                .is_some_and(|e| e == "log" || e == "cfg" || e == "conf");
            if let (true, Some(name)) = (wanted, path.file_name()) {
                std::fs::copy(&path, directory.join(name))?;
            }
        }
        Ok(directory.canonicalize()?)
    }
}

impl Drop for Testbed {
    fn drop(&mut self) {
        if !self.finished {
            match self.keep_logs() {
                Ok(directory) => eprintln!("testbed: logs are kept in {}", directory.display()),
                Err(e) => eprintln!("testbed: the logs could not be kept: {e:#}"),
            }
        }
        let processes = self.cluster.masters.iter_mut().chain(&mut self.cluster.clients);
        processes.for_each(Process::kill);
    }
}

/// Host of master `i`.
pub fn master_host(i: usize) -> String {
    format!("m{}", i + 1)
}

/// Host of client `i`.
pub fn client_host(i: usize) -> String {
    format!("c{i}")
}

fn seat(host: &Host, port: u16, http_port: u16, directory: PathBuf) -> Seat {
    Seat {
        address: format!("{}:{port}", host.address),
        http: format!("{}:{http_port}", host.address),
        namespace: Some(host.namespace.clone()),
        directory,
    }
}

/// Mounts a tmpfs below `dir`. It is unmounted when the run is removed.
fn memory(dir: &Path, bytes: u64) -> Result<PathBuf> {
    let path = dir.join("memory");
    std::fs::create_dir(&path)?;
    let size = format!("size={bytes}");
    command(
        "mount",
        &["-t", "tmpfs", "-o", &size, "tmpfs", &path.display().to_string()],
        "",
    )?;
    Ok(path)
}

/// The path of a process's data directory, on a new disk if `size` is given. It is a subdirectory of that disk, because
/// the disk's root has `lost+found`.
fn directory(dir: &Path, name: &str, size: Option<u64>, disks: &mut Vec<Disk>) -> Result<PathBuf> {
    let Some(size) = size else {
        return Ok(dir.join(name));
    };
    let disk = Disk::create(dir, name, size)?;
    let directory = disk.path().join("data");
    disks.push(disk);
    Ok(directory)
}
