//! The main job end to end, with real processes and kills. These tests need neither root nor the network.

#[path = "../e2e/bed.rs"]
mod bed;
mod failover;
mod idempotency;
mod outcomes;
mod resume;
mod reuse;
mod rfc_example;
mod spelling;

use bed::JOB;
