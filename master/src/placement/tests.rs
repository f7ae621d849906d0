//! The planner against simulated nodes, in virtual time.

mod cluster;
mod node;
mod pruning;
mod scenarios;
mod troubles;
mod year;

pub(super) use cluster::Fault;
