//! `mooncakectl`: the operator's command line.
//!
//! Guaranteed: what is printed to standard output is the answer, in the format asked for, and nothing else
//! (progress, remarks and errors go to standard error); the exit code tells success, a failed job, a refused
//! request and an unreachable cluster apart (`Failure::exit_code`); a create request always carries a
//! job id, so that repeating it at another master cannot make two jobs.
//!
//! Not guaranteed: that a job of which nothing was heard any more (exit code 3) was not created or did not go
//! on: ask for it by its id.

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
mod labels;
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
