//! Turns a list of files into a manifest, the same way in `mooncakectl` and on a node that lists a source.
//!
//! For a remote source, pass each path to [`Filter::accept`], and serve the reads of [`Declarations`] around
//! [`Filter::select`]. End with [`Filter::check`]. For a local path, [`walk`] does all of that.
//! [`manifest`] builds the result.
//!
//! [`awaited`] says which models engines wait for. [`lease`] keeps a published model on its node. [`signature`] verifies who made it.

pub mod awaited;
mod filter;
mod layout;
pub mod lease;
mod local;
pub mod signature;
mod spec;
pub mod uses;

pub use filter::Filter;
pub use layout::{
    complete::{broken_file, check_model, is_broken, is_incomplete, is_weights, lacks_shards},
    declarations::{Declarations, Read},
    names::weight_set,
    pull::{
        is_only_configuration, is_small, may_be_weights, missing_part, onnx_with_external_data, pull_set,
    },
    select::Weights,
    summary::summarize,
    update::lost_in_update,
};
pub use local::{LocalFile, Tree, times_show_changes, walk};
pub use spec::{
    Entry, derive_revision, files_lock, fingerprint, guess_format, hub_revision, manifest, subset_revision,
};

use mooncake_proto::{
    api::{Warning, WarningCode},
    manifest::MAX_FILES,
    text::cut,
};
use std::path::PathBuf;

/// Why no list of files could be made.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs)]
pub enum Error {
    #[error("{} {pattern:?}: {reason}", if .pattern.starts_with("--weights ") { "cannot apply" } else { "invalid pattern" })]
    Pattern { pattern: String, reason: String },
    #[error("the source holds no file. Check its path")]
    Empty,
    #[error("the include and exclude patterns select no file. Patterns match whole paths, such as {0}")]
    NothingSelected(String),
    #[error("the source has more than {MAX_FILES} files. Select fewer with include or exclude patterns")]
    TooManyFiles,
    #[error("cannot read {}: {cause}", .path.display())]
    Io { path: PathBuf, cause: std::io::Error },
    #[error("the name of {0:?} is not UTF-8. Rename or exclude it")]
    NotUtf8(PathBuf),
    #[error("{} resolves to a path that --allow-source does not cover", .0.display())]
    NotAllowed(PathBuf),
}

/// The first few of any number of names, for a message of bounded length.
#[derive(Clone, Debug, Default)]
struct Sample {
    names: Vec<String>,
    count: usize,
}

impl Sample {
    const SIZE: usize = 5;

    fn add(&mut self, name: &str) {
        self.count += 1;
        if self.names.len() < Self::SIZE {
            self.names.push(format!("{:?}", cut(name)));
        }
    }

    fn list(&self) -> String {
        match self.count - self.names.len() {
            0 => self.names.join(", "),
            more => format!("{} and {more} more", self.names.join(", ")),
        }
    }

    /// A warning that lists the names, or `None` if no name was added.
    fn warning(&self, code: WarningCode, problem: &str, remedy: &str) -> Option<Warning> {
        (self.count > 0).then(|| Warning::new(code, format!("{problem}: {}. {remedy}", self.list())))
    }
}
