//! The rules for job status, placement state and retries, one pure function each.

use crate::types::{Fence, ModelVersion};
use mooncake_proto::{
    api::{JobStatus, PlacementState},
    digest::{Algorithm, Digest},
    manifest::Seal,
};

/// The inputs that determine a job's status.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JobFacts<'a> {
    /// The current status.
    pub status: JobStatus,
    /// The model is available in the cluster, or was at some point during this job.
    pub seeded: bool,
    /// A download runs on a node other than the job's seed, and the job shares it.
    pub follows: bool,
    /// The seed's state for this job.
    pub seed: PlacementState,
    /// The states of the targets' placements.
    pub requested: &'a [PlacementState],
}

/// Derives a job's status from its placements. The status never goes back, and a terminal one never changes.
///
/// - Until the model is available, the seed's failure fails the job, unless the job shares another job's download. After
///   that, a seed that is not a target no longer matters.
/// - The job ends when every target's placement has ended: `completed` if all are staged, otherwise `failed`. So one
///   failed target does not keep the others from being staged.
pub fn job_status(facts: &JobFacts<'_>) -> JobStatus {
    use PlacementState as P;
    if facts.status.is_terminal() {
        return facts.status;
    }
    let ended = facts.requested.iter().all(|p| matches!(p, P::Staged | P::Failed));
    let next = if ended && facts.requested.iter().all(|p| *p == P::Staged) {
        JobStatus::Completed
    } else if ended {
        JobStatus::Failed
    } else if facts.seeded {
        JobStatus::Replicating
    } else if facts.seed == P::Failed && !facts.follows {
        JobStatus::Failed
    } else if facts.follows || facts.seed == P::Acquiring || facts.requested.contains(&P::Acquiring) {
        JobStatus::Seeding
    } else {
        JobStatus::Planned
    };
    next.max(facts.status)
}

/// The seed's task assignment. The blobs that it names are sent separately.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DownloadPayload {
    /// The digest of the manifest blob.
    pub manifest: Digest,
    /// The digest of the blob that lists each file's source.
    pub sources: Digest,
    /// The block size of the digest list.
    pub block_size_bytes: u32,
    /// The algorithm of the digest list.
    pub algorithm: Algorithm,
    /// The seal, if the model version already has one. The download must reproduce it, or fail with `source_changed`.
    pub expected_seal: Option<Seal>,
    /// The assignment's fencing token.
    pub fence: Fence,
}

/// Builds the download payload from the model version's manifest and block format, and the sources of the attempt's
/// job.
pub fn download_payload(version: &ModelVersion, sources: Digest, fence: Fence) -> DownloadPayload {
    DownloadPayload {
        manifest: version.manifest,
        sources,
        block_size_bytes: version.block_size_bytes,
        algorithm: version.algorithm,
        expected_seal: version.seal,
        fence,
    }
}

/// The delay before the first retry on the same node.
const RETRY_FIRST_MS: u64 = 1_000;
/// The longest delay between retries.
const RETRY_MAX_MS: u64 = 30_000;

/// The delay before the next attempt, after this many consecutive `failures`.
pub fn retry_delay_ms(failures: u32) -> u64 {
    let doublings = failures.saturating_sub(1).min(16);
    (RETRY_FIRST_MS << doublings).min(RETRY_MAX_MS)
}

/// The statuses from `from` (exclusive) to `to` (inclusive) along the state diagram. A job that is accepted and ends in
/// one step still passes through the phase in which it ended.
pub fn job_path(from: JobStatus, to: JobStatus, seeded: bool) -> Vec<JobStatus> {
    use JobStatus as S;
    let mut path = Vec::new();
    if from == S::Planned && to == S::Failed {
        path.push(if seeded { S::Replicating } else { S::Seeding });
    }
    if to == S::Completed && from < S::Replicating {
        path.push(S::Replicating);
    }
    if to != from {
        path.push(to);
    }
    path
}

#[cfg(test)]
mod tests {
    #![allow(clippy::type_complexity, reason = "rows of tables")]

    use super::*;
    use crate::tests::{World, job_id, model, node};
    use JobStatus as J;
    use PlacementState as P;

    /// Each row is (status, seeded, follows, seed, requested, expected status).
    #[test]
    fn job_status_follows_from_placements() {
        let table: &[(J, bool, bool, P, &[P], J)] = &[
            // Nothing has begun.
            (
                J::Planned,
                false,
                false,
                P::Planned,
                &[P::Planned, P::Planned],
                J::Planned,
            ),
            // The seed downloads, and targets may replicate concurrently.
            (
                J::Planned,
                false,
                false,
                P::Acquiring,
                &[P::Acquiring, P::Planned],
                J::Seeding,
            ),
            (
                J::Seeding,
                false,
                false,
                P::Acquiring,
                &[P::Acquiring, P::Acquiring],
                J::Seeding,
            ),
            // The seed is not a target.
            (J::Planned, false, false, P::Acquiring, &[P::Planned], J::Seeding),
            // Another job's seed downloads.
            (J::Planned, false, true, P::Planned, &[P::Planned], J::Seeding),
            // The status does not go back between two attempts.
            (J::Seeding, false, false, P::Planned, &[P::Planned], J::Seeding),
            // The model is sealed.
            (
                J::Seeding,
                true,
                false,
                P::Acquiring,
                &[P::Acquiring, P::Acquiring],
                J::Replicating,
            ),
            // The cluster already has the model, so the job goes straight to replication.
            (J::Planned, true, false, P::Planned, &[P::Planned], J::Replicating),
            (
                J::Planned,
                true,
                false,
                P::Staged,
                &[P::Staged, P::Planned],
                J::Replicating,
            ),
            // The targets are staged one by one.
            (
                J::Replicating,
                true,
                false,
                P::Staged,
                &[P::Staged, P::Acquiring],
                J::Replicating,
            ),
            (
                J::Replicating,
                true,
                false,
                P::Staged,
                &[P::Staged, P::Staged],
                J::Completed,
            ),
            (
                J::Planned,
                true,
                false,
                P::Staged,
                &[P::Staged, P::Staged],
                J::Completed,
            ),
            // A target failed: the others continue, and then the job fails.
            (
                J::Replicating,
                true,
                false,
                P::Staged,
                &[P::Staged, P::Failed, P::Acquiring],
                J::Replicating,
            ),
            (
                J::Replicating,
                true,
                false,
                P::Staged,
                &[P::Staged, P::Failed, P::Staged],
                J::Failed,
            ),
            (
                J::Seeding,
                false,
                false,
                P::Acquiring,
                &[P::Acquiring, P::Failed],
                J::Seeding,
            ),
            // All targets failed before the seal, so no node needs the download.
            (J::Seeding, false, false, P::Acquiring, &[P::Failed], J::Failed),
            // The seed failed.
            (
                J::Seeding,
                false,
                false,
                P::Failed,
                &[P::Failed, P::Acquiring],
                J::Failed,
            ),
            (J::Planned, false, false, P::Failed, &[P::Planned], J::Failed),
            // The seed failed, but the job shares another download, or the model was already available.
            (J::Seeding, false, true, P::Failed, &[P::Acquiring], J::Seeding),
            (
                J::Replicating,
                true,
                false,
                P::Failed,
                &[P::Acquiring],
                J::Replicating,
            ),
            (J::Replicating, true, false, P::Failed, &[P::Staged], J::Completed),
            // A job that is replicating never returns to seeding.
            (
                J::Replicating,
                false,
                true,
                P::Planned,
                &[P::Acquiring],
                J::Replicating,
            ),
            // A terminal status never changes.
            (J::Canceled, true, false, P::Staged, &[P::Staged], J::Canceled),
            (J::Failed, true, false, P::Staged, &[P::Staged], J::Failed),
            (J::Completed, true, false, P::Failed, &[P::Failed], J::Completed),
        ];
        for &(status, seeded, follows, seed, requested, want) in table {
            let facts = JobFacts {
                status,
                seeded,
                follows,
                seed,
                requested,
            };
            assert_eq!(job_status(&facts), want, "{facts:?}");
        }
    }

    #[test]
    fn download_payload_has_the_manifest_sources_and_any_existing_seal() {
        let mut world = World::new(2);
        world.create(0, 0, 0, &[0, 1]);
        let state = &world.state;
        let (version, job) = (
            state.model_version(&model(0)).unwrap(),
            state.job(&job_id(0)).unwrap(),
        );
        let fence = Fence {
            recovery_epoch: 3,
            attempt: 7,
        };
        let payload = download_payload(version, job.sources, fence);
        let manifest = state.manifest(&payload.manifest).unwrap();
        let sources = state.sources(&payload.sources).unwrap();
        assert_eq!(manifest.model, model(0));
        assert_eq!(sources.0.len(), manifest.files.len(), "one source per file");
        assert_eq!(payload.fence, fence);
        assert_eq!(
            (payload.block_size_bytes, payload.algorithm),
            (version.block_size_bytes, version.algorithm)
        );
        assert_eq!(payload.expected_seal, None, "a first download proves the content");
        world.acquire(0, 0, 0);
        world.seal(0, 0, 0);
        let version = world.state.model_version(&model(0)).unwrap();
        let job = world.state.job(&job_id(0)).unwrap();
        let again = download_payload(version, job.sources, fence);
        assert_eq!(again.expected_seal, version.seal, "a later one must reproduce it");
        assert_eq!(job.seed, node(0));
    }

    #[test]
    fn job_status_change_passes_through_the_intermediate_statuses_of_the_state_diagram() {
        assert_eq!(job_path(J::Planned, J::Planned, false), []);
        assert_eq!(job_path(J::Planned, J::Seeding, false), [J::Seeding]);
        assert_eq!(
            job_path(J::Planned, J::Completed, true),
            [J::Replicating, J::Completed]
        );
        assert_eq!(
            job_path(J::Seeding, J::Completed, true),
            [J::Replicating, J::Completed]
        );
        assert_eq!(job_path(J::Planned, J::Failed, false), [J::Seeding, J::Failed]);
        assert_eq!(job_path(J::Planned, J::Failed, true), [J::Replicating, J::Failed]);
        assert_eq!(job_path(J::Planned, J::Canceled, false), [J::Canceled]);
        assert_eq!(job_path(J::Replicating, J::Failed, true), [J::Failed]);
    }

    #[test]
    fn retry_delay_doubles_up_to_30_seconds() {
        let delays: Vec<_> = [1, 2, 3, 5, 6, 100, u32::MAX].map(retry_delay_ms).into();
        assert_eq!(delays, [1000, 2000, 4000, 16000, 30000, 30000, 30000]);
    }
}
