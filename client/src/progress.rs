//! Defines when a request to a peer or a source counts as making progress: while its bytes arrive, unless it is far
//! slower than the transfer's other requests. On a slow link all requests are slow, and retrying one would only discard
//! what has arrived.

use std::time::Duration;

/// The time over which rates are compared.
pub(crate) const WINDOW: Duration = Duration::from_secs(3);
/// A request lags if others are this many times faster. TCP does not share a link this unevenly.
const FAR_SLOWER: f64 = 16.0;

/// Whether a request that runs at `rate` should be retried, given that others reach `usual_rate`.
pub(crate) fn lags(rate: f64, usual_rate: f64) -> bool {
    rate * FAR_SLOWER < usual_rate
}
