//! The `token` commands.

use crate::{
    api::Api,
    error::Failure,
    options::{Globals, OutputArgs},
    output::{
        self, note,
        table::{cell, render, table},
    },
};
use clap::builder::{PossibleValuesParser, TypedValueParser};
use mooncake_proto::{
    api::{
        CONFIRM_TOKENS_ADVICE, CallerDetails, CreateToken, Role, TokenCreated, TokenDetails, TokenLimits,
        TokenList, generate_token, hub_spelling,
    },
    digest::Digest,
    text::escape,
};
use std::time::Duration;

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Create, list, confirm and revoke API tokens
    #[command(alias = "tokens")]
    Token {
        #[command(subcommand)]
        command: Option<TokenCommand>,
        #[command(flatten)]
        output: OutputArgs,
    },
}

#[derive(Debug, clap::Subcommand)]
pub(crate) enum TokenCommand {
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
        /// The team that owns the token's pins and jobs, and keeps them when the token is replaced. --models then
        /// defaults to 'TEAM/*', and --sources to push://
        #[arg(long, value_name = "NAME")]
        team: Option<String>,
        /// More model ids, which the team may use but not redefine, such as a public base model
        #[arg(long, value_name = "PATTERN,...", value_delimiter = ',', requires = "team")]
        shared_models: Vec<String>,
        /// Limit the token to these model ids; a final * matches any text, as in 'team-a/*'. Repeatable or comma-separated
        #[arg(long, value_name = "PATTERN,...", value_delimiter = ',')]
        models: Option<Vec<String>>,
        /// URL prefixes and directories that it may download from, such as s3://team-a/, or push://. Repeatable or comma-separated
        /// [default: none with --models, otherwise all]
        #[arg(long, value_name = "PREFIX,...", value_delimiter = ',')]
        sources: Option<Vec<String>>,
        /// Lifetime, e.g. 30d [default: it does not expire]
        #[arg(long, value_name = "DURATION", value_parser = lifetime)]
        expires: Option<Duration>,
    },
    /// List the names, roles, scopes and expiry of all tokens (the default)
    List,
    /// Revoke a token
    Revoke {
        /// The token's name
        name: String,
    },
    /// After a restore, list the tokens from the backup, and make them work again with their secrets unchanged
    ///
    /// A backup may contain tokens that were revoked after it was taken. Revoke those again before you confirm the rest.
    Confirm {
        /// Do not ask
        #[arg(long, short)]
        yes: bool,
    },
    /// Show the name, role, scope and expiry of the token in use
    Whoami,
}

/// Parses a token's lifetime. Refuses `6M` and `30`, which other durations read as minutes and seconds, because here
/// people mean months and days.
fn lifetime(text: &str) -> Result<Duration, String> {
    let text = text.trim();
    match text.ends_with(|c: char| c == 'M' || c.is_ascii_digit()) {
        true => Err("give a unit of s, min, h, d or w, such as 180d".into()),
        false => mooncake_runtime::units::positive_duration(text),
    }
}

pub(crate) async fn run(cli: &Globals, Command::Token { command, output }: &Command) -> Result<(), Failure> {
    let api = cli.api()?;
    let format = cli.format(output);
    match command.as_ref().unwrap_or(&TokenCommand::List) {
        TokenCommand::Create {
            name,
            role,
            hf,
            team,
            shared_models,
            models,
            sources,
            expires,
        } => {
            // The secret is generated here, so that a lost response cannot lose it.
            let secret = generate_token();
            let trimmed = |texts: &Vec<String>| texts.iter().map(|text| text.trim().to_owned()).collect();
            let request = CreateToken {
                name: name.clone(),
                role: *role,
                sha256: Some(Digest::sha256(secret.as_bytes()).to_string()),
                models: models.as_ref().map(trimmed),
                sources: sources.as_ref().map(trimmed),
                expires_in_s: expires.map(|lifetime| lifetime.as_secs().max(1)),
                team: team.clone(),
                shared_models: trimmed(shared_models),
            };
            let details = api.create_token(&request).await?;
            let secret = if *hf { hub_spelling(&secret) } else { secret };
            let created = TokenCreated {
                details,
                token: Some(secret.clone()),
            };
            output::print(format, &created, |_| secret);
            if let Some(time) = &created.details.limits.expires_at {
                note(format!("the token expires at {time}"));
            }
            if *role == Role::Operate && models.is_some() && sources.is_none() && team.is_none() {
                note("warning: without --sources, the token cannot download from any source");
            }
            if models.is_none() && sources.is_some() && team.is_none() {
                note("warning: without --models, the token has every team's models");
            }
            if api.whoami().await.is_ok_and(|caller| !caller.tokens_enabled) {
                note("tokens are not enforced until the masters run with --admin-token-file");
            }
        }
        TokenCommand::List => {
            let list = api.tokens().await?;
            output::print(format, &list, token_table);
            if list.tokens.iter().any(|token| token.limits.unconfirmed) {
                note(format!("an unconfirmed token {CONFIRM_TOKENS_ADVICE}"));
            }
        }
        TokenCommand::Confirm { yes } => {
            if !yes {
                ask_to_confirm(&api).await?;
            }
            output::print(
                format,
                &api.confirm_tokens().await?,
                |confirmed| match confirmed.tokens.is_empty() {
                    true => "no token awaits confirmation".into(),
                    false => format!("these tokens work again:\n{}", token_table(confirmed)),
                },
            );
        }
        TokenCommand::Revoke { name } => {
            output::print(format, &revoke(&api, name).await?, |token| {
                format!("revoked {}", escape(&token.name))
            });
        }
        TokenCommand::Whoami => output::print(format, &api.whoami().await?, caller_text),
    }
    Ok(())
}

/// Shows the unconfirmed tokens, and fails unless the user accepts them all.
async fn ask_to_confirm(api: &Api) -> Result<(), Failure> {
    const REVOKE: &str = "Revoke those that you no longer trust with `mooncakectl token revoke NAME`";
    let mut list = api.tokens().await?;
    list.tokens.retain(|token| token.limits.unconfirmed);
    if list.tokens.is_empty() {
        return Ok(());
    }
    eprintln!("{}", token_table(&list));
    let question = "These tokens are from the backup, and some may have been revoked since. Make all of them work again?";
    match crate::prompt::confirm(
        question,
        &format!("{REVOKE}, then run `mooncakectl token confirm --yes`"),
    )? {
        true => Ok(()),
        false => Err(Failure::usage(format!(
            "no token was confirmed. {REVOKE}, then run this again"
        ))),
    }
}

async fn revoke(api: &Api, name: &str) -> Result<TokenDetails, Failure> {
    let TokenList { tokens, .. } = api.tokens().await?;
    // The argument is neither sent nor echoed until it is known to be a name and not a secret.
    let token = tokens
        .into_iter()
        .find(|token| token.name == name)
        .ok_or_else(|| Failure::usage("no token has this name. 'mooncakectl token list' shows the names"))?;
    Ok(api.revoke_token(name).await?.unwrap_or(token))
}

/// Formats a token's models, sources, expiry and team.
fn limits(limits: &TokenLimits) -> [String; 4] {
    let describe = |model: &String| match limits.shared_models.contains(model) {
        true => format!("{model} (shared)"),
        false => model.clone(),
    };
    let models = limits.scope.as_ref().map_or("all".into(), |scope| {
        Vec::from_iter(scope.models.iter().map(describe)).join(",")
    });
    let sources = match &limits.scope {
        None => "all".into(),
        Some(scope) if scope.sources.is_empty() => "none".into(),
        Some(scope) => scope.sources.join(","),
    };
    let expiry = match &limits.expires_at {
        None => "never".into(),
        Some(time) if limits.expired => format!("{time} (expired)"),
        Some(time) if limits.expires_soon => format!("{time} (soon)"),
        Some(time) => time.clone(),
    };
    [
        models,
        sources,
        expiry,
        limits.team.clone().unwrap_or("none".into()),
    ]
}

fn caller_text(caller: &CallerDetails) -> String {
    let Some(name) = &caller.name else {
        return "tokens are disabled: every caller is an admin".into();
    };
    let mut text = format!("{}: {}\n", escape(name), caller.role);
    if caller.limits != TokenLimits::default() {
        let lines = ["models", "sources", "expires", "team"]
            .into_iter()
            .zip(limits(&caller.limits));
        text.extend(lines.map(|(label, value)| output::line(label, value)));
    }
    text
}

fn token_table(list: &TokenList) -> String {
    if list.tokens.is_empty() {
        return "no tokens".into();
    }
    let mut rows = table(&["NAME", "ROLE", "CREATED", "MODELS", "SOURCES", "EXPIRES", "TEAM"])
        .spare(&["CREATED", "SOURCES"]);
    for token in &list.tokens {
        let mark = if token.limits.unconfirmed {
            " (unconfirmed)"
        } else {
            ""
        };
        let mut row = vec![
            cell(format!("{}{mark}", token.name)),
            cell(token.role),
            cell(crate::output::time(&token.created_at)),
        ];
        row.extend(limits(&token.limits).map(cell));
        rows.add_row(row);
    }
    render(rows)
}
