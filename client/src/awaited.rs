//! Collects the names that engines on this node wait for, so that the leader ranks those models first.

use crate::policy::{Caller, Policy};
use mooncake_model_files::awaited::{self, Key, MAX_KEYS, Waiter};
use mooncake_proto::names::Reading;
use mooncake_runtime::task::spawn_blocking;
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    sync::Arc,
    time::{Duration, Instant},
};
use tokio::sync::watch;

/// The maximum number of interpretations of one name that are reported. Only a name with many separators has more.
const MAX_READINGS: usize = 16;
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long a caller counts as waiting after its last request.
const LIFETIME: Duration = Duration::from_secs(3);

#[derive(Clone, Default)]
pub(crate) struct Awaited {
    /// The waiters that callers of the HTTP port have registered, each with the time of its latest renewal. No other
    /// lock is taken while this one is held.
    callers: Arc<Mutex<BTreeMap<Waiter, Instant>>>,
    /// The list of all waiters, which the session sends to the leader.
    pub(crate) all: watch::Sender<Vec<Waiter>>,
}

impl Awaited {
    fn renew(&self, waiter: Waiter) {
        let mut callers = self.callers.lock();
        // Scoped tokens get a lower limit, so that they cannot crowd out the other callers.
        let limit = if waiter.is_scoped {
            MAX_KEYS / 4
        } else {
            MAX_KEYS / 2
        };
        if callers.len() < limit || callers.contains_key(&waiter) {
            callers.insert(waiter, Instant::now());
        }
    }

    /// Marks as awaited each pin or model that `name` can refer to and that the caller may see.
    pub(crate) fn renew_name(&self, name: &str, caller: &Caller, policy: &Policy) {
        let policy = policy.current();
        let pin = policy
            .iter()
            .flat_map(|policy| &policy.pins)
            .find(|pin| pin.name == name);
        let pin = pin
            .and_then(|pin| pin.model.as_ref())
            .filter(|model| caller.sees(&model.model_id));
        let readings = Reading::all(name);
        let models = readings.iter().filter(|reading| caller.sees(reading.id));
        for key in pin
            .map(|_| Key::of_pin(name))
            .into_iter()
            .chain(models.take(MAX_READINGS).map(Key::of_reading))
        {
            self.renew(Waiter::new(key, caller.scope.is_some()));
        }
    }

    /// Periodically collects the waiters from the store and the HTTP port, and publishes them in `all`. Never returns.
    pub(crate) async fn run(self, root: PathBuf) {
        loop {
            let root = root.clone();
            let local = spawn_blocking(move || awaited::announced(&root).unwrap_or_default()).await;
            let mut all = BTreeSet::from_iter(local.into_iter().flatten().map(|key| Waiter::new(key, false)));
            {
                let mut callers = self.callers.lock();
                callers.retain(|_, renewed| renewed.elapsed() < LIFETIME);
                all.extend(callers.keys());
            }
            self.all
                .send_if_modified(|sent| std::mem::replace(sent, Vec::from_iter(all)) != *sent);
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}
