//! The leader's policy for this node: masters, tokens, pins and names. It is stored, so that it also applies without a master.

use crate::store::{
    Store,
    durable::{self, ANY_POINTS, Kind},
};
use axum::http::{HeaderMap, header::AUTHORIZATION};
use mooncake_proto::{
    api::{CONFIRM_TOKENS_ADVICE, bearer_hash},
    digest::Digest,
    http::Connection,
    names,
    pb::session as pb,
    scope::Scope,
};
use mooncake_runtime::{anonymous::AnonymousFlags, task::spawn_blocking};
use prost::Message;
use std::{
    fs::{DirBuilder, File},
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, UNIX_EPOCH},
};
use tokio::sync::watch;

const KIND: Kind = Kind {
    magic: b"MCPOLICY",
    version: 1,
    points: ANY_POINTS,
};
/// The directory for files that only this process may read. Engines mount the store, but must not read the token
/// hashes.
pub(crate) const PRIVATE_DIR: &str = ".mooncake/private";
const FILE: &str = "policy";
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// Who sent a request to one of the node's ports.
#[derive(Clone, Debug, Default)]
pub(crate) struct Caller {
    /// The token's name and hash, unless the cluster has no tokens.
    pub(crate) token: Option<(String, Digest)>,
    pub(crate) may_operate: bool,
    pub(crate) scope: Option<Scope>,
}

impl Caller {
    pub(crate) fn sees(&self, model_id: &str) -> bool {
        self.scope.as_ref().is_none_or(|scope| scope.has_model(model_id))
    }
}

/// Why a request is refused.
#[derive(Debug)]
pub(crate) enum Denial {
    /// The request needs a valid token.
    Unauthenticated(String),
    /// The cluster requires no token, but this caller is not allowed anonymous access.
    Forbidden(String),
}

/// The node's own settings for admitting callers.
#[derive(Default)]
pub(crate) struct Admission {
    pub(crate) require_token: bool,
    pub(crate) anonymous: AnonymousFlags,
    /// The addresses in the node's settings. A caller without a token may use their host names.
    pub(crate) own_addresses: Vec<String>,
}

#[derive(Clone, Default)]
pub(crate) struct Policy {
    /// The current policy, or `None` until one has been loaded or received.
    current: watch::Sender<Option<Arc<pb::Policy>>>,
    admission: Arc<Admission>,
    /// Whether the stored policy could not be read. Requests are then refused, because it may have required tokens.
    unreadable: bool,
}

impl Policy {
    /// Reads the stored policy. Blocking.
    pub(crate) fn load(root: &Path, admission: Admission) -> Self {
        let read = || -> anyhow::Result<_> {
            let bytes = durable::read(&root.join(PRIVATE_DIR).join(FILE), KIND)?;
            Ok(bytes.map(|bytes| pb::Policy::decode(&*bytes)).transpose()?)
        };
        let stored = read().inspect_err(|error| {
            tracing::warn!(%error, "cannot read the stored policy. Requests for models are refused until a leader sends it again");
        });
        Self {
            unreadable: stored.is_err(),
            current: watch::Sender::new(stored.ok().flatten().map(Arc::new)),
            admission: Arc::new(admission),
        }
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<Option<Arc<pb::Policy>>> {
        self.current.subscribe()
    }

    pub(crate) fn current(&self) -> Option<Arc<pb::Policy>> {
        self.current.borrow().clone()
    }

    /// Replaces the policy with one from the leader. It takes effect immediately, without waiting for the disk.
    pub(crate) fn replace(&self, mut policy: pb::Policy, store: &Store) {
        if let Some(earlier) = self.current().filter(|_| policy.has_names) {
            let copies = store.copies();
            let models = copies.iter().filter(|a| a.is_published()).map(|a| a.model());
            names::keep_forgotten(&mut policy.repositories, &earlier.repositories, models);
        }
        if let Some(earlier) = self.current() {
            inherit(&mut policy, &earlier);
            if policy.inherited_pins.len() > earlier.inherited_pins.len() {
                tracing::warn!(pins = ?policy.inherited_pins, "the new masters do not have these pins on this node. Their links stay. Create or update the pins so that they select it, or delete ROOT/pins/NAME");
            }
        }
        if self.current().as_deref() != Some(&policy) {
            self.current.send_replace(Some(Arc::new(policy)));
        }
    }

    pub(crate) fn set_known_addresses(&self, known: Vec<pb::KnownAddress>) {
        self.current.send_if_modified(|policy| {
            let outdated = policy.as_mut().filter(|policy| policy.known_addresses != known);
            outdated
                .map(|policy| Arc::make_mut(policy).known_addresses = known)
                .is_some()
        });
    }

    /// The masters' addresses from the policy. Empty if `--masters` has changed since they were learned, because the
    /// node may have been moved to another cluster.
    pub(crate) fn masters(&self, configured: &[String]) -> Vec<String> {
        let policy = self
            .current()
            .filter(|policy| policy.configured_masters == configured);
        let masters = policy.iter().flat_map(|policy| &policy.masters);
        masters.map(|master| master.rpc_address.clone()).collect()
    }

    /// The disk ids of the masters that this node last obeyed.
    pub(crate) fn master_disk_ids(&self) -> Vec<String> {
        let policy = self.current().unwrap_or_default();
        Vec::from_iter(policy.masters.iter().map(|master| master.disk_id.clone()))
    }

    /// Whether the caller may learn the name of every model: either the cluster has no tokens, or the caller's token
    /// has no scope.
    pub(crate) fn may_see_all(&self, headers: &HeaderMap) -> bool {
        match self.current().filter(|policy| policy.tokens_required) {
            Some(policy) => identify(&policy, headers).is_ok_and(|caller| caller.scope.is_none()),
            None => !self.admission.require_token && !self.unreadable,
        }
    }

    /// Identifies the caller of a request, or returns why the request is refused.
    pub(crate) fn authenticate(
        &self,
        connection: &Connection,
        headers: &HeaderMap,
    ) -> Result<Caller, Denial> {
        let admission = &self.admission;
        let caller = match self.current() {
            Some(policy) if policy.tokens_required => identify(&policy, headers),
            Some(_) if admission.require_token => Err(
                "this node has --require-token, but the masters have no tokens. Start them with --admin-token-file".into(),
            ),
            None if admission.require_token || self.unreadable => {
                Err("this node has not received the tokens yet. Check its connection to the masters".into())
            }
            _ => {
                let admitted = admission.anonymous.check(connection, headers, &admission.own_addresses);
                admitted.map_err(|refusal| Denial::Forbidden(refusal.explain("node")))?;
                Ok(Caller {
                    may_operate: true,
                    ..Caller::default()
                })
            }
        };
        caller.map_err(Denial::Unauthenticated)
    }

    /// Stores every policy that arrives after this call.
    pub(crate) fn persist(&self, root: PathBuf) -> impl Future<Output = ()> + use<> {
        let mut updates = self.subscribe();
        async move {
            let mut failing = false;
            while updates.changed().await.is_ok() {
                let (root, policy) = (
                    root.clone(),
                    updates.borrow_and_update().clone().unwrap_or_default(),
                );
                let Ok(Err(error)) = spawn_blocking(move || save(&root, &policy)).await else {
                    failing = false;
                    continue;
                };
                if !std::mem::replace(&mut failing, true) {
                    tracing::warn!(%error, "cannot store the policy; retrying. Check the disk");
                }
                let _ = tokio::time::timeout(RETRY_INTERVAL, updates.changed()).await;
                updates.mark_changed();
            }
        }
    }
}

/// Identifies the caller by the request's bearer token, or returns why the token is not accepted.
fn identify(policy: &pb::Policy, headers: &HeaderMap) -> Result<Caller, String> {
    let hash = headers
        .get(AUTHORIZATION)
        .and_then(|value| bearer_hash(value.to_str().ok()?))
        .ok_or("a token is required. Send it as 'Authorization: Bearer TOKEN'")?;
    // Only hashes are compared, so the timing does not reveal a token.
    let mut grants = policy.tokens.iter().chain(&policy.limited_tokens);
    let grant = grants
        .find(|grant| grant.sha256[..] == hash.as_bytes()[..] && grant.role() >= pb::Role::Read)
        .ok_or("the token is unknown or was revoked. Create one with `mooncakectl token create`")?;
    if grant.is_unconfirmed {
        return Err(format!("the token {CONFIRM_TOKENS_ADVICE}"));
    }
    if grant.expires_ms != 0
        && UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() >= grant.expires_ms.into()
    {
        return Err("the token has expired. Create another with `mooncakectl token create`".into());
    }
    Ok(Caller {
        token: Some((grant.name.clone(), hash)),
        may_operate: grant.role() >= pb::Role::Operate,
        scope: grant.scope.clone().map(Scope::from),
    })
}

/// Records the pins whose links must stay although the new policy lacks them. Masters that share no disk id with the
/// earlier ones may never have known a pin, so its absence does not mean that it was deleted. The same holds for a
/// restored pin that did not select this node at the time of its backup, and therefore comes without a version.
fn inherit(policy: &mut pb::Policy, earlier: &pb::Policy) {
    let remains = |old: &pb::Master| policy.masters.iter().any(|new| new.disk_id == old.disk_id);
    let is_rebuilt = !earlier.masters.is_empty() && !earlier.masters.iter().any(remains);
    let orphans = earlier.pins.iter().filter(|_| is_rebuilt).map(|pin| &pin.name);
    let is_unknown = |name: &&String| {
        !policy
            .pins
            .iter()
            .any(|pin| pin.name == **name && pin.model.is_some())
    };
    policy.inherited_pins = earlier
        .inherited_pins
        .iter()
        .chain(orphans)
        .filter(is_unknown)
        .cloned()
        .collect();
}

/// Creates [`PRIVATE_DIR`] if it is missing, and returns its path.
pub(crate) fn create_private_dir(root: &Path) -> anyhow::Result<PathBuf> {
    let dir = root.join(PRIVATE_DIR);
    if !dir.exists() {
        // With `recursive`, it is not an error if another thread has just created the directory.
        DirBuilder::new().recursive(true).mode(0o700).create(&dir)?;
        durable::sync_dir(&dir.join(".."))?;
    }
    Ok(dir)
}

fn save(root: &Path, policy: &pb::Policy) -> anyhow::Result<()> {
    let dir = create_private_dir(root)?;
    let written = durable::write(&dir.join(FILE), KIND, &policy.encode_to_vec());
    if written.is_err() && policy.tokens_required {
        // Truncate the outdated policy, which works even on a full disk. After a restart, the node then refuses every
        // token instead of accepting a revoked one.
        File::create(dir.join(FILE))?.sync_all()?;
    }
    Ok(written?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unscoped_tokens_see_all_model_names_when_tokens_are_required() {
        let grant = |token: &str, scope| pb::TokenGrant {
            sha256: Digest::sha256(token.as_bytes()).as_bytes().to_vec().into(),
            role: pb::Role::Read.into(),
            scope,
            ..pb::TokenGrant::default()
        };
        let policy = Policy::default();
        assert!(policy.may_see_all(&HeaderMap::new()));
        policy.current.send_replace(Some(Arc::new(pb::Policy {
            tokens_required: true,
            tokens: vec![grant("plain", None)],
            limited_tokens: vec![grant("scoped", Some(pb::Scope::default()))],
            ..pb::Policy::default()
        })));
        assert!(!policy.may_see_all(&HeaderMap::new()));
        for (token, sees) in [("plain", true), ("scoped", false), ("wrong", false)] {
            let headers = HeaderMap::from_iter([(AUTHORIZATION, format!("Bearer {token}").parse().unwrap())]);
            assert_eq!(policy.may_see_all(&headers), sees, "{token}");
        }
    }

    #[test]
    fn node_keeps_pins_that_are_missing_from_the_policy_of_unrelated_masters() {
        let mut earlier = pb::Policy::default();
        // Each letter stands for one master's disk id, or for one pin.
        for (disks, pins, inherited) in [
            ("", "pqrs", ""),
            ("ab", "pqr", ""),
            ("bc", "pq", ""),
            ("x", "", "pq"),
            ("xy", "p", "q"),
            ("xy", "", "q"),
        ] {
            let master = |disk: char| pb::Master {
                disk_id: disk.into(),
                ..Default::default()
            };
            let pin = |name: char| pb::PinLink {
                name: name.into(),
                model: Some(Default::default()),
                ..Default::default()
            };
            let mut policy = pb::Policy {
                masters: disks.chars().map(master).collect(),
                pins: pins.chars().map(pin).collect(),
                ..Default::default()
            };
            inherit(&mut policy, &earlier);
            assert_eq!(policy.inherited_pins.concat(), inherited, "{disks} {pins}");
            earlier = policy;
        }
    }
}
