//! Finds the key that a request refers to, and refuses revocations that could harm the cluster by accident.

use crate::{keys::Process, problem::ApiError};
use mooncake_proto::{
    api::{ChangeKey, ProblemCode, SHORT_FINGERPRINT_DIGITS},
    digest::Digest,
    ids::{ModelRef, NodeId},
    text::cut,
    time::rfc3339,
};
use mooncake_state::{SHARED_KEY_OWNER, State};
use std::{cmp::Reverse, collections::BTreeSet};

/// The most nodes or keys that an error names.
const MAX_NAMED: usize = 200;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Intent {
    Revoke,
    Undo,
}

pub(super) struct Target {
    pub key: Digest,
    /// See [`mooncake_state::KeyRecord::owner`].
    pub owner: Option<String>,
}

impl Target {
    pub fn find(state: &State, request: &ChangeKey, intent: Intent) -> Result<Self, ApiError> {
        let master = request.master.map(Process::Master);
        let (key, claimed_owner) = match (&request.key, &request.node, master) {
            (Some(key), None, master) => (by_fingerprint(state, key)?, master.map(|it| it.to_string())),
            (Some(key), Some(node), None) => {
                if node != SHARED_KEY_OWNER {
                    NodeId::parse(node).map_err(|why| ApiError::invalid("/node", why))?;
                }
                (by_fingerprint(state, key)?, Some(node.clone()))
            }
            (None, Some(node), None) => (of_process(state, &find_node(state, node)?, intent)?, None),
            (None, None, Some(master)) => (of_process(state, &master, intent)?, None),
            (None, None, None) | (_, Some(_), Some(_)) => {
                return Err(ApiError::invalid(
                    "/key",
                    "give a key's fingerprint, a node or a master",
                ));
            }
        };
        let known_owner = state.key(&key).and_then(|record| record.owner.clone());
        // The caller's certificate can prove that a key is shared, but cannot prove that it is exclusive.
        let owner = match claimed_owner.as_deref() {
            Some(SHARED_KEY_OWNER) => claimed_owner,
            _ => known_owner.or(claimed_owner),
        };
        Ok(Self { key, owner })
    }

    pub fn is_shared(&self, state: &State) -> bool {
        self.owner.as_deref() == Some(SHARED_KEY_OWNER) || state.nodes_with_key(self.key).count() > 1
    }

    /// Refuses a current master's key. Without `force`, it also refuses a shared key, and one that may be a mistake.
    pub fn check_revocation(&self, state: &State, masters: &[u64], force: bool) -> Result<(), ApiError> {
        if state.is_revoked(&self.key) {
            return Ok(());
        }
        let key = short(&self.key);
        let may_use_it = |id: &&u64| match state.master_key(**id) {
            Some(own) => own == self.key,
            None => self.owner == Some(Process::Master(**id).to_string()),
        };
        if let Some(id) = masters.iter().find(may_use_it) {
            let detail = format!(
                "{key} is the key of master {id}, which would drop out of the cluster. First give that master a new key and \
                 wait until it has connected with that, or remove it"
            );
            return Err(ApiError::new(ProblemCode::KeyInUse, detail));
        }
        if force {
            return Ok(());
        }
        if self.is_shared(state) {
            let users = Vec::from_iter(state.nodes_with_key(self.key).map(NodeId::as_str));
            let users = match users.len() {
                0 => "No registered node still uses it".into(),
                count @ ..=MAX_NAMED => format!("It would lock out these {count}: {}", users.join(", ")),
                count => format!(
                    "It would lock out {count}, such as {}",
                    users[..MAX_NAMED].join(", ")
                ),
            };
            let detail = format!(
                "{key} is a key that nodes share. {users}. Once every node has a new key, repeat this with --force"
            );
            return Err(ApiError::new(ProblemCode::KeyInUse, detail));
        }
        // A key that was never used is plausible only for a process that has never used another.
        let owner = self.owner.as_deref();
        let doubt = match owner.map(|owner| seen_keys(state, owner)).as_deref() {
            None => "Check the fingerprint".into(),
            Some(seen @ [other, ..]) if !seen.contains(&self.key) => format!(
                "{} has used {} instead. Check whether the certificate is a new one, or of another cluster",
                owner.unwrap_or_default(),
                short(other)
            ),
            Some(_) => return Ok(()),
        };
        let detail =
            format!("the masters have never seen the key {key}. {doubt}. To revoke it anyway, pass --force");
        Err(ApiError::new(ProblemCode::KeyNotFound, detail))
    }

    /// The models that the key's nodes had `before`, and that no node in service has `after`.
    pub fn lost_models(&self, before: &State, after: &State) -> Vec<ModelRef> {
        let nodes = after.nodes_with_key(self.key);
        let lost = nodes.flat_map(|node| {
            before.models_on(node).filter(move |model| {
                before.is_staged(model, node)
                    && !before.is_expendable(model)
                    && after.other_copies(model, node).next().is_none()
            })
        });
        Vec::from_iter(BTreeSet::from_iter(lost).into_iter().cloned())
    }
}

fn short(key: &Digest) -> String {
    format!("{:.SHORT_FINGERPRINT_DIGITS$}", key.to_string())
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
                "{} known keys begin with {prefix}. Compare it with `mooncakectl certs list -o wide`, or give the certificate",
                found.len()
            );
            Err(ApiError::new(ProblemCode::KeyNotFound, detail))
        }
    }
}

/// The keys with which this owner has connected, the latest first.
fn seen_keys(state: &State, owner: &str) -> Vec<Digest> {
    let keys = state
        .keys()
        .filter(|(_, record)| record.owner.as_deref() == Some(owner));
    let mut keys = Vec::from_iter(keys.filter_map(|(key, record)| Some((Reverse(record.seen_ms?), *key))));
    keys.sort();
    keys.into_iter().map(|(_, key)| key).collect()
}

/// A registered or removed node, by its id or its host.
fn find_node(state: &State, name: &str) -> Result<Process, ApiError> {
    let owners = state
        .keys()
        .filter_map(|(_, record)| NodeId::parse(record.owner.as_ref()?).ok());
    let known = BTreeSet::from_iter(owners.chain(state.nodes().map(|(id, _)| id.clone())));
    let node = match NodeId::is_host(name) {
        true => NodeId::with_host(name, &known),
        false => NodeId::parse(name),
    };
    node.map(Process::Node).map_err(|why| {
        let detail = format!(
            "{}. A fingerprint needs at least {SHORT_FINGERPRINT_DIGITS} digits",
            cut(&why)
        );
        ApiError::new(ProblemCode::NodeNotFound, detail)
    })
}

/// The one key of a process that the request would change, or its latest key if it would change none. If it could change
/// several, the caller must choose: the key that has leaked may be an earlier one.
fn of_process(state: &State, process: &Process, intent: Intent) -> Result<Digest, ApiError> {
    let latest = match process {
        Process::Master(id) => state.master_key(*id),
        Process::Node(node) => state.node_key(node),
    };
    let mut keys = seen_keys(state, &process.to_string());
    keys.retain(|key| Some(*key) != latest);
    keys.splice(..0, latest);
    let changed = Vec::from_iter(
        keys.iter()
            .filter(|key| state.is_revoked(key) == (intent == Intent::Undo)),
    );
    match (&changed[..], keys.first()) {
        (&[key], _) | (&[], Some(key)) => Ok(*key),
        ([], None) => {
            let detail = format!(
                "{process} has never connected with a TLS key that the masters have recorded. Give its certificate"
            );
            Err(ApiError::new(ProblemCode::KeyNotFound, detail))
        }
        (several, _) => {
            let since = |key: &Digest| {
                state
                    .key(key)
                    .and_then(|record| record.seen_ms)
                    .map_or_default(rfc3339)
            };
            let listed = several
                .iter()
                .take(MAX_NAMED)
                .map(|key| format!("{} from {}", short(key), since(key)));
            let detail = format!(
                "{process} has used several keys: {}. Give the fingerprint of one",
                Vec::from_iter(listed).join(", ")
            );
            Err(ApiError::parameter(detail))
        }
    }
}
