//! The names of the test data that `mooncakectl cluster drill` writes. Masters use them to hide that data from
//! operators.

/// The model id of a drill's jobs. The job list shows those jobs only if the request has a filter.
pub const DRILL_MODEL_ID: &str = "mooncake-drill/probe";

/// The teams whose quotas a drill writes ten times a second. Unlike other teams, they need not exist before their quota
/// is set, and the audit log omits those writes.
pub const DRILL_TEAMS: [&str; 8] = [
    "mooncake-drill-0",
    "mooncake-drill-1",
    "mooncake-drill-2",
    "mooncake-drill-3",
    "mooncake-drill-4",
    "mooncake-drill-5",
    "mooncake-drill-6",
    "mooncake-drill-7",
];

/// The prefix of the ids of a drill's jobs.
pub const DRILL_JOB_PREFIX: &str = "drill-";
