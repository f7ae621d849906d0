//! Helpers for the tests of every crate, and tests of the repository itself.

pub mod benchmark;
#[cfg(test)]
mod checkouts;
pub mod data;
pub mod disk;
#[cfg(test)]
mod layers;
mod ports;
pub mod source;
pub mod staging;
pub mod system;
mod wait;

pub use ports::reserve_port;
pub use wait::{Deadline, eventually};
