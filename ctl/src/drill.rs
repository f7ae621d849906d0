//! `cluster drill`: causes a leader failure while a job runs and requests go through the operator's endpoint, and then
//! evaluates what callers and nodes observed.

mod callers;
mod events;
mod fault;
mod history;
mod job;
mod report;
mod round;
mod script;
mod traffic;
mod verdict;

use crate::{
    api::Api,
    error::Failure,
    options::{Globals, OutputArgs},
    output,
};
use fault::Fault;
use job::{JobArgs, Jobs};
use mooncake_proto::api::{ClusterReport, DRILL_MODEL_ID, NodeStatus, Role};
use mooncake_runtime::{process::Signals, units::positive_duration};
use report::{Report, Versions};
use std::{cell::Cell, collections::BTreeMap, io::Write as _, time::Duration};
use tokio::signal::unix::{SignalKind, signal};
use traffic::{Registers, Traffic};
use verdict::Round;

/// The timeout of a poll of the cluster's status. It is short, because the poll may reach the failed master.
const POLL_TIMEOUT: Duration = Duration::from_secs(2);

const EXAMPLES: &str = "\
Examples:
  mooncakectl cluster drill
  mooncakectl cluster drill --rounds 3 \\
      --fault 'ssh $MOONCAKE_LEADER_HOST sudo pkill -KILL -x mooncake_master'
  mooncakectl cluster drill --rounds 3 \\
      --fault 'ssh $MOONCAKE_LEADER_HOST sudo pkill -STOP -x mooncake_master' \\
      --heal 'ssh $MOONCAKE_LEADER_HOST sudo pkill -CONT -x mooncake_master'

Give the endpoint that your callers use, and an admin token. The commands run in sh without a terminal, with MOONCAKE_LEADER_ID, \
MOONCAKE_LEADER_HOST, MOONCAKE_LEADER_RPC_ADDRESS, MOONCAKE_LEADER_HTTP_ADDRESS and MOONCAKE_DRILL_ROUND set.

Exits with code 0 if every round passes, 1 if one fails or cannot run a job, and 2 if the drill refuses to start.";

#[derive(Debug, clap::Args)]
#[command(about = "Test failover: take the leader away during a job, and check what callers and nodes see", after_help = EXAMPLES)]
pub(crate) struct DrillArgs {
    /// Shell command that makes the leader fail [default: transfer leadership]
    #[arg(long, value_name = "COMMAND")]
    fault: Option<String>,
    /// Shell command that undoes --fault. It also runs after a failure or Ctrl-C, and up to three times if it fails, so make it safe to repeat
    #[arg(long, value_name = "COMMAND", requires = "fault")]
    heal: Option<String>,
    /// How many times to take the leader away. Each master takes its turn, and the drill stops at the first failure
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=1000))]
    rounds: u32,
    /// How long to watch each fault before healing it. With --heal, it must exceed --max-hang
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = bounded)]
    duration: Duration,
    /// Do not ask for confirmation
    #[arg(long, short)]
    yes: bool,
    #[command(flatten)]
    output: OutputArgs,
    #[command(flatten)]
    job: JobArgs,
    #[command(flatten)]
    limits: Limits,
}

#[derive(Clone, Copy, Debug, clap::Args)]
#[command(next_help_heading = "Limits")]
struct Limits {
    /// Longest time without a successful write, or without a successful read
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = bounded)]
    max_gap: Duration,
    /// A read without a response for this long has hung, and so has a caller that learns of the job's end this much after the first
    #[arg(long, value_name = "DURATION", default_value = "6s", value_parser = bounded)]
    max_hang: Duration,
    /// Time from the fault until the nodes have connected to the new leader
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = bounded)]
    max_reconnect: Duration,
    /// Time for the failed master to return, once the fault has ended
    #[arg(long, value_name = "DURATION", default_value = "2m", value_parser = bounded)]
    max_recovery: Duration,
    /// Time from the fault until the job has completed
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = bounded)]
    max_staging: Duration,
}

/// Parses a duration of at most an hour, because the history of a round is kept in memory.
fn bounded(text: &str) -> Result<Duration, String> {
    Some(positive_duration(text)?)
        .filter(|duration| *duration <= Duration::from_secs(3600))
        .ok_or_else(|| "the maximum is 1h".into())
}

pub(crate) async fn run(cli: &Globals, args: &DrillArgs) -> Result<(), Failure> {
    if args.heal.is_some() && args.duration <= args.limits.max_hang {
        return Err(Failure::usage(
            "--duration must be longer than --max-hang, or healing would release the hung requests before they count",
        ));
    }
    let api = cli.api()?;
    if api.whoami().await?.role != Role::Admin {
        return Err(Failure::usage(
            "a drill needs an admin token. Pass one with --token-file",
        ));
    }
    let cluster = check_safe(&api).await?;
    let jobs = Jobs::new(cli, &api, &args.job);
    jobs.check_arguments().await?;
    if !args.yes {
        let action = args
            .fault
            .as_ref()
            .map_or("transfer leadership".into(), |command| format!("run `{command}`"));
        let (id, rounds) = (&cluster.status.cluster_id, args.rounds);
        let question =
            format!("In each of {rounds} round(s), the drill will {action} on the cluster {id}. Continue?");
        if !crate::prompt::confirm(&mooncake_proto::text::escape(&question), "Pass --yes")? {
            return Err(Failure::usage("the drill was not started"));
        }
    }
    let drill = Drill {
        poller: Api::connect(&cli.endpoints(), POLL_TIMEOUT, cli.credentials.get()?)?,
        fault: Fault::new(args.fault.clone(), args.heal.clone()),
        jobs,
        registers: Registers::new(&api),
        api: &api,
        cli,
        args,
    };
    let mut signals = Signals::new().map_err(Failure::usage)?;
    // Catch these signals too, because losing the terminal must not leave a master frozen.
    let mut hangup = signal(SignalKind::hangup()).map_err(Failure::usage)?;
    let mut quit = signal(SignalKind::quit()).map_err(Failure::usage)?;
    let mut report = Report::new(
        cluster.status.cluster_id.clone(),
        versions(cli, &api, &cluster).await?,
    );
    let result = tokio::select! {
        result = drill.rounds(&mut report) => result,
        signal = signals.next() => Err(Failure::Interrupted(signal as i32)),
        _ = hangup.recv() => Err(Failure::Interrupted(SignalKind::hangup().as_raw_value())),
        _ = quit.recv() => Err(Failure::Interrupted(SignalKind::quit().as_raw_value())),
    };
    report.leftovers = drill.clean_up().await;
    if result.is_ok() {
        report.conclude();
    }
    if !(report.rounds.is_empty() && report.leftovers.is_empty()) {
        // The exit code must give the verdict even if the reader of a pipe is gone.
        let text = output::formatted(cli.format(&args.output), &report, Report::text);
        let _ = writeln!(std::io::stdout(), "{text}");
    }
    match (
        result,
        report
            .failure()
            .or(report.omission().filter(|_| !args.job.no_push)),
    ) {
        (Err(error), _) if !report.leftovers.is_empty() => {
            let why = if let Failure::Interrupted(_) = error {
                "interrupted".into()
            } else {
                error.to_string()
            };
            Err(Failure::Job(format!(
                "{why}\nleft behind: {}",
                report.leftovers.join("; ")
            )))
        }
        (Err(error), _) => Err(error),
        (Ok(()), Some(why)) => Err(Failure::Job(why)),
        (Ok(()), None) => Ok(()),
    }
}

/// Returns the leader's view, or fails if the cluster cannot tolerate the loss of a master.
async fn check_safe(api: &Api) -> Result<ClusterReport, Failure> {
    match api.confirmed_tolerance().await? {
        (0, _) => Err(Failure::usage(
            "the cluster cannot lose a master now, so a drill could stop it. It needs three healthy voters: see `mooncakectl cluster status`",
        )),
        (_, report) => Ok(report),
    }
}

async fn versions(cli: &Globals, api: &Api, cluster: &ClusterReport) -> Result<Versions, Failure> {
    let mut nodes = BTreeMap::new();
    for node in api
        .nodes()
        .await?
        .nodes
        .into_iter()
        .filter(|node| node.status == NodeStatus::Up)
    {
        *nodes.entry(node.version).or_default() += 1;
    }
    Ok(Versions {
        mooncakectl: mooncake_runtime::version(),
        cluster: cluster.status.cluster_version,
        masters: crate::doctor::master_versions(cli, api, cluster.status.members.len()).await,
        nodes,
    })
}

struct Drill<'a> {
    cli: &'a Globals,
    args: &'a DrillArgs,
    api: &'a Api,
    /// A client with a short timeout, for polling the cluster's status.
    poller: Api,
    fault: Fault,
    registers: Registers<'a>,
    jobs: Jobs<'a>,
}

impl Drill<'_> {
    async fn rounds(&self, report: &mut Report) -> Result<(), Failure> {
        self.registers.create().await?;
        let traffic = Traffic::new(self.cli, self.args.limits)?;
        let mut victims = Vec::new();
        for number in 1..=self.args.rounds {
            let round = match self.round(number, &traffic, &victims).await {
                Err(error) if number > 1 && !matches!(error, Failure::Interrupted(_)) => {
                    return Err(Failure::Job(format!("round {number} cannot start: {error}")));
                }
                round => round?,
            };
            let has_failed = round.has_failed();
            victims.push(round.old_leader);
            report.rounds.push(round);
            if has_failed {
                break;
            }
            // Delete the model, or nodes would reuse its files in the next round. If this fails, the final cleanup
            // reports it.
            let _ = self.jobs.remove().await;
        }
        Ok(())
    }

    async fn round(&self, number: u32, traffic: &Traffic, victims: &[u64]) -> Result<Round, Failure> {
        let (preparation, is_over) = (round::prepare(self, traffic, victims).await?, Cell::new(false));
        let play = async {
            let events = round::play(self, traffic, number, preparation).await;
            is_over.set(true);
            events
        };
        let (history, events) = tokio::join!(traffic.run(&is_over), play);
        Ok(Round::judge(
            number,
            &history.summary(),
            &events?,
            &self.args.limits,
        ))
    }

    /// Undoes the drill's changes. Returns a description and a remedy for each one that it could not undo.
    async fn clean_up(&self) -> Vec<String> {
        let mut leftovers = Vec::from_iter(
            self.fault
                .heal(&self.poller)
                .await
                .err()
                .map(|why| format!("the fault ({why})")),
        );
        if let Err(error) = self.jobs.remove().await {
            leftovers.push(format!(
                "the model {DRILL_MODEL_ID}, which the next drill deletes ({error})"
            ));
        }
        if let Err(error) = self.registers.remove().await {
            let lock = traffic::LOCK;
            leftovers.push(format!(
                "the teams {lock}-*. Run `mooncakectl token revoke {lock}`, and the next drill removes them ({error})"
            ));
        }
        leftovers
    }
}
