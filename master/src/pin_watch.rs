//! Long polls on pins. A pin's progress is derived from all of its nodes, so one task derives it for all polls.

use crate::{
    caller::Access,
    context::MasterContext,
    placement::{pin_rollout, pin_view},
    waiters::Seen,
};
use mooncake_runtime::{
    pacing::Pacing,
    task::{spawn, spawn_blocking},
};
use mooncake_state::State;
use std::{sync::Arc, time::Duration};
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
};

/// The pause between two passes over the watched pins.
const PACING: Pacing = Pacing {
    factor: 9,
    min: Duration::from_millis(50),
    max: Duration::MAX,
};
/// How soon the task notices that no long poll is waiting any more.
const IDLE_CHECK: Duration = Duration::from_secs(5);

fn version(state: &State, name: &str) -> Option<u64> {
    let (pin, access) = (state.pin(name)?, Access::default());
    Some(pin_rollout(state, &access, pin, &pin_view(state, &access, name, pin)).version)
}

fn publish(sender: &watch::Sender<Seen>, new: Seen) {
    sender.send_if_modified(|old| old.0 <= new.0 && std::mem::replace(old, new).1 != new.1);
}

/// Returns once the pin's rollout version differs from `since`, which defaults to its current value.
pub(crate) async fn changed(ctx: &Arc<MasterContext>, name: &str, since: Option<u64>) {
    let state = ctx.consensus.state();
    let now = (state.applied_index, version(&state, name));
    drop(state);
    let mut seen = {
        let mut watchers = ctx.pin_watchers.lock();
        if watchers.is_empty() {
            spawn(run(ctx.clone()));
        }
        let sender = watchers
            .entry(name.to_owned())
            .or_insert_with(|| watch::Sender::new(now));
        publish(sender, now);
        sender.subscribe()
    };
    let since = since.or(now.1);
    let _ = seen
        .wait_for(|(_, version)| version.is_none() || *version != since)
        .await;
}

async fn run(ctx: Arc<MasterContext>) {
    let mut applied = ctx.consensus.applied();
    loop {
        let (started, state) = (Instant::now(), ctx.consensus.state());
        let watchers = {
            let mut watchers = ctx.pin_watchers.lock();
            watchers.retain(|_, sender| !sender.is_closed());
            watchers.clone()
        };
        if watchers.is_empty() {
            return;
        }
        let look = move || {
            for (name, sender) in watchers {
                publish(&sender, (state.applied_index, version(&state, &name)));
            }
        };
        let _ = spawn_blocking(look).await;
        sleep(PACING.pause_after(started.elapsed())).await;
        let _ = timeout(IDLE_CHECK, applied.changed()).await;
    }
}
