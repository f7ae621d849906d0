//! The `nodes remove` command.

use super::{POLL_INTERVAL, args::RemoveArgs, print_each, selector_labels};
use crate::{
    api::Api,
    certs,
    error::Failure,
    output::{self, Format, names, note},
};
use jiff::Timestamp;
use mooncake_api_client::Error;
use mooncake_proto::{
    api::{
        ChangeKey, DrainProgress, KeyChanged, KeyList, NodeEntry, NodeStatus, Problem, ProblemCode,
        STILL_CHECKING,
    },
    ids::NodeId,
};
use std::time::{Duration, Instant};

/// Removes the selected nodes. One that cannot be removed does not hold up the others.
pub(super) async fn run(api: &Api, args: &RemoveArgs, format: Format) -> Result<(), Failure> {
    let (now, known) = (Timestamp::now(), api.nodes().await?.nodes);
    let deadline = Instant::now() + api.max_wait.unwrap_or(super::DEFAULT_MAX_WAIT);
    let nodes = match args.down_for {
        None => args.nodes.resolve(api).await?,
        Some(time) => {
            let selector = selector_labels(&args.nodes.selector)?;
            let down = known
                .iter()
                .filter(|node| node.matches(None, &selector) && is_down_for(node, time, now));
            down.map(|node| node.node_id.clone()).collect()
        }
    };
    let keys = if args.revoke {
        Some(api.keys().await?)
    } else {
        None
    };
    let (mut done, mut refused, mut last_revocation) = (Vec::new(), Vec::new(), None);
    for node in nodes {
        let removal = Removal {
            api,
            node: &node,
            status: known
                .iter()
                .find(|known| known.node_id == node)
                .map(|known| known.status),
            force: args.force,
            deadline,
        };
        let steps = async {
            let mut lost = Vec::new();
            if let Some(keys) = &keys {
                lost = last_revocation
                    .insert(removal.revoke(keys).await?)
                    .lost_models
                    .clone();
            }
            let mut status = removal.remove().await?;
            status.only_copies.extend(lost);
            Ok::<_, Failure>(status)
        };
        match steps.await {
            Ok(status) => done.push(status),
            Err(error)
                if [ProblemCode::NodeInUse, ProblemCode::KeyNotFound]
                    .iter()
                    .any(|code| error.is(*code))
                    && !args.nodes.is_single() =>
            {
                error.print();
                refused.push(node);
            }
            Err(error) => return Err(error),
        }
    }
    match done.is_empty() {
        true => output::print(format, &done, |_| "no node was removed".into()),
        false => print_each(format, &args.nodes, &done, removed),
    }
    // Checking the last revocation suffices, because a node that has confirmed it has the earlier ones too.
    let enforced = last_revocation.as_ref().map_or(Ok(()), certs::check_enforced);
    if refused.is_empty() {
        return enforced;
    }
    if let Err(error) = enforced {
        error.print();
    }
    Err(Failure::Usage(format!("not removed: {}", names(refused))))
}

fn is_down_for(node: &NodeEntry, time: Duration, now: Timestamp) -> bool {
    let since = node.since.parse::<Timestamp>();
    let elapsed = since.map(|since| Duration::try_from(now.duration_since(since)).unwrap_or_default());
    node.status == NodeStatus::Down && elapsed.is_ok_and(|elapsed| elapsed >= time)
}

/// The removal of one node.
struct Removal<'a> {
    api: &'a Api,
    node: &'a NodeId,
    /// The node's status when the command started, or `None` if it was not registered.
    status: Option<NodeStatus>,
    force: bool,
    deadline: Instant,
}

impl Removal<'_> {
    /// Revokes every key that only this node has used, because its disk may hold earlier keys too. The latest key goes
    /// first, so if the masters refuse because the node has a model's last copy, no key has been revoked yet. Returns
    /// the outcome for the last key, with the models that any of the revocations left without a copy.
    async fn revoke(&self, keys: &KeyList) -> Result<KeyChanged, Failure> {
        let node = self.node;
        let request = |key: &Option<String>| ChangeKey {
            key: key.clone(),
            node: Some(node.to_string()),
            ..ChangeKey::default()
        };
        let connected = keys.processes.iter().filter(|it| it.process == node.as_str());
        let others = keys
            .others
            .iter()
            .filter(|it| it.owner.as_deref() == Some(node.as_str()));
        let mut own = Vec::from_iter(
            connected
                .map(|it| it.key.clone())
                .chain(others.map(|it| Some(it.key.clone()))),
        );
        // Without a fingerprint, the masters find the key by the node's id. That covers a shared or revoked one.
        if own.is_empty() {
            own.push(None);
        }
        let mut previews = Vec::new();
        for key in &own {
            let preview = ChangeKey {
                force: true,
                dry_run: true,
                ..request(key)
            };
            previews.push(self.api.revoke_key(&preview).await?);
        }
        // If a stopped node's latest key is shared, that key is not in `own`, so no preview names the node.
        let has_other_key = self.status.is_some() && !previews.iter().any(|it| it.nodes.contains(node));
        if has_other_key || previews.iter().any(|it| it.shared) {
            let detail = format!(
                "node {node} has a key that nodes share, so its key was not revoked either. Remove it without --revoke, give \
                 the other nodes a new key, and then revoke the old one with `mooncakectl certs revoke --force`"
            );
            return Err(Failure::Refused(Box::new(Problem::new(
                ProblemCode::NodeInUse,
                detail,
            ))));
        }
        let mut outcome = KeyChanged::default();
        for key in &own {
            let request = ChangeKey {
                keep_last_copies: !self.force,
                ..request(key)
            };
            let mut revoked = self.until_checked(async || self.api.revoke_key(&request).await).await.inspect_err(|error| {
                if error.is(ProblemCode::NodeInUse) {
                    note(format!("the key of {node} was not revoked. `mooncakectl certs revoke` does that without removing the node"));
                }
            })?;
            certs::describe(&revoked).lines().for_each(note);
            revoked.lost_models.append(&mut outcome.lost_models);
            outcome = revoked;
        }
        Ok(outcome)
    }

    async fn remove(&self) -> Result<DrainProgress, Failure> {
        match self
            .until_checked(async || self.api.remove_node(self.node, self.force, false).await)
            .await
        {
            // An attempt whose response was lost has already removed the node.
            Err(e) if self.status.is_some() && e.is(ProblemCode::NodeNotFound) => Ok(DrainProgress {
                node_id: self.node.clone(),
                draining: false,
                jobs: Vec::new(),
                only_copies: Vec::new(),
                blocked: None,
            }),
            other => other,
        }
    }

    /// Repeats a request for as long as other nodes are checking the copies that replace this node's.
    async fn until_checked<T>(&self, request: impl AsyncFn() -> Result<T, Error>) -> Result<T, Failure> {
        let mut noted = false;
        loop {
            match request().await {
                Err(error) if error.has_fault(STILL_CHECKING) && Instant::now() < self.deadline => {
                    if !std::mem::replace(&mut noted, true) {
                        note(format!(
                            "waiting for other nodes to check the models that {} had",
                            self.node
                        ));
                    }
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
                other => return Ok(other?),
            }
        }
    }
}

fn removed(status: &DrainProgress) -> String {
    let node = names([&status.node_id]);
    match &*status.only_copies {
        [] => format!("removed {node}"),
        lost => format!("removed {node}, which had the only copy of {}", names(lost)),
    }
}
