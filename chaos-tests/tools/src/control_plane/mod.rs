//! What the masters can do apart from moving bytes: jobs created and read beside etcd's puts and ranges ([`rates`]), and
//! a thousand nodes that do nothing, take part in one job, or keep and update pins ([`fleet`]). [`scale`] times what
//! users call, at ten times the usual size.
//!
//! Not measured: machines. Masters, etcd, HAProxy, callers and simulated nodes share this one's cores, so that absolute
//! rates are those of a fraction of a machine each; what is compared ran under the same burden.

pub mod attach;
pub mod fleet;
pub mod node;
mod pins;
pub mod rates;
mod report;
pub mod scale;

pub use report::Report;
