//! Tracks which cluster a node belongs to, and where its masters are. Does no I/O.
//!
//! A node knows only its configured addresses and its cluster's current masters (the *members*). It stays with its
//! cluster while that gives it a session. Otherwise it accepts a later recovery epoch of its cluster at any of those
//! addresses, or a different cluster at a member's address or a newly configured one. Such a cluster is a *stand-in*,
//! which the node leaves when its own cluster returns.
//!
//! Two clusters count as the same if their identities or their members have a disk id in common.

use mooncake_proto::{
    pb::session::Master,
    pb::session::{AddressRole, KnownAddress, MasterIdentity, Policy},
};
use std::collections::{BTreeMap, BTreeSet};

/// How many disk ids of former masters a node remembers.
const MAX_FORMER_DISKS: usize = 64;

/// How a master's cluster relates to this node's cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Relation {
    Own,
    /// A cluster that the node may join while its own cluster does not respond.
    Successor,
    Foreign,
}

#[derive(Debug, Default)]
pub(super) struct Directory {
    configured: Vec<String>,
    identity: Vec<String>,
    epoch: u64,
    members: Vec<Master>,
    /// The disk id of the master that last responded at each configured address. It reveals addresses that are aliases
    /// of a member, as behind NAT.
    responders: BTreeMap<String, String>,
    /// The addresses at which the last attempt failed.
    unreachable: BTreeSet<String>,
    /// The newly configured addresses at which no member has responded yet.
    added: BTreeSet<String>,
    /// The configured addresses of removed members. This matters only when the cluster found there reports no identity.
    vacated: BTreeSet<String>,
    /// The disk ids of the clusters that the node left because they did not respond, oldest first.
    former_disks: Vec<String>,
    /// The disk ids of the cluster that the node is joining, whose leader may be at any address.
    joining: Vec<String>,
}

pub(super) fn disk_ids(found: &MasterIdentity) -> Vec<String> {
    [&found.identity[..], &found.member_disk_ids].concat()
}

pub(super) fn overlap(a: &[String], b: &[String]) -> bool {
    a.iter().any(|id| b.contains(id))
}

impl Directory {
    /// Creates the directory from the configured addresses and from `stored`, the last policy saved before the node
    /// started.
    pub(super) fn new(configured: &[String], stored: &Policy) -> Self {
        let known = |role| {
            stored
                .known_addresses
                .iter()
                .filter(move |known| known.role() == role)
        };
        let addresses = |role| known(role).map(|known| known.address.clone());
        let aliases = known(AddressRole::Member).filter(|known| configured.contains(&known.address));
        let mut directory = Self {
            configured: configured.to_vec(),
            identity: stored.identity.clone(),
            epoch: stored.recovery_epoch,
            members: stored.masters.clone(),
            responders: aliases
                .map(|known| (known.address.clone(), known.disk_id.clone()))
                .collect(),
            added: addresses(AddressRole::Added)
                .filter(|address| configured.contains(address))
                .collect(),
            vacated: addresses(AddressRole::Removed).collect(),
            former_disks: stored.former_disk_ids.clone(),
            ..Self::default()
        };
        if configured != stored.configured_masters && !directory.is_new() {
            let mut added = configured.to_vec();
            added.retain(|address| !stored.configured_masters.contains(address));
            // If the operator only removed addresses, and no member is left in the list, the remaining addresses count
            // as newly configured.
            let is_narrowed = added.is_empty() && !directory.lists_a_member();
            directory
                .added
                .extend(if is_narrowed { configured.to_vec() } else { added });
        }
        directory
    }

    /// The role of each configured address. This is the part of the stored policy that changes during a session.
    pub(super) fn known_addresses(&self) -> Vec<KnownAddress> {
        Vec::from_iter(self.configured.iter().filter_map(|address| {
            let (role, disk_id) = match self.member_at(address) {
                Some(member) => (AddressRole::Member, member.disk_id.clone()),
                None if self.added.contains(address) => (AddressRole::Added, String::new()),
                None if self.vacated.contains(address) => (AddressRole::Removed, String::new()),
                None => return None,
            };
            Some(KnownAddress {
                address: address.clone(),
                role: role.into(),
                disk_id,
            })
        }))
    }

    pub(super) fn configured(&self) -> &[String] {
        &self.configured
    }

    pub(super) fn members(&self) -> &[Master] {
        &self.members
    }

    /// Whether the node has no cluster yet.
    pub(super) fn is_new(&self) -> bool {
        self.members.is_empty()
    }

    fn own_disks(&self) -> Vec<String> {
        let members = self.members.iter().map(|member| &member.disk_id);
        self.identity.iter().chain(members).cloned().collect()
    }

    fn member_at(&self, address: &str) -> Option<&Master> {
        let responder = self.responders.get(address);
        self.members
            .iter()
            .find(|member| member.rpc_address == address || Some(&member.disk_id) == responder)
    }

    fn lists_a_member(&self) -> bool {
        self.configured
            .iter()
            .any(|address| self.member_at(address).is_some())
    }

    /// The addresses of a member: its advertised one first, and then the configured ones at which it has responded.
    fn addresses_of(&self, member: &Master) -> Vec<String> {
        let is_alias =
            |address: &&String| **address != member.rpc_address && self.member_at(address) == Some(member);
        [&member.rpc_address]
            .into_iter()
            .chain(self.configured.iter().filter(is_alias))
            .cloned()
            .collect()
    }

    /// Whether the address belongs to no member and did not respond to the last attempt, so that dialing it would
    /// probably only time out.
    pub(super) fn is_stale(&self, address: &str) -> bool {
        !self.is_new() && self.member_at(address).is_none() && self.unreachable.contains(address)
    }

    /// The configured addresses that belong to no member of the node's cluster.
    pub(super) fn outside_addresses(&self) -> BTreeSet<String> {
        self.configured
            .iter()
            .filter(|address| self.member_at(address).is_none())
            .cloned()
            .collect()
    }

    /// `address` or, if that is unreachable, another address of the same member.
    pub(super) fn route(&self, address: &str) -> String {
        let others = self
            .member_at(address)
            .into_iter()
            .flat_map(|member| self.addresses_of(member));
        let mut all = [address.to_owned()].into_iter().chain(others);
        all.find(|address| !self.unreachable.contains(address))
            .unwrap_or(address.into())
    }

    /// The member's next address after `failed`, in rotation. If `failed` is not one of its addresses, returns the
    /// preferred one.
    pub(super) fn next_address_of(&self, member: &Master, failed: &str) -> String {
        let own = self.addresses_of(member);
        match own.iter().position(|address| address == failed) {
            Some(at) => own[(at + 1) % own.len()].clone(),
            None => self.route(&member.rpc_address),
        }
    }

    /// Records the disk id of the master that responded at an address, or `None` if none responded.
    pub(super) fn record(&mut self, address: &str, disk_id: Option<&str>) {
        let Some(disk_id) = disk_id else {
            if self.member_at(address).is_some() || self.outside_addresses().contains(address) {
                self.unreachable.insert(address.into());
            }
            return;
        };
        self.unreachable.remove(address);
        let is_member = self.members.iter().any(|member| member.disk_id == disk_id);
        // An alias of a member stays assigned to that member, even while another cluster responds there.
        if self.configured.iter().any(|known| known == address)
            && (is_member || self.member_at(address).is_none())
        {
            self.responders.insert(address.into(), disk_id.into());
        }
        if is_member {
            self.added.remove(address);
        }
    }

    pub(super) fn relation(&self, address: &str, found: &MasterIdentity) -> Relation {
        let is_open = self.member_at(address).is_some() || self.added.contains(address);
        let is_vacated = self.vacated.contains(address);
        let (disks, is_later) = (disk_ids(found), found.recovery_epoch > self.epoch);
        // If the node's own cluster has no identity, or was restored from a backup without one, it may show no disk id
        // that this node knows. Look for other evidence.
        let may_be_own = match found.identity.is_empty() && !is_vacated && !self.is_new() {
            true => found.knows_node || is_later,
            false => found.knows_node && is_later,
        };
        let is_related = overlap(&disks, &self.own_disks());
        if (is_related && !is_later) || overlap(&disks, &self.former_disks) {
            Relation::Own
        } else if is_related || is_open || may_be_own || overlap(&disks, &self.joining) {
            Relation::Successor
        } else {
            Relation::Foreign
        }
    }

    /// Whether this master belongs to a cluster that the node left because it did not respond, and to which the node
    /// can now return.
    pub(super) fn has_returned(&self, found: &MasterIdentity) -> bool {
        overlap(&disk_ids(found), &self.former_disks)
            && found.recovery_epoch >= self.epoch
            && !found.is_superseded
    }

    /// Whether this master belongs to the node's cluster, but in another recovery epoch.
    pub(super) fn is_other_epoch(&self, found: &MasterIdentity) -> bool {
        overlap(&disk_ids(found), &self.own_disks()) && found.recovery_epoch != self.epoch
    }

    /// Whether this master shows that the node's cluster has a quorum, and would give it a session.
    pub(super) fn is_working(&self, found: &MasterIdentity) -> bool {
        let is_own = overlap(&disk_ids(found), &self.own_disks()) && found.recovery_epoch == self.epoch;
        is_own && !found.leader_address.is_empty() && !found.is_superseded
    }

    /// Records that the node has chosen this master's cluster.
    pub(super) fn join(&mut self, found: &MasterIdentity) {
        self.joining = disk_ids(found);
    }

    /// Adopts the cluster membership from the policy of a leader in `epoch`, and adds to the policy what [`Self::new`]
    /// needs after a restart.
    pub(super) fn adopt(&mut self, policy: &mut Policy, epoch: u64) {
        self.set_cluster(policy);
        // A restore, recovery or rebuild has replaced the clusters of earlier epochs.
        if epoch > self.epoch {
            self.former_disks.clear();
        }
        (self.epoch, policy.recovery_epoch) = (epoch, epoch);
        policy.configured_masters.clone_from(&self.configured);
        policy.known_addresses = self.known_addresses();
        policy.former_disk_ids.clone_from(&self.former_disks);
    }

    fn set_cluster(&mut self, policy: &Policy) {
        let members = Vec::from_iter(policy.masters.iter().map(|member| member.disk_id.clone()));
        let disks = [&policy.identity[..], &members].concat();
        self.joining.clear();
        if let Some(at) = self.former_disks.iter().position(|id| disks.contains(id)) {
            // The node has returned to a former cluster. Forget the clusters that it joined meanwhile, so that it never
            // goes back to them.
            self.former_disks.truncate(at);
        } else if !overlap(&disks, &self.own_disks()) {
            match self.lists_a_member() {
                true => self.former_disks.extend(self.own_disks()),
                // No old member is configured any more, so the operator has moved the node, and it must not return.
                false => self.former_disks.clear(),
            }
        }
        // A member whose address changed counts as gone too. Its aliases are learned again once it responds at them.
        for gone in self
            .members
            .iter()
            .filter(|member| !policy.masters.contains(member))
        {
            self.vacated.extend(self.addresses_of(gone));
            self.responders.retain(|_, disk_id| *disk_id != gone.disk_id);
        }
        (self.identity, self.members) = (policy.identity.clone(), policy.masters.clone());
        self.vacated = &self.vacated & &self.outside_addresses();
        self.added = &self.added & &self.outside_addresses();
        let excess = self.former_disks.len().saturating_sub(MAX_FORMER_DISKS);
        self.former_disks.drain(..excess);
    }
}

#[cfg(test)]
mod tests;
