//! `restore` creates the data directory of a new cluster's master from a backup. `snapshot verify` checks and describes
//! a backup.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{BufReader, Read, Seek, SeekFrom};
use std::path::Path;

use mooncake_proto::backup::{self, Backup};
use mooncake_proto::digest::Digest;
use mooncake_raft_store::{
    Membership, NewLife, Node, NodeId, SnapshotMeta, StoredMembership, Vote, create_directory_on,
    create_private_dir, decode_snapshot_meta, is_vacant, log_id, sabotage,
};
use mooncake_state::{MIN_CLUSTER_VERSION, State, log::Mutation};
use std::ops::Range;

use super::cli::RestoreFlags;
use super::{contents, next_epoch, now_s, raise_epoch};
use crate::config::{InitialCluster, MAX_CLUSTER_ID_BYTES};
use crate::consensus::{FormerMembers, Lineage};
use crate::resources::{Resources, Versions};

pub(super) fn run(flags: &RestoreFlags, resources: Resources) -> Result<String, String> {
    let versions = resources.versions;
    let id = flags.node_id;
    let members = &flags.initial_cluster;
    if !members.0.contains_key(&id) {
        return Err(format!(
            "--initial-cluster does not name master {id}, which --node-id says this is"
        ));
    }
    if members.0.len() > 1 && flags.epoch.recovery_epoch.is_none() {
        return Err(format!(
            "a cluster of {} masters is restored by one command on each, and all of them must give the same \
             --recovery-epoch, above that of every earlier restore: for example --recovery-epoch {}",
            members.0.len(),
            now_s()
        ));
    }
    let (backup, mut state) = open(&flags.snapshot, versions)?;
    let info = &backup.info;
    let cluster_id = flags
        .cluster_id
        .clone()
        .unwrap_or_else(|| info.cluster_id.clone());
    if cluster_id.is_empty() || cluster_id.len() > MAX_CLUSTER_ID_BYTES {
        return Err(format!(
            "--cluster-id must have 1 to {MAX_CLUSTER_ID_BYTES} bytes"
        ));
    }
    let epoch = next_epoch(&flags.epoch, state.recovery_epoch(), now_s())?;
    let (term, index) = (info.term + 1, info.index + 1);
    let tokens = match state.distrust_tokens() {
        0 => String::new(),
        count => format!(
            "  tokens          {count} stored, and some may have been revoked since the backup. They do not work until an admin\n\
             \x20                 runs `mooncakectl token confirm`, with a token from --admin-token-file\n"
        ),
    };
    let keys = format!(
        "  revoked keys    {} stored. Repeat `mooncakectl certs revoke FINGERPRINT` for each key that was revoked after the backup\n",
        state.revoked_key_count()
    );
    // Use the backup's time rather than the current one, because every master must derive the same state.
    let time_ms = state.time_ms();
    // An earlier cluster version cannot mark pins as unconfirmed.
    let version = state.cluster_version().max(MIN_CLUSTER_VERSION);
    state.apply_entry(index, Mutation::SetClusterVersion { version }.at(time_ms));
    if !sabotage::is_broken("trust_restored_pins") {
        state.distrust_pins();
    }
    let pins = match state.pins().count() {
        0 => String::new(),
        count => format!(
            "  pins            {count} stored. Each keeps its links until all of its nodes turn out to link the backup's version, or\n\
             \x20                 until you name a version or run `mooncakectl pin confirm`\n"
        ),
    };
    raise_epoch(&mut state, index, epoch, time_ms)?;
    let new = new_life(flags, &cluster_id, epoch, term, index, &state)?;
    let disk_id = new
        .meta
        .last_membership
        .get_node(&id)
        .map(|node| node.disk_id.clone())
        .unwrap_or_default();
    // Write the former members and the lineage first, so that no finished directory can lack them.
    if is_vacant(&flags.data_dir) {
        let former = decode_snapshot_meta(&backup.meta).map_err(|error| error.to_string())?;
        create_private_dir(&flags.data_dir)
            .map_err(|error| format!("cannot create {}: {error}", flags.data_dir.display()))?;
        // Under another cluster id, this master does not compete with the former members, and they would refuse its
        // calls.
        if cluster_id == info.cluster_id {
            FormerMembers::write(&flags.data_dir, former.last_membership.membership())?;
        }
        Lineage::inherit(&flags.data_dir, former.last_membership.membership())?;
    }
    create_directory_on(&flags.data_dir, resources.engine, &cluster_id, id, &disk_id, &new)
        .map_err(|error| error.to_string())?;
    let rest: Vec<String> = members
        .0
        .keys()
        .filter(|other| **other != id)
        .map(NodeId::to_string)
        .collect();
    let next = match rest.is_empty() {
        true => "Next: start this master with this --data-dir, then add others: mooncakectl cluster add HOST:RPC_PORT --promote"
            .to_owned(),
        false => format!(
            "Next: run the same command for master {} (same file, same --initial-cluster, --recovery-epoch {epoch}), \
             then start them all. Restore each master only once: if one is lost later, replace it",
            rest.join(", ")
        ),
    };
    let effect = match cluster_id == info.cluster_id {
        true => {
            "nodes join it once the old masters have stopped, and then refuse those\n  old masters     must never \
             start again: delete their data directories"
        }
        false => "the original cluster and its nodes are not affected, because their cluster id differs",
    };
    Ok(format!(
        "Data directory {} is now master {id} of the cluster {cluster_id}.\n\
         \x20 from            {} of {}, log index {}: {}\n\
         \x20 members         {members}\n\
         \x20 recovery epoch  {} -> {epoch}: {effect}\n\
         {pins}{tokens}{keys}{next}",
        flags.data_dir.display(),
        flags.snapshot.display(),
        info.taken_at,
        info.index,
        contents(&state),
        info.recovery_epoch,
    ))
}

/// Checks everything that a restore relies on.
pub(super) fn verify(path: &Path, versions: Versions) -> Result<String, String> {
    let (backup, state) = open(path, versions)?;
    let info = &backup.info;
    Ok(format!(
        "{} is a whole backup.\n\
         \x20 cluster id       {}\n\
         \x20 taken            {} by master {} ({})\n\
         \x20 log              index {}, term {}\n\
         \x20 holds            {}\n\
         \x20 cluster version  {}\n\
         \x20 recovery epoch   {}\n\
         \x20 masters          {}\n\
         \x20 state digest     {}",
        path.display(),
        info.cluster_id,
        info.taken_at,
        info.taken_by,
        info.software,
        info.index,
        info.term,
        contents(&state),
        info.cluster_version,
        info.recovery_epoch,
        info.members.join(","),
        state.digest(),
    ))
}

fn open(path: &Path, versions: Versions) -> Result<(Backup, State), String> {
    let failed = |why: String| format!("backup {}: {why}", path.display());
    let mut file = File::open(path).map_err(|error| failed(error.to_string()))?;
    let backup = backup::verify(BufReader::new(&file)).map_err(|error| failed(error.to_string()))?;
    versions.check(backup.info.cluster_version).map_err(failed)?;
    let meta = decode_snapshot_meta(&backup.meta).map_err(|error| failed(error.to_string()))?;
    let last = meta
        .last_log_id
        .map(|id| (id.committed_leader_id().term, id.index()));
    if last != Some((backup.info.term, backup.info.index)) {
        return Err(failed(format!(
            "it describes itself as index {} of term {}, its content ends at {last:?}",
            backup.info.index, backup.info.term
        )));
    }
    let Range { start, end } = backup.state;
    file.seek(SeekFrom::Start(start))
        .map_err(|error| failed(format!("it must be a regular file, which is read twice: {error}")))?;
    let state = State::read_snapshot(&mut BufReader::new(file.take(end - start)))
        .map_err(|error| failed(format!("its state cannot be read by this program: {error}")))?;
    Ok((backup, state))
}

fn new_life(
    flags: &RestoreFlags,
    cluster_id: &str,
    epoch: u64,
    term: u64,
    index: u64,
    state: &State,
) -> Result<NewLife, String> {
    let members = &flags.initial_cluster;
    let (digest, state) = (state.digest(), state.clone());
    let nodes: BTreeMap<NodeId, Node> = members
        .0
        .iter()
        .map(|(id, address)| {
            let disk_id = match members.0.len() {
                1 => uuid::Uuid::new_v4().to_string(),
                _ => shared_disk_id(cluster_id, members, epoch, digest, *id),
            };
            let node = Node {
                rpc_address: address.rpc.clone(),
                http_address: address.http.clone(),
                disk_id,
            };
            (*id, node)
        })
        .collect();
    let voters: BTreeSet<NodeId> = nodes.keys().copied().collect();
    let membership = Membership::new(vec![voters], nodes).map_err(|error| error.to_string())?;
    let at = log_id(term, index);
    Ok(NewLife {
        vote: Vote::new(term, flags.node_id),
        meta: SnapshotMeta {
            last_log_id: Some(at),
            last_membership: StoredMembership::new(Some(at), membership),
        },
        state: Box::new(move |to| state.write_snapshot(to)),
    })
}

/// The disk id of master `id`. It is the same on every machine, so that each restore can compute the ids of all disks
/// without communication. It includes the epoch, so that another restore gives other ids.
fn shared_disk_id(
    cluster_id: &str,
    members: &InitialCluster,
    epoch: u64,
    state: Digest,
    id: NodeId,
) -> String {
    let text = format!("mooncake restored disk\n{cluster_id}\n{members}\n{epoch}\n{state}\n{id}");
    let digest = Digest::sha256(text.as_bytes()).to_string();
    let tail = digest.rsplit(':').next().unwrap_or_default();
    format!("restored-{epoch}-{}", tail.get(..32).unwrap_or(tail))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restored_disk_ids_are_deterministic_and_differ_by_master_and_epoch() {
        let members: InitialCluster = "1=a:1/a:2,2=b:1/b:2".parse().unwrap();
        let of = |epoch, id| shared_disk_id("c", &members, epoch, Digest::sha256(b"state"), id);
        assert_eq!(of(5, 1), of(5, 1));
        let all: BTreeSet<_> = [of(5, 1), of(5, 2), of(6, 1), of(6, 2)].into();
        assert_eq!(all.len(), 4, "per master and per restore");
    }
}
