//! `wait`: blocks until a node has a model, and prints its directory.

use crate::{
    api::{Api, BAD_CERTIFICATE},
    cli::{Cli, ModelName},
    error::Failure,
};
use mooncake_program::{input, units};
use mooncake_proto::{catalog, names::NodeCatalog, text::escape};
use std::{
    io::ErrorKind,
    path::{Path, PathBuf},
    time::Duration,
};
use tokio::time::Instant;
use url::Url;

const DEFAULT_NODE: &str = "http://127.0.0.1:9300";
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Lets `--deadline 0` check once.
const MIN_REQUEST_TIME: Duration = Duration::from_secs(2);

#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// Wait until a node has a model or pin, then print its directory
    #[command(after_help = "Example:\n  vllm serve \"$(mooncakectl wait chat --root /nvme/models)\"")]
    #[command(mut_arg("model", |arg| arg.value_name("PIN|ID[@REV]").value_parser(clap::builder::NonEmptyStringValueParser::new())
        .help("A pin, or a model id with a branch, tag, commit or revision [default revision: main]")))]
    Wait(WaitArgs),
}

#[derive(Debug, clap::Args)]
pub struct WaitArgs {
    #[command(flatten)]
    name: ModelName,
    /// The node's --root, which may be mounted read-only. Needs no network or token
    #[arg(long, value_name = "DIR", env = "MOONCAKE_ROOT", value_parser = input::path())]
    root: Option<PathBuf>,
    /// The node's HTTP address; overrides --root [default without --root: http://127.0.0.1:9300]
    #[arg(long, value_name = "URL", value_parser = parse_node)]
    node: Option<Url>,
    /// Exit with code 1 after this long; 0 checks once [default: no limit]
    #[arg(long, value_name = "DURATION", value_parser = units::duration)]
    deadline: Option<Duration>,
}

fn parse_node(text: &str) -> Result<Url, String> {
    Url::parse(text)
        .ok()
        .filter(|url| matches!(url.scheme(), "http" | "https"))
        .ok_or_else(|| format!("expected a URL such as {DEFAULT_NODE}"))
}

enum Source {
    Root(PathBuf),
    Node(Url, Api),
}

/// The directory, or the reason to keep waiting.
type Lookup = Result<PathBuf, String>;

pub async fn run(cli: &Cli, Command::Wait(args): &Command) -> Result<(), Failure> {
    let source = match (&args.root, args.node.clone()) {
        (Some(root), None) => Source::Root(std::path::absolute(root).map_err(Failure::usage)?),
        (_, node) => {
            let url = node.unwrap_or_else(|| DEFAULT_NODE.parse().expect("a valid URL"));
            Source::Node(url.clone(), cli.api_at(&[url])?)
        }
    };
    let (name, start, deadline) = (&args.name, Instant::now(), args.deadline.unwrap_or(Duration::MAX));
    let mut last_reason = String::new();
    loop {
        let lookup = match &source {
            Source::Root(root) => read(root, name)?,
            Source::Node(url, api) => ask(url, api, name, deadline.saturating_sub(start.elapsed())).await?,
        };
        let reason = match lookup {
            Ok(path) if cli.json => {
                println!("{}", serde_json::json!({ "path": path.to_string_lossy() }));
                return Ok(());
            }
            Ok(path) => {
                println!("{}", path.display());
                return Ok(());
            }
            Err(reason) => format!("waiting for {:?}: {}", name.model, escape(&reason)),
        };
        if start.elapsed() >= deadline {
            return Err(Failure::Job(format!("timed out {reason}")));
        }
        if reason != last_reason {
            eprintln!("{reason}");
            last_reason = reason;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn read(root: &Path, name: &ModelName) -> Result<Lookup, Failure> {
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
    Ok(catalog.and_then(|catalog| {
        let path = root.join(locate(catalog, name)?);
        if path.is_dir() {
            Ok(path)
        } else {
            Err(format!("{path:?} was removed"))
        }
    }))
}

async fn ask(url: &Url, api: &Api, name: &ModelName, limit: Duration) -> Result<Lookup, Failure> {
    let request = api.get::<NodeCatalog>(&["api", "v1", "catalog"], &[]);
    let cause = match tokio::time::timeout(limit.max(MIN_REQUEST_TIME), request).await {
        Ok(Ok(catalog)) => {
            let root = PathBuf::from(&catalog.root);
            return Ok(locate(catalog, name).map(|path| root.join(path)));
        }
        // The second line has the address and the cause; the others are about masters.
        Ok(Err(Failure::Unreachable(text))) => text.lines().nth(1).unwrap_or(&text).trim().to_owned(),
        Ok(Err(failure)) => return Err(failure),
        Err(_) => format!("{url}: no response"),
    };
    if cause.contains(BAD_CERTIFICATE) {
        return Err(Failure::Unreachable(format!("cannot trust the node at {cause}")));
    }
    Ok(Err(format!(
        "cannot reach the node at {cause}. Check --node, or use --root"
    )))
}

fn locate(mut catalog: NodeCatalog, name: &ModelName) -> Lookup {
    let fits = |wanted: &Option<String>, value: &str| wanted.as_deref().is_none_or(|wanted| value == wanted);
    catalog
        .versions
        .retain(|v| fits(&name.format, &v.model.format) && fits(&name.provider, &v.model.provider));
    match catalog.locate(&name.model) {
        Some(version) if version.intact => Ok(version.path.clone()),
        Some(version) => Err(format!("the copy of {} needs repair", version.model)),
        None => Err(
            "it is not staged on this node. See `mooncakectl jobs list` and `mooncakectl pin list`".into(),
        ),
    }
}
