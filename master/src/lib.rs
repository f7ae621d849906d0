//! The master: Raft, HTTP API, node sessions, reconciler.

mod audit;
pub(crate) mod backup;
mod caller;
pub(crate) mod clock;
mod cluster_report;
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
mod pin_metrics;
mod pin_watch;
mod placement;
pub mod plan;
mod problem;
pub mod program;
mod proposals;
pub(crate) mod reconciler;
mod reloads;
mod request;
#[doc(hidden)]
pub mod resources;
pub mod server;
mod serving;
pub mod session;
mod threads;
mod waiters;
mod work;
