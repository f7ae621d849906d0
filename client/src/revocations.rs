//! The TLS keys that this node refuses.
//!
//! The node adds every revocation that a leader sends. It drops one only on an explicit, later undo, because restored
//! masters may have lost a revocation. The merged list is stored. After a start, the node serves no peer until a leader
//! has updated the list or no master responds.

use crate::{
    policy::{PRIVATE_DIR, create_private_dir},
    store::durable::{self, ANY_POINTS, Kind},
};
use mooncake_proto::pb::session as pb;
use mooncake_runtime::task::spawn_blocking;
use mooncake_tls::{KeyFingerprint, Tls};
use prost::Message;
use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    time::Duration,
};
use tokio::{sync::watch, time::timeout};

const KIND: Kind = Kind {
    magic: b"MCREVOKE",
    version: 1,
    points: ANY_POINTS,
};
const FILE: &str = "revocations";
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// A starting node relies on its stored list once no master has responded for this long. A registration takes less
/// time.
const MASTERS_TIMEOUT: Duration = Duration::from_secs(15);

/// Whether a leader has brought the list up to date since the node started.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Freshness {
    /// The session has not started.
    NotRequested,
    Requested,
    Current,
}

#[derive(Clone, Debug, Default, PartialEq)]
struct List {
    /// When each key was revoked, in cluster time.
    revoked: BTreeMap<KeyFingerprint, u64>,
    /// The `changed_ms` of the last list from a leader.
    changed_ms: u64,
}

impl List {
    fn merge(&mut self, update: &pb::Revocations) {
        let parse =
            |change: &pb::KeyChange| Some((KeyFingerprint::try_from(&change.key[..]).ok()?, change.at_ms));
        for (key, undone_ms) in update.undone.iter().filter_map(parse) {
            if self
                .revoked
                .get(&key)
                .is_some_and(|revoked_ms| *revoked_ms < undone_ms)
            {
                self.revoked.remove(&key);
            }
        }
        for (key, at_ms) in update.revoked.iter().filter_map(parse) {
            let revoked_ms = self.revoked.entry(key).or_default();
            *revoked_ms = at_ms.max(*revoked_ms);
        }
        self.changed_ms = update.changed_ms;
    }

    fn encode(&self) -> Vec<u8> {
        let revoked = self.revoked.iter().map(|(key, &at_ms)| pb::KeyChange {
            key: key.to_vec().into(),
            at_ms,
        });
        let list = pb::Revocations {
            revoked: revoked.collect(),
            undone: Vec::new(),
            changed_ms: self.changed_ms,
        };
        list.encode_to_vec()
    }
}

/// The node's list of revoked keys. Clones share their state.
#[derive(Clone)]
pub(crate) struct Revocations {
    tls: Option<Tls>,
    list: watch::Sender<List>,
    /// The `changed_ms` of the list on disk.
    stored_ms: watch::Sender<u64>,
    /// Whether a leader has updated the list since the start. Its watchers are also notified whenever a master
    /// responds.
    freshness: watch::Sender<Freshness>,
}

impl Revocations {
    /// Reads and enforces the stored list. Blocking.
    pub(crate) fn load(root: &Path, tls: Option<Tls>) -> Self {
        let read = || -> anyhow::Result<_> {
            let bytes = durable::read(&root.join(PRIVATE_DIR).join(FILE), KIND)?;
            Ok(pb::Revocations::decode(&*bytes.unwrap_or_default())?)
        };
        let stored = read().unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot read the stored list of revoked keys. The leader will send it again");
            pb::Revocations::default()
        });
        let revocations = Self {
            // Without TLS, this node sees no peer's key, and so need not wait for a leader's list.
            freshness: watch::Sender::new(if tls.is_some() {
                Freshness::NotRequested
            } else {
                Freshness::Current
            }),
            list: watch::Sender::default(),
            stored_ms: watch::Sender::new(stored.changed_ms),
            tls,
        };
        revocations.enforce(&stored);
        revocations
    }

    /// Merges a leader's list. It takes effect immediately, without waiting for the disk.
    pub(crate) fn update(&self, update: &pb::Revocations) {
        self.enforce(update);
        self.freshness.send_replace(Freshness::Current);
    }

    fn enforce(&self, update: &pb::Revocations) {
        self.list.send_if_modified(|list| {
            let before = list.clone();
            list.merge(update);
            if let Some(tls) = self.tls.as_ref().filter(|_| list.revoked != before.revoked) {
                tls.set_revoked(list.revoked.keys().copied().collect());
                tracing::info!(count = list.revoked.len(), "refusing the revoked keys");
            }
            *list != before
        });
    }

    /// This node's own key, if it has one.
    pub(crate) fn own_key(&self) -> Option<KeyFingerprint> {
        Some(self.tls.as_ref()?.certificate().key)
    }

    /// Adds this node's own key to the list, because a master has refused it as revoked. Such a node gets no list, and
    /// would otherwise keep serving anyone who has a copy of that key. Any undo for the key removes this entry.
    pub(crate) fn add_own_key(&self, key: KeyFingerprint) {
        let changed_ms = self.list.borrow().changed_ms;
        let key = key.to_vec().into();
        self.enforce(&pb::Revocations {
            revoked: vec![pb::KeyChange { key, at_ms: 0 }],
            undone: Vec::new(),
            changed_ms,
        });
    }

    /// Starts the wait for a leader's list, or extends it because a master has responded.
    pub(crate) fn expect_list(&self) {
        self.freshness.send_modify(|freshness| {
            if *freshness == Freshness::NotRequested {
                *freshness = Freshness::Requested;
            }
        });
    }

    /// Waits until this node may serve its peers.
    pub(crate) async fn wait_until_usable(&self) {
        let mut freshness = self.freshness.subscribe();
        let _ = freshness.wait_for(|it| *it != Freshness::NotRequested).await;
        while *freshness.borrow_and_update() != Freshness::Current {
            if timeout(MASTERS_TIMEOUT, freshness.changed()).await.is_err() {
                tracing::warn!(
                    "no master responds, so this node serves its peers with the stored list of revoked keys"
                );
                return;
            }
        }
    }

    /// Watches the `changed_ms` of the list on disk.
    pub(crate) fn stored_ms(&self) -> watch::Receiver<u64> {
        self.stored_ms.subscribe()
    }

    /// Stores every change that is made after this call.
    pub(crate) fn persist(&self, root: PathBuf) -> impl Future<Output = ()> + use<> {
        let (mut updates, stored_ms) = (self.list.subscribe(), self.stored_ms.clone());
        async move {
            while updates.changed().await.is_ok() {
                let (root, list) = (root.clone(), updates.borrow_and_update().clone());
                let save = move || -> anyhow::Result<u64> {
                    durable::write(&create_private_dir(&root)?.join(FILE), KIND, &list.encode())?;
                    Ok(list.changed_ms)
                };
                match spawn_blocking(save)
                    .await
                    .unwrap_or_else(|error| Err(error.into()))
                {
                    Ok(changed_ms) => drop(stored_ms.send_replace(changed_ms)),
                    Err(error) => {
                        tracing::warn!(%error, "cannot store the list of revoked keys; retrying. Check the disk");
                        tokio::time::sleep(RETRY_INTERVAL).await;
                        updates.mark_changed();
                    }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_stays_revoked_until_an_undo_with_a_later_timestamp_arrives() {
        let change = |at_ms| {
            let key = vec![7; 32].into();
            vec![pb::KeyChange { key, at_ms }]
        };
        let mut list = List::default();
        for (revoked, undone, is_revoked) in [
            (change(20), vec![], true),
            // The next three updates come from masters that were restored from earlier backups.
            (vec![], vec![], true),
            (change(5), vec![], true),
            (vec![], change(10), true),
            (vec![], change(30), false),
            (change(40), vec![], true),
        ] {
            list.merge(&pb::Revocations {
                revoked,
                undone,
                changed_ms: 1,
            });
            assert_eq!(list.revoked.contains_key(&[7; 32]), is_revoked);
        }
    }

    #[test]
    fn stored_revocation_list_keeps_its_version_1_encoding() {
        let root = tempfile::tempdir().unwrap();
        std::fs::create_dir(root.path().join(".mooncake")).unwrap();
        let bytes = [&[10, 36, 10, 32][..], &[7; 32], &[16, 20, 24, 21]].concat();
        let kind = Kind {
            magic: b"MCREVOKE",
            version: 1,
            ..KIND
        };
        durable::write(
            &create_private_dir(root.path()).unwrap().join("revocations"),
            kind,
            &bytes,
        )
        .unwrap();
        let list = Revocations::load(root.path(), None).list.borrow().clone();
        assert_eq!(list.revoked, [([7; 32], 20)].into());
        assert_eq!(list.encode(), bytes);
    }

    #[tokio::test(start_paused = true)]
    async fn starting_node_waits_for_the_revocation_list_while_masters_respond() {
        let revocations = Revocations::load(tempfile::tempdir().unwrap().path(), None);
        revocations.freshness.send_replace(Freshness::NotRequested);
        let started = tokio::time::Instant::now();
        tokio::join!(revocations.wait_until_usable(), async {
            for _ in 0..4 {
                tokio::time::sleep(MASTERS_TIMEOUT / 2).await;
                revocations.expect_list();
            }
        });
        assert_eq!(started.elapsed(), 3 * MASTERS_TIMEOUT);
    }
}
