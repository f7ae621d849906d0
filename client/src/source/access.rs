//! Tells the leader whether this node could seed a source, without any network request.

use super::{AllowList, Location, Shared, file::SourceFile, hub_url, local, shared};
use crate::task::{TaskFailure, blocking};
use std::sync::Arc;

/// Succeeds if `allow` covers the source and, for a path, it exists on this node.
pub(crate) async fn check(source: String, allow: AllowList, shared: Arc<Shared>) -> Result<(), TaskFailure> {
    let location = hub_url::recognize(Location::parse(source.trim())?, &allow, true);
    let Location::Path(path) = location.clone() else {
        return allow.check("", &location);
    };
    let permit = shared::permit(&shared.path_probe).await;
    let probe = move || {
        let _permit = permit;
        local::resolve(&allow, &SourceFile::named("", location), &path).map(drop)
    };
    blocking(probe).await?
}
