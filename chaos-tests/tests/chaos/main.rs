//! Chaos: what the testbed itself promises, and that each nemesis bites. Needs root (see [`mooncake_testbed::testbed`]).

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

/// Long enough for anything here on a busy 2-core machine; a hang fails, it does not wait for ever.
const LONG: Duration = Duration::from_secs(60);
