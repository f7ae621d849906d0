//! Every feature end to end, with real processes. Some tests need root, third-party servers or downloads.

mod bed;
mod cli_workflows;
mod compression;
mod doctor;
mod drains;
mod eviction;
mod failures;
mod fleet;
mod http;
mod hub;
mod integrity;
mod labels;
mod lifecycle;
mod limits;
mod lost_masters;
mod membership;
mod memory;
mod names;
mod operations;
mod pins;
mod quorum;
mod real_model;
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

use bed::JOB;
