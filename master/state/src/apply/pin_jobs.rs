//! Starts and amends the jobs that stage a pin's versions.

use super::{Apply, stale};
use crate::{CreateJob, JobOptions, PinJob, PinVersion, Provenance, Purpose, Reply};
use imbl::OrdMap;
use mooncake_proto::{
    api::PlacementState,
    ids::{JobId, NodeId},
    manifest::PRIORITY_RANGE,
};
use std::collections::BTreeSet;

impl Apply<'_> {
    pub(super) fn start_pin_job(
        &mut self,
        name: &str,
        generation: u64,
        create: &CreateJob,
        priority: i8,
        options: &JobOptions,
    ) -> Result<(), Reply> {
        let record = self.state.pin_at(name, generation)?;
        let version = record
            .pin
            .version(&create.model)
            .ok_or(Reply::ModelNotFound)?
            .clone();
        // Unlike a caller's job, this one does not protect the model's last copy permanently.
        let provenance = match self.state.model_version(&create.model) {
            Some(known) if known.manifest == version.content.manifest => {
                self.state.provenance(&create.model).cloned()
            }
            _ => Some(Provenance::Pinned),
        };
        self.author = record
            .versions
            .get(&create.model)
            .and_then(|version| version.author.clone());
        self.team = record.team.clone();
        match self.create_job(Purpose::Requested, Some(name), create, priority, options) {
            Reply::Job { created: true } => {
                self.set_provenance(&create.model, provenance);
                self.record_pin_job(name, generation, version, create);
                Ok(())
            }
            Reply::Job { created: false } => Ok(()),
            refusal => Err(refusal),
        }
    }

    fn record_pin_job(&mut self, name: &str, generation: u64, version: PinVersion, create: &CreateJob) {
        let state = &*self.state;
        let registered = version
            .jobs
            .into_iter()
            .filter(|(node, _)| state.node(node).is_some());
        let mut jobs: OrdMap<_, PinJob> = registered.collect();
        for (view, node) in (0..).zip(&create.targets) {
            let failed = jobs.get(node).filter(|last| {
                let view = state
                    .job(&last.id)
                    .and_then(|job| job.views.get(last.view as usize));
                last.generation == generation && view.is_some_and(|view| view.state != PlacementState::Staged)
            });
            let counts = |last: &PinJob| !(state.has_rollouts() && state.was_interrupted(&last.id, node));
            let failures = failed.map_or(0, |last| last.failures.saturating_add(counts(last).into()));
            jobs.insert(
                node.clone(),
                PinJob {
                    id: create.job.clone(),
                    view,
                    failures,
                    generation,
                },
            );
        }
        if let Some(version) = self.pin_record(name).pin.version_mut(&create.model) {
            version.jobs = jobs;
        }
    }

    pub(super) fn amend_pin_job(
        &mut self,
        name: &str,
        generation: u64,
        id: &JobId,
        priority: i8,
        released: &BTreeSet<NodeId>,
    ) -> Result<(), Reply> {
        let pin = &self.state.pin_at(name, generation)?.pin;
        let is_own = |version: &PinVersion| version.jobs.values().any(|job| job.id == *id);
        let job = self
            .state
            .job(id)
            .filter(|job| job.is_live() && pin.version(&job.model).is_some_and(is_own));
        let job = job.filter(|_| PRIORITY_RANGE.contains(&priority));
        let job = job.ok_or_else(|| stale("the pin has no such live job"))?.clone();
        let open = job
            .targets
            .iter()
            .zip(&job.views)
            .filter(|(_, view)| !view.is_finished());
        let (gone, staying): (Vec<_>, Vec<_>) = open
            .map(|(node, _)| node)
            .partition(|node| released.contains(*node));
        if staying.is_empty() {
            self.cancel_job(id, &[]);
        } else {
            for node in &gone {
                self.fail_view(id, node, &format!("pin {name} no longer needs this copy"), None);
                self.release_placement(&job.model, node);
                self.mark(&job.model);
            }
            if job.priority != priority {
                self.job_mut(id).priority = priority;
                self.touch(id);
            }
        }
        // These nodes have not failed, and get their next job without a delay.
        for version in self.pin_record(name).pin.versions_mut() {
            for node in &gone {
                if version.job_on(node).is_some_and(|job| job.id == *id) {
                    version.jobs.remove(*node);
                }
            }
        }
        Ok(())
    }
}
