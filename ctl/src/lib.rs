//! `mooncakectl`: the operator's command line.
//!
//! - Standard output has only the result, in the requested format. Progress, notes and errors go to standard error.
//! - The exit code distinguishes success, a failed job, a refused request and an unreachable cluster
//!   (`Failure::exit_code`).
//! - A create request always has a job id, so a retry at another master cannot create a second job.
//!
//! After exit code 3, a job may still have been created and be running. Look it up by its id.

#![warn(unreachable_pub)]

mod api;
mod atomic_file;
mod certs;
mod checkpoint;
mod cli;
mod cluster;
mod commands;
mod credentials;
mod dev;
mod digest_cache;
mod distribute;
mod doctor;
mod drill;
mod error;
mod follow;
mod jobs;
mod man;
mod manifest;
mod models;
mod nodes;
mod options;
mod output;
mod pins;
pub mod program;
mod prompt;
mod push;
mod safetensors;
mod signature;
mod teams;
mod tokens;
mod wait;
mod watch;
