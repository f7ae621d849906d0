//! The validated configuration that a node is built from.

use super::Flags;
use crate::{
    budget::{Limits, MemoryBudget},
    source::AllowList,
    store::{SpacePolicy, StoreConfig},
};
use mooncake_proto::{hello::Secret, ids::NodeId};
use mooncake_runtime::input::{PathKind, check_writable};
use mooncake_tls::{Identity, Tls};
use std::{collections::BTreeMap, net::SocketAddr};

/// The flags, and the values that [`Flags::into_config`] has parsed, loaded or derived from them.
#[derive(Clone, Debug)]
pub struct NodeConfig {
    pub(crate) flags: Flags,
    /// The configured node id. `None` means that the advertised address is used.
    pub(crate) node_id: Option<NodeId>,
    pub(crate) data_listen: SocketAddr,
    /// The address that peers dial. `None` means the one that the data port listens on.
    pub(crate) advertise: Option<NodeId>,
    pub(crate) http_listen: SocketAddr,
    pub(crate) hub_listen: Option<SocketAddr>,
    /// The node's addresses as the operator configured them, with host names unresolved.
    pub(crate) own_addresses: Vec<String>,
    /// The masters' addresses, each as `host:port`. Never empty.
    pub(crate) masters: Vec<String>,
    pub(crate) secret: Option<Secret>,
    pub(crate) allow: AllowList,
    pub(crate) labels: BTreeMap<String, String>,
    pub(crate) memory_budget: MemoryBudget,
    pub(crate) limits: Limits,
}

impl NodeConfig {
    /// The node's certificate, if it has one.
    pub fn tls(&self) -> Option<&Tls> {
        self.secret.as_ref()?.tls()
    }

    /// Implements `--check-config`: runs the startup checks that open no port and change no file.
    pub fn check(&self) -> Result<(), String> {
        check_writable(&self.flags.root, PathKind::Directory).map_err(|why| format!("--root: {why}"))?;
        if let Some(file) = self.flags.access_log.as_deref() {
            check_writable(file, PathKind::File).map_err(|why| format!("--access-log: {why}"))?;
        }
        let ports = [Some(self.data_listen), Some(self.http_listen), self.hub_listen];
        let mut seen = std::collections::HashSet::new();
        if let Some(twice) = ports
            .into_iter()
            .flatten()
            .find(|address| address.port() != 0 && !seen.insert(*address))
        {
            return Err(format!(
                "{twice} is given for two ports. Change --data-address, --http-address or --hub-address"
            ));
        }
        // Skip the certificate check if the id defaults to an address with port 0, because that id is known only once
        // the data port is open.
        let listen = Some(self.data_listen).filter(|address| address.port() != 0);
        let id = (self
            .node_id
            .as_ref()
            .or(self.advertise.as_ref())
            .map(|id| id.0.clone()))
        .or(listen.map(|address| address.to_string()));
        self.tls()
            .zip(id)
            .map_or(Ok(()), |(tls, id)| tls.watch(Identity::Node(id)))
    }

    pub(crate) fn store(&self) -> StoreConfig {
        StoreConfig {
            unjournaled_limit_bytes: self.limits.unjournaled_bytes,
            policy: SpacePolicy {
                max_bytes: self.flags.max_store_size,
                evict: self.flags.evict,
            },
            min_free: self.flags.min_free,
            direct_io: self.flags.direct_io,
            ..StoreConfig::new(&self.flags.root)
        }
    }
}
