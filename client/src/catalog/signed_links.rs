//! Keeps a pin's link from moving to a copy that the node's trusted keys refuse, such as one from before it had them.

use crate::{executor::Verifier, store::Artifact};
use mooncake_proto::pb::session as pb;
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

/// A refusal can pass: a disk error, or a stray file in the model's directory.
const RECHECK_INTERVAL: Duration = Duration::from_secs(60);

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
    copy: Weak<Artifact>,
    has_passed: Arc<AtomicBool>,
    _task: AbortOnDropHandle<()>,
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
    pub(super) fn allows(&self, link: &pb::PinLink, copy: &Arc<Artifact>) -> bool {
        let mut checks = self.checks.lock();
        let is_same = |check: &&Check| check.link == *link && check.copy.as_ptr() == Arc::as_ptr(copy);
        if let Some(check) = checks.get(&link.name).filter(is_same) {
            return check.has_passed.load(Ordering::Relaxed);
        }
        checks.insert(link.name.clone(), self.start(link, copy));
        false
    }

    /// Forgets the other pins.
    pub(super) fn retain(&self, links: &[pb::PinLink]) {
        self.checks.lock().retain(|_, check| links.contains(&check.link));
    }

    fn start(&self, link: &pb::PinLink, copy: &Arc<Artifact>) -> Check {
        let has_passed = Arc::<AtomicBool>::default();
        let (verifier, passed, result) = (self.verifier.clone(), self.passed.clone(), has_passed.clone());
        let (pin, origin, weak) = (link.name.clone(), link.origin.clone(), Arc::downgrade(copy));
        let task = self.runtime.spawn(async move {
            while let Some(copy) = weak.upgrade() {
                let Err(failure) = verifier.accepts(&copy, &origin).await else {
                    result.store(true, Ordering::Relaxed);
                    return passed.notify_one();
                };
                tracing::warn!(pin, model = %copy.model(), %failure, "not linking the pin's version");
                drop(copy);
                sleep(RECHECK_INTERVAL).await;
            }
        });
        Check {
            link: link.clone(),
            copy: Arc::downgrade(copy),
            has_passed,
            _task: AbortOnDropHandle::new(task),
        }
    }
}
