//! How a master learns that it was removed from its cluster, and remembers it.
//!
//! The leader stops replicating to a removed master, which may thus never see its removal in the log. So a member that
//! has no contact with a leader probes the other members. A membership proves the removal only if it is known to be
//! *committed*, is newer than the one that lists this master, and omits this master (or has another disk under its id).
//! A lagging or partitioned master proves nothing.
//!
//! A removed master writes a note (the file `removed`) in its data directory and exits. Left running, it would be
//! harmless to Raft (its pre-votes are refused), but would request votes and serve stale reads forever. The note also
//! prevents an unexplained restart loop under a supervisor.
//!
//! A master that stopped after reading its removal from the log, but before writing the note, has no membership that
//! lists it. It trusts the committed membership of a leader of its own term or later. This is safe for a joining master
//! whose log lacks its addition: every leader that can have contacted it lists it.

use mooncake_runtime::task::spawn;
use std::path::{Path, PathBuf};
use std::sync::{Arc, atomic::Ordering};
use std::time::Duration;

use mooncake_proto::pb::raft as pb;
use mooncake_raft_store::{Identity, StoredMembership};
use openraft::async_runtime::watch::WatchReceiver as _;
use tokio::sync::watch;

use super::handle::Handle;

/// How long the leader must be silent before this master asks the other members whether it was removed.
const SILENCE: Duration = Duration::from_secs(2);
/// The time between probe rounds.
const INTERVAL: Duration = Duration::from_secs(1);
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
const NOTE_FILE: &str = "removed";

/// Fails if the data directory has the note that a removed master leaves.
pub(crate) fn check_note(data_dir: &Path) -> Result<(), String> {
    let path = data_dir.join(NOTE_FILE);
    match std::fs::read_to_string(&path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        // A note that mentions its own file already states the remedy.
        Ok(text) if text.contains(&format!("`{NOTE_FILE}`")) => {
            Err(format!("data directory {}: {}", data_dir.display(), text.trim()))
        }
        Ok(text) => Err(format!(
            "data directory {}: {}. Move the directory away; to return this machine to the cluster, start it with a \
             new --node-id and an empty --data-dir and add it (`mooncakectl cluster add`)",
            data_dir.display(),
            text.trim()
        )),
        Err(error) => Err(format!("{}: {error}", path.display())),
    }
}

fn write_note(data_dir: &Path, text: &str) -> std::io::Result<()> {
    let partial = data_dir.join("removed.partial");
    std::fs::write(&partial, format!("{text}\n"))?;
    std::fs::File::open(&partial)?.sync_all()?;
    std::fs::rename(&partial, data_dir.join(NOTE_FILE))?;
    std::fs::File::open(data_dir)?.sync_all()
}

/// Watches the membership until this master is removed or dismissed, then writes the removal note and publishes the
/// reason.
///
/// `pristine` means that the data directory was empty at startup, so it cannot have belonged to a member.
pub(crate) fn watch(handle: Handle, data_dir: PathBuf, pristine: bool) -> watch::Receiver<Option<Arc<str>>> {
    let (removed_tx, removed) = watch::channel(None);
    spawn(async move {
        let mut dismissed = handle.inner.shared.dismissed.subscribe();
        let reason = tokio::select! {
            reason = wait(&handle, pristine) => reason,
            Ok(reason) = dismissed.wait_for(Option::is_some) => reason.clone(),
        };
        let Some(reason) = reason else {
            return;
        };
        if !handle.inner.shared.is_store_missing.load(Ordering::SeqCst)
            && let Err(error) = write_note(&data_dir, &reason)
        {
            tracing::error!(%error, "the note that this master was removed could not be written");
        }
        removed_tx.send_replace(Some(reason.into()));
    });
    removed
}

/// What this master knows of its own membership.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Known {
    /// The newest local membership that lists this master is at log index `at`.
    Member { at: u64 },
    /// This master restarted with a log whose membership, at index `at`, omits it. `term` is its current term.
    Unnamed { at: u64, term: u64 },
}

/// Waits until this master is removed, and returns the reason. Returns `None` if Raft has stopped.
async fn wait(handle: &Handle, pristine: bool) -> Option<String> {
    let mut metrics = handle.inner.raft.metrics();
    let me = handle.identity().clone();
    let mut member_at = None;
    loop {
        let (membership, committed, term) = {
            let metrics = metrics.borrow_watched();
            let committed = metrics.last_applied.as_ref().map_or(0, |id| id.index());
            (metrics.membership_config.clone(), committed, metrics.current_term)
        };
        let at = membership.log_id().as_ref().map_or(0, |id| id.index());
        match (names(&membership, &me), member_at) {
            (true, _) => member_at = Some(at),
            // This master's own log shows the removal. Memberships from before it joined do not count.
            (false, Some(was)) if was < at && at <= committed => {
                return Some(removed_text(&me, "its own log"));
            }
            _ => {}
        }
        let silent = handle.leader_silence().is_none_or(|silence| silence > SILENCE);
        let known = match member_at {
            Some(at) => Some(Known::Member { at }),
            None if !pristine => Some(Known::Unnamed { at, term }),
            None => None,
        };
        if let (true, Some(known)) = (silent, known) {
            let others = membership.nodes().filter(|(id, _)| **id != me.node_id);
            let answers = futures_util::future::join_all(others.map(async |(id, node)| {
                let answer = handle
                    .inner
                    .peers
                    .ask(&node.rpc_address, PROBE_TIMEOUT)
                    .await
                    .ok()?;
                (answer.node_id == *id && answer.disk_id == node.disk_id).then_some(answer)
            }))
            .await;
            let by = answers
                .iter()
                .flatten()
                .find(|answer| says_removed(answer, &me, known));
            if let Some(by) = by {
                return Some(removed_text(&me, &format!("master {}", by.node_id)));
            }
        }
        if let Ok(Err(_)) = tokio::time::timeout(INTERVAL, metrics.changed()).await {
            return None;
        }
        if silent {
            // Metrics change with every election attempt, which must not raise the probe rate.
            tokio::time::sleep(INTERVAL).await;
        }
    }
}

fn removed_text(me: &Identity, by: &str) -> String {
    format!(
        "master {} (disk {}) was removed from the cluster, as {by} says",
        me.node_id, me.disk_id
    )
}

fn names(membership: &StoredMembership, me: &Identity) -> bool {
    membership
        .get_node(&me.node_id)
        .is_some_and(|node| node.disk_id == me.disk_id)
}

fn says_removed(answer: &pb::ProbeResponse, me: &Identity, known: Known) -> bool {
    let Some(membership) = &answer.membership else {
        return false;
    };
    let named = membership
        .nodes
        .iter()
        .any(|node| node.id == me.node_id && node.disk_id == me.disk_id);
    let is_final = answer.initialised && answer.membership_index <= answer.committed_index;
    let is_newer = match known {
        Known::Member { at } => answer.membership_index > at,
        Known::Unnamed { at, term } => {
            answer.membership_index >= at && answer.leader_id == answer.node_id && answer.term >= term
        }
    };
    is_final && is_newer && !named
}

#[cfg(test)]
mod tests {
    use super::*;

    fn me() -> Identity {
        Identity {
            cluster_id: "c".into(),
            node_id: 3,
            disk_id: "d3".into(),
        }
    }

    fn answer(disks: &[(u64, &str)], at: u64, committed: u64) -> pb::ProbeResponse {
        let nodes = disks.iter().map(|(id, disk)| pb::Node {
            id: *id,
            disk_id: (*disk).into(),
            ..Default::default()
        });
        pb::ProbeResponse {
            initialised: true,
            membership: Some(pb::Membership {
                configs: vec![],
                nodes: nodes.collect(),
            }),
            membership_index: at,
            committed_index: committed,
            ..Default::default()
        }
    }

    #[test]
    fn only_a_newer_committed_membership_proves_removal() {
        let (with, without) = ([(1, "d1"), (3, "d3")], [(1, "d1")]);
        let known = Known::Member { at: 5 };
        assert!(says_removed(&answer(&without, 9, 9), &me(), known));
        assert!(says_removed(&answer(&[(3, "other disk")], 9, 9), &me(), known));
        for (what, answer) in [
            ("it is named", answer(&with, 9, 9)),
            ("not committed: it may be taken back", answer(&without, 9, 8)),
            (
                "from before its time: the responder is behind",
                answer(&without, 4, 9),
            ),
            ("the same one", answer(&without, 5, 9)),
            ("an empty disk knows nothing", pb::ProbeResponse::default()),
        ] {
            assert!(!says_removed(&answer, &me(), known), "{what}");
        }
    }

    #[test]
    fn master_missing_from_its_own_log_accepts_removal_only_from_a_current_leader() {
        let leads = |answer: pb::ProbeResponse, term| pb::ProbeResponse {
            node_id: 1,
            leader_id: 1,
            term,
            ..answer
        };
        let (with, without) = ([(1, "d1"), (3, "d3")], [(1, "d1")]);
        let known = Known::Unnamed { at: 5, term: 7 };
        assert!(
            says_removed(&leads(answer(&without, 5, 9), 7), &me(), known),
            "its own removal"
        );
        assert!(says_removed(&leads(answer(&without, 8, 9), 9), &me(), known));
        for (what, answer) in [
            ("a follower may be behind its being added", answer(&without, 8, 9)),
            (
                "a leader that was deposed may be too",
                leads(answer(&without, 8, 9), 6),
            ),
            ("it is being added", leads(answer(&with, 9, 9), 7)),
            ("not committed", leads(answer(&without, 9, 8), 7)),
            ("older than its own log", leads(answer(&without, 4, 9), 7)),
        ] {
            assert!(!says_removed(&answer, &me(), known), "{what}");
        }
    }

    #[test]
    fn removal_marker_file_makes_the_startup_check_fail_with_advice_on_rejoining() {
        let directory = tempfile::tempdir().unwrap();
        assert_eq!(check_note(directory.path()), Ok(()));
        write_note(directory.path(), &removed_text(&me(), "master 1")).unwrap();
        let why = check_note(directory.path()).unwrap_err();
        assert!(why.contains("master 3") && why.contains("cluster add"), "{why}");
    }
}
