//! Benchmarks of the masters, without model data. [`rates`] compares job creation and reads with etcd's puts and
//! ranges. [`fleet`] simulates a thousand nodes that are idle, take part in one job, or follow pins. [`scale`] times
//! user-facing operations at ten times the usual size.
//!
//! The masters, etcd, HAProxy, callers and simulated nodes share this machine's cores, so each absolute rate is that of
//! a fraction of a machine. Compared systems run under the same load.

pub mod attach;
pub mod fleet;
mod pins;
pub mod rates;
mod report;
pub mod scale;

pub use report::Report;
