//! The one configuration that a node is built from.

use super::{Options, Settings};
use crate::{
    budget::Limits,
    source::limits::DEFAULT_MAX_CONNECTIONS,
    store::{SpacePolicy, StoreConfig},
};
use mooncake_runtime::input::{PathKind, check_writable};
use mooncake_tls::{Identity, Tls};
use std::path::PathBuf;

/// Everything that [`Node::new`](crate::node::Node::new) needs, validated. [`Flags::into_config`](super::Flags::into_config)
/// makes one.
#[derive(Clone, Debug)]
pub struct NodeConfig {
    pub(crate) settings: Settings,
    pub(crate) options: Options,
    pub(crate) access_log: Option<PathBuf>,
    pub(crate) limits: Limits,
}

impl NodeConfig {
    pub(crate) fn new(settings: Settings, options: Options, access_log: Option<PathBuf>) -> Self {
        let mut limits = Limits::detect(settings.memory_budget);
        let (wanted, fitting) = (settings.source_connections, limits.source_connections);
        if let Some(wanted) = wanted.filter(|&wanted| wanted > fitting) {
            tracing::warn!(
                "--source-connections {wanted} does not fit the memory budget; using {fitting}. Raise --memory-budget"
            );
        }
        limits.source_connections = wanted.unwrap_or(DEFAULT_MAX_CONNECTIONS).clamp(1, fitting);
        let mut config = Self {
            settings,
            options,
            access_log,
            limits,
        };
        config.limits.upload_slots = config.max_uploads().unwrap_or(limits.upload_slots);
        config
    }

    /// The node's certificate, if it has one.
    pub fn tls(&self) -> Option<&Tls> {
        self.settings.secret.as_ref()?.tls()
    }

    /// `--check-config`: the checks of a start that need no port and change no file.
    pub fn check(&self) -> Result<(), String> {
        let settings = &self.settings;
        check_writable(&settings.root, PathKind::Directory).map_err(|why| format!("--root: {why}"))?;
        if let Some(file) = self.access_log.as_deref() {
            check_writable(file, PathKind::File).map_err(|why| format!("--access-log: {why}"))?;
        }
        let ports = [
            Some(settings.data_listen),
            Some(settings.http_listen),
            settings.hub_listen,
        ];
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
        // A default id is known only once the data port is open.
        let listen = Some(settings.data_listen).filter(|address| address.port() != 0);
        let id = (settings
            .node_id
            .as_ref()
            .or(settings.advertise.as_ref())
            .map(|id| id.0.clone()))
        .or(listen.map(|address| address.to_string()));
        self.tls()
            .zip(id)
            .map_or(Ok(()), |(tls, id)| tls.watch(Identity::Node(id)))
    }

    /// The operator's limit, unless that is `auto`.
    pub(crate) fn max_uploads(&self) -> Option<usize> {
        (!self.options.auto.max_uploads).then_some(self.settings.max_uploads.max(1))
    }

    pub(crate) fn store(&self) -> StoreConfig {
        StoreConfig {
            unjournaled_limit_bytes: self.limits.unjournaled_bytes,
            policy: SpacePolicy {
                max_bytes: self.settings.max_store_size,
                evict: self.settings.evict,
            },
            min_free: self.options.min_free,
            direct_io: self.options.direct_io,
            ..StoreConfig::new(&self.settings.root)
        }
    }
}
