//! Helpers for the tests of every crate, and tests of the repository itself.

#[cfg(test)]
mod checkouts;
pub mod data;
#[cfg(test)]
mod layers;
mod ports;

pub use ports::reserve_port;
