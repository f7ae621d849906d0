//! The models that one node has published, and the names that refer to them.
//!
//! A node writes a [`crate::names::NodeCatalog`] to [`FILE`], and serves it at `/api/v1/catalog`.

use crate::ids::ModelRef;
use serde::{Deserialize, Serialize};
use std::path::PathBuf;

/// The catalog's path relative to the store root.
pub const FILE: &str = ".mooncake/catalog.json";
/// The revision that stands for a model's default version.
pub const MAIN: &str = "main";

/// One published model version.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Version {
    /// The version's model id, revision, format and provider.
    pub model: ModelRef,
    /// The version's directory, relative to the store root.
    pub path: PathBuf,
    /// False while the copy waits for repair.
    pub intact: bool,
    /// The revision if that is a commit id, and otherwise the first 40 hex digits of the seal's root digest.
    pub commit: String,
    /// The pins whose `current` link points here.
    pub pins: Vec<String>,
    /// The revisions under which pull-through fetched it.
    pub pulled_as: Vec<String>,
}

/// The number of hex digits of an id in git's SHA-1 object format.
pub const SHA1_ID_DIGITS: usize = 40;
/// The number of hex digits of an id in git's SHA-256 object format.
pub const SHA256_ID_DIGITS: usize = 64;

/// Whether `text` has the form of a git commit id.
pub fn is_commit(text: &str) -> bool {
    matches!(text.len(), SHA1_ID_DIGITS | SHA256_ID_DIGITS)
        && text.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'))
}

impl Version {
    /// Whether `main` may refer to this version. Pulling a tag or an old commit must not change what `main` means.
    pub fn can_be_main(&self) -> bool {
        !self.pins.is_empty() || self.pulled_as.is_empty() || self.pulled_as.iter().any(|name| name == MAIN)
    }
}
