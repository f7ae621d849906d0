//! `mooncakectl`: the operator's command line.
//!
//! Guaranteed: what is printed to standard output is the answer, in the format asked for, and nothing else
//! (progress, remarks and errors go to standard error); the exit code tells success, a failed job, a refused
//! request and an unreachable cluster apart ([`error::Failure::exit_code`]); a create request always carries a
//! job id, so that repeating it at another master cannot make two jobs.
//!
//! Not guaranteed: that a job of which nothing was heard any more (exit code 3) was not created or did not go
//! on: ask for it by its id.

pub mod api;
pub mod atomic_file;
mod certs;
mod checkpoint;
pub mod cli;
pub mod cluster;
pub mod commands;
mod compat;
mod credentials;
mod dev;
mod digest_cache;
mod distribute;
mod doctor;
mod drill;
pub mod error;
mod follow;
mod jobs;
mod labels;
mod man;
pub mod manifest;
mod models;
mod nodes;
pub mod output;
mod pins;
pub mod program;
mod push;
mod safetensors;
mod signature;
mod teams;
mod tokens;
mod wait;
pub mod watch;

pub use models::find_base;
pub use mooncake_tls::authority;
pub use pins::wanted;

/// How much longer a request may take if a node must first list its source.
pub const LISTING_TIME: std::time::Duration = mooncake_api_client::LISTING_TIME;
