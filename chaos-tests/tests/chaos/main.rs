//! Chaos tests: they check the testbed itself, and the effect of each nemesis (injected fault) on a cluster. They need
//! root (see [`mooncake_testbed::testbed`]).

mod abandoned_writes;
mod balancers;
mod bed;
mod control_plane;
mod drill;
mod names;
mod nemeses;
mod networks;
mod soak;
mod source_outage;

use std::time::Duration;

/// The timeout that turns a hang into a failure. It suffices for any step on a busy 2-core machine.
const LONG: Duration = Duration::from_secs(60);
