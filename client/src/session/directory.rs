//! Which cluster a node belongs to, and what it knows about each master's address. Pure.
//!
//! A node recognizes its cluster by the disk ids of the members. Whether it joins a cluster that shares none depends on
//! where it finds that cluster:
//!
//! | Address | Accepted |
//! |---|---|
//! | A member's, or one that the operator has added | Any cluster |
//! | A removed member's | None |
//! | Any other | One that knows this node, or was restored or recovered |

use mooncake_proto::{
    pb::session::Master,
    wire::session::{AddressRole as Role, KnownAddress, MasterIdentity, Policy},
};
use std::collections::BTreeMap;

/// Beyond this, addresses that are neither configured nor a member's are forgotten.
const MAX_ADDRESSES: usize = 64;

/// What a master's cluster is to this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Relation {
    Own,
    /// The node may join it if its own cluster is gone.
    Successor,
    Foreign,
}

#[derive(Debug, Default)]
pub(super) struct Directory {
    configured: Vec<String>,
    members: Vec<Master>,
    /// Each with the disk id of its present or former member.
    roles: BTreeMap<String, (Role, String)>,
    /// The disk id that last responded at each address, or `None` if the last attempt failed.
    responders: BTreeMap<String, Option<String>>,
    /// The successor that the node is joining, as it first responded. Its leader may be at any address.
    joining: Option<MasterIdentity>,
    /// That cluster takes the place of the present one, whereas the operator may also just move this node.
    is_replaced: bool,
}

impl Directory {
    /// `stored` is the last policy from before the node started.
    pub(super) fn new(configured: &[String], stored: &Policy) -> Self {
        let entry = |known: &KnownAddress| (known.address.clone(), (known.role(), known.disk_id.clone()));
        let mut directory = Self {
            configured: configured.to_vec(),
            roles: stored.known_addresses.iter().map(entry).collect(),
            ..Self::default()
        };
        directory.set_members(&stored.masters);
        let roles = Vec::from_iter(configured.iter().map(|address| directory.role(address)));
        for (address, role) in configured
            .iter()
            .zip(&roles)
            .filter(|_| !stored.masters.is_empty())
        {
            let is_added = match role {
                Role::Member | Role::Added => false,
                Role::Removed | Role::Superseded => {
                    configured != stored.configured_masters && roles.iter().all(|other| other == role)
                }
                Role::Unknown => {
                    !stored.configured_masters.contains(address) || !roles.contains(&Role::Member)
                }
            };
            if is_added {
                directory
                    .roles
                    .insert(address.clone(), (Role::Added, String::new()));
            }
        }
        directory
    }

    /// What [`Self::new`] needs in the stored policy.
    pub(super) fn known_addresses(&self) -> Vec<KnownAddress> {
        Vec::from_iter(self.roles.iter().map(|(address, (role, disk_id))| KnownAddress {
            address: address.clone(),
            role: (*role).into(),
            disk_id: disk_id.clone(),
        }))
    }

    pub(super) fn configured(&self) -> &[String] {
        &self.configured
    }

    pub(super) fn members(&self) -> &[Master] {
        &self.members
    }

    pub(super) fn role(&self, address: &str) -> Role {
        self.roles.get(address).map_or(Role::Unknown, |(role, _)| *role)
    }

    fn is_member(&self, disk_id: &str) -> bool {
        self.members.iter().any(|member| member.disk_id == disk_id)
    }

    fn is_unreachable(&self, address: &str) -> bool {
        self.responders.get(address) == Some(&None)
    }

    /// Whether the address is no member's and did not respond, so that dialing it would probably only cost a timeout.
    pub(super) fn is_stale(&self, address: &str) -> bool {
        !self.members.is_empty() && self.role(address) != Role::Member && self.is_unreachable(address)
    }

    /// The configured and superseded addresses at which no member has responded.
    pub(super) fn outside_addresses(&self) -> Vec<String> {
        let superseded = self
            .roles
            .keys()
            .filter(|address| self.role(address) == Role::Superseded && !self.configured.contains(address));
        let all = self.configured.iter().chain(superseded);
        all.filter(|address| self.role(address) != Role::Member)
            .cloned()
            .collect()
    }

    /// `address` or, if that is unreachable, a configured address of the same member, as behind NAT.
    pub(super) fn route(&self, address: &str) -> String {
        let member = self
            .roles
            .get(address)
            .filter(|(role, _)| *role == Role::Member && self.is_unreachable(address));
        let mut aliases = self
            .configured
            .iter()
            .filter(|alias| member.is_some() && self.roles.get(*alias) == member);
        aliases
            .find(|alias| !self.is_unreachable(alias))
            .map_or(address, |alias| alias)
            .into()
    }

    /// The member's address to try after `failed`, in rotation. If that is none of them, the best one.
    pub(super) fn next_address_of(&self, member: &Master, failed: &str) -> String {
        let own = self
            .roles
            .iter()
            .filter(|(_, (role, disk_id))| *role == Role::Member && *disk_id == member.disk_id);
        let own = Vec::from_iter(own.map(|(address, _)| address));
        match own.iter().position(|address| *address == failed) {
            Some(at) => own[(at + 1) % own.len()].clone(),
            None => self.route(&member.rpc_address),
        }
    }

    /// Records which disk responded at an address, if any.
    pub(super) fn record(&mut self, address: &str, disk_id: Option<&str>) {
        let is_configured = self.configured.iter().any(|known| known == address);
        if !is_configured && !self.roles.contains_key(address) {
            return;
        }
        self.responders.insert(address.into(), disk_id.map(String::from));
        let Some(disk_id) = disk_id else { return };
        if is_configured && self.is_member(disk_id) {
            self.roles.insert(address.into(), (Role::Member, disk_id.into()));
        } else if let Some((Role::Superseded, former)) = self.roles.get(address)
            && former != disk_id
        {
            self.roles.remove(address);
        }
    }

    /// Records a master that has responded during a session. An unrelated cluster that runs beside the node's own is no successor.
    pub(super) fn record_neighbor(&mut self, address: &str, found: &MasterIdentity) {
        let is_unrelated = !found.knows_node
            && !found.member_disk_ids.is_empty()
            && self.relation(address, Some(found)) != Relation::Own;
        if is_unrelated && self.role(address) == Role::Unknown {
            self.roles.insert(address.into(), (Role::Removed, String::new()));
        }
    }

    /// `found` is `None` for a master that is too old to identify itself.
    pub(super) fn relation(&self, address: &str, found: Option<&MasterIdentity>) -> Relation {
        match (self.role(address), found) {
            _ if self.members.is_empty() => Relation::Own,
            (_, Some(found)) if found.member_disk_ids.iter().any(|id| self.is_member(id)) => Relation::Own,
            (_, Some(found)) if self.is_joining(found) => Relation::Successor,
            (Role::Removed, _) => Relation::Foreign,
            (Role::Member | Role::Added, None) => Relation::Own,
            (Role::Unknown | Role::Superseded, Some(found))
                if !found.knows_node && found.recovery_epoch == 0 =>
            {
                Relation::Foreign
            }
            _ => Relation::Successor,
        }
    }

    fn is_joining(&self, found: &MasterIdentity) -> bool {
        self.joining
            .as_ref()
            .is_some_and(|joining| joining.member_disk_ids.contains(&found.disk_id))
    }

    /// Records that the node has accepted this master's cluster as the successor.
    pub(super) fn join(&mut self, address: &str, found: MasterIdentity) {
        if !self.is_joining(&found) {
            self.is_replaced = match self.role(address) {
                Role::Member => true,
                // It may know the node from an earlier move.
                Role::Added => false,
                _ => found.knows_node,
            };
            self.joining = Some(found);
        }
    }

    /// Adopts the membership from a leader's policy. An older leader sends none.
    pub(super) fn set_members(&mut self, members: &[Master]) {
        let joined = self.joining.take();
        if members.is_empty() || members == self.members {
            return;
        }
        let vacated = match members.iter().any(|member| self.is_member(&member.disk_id)) {
            true => Role::Removed,
            false if joined.is_some() && self.is_replaced => Role::Superseded,
            false => Role::Unknown,
        };
        let earlier = std::mem::replace(&mut self.members, members.to_vec());
        // This covers a member that has moved. Its aliases count again once it responds there.
        for gone in earlier.iter().filter(|member| !members.contains(member)) {
            self.responders
                .retain(|_, disk_id| disk_id.as_ref() != Some(&gone.disk_id));
            let entries = self
                .roles
                .values_mut()
                .filter(|(role, disk_id)| *role == Role::Member && *disk_id == gone.disk_id);
            entries.for_each(|(role, _)| *role = vacated);
        }
        if self.roles.len() > MAX_ADDRESSES {
            self.roles.retain(|address, _| self.configured.contains(address));
        }
        for (address, disk_id) in std::mem::take(&mut self.responders) {
            self.record(&address, disk_id.as_deref());
        }
        for member in members {
            self.roles
                .insert(member.rpc_address.clone(), (Role::Member, member.disk_id.clone()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Relation::*, *};

    fn list(words: &str) -> Vec<String> {
        words.split_whitespace().map(String::from).collect()
    }

    /// `a1` is the disk `1` at the address `a`.
    fn masters(words: &str) -> Vec<Master> {
        Vec::from_iter(words.split_whitespace().map(|word| Master {
            rpc_address: word[..1].into(),
            disk_id: word[1..].into(),
        }))
    }

    /// The first of `disks` responds.
    fn cluster(disks: &str) -> MasterIdentity {
        MasterIdentity {
            disk_id: disks[..1].into(),
            member_disk_ids: list(disks),
            ..Default::default()
        }
    }

    fn restored(disks: &str) -> MasterIdentity {
        MasterIdentity {
            recovery_epoch: 5,
            knows_node: true,
            ..cluster(disks)
        }
    }

    /// A node that has seen the master at `c` replaced by one at `d`. `B` and `C` are aliases.
    fn after_replacement(configured: &str) -> Directory {
        let mut directory = Directory::new(&list(configured), &Policy::default());
        directory.record("C", Some("3"));
        directory.set_members(&masters("a1 b2 c3"));
        directory.record("B", Some("2"));
        directory.set_members(&masters("a1 b2 d4"));
        directory
    }

    fn restart(directory: &Directory, configured: &str) -> Directory {
        let stored = Policy {
            masters: directory.members.clone(),
            configured_masters: directory.configured.clone(),
            known_addresses: directory.known_addresses(),
            ..Default::default()
        };
        Directory::new(&list(configured), &stored)
    }

    #[test]
    fn address_decides_whether_another_cluster_is_accepted() {
        let running = after_replacement("a c B C s");
        for directory in [restart(&running, "a c B C s"), running] {
            for (address, if_unrelated, if_restored) in [
                ("a", Successor, Successor),
                ("d", Successor, Successor),
                ("B", Successor, Successor),
                ("c", Foreign, Foreign),
                ("C", Foreign, Foreign),
                ("s", Foreign, Successor),
            ] {
                let relations = [cluster("9"), restored("9"), cluster("9 4")]
                    .map(|found| directory.relation(address, Some(&found)));
                assert_eq!(relations, [if_unrelated, if_restored, Own], "{address}");
            }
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
            let directory = restart(&restart(&after_replacement("a c s"), configured), configured);
            assert_eq!(
                directory.relation(address, Some(&cluster("9"))),
                expected,
                "{configured}"
            );
        }
        let unchanged = restart(&after_replacement("c"), "c");
        assert_eq!(unchanged.relation("c", Some(&cluster("9"))), Foreign);
    }

    #[test]
    fn leader_of_an_accepted_cluster_may_be_at_a_removed_address() {
        let mut directory = after_replacement("a c");
        directory.join("a", cluster("7 8 9"));
        assert_eq!(directory.relation("c", Some(&cluster("9 7 8"))), Successor);
        assert_eq!(directory.relation("c", Some(&cluster("6"))), Foreign);
    }

    #[test]
    fn restored_or_rebuilt_cluster_supersedes_the_masters_but_a_move_does_not() {
        for (address, successor, superseded) in [
            ("s", restored("9"), "b"),
            ("x", restored("9"), ""),
            ("a", cluster("9"), "b"),
            ("x", cluster("9"), ""),
        ] {
            let mut directory = after_replacement("a");
            directory.roles.insert("x".into(), (Role::Added, String::new()));
            directory.join(address, successor);
            directory.join(address, restored("9"));
            directory.set_members(&masters("a9"));
            directory.record("b", Some("2"));
            directory.record("d", Some("8"));
            assert_eq!(directory.outside_addresses(), list(superseded));
        }
    }

    #[test]
    fn alias_stands_in_for_an_unreachable_address() {
        let mut directory = after_replacement("B");
        assert_eq!(directory.route("b"), "b");
        directory.record("b", None);
        assert_eq!(directory.route("b"), "B");
        directory.record("B", Some("1"));
        assert_eq!(directory.route("b"), "b", "it is a load balancer");
    }

    #[test]
    fn cluster_that_ran_beside_the_own_is_never_joined() {
        let (mut directory, neighbor) = (
            after_replacement("a s"),
            MasterIdentity {
                knows_node: false,
                ..restored("9")
            },
        );
        assert_eq!(directory.relation("s", Some(&neighbor)), Successor);
        directory.record_neighbor("s", &neighbor);
        assert_eq!(directory.relation("s", Some(&neighbor)), Foreign);
    }
}
