//! Keeps a pin's link from moving to a copy that the node's trusted keys refuse, such as one that was staged before the
//! keys were configured.

use crate::{signatures::Verifier, store::LocalCopy};
use futures_util::FutureExt;
use mooncake_proto::pb::session as pb;
use mooncake_runtime::backoff;
use parking_lot::Mutex;
use std::{
    collections::HashMap,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use tokio::{runtime::Handle, sync::Notify, time::sleep};
use tokio_util::task::AbortOnDropHandle;

/// The first delay before a refused copy is checked again, in case the cause, such as a stray file, is gone. The delay
/// doubles, because a check may hash the whole model.
const FIRST_RECHECK: Duration = Duration::from_secs(10);
const MAX_RECHECK: Duration = Duration::from_secs(3600);

pub(super) struct SignedLinks {
    pub(super) verifier: Arc<Verifier>,
    runtime: Handle,
    /// Signaled when a check has passed.
    passed: Arc<Notify>,
    /// The latest check for each pin.
    checks: Mutex<HashMap<String, Check>>,
}

struct Check {
    link: pb::PinLink,
    copy: Weak<LocalCopy>,
    has_passed: Arc<AtomicBool>,
    was_refused: Arc<AtomicBool>,
    _task: AbortOnDropHandle<()>,
}

impl Drop for Check {
    fn drop(&mut self) {
        if let Some(copy) = self.copy.upgrade() {
            copy.change_refused_pins(|pins| pins.remove(&self.link.name));
        }
    }
}

impl SignedLinks {
    pub(super) fn new(verifier: Arc<Verifier>, passed: Arc<Notify>) -> Self {
        Self {
            verifier,
            runtime: Handle::current(),
            passed,
            checks: Mutex::default(),
        }
    }

    /// Whether the copy has passed a check for this link. Starts one if there has been none.
    pub(super) fn allows(&self, link: &pb::PinLink, copy: &Arc<LocalCopy>) -> bool {
        let mut checks = self.checks.lock();
        let is_same = |check: &&Check| check.link == *link && check.copy.as_ptr() == Arc::as_ptr(copy);
        // If a job has accepted the copy since it was refused, the refusal is cleared and this check is out of date.
        let is_current = |check: &&Check| {
            !check.was_refused.load(Ordering::Relaxed) || copy.refused_pins().contains(&link.name)
        };
        if let Some(check) = checks.get(&link.name).filter(is_same).filter(is_current) {
            return check.has_passed.load(Ordering::Relaxed);
        }
        checks.remove(&link.name);
        checks.insert(link.name.clone(), self.start(link, copy));
        false
    }

    /// Drops the checks of all pins except those in `links`.
    pub(super) fn retain(&self, links: &[pb::PinLink]) {
        self.checks.lock().retain(|_, check| links.contains(&check.link));
    }

    fn start(&self, link: &pb::PinLink, copy: &Arc<LocalCopy>) -> Check {
        let (has_passed, was_refused) = <(Arc<AtomicBool>, Arc<AtomicBool>)>::default();
        let refused = was_refused.clone();
        let (verifier, passed, result) = (self.verifier.clone(), self.passed.clone(), has_passed.clone());
        let (pin, origin, weak) = (link.name.clone(), link.origin.clone(), Arc::downgrade(copy));
        let task = self.runtime.spawn(
            async move {
                let mut failures = 0;
                while let Some(copy) = weak.upgrade() {
                    let Err(failure) = verifier.accepts(&copy, &origin).await else {
                        refused.store(false, Ordering::Relaxed);
                        result.store(true, Ordering::Relaxed);
                        return passed.notify_one();
                    };
                    tracing::warn!(pin, model = %copy.model(), %failure, "not linking the pin's version");
                    // Report a permanent refusal. The leader then starts a job, whose failure informs the pin's owner.
                    copy.change_refused_pins(|pins| !failure.retryable && pins.insert(pin.clone()));
                    refused.store(!failure.retryable, Ordering::Relaxed);
                    drop(copy);
                    failures += 1;
                    sleep(backoff::delay(failures, FIRST_RECHECK, MAX_RECHECK)).await;
                }
            }
            .boxed(),
        );
        Check {
            link: link.clone(),
            copy: Arc::downgrade(copy),
            has_passed,
            was_refused,
            _task: AbortOnDropHandle::new(task),
        }
    }
}
