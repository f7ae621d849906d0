//! `wait`: blocks until a node has a model, and prints its directory.

mod reason;

use crate::{
    api::Api,
    error::Failure,
    models::{self, ModelName},
    options::Globals,
    output::{meter::Meter, waiting::without_digits},
};
use mooncake_proto::{
    api::PIN_SCHEME,
    catalog,
    names::{Entry, NodeCatalog, Reading},
    text::escape,
};
use mooncake_runtime::input;
use std::{
    collections::HashSet,
    io::ErrorKind,
    path::{Path, PathBuf},
    time::Duration,
};
use tokio::time::Instant;
use url::Url;

const DEFAULT_NODE: &str = "http://127.0.0.1:9300";
const DEFAULT_TLS_NODE: &str = "https://127.0.0.1:9300";
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const ANNOUNCE_INTERVAL: Duration = Duration::from_millis(500);
/// The minimum time allowed for a request, so that `--max-wait 0` still checks once.
const MIN_REQUEST_TIME: Duration = Duration::from_secs(2);

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Wait until a node has a model or pin, then print its directory
    #[command(after_help = "Example:\n  vllm serve \"$(mooncakectl wait chat --root /nvme/models)\"")]
    #[command(mut_arg("model", |arg| arg.value_name("PIN|ID[@REV]").value_parser(clap::builder::NonEmptyStringValueParser::new())
        .help("A pin, or a model id with a branch, tag, commit or revision [default revision: main]")))]
    Wait(WaitArgs),
}

#[derive(Debug, clap::Args)]
pub(crate) struct WaitArgs {
    #[command(flatten)]
    name: ModelName,
    /// The node's --root, which may be mounted read-only. Needs no network or token
    #[arg(long, value_name = "DIR", env = "MOONCAKE_ROOT", value_parser = input::path())]
    root: Option<PathBuf>,
    /// The node's HTTP address; overrides --root [default without --root: http://127.0.0.1:9300, or https:// if the masters have TLS]
    #[arg(long = "node-url", value_name = "URL", value_parser = parse_node)]
    node: Option<Url>,
}

pub(crate) fn parse_node(text: &str) -> Result<Url, String> {
    Url::parse(text)
        .ok()
        .filter(|url| matches!(url.scheme(), "http" | "https"))
        .ok_or_else(|| format!("expected a URL such as {DEFAULT_NODE}"))
}

/// A client for the node at `url`, or else for the one on this machine. If the options or variables show that the
/// cluster has TLS, it tries HTTPS first.
pub(crate) fn connect(cli: &Globals, url: Option<&Url>) -> Result<(Url, Api), Failure> {
    let has_tls =
        cli.credentials.ca_file().is_some() || cli.endpoints().iter().any(|url| url.scheme() == "https");
    let defaults = has_tls
        .then_some(DEFAULT_TLS_NODE)
        .into_iter()
        .chain([DEFAULT_NODE]);
    let urls = url.map_or_else(
        || defaults.map(|url| url.parse().expect("a valid URL")).collect(),
        |url| vec![url.clone()],
    );
    Ok((urls[0].clone(), cli.api_at(&urls)?))
}

/// Where a node's catalog is read.
pub(crate) enum Source {
    Root(PathBuf),
    Node(Url, Api),
}

enum Lookup {
    Found {
        path: PathBuf,
        /// The parts that the model lacks, if it is incomplete.
        missing: Option<String>,
        /// The directories of the versions that hold its files, relative to the root.
        versions: Vec<PathBuf>,
    },
    /// The model is not there yet, but the node works. The text is the reason to show unless a transfer explains the
    /// delay.
    Missing(String),
    Failed(String),
}

pub(crate) async fn run(cli: &Globals, Command::Wait(args): &Command) -> Result<(), Failure> {
    let source = match (&args.root, &args.node) {
        (Some(root), None) => Source::Root(std::path::absolute(root).map_err(Failure::usage)?),
        (_, node) => connect(cli, node.as_ref()).map(|(url, api)| Source::Node(url, api))?,
    };
    let limit = cli.max_wait;
    if limit.is_none() && cli.timeout != crate::options::REQUEST_TIMEOUT {
        eprintln!("warning: --timeout limits each request. To limit the wait, use --max-wait");
    }
    let (text, reason) = (&args.name.model, reason::Reason::default());
    let is_pin = text.starts_with(PIN_SCHEME);
    let name = ModelName {
        model: models::pin_name(text).unwrap_or_else(|_| models::plain_name(text)),
        format: args.name.format.clone(),
        provider: args.name.provider.clone(),
    };
    let path = tokio::select! {
        biased;
        never = reason::track(cli, &source, &name, &reason) => never,
        never = source.announce_wait(&name.model) => never,
        path = poll(&source, &name, is_pin, limit.unwrap_or(Duration::MAX), &reason) => path?,
    };
    match cli.json {
        true => println!("{}", serde_json::json!({ "path": path.to_string_lossy() })),
        false => println!("{}", path.display()),
    }
    Ok(())
}

async fn poll(
    source: &Source,
    name: &ModelName,
    is_pin: bool,
    deadline: Duration,
    transfer: &reason::Reason,
) -> Result<PathBuf, Failure> {
    let (start, subject) = (Instant::now(), format!("waiting for {:?}", name.model));
    let (mut printed, mut meter) = (HashSet::new(), Meter::new(subject.clone()));
    loop {
        let catalog = source.catalog(deadline.saturating_sub(start.elapsed())).await?;
        let reason = match catalog.map_or_else(Lookup::Failed, |(catalog, root)| {
            locate(catalog, &root, name, is_pin)
        }) {
            Lookup::Found { path, .. } if matches!(source, Source::Root(_)) && !path.is_dir() => {
                transfer.get().unwrap_or_else(|| format!("{path:?} was removed"))
            }
            Lookup::Found {
                path,
                missing,
                versions,
            } => {
                let _ = tokio::time::timeout(MIN_REQUEST_TIME, source.record_use(&versions)).await;
                if let Some(missing) = missing {
                    eprintln!("warning: this is not a whole model: {}", escape(&missing));
                }
                return Ok(path);
            }
            Lookup::Missing(reason) => transfer.get().unwrap_or(reason),
            Lookup::Failed(reason) => reason,
        };
        if start.elapsed() >= deadline {
            return Err(Failure::Job(format!("timed out {subject}: {}", escape(&reason))));
        }
        if printed.insert(without_digits(&reason)) {
            meter.note(&reason);
        }
        transfer.progress().inspect(|progress| meter.show(progress, ""));
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// A catalog and its root, or why there is none at the moment.
type Read = Result<(NodeCatalog, PathBuf), String>;

impl Source {
    /// Keeps telling the node that the model is awaited, so that it is fetched before others. Errors are ignored,
    /// because they only cost time, and the node may not have started yet.
    async fn announce_wait(&self, name: &str) -> ! {
        let mut _lock = None;
        loop {
            match self {
                Self::Root(root) => _lock = mooncake_model_files::awaited::announce(root, name).ok(),
                Self::Node(_, api) => drop(api.announce_wait(name).await),
            }
            tokio::time::sleep(ANNOUNCE_INTERVAL).await;
        }
    }

    /// Tells the node that these versions were asked for, which eviction and pruning take into account. Best effort.
    async fn record_use(&self, versions: &[PathBuf]) {
        for version in versions {
            match self {
                Self::Root(root) => mooncake_model_files::uses::record(root, version),
                Self::Node(_, api) => drop(api.record_use(&version.to_string_lossy()).await),
            }
        }
    }

    /// Reads the node's catalog. The outer error is for failures that waiting cannot fix, and the inner one for
    /// temporary ones.
    pub(crate) async fn catalog(&self, limit: Duration) -> Result<Read, Failure> {
        match self {
            Self::Root(root) => read(root),
            Self::Node(url, api) => ask(url, api, limit).await,
        }
    }
}

fn read(root: &Path) -> Result<Read, Failure> {
    let file = root.join(catalog::FILE);
    let catalog = match std::fs::read(&file) {
        Ok(bytes) => serde_json::from_slice(&bytes)
            .map_err(|error| format!("cannot parse {file:?}: {error}. A running node rewrites it")),
        Err(error) if error.kind() == ErrorKind::NotFound => Err(format!(
            "{file:?} does not exist yet. Check that mooncake_client runs with this --root"
        )),
        Err(error) => {
            return Err(Failure::usage(format!(
                "cannot read {file:?}: {error}. Check --root"
            )));
        }
    };
    Ok(catalog.map(|catalog| (catalog, root.to_owned())))
}

async fn ask(url: &Url, api: &Api, limit: Duration) -> Result<Read, Failure> {
    let request = api.catalog();
    let cause = match tokio::time::timeout(limit.max(MIN_REQUEST_TIME), request).await {
        Ok(Ok(catalog)) => {
            let root = PathBuf::from(&catalog.root);
            return Ok(Ok((catalog, root)));
        }
        Ok(Err(mooncake_api_client::Error::Unreachable(errors))) => {
            let cause = errors.join("; ");
            if api.is_untrusted() {
                return Err(Failure::Unreachable(format!("cannot trust the node at {cause}")));
            }
            cause
        }
        // TLS has failed, and the port refuses plain HTTP.
        Ok(Err(error)) if api.clients().count() > 1 && api.distrusts_any() => {
            return Err(Failure::Unreachable(format!(
                "cannot trust the node at {url} ({}). Check --ca-file and --node-url, or use --root",
                Failure::from(error)
            )));
        }
        Ok(Err(error)) => return Err(error.into()),
        Err(_) => format!("{url}: no response"),
    };
    Ok(Err(format!(
        "cannot reach the node at {cause}. Check --node-url, or use --root"
    )))
}

/// The only version whose revision is a digest that `text` abbreviates, as `models get` allows.
fn abbreviated<'a>(catalog: &'a NodeCatalog, text: &str) -> Option<Vec<&'a Entry>> {
    Reading::all(text).into_iter().find_map(|reading| {
        let (prefix, names) = (reading.revision?, catalog.names(reading.id).loadable());
        let is_meant =
            |entry: &&Entry| reading.fits(&entry.model) && starts_digest(prefix, &entry.model.revision);
        Some(Vec::from_iter(names.versions().filter(is_meant))).filter(|found| found.len() == 1)
    })
}

/// Whether `prefix` abbreviates a revision that is a digest. A numeric prefix needs more digits, because it may be a
/// step or date that has yet to arrive: a wait for `1000` must not end at `10000`.
fn starts_digest(prefix: &str, revision: &str) -> bool {
    let is_number = |text: &str| text.bytes().all(|b| b.is_ascii_digit());
    let is_digest =
        revision.len() >= 12 && revision.bytes().all(|b| b.is_ascii_hexdigit()) && !is_number(revision);
    let min_digits = if is_number(prefix) { 7 } else { 4 };
    is_digest && prefix.len() >= min_digits && revision.starts_with(prefix)
}

/// Looks the name up in the catalog. With `is_pin`, a model whose id equals the pin's name does not match.
fn locate(all: NodeCatalog, root: &Path, name: &ModelName, is_pin: bool) -> Lookup {
    let mut catalog = all.clone();
    catalog
        .versions
        .retain(|version| name.fits(&version.model) && (!is_pin || version.pins.contains(&name.model)));
    let found = catalog.locate_all(&name.model);
    let Some(mut versions) = found.or_else(|| abbreviated(&catalog, &name.model)) else {
        let pulled = Reading::all(&name.model).into_iter().find_map(|reading| {
            let commit = catalog
                .names(reading.id)
                .resolve(reading.revision.unwrap_or(catalog::MAIN))?;
            commit.versions[0].missing.as_ref()
        });
        return Lookup::Missing(match pulled {
            Some(missing) => format!("only a part has been pulled: {missing}"),
            None => {
                "it is not staged on this node. See `mooncakectl jobs list` and `mooncakectl pin list`".into()
            }
        });
    };
    let first = versions[0];
    let means_commit = versions.len() > 1 && name.format.is_none();
    let joined = first
        .commit_path
        .as_ref()
        .filter(|_| means_commit || (first.needs_others && first.is_pulled()));
    let commit = joined.and_then(|_| all.names(&first.model.model_id).resolve(first.commit_id()));
    versions = commit.map_or(vec![first], |commit| commit.versions);
    match versions.iter().find(|version| !version.intact) {
        Some(version) => Lookup::Missing(format!("the copy of {} needs repair", version.model)),
        None => Lookup::Found {
            path: root.join(joined.unwrap_or(&first.path)),
            missing: first.missing.clone(),
            versions: versions.iter().map(|version| version.path.clone()).collect(),
        },
    }
}
