//! A typed client for the HTTP API of masters and nodes, with one method per route.
//!
//! A request is retried at the next endpoint if one cannot be reached, does not respond in time, or cannot serve it now.
//! Every request is safe to retry, provided that one which creates a job carries its id.
//! An overdue read is also hedged: it is sent again while the original stays open, and the first response counts.

#![warn(unreachable_pub)]

mod client;
mod credentials;
mod error;
pub mod http;
mod names;
mod routes;

pub use client::Client;
pub use credentials::Credentials;
pub use error::{Error, Result, describe_faults, describe_problem};
pub use routes::{JobFilter, ModelFilter, UNFINISHED};
