//! The options that several commands share, and the parsers of their values. Doc comments are the help texts.

use crate::{api::Api, credentials::CredentialFlags, error::Failure, output::Format};
use clap::{Args, Subcommand};
use mooncake_proto::{
    api::ModelSpec,
    ids::{JobId, NodeId},
};
use mooncake_runtime::units::{positive_duration as parse_duration, positive_size as parse_size};
use std::time::Duration;
use url::Url;

#[derive(Debug, Args)]
pub(crate) struct Globals {
    /// HTTP address of a master or load balancer; repeatable or comma-separated [default: http://127.0.0.1:9003]
    #[arg(
        long = "endpoint",
        env = "MOONCAKE_ENDPOINTS",
        value_name = "URL",
        value_delimiter = ',',
        value_parser = parse_endpoint,
        global = true, display_order = 100
    )]
    endpoints: Vec<Option<Url>>,
    /// Request timeout, after which the next endpoint is tried
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = parse_duration, global = true, display_order = 100)]
    pub timeout: Duration,
    /// Longest wait for work to finish, as with --watch. The work itself continues [default: no limit; 1h for nodes, 10s for
    /// models delete]
    #[arg(long, value_name = "DURATION", value_parser = mooncake_runtime::units::duration, global = true, display_order = 100)]
    pub max_wait: Option<Duration>,
    /// Print the result as JSON, and errors as JSON lines on standard error
    #[arg(long, global = true, display_order = 100)]
    pub json: bool,
    #[command(flatten)]
    pub(crate) credentials: CredentialFlags,
}

/// The default of `--timeout`.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Where a master on this machine listens unless told otherwise.
const DEFAULT_ENDPOINT: &str = "http://127.0.0.1:9003";

impl Globals {
    /// A client for the endpoints.
    pub(crate) fn api(&self) -> Result<Api, Failure> {
        self.api_at(&self.endpoints())
    }

    /// A client for other addresses, with the same token and certificate authority.
    pub(crate) fn api_at(&self, endpoints: &[Url]) -> Result<Api, Failure> {
        let mut api = Api::connect(endpoints, self.timeout, self.credentials.get()?)?;
        api.max_wait = self.max_wait;
        Ok(api)
    }

    pub(crate) fn format(&self, args: &OutputArgs) -> Format {
        if args.output == Output::Wide {
            crate::output::set_wide();
        }
        if self.json || args.output == Output::Json {
            Format::Json
        } else {
            Format::Table
        }
    }

    /// Whether the user gave an endpoint.
    pub(crate) fn has_endpoint(&self) -> bool {
        self.endpoints.iter().any(Option::is_some)
    }

    /// Returns the endpoints in order, or the default one. An empty variable or list counts as unset.
    pub(crate) fn endpoints(&self) -> Vec<Url> {
        let given: Vec<Url> = self.endpoints.iter().flatten().cloned().collect();
        if given.is_empty() {
            parse_endpoint(DEFAULT_ENDPOINT)
                .ok()
                .flatten()
                .into_iter()
                .collect()
        } else {
            given
        }
    }
}

/// `-o`.
#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct OutputArgs {
    /// Format of standard output
    #[arg(
        short,
        long,
        value_enum,
        default_value = "table",
        global = true,
        display_order = 100
    )]
    pub output: Output,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Output {
    /// Human-readable tables
    Table,
    /// Tables with every column, paths, whole commits and exact times
    Wide,
    /// The API response
    Json,
}

/// A command group that lists its objects when it has no subcommand.
#[derive(Debug, Args)]
pub(crate) struct Group<C: Subcommand> {
    #[command(subcommand)]
    pub command: Option<C>,
    #[command(flatten)]
    pub output: OutputArgs,
}

#[derive(Debug, Args)]
pub(crate) struct NewJobArgs {
    /// Show progress until the job finishes
    #[arg(long, short)]
    pub watch: bool,
    /// Id of the new job; makes the command safe to rerun [default: a new UUID]
    #[arg(long, value_name = "ID", value_parser = JobId::parse)]
    pub job_id: Option<JobId>,
}

/// How a directory becomes a model version.
#[derive(Clone, Debug, Default, Args)]
pub(crate) struct ModelArgs {
    /// Model id, e.g. org/name [default: the source's name]
    #[arg(long, value_name = "ID")]
    pub model_id: Option<String>,
    /// Revision to store the model under [default: derived from the source's content or version]
    #[arg(long, value_name = "REVISION")]
    pub revision: Option<String>,
    /// Model format [default: guessed from file extensions]
    #[arg(long, value_name = "FORMAT")]
    pub format: Option<String>,
    /// Provider [default: the kind of source, e.g. local or huggingface]
    #[arg(long, value_name = "NAME")]
    pub provider: Option<String>,
    /// Have the seed download the files from this URL prefix instead of the local path
    #[arg(long, value_name = "URL", value_parser = parse_prefix)]
    pub url_prefix: Option<Url>,
    /// Chunk size for a local path, e.g. 4MiB [default: about 1/1000 of the model, 1MiB to 1GiB]
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    pub chunk_size: Option<u64>,
}

impl ModelArgs {
    /// The parts of the model's name that were given.
    pub(crate) fn name(&self) -> ModelSpec {
        ModelSpec {
            model_id: self.model_id.clone(),
            revision: self.revision.clone(),
            format: self.format.clone(),
            provider: self.provider.clone(),
        }
    }
}

/// Which files belong to the model.
#[derive(Clone, Debug, Default, Args)]
pub(crate) struct FilterArgs {
    /// Select only paths that match this pattern, e.g. '*.safetensors' or 'onnx/'; repeatable
    #[arg(long, value_name = "GLOB")]
    pub include: Vec<String>,
    /// Skip paths that match this pattern; repeatable, overrides --include
    #[arg(long, value_name = "GLOB")]
    pub exclude: Vec<String>,
    /// Do not skip .git and .cache/huggingface
    #[arg(long)]
    pub keep_metadata: bool,
}

fn parse_endpoint(text: &str) -> Result<Option<Url>, String> {
    let text = text.trim();
    if text.is_empty() {
        return Ok(None);
    }
    let full = if text.contains("://") {
        text.to_owned()
    } else {
        format!("http://{text}")
    };
    let url = Url::parse(&full).map_err(|e| format!("not a URL: {e}"))?;
    if !matches!(url.scheme(), "http" | "https") || url.host_str().is_none_or(str::is_empty) {
        return Err("use http://host:port or https://host:port".into());
    }
    if url.query().is_some() || url.fragment().is_some() {
        return Err("an endpoint has no query and no fragment".into());
    }
    Ok(Some(url))
}

pub(crate) fn parse_prefix(text: &str) -> Result<Url, String> {
    let url = Url::parse(text).map_err(|e| format!("not a URL: {e}"))?;
    match url.scheme() {
        "http" | "https" | "file" => {}
        other => {
            return Err(format!(
                "'{other}:' is not supported: use http://, https:// or file://"
            ));
        }
    }
    if url.query().is_some() || url.fragment().is_some() {
        return Err("a prefix has no query and no fragment".into());
    }
    if !url.username().is_empty() || url.password().is_some() {
        return Err("user names and passwords in URLs are refused: they would be stored and shown".into());
    }
    Ok(url)
}

pub(crate) fn parse_node(text: &str) -> Result<NodeId, String> {
    NodeId::parse(text.trim())
}

/// Parses a node id. It also accepts a host without a port, which `nodes::complete` turns into an id before the command
/// runs.
pub(crate) fn parse_node_or_host(text: &str) -> Result<NodeId, String> {
    match NodeId::is_host(text.trim()) {
        true => Ok(NodeId(text.trim().into())),
        false => parse_node(text),
    }
}

pub(crate) fn parse_label(text: &str) -> Result<(String, String), String> {
    match text
        .split_once('=')
        .map(|(key, value)| (key.trim(), value.trim()))
    {
        Some((key, value)) if !key.is_empty() && !key.ends_with('!') && !value.is_empty() => {
            Ok((key.into(), value.into()))
        }
        _ => Err("expected KEY=VALUE; other operators are not supported".into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoints_durations_and_sizes_parse_and_reject_invalid_text() {
        let endpoint = |t: &str| parse_endpoint(t).map(|u| u.map(String::from));
        assert_eq!(endpoint("host:9003"), Ok(Some("http://host:9003/".into())));
        assert_eq!(endpoint(" "), Ok(None));
        assert_eq!(
            endpoint("https://lb/mooncake"),
            Ok(Some("https://lb/mooncake".into()))
        );
        for bad in ["ftp://h", "http://", "http://h?x=1"] {
            assert!(parse_endpoint(bad).is_err(), "{bad}");
        }
        assert_eq!(parse_duration("1500ms"), Ok(Duration::from_millis(1500)));
        assert_eq!(parse_duration("2h"), Ok(Duration::from_secs(7200)));
        assert!(
            ["", "s", "0s", "1y", "-1s"]
                .iter()
                .all(|t| parse_duration(t).is_err())
        );
        assert_eq!(
            (parse_size("4MiB"), parse_size("1g"), parse_size("5")),
            (Ok(4 << 20), Ok(1 << 30), Ok(5))
        );
        assert!(["", "MiB", "0", "1XB"].iter().all(|t| parse_size(t).is_err()));
    }
}
