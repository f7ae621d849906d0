//! The version that a program reports.

use std::sync::OnceLock;

/// The release and its commit, such as `0.4.0+1a2b3c4`.
#[cfg(not(debug_assertions))]
pub const VERSION: &str = crate::build_version!();
/// The release. Debug builds omit the commit here, so that a commit rebuilds no library: see [`version`].
#[cfg(debug_assertions)]
pub const VERSION: &str = concat!(env!("CARGO_PKG_VERSION"), "+unknown");

static OF_PROGRAM: OnceLock<&str> = OnceLock::new();

/// Call this first in `main`, with [`build_version!`](crate::build_version).
pub fn set_version(version: &'static str) {
    let _ = OF_PROGRAM.set(version);
}

/// What [`set_version`] was given, or else [`VERSION`].
pub fn version() -> &'static str {
    OF_PROGRAM.get().unwrap_or(&VERSION)
}
