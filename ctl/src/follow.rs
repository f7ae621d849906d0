//! `follow`: gives an engine each version that a pin switches to on its node.

mod command;
mod engine;
mod follower;
mod gate;
mod health;
mod loaded;
mod profile;
mod reload;
mod reload_lock;
mod server;
mod settings;
mod turn;
mod version;

use crate::{
    api::Api,
    error::Failure,
    options::Globals,
    output::{note, waiting::without_digits},
    wait::{self, Source},
};
use engine::Engine;
use follower::Follower;
use mooncake_api_client::Error;
use mooncake_proto::{
    api::{ENGINE_REPORT_INTERVAL, EngineReport, parse_pin_name},
    catalog,
    ids::NodeId,
    text::escape,
};
use mooncake_runtime::{input, process::Signals, task::spawn, units};
use std::{
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    time::Duration,
};
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};
use turn::Stop;
use url::Url;
use version::Store;

/// How often the catalog is read from a node that does not support long polls, or that is unreachable.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How often the catalog file's metadata is checked. After [`MAX_STATS`] checks, the file is read even if it looks
/// unchanged.
const STAT_INTERVAL: Duration = Duration::from_millis(25);
const MAX_STATS: u32 = 40;
/// The timeout of a long poll for the catalog. A node responds within a second.
const LONG_POLL_TIMEOUT: Duration = Duration::from_secs(3);
/// The timeout for each step of the exit: the last check of the engine, and the last report to the node.
const FAREWELL_TIMEOUT: Duration = Duration::from_secs(1);
const REFUSAL_PAUSE: Duration = Duration::from_secs(1);

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Load each new version of a pin into an engine on this node, or print it
    #[command(after_help = "\
Examples:
  mooncakectl follow chat --sglang http://127.0.0.1:30000 --admin-key-file key
  mooncakectl follow style --vllm http://127.0.0.1:8000 --lora style
  mooncakectl follow chat --exec 'reload-engine \"$MOONCAKE_MODEL_PATH\"'
  mooncakectl follow chat --root /nvme/models

Start the engine with the directory that `mooncakectl wait PIN` prints. SGLang needs --admin-api-key, and vLLM needs \
VLLM_SERVER_DEV_MODE=1. A version with other tensors, configuration or tokenizer is not loaded, and is reported as \
needing a restart. So is a quantized or hybrid model.")]
    Follow(Box<FollowArgs>),
}

#[derive(Debug, clap::Args)]
#[command(group(clap::ArgGroup::new("server").args(["sglang", "vllm"])))]
#[command(group(clap::ArgGroup::new("engine").args(["sglang", "vllm", "exec"]).multiple(true)))]
pub(crate) struct FollowArgs {
    /// Pin name
    #[arg(value_parser = parse_pin_name)]
    pin: String,
    /// Reload this SGLang server
    #[arg(long, value_name = "URL", value_parser = parse_server)]
    sglang: Option<Url>,
    /// Reload this vLLM server
    #[arg(long, value_name = "URL", value_parser = parse_server)]
    vllm: Option<Url>,
    /// The pin is a LoRA adapter, which the server gets under this name
    #[arg(long, value_name = "NAME", requires = "server", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    lora: Option<String>,
    /// Run this shell command. It gets MOONCAKE_MODEL_PATH, MOONCAKE_MODEL_ID, MOONCAKE_REVISION, MOONCAKE_PIN,
    /// MOONCAKE_PREVIOUS_PATH and MOONCAKE_NEEDS_RESTART
    #[arg(long, value_name = "COMMAND", conflicts_with = "server", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    exec: Option<String>,
    /// File with SGLang's --admin-api-key [env: SGLANG_ADMIN_API_KEY has the key itself]
    #[arg(long, value_name = "FILE", requires = "sglang", value_parser = input::path())]
    admin_key_file: Option<PathBuf>,
    /// File with the server's --api-key [env: MOONCAKE_ENGINE_API_KEY has the key itself]
    #[arg(long, value_name = "FILE", requires = "server", value_parser = input::path())]
    api_key_file: Option<PathBuf>,
    /// Reload in spite of these, which otherwise need a restart
    #[arg(long, value_name = "CHECK,...", value_delimiter = ',', requires = "engine")]
    ignore: Vec<profile::Check>,
    /// The engine's nodes, which must all have a version before it reloads [default: all of the pin's, unless the server says that it has one]
    #[arg(long, value_name = "NODE,...", value_delimiter = ',', value_parser = crate::options::parse_node, requires = "engine")]
    spans: Vec<NodeId>,
    /// Longest time for loading one version, and for the engine's start
    #[arg(long, value_name = "DURATION", default_value = "30m", value_parser = units::positive_duration)]
    load_timeout: Duration,
    /// Under the pin's --max-reloading, keep the turn until the reloaded engine has been healthy for this long.
    /// A return to the good version needs only one check
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = units::duration, requires = "engine")]
    min_healthy: Duration,
    /// How long vLLM may finish its running requests before a reload. The rest are aborted. With `off`, they pause
    /// and continue with the new weights, so one answer can come from two versions
    #[arg(long, value_name = "DURATION|off", default_value = "30s", value_parser = parse_drain, requires = "vllm")]
    drain: Drain,
    /// The node's --root or a volume, where the engine has it too [default: the node's own path, from --node-url]
    #[arg(long, value_name = "DIR", env = "MOONCAKE_ROOT", value_parser = input::path())]
    root: Option<PathBuf>,
    /// The node's HTTP address, which is told what the engine has loaded [default: http://127.0.0.1:9300, or https:// if the masters have TLS]
    #[arg(long = "node-url", value_name = "URL", value_parser = wait::parse_node)]
    node: Option<Url>,
    /// The engine's name in `pin get` [default: this host's name and the server's address]
    #[arg(long)]
    name: Option<String>,
}

/// What happens to vLLM's running requests before a reload.
#[derive(Clone, Copy, Debug)]
enum Drain {
    Within(Duration),
    Off,
}

fn parse_drain(text: &str) -> Result<Drain, String> {
    match text {
        "off" => Ok(Drain::Off),
        _ => units::duration(text).map(Drain::Within),
    }
}

fn parse_server(text: &str) -> Result<Url, String> {
    let url = wait::parse_node(text)
        .ok()
        .filter(|url| url.username().is_empty() && url.password().is_none());
    let mut url = url.ok_or("expected a URL such as http://127.0.0.1:30000, without credentials")?;
    // Strip `/v1`, which ends the server's address in the settings of OpenAI clients.
    let path = url
        .path()
        .trim_end_matches('/')
        .trim_end_matches("/v1")
        .to_owned();
    url.set_path(&format!("{path}/"));
    Ok(url)
}

pub(crate) async fn run(cli: &Globals, Command::Follow(args): &Command) -> Result<(), Failure> {
    let node = || wait::connect(cli, args.node.as_ref());
    let source = match &args.root {
        Some(root) => Source::Root(std::path::absolute(root).map_err(Failure::usage)?),
        None => node().map(|(url, api)| Source::Node(url, api))?,
    };
    // A wrong token or path is fatal at the start. Later, such errors are retried.
    let _ = source.catalog(Duration::ZERO).await?;
    let mut signals = Signals::new().map_err(Failure::usage)?;
    let (engine, mut api, mut reader) = (Engine::new(args)?, node()?.1, Reader::new(cli, source));
    let Some(engine) = engine else {
        tokio::select! {
            never = print_versions(reader, &args.pin, cli.json) => never,
            _ = signals.next() => return Ok(()),
        }
    };
    check_spans(cli, &args.spans).await;
    let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    let name = args
        .name
        .clone()
        .unwrap_or_else(|| format!("{} {}", host.trim(), engine.name()));
    let server = engine.server().cloned();
    let mut follower = Follower::new(args, engine, name, node()?.1, cli.json);
    let (reports, latest, mut is_reloading) =
        (follower.reports(), follower.reports(), follower.is_reloading());
    let follow = async {
        loop {
            follower.step(reader.next().await).await;
        }
    };
    let is_server = server.is_some();
    let stop = async {
        signals.next().await;
        let (report, was_loading) = (latest.borrow().clone(), *is_reloading.borrow());
        // Check whether the engine is up, because a supervisor may be stopping this process after the engine has
        // crashed. A slow engine counts as up.
        let responds = spawn(async move {
            let Some(server) = server else { return true };
            !matches!(timeout(FAREWELL_TIMEOUT, server.observe()).await, Ok(Err(_)))
        });
        // Finish a server's reload, because exiting now could leave it paused. An `--exec` command is simply killed.
        if is_server && was_loading {
            note("finishing the reload first. Send another signal to exit immediately");
            tokio::select! {
                _ = is_reloading.wait_for(|is_reloading| !is_reloading) => {}
                _ = signals.next() => return None,
            }
        }
        Some((report?, was_loading, responds))
    };
    let stopped = tokio::select! {
        biased;
        stopped = stop => stopped,
        never = report(cli, &mut api, reports) => never,
        never = follow => never,
    };
    let last = latest.borrow().clone();
    if let Some(((report, was_loading, responds), mut last)) = stopped.zip(last) {
        let was_responding = responds.await.unwrap_or(false);
        Stop {
            report,
            was_loading,
            was_responding,
        }
        .conclude(&mut last);
        let _ = timeout(FAREWELL_TIMEOUT, api.report_engine(&last)).await;
    }
    Ok(())
}

/// Warns of nodes in `--spans` that do not exist, because `follow` would never wait for them. Only the masters know the
/// nodes, so this is skipped without an endpoint.
async fn check_spans(cli: &Globals, spans: &[NodeId]) {
    let api = (!spans.is_empty() && cli.has_endpoint())
        .then(|| cli.api().ok())
        .flatten();
    let Some(api) = api else { return };
    if let Ok(Ok(list)) = timeout(LONG_POLL_TIMEOUT, api.nodes()).await {
        for node in spans
            .iter()
            .filter(|id| list.nodes.iter().all(|node| node.node_id != **id))
        {
            note(format!(
                "warning: --spans names {node}, which is not a node's id. See `mooncakectl nodes`"
            ));
        }
    }
}

/// Reads the node's catalog whenever it may have changed.
struct Reader<'a> {
    cli: &'a Globals,
    source: Source,
    latest: Option<Store>,
    /// The catalog file's inode and the nanoseconds of its modification time, when it was last read.
    stamp: Option<(u64, i64)>,
    problem: Problem,
}

impl<'a> Reader<'a> {
    fn new(cli: &'a Globals, source: Source) -> Self {
        Self {
            cli,
            source,
            latest: None,
            stamp: None,
            problem: Problem::default(),
        }
    }

    /// Waits until the catalog may have changed, but at most about a second. Returns the catalog if a long poll has
    /// delivered it.
    async fn changed(&mut self) -> Option<Store> {
        let stamp = |root: &Path| {
            root.join(catalog::FILE)
                .metadata()
                .ok()
                .map(|meta| (meta.ino(), meta.mtime_nsec()))
        };
        let version = self.latest.as_ref().and_then(|store| store.catalog.version);
        match (&self.source, version) {
            _ if self.problem.0.is_some() => sleep(POLL_INTERVAL).await,
            _ if self.latest.is_none() => {}
            (Source::Node(_, api), Some(version)) => {
                let catalog = timeout(LONG_POLL_TIMEOUT, api.wait_for_catalog(version))
                    .await
                    .ok()?
                    .ok()?;
                let root = PathBuf::from(&catalog.root);
                return Some(Store { catalog, root });
            }
            (Source::Node(..), None) => sleep(POLL_INTERVAL).await,
            (Source::Root(root), _) => {
                for _ in (0..MAX_STATS).take_while(|_| stamp(root) == self.stamp) {
                    sleep(STAT_INTERVAL).await;
                }
                self.stamp = stamp(root);
            }
        }
        None
    }

    /// Waits for the next catalog. While the node is unreachable, it returns the last one again.
    async fn next(&mut self) -> &Store {
        loop {
            if let Some(store) = self.changed().await {
                return self.latest.insert(store);
            }
            let read = self.source.catalog(Duration::ZERO).await;
            if let (Err(_), Source::Node(_, api)) = (&read, &mut self.source) {
                sleep(REFUSAL_PAUSE).await;
                renew(self.cli, api);
            }
            let read = read.unwrap_or_else(|error| Err(error.to_string()));
            self.problem.set(read.as_ref().err().cloned());
            let read = read.ok().map(|(catalog, root)| Store { catalog, root });
            if let Some(store) = read.or(self.latest.take()) {
                return self.latest.insert(store);
            }
        }
    }
}

/// Reconnects with the current content of the token file, in case the token has been replaced.
fn renew(cli: &Globals, api: &mut Api) {
    let urls = Vec::from_iter(api.clients().map(|(url, _)| url.clone()));
    let renewed = cli
        .credentials
        .renewed()
        .map(|now| Api::connect(&urls, cli.timeout, &now));
    if let Some(Ok(renewed)) = renewed {
        *api = renewed;
    }
}

/// Prints a problem once for as long as it lasts.
#[derive(Default)]
struct Problem(Option<String>);

impl Problem {
    fn set(&mut self, problem: Option<String>) {
        let kind = problem.as_deref().map(without_digits);
        if let Some(problem) = problem.filter(|_| kind != self.0) {
            note(problem);
        }
        self.0 = kind;
    }
}

async fn print_versions(mut reader: Reader<'_>, pin: &str, as_json: bool) -> ! {
    let (mut held, mut problem) = (None::<version::Version>, Problem::default());
    loop {
        let store = reader.next().await;
        let wanted = store.linked(pin);
        problem.set(wanted.as_ref().err().cloned());
        if let Some(entry) = wanted
            .ok()
            .filter(|entry| held.as_ref().is_none_or(|held| held.model != entry.model))
        {
            let version = held.insert(store.hold(entry).await);
            version.print(as_json);
        }
    }
}

async fn report(cli: &Globals, node: &mut Api, mut reports: watch::Receiver<Option<EngineReport>>) -> ! {
    let mut problem = Problem::default();
    loop {
        let report = reports.borrow_and_update().clone();
        if let Some(report) = report {
            let sent = node.report_engine(&report).await;
            if matches!(sent, Err(Error::Refused(_))) {
                renew(cli, node);
            }
            problem.set(sent.err().map(|error| {
                let cause = match error {
                    Error::Unreachable(errors) => errors.join("; "),
                    other => Failure::from(other).to_string(),
                };
                format!(
                    "warning: cannot report to the node: {}. Until that works, `pin get` does not show this engine, and it gets \
                     no turn to reload. Check --node-url, the CA and the token, or give the pin --max-reloading 100%",
                    escape(&cause)
                )
            }));
        }
        // After a failure, resend the report soon: a restarted node knows no engines until they report to it.
        let interval = problem
            .0
            .as_ref()
            .map_or(ENGINE_REPORT_INTERVAL, |_| REFUSAL_PAUSE);
        let _ = timeout(interval, reports.changed()).await;
    }
}
