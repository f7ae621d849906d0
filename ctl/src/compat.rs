//! The released forms of the API client and the command line. The latter parses as [`Arguments`] does, and converts in both directions.

use crate::{api::Api, cli::*, error::Failure};
use clap::{ArgMatches, Args, CommandFactory, FromArgMatches, Parser, Subcommand};
use mooncake_api_client::{Client, Credentials};
use reqwest::Method;
use serde::{Serialize, de::DeserializeOwned};
use std::time::Duration;
use url::Url;

/// A parsed command line.
#[derive(Debug)]
pub struct Cli {
    /// `--timeout`.
    pub timeout: Duration,
    /// `--json`.
    pub json: bool,
    /// What to do.
    pub command: Command,
    globals: Globals,
}

/// A command. Those that came after the first release share the variants with an opaque payload.
#[derive(Debug)]
#[allow(missing_docs, reason = "the variants are named after their commands")]
pub enum Command {
    Manifest(ManifestCommand),
    DistributeWeights(Box<WithWeights<DistributeArgs>>),
    /// `distribute` without `--weights`. The parser does not produce it.
    Distribute(Box<DistributeArgs>),
    Jobs(JobsCommand),
    NodesGroup(Group<NodesCommand>),
    /// `nodes list`. The parser does not produce it.
    Nodes(OutputArgs),
    ModelsGroup(Group<ModelsCommand>),
    /// `models list`. The parser does not produce it.
    Models(OutputArgs),
    Cluster(ClusterCommand),
    Certs(Opaque),
    Pins(Opaque),
    Wait(Opaque),
    Signature(Opaque),
    Tokens(Opaque),
    Doctor(Opaque),
    Dev(Opaque),
    Man(Opaque),
    Completion {
        shell: clap_complete::Shell,
    },
}

/// The arguments of a command whose types are private.
#[derive(Debug)]
pub struct Opaque(Box<Action>);

impl Cli {
    /// A client for the endpoints.
    pub fn api(&self) -> Result<Api, Failure> {
        self.api_at(&self.endpoints())
    }

    /// A client for other addresses, with the same token and certificate authority.
    pub fn api_at(&self, endpoints: &[Url]) -> Result<Api, Failure> {
        Api::connect(endpoints, self.timeout, self.globals.credentials.get()?)
    }

    /// The endpoints in order, or the default one.
    pub fn endpoints(&self) -> Vec<Url> {
        self.globals.endpoints()
    }
}

impl From<Cli> for Arguments {
    fn from(mut cli: Cli) -> Self {
        use Command::*;
        (cli.globals.timeout, cli.globals.json) = (cli.timeout, cli.json);
        let action = match cli.command {
            Manifest(command) => Action::Manifest(command),
            DistributeWeights(command) => Action::Distribute(command),
            Distribute(args) => Action::Distribute(Box::new(WithWeights {
                args: *args,
                weights: None,
                base: None,
                signature: None,
            })),
            Jobs(command) => Action::Jobs {
                command: Some(command),
            },
            NodesGroup(group) => Action::Nodes(group),
            Nodes(output) => Action::Nodes(Group {
                command: None,
                output,
            }),
            ModelsGroup(group) => Action::Models(group),
            Models(output) => Action::Models(Group {
                command: None,
                output,
            }),
            Cluster(command) => Action::Cluster(Group {
                command: Some(ClusterAction::Released(command)),
                output: OutputArgs {
                    output: Format::Table,
                },
            }),
            Completion { shell } => Action::Completion { shell },
            Certs(it) | Pins(it) | Wait(it) | Signature(it) | Tokens(it) | Doctor(it) | Dev(it) | Man(it) => {
                *it.0
            }
        };
        Self {
            globals: cli.globals,
            action,
        }
    }
}

impl FromArgMatches for Command {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let action = Action::from_arg_matches(matches)?;
        let variant = match action {
            Action::Manifest(command) => return Ok(Self::Manifest(command)),
            Action::Distribute(command) => return Ok(Self::DistributeWeights(command)),
            Action::Jobs { command } => return Ok(Self::Jobs(command.unwrap_or_default())),
            Action::Nodes(group) => return Ok(Self::NodesGroup(group)),
            Action::Models(group) => return Ok(Self::ModelsGroup(group)),
            Action::Cluster(Group {
                command: Some(ClusterAction::Released(command)),
                ..
            }) => return Ok(Self::Cluster(command)),
            Action::Completion { shell } => return Ok(Self::Completion { shell }),
            Action::Certs(_) => Self::Certs,
            Action::Pins(_) => Self::Pins,
            Action::Signature(_) => Self::Signature,
            Action::Tokens(_) | Action::Teams(_) => Self::Tokens,
            Action::Doctor(_) => Self::Doctor,
            Action::Dev(_) => Self::Dev,
            Action::Man(_) => Self::Man,
            _ => Self::Wait,
        };
        Ok(variant(Opaque(Box::new(action))))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        if matches.subcommand().is_some() {
            *self = Self::from_arg_matches(matches)?;
        }
        Ok(())
    }
}

impl Subcommand for Command {
    fn augment_subcommands(command: clap::Command) -> clap::Command {
        Action::augment_subcommands(command)
    }

    fn augment_subcommands_for_update(command: clap::Command) -> clap::Command {
        Action::augment_subcommands(command)
    }

    fn has_subcommand(name: &str) -> bool {
        Action::has_subcommand(name)
    }
}

impl FromArgMatches for Cli {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let (globals, command) = (
            Globals::from_arg_matches(matches)?,
            Command::from_arg_matches(matches)?,
        );
        Ok(Self {
            timeout: globals.timeout,
            json: globals.json,
            command,
            globals,
        })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        self.globals.update_from_arg_matches(matches)?;
        (self.timeout, self.json) = (self.globals.timeout, self.globals.json);
        self.command.update_from_arg_matches(matches)
    }
}

impl Args for Cli {
    fn augment_args(command: clap::Command) -> clap::Command {
        Arguments::augment_args(command)
    }

    fn augment_args_for_update(command: clap::Command) -> clap::Command {
        Arguments::augment_args_for_update(command)
    }
}

impl CommandFactory for Cli {
    fn command() -> clap::Command {
        help::arrange(Arguments::command())
    }

    fn command_for_update() -> clap::Command {
        Arguments::command_for_update()
    }
}

impl Parser for Cli {}

impl Api {
    /// A client that tries these endpoints in order.
    pub fn new(endpoints: &[Url], timeout: Duration) -> Result<Self, Failure> {
        Self::connect(endpoints, timeout, &Credentials::default())
    }

    /// Like [`Api::new`], trusting only the PEM certificates in `authorities` and sending `token`.
    pub fn with_token(
        endpoints: &[Url],
        timeout: Duration,
        authorities: &str,
        token: &str,
    ) -> Result<Self, Failure> {
        Self::connect(endpoints, timeout, &Credentials::new(authorities, token)?)
    }

    /// Each endpoint's HTTP client, for single requests. It does not send the token.
    pub fn clients(&self) -> impl Iterator<Item = (&Url, &reqwest::Client)> {
        Client::clients(self)
    }

    /// Adds the token to a request.
    pub fn authorize(&self, request: reqwest::RequestBuilder) -> reqwest::RequestBuilder {
        Client::authorize(self, request)
    }

    /// GETs `path` with `query`.
    pub async fn get<T: DeserializeOwned>(
        &self,
        path: &[&str],
        query: &[(&str, String)],
    ) -> Result<T, Failure> {
        self.poll(path, query, Duration::ZERO).await
    }

    /// GETs `path`, where the master may delay its response by `wait`.
    pub async fn poll<T: DeserializeOwned>(
        &self,
        path: &[&str],
        query: &[(&str, String)],
        wait: Duration,
    ) -> Result<T, Failure> {
        Ok(self.call(Method::GET, path, query, None::<&()>, wait).await?)
    }

    /// POSTs to `path`.
    pub async fn post<T: DeserializeOwned>(
        &self,
        path: &[&str],
        body: Option<&impl Serialize>,
    ) -> Result<T, Failure> {
        Ok(self.call(Method::POST, path, &[], body, Duration::ZERO).await?)
    }

    /// POSTs a request that may take `extra` longer than others, and again for as long as its source is being listed.
    pub async fn post_slow<T: DeserializeOwned>(
        &self,
        path: &[&str],
        body: &impl Serialize,
        extra: Duration,
    ) -> Result<T, Failure> {
        Ok(self.post_listing(path, body, extra).await?)
    }

    /// DELETEs `path`.
    pub async fn delete<T: DeserializeOwned>(
        &self,
        path: &[&str],
        query: &[(&str, String)],
    ) -> Result<T, Failure> {
        Ok(self
            .call(Method::DELETE, path, query, None::<&()>, Duration::ZERO)
            .await?)
    }

    /// GETs `path` and passes the body to `take` in pieces. `begin` is called before each attempt.
    pub async fn download<W>(
        &self,
        path: &[&str],
        query: &[(&str, String)],
        begin: impl FnMut() -> Result<W, Failure>,
        take: impl FnMut(&mut W, &[u8]) -> Result<(), Failure>,
    ) -> Result<W, Failure> {
        Client::download(self, path, query, begin, take).await
    }
}
