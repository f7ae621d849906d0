//! The names under which `mooncakectl cluster drill` writes. Masters keep its test data out of an operator's way.

/// The model of a drill's jobs. The list of jobs shows them only if it is filtered.
pub const DRILL_MODEL_ID: &str = "mooncake-drill/probe";

/// The teams whose quotas a drill writes ten times a second. They need no token, and the audit log omits those writes.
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

/// The start of the ids of a drill's jobs.
pub const DRILL_JOB_PREFIX: &str = "drill-";
