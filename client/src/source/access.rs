//! Tells the leader whether this node could seed a source, without any network request.

use super::{AllowList, Location, Shared, hub, limits};
use crate::task::TaskFailure;
use mooncake_proto::failure::Code;
use std::sync::Arc;

/// Succeeds if `allow` covers the source and, for a path, it exists on this node.
pub(crate) async fn check(source: String, allow: AllowList, shared: Arc<Shared>) -> Result<(), TaskFailure> {
    let location = hub::recognize(Location::parse(source.trim())?, &allow, true);
    let refusal = allow.deny("", &location);
    let path = match location {
        Location::Url(url) => return allow.allows_url(&url).then_some(()).ok_or(refusal),
        Location::Path(path) => path,
    };
    let permit = limits::permit(&shared.path_probe).await;
    let probe = move || {
        let _permit = permit;
        match path.canonicalize() {
            Ok(resolved) if allow.allows_resolved(&path, &resolved) => Ok(()),
            Err(error) if allow.allows_as_written(&path) => {
                let message = format!("cannot read {path:?}: {error}. The path must exist on a node");
                Err(TaskFailure::fatal(Code::SourceNotFound, message))
            }
            _ => Err(refusal),
        }
    };
    tokio::task::spawn_blocking(probe)
        .await
        .unwrap_or_else(|_| Err(TaskFailure::canceled()))
}
