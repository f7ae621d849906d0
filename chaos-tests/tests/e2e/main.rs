//! End to end, with real processes: the list of the RFC's "End-to-End Validation" and what must hold.

mod bed;
mod checkouts;
mod cli_workflows;
mod compression;
mod doctor;
mod drains;
mod eviction;
mod failover;
mod failures;
mod fleet;
mod http;
mod hub;
mod idempotency;
mod labels;
mod lifecycle;
mod limits;
mod membership;
mod memory;
mod names;
mod operations;
mod pins;
mod quorum;
mod real_model;
mod resume;
mod reuse;
mod rfc_example;
mod rollouts;
mod scale;
mod scopes;
mod secrets;
mod seeds;
mod sources;
mod store;
mod tls;
mod tokens;
mod unknown_copies;
mod upgrade;
mod waiting;

use std::time::Duration;

/// Long enough for any job of these tests on a busy 2-core machine; a hang fails, it does not wait for ever.
const JOB: Duration = Duration::from_secs(300);
