//! The version that a program reports.

use std::sync::OnceLock;

/// The release number. It omits the commit, so that a new commit does not recompile libraries. [`version`] has both.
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
