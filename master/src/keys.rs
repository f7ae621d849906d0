//! Keeps the replicated state and the TLS connections in agreement about keys.
//!
//! The leader records the key with which each master and node connects, so that it can be revoked by that id, also after
//! the process has gone. Every master refuses the keys that its applied state has as revoked.

use crate::{consensus::health::new_links, context::MasterContext, proposals::propose_all};
use mooncake_proto::{digest::Digest, ids::NodeId, pb::session as pb};
use mooncake_state::{SHARED_KEY_OWNER, State, log::Mutation};
use mooncake_tls::Certificate;
use std::{fmt, sync::Arc, time::Duration};
use tokio::sync::watch;

const RECORD_INTERVAL: Duration = Duration::from_secs(1);

/// A master or a node. It is displayed as the API names it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Process {
    Master(u64),
    Node(NodeId),
}

impl fmt::Display for Process {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Master(id) => write!(f, "master {id}"),
            Self::Node(id) => id.fmt(f),
        }
    }
}

/// A process that is connected to the leader, or the leader itself.
pub(crate) struct Connected {
    pub process: Process,
    /// The process's certificate, or `None` if it connects in plaintext.
    pub certificate: Option<Arc<Certificate>>,
    pub enforces_revocations: bool,
}

impl Connected {
    /// The mutation that records the process's key, unless the state already has that key.
    fn unrecorded_key(&self, state: &State) -> Option<Mutation> {
        let certificate = self.certificate.as_deref()?;
        let (key, enforces_revocations) = (fingerprint(certificate), self.enforces_revocations);
        match &self.process {
            &Process::Master(id) => (state.master_key(id) != Some(key)).then(|| Mutation::SetMasterKey {
                id,
                key,
                owner: self.process.to_string(),
            }),
            Process::Node(node) => {
                let recorded = (state.node_key(node), state.enforces_revocations(node));
                (recorded != (Some(key), enforces_revocations)).then(|| Mutation::SetNodeKey {
                    node: node.clone(),
                    key,
                    owner: match certificate.is_shared() {
                        true => SHARED_KEY_OWNER.into(),
                        false => node.to_string(),
                    },
                    enforces_revocations,
                })
            }
        }
    }
}

/// The fingerprint of the certificate's key, in the type that the state uses.
pub(crate) fn fingerprint(certificate: &Certificate) -> Digest {
    Digest::new(certificate.key)
}

/// The ids of the current masters.
pub(crate) fn masters(ctx: &MasterContext) -> Vec<u64> {
    Vec::from_iter(ctx.consensus.stored_membership().nodes().map(|(id, _)| *id))
}

/// Lists the connected processes: the masters in order of id, and then the nodes in order of id.
pub(crate) fn connected(ctx: &MasterContext) -> Vec<Connected> {
    let masters = masters(ctx).into_iter().filter_map(|id| {
        let tls = match id == ctx.consensus.identity().node_id {
            true => new_links::MemberTls {
                certificate: ctx.tls.as_ref().map(|tls| Arc::new(tls.certificate())),
                is_required: ctx.tls.as_ref().is_some_and(|tls| tls.is_required()),
            },
            false => new_links::member_tls(&ctx.consensus, id)?,
        };
        Some(Connected {
            process: Process::Master(id),
            certificate: tls.certificate,
            enforces_revocations: tls.is_required,
        })
    });
    let mut all = Vec::from_iter(masters);
    all.extend(ctx.sessions.facts().summaries().map(|(node, summary)| Connected {
        process: Process::Node(node.clone()),
        certificate: summary.certificate.clone(),
        enforces_revocations: summary.capabilities.enforces_revocations,
    }));
    all
}

/// Commits the keys of these processes that the state does not have yet.
pub(crate) async fn record(ctx: &MasterContext, processes: &[Connected]) {
    let state = ctx.consensus.state().state;
    let mutations = processes.iter().filter_map(|it| it.unrecorded_key(&state));
    propose_all(ctx, Vec::from_iter(mutations.map(|it| it.at(ctx.now_ms())))).await;
}

/// Runs for one term of leadership. It records the keys of the masters, and those of nodes whose entry was not committed
/// when they registered.
pub(crate) async fn keep_recording(ctx: &MasterContext) {
    loop {
        tokio::time::sleep(RECORD_INTERVAL).await;
        // Without TLS, this master cannot see the keys of other processes.
        if ctx.tls.is_some() {
            record(ctx, &connected(ctx)).await;
        }
    }
}

/// Keeps the enforced revocations in step with the applied state, for as long as the master runs.
pub(crate) async fn enforce(ctx: Arc<MasterContext>) {
    let mut applied = ctx.consensus.applied();
    loop {
        refresh(&ctx);
        if !applied.changed().await {
            return std::future::pending().await;
        }
    }
}

/// Watches the revocations, beginning with those of the state that is applied now.
pub(crate) fn current_revocations(ctx: &MasterContext) -> watch::Receiver<pb::Revocations> {
    refresh(ctx);
    ctx.revocations.subscribe()
}

fn refresh(ctx: &MasterContext) {
    // The state is read under the channel's lock, so that an older list never replaces a newer one.
    ctx.revocations.send_if_modified(|list| {
        let state = ctx.consensus.state();
        if list.changed_ms == state.revocations_changed_ms() {
            return false;
        }
        *list = revocations(&state);
        if let Some(tls) = &ctx.tls {
            let revoked = state.keys().filter(|(_, record)| record.is_revoked);
            tls.set_revoked(revoked.map(|(key, _)| *key.as_bytes()).collect());
        }
        true
    });
}

fn revocations(state: &State) -> pb::Revocations {
    let changes = |is_revoked| {
        let keys = state.keys().filter(|(_, record)| record.is_revoked == is_revoked);
        Vec::from_iter(keys.filter_map(|(key, record)| {
            Some(pb::KeyChange {
                at_ms: record.changed_ms?,
                key: key.as_bytes().to_vec().into(),
            })
        }))
    };
    pb::Revocations {
        revoked: changes(true),
        undone: changes(false),
        changed_ms: state.revocations_changed_ms(),
    }
}
