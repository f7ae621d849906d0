//! Implements `--access-log`, which records who downloaded which file from this node.

use crate::policy::Caller;
use mooncake_proto::ids::ModelRef;
use mooncake_runtime::audit_log::AuditLog;
use serde_json::json;
use std::{net::SocketAddr, ops::Range, path::Path, sync::Arc};

/// The node's access log. The default value records nothing.
#[derive(Clone, Default)]
pub(crate) struct AccessLog(Option<Arc<AuditLog>>);

/// A response that is about to send bytes of a model.
pub(crate) struct Download<'a> {
    /// The port that serves the download: `hub` or `http`.
    pub(crate) port: &'static str,
    pub(crate) model: &'a ModelRef,
    /// A file's path, or an object's id.
    pub(crate) name: &'a str,
    pub(crate) range: Range<u64>,
}

impl AccessLog {
    pub(crate) fn open(path: Option<&Path>) -> Result<Self, String> {
        let log = path.map(|path| AuditLog::open("--access-log", path));
        Ok(Self(log.transpose()?.map(Arc::new)))
    }

    pub(crate) fn record(&self, caller: &Caller, peer: SocketAddr, download: Download<'_>) {
        let Some(log) = &self.0 else { return };
        let entry = json!({
            "caller": caller.token.as_ref().map(|(name, _)| name).filter(|name| !name.is_empty()),
            "peer": peer,
            "port": download.port,
            "model": download.model,
            "file": download.name,
            "offset_bytes": download.range.start,
            "size_bytes": download.range.end - download.range.start,
        });
        drop(log.append(entry, false));
    }
}
