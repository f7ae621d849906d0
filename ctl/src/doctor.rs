//! `mooncakectl doctor`: finds common problems and names the cause and remedy of each. It changes nothing.

mod digests;
mod hosts;
mod masters;
mod nodes;
mod probe;
mod report;
mod survey;
mod tokens;
mod versions;
mod work;

use crate::{
    api::Api,
    error::Failure,
    options::{Globals, OutputArgs},
    output,
};
use report::{Check, Report};
use std::collections::BTreeMap;
use survey::Survey;

/// The diagnostic command.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Check the masters and nodes, and print the cause and remedy of each problem
    ///
    /// Exits with code 1 if a check fails. Warnings and checks that could not run are printed, but do not change the
    /// exit code. Run it on a host that can reach the nodes' data and HTTP ports.
    Doctor(OutputArgs),
}

type Inspect = fn(&Survey, &mut Check);

/// The checks that need a response from at least one master.
const CHECKS: [(&str, Inspect); 13] = [
    ("quorum", masters::quorum),
    ("masters", masters::members),
    ("nodes", nodes::status),
    ("addresses", nodes::addresses),
    ("storage", nodes::storage),
    ("sources", nodes::sources),
    ("certificates", hosts::certificates),
    ("tokens", tokens::expiry),
    ("clocks", hosts::clocks),
    ("versions", versions::compare),
    ("jobs", work::jobs),
    ("pins", work::pins),
    ("models", work::models),
];

/// Returns the release of each master behind the endpoints, by master id. Behind a load balancer, it takes several
/// requests to reach all `count` masters.
pub(crate) async fn master_versions(cli: &Globals, api: &Api, count: usize) -> BTreeMap<u64, String> {
    let (targets, mut versions) = (probe::Target::all(cli, api), BTreeMap::new());
    for target in targets.iter().cycle().take(8 * count) {
        if let Ok(scrape) = target.scrape().await {
            versions.extend(scrape.master_id.zip(scrape.version().map(String::from)));
        }
        if versions.len() == count {
            break;
        }
    }
    versions
}

/// Runs every check and prints the report.
pub(crate) async fn run(cli: &Globals, Command::Doctor(args): &Command) -> Result<(), Failure> {
    let api = cli.api()?;
    let endpoints = survey::endpoints(cli, &api).await;
    let survey = Survey::collect(cli, &api, &endpoints).await?;
    let mut checks = vec![Check::run("access", |check| masters::access(&endpoints, check))];
    let refuses_requests = |survey: &Survey| survey.nodes.is_err() && masters::is_superseded(survey);
    checks.extend(CHECKS.map(|(name, inspect)| {
        Check::run(name, |check| match &survey {
            Some(survey) if refuses_requests(survey) && !matches!(name, "quorum" | "masters") => {
                check.skip("this cluster is superseded")
            }
            Some(survey) => inspect(survey, check),
            None => check.skip("needs access to a master"),
        })
    }));
    let report = Report::new(checks);
    output::print(cli.format(args), &report, Report::text);
    match report.failed().as_slice() {
        [] => Ok(()),
        names => Err(Failure::Job(format!("failed checks: {}", names.join(", ")))),
    }
}
