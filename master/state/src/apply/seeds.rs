//! Moves a job to a spare seed when its seed goes down or cannot download.

use super::Apply;
use crate::{Failure, View, history::versions::METADATA_CLUSTER_VERSION};
use mooncake_proto::{
    api::WarningCode,
    failure::Code,
    ids::{JobId, NodeId},
};

/// The most seeds that a job replaces after failures that may be an outage of the source. Each seed first uses up all
/// its attempts.
const MAX_SLOW_REPLACEMENTS: usize = 3;

/// Whether another node might succeed where a seed failed like this, after `replaced` earlier seeds.
fn is_worth_another_seed(code: &str, replaced: usize) -> bool {
    match Code::parse(code) {
        Some(
            Code::SourceNotAllowed
            | Code::SourceForbidden
            | Code::SourceRefused
            | Code::SourceNotFound
            | Code::SourceConfig
            | Code::SourceUntrusted
            | Code::RedirectRefused
            | Code::HttpSetup
            | Code::DiskFull
            | Code::NotEnoughSpace
            | Code::DiskNotWritable
            | Code::FinalFolderExists,
        ) => true,
        Some(Code::SourceUnavailable | Code::NoProgress | Code::DiskError) => {
            replaced < MAX_SLOW_REPLACEMENTS
        }
        _ => false,
    }
}

impl Apply<'_> {
    /// Moves each job whose seed is the node `down` to its first usable spare seed.
    pub(super) fn replace_seed(&mut self, down: &NodeId) {
        let jobs = self.state.live_jobs_on(down).filter(|(_, job)| job.seed == *down);
        for id in Vec::from_iter(jobs.map(|(id, _)| id.clone())) {
            if let Some(seed) = self.spare_seed(&id) {
                let detail = format!("seed {down} went down and was replaced by {seed}");
                self.set_seed(&id, seed, detail);
            }
        }
    }

    /// Tries to replace the job's seed, which has used its last attempt. Returns whether a spare seed takes over.
    pub(super) fn replace_failed_seed(&mut self, id: &JobId, failure: &Failure) -> bool {
        let job = &self.state.data.jobs[id].clone().job;
        let replaced = job
            .warnings
            .iter()
            .filter(|w| w.is(WarningCode::SeedReplaced))
            .count();
        // A refused signature is worth another seed, which may have other trusted keys, or none.
        let is_untrusted = failure.code == Code::SignatureRefused.name()
            && self.state.cluster_version() >= METADATA_CLUSTER_VERSION;
        let worthwhile =
            is_untrusted || (self.state.has_placement() && is_worth_another_seed(&failure.code, replaced));
        // If a target refused the signature, only another target is worth trying as the seed.
        if is_untrusted
            && job.is_target(&job.seed)
            && let Some(options) = &mut self.job_record(id).options
        {
            options.spare_seeds.retain(|spare| job.is_target(spare));
        }
        let Some(seed) = self.spare_seed(id).filter(|_| worthwhile) else {
            return false;
        };
        let failed = job.seed.clone();
        // If the failed seed is a target, it now replicates, with its failure count reset.
        if let Some(at) = job.position(&failed).filter(|at| !job.views[*at].is_finished()) {
            self.job_mut(id).views[at].failures = 0;
        }
        if let Some(options) = &mut self.job_record(id).options {
            options.spare_seeds.retain(|spare| *spare != failed);
        }
        let detail = format!(
            "seed {failed} failed and was replaced by {seed}: {}",
            failure.message
        );
        self.set_seed(id, seed, detail);
        true
    }

    fn spare_seed(&self, id: &JobId) -> Option<NodeId> {
        let (state, job) = (&*self.state, &self.state.data.jobs[id].job);
        let usable = |node: &&NodeId| {
            **node != job.seed && state.is_in_service(node) && (job.is_open(node) || !job.is_target(node))
        };
        state.job_options(id)?.spare_seeds.iter().find(usable).cloned()
    }

    fn set_seed(&mut self, id: &JobId, seed: NodeId, why: String) {
        let now = self.now;
        self.warn(id, WarningCode::SeedReplaced, why);
        self.state
            .index
            .remove_job_nodes(id, &self.state.data.jobs[id].job);
        let job = &self.state.data.jobs[id].job;
        if let Some(outsider) = Some(job.seed.clone()).filter(|seed| !job.is_target(seed)) {
            self.set_cause(id, Some(&outsider), None);
        }
        let job = self.job_mut(id);
        job.views.truncate(job.targets.len());
        if !job.targets.contains(&seed) {
            job.views.push(View::new(now));
        }
        job.seed = seed;
        let model = job.model.clone();
        self.state.index.add_job_nodes(id, &self.state.data.jobs[id].job);
        self.touch(id);
        self.mark(&model);
    }
}
