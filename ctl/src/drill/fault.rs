//! Injects and heals the drill's fault.

use super::script::Script;
use crate::{api::Api, output::note};
use mooncake_proto::api::{MemberView, TransferLeadership};
use std::{cell::RefCell, time::Duration};
use tokio::sync::Mutex;

const FAULT: &str = "--fault";
const HEAL: &str = "--heal";
/// How long healing waits for a `--fault` command that was running when the drill was interrupted.
const INTERRUPTED_FAULT_TIME: Duration = Duration::from_secs(30);
/// How often `--heal` runs before it counts as failed, and the pause between two runs.
const HEAL_ATTEMPTS: u32 = 3;
const HEAL_PAUSE: Duration = Duration::from_secs(1);

/// The master that gets the fault, and the environment variables that identify it to the `--fault` and `--heal`
/// commands.
#[derive(Clone)]
struct Victim {
    id: u64,
    environment: [(&'static str, String); 5],
}

pub(super) struct Fault {
    /// The `--fault` command. Without one, the drill transfers leadership instead.
    inject: Option<String>,
    heal: Option<String>,
    /// Set from before the fault's command starts until healing has ended.
    victim: RefCell<Option<Victim>>,
    /// Why the last healing failed.
    unhealed: RefCell<Option<String>>,
    /// The running command. It outlives an interruption, so that healing can wait for it. Otherwise the fault could
    /// take effect after it was healed.
    running: Mutex<Option<Script>>,
}

impl Fault {
    pub(super) fn new(inject: Option<String>, heal: Option<String>) -> Self {
        Self {
            inject,
            heal,
            victim: RefCell::default(),
            unhealed: RefCell::default(),
            running: Mutex::default(),
        }
    }

    pub(super) async fn inject(&self, api: &Api, leader: &MemberView, round: u32) -> Result<(), String> {
        let Some(command) = &self.inject else {
            let request = TransferLeadership {
                to: None,
                from: Some(leader.id),
            };
            let response = api.transfer_leadership(&request).await;
            return response
                .map(drop)
                .map_err(|error| format!("the transfer failed: {error}"));
        };
        let environment = [
            ("MOONCAKE_LEADER_ID", leader.id.to_string()),
            (
                "MOONCAKE_LEADER_HOST",
                mooncake_proto::dns::split(&leader.rpc_address).0.into(),
            ),
            ("MOONCAKE_LEADER_RPC_ADDRESS", leader.rpc_address.clone()),
            ("MOONCAKE_LEADER_HTTP_ADDRESS", leader.http_address.clone()),
            ("MOONCAKE_DRILL_ROUND", round.to_string()),
        ];
        let victim = Victim {
            id: leader.id,
            environment,
        };
        self.victim.replace(Some(victim.clone()));
        self.run(FAULT, command, &victim).await
    }

    /// Heals a fault that may be in effect, and fails if healing has failed now or earlier. A failure is also reported
    /// to the masters, because nobody may be reading the drill's output any more.
    pub(super) async fn heal(&self, api: &Api) -> Result<(), String> {
        let victim = self.victim.borrow().clone();
        if let Some((command, victim)) = self.heal.as_ref().zip(victim)
            && let Err(why) = self.run_heal(command, &victim).await
        {
            if let Err(error) = api.report_heal_failed(victim.id).await {
                note(format!(
                    "cannot record the failure of {HEAL} in the audit log, which needs masters of this release: {error}"
                ));
            }
            let why = format!("{why}, so master {} may still have the fault", victim.id);
            note(format!("{why}. Heal it by hand now"));
            self.unhealed.replace(Some(why));
        }
        self.victim.take();
        self.unhealed.borrow().clone().map_or(Ok(()), Err)
    }

    async fn run_heal(&self, command: &str, victim: &Victim) -> Result<(), String> {
        for _ in 1..HEAL_ATTEMPTS {
            let Err(why) = self.run(HEAL, command, victim).await else {
                return Ok(());
            };
            note(format!("{why}. Trying again"));
            tokio::time::sleep(HEAL_PAUSE).await;
        }
        self.run(HEAL, command, victim).await
    }

    async fn run(&self, option: &'static str, command: &str, victim: &Victim) -> Result<(), String> {
        let mut running = self.running.lock().await;
        if let Some(mut interrupted) = running.take() {
            note(format!("waiting for the {} command to end", interrupted.option));
            if interrupted.option == FAULT {
                interrupted.limit(INTERRUPTED_FAULT_TIME);
            }
            let result = interrupted.finish().await;
            if interrupted.option == option && result.is_ok() {
                return result;
            }
        }
        let script = Script::start(option, command, &victim.environment);
        let script = script.map_err(|error| format!("cannot run sh for {option}: {error}"))?;
        let result = running.insert(script).finish().await;
        *running = None;
        result
    }
}
