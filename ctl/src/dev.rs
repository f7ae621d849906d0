//! `mooncakectl dev`: three masters and three nodes on loopback, from the installed programs.

mod process;

use crate::{atomic_file, error::Failure, options::Globals};
use mooncake_proto::{api::generate_token, text::escape};
use mooncake_runtime::process::Signals;
use process::{Process, Spec};
use serde_json::json;
use std::{
    collections::BTreeMap,
    env,
    fs::{self, File, Permissions, TryLockError},
    io::{self, IsTerminal},
    net::{Ipv4Addr, SocketAddr, TcpListener},
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};
use tokio::signal::unix::{SignalKind, signal};

const RPC_PORTS: [u16; 3] = [50051, 50061, 50071];
const API_PORTS: [u16; 3] = [9003, 9013, 9023];
const DATA_PORTS: [u16; 3] = [25001, 25002, 25003];
const NODE_HTTP_PORTS: [u16; 3] = [9300, 9310, 9320];
const HUB_PORTS: [u16; 3] = [9301, 9311, 9321];

const START_TIMEOUT: Duration = Duration::from_secs(60);
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The cluster secret, which keeps other users from joining as a node or a master.
const SECRET_FILE: &str = "cluster.secret";
const DATA_DIR_PREFIX: &str = "offset-";
const CLUSTER_FILE: &str = "cluster.json";
const CONFLICT_REMEDY: &str =
    "Stop it, or use other ports (--port-offset N) and another directory (--dir DIR)";

/// The name prefixes of the environment variables that hold or locate the user's credentials. The nodes inherit these
/// variables, and `cluster.json` never records them.
const LOGINS: &[&str] = &[
    "AWS_",
    "AZURE_",
    "DOCKER_CONFIG",
    "GOOGLE_",
    "HF_",
    "HOME",
    "PATH",
    "XDG_CACHE_HOME",
];
/// All processes inherit these variables, and `cluster.json` records them.
const INHERITED: &[&str] = &[
    "RUST_LOG",
    "RUST_BACKTRACE",
    "LD_LIBRARY_PATH",
    "HF_ENDPOINT",
    "HF_TOKEN_PATH",
    "SSL_CERT_FILE",
    "SSL_CERT_DIR",
    "http_proxy",
    "https_proxy",
    "all_proxy",
    "no_proxy",
    "HTTP_PROXY",
    "HTTPS_PROXY",
    "ALL_PROXY",
    "NO_PROXY",
];

const DETAILS: &str = "\
Example:
  mooncakectl dev --allow-source ./models
  mooncakectl distribute ./models/llama --all --watch     # in another terminal

The cluster listens on 127.0.0.1 without TLS or tokens, and serves only you and root. Its data stays \
in DIR, and the next run continues with it.

DIR/cluster.json lists each process with its pid, arguments and environment. Kill one to watch a failover; if you \
start it again, it is stopped with the others. The nodes use your own logins: that of `hf auth login`, Docker's, and the \
variables HF_*, AWS_*, GOOGLE_* and AZURE_*. Those are not written to DIR.";

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Run a local cluster of three masters and three nodes until Ctrl-C
    #[command(after_help = DETAILS)]
    Dev(Args),
}

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Directory for data, logs and cluster.json
    #[arg(long, default_value = ".mooncake")]
    dir: PathBuf,
    /// Directory or URL prefix that the nodes may read models from, in addition to hf://; repeatable
    #[arg(long, value_name = "PREFIX")]
    allow_source: Vec<String>,
    /// Add N (0 to 10000) to every port. Each offset is a separate cluster with its own data
    #[arg(long, value_name = "N", default_value_t = 0, value_parser = clap::value_parser!(u16).range(..=10000))]
    port_offset: u16,
}

impl Args {
    /// The data directory's name includes the port offset, because the stored membership has the masters' addresses.
    fn data_dir_name(&self) -> String {
        format!("{DATA_DIR_PREFIX}{}", self.port_offset)
    }

    fn addresses(&self, ports: [u16; 3]) -> [SocketAddr; 3] {
        ports.map(|port| (Ipv4Addr::LOCALHOST, port + self.port_offset).into())
    }
}

pub(crate) async fn run(cli: &Globals, Command::Dev(args): &Command) -> Result<(), Failure> {
    let mut signals = Signals::new().map_err(Failure::usage)?;
    let mut hangup = signal(SignalKind::hangup()).map_err(Failure::usage)?;
    let dir = absolute(&args.dir)?;
    let specs = specs(args, &dir)?;
    check_ports(&specs)?;
    let dir = Path::new(&dir);
    let _lock = lock(dir)?;
    keep_private(dir, args)?;

    let mut processes = Vec::new();
    let result = tokio::select! {
        result = serve(cli, args, dir, specs, &mut processes) => result,
        _ = signals.next() => Ok(()),
        _ = hangup.recv() => Ok(()),
    };
    process::stop(&mut processes, &mut signals).await;
    result
}

/// Starts the cluster and reports the processes that exit. Returns only on failure.
async fn serve(
    cli: &Globals,
    args: &Args,
    dir: &Path,
    specs: Vec<Spec>,
    processes: &mut Vec<Process>,
) -> Result<(), Failure> {
    let cluster_file = dir.join(CLUSTER_FILE);
    remove(&cluster_file)?;
    let environment = BTreeMap::from_iter(
        INHERITED
            .iter()
            .filter_map(|&name| Some((name, env::var(name).ok()?))),
    );
    for spec in specs {
        let is_login =
            |name: &str| spec.role == "client" && LOGINS.iter().any(|start| name.starts_with(start));
        let logins = Vec::from_iter(env::vars_os().filter(|(name, _)| name.to_str().is_some_and(is_login)));
        processes.push(Process::start(spec, environment.clone(), logins)?);
    }
    let endpoints = args
        .addresses(API_PORTS)
        .map(|address| format!("http://{address}"));
    // The file is private, because a proxy URL in it can contain a password.
    let text = format!("{:#}\n", json!({"endpoints": endpoints, "processes": processes}));
    atomic_file::write(&cluster_file, &text, Some(0o600))?;
    wait_until_ready(processes).await?;

    let ui = format!("{}/ui", endpoints[0]);
    let hub = format!("http://{}", args.addresses(HUB_PORTS)[0]);
    if cli.json {
        println!(
            "{}",
            json!({"endpoints": endpoints, "ui": ui, "hub": hub, "cluster_file": cluster_file})
        );
    } else {
        println!(
            "Endpoint:  {}\nWeb page:  {ui}\nHub:       {hub} (for HF_ENDPOINT)\nProcesses: {}",
            endpoints[0],
            escape(&cluster_file.to_string_lossy())
        );
    }
    if !cli.json && io::stdout().is_terminal() {
        // `wait` and `follow` look for a node at its usual port.
        let node = processes
            .iter()
            .map(|process| &process.spec)
            .find(|spec| spec.role == "client" && args.port_offset > 0);
        let root = node.map_or_default(|node| {
            format!(
                " MOONCAKE_ROOT='{}'",
                escape(&node.data_dir.replace('\'', r"'\''"))
            )
        });
        eprintln!(
            "\nThe cluster is up, without TLS or tokens. Ctrl-C stops it. In another terminal, try:\n  \
             export MOONCAKE_ENDPOINTS={}{root}\n  mooncakectl pin create demo hf://distilbert/distilgpt2 --weights auto --all --watch",
            endpoints.join(",")
        );
    }
    loop {
        for message in processes.iter_mut().filter_map(Process::take_exit) {
            eprintln!("mooncakectl: {}", escape(&message));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn specs(args: &Args, dir: &str) -> Result<Vec<Spec>, Failure> {
    let (master, client) = (find_program("mooncake_master")?, find_program("mooncake_client")?);
    let [rpc, api, data, http] =
        [RPC_PORTS, API_PORTS, DATA_PORTS, NODE_HTTP_PORTS].map(|ports| args.addresses(ports));
    let members = [0, 1, 2]
        .map(|i| format!("{}={}/{}", i + 1, rpc[i], api[i]))
        .join(",");
    let masters = rpc.map(|address| address.to_string()).join(",");
    let mut sources = vec!["hf://".to_owned(), mooncake_proto::api::PUSH_SOURCE.to_owned()];
    for source in &args.allow_source {
        sources.push(if source.contains("://") {
            source.clone()
        } else {
            absolute(Path::new(source))?
        });
    }

    let spec =
        |role, program: &str, id: String, data_flag: &str, addresses: [(&'static str, SocketAddr); 2]| {
            let name = format!("{role}-{}", id.rsplit(':').next().unwrap_or(&id));
            let data_dir = format!("{dir}/{}/{name}", args.data_dir_name());
            let mut argv = Vec::from([program, "--node-id", &id, data_flag, &data_dir].map(String::from));
            argv.extend(
                [
                    "--own-user-only",
                    "--cluster-secret-file",
                    &format!("{dir}/{}/{SECRET_FILE}", args.data_dir_name()),
                ]
                .map(String::from),
            );
            for (kind, address) in addresses {
                argv.extend([format!("--{kind}-address"), address.to_string()]);
            }
            Spec {
                role,
                id,
                addresses: addresses.into(),
                data_dir,
                log: format!("{dir}/logs/{name}.log"),
                argv,
            }
        };
    let master_specs = (0..3).map(|i| {
        let mut spec = spec(
            "master",
            &master,
            (i + 1).to_string(),
            "--data-dir",
            [("rpc", rpc[i]), ("http", api[i])],
        );
        spec.argv
            .extend(["--initial-cluster", &members, "--bootstrap"].map(String::from));
        spec
    });
    let client_specs = (0..3).map(|i| {
        let mut spec = spec(
            "client",
            &client,
            data[i].to_string(),
            "--root",
            [("data", data[i]), ("http", http[i])],
        );
        let hub = args.addresses(HUB_PORTS)[i];
        spec.addresses.insert("hub", hub);
        let flags = [
            "--masters",
            &masters,
            "--hub-address",
            &hub.to_string(),
            "--hub-pull-through",
            "--hub-cache",
        ];
        spec.argv.extend(flags.map(String::from));
        for source in &sources {
            spec.argv.extend(["--allow-source", source].map(String::from));
        }
        spec
    });
    Ok(master_specs.chain(client_specs).collect())
}

/// Finds an installed program. It prefers the directory of `mooncakectl` to `PATH`, so that the versions match.
fn find_program(name: &str) -> Result<String, Failure> {
    let sibling = env::current_exe().ok().map(|exe| exe.with_file_name(name));
    let path = env::var_os("PATH").unwrap_or_default();
    let mut candidates = sibling
        .into_iter()
        .chain(env::split_paths(&path).map(|dir| dir.join(name)));
    match candidates.find(|file| file.is_file()) {
        Some(file) => absolute(&file),
        None => Err(Failure::usage(format!(
            "cannot find {name} next to mooncakectl or in PATH. Install all three programs"
        ))),
    }
}

fn check_ports(specs: &[Spec]) -> Result<(), Failure> {
    let taken: Vec<String> = specs
        .iter()
        .flat_map(|spec| spec.addresses.values())
        .filter(|address| TcpListener::bind(address).is_err_and(|e| e.kind() == io::ErrorKind::AddrInUse))
        .map(|address| address.port().to_string())
        .collect();
    if taken.is_empty() {
        return Ok(());
    }
    Err(Failure::usage(format!(
        "ports are taken on 127.0.0.1, perhaps by another local cluster: {}. {CONFLICT_REMEDY}",
        taken.join(", ")
    )))
}

fn lock(dir: &Path) -> Result<File, Failure> {
    fs::create_dir_all(dir).map_err(cannot("create", dir))?;
    let path = dir.join("dev.lock");
    let file = File::create(&path).map_err(cannot("create", &path))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => Err(Failure::usage(format!(
            "another local cluster uses {}. {CONFLICT_REMEDY}",
            dir.display()
        ))),
        Err(TryLockError::Error(e)) => Err(cannot("lock", &path)(e)),
    }
}

/// Keeps other users from reading the models that were downloaded with this user's credentials. `dir` itself may be
/// shared.
fn keep_private(dir: &Path, args: &Args) -> Result<(), Failure> {
    let (logs, data) = (dir.join("logs"), dir.join(args.data_dir_name()));
    let entries = fs::read_dir(dir).map_err(cannot("list", dir))?.flatten();
    let earlier_runs =
        entries.filter(|entry| entry.file_name().to_string_lossy().starts_with(DATA_DIR_PREFIX));
    for private in earlier_runs.map(|entry| entry.path()).chain([logs, data.clone()]) {
        fs::create_dir_all(&private).map_err(cannot("create", &private))?;
        fs::set_permissions(&private, Permissions::from_mode(0o700)).map_err(cannot("protect", &private))?;
    }
    match data.join(SECRET_FILE) {
        secret if secret.exists() => Ok(()),
        secret => atomic_file::write(&secret, &generate_token(), Some(0o600)),
    }
}

async fn wait_until_ready(processes: &mut [Process]) -> Result<(), Failure> {
    let http = reqwest::Client::builder()
        .no_proxy()
        .tls_certs_only([])
        .timeout(PROBE_TIMEOUT)
        .build()
        .map_err(Failure::usage)?;
    let deadline = Instant::now() + START_TIMEOUT;
    let mut ready = 0;
    while ready < processes.len() {
        for process in processes.iter_mut() {
            if let Some(message) = process.take_exit() {
                return Err(Failure::Usage(format!("{message}\n{}", process.log_tail())));
            }
        }
        let spec = &processes[ready].spec;
        let response = http
            .get(format!("http://{}/readyz", spec.addresses["http"]))
            .send()
            .await;
        if response.is_ok_and(|response| response.status().is_success()) {
            ready += 1;
        } else if Instant::now() < deadline {
            tokio::time::sleep(POLL_INTERVAL).await;
        } else {
            return Err(Failure::Unreachable(format!(
                "{} {} is not ready after {START_TIMEOUT:?}. See {}",
                spec.role, spec.id, spec.log
            )));
        }
    }
    Ok(())
}

/// The absolute path as text, which `cluster.json` needs.
fn absolute(path: &Path) -> Result<String, Failure> {
    let path = std::path::absolute(path).map_err(cannot("resolve", path))?;
    path.to_str().map(String::from).ok_or_else(|| {
        Failure::usage(format!(
            "{} is not valid UTF-8. Use another directory",
            path.display()
        ))
    })
}

fn remove(path: &Path) -> Result<(), Failure> {
    match fs::remove_file(path) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => Err(cannot("remove", path)(e)),
        _ => Ok(()),
    }
}

fn cannot(action: &str, path: impl AsRef<Path>) -> impl Fn(io::Error) -> Failure {
    move |e| Failure::usage(format!("cannot {action} '{}': {e}", path.as_ref().display()))
}
