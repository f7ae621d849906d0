//! Delays a request for a version that one of the node's pins has yet to stage.

use super::{
    Hub, OPTIONAL_WAIT,
    pull::{MAX_PULL_TIME, Pull},
    reply::Reply,
};
use crate::{executor::Outcome, policy::Caller};
use mooncake_proto::{
    catalog::{MAIN, SHA1_ID_DIGITS, is_commit},
    ids::ModelRef,
    names::{NodeCatalog, abbreviates, hub_commit, short_ref, target},
};
use std::{sync::Arc, time::Duration};
use tokio::time::{Instant, timeout};

/// How long a request waits while no transfer runs for it, as when the pin's jobs keep failing.
const IDLE_WAIT: Duration = Duration::from_secs(60);
/// How often a waiting request marks the version as awaited again, which keeps the transfer's rank up.
const RENEW_INTERVAL: Duration = Duration::from_secs(1);

/// A version of a pin that a request may refer to.
struct Candidate {
    pin: String,
    model: ModelRef,
    /// Whether the version is a pending update, so that its branch or tag refers to it only after the pin switches.
    is_pending: bool,
    is_staged: bool,
    is_running: bool,
}

impl Hub {
    /// Waits until `is_done` returns true, or until no pin can deliver the revision (or `file`, if given) any more.
    /// Returns whether there was anything to wait for.
    pub(super) async fn await_pin(
        self: &Arc<Self>,
        caller: &Caller,
        repo: &str,
        revision: &str,
        file: Option<&str>,
        is_done: impl Fn() -> bool,
    ) -> Result<bool, Reply> {
        // A new node does not know its pins yet.
        let mut policy = self.leader.policy.subscribe();
        if self.leader.policy.current().is_none() {
            let _ = timeout(OPTIONAL_WAIT, policy.changed()).await;
        }
        let mut catalog = self.publisher.catalog();
        let is_coming =
            |version: &Candidate| !version.is_staged && (version.is_running || !version.is_pending);
        let mut without_file = Vec::new();
        if let Some(path) = file {
            for Candidate { model, .. } in self.candidates(caller, repo, revision) {
                let question = Pull::for_pinned_file(caller, repo, revision, &model, path);
                if !self.can_bring(&model, path, question).await {
                    without_file.push(model);
                }
            }
        }
        let candidates = || {
            let mut all = self.candidates(caller, repo, revision);
            all.retain(|version| !without_file.contains(&version.model));
            all
        };
        if !candidates().iter().any(is_coming) {
            return Ok(is_done());
        }
        let (start, mut last_active) = (Instant::now(), Instant::now());
        while !is_done() {
            let mut awaited = candidates();
            awaited.retain(|version| !version.is_staged || version.is_pending);
            let Some(Candidate { pin, model, .. }) = awaited.first() else {
                break;
            };
            if awaited.iter().any(|version| version.is_running) {
                last_active = Instant::now();
            }
            if last_active.elapsed() > IDLE_WAIT || start.elapsed() > MAX_PULL_TIME {
                return Err(Reply::unavailable(format!(
                    "this node is still waiting for {model}. See `mooncakectl pin get {pin}`, and try again"
                )));
            }
            self.leader.awaited.renew_name(pin, caller, &self.leader.policy);
            let _ = timeout(RENEW_INTERVAL, catalog.changed()).await;
        }
        Ok(true)
    }

    /// Whether staging the version would bring the file. Until its transfer begins, only the leader has its manifest, and
    /// without a leader no transfer begins.
    async fn can_bring(self: &Arc<Self>, model: &ModelRef, path: &str, question: Pull) -> bool {
        if let Some(copy) = self.store.find(model) {
            return copy.manifest().files.iter().any(|file| file.path == path);
        }
        match timeout(OPTIONAL_WAIT, self.pull(question, || false)).await {
            Ok(Ok(Some(tree))) => tree.is_partial || tree.file(path).is_some(),
            _ => self.leader.pulls.is_connected(),
        }
    }

    fn candidates(&self, caller: &Caller, repo: &str, revision: &str) -> Vec<Candidate> {
        let (policy, catalog) = (
            self.leader.policy.current(),
            self.publisher.catalog().borrow().clone(),
        );
        let mut found = Vec::new();
        let pins = policy.iter().flat_map(|policy| &policy.pins);
        for pin in pins.filter(|pin| !pin.manifest_digest.is_empty()) {
            for (model, is_pending) in [(&pin.model, false), (&pin.pending, true)] {
                let model = model.clone().map(ModelRef::from);
                let model = model.filter(|model| {
                    caller.sees(&model.model_id) && may_mean(&catalog, repo, revision, model)
                });
                found.extend(model.map(|model| Candidate {
                    pin: pin.name.clone(),
                    is_pending,
                    is_staged: catalog.versions.iter().any(|version| version.model == model),
                    is_running: self.reports.outcome(&model) == Some(Outcome::Running),
                    model,
                }));
            }
        }
        found
    }
}

/// Whether the revision can resolve to `model` once that is staged. Returns true if unsure, because that only costs
/// time.
fn may_mean(catalog: &NodeCatalog, repo: &str, revision: &str, model: &ModelRef) -> bool {
    let repository = catalog.repositories.iter().find(|known| known.is_called(repo));
    if !repository.map_or(model.model_id.eq_ignore_ascii_case(repo), |known| {
        known.is_called(&model.model_id)
    }) {
        return false;
    }
    if is_commit(revision) {
        // A version without a hub commit gets a 40-digit id that is derived from its seal, so any revision of that
        // length may turn out to name it.
        let may_be_derived = hub_commit(model).is_none() && revision.len() == SHA1_ID_DIGITS;
        return may_be_derived || model.revision.starts_with(revision);
    }
    let (name, record) = (
        short_ref(revision),
        repository.and_then(|known| known.revision(&target(model))),
    );
    name == MAIN
        || revision == model.revision
        || abbreviates(revision, &model.revision)
        || record.is_none_or(|record| record.names.is_empty() || record.names.contains_key(name))
}
