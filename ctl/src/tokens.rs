//! `token …`.

use crate::{
    api::Api,
    cli::{Cli, Format, OutputArgs},
    error::Failure,
    output::{
        self, note,
        table::{cell, render, table},
    },
};
use clap::builder::{PossibleValuesParser, TypedValueParser};
use mooncake_proto::{
    api::{
        CreateToken, ProblemCode, Role, TokenCreated, TokenList, TokenView, WhoAmI, generate_token,
        hub_spelling,
    },
    digest::Digest,
    text::escape,
};

const TOKENS: [&str; 3] = ["api", "v1", "tokens"];

#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// Create, list and revoke API tokens
    #[command(alias = "tokens")]
    Token {
        #[command(subcommand)]
        command: TokenCommand,
        #[command(flatten)]
        output: OutputArgs,
    },
}

#[derive(Debug, clap::Subcommand)]
pub enum TokenCommand {
    /// Create a token and print it. It cannot be shown again
    Create {
        /// Identifies the token in lists and in the audit log
        name: String,
        /// read: status and model files. operate: also jobs, models, pins and nodes. admin: also masters, backups
        /// and tokens
        #[arg(long, value_parser = PossibleValuesParser::new(["read", "operate", "admin"]).try_map(|role| role.parse::<Role>()))]
        role: Role,
        /// Print the token as hf_mct..., the only spelling that llama.cpp sends. Any token works with hf_mct in place
        /// of mct_
        #[arg(long)]
        hf: bool,
    },
    /// List the names and roles of all tokens
    List,
    /// Revoke a token
    Revoke {
        /// The token's name
        name: String,
    },
    /// Show the name and role of the token in use
    Whoami,
}

pub async fn run(cli: &Cli, Command::Token { command, output }: &Command) -> Result<(), Failure> {
    let api = cli.api()?;
    let format = if cli.json { Format::Json } else { output.output };
    match command {
        TokenCommand::Create { name, role, hf } => {
            let mut created = create(&api, name, *role).await?;
            if *hf {
                created.token = created.token.as_deref().map(hub_spelling);
            }
            output::print(format, &created, |created| {
                created.token.clone().unwrap_or_default()
            });
            if whoami(&api).await.is_ok_and(|caller| !caller.tokens_enabled) {
                note("tokens are not enforced until the masters run with --admin-token-file");
            }
        }
        TokenCommand::List => output::print(format, &api.get(&TOKENS, &[]).await?, token_table),
        TokenCommand::Revoke { name } => {
            output::print(format, &revoke(&api, name).await?, |token| {
                format!("revoked {}", escape(&token.name))
            });
        }
        TokenCommand::Whoami => output::print(format, &whoami(&api).await?, |caller| match &caller.name {
            Some(name) => format!("{}: {}", escape(name), caller.role),
            None => "tokens are disabled: every caller is an admin".into(),
        }),
    }
    Ok(())
}

async fn whoami(api: &Api) -> Result<WhoAmI, Failure> {
    api.get(&["api", "v1", "whoami"], &[]).await
}

/// Generates the secret locally, so that a lost response cannot lose it.
async fn create(api: &Api, name: &str, role: Role) -> Result<TokenCreated, Failure> {
    let token = generate_token();
    let request = CreateToken {
        name: name.to_owned(),
        role,
        sha256: Some(Digest::sha256(token.as_bytes()).to_string()),
    };
    let view = api.post(&TOKENS, Some(&request)).await?;
    Ok(TokenCreated {
        view,
        token: Some(token),
    })
}

async fn revoke(api: &Api, name: &str) -> Result<TokenView, Failure> {
    let TokenList { tokens } = api.get(&TOKENS, &[]).await?;
    // The argument is neither sent nor echoed until it is known to be a name and not a secret.
    let token = tokens
        .into_iter()
        .find(|token| token.name == name)
        .ok_or_else(|| Failure::usage("no token has this name. 'mooncakectl token list' shows the names"))?;
    match api.delete(&["api", "v1", "tokens", name], &[]).await {
        // An attempt whose response was lost has revoked it.
        Err(error) if error.is(ProblemCode::TokenNotFound) => Ok(token),
        other => other,
    }
}

fn token_table(list: &TokenList) -> String {
    if list.tokens.is_empty() {
        return "no tokens".into();
    }
    let mut rows = table(&["NAME", "ROLE", "CREATED"]);
    for token in &list.tokens {
        rows.add_row(vec![cell(&token.name), cell(token.role), cell(&token.created_at)]);
    }
    render(rows)
}
