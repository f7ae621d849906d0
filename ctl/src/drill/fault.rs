//! Injects and heals the drill's fault.

use crate::api::Api;
use mooncake_proto::api::{MemberView, TransferLeadership};
use std::{cell::RefCell, time::Duration};
use tokio::{
    process::{Child, Command},
    sync::Mutex,
    time::timeout,
};

/// An operator's command is killed after this time.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(300);
/// How long healing waits for a command that was running when the drill was interrupted.
const FINISH_TIMEOUT: Duration = Duration::from_secs(30);

type Environment = [(&'static str, String); 5];

pub(super) struct Fault {
    /// `None` transfers leadership.
    inject: Option<String>,
    heal: Option<String>,
    /// Set from before the fault's command starts until the healing one has succeeded.
    active: RefCell<Option<Environment>>,
    /// The latest command. It outlives an interruption, so that no fault takes effect after its healing.
    child: Mutex<Option<Child>>,
}

impl Fault {
    pub(super) fn new(inject: Option<String>, heal: Option<String>) -> Self {
        Self {
            inject,
            heal,
            active: RefCell::default(),
            child: Mutex::default(),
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
        self.active.replace(Some(environment.clone()));
        self.run("--fault", command, environment).await
    }

    /// Does nothing unless a fault may be in effect.
    pub(super) async fn heal(&self) -> Result<(), String> {
        let active = self.active.borrow().clone();
        if let Some((command, environment)) = self.heal.as_ref().zip(active) {
            self.run("--heal", command, environment).await?;
        }
        self.active.take();
        Ok(())
    }

    async fn run(&self, option: &str, command: &str, environment: Environment) -> Result<(), String> {
        let mut child = self.child.lock().await;
        if let Some(mut earlier) = child.take() {
            let _ = timeout(FINISH_TIMEOUT, earlier.wait()).await;
        }
        let mut shell = Command::new("sh");
        // Standard output is for the verdict.
        shell
            .args(["-c", command])
            .envs(environment)
            .stdout(std::io::stderr())
            .kill_on_drop(true);
        let ended = async { child.insert(shell.spawn()?).wait().await };
        let result = timeout(COMMAND_TIMEOUT, ended).await;
        *child = None;
        match result {
            Ok(Ok(status)) if status.success() => Ok(()),
            Ok(Ok(status)) => Err(format!("the {option} command failed with {status}")),
            Ok(Err(error)) => Err(format!("cannot run sh for {option}: {error}")),
            Err(_) => Err(format!(
                "the {option} command did not end within {} s",
                COMMAND_TIMEOUT.as_secs()
            )),
        }
    }
}
