//! Injects and heals the drill's fault.

use crate::api::Api;
use mooncake_proto::api::{MemberView, TransferLeadership};
use std::{cell::RefCell, time::Duration};
use tokio::process::Command;

/// An operator's command is killed after this time.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(300);

type Environment = [(&'static str, String); 5];

pub(super) struct Fault {
    /// `None` transfers leadership.
    inject: Option<String>,
    heal: Option<String>,
    /// Set from before the fault's command starts until the healing one has succeeded.
    active: RefCell<Option<Environment>>,
}

impl Fault {
    pub(super) fn new(inject: Option<String>, heal: Option<String>) -> Self {
        let active = RefCell::default();
        Self { inject, heal, active }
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
        self.active.replace(Some(environment.clone()));
        run("--fault", command, environment).await
    }

    /// Does nothing unless a fault may be in effect.
    pub(super) async fn heal(&self) -> Result<(), String> {
        let active = self.active.borrow().clone();
        if let Some((command, environment)) = self.heal.as_ref().zip(active) {
            run("--heal", command, environment).await?;
        }
        self.active.take();
        Ok(())
    }
}

async fn run(option: &str, command: &str, environment: Environment) -> Result<(), String> {
    let mut shell = Command::new("sh");
    // Standard output is for the verdict.
    shell
        .args(["-c", command])
        .envs(environment)
        .stdout(std::io::stderr())
        .kill_on_drop(true);
    match tokio::time::timeout(COMMAND_TIMEOUT, shell.status()).await {
        Ok(Ok(status)) if status.success() => Ok(()),
        Ok(Ok(status)) => Err(format!("the {option} command failed with {status}")),
        Ok(Err(error)) => Err(format!("cannot run sh for {option}: {error}")),
        Err(_) => Err(format!(
            "the {option} command did not end within {} s",
            COMMAND_TIMEOUT.as_secs()
        )),
    }
}
