//! Pure validation of membership changes, without I/O.

use std::time::Duration;

use mooncake_proto::api::ALIVE_WITHIN;
use mooncake_proto::pb::raft as pb;
use mooncake_raft_store::{Node, NodeId};

use super::handle::{MAX_READY_LAG, Member};
use super::membership::ChangeError;
use super::transfer::{entries, silence};
use crate::address::{MAX_MEMBERS, MemberAddress, check_address};

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Judged {
    /// The probed master is already a member, with this id.
    Member(NodeId),
    New(NodeId, Node),
}

/// Decides whether the probed master may join.
pub(super) fn judge_new(
    rpc_address: &str,
    expected: Option<NodeId>,
    answer: &pb::ProbeResponse,
    members: &[Member],
    cluster_version: u32,
) -> Result<Judged, ChangeError> {
    let id = answer.node_id;
    let conflict = |why: String| Err(ChangeError::Conflict(why));
    if expected.is_some_and(|expected| expected != id) {
        return conflict(format!(
            "{rpc_address} belongs to master {id}, not master {}: correct the address or the id",
            expected.unwrap_or_default()
        ));
    }
    if let Some(known) = members.iter().find(|member| member.id == id) {
        if known.disk_id != answer.disk_id {
            return conflict(format!(
                "this cluster knows master {id} with disk {}, but the master at {rpc_address} has disk {}: a wiped master \
                 must come back as a new id. Stop it, start it with a new --node-id and an empty --data-dir, add that, and \
                 remove master {id}",
                known.disk_id, answer.disk_id
            ));
        }
        if known.rpc_address != rpc_address {
            return conflict(format!(
                "master {id} is a member at {}, not at {rpc_address}. If it moved, use `mooncakectl cluster set-address`",
                known.rpc_address
            ));
        }
        return Ok(Judged::Member(id));
    }
    if answer.initialised && !is_interrupted_addition(answer, members) {
        return conflict(format!(
            "the data directory of master {id} at {rpc_address} belongs to a cluster already (or did, before it was \
             removed from it): stop it, and start it with an empty --data-dir"
        ));
    }
    if members.len() >= MAX_MEMBERS {
        return conflict(format!(
            "the cluster has {MAX_MEMBERS} masters, the limit: remove one first"
        ));
    }
    if answer.supported_cluster_version < cluster_version {
        return conflict(format!(
            "master {id} at {rpc_address} runs {}, which supports cluster versions up to {}, but this cluster is at {}: \
             upgrade it first",
            answer.software, answer.supported_cluster_version, cluster_version
        ));
    }
    let http = &answer.http_address;
    if let Err(why) = check_address(http) {
        return conflict(format!(
            "master {id} says that its HTTP address is '{http}': {why}"
        ));
    }
    if http
        .parse::<std::net::SocketAddr>()
        .is_ok_and(|address| address.ip().is_unspecified())
    {
        return conflict(format!(
            "master {id} says that its HTTP address is {http}, which other hosts cannot connect to: start it with \
             --advertise-http-address HOST:PORT"
        ));
    }
    // A member with the same RPC address is not a conflict: the new master responds there now, so that member is its
    // predecessor and is about to be removed.
    if let Some(other) = members
        .iter()
        .find(|member| member.http_address == *http && member.rpc_address != rpc_address)
    {
        return conflict(format!(
            "master {} is a member with the address {http}: give each master its own address",
            other.id
        ));
    }
    Ok(Judged::New(
        id,
        Node {
            rpc_address: rpc_address.to_owned(),
            http_address: http.clone(),
            disk_id: answer.disk_id.clone(),
        },
    ))
}

/// Whether the master has this cluster's log from a leader that failed before it had committed the addition.
fn is_interrupted_addition(answer: &pb::ProbeResponse, members: &[Member]) -> bool {
    answer.membership.as_ref().is_some_and(|membership| {
        let has_disk = |disk_id: &String| membership.nodes.iter().any(|node| node.disk_id == *disk_id);
        members.iter().any(|member| has_disk(&member.disk_id))
            && !membership
                .configs
                .iter()
                .any(|voters| voters.ids.contains(&answer.node_id))
            && (!has_disk(&answer.disk_id) || answer.membership_index > answer.committed_index)
    })
}

/// Checks that `address` is valid for `member` and that the master that responded there is that member.
pub(super) fn judge_move(
    member: &Member,
    address: &MemberAddress,
    found: &pb::ProbeResponse,
    members: &[Member],
) -> Result<(), ChangeError> {
    let MemberAddress { rpc, http } = address;
    let conflict = |why: String| Err(ChangeError::Conflict(why));
    if (found.node_id, &found.disk_id) != (member.id, &member.disk_id) {
        return conflict(format!(
            "{rpc} is master {} with disk {}, not master {} with disk {}. Correct the address, or use \
             `mooncakectl cluster replace` if the data directory was lost",
            found.node_id, found.disk_id, member.id, member.disk_id
        ));
    }
    if rpc == http {
        return conflict(format!(
            "{rpc} is the RPC port. Give the master's HTTP address as well"
        ));
    }
    // A member that is stored with the same RPC address is not a conflict: it has moved too, as when two masters swap
    // addresses.
    let taken =
        |other: &&Member| other.id != member.id && other.http_address == *http && other.rpc_address != *rpc;
    match members.iter().find(taken) {
        Some(other) => conflict(format!(
            "{http} is the HTTP address of master {}. Give each master its own",
            other.id
        )),
        None => Ok(()),
    }
}

/// Why a voter is unavailable; `None` if it responds and keeps up.
fn missing(member: &Member, me: NodeId) -> Option<String> {
    let id = member.id;
    if id == me {
        return None;
    }
    if member.silent.is_none_or(|silent| silent >= ALIVE_WITHIN) {
        return Some(format!("master {id} {}", silence(&member.silent)));
    }
    match member.lag {
        Some(lag) if lag <= MAX_READY_LAG => None,
        lag => Some(format!(
            "master {id} responds, but is {} entries behind: writes would wait for it",
            entries(&lag)
        )),
    }
}

/// Whether this leader knows enough about the voters to check a change. A new leader has had no responses yet.
pub(super) fn settled(members: &[Member], me: NodeId) -> bool {
    members.iter().filter(|member| member.is_voter).all(|member| {
        missing(member, me).is_none() || member.silent.is_some_and(|silent| silent >= ALIVE_WITHIN)
    })
}

/// Whether a voter other than `leaving` has neither responded within `waited` nor been silent long enough to count as
/// down.
pub(super) fn awaits_response(members: &[Member], leaving: NodeId, waited: Duration) -> bool {
    members
        .iter()
        .filter(|member| member.is_voter && member.id != leaving)
        .filter_map(|member| member.silent)
        .any(|silent| (waited..ALIVE_WITHIN).contains(&silent))
}

/// The voters that a promotion needs: responsive and caught up.
pub(super) fn living_voters(members: &[Member], me: NodeId) -> impl Iterator<Item = &Member> {
    members
        .iter()
        .filter(move |member| member.is_voter && missing(member, me).is_none())
}

/// Checks that learner `id` can be promoted. Returns `Ok(false)` if it is already a voter.
pub(super) fn judge_promotion(id: NodeId, members: &[Member], me: NodeId) -> Result<bool, ChangeError> {
    let member = members
        .iter()
        .find(|member| member.id == id)
        .ok_or(ChangeError::NotFound(id))?;
    if member.is_voter {
        return Ok(false);
    }
    if member.silent.is_none_or(|silent| silent >= ALIVE_WITHIN) {
        return Err(ChangeError::Behind(format!(
            "master {id} {}; as a voter it would only make the quorum larger",
            silence(&member.silent)
        )));
    }
    if member.lag.is_none_or(|lag| lag > MAX_READY_LAG) {
        return Err(ChangeError::Behind(format!(
            "master {id} is still catching up: it is {} log entries behind, and can be promoted once it is at most \
             {MAX_READY_LAG} behind",
            entries(&member.lag)
        )));
    }
    // A master that was replaced quickly at the same address still counts as alive, so wait until it counts as down.
    if let Some(old) = living_voters(members, me).find(|voter| voter.rpc_address == member.rpc_address) {
        return Err(ChangeError::Behind(format!(
            "master {} responded at the address of master {id} a moment ago, and counts as running for a few more seconds",
            old.id
        )));
    }
    let voters: Vec<_> = members.iter().filter(|member| member.is_voter).collect();
    let missing: Vec<_> = voters.iter().filter_map(|member| missing(member, me)).collect();
    let (all, living) = (voters.len() + 1, voters.len() + 1 - missing.len());
    if living < quorum(all) {
        return Err(ChangeError::QuorumAtRisk(format!(
            "with master {id} there would be {all} voters, of which {} must respond and keep up, but {living} do ({}). Bring \
             the others back, or remove those that are gone, first",
            quorum(all),
            missing.join("; ")
        )));
    }
    Ok(true)
}

/// Checks one master's reported connectivity to another.
pub(super) fn judge_reach(from: NodeId, to: &Member, found: &[pb::Reach]) -> Result<(), ChangeError> {
    let (id, address) = (to.id, &to.rpc_address);
    let Some(found) = found
        .iter()
        .find(|found| found.address == *address && !found.unknown)
    else {
        return Err(ChangeError::Behind(format!(
            "master {from} has not learnt of master {id} yet"
        )));
    };
    if found.disk_id == to.disk_id {
        return Ok(());
    }
    Err(ChangeError::Unreachable(match found.disk_id.is_empty() {
        true => format!(
            "master {from} cannot reach master {id} at {address}: {}. Voters need each other: correct the network or the \
             address first",
            found.error
        ),
        false => format!(
            "at {address}, master {from} finds a master other than {id} (disk {} instead of {}): the address \
             must lead to the same machine from everywhere",
            found.disk_id, to.disk_id
        ),
    }))
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Removal {
    /// The master is not a member, so there is nothing to do.
    Done,
    /// The master is the leader, which must transfer leadership first.
    TransferFirst,
    /// The master is a learner, so its removal affects no quorum.
    Learner,
    /// A voter other than the leader.
    Voter,
}

/// Checks that member `id` can be removed, and decides how.
pub(super) fn judge_removal(id: NodeId, members: &[Member], me: NodeId) -> Result<Removal, ChangeError> {
    let Some(member) = members.iter().find(|member| member.id == id) else {
        return Ok(Removal::Done);
    };
    if !member.is_voter {
        return Ok(Removal::Learner);
    }
    let left: Vec<_> = members
        .iter()
        .filter(|member| member.is_voter && member.id != id)
        .collect();
    if left.is_empty() {
        return Err(ChangeError::QuorumAtRisk(format!(
            "master {id} is the only voter: without it there is no cluster. Add and promote another one first"
        )));
    }
    let missing: Vec<_> = left.iter().filter_map(|member| missing(member, me)).collect();
    let living = left.len() - missing.len();
    if living < quorum(left.len()) {
        return Err(ChangeError::QuorumAtRisk(format!(
            "without master {id} there would be {} voters, of which {} must respond and keep up, but {living} do ({}): writes \
             would stop. Bring those back, wait for them, or remove them first",
            left.len(),
            quorum(left.len()),
            missing.join("; ")
        )));
    }
    Ok(match id == me {
        true => Removal::TransferFirst,
        false => Removal::Voter,
    })
}

fn quorum(voters: usize) -> usize {
    voters / 2 + 1
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    fn member(id: NodeId, is_voter: bool, silent_s: Option<u64>, lag: u64) -> Member {
        Member {
            id,
            rpc_address: format!("h{id}:1"),
            http_address: format!("h{id}:2"),
            disk_id: format!("d{id}"),
            is_voter,
            lag: Some(lag),
            silent: silent_s.map(Duration::from_secs),
        }
    }

    /// Returns voters led by master 1. `silent_s` gives the seconds since the last response of masters 2 and up.
    fn voters(silent_s: &[u64]) -> Vec<Member> {
        let mut all = vec![member(1, true, None, 0)];
        all.extend(
            (2..)
                .zip(silent_s)
                .map(|(id, silent)| member(id, true, Some(*silent), 0)),
        );
        all
    }

    fn probe(id: NodeId) -> pb::ProbeResponse {
        pb::ProbeResponse {
            node_id: id,
            disk_id: format!("d{id}"),
            http_address: format!("h{id}:2"),
            supported_cluster_version: 1,
            ..Default::default()
        }
    }

    fn conflict(judged: Result<Judged, ChangeError>) -> String {
        match judged {
            Err(ChangeError::Conflict(why)) => why,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn a_replacement_at_the_same_address_waits_until_the_old_master_counts_as_lost() {
        let mut members = voters(&[0, 0]);
        members.push(Member {
            rpc_address: "h2:1".into(),
            ..member(4, false, Some(0), 0)
        });
        std::assert_matches!(judge_promotion(4, &members, 1), Err(ChangeError::Behind(_)));
        members[1].silent = Some(ALIVE_WITHIN);
        assert_eq!(judge_promotion(4, &members, 1), Ok(true));
    }

    #[test]
    fn only_masters_with_an_empty_disk_and_an_unused_id_are_added() {
        let members = voters(&[0, 0]);
        let judge = |address: &str, answer: &pb::ProbeResponse| judge_new(address, None, answer, &members, 1);
        let Ok(Judged::New(4, node)) = judge("h4:1", &probe(4)) else {
            panic!()
        };
        assert_eq!(
            (node.disk_id.as_str(), node.http_address.as_str()),
            ("d4", "h4:2")
        );
        assert_eq!(judge("h3:1", &probe(3)), Ok(Judged::Member(3)));

        let wiped = pb::ProbeResponse {
            disk_id: "new".into(),
            ..probe(3)
        };
        assert!(conflict(judge("h3:1", &wiped)).contains("must come back as a new id"));
        assert!(conflict(judge("h9:1", &probe(3))).contains("set-address"));
        let foreign = pb::ProbeResponse {
            initialised: true,
            ..probe(4)
        };
        assert!(conflict(judge("h4:1", &foreign)).contains("belongs to a cluster already"));
        let unreachable = pb::ProbeResponse {
            http_address: "0.0.0.0:9003".into(),
            ..probe(4)
        };
        assert!(conflict(judge("h4:1", &unreachable)).contains("--advertise-http-address"));
        let taken = pb::ProbeResponse {
            http_address: "h2:2".into(),
            ..probe(4)
        };
        assert!(conflict(judge("h4:1", &taken)).contains("master 2"));
        assert!(
            matches!(judge("h2:1", &taken), Ok(Judged::New(4, _))),
            "in the place of a master that does not respond there any more"
        );
        assert!(conflict(judge_new("h4:1", Some(5), &probe(4), &members, 1)).contains("belongs to master 4"));
        assert!(conflict(judge_new("h4:1", None, &probe(4), &members, 2)).contains("upgrade it first"));
    }

    #[test]
    fn only_caught_up_learners_are_promoted() {
        let with = |learner| {
            let mut all = voters(&[0, 0]);
            all.push(learner);
            judge_promotion(4, &all, 1)
        };
        assert_eq!(with(member(4, false, Some(0), MAX_READY_LAG)), Ok(true));
        assert_eq!(with(member(4, true, Some(0), 0)), Ok(false));
        for (learner, why) in [
            (
                member(4, false, Some(0), MAX_READY_LAG + 234),
                "1234 log entries behind",
            ),
            (member(4, false, Some(9), 0), "not responded for 9 s"),
            (member(4, false, None, 0), "is it started"),
        ] {
            std::assert_matches!(with(learner), Err(ChangeError::Behind(text)) if text.contains(why));
        }
        assert_eq!(
            judge_promotion(7, &voters(&[0]), 1),
            Err(ChangeError::NotFound(7))
        );
        let mut half_dead = voters(&[0, 9, 9]);
        half_dead.push(member(5, false, Some(0), 0));
        assert_eq!(judge_promotion(5, &half_dead, 1), Ok(true), "3 of 5 respond");
        let mut worse = voters(&[9, 9, 9]);
        worse.push(member(5, false, Some(0), 0));
        std::assert_matches!(judge_promotion(5, &worse, 1), Err(ChangeError::QuorumAtRisk(_)));
        let mut behind = voters(&[0, 0, 9]);
        behind.push(member(5, false, Some(0), 0));
        assert_eq!(judge_promotion(5, &behind, 1), Ok(true));
        behind[1].lag = Some(MAX_READY_LAG + 1);
        behind[2].lag = None;
        let refused = judge_promotion(5, &behind, 1);
        std::assert_matches!(&refused, Err(ChangeError::QuorumAtRisk(why)) if why.contains("writes would wait for it"));
    }

    #[test]
    fn removal_preserves_a_live_quorum() {
        assert_eq!(
            judge_removal(3, &voters(&[0, 9]), 1),
            Ok(Removal::Voter),
            "the dead one"
        );
        assert_eq!(judge_removal(1, &voters(&[0, 0]), 1), Ok(Removal::TransferFirst));
        assert_eq!(judge_removal(7, &voters(&[0, 0]), 1), Ok(Removal::Done));
        let refused = judge_removal(2, &voters(&[0, 9]), 1);
        std::assert_matches!(&refused, Err(ChangeError::QuorumAtRisk(why)) if why.contains("(master 3 has not responded for 9 s)"));
        std::assert_matches!(
            judge_removal(1, &voters(&[]), 1),
            Err(ChangeError::QuorumAtRisk(_))
        );
        // Master 3 responds, but has just restarted with an old log.
        let mut behind = voters(&[0, 0]);
        behind[2].lag = Some(MAX_READY_LAG + 1);
        let refused = judge_removal(2, &behind, 1);
        std::assert_matches!(&refused, Err(ChangeError::QuorumAtRisk(why)) if why.contains("master 3 responds, but is 1001 entries behind"));
        assert_eq!(judge_removal(3, &behind, 1), Ok(Removal::Voter));
        let mut with_learner = voters(&[9, 9]);
        with_learner.push(member(4, false, None, 0));
        assert_eq!(
            judge_removal(4, &with_learner, 1),
            Ok(Removal::Learner),
            "it counts for no quorum"
        );
    }

    #[test]
    fn new_leader_waits_for_each_voters_first_response_before_checking_a_membership_change() {
        assert!(settled(&voters(&[0, 0]), 1));
        assert!(settled(&voters(&[0, 9]), 1), "it was heard, and then no more");
        let mut unheard = voters(&[0, 0]);
        unheard[2].silent = None;
        assert!(!settled(&unheard, 1));
        unheard[2].is_voter = false;
        assert!(settled(&unheard, 1), "a learner counts for no quorum");
        // Master 2 has responded, but its log position only arrives with the next response.
        let mut no_match = voters(&[0, 0]);
        no_match[1].lag = Some(1 << 20);
        assert!(!settled(&no_match, 1));
    }

    #[test]
    fn promotion_requires_that_voters_reach_each_other() {
        let to = member(4, false, Some(0), 0);
        let found = |disk_id: &str, error: &str, unknown| {
            [pb::Reach {
                address: "h4:1".into(),
                disk_id: disk_id.into(),
                error: error.into(),
                unknown,
            }]
        };
        assert_eq!(judge_reach(2, &to, &found("d4", "", false)), Ok(()));
        std::assert_matches!(judge_reach(2, &to, &[]), Err(ChangeError::Behind(_)));
        let why = judge_reach(2, &to, &found("", "no route to host", false)).unwrap_err();
        assert!(
            matches!(&why, ChangeError::Unreachable(why) if why.contains("master 2 cannot reach master 4 at h4:1: no route")),
            "{why}"
        );
        let why = judge_reach(2, &to, &found("d9", "", false)).unwrap_err();
        assert!(
            matches!(&why, ChangeError::Unreachable(why) if why.contains("finds a master other than")),
            "{why}"
        );
        std::assert_matches!(
            judge_reach(2, &to, &found("", "", true)),
            Err(ChangeError::Behind(_))
        );
    }

    #[test]
    fn addition_that_a_failover_has_discarded_can_be_retried() {
        for (disks, voter, committed_index, is_accepted) in [
            ("d1 d4", 1, 8, true),
            ("d1", 1, 9, true),
            ("d1 d4", 1, 9, false),
            ("d1 d4", 4, 8, false),
            ("other d4", 1, 8, false),
        ] {
            let node = |disk: &str| pb::Node {
                disk_id: disk.into(),
                ..Default::default()
            };
            let membership = pb::Membership {
                configs: vec![pb::VoterSet { ids: vec![voter] }],
                nodes: disks.split(' ').map(node).collect(),
            };
            let answer = pb::ProbeResponse {
                initialised: true,
                membership: Some(membership),
                membership_index: 9,
                committed_index,
                ..probe(4)
            };
            assert_eq!(
                judge_new("h4:1", None, &answer, &voters(&[0, 0]), 1).is_ok(),
                is_accepted,
                "{answer:?}"
            );
        }
    }
}
