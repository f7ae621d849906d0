//! Which key a request means, and whether revoking it could cost the cluster by accident.

use crate::{keys::Process, problem::ApiError};
use mooncake_proto::{
    api::{ChangeKey, ProblemCode, SHORT_FINGERPRINT_DIGITS},
    digest::Digest,
    ids::{ModelRef, NodeId},
    text::cut,
};
use mooncake_state::{SHARED_KEY_OWNER, State};
use std::collections::BTreeSet;

/// The most nodes that an error names.
const MAX_NAMED_NODES: usize = 200;

pub(super) struct Target {
    pub key: Digest,
    /// See [`mooncake_state::KeyRecord::owner`].
    pub owner: Option<String>,
}

impl Target {
    pub fn find(state: &State, request: &ChangeKey) -> Result<Self, ApiError> {
        let (key, claimed_owner) = match (&request.key, &request.node, request.master) {
            (Some(key), None, None) => (by_fingerprint(state, key)?, None),
            (Some(key), None, Some(id)) => {
                (by_fingerprint(state, key)?, Some(Process::Master(id).to_string()))
            }
            (Some(key), Some(node), None) => {
                if node != SHARED_KEY_OWNER {
                    NodeId::parse(node).map_err(|why| ApiError::invalid("/node", why))?;
                }
                (by_fingerprint(state, key)?, Some(node.clone()))
            }
            (None, Some(node), None) => (of_node(state, node)?, None),
            (None, None, Some(id)) => (
                state
                    .master_key(id)
                    .ok_or_else(|| never_seen(Process::Master(id)))?,
                None,
            ),
            (None, None, None) | (_, Some(_), Some(_)) => {
                return Err(ApiError::invalid(
                    "/key",
                    "give a key's fingerprint, a node or a master",
                ));
            }
        };
        let known_owner = state.key(&key).and_then(|record| record.owner.clone());
        // The caller's certificate can show that a key is shared, but not that it is not.
        let owner = match claimed_owner.as_deref() {
            Some(SHARED_KEY_OWNER) => claimed_owner,
            _ => known_owner.or(claimed_owner),
        };
        Ok(Self { key, owner })
    }

    pub fn is_shared(&self, state: &State) -> bool {
        self.owner.as_deref() == Some(SHARED_KEY_OWNER) || state.nodes_with_key(self.key).count() > 1
    }

    /// Refuses a current master's key. Without `force`, it also refuses a shared key and one of an unknown owner.
    pub fn check_revocation(&self, state: &State, masters: &[u64], force: bool) -> Result<(), ApiError> {
        let key = format!("{:.SHORT_FINGERPRINT_DIGITS$}", self.key.to_string());
        let may_use_it = |id: &&u64| match state.master_key(**id) {
            Some(own) => own == self.key,
            None => self.owner == Some(Process::Master(**id).to_string()),
        };
        if let Some(id) = masters.iter().find(may_use_it) {
            let detail = format!(
                "{key} is the key of master {id}, which would drop out of the cluster. First give that master a new key, or remove it"
            );
            return Err(ApiError::new(ProblemCode::KeyInUse, detail));
        }
        if !force && self.is_shared(state) {
            let users = Vec::from_iter(state.nodes_with_key(self.key).map(NodeId::as_str));
            let users = match users.len() {
                0 => "No registered node still uses it".into(),
                count @ ..=MAX_NAMED_NODES => {
                    format!("It would lock out these {count}: {}", users.join(", "))
                }
                count => format!(
                    "It would lock out {count}, such as {}",
                    users[..MAX_NAMED_NODES].join(", ")
                ),
            };
            let detail = format!(
                "{key} is a key that nodes share. {users}. Once every node has a new key, force the revocation"
            );
            return Err(ApiError::new(ProblemCode::KeyInUse, detail));
        }
        if !force && self.owner.is_none() {
            let detail = format!(
                "the masters have never seen the key {key}. Check the fingerprint, or force the revocation"
            );
            return Err(ApiError::new(ProblemCode::KeyNotFound, detail));
        }
        Ok(())
    }

    /// The models that the key's nodes had `before`, and that no node which is not down has `after`.
    pub fn lost_models(&self, before: &State, after: &State) -> Vec<ModelRef> {
        let nodes = after.nodes_with_key(self.key);
        let held = nodes.flat_map(|node| {
            before
                .models_on(node)
                .filter(move |model| before.is_staged(model, node))
        });
        let survives = |model: &ModelRef| {
            let mut holders = after
                .artifact(model)
                .into_iter()
                .flat_map(|it| it.placements.keys());
            holders.any(|node| after.is_staged(model, node) && !after.is_down(node))
        };
        let held = BTreeSet::from_iter(held).into_iter();
        Vec::from_iter(
            held.filter(|model| !survives(model) && !before.is_expendable(model))
                .cloned(),
        )
    }
}

fn by_fingerprint(state: &State, text: &str) -> Result<Digest, ApiError> {
    if let Ok(key) = text.parse() {
        return Ok(key);
    }
    if !(SHORT_FINGERPRINT_DIGITS..64).contains(&text.len())
        || !text.bytes().all(|byte| byte.is_ascii_hexdigit())
    {
        let detail = format!("expected a fingerprint of {SHORT_FINGERPRINT_DIGITS} to 64 hex digits");
        return Err(ApiError::invalid("/key", detail));
    }
    let prefix = text.to_ascii_lowercase();
    let keys = state.keys().map(|(key, _)| *key);
    match Vec::from_iter(keys.filter(|key| key.to_string().starts_with(&prefix)))[..] {
        [only] => Ok(only),
        ref found => {
            let detail = format!(
                "{} known keys begin with {prefix}. Give all 64 digits, or the certificate",
                found.len()
            );
            Err(ApiError::new(ProblemCode::KeyNotFound, detail))
        }
    }
}

/// The latest key of a registered node, or else the latest own key of a removed one. `name` is an id or a host.
fn of_node(state: &State, name: &str) -> Result<Digest, ApiError> {
    let owners = state
        .keys()
        .filter_map(|(_, record)| NodeId::parse(record.owner.as_ref()?).ok());
    let known = BTreeSet::from_iter(owners.chain(state.nodes().map(|(id, _)| id.clone())));
    let node = match NodeId::is_host(name) {
        true => NodeId::with_host(name, &known),
        false => NodeId::parse(name),
    };
    let node = node.map_err(|why| ApiError::new(ProblemCode::NodeNotFound, cut(&why)))?;
    let own_keys = state
        .keys()
        .filter(|(_, record)| record.owner.as_deref() == Some(node.as_str()));
    let latest = own_keys
        .max_by_key(|(_, record)| record.seen_ms)
        .map(|(key, _)| *key);
    state
        .node_key(&node)
        .or(latest)
        .ok_or_else(|| never_seen(Process::Node(node.clone())))
}

fn never_seen(process: Process) -> ApiError {
    let detail = format!(
        "the masters know no TLS key of {process}. Check the id, or give its certificate or fingerprint"
    );
    ApiError::new(ProblemCode::KeyNotFound, detail)
}
