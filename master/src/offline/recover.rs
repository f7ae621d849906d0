//! `recover --force-new-cluster`: one surviving disk becomes a cluster of its own.
//!
//! The whole log is kept, including its uncommitted tail. This disk cannot tell which of those entries were
//! acknowledged, and no caller ever learned the outcome of the others.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use mooncake_raft_store::{
    Entry, LogId, Membership, NewLife, Node, NodeId, Offline, OpenError, SnapshotMeta, StoredMembership,
    Vote, log_id,
};
use mooncake_state::State;
use openraft::EntryPayload;
use openraft::vote::RaftLeaderId as _;

use super::cli::RecoverFlags;
use super::{contents, next_epoch, now_s, raise_epoch};
use crate::consensus::{FormerMembers, Lineage, StartError, check_removal_note};
use crate::resources::{Resources, Versions};

/// Why a log cannot be read to its end.
enum ReadError {
    Open(OpenError),
    Entry(String),
}

impl From<OpenError> for ReadError {
    fn from(error: OpenError) -> Self {
        Self::Open(error)
    }
}

/// The state and the membership that a data directory holds.
struct Life {
    state: State,
    membership: StoredMembership,
}

pub(super) fn run(flags: &RecoverFlags, resources: Resources) -> Result<String, String> {
    let versions = resources.versions;
    let dir = flags.data_dir.display();
    check_removal_note(&flags.data_dir).map_err(|why| {
        format!(
            "{why}. If it is all that is left of the cluster, delete its file `removed` first. Writes that were \
             acknowledged after the removal will be lost"
        )
    })?;
    let directory = Offline::open_on(&flags.data_dir, resources.engine).map_err(|error| error.to_string())?;
    let old = directory.identity().clone();
    let id = old.node_id;
    if flags.node_id.is_some_and(|wanted| wanted != id) {
        return Err(format!(
            "data directory {dir} belongs to master {id}: correct --node-id or --data-dir"
        ));
    }
    let Some(last) = directory.last_log_id() else {
        return Err(format!(
            "data directory {dir} has no log yet: there is nothing to recover"
        ));
    };
    let Life {
        mut state,
        membership,
    } = read(&directory, versions).map_err(|error| match error {
        ReadError::Open(error) => error.to_string(),
        ReadError::Entry(why) => format!("data directory {dir}: {why}. Nothing was changed"),
    })?;
    let before = members_before(directory.begun(), &membership);
    if flags.dry_run {
        return Ok(dry_run(&directory, last, &state, &before));
    }
    let known = membership.get_node(&id);
    let address = |flag: &Option<String>, known: Option<&String>, name: &str| {
        flag.clone().or_else(|| known.cloned()).ok_or_else(|| {
            format!("master {id} was not a member yet, so its addresses are unknown: give --advertise-{name}-address")
        })
    };
    let rpc = address(
        &flags.advertise_rpc_address,
        known.map(|node| &node.rpc_address),
        "rpc",
    )?;
    let http = address(
        &flags.advertise_http_address,
        known.map(|node| &node.http_address),
        "http",
    )?;

    let old_epoch = state.recovery_epoch();
    let epoch = next_epoch(&flags.epoch, old_epoch, now_s())?;
    let voted = directory.vote().map_or(0, |vote| vote.leader_id.term());
    let term = voted.max(last.committed_leader_id().term) + 1;
    let index = last.index() + 1;
    // Use the state's time rather than this machine's clock, which no other master has checked.
    let time_ms = state.time_ms();
    raise_epoch(&mut state, index, epoch, time_ms)?;
    let held = contents(&state);

    // Write these files only on the first run. An interrupted run has already written them, and may have replaced the
    // membership since.
    if directory.begun().is_none() {
        FormerMembers::write(&flags.data_dir, membership.membership())?;
        Lineage::inherit(&flags.data_dir, membership.membership())?;
    }
    let new = directory
        .begin_new_life(&note(&before), |identity| {
            let node = Node {
                rpc_address: rpc.clone(),
                http_address: http.clone(),
                disk_id: identity.disk_id.clone(),
            };
            alone(id, node, term, index, state.clone())
        })
        .map_err(|error| error.to_string())?;

    let others: Vec<String> = before
        .iter()
        .filter(|other| **other != id)
        .map(NodeId::to_string)
        .collect();
    let others = match others.is_empty() {
        true => "none".to_owned(),
        false => others.join(", "),
    };
    Ok(format!(
        "Data directory {dir} is now a cluster of master {id} alone.\n\
         \x20 cluster id      {}\n\
         \x20 kept            every log entry up to index {} (term {}): {held}\n\
         \x20 members before  {before:?}, now [{id}] at {rpc} / {http}\n\
         \x20 recovery epoch  {old_epoch} -> {epoch}: nodes join it once the old masters have stopped, and then refuse those\n\
         \x20 disk id         {} -> {}: old masters refuse this one, and are refused\n\
         Next:\n\
         \x20 1. The other old masters ({others}) must never start again: delete their data directories.\n\
         \x20 2. Start this master as before (--bootstrap and --initial-cluster change nothing any more).\n\
         \x20 3. Wait until `mooncakectl cluster status` names it as the leader; the nodes come back by themselves if it is\n\
         \x20    among their --masters, or was a member when they were last connected.\n\
         \x20 4. Add new masters, each with an id that was never used and an empty data directory:\n\
         \x20    mooncakectl cluster add HOST:RPC_PORT --promote",
        new.cluster_id,
        last.index(),
        last.committed_leader_id().term,
        old.disk_id,
        new.disk_id,
    ))
}

/// The note that is stored while a recovery runs, so that a rerun can still name the old masters.
fn note(before: &[NodeId]) -> String {
    before.iter().map(NodeId::to_string).collect::<Vec<_>>().join(" ")
}

/// The members of the previous recovery epoch. The note comes first, because an interrupted recovery may have
/// overwritten their membership.
fn members_before(noted: Option<&str>, now: &StoredMembership) -> Vec<NodeId> {
    let noted: Vec<NodeId> = noted
        .unwrap_or_default()
        .split_whitespace()
        .filter_map(|id| id.parse().ok())
        .collect();
    match noted.is_empty() {
        true => now.nodes().map(|(id, _)| *id).collect(),
        false => noted,
    }
}

fn dry_run(directory: &Offline, last: LogId, state: &State, before: &[NodeId]) -> String {
    format!(
        "The data directory belongs to master {} of the cluster {} and can be recovered. Nothing was changed.\n\
         \x20 log ends at     term {}, index {}\n\
         \x20 holds           {}\n\
         \x20 members         {before:?}\n\
         \x20 recovery epoch  {}\n\
         Of several disks recover the one with the highest term here, and of equal terms the highest index: a longer log of \
         a lower term holds less of what was acknowledged.",
        directory.identity().node_id,
        directory.identity().cluster_id,
        last.committed_leader_id().term,
        last.index(),
        contents(state),
        state.recovery_epoch(),
    )
}

/// The cluster version at the end of the log. The saved commit index can lag, so every entry counts.
pub(crate) fn stored_cluster_version(data_dir: &Path, resources: &Resources) -> Result<u32, StartError> {
    let directory = match Offline::open_on(data_dir, resources.engine.clone()) {
        Err(OpenError::Unfit { .. }) => return Ok(State::new().cluster_version()),
        directory => directory?,
    };
    match read(&directory, resources.versions) {
        Ok(life) => Ok(life.state.cluster_version()),
        Err(ReadError::Open(error)) => Err(error.into()),
        Err(ReadError::Entry(why)) => Err(StartError::TooOld(why.into())),
    }
}

/// The state and the membership at the end of the log.
fn read(directory: &Offline, versions: Versions) -> Result<Life, ReadError> {
    let mut life = match directory.snapshot()? {
        None => Life {
            state: State::new(),
            membership: StoredMembership::default(),
        },
        Some((meta, mut bytes)) => Life {
            state: State::read_snapshot(&mut bytes).map_err(|error| {
                ReadError::Entry(format!("its snapshot cannot be read by this program: {error}"))
            })?,
            membership: meta.last_membership,
        },
    };
    versions
        .check(life.state.cluster_version())
        .map_err(ReadError::Entry)?;
    directory.entries(|entry: Entry| {
        let at = entry.log_id;
        match entry.payload {
            EntryPayload::Blank => {}
            EntryPayload::Normal(command) => {
                life.state.apply_encoded(at.index(), &command.0).map_err(|error| {
                    ReadError::Entry(format!(
                        "log entry {at} cannot be read by this program ({error}): use the version that wrote it"
                    ))
                })?;
                versions.check(life.state.cluster_version()).map_err(ReadError::Entry)?;
            }
            EntryPayload::Membership(membership) => {
                life.membership = StoredMembership::new(Some(at), membership);
            }
        }
        Ok::<(), ReadError>(())
    })?;
    Ok(life)
}

fn alone(id: NodeId, node: Node, term: u64, index: u64, state: State) -> NewLife {
    let at = log_id(term, index);
    let membership = Membership::new(vec![BTreeSet::from([id])], BTreeMap::from([(id, node)]))
        .expect("one voter, and its node");
    NewLife {
        vote: Vote::new(term, id),
        meta: SnapshotMeta {
            last_log_id: Some(at),
            last_membership: StoredMembership::new(Some(at), membership),
        },
        state: Box::new(move |to| state.write_snapshot(to)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rerun_of_an_interrupted_recovery_names_the_original_members() {
        let node = Node {
            rpc_address: "h:1".into(),
            http_address: "h:2".into(),
            disk_id: "d".into(),
        };
        let alone = alone(2, node, 5, 9, State::new()).meta.last_membership;
        assert_eq!(members_before(None, &alone), [2]);
        assert_eq!(members_before(Some(""), &alone), [2], "begun by an older program");
        let noted = note(&[1, 2, 3]);
        assert_eq!(members_before(Some(&noted), &alone), [1, 2, 3]);
    }
}
