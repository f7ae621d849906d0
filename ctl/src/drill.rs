//! `cluster drill`: takes the leader away while it sends requests through the operator's endpoint, and judges what callers
//! and nodes saw.

mod fault;
mod history;
mod staging;
mod traffic;
mod verdict;

use crate::{
    api::Api,
    error::Failure,
    options::{Globals, OutputArgs},
    output::{self, note},
};
use fault::Fault;
use mooncake_proto::api::{ClusterReport, MemberView, Role, TransferLeadership};
use mooncake_runtime::{process::Signals, units::positive_duration};
use staging::Staging;
use std::{
    cell::Cell,
    time::{Duration, Instant},
};
use tokio::{
    signal::unix::{SignalKind, signal},
    time::sleep,
};
use traffic::{Registers, Traffic};
use verdict::{Events, Report, Round};

/// Traffic before the fault, and after the recovery.
const CALM: Duration = Duration::from_secs(2);
const POLL: Duration = Duration::from_millis(200);
/// A poll may land on the failed master, and must not hide what the others do meanwhile.
const POLL_TIMEOUT: Duration = Duration::from_secs(2);

const EXAMPLES: &str = "\
Examples:
  mooncakectl cluster drill
  mooncakectl cluster drill --rounds 3 --fault 'ssh $MOONCAKE_LEADER_HOST sudo pkill -KILL -x mooncake_master'
  mooncakectl cluster drill --fault 'ssh $MOONCAKE_LEADER_HOST sudo pkill -STOP -x mooncake_master' \\
      --heal 'ssh $MOONCAKE_LEADER_HOST sudo pkill -CONT -x mooncake_master'

Give the endpoint that your callers use, and an admin token. The commands run in sh, with MOONCAKE_LEADER_ID, \
MOONCAKE_LEADER_HOST, MOONCAKE_LEADER_RPC_ADDRESS, MOONCAKE_LEADER_HTTP_ADDRESS and MOONCAKE_DRILL_ROUND set.

Exits with code 0 if every round passes, 1 if one fails, and 2 if the drill refuses to start.";

#[derive(Debug, clap::Args)]
#[command(about = "Test failover: take the leader away under traffic, and check what callers and nodes see", after_help = EXAMPLES)]
pub(crate) struct DrillArgs {
    /// Shell command that makes the leader fail [default: transfer leadership]
    #[arg(long, value_name = "COMMAND")]
    fault: Option<String>,
    /// Shell command that undoes --fault. It also runs after a failure or Ctrl-C, so make it safe to repeat
    #[arg(long, value_name = "COMMAND", requires = "fault")]
    heal: Option<String>,
    /// How many times to take the leader away. The drill stops at the first failure
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=1000))]
    rounds: u32,
    /// How long to watch each fault before healing it. With --heal, it must exceed --max-hang
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = bounded)]
    duration: Duration,
    /// Do not push a 64 KiB model after each round
    #[arg(long)]
    no_push: bool,
    /// Do not ask for confirmation
    #[arg(long, short)]
    yes: bool,
    #[command(flatten)]
    output: OutputArgs,
    #[command(flatten)]
    limits: Limits,
}

#[derive(Clone, Copy, Debug, clap::Args)]
#[command(next_help_heading = "Limits")]
struct Limits {
    /// Longest time without a successful write, or without a successful read
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = bounded)]
    max_gap: Duration,
    /// A read without a response for this long has hung
    #[arg(long, value_name = "DURATION", default_value = "6s", value_parser = bounded)]
    max_hang: Duration,
    /// Time for the nodes to connect to the new leader
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = bounded)]
    max_reconnect: Duration,
    /// Time for the failed master to return
    #[arg(long, value_name = "DURATION", default_value = "2m", value_parser = bounded)]
    max_recovery: Duration,
    /// Time to push and stage the model
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = bounded)]
    max_staging: Duration,
}

/// The history of a round is kept in memory.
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
        staging: Staging::new(cli, &api, args.limits.max_staging),
        registers: Registers::new(&api),
        api: &api,
        cli,
        args,
    };
    let mut signals = Signals::new().map_err(Failure::usage)?;
    // A lost terminal must not leave a master frozen.
    let mut hangup = signal(SignalKind::hangup()).map_err(Failure::usage)?;
    let mut report = Report::default();
    let result = tokio::select! {
        result = drill.rounds(&mut report) => result,
        signal = signals.next() => Err(Failure::Interrupted(signal as i32)),
        _ = hangup.recv() => Err(Failure::Interrupted(SignalKind::hangup().as_raw_value())),
    };
    report.leftovers = drill.clean_up().await;
    if !report.rounds.is_empty() {
        report.passed =
            result.is_ok() && report.leftovers.is_empty() && report.rounds.iter().all(Round::passed);
        output::print(cli.format(&args.output), &report, Report::text);
    }
    match (result, report.failure()) {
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

/// The leader's view, if the cluster can lose a master.
async fn check_safe(api: &Api) -> Result<ClusterReport, Failure> {
    match api.confirmed_tolerance().await? {
        (0, _) => Err(Failure::usage(
            "the cluster cannot lose a master now, so a drill could stop it. It needs three healthy voters: see `mooncakectl cluster status`",
        )),
        (_, report) => Ok(report),
    }
}

struct Drill<'a> {
    cli: &'a Globals,
    args: &'a DrillArgs,
    api: &'a Api,
    /// Has a short timeout.
    poller: Api,
    fault: Fault,
    registers: Registers<'a>,
    staging: Staging<'a>,
}

impl Drill<'_> {
    async fn rounds(&self, report: &mut Report) -> Result<(), Failure> {
        self.registers.create().await?;
        let traffic = Traffic::new(self.cli, self.args.limits)?;
        // What does not work before the fault says nothing about failover.
        let cannot_stage = match self.args.no_push {
            true => Some("--no-push".into()),
            false => self.staging.try_out().await.err(),
        };
        for number in 1..=self.args.rounds {
            let is_over = Cell::new(false);
            let play = async {
                let events = self.play(number, &traffic).await;
                is_over.set(true);
                events
            };
            let (history, events) = tokio::join!(traffic.run(&is_over), play);
            let mut events = match events {
                Err(error) if number > 1 && !matches!(error, Failure::Interrupted(_)) => {
                    return Err(Failure::Job(format!("round {number} cannot start: {error}")));
                }
                events => events?,
            };
            events.staging = match &cannot_stage {
                Some(why) => Err(why.clone()),
                None if events.recovered_after.is_none() => Err("the cluster has not recovered".into()),
                None => self.staging.stage().await,
            };
            let round = Round::judge(number, &history.summary(), &events, &self.args.limits);
            let has_passed = round.passed();
            report.rounds.push(round);
            if !has_passed {
                break;
            }
        }
        Ok(())
    }

    /// One fault, from the calm before it to the recovery. An error means that nothing was done to the cluster.
    async fn play(&self, number: u32, traffic: &Traffic) -> Result<Events, Failure> {
        let reached = traffic.masters_reached().await;
        if let (&[only], true) = (&reached[..], self.args.fault.is_some()) {
            note(format!(
                "the endpoint reaches only master {only}, so the drill makes that one the leader"
            ));
            let request = TransferLeadership {
                to: Some(only),
                from: None,
            };
            self.api.transfer_leadership(&request).await?;
        }
        sleep(CALM).await;
        let before = check_safe(self.api).await?;
        let nodes_before = before.connected_nodes.unwrap_or(0);
        traffic
            .check_works()
            .map_err(|why| Failure::usage(format!("requests fail even without a fault: {why}")))?;
        let status = &before.status;
        let leader = status.members.iter().find(|member| member.id == status.served_by);
        let leader: &MemberView =
            leader.ok_or_else(|| Failure::usage("the leader is being removed. Try again"))?;
        note(format!(
            "round {number}: taking away master {} at {}",
            leader.id, leader.rpc_address
        ));

        let (mut events, began) = (Events::new(leader.id, reached, nodes_before), Instant::now());
        let is_injected = Cell::new(None);
        let inject = async {
            let result = self.fault.inject(self.api, leader, number).await;
            is_injected.set(Some(if result.is_ok() {
                Instant::now() + self.args.duration
            } else {
                began
            }));
            result
        };
        let (injected, ()) = tokio::join!(inject, self.watch(status.term, began, &is_injected, &mut events));
        events.command_error = injected.and(self.fault.heal().await).err();

        let (healed, tolerance) = (Instant::now(), before.failure_tolerance);
        while events.recovered_after.is_none() && healed.elapsed() < self.args.limits.max_recovery {
            if let Ok(report) = self.poller.members().await {
                // The endpoint may have shown no leader during the fault.
                let now = &report.status;
                events.successor = events
                    .successor
                    .or((now.term > status.term).then_some(now.served_by));
                events.recovered_after = (report.failure_tolerance >= tolerance).then(|| healed.elapsed());
            }
            sleep(POLL).await;
        }
        // A thawed master may still apply what it had received.
        sleep(CALM).await;
        Ok(events)
    }

    /// Records the new leader and the return of the nodes, until the time in `until` once that is set.
    async fn watch(&self, term: u64, began: Instant, until: &Cell<Option<Instant>>, events: &mut Events) {
        let mut elected = None;
        loop {
            if let Ok(report) = self.poller.members().await
                && report.status.term > term
            {
                events.successor = Some(report.status.served_by);
                events.cut_off =
                    Vec::from_iter(report.cut_off_nodes.iter().map(|node| node.node_id.to_string()));
                let elected = *elected.get_or_insert_with(Instant::now);
                // Nodes that leave later are not the failover's fault.
                if events.reconnected_after.is_none()
                    && let Some(count) = report.connected_nodes
                {
                    events.nodes_after = Some(count);
                    events.reconnected_after = (count >= events.nodes_before).then(|| elected.elapsed());
                }
            }
            let awaits_nodes = events.reconnected_after.is_none()
                && elected.is_some_and(|at| at.elapsed() < self.args.limits.max_reconnect);
            if until
                .get()
                .is_some_and(|until| until == began || (Instant::now() >= until && !awaits_nodes))
            {
                return;
            }
            sleep(POLL).await;
        }
    }

    /// Returns what could not be undone, each with what to do.
    async fn clean_up(&self) -> Vec<String> {
        let mut leftovers = Vec::from_iter(
            self.fault
                .heal()
                .await
                .err()
                .map(|why| format!("the fault ({why})")),
        );
        if let Err(error) = self.staging.remove().await {
            leftovers.push(format!(
                "the model {}, which the next drill deletes ({error})",
                staging::MODEL_ID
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
