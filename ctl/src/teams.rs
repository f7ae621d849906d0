//! The `team` commands.

use crate::{
    error::Failure,
    options::{Globals, OutputArgs},
    output::{
        self, bytes, names,
        table::{cell, render, table},
    },
};
use mooncake_proto::api::{SetQuota, TeamView};

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// List teams and set their quotas. `token create --team` creates a team
    #[command(alias = "teams")]
    Team {
        #[command(subcommand)]
        command: Option<TeamCommand>,
        #[command(flatten)]
        output: OutputArgs,
    },
}

#[derive(Debug, clap::Subcommand)]
pub(crate) enum TeamCommand {
    /// List teams with their pins and the space that they use (the default)
    List,
    /// Limit the total size of the versions that a team keeps, each counted once
    Quota {
        /// Team name
        name: String,
        /// A size such as 2TB, or none
        #[arg(value_parser = parse_quota)]
        size: SetQuota,
    },
}

fn parse_quota(text: &str) -> Result<SetQuota, String> {
    let mut quota = SetQuota::default();
    if !text.trim().eq_ignore_ascii_case("none") {
        quota.quota_bytes = Some(mooncake_runtime::units::size(text)?);
    }
    Ok(quota)
}

pub(crate) async fn run(cli: &Globals, Command::Team { command, output }: &Command) -> Result<(), Failure> {
    let (api, format) = (cli.api()?, cli.format(output));
    match command {
        None | Some(TeamCommand::List) => {
            let list = api.teams().await?;
            output::print(format, &list, |list| team_table(&list.teams));
        }
        Some(TeamCommand::Quota { name, size }) => {
            let team = api.set_quota(name, size).await?;
            output::print(format, &team, |team| team_table(std::slice::from_ref(team)));
        }
    }
    Ok(())
}

fn team_table(teams: &[TeamView]) -> String {
    if teams.is_empty() {
        return "no teams".into();
    }
    let mut rows = table(&["NAME", "USED", "QUOTA", "PINS", "OTHER VERSIONS"]);
    for team in teams {
        let quota = team.quota_bytes.map_or("none".into(), bytes);
        let row = [
            &team.name,
            &bytes(team.used_bytes),
            &quota,
            &names(&team.pins),
            &names(&team.models),
        ];
        rows.add_row(row.map(cell).to_vec());
    }
    render(rows)
}
