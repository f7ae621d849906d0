//! An engine, and the driver that takes it through the steps of a reload.

use super::{
    FollowArgs,
    command::Command,
    reload::{Fault, Protocol, Reload, Step, Weights},
    reload_lock::ReloadLock,
    server::Server,
    version::Version,
};
use crate::error::Failure;
use std::{sync::Arc, time::Duration};

/// The pause before a failed step is retried.
const RETRY_PAUSE: Duration = Duration::from_millis(500);

pub(super) enum Engine {
    Server(Arc<Server>),
    Command(Command),
}

/// The inputs of one reload.
pub(super) struct Load<'a> {
    pub(super) pin: &'a str,
    pub(super) new: &'a Version,
    /// The version that the engine has loaded, if that is one of this node's versions.
    pub(super) previous: Option<&'a Version>,
    /// The path or hub name that a vLLM returns to if there is no `previous`.
    pub(super) origin: Option<&'a str>,
    /// The engine's own label for its current weights, if it has one.
    pub(super) previous_label: Option<String>,
    /// Why the new version is not interchangeable with the loaded one, if it is not.
    pub(super) difference: Option<&'a str>,
}

impl Engine {
    /// Returns the engine that the options name, if any.
    pub(super) fn new(args: &FollowArgs) -> Result<Option<Self>, Failure> {
        let (server, timeout) = (Server::new(args)?, args.load_timeout);
        let command = args
            .exec
            .clone()
            .map(|text| Self::Command(Command { text, timeout }));
        Ok(server.map(|server| Self::Server(server.into())).or(command))
    }

    pub(super) fn name(&self) -> String {
        match self {
            Self::Server(server) => server.name(),
            Self::Command(command) => command.name(),
        }
    }

    /// Returns the engine's HTTP server, or `None` for an `--exec` command, which cannot be queried.
    pub(super) fn server(&self) -> Option<&Arc<Server>> {
        match self {
            Self::Server(server) => Some(server),
            Self::Command(_) => None,
        }
    }

    pub(super) fn protocol(&self) -> Protocol {
        self.server()
            .map_or(Protocol::Command, |server| server.protocol())
    }

    /// Waits until no other `follow` is reloading a server.
    pub(super) async fn lock(&self) -> Result<Option<ReloadLock>, Fault> {
        match self.server() {
            Some(server) => server.lock().await.map(Some),
            None => Ok(None),
        }
    }

    /// Runs a reload to its end. `lock` is the result of [`Self::lock`]. `drained` is notified once the engine is paused.
    pub(super) async fn reload(
        &self,
        lock: Result<Option<ReloadLock>, Fault>,
        load: &Load<'_>,
        weights: Weights,
        can_restore: bool,
        drained: &tokio::sync::Notify,
    ) -> Reload {
        let mut reload = Reload::new(self.protocol(), weights, can_restore);
        let _lock = lock.map_err(|fault| reload.advance(Err(fault)));
        while let Some(step) = reload.next() {
            if step != Step::Pause {
                drained.notify_one();
            }
            reload.advance(match (self, step) {
                (Self::Server(server), _) => server.perform(step, load).await,
                (Self::Command(command), Step::Load(target)) => command.run(load, target).await,
                (Self::Command(_), _) => Ok(()),
            });
            if reload.next() == Some(step) {
                tokio::time::sleep(RETRY_PAUSE).await;
            }
        }
        reload
    }
}
