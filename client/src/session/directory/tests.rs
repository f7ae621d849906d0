use super::{Relation::*, *};

fn list(words: &str) -> Vec<String> {
    words.split_whitespace().map(String::from).collect()
}

/// Makes the directory adopt a cluster. In `members`, `a1` stands for the master with disk id `1` at address `a`.
fn adopt(directory: &mut Directory, identity: &str, members: &str, epoch: u64) {
    let master = |word: &str| Master {
        rpc_address: word[..1].into(),
        disk_id: word[1..].into(),
    };
    let masters = members.split_whitespace().map(master).collect();
    directory.adopt(
        &mut Policy {
            identity: list(identity),
            masters,
            ..Default::default()
        },
        epoch,
    );
}

fn cluster(identity: &str, members: &str, recovery_epoch: u64) -> MasterIdentity {
    MasterIdentity {
        identity: list(identity),
        member_disk_ids: list(members),
        recovery_epoch,
        ..Default::default()
    }
}

fn unrelated() -> MasterIdentity {
    cluster("9", "9", 0)
}

/// The directory of a node that has seen the master at `c` replaced by one at `d`. The addresses `B` and `C` are
/// aliases of `b` and `c`.
fn after_replacement(configured: &str) -> Directory {
    let mut directory = Directory::new(&list(configured), &Policy::default());
    directory.record("C", Some("3"));
    adopt(&mut directory, "1 2 3", "a1 b2 c3", 0);
    directory.record("B", Some("2"));
    adopt(&mut directory, "1 2 3", "a1 b2 d4", 0);
    directory
}

fn restart(mut directory: Directory, configured: &str) -> Directory {
    let mut stored = Policy {
        identity: directory.identity.clone(),
        masters: directory.members.clone(),
        ..Default::default()
    };
    directory.adopt(&mut stored, directory.epoch);
    Directory::new(&list(configured), &stored)
}

#[test]
fn later_recovery_epoch_is_accepted_anywhere_but_another_cluster_only_at_a_member_address() {
    let running = || after_replacement("a c B C s");
    for mut directory in [restart(running(), "a c B C s"), running()] {
        for (addresses, if_unrelated) in [("a d B", Successor), ("c C s", Foreign)] {
            for address in list(addresses) {
                directory.record(&address, Some("9"));
                // The last cluster was restored from an old backup, taken before clusters had an identity and while
                // master 0 was still a member.
                let clusters = [
                    unrelated(),
                    cluster("9", "8", 5),
                    cluster("1 2 3", "9", 5),
                    cluster("0 3", "9", 5),
                ];
                let relations = clusters.map(|found| directory.relation(&address, &found));
                assert_eq!(
                    relations,
                    [if_unrelated, if_unrelated, Successor, Successor],
                    "{address}"
                );
            }
        }
    }
}

#[test]
fn unidentified_cluster_at_a_removed_address_must_know_the_node_and_have_a_later_epoch() {
    let directory = restart(after_replacement("a c s"), "a c s");
    for (members, knows_node, epoch, expected) in [
        ("4 9", false, 0, [Own, Own]),
        ("9", true, 5, [Successor, Successor]),
        ("9", true, 0, [Successor, Foreign]),
        ("9", false, 5, [Successor, Foreign]),
        ("9", false, 0, [Foreign, Foreign]),
    ] {
        let found = MasterIdentity {
            knows_node,
            ..cluster("", members, epoch)
        };
        assert_eq!(
            ["s", "c"].map(|address| directory.relation(address, &found)),
            expected,
            "{found:?}"
        );
    }
}

#[test]
fn operator_moves_a_node_by_changing_its_masters() {
    for (configured, address, expected) in [
        ("a c x", "x", Successor),
        ("a c x", "c", Foreign),
        ("c x", "c", Foreign),
        ("c", "c", Successor),
        ("s", "s", Successor),
    ] {
        let directory = restart(restart(after_replacement("a c s"), configured), configured);
        assert_eq!(
            directory.relation(address, &unrelated()),
            expected,
            "{configured}"
        );
    }
    let unchanged = restart(after_replacement("c"), "c");
    assert_eq!(unchanged.relation("c", &unrelated()), Foreign);
}

#[test]
fn moved_node_forgets_its_former_cluster() {
    let mut directory = restart(after_replacement("a"), "x");
    directory.join(&unrelated());
    adopt(&mut directory, "9", "x9", 0);
    assert!(directory.outside_addresses().is_empty());
    assert!(!directory.has_returned(&cluster("1 2 3", "1", 5)));
}

#[test]
fn leader_of_an_accepted_cluster_may_be_at_a_removed_address() {
    let mut directory = after_replacement("a c");
    directory.join(&unrelated());
    assert_eq!(directory.relation("c", &unrelated()), Successor);
    assert_eq!(directory.relation("c", &cluster("6", "6", 0)), Foreign);
}

#[test]
fn other_epoch_of_own_cluster_is_recognized_but_does_not_end_the_session() {
    let mut directory = after_replacement("a");
    adopt(&mut directory, "1 2 3", "a7", 5);
    assert!(directory.outside_addresses().is_empty());
    for (identity, epoch, is_other) in [("1", 6, true), ("1", 5, false), ("1", 0, true), ("9", 6, false)] {
        let found = cluster(identity, "8", epoch);
        assert!(!directory.has_returned(&found));
        assert_eq!(directory.is_other_epoch(&found), is_other, "{identity} {epoch}");
    }
}

#[test]
fn node_returns_to_its_original_cluster_unless_the_new_one_has_a_later_recovery_epoch() {
    let own = cluster("1 2 3", "1 2 4", 0);
    for (epoch, returns) in [(0, true), (5, false)] {
        let mut directory = after_replacement("a");
        directory.join(&unrelated());
        adopt(&mut directory, "9", "a9", epoch);
        let mut directory = restart(directory, "a");
        assert_eq!(directory.has_returned(&own), returns);
        let restored_from_old_backup = cluster("1 2 3", "8", 6);
        assert_eq!(directory.has_returned(&restored_from_old_backup), returns);

        // From a cluster with a later epoch, the node returns only if its own cluster recovers into an even later one.
        adopt(&mut directory, "1 2 3", "a1 b2 d4", if returns { 0 } else { 6 });
        assert!(!directory.has_returned(&own) && !directory.has_returned(&cluster("9", "9", epoch)));
    }
}

#[test]
fn alias_is_dialed_while_the_advertised_address_is_unreachable() {
    let mut directory = after_replacement("B");
    assert_eq!(directory.route("b"), "b");
    directory.record("b", None);
    assert_eq!(directory.route("b"), "B");
    directory.record("B", Some("1"));
    assert_eq!(directory.route("b"), "b", "it is a load balancer");
}
