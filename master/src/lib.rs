//! The master: Raft, HTTP API, node sessions, reconciler.

mod audit;
pub(crate) mod backup;
mod caller;
pub(crate) mod clock;
mod compat;
pub mod config;
pub mod consensus;
pub mod context;
pub mod http;
mod intake;
mod leader;
mod manifests;
pub mod metrics;
pub mod offline;
mod placement;
pub mod plan;
mod problem;
pub mod program;
mod proposals;
pub(crate) mod reconciler;
mod request;
pub mod server;
mod serving;
pub mod session;
mod threads;
mod waiters;
mod work;
