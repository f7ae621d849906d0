//! The encodings of the state, one for each cluster version.

use crate::{
    ACCESS_CLUSTER_VERSION, LIFECYCLE_CLUSTER_VERSION, METADATA_CLUSTER_VERSION, PLACEMENT_CLUSTER_VERSION,
    POLICY_CLUSTER_VERSION, PRIORITY_CLUSTER_VERSION, PinVersion, ROLLOUT_CLUSTER_VERSION,
    TEAMS_CLUSTER_VERSION,
    access::Access,
    causes::{CAUSES_CLUSTER_VERSION, Causes},
    metadata::Metadata,
    rollouts::Rollouts,
    state::{Data, State},
    teams::Teams,
};
use mooncake_proto::{
    codec::{self, CodecError},
    digest::Digest,
    ids::{JobId, ModelRef},
};
use std::collections::BTreeMap;

/// Version byte of [`State::encode_snapshot`] below [`PRIORITY_CLUSTER_VERSION`]. Frozen: it is on the masters' disks.
pub const SNAPSHOT_VERSION_1: u8 = 1;
/// From then on: as version 1, and then the priorities that are not 0, by job. Frozen like it.
pub const SNAPSHOT_VERSION_2: u8 = 2;
/// From [`LIFECYCLE_CLUSTER_VERSION`] on: version 2 followed by the lifecycle tables. Frozen.
pub const SNAPSHOT_VERSION_3: u8 = 3;
/// From [`POLICY_CLUSTER_VERSION`] on: version 3 followed by the tokens and pins. Frozen.
pub const SNAPSHOT_VERSION_4: u8 = 4;
/// From [`PLACEMENT_CLUSTER_VERSION`] on: version 4 followed by the placement planner's tables and the names. Frozen.
pub const SNAPSHOT_VERSION_5: u8 = 5;
/// From [`METADATA_CLUSTER_VERSION`] on: version 5 followed by node labels and pin owners. Frozen.
pub const SNAPSHOT_VERSION_6: u8 = 6;
/// From [`ACCESS_CLUSTER_VERSION`] on: version 6 followed by token limits, creators and pin histories. Frozen.
pub const SNAPSHOT_VERSION_7: u8 = 7;
/// From [`CAUSES_CLUSTER_VERSION`] on: version 7 followed by the causes of errors. Frozen.
pub const SNAPSHOT_VERSION_8: u8 = 8;
/// From [`ROLLOUT_CLUSTER_VERSION`] on: version 8 followed by the rollouts and the queued updates, by pin. Frozen.
pub const SNAPSHOT_VERSION_9: u8 = 9;
/// From [`TEAMS_CLUSTER_VERSION`] on: version 9 followed by the teams and the list of pushed models. Frozen.
pub const SNAPSHOT_VERSION_10: u8 = 10;

impl State {
    /// The canonical encoding: two states are equal if and only if these bytes are. Until every master can read the
    /// second version (which the cluster version says) it is the first, byte by byte: masters of before install it, and
    /// compare its digest.
    pub fn encode_snapshot(&self) -> Vec<u8> {
        if self.data.cluster_version < PRIORITY_CLUSTER_VERSION {
            return codec::encode(SNAPSHOT_VERSION_1, &self.data);
        }
        let priorities: BTreeMap<&JobId, i8> = self
            .jobs()
            .filter(|(_, job)| job.priority != 0)
            .map(|(id, job)| (id, job.priority))
            .collect();
        let data = &self.data;
        let version_5 = (
            data,
            &priorities,
            &data.lifecycle,
            &data.policy,
            &data.planning,
            &data.names,
        );
        let version_8 = (version_5, &data.metadata, &data.access, &data.causes);
        let queued = BTreeMap::from_iter(self.pins().filter_map(|(name, pin)| Some((name, pin.queued()?))));
        let version_9 = (version_8, &data.rollouts, queued);
        match data.cluster_version {
            TEAMS_CLUSTER_VERSION.. => {
                let pushed = Vec::from_iter(data.pushed.keys());
                codec::encode(SNAPSHOT_VERSION_10, &(version_9, &data.teams, pushed))
            }
            ROLLOUT_CLUSTER_VERSION => codec::encode(SNAPSHOT_VERSION_9, &version_9),
            CAUSES_CLUSTER_VERSION..ROLLOUT_CLUSTER_VERSION => codec::encode(SNAPSHOT_VERSION_8, &version_8),
            ACCESS_CLUSTER_VERSION => {
                codec::encode(SNAPSHOT_VERSION_7, &((version_5, &data.metadata), &data.access))
            }
            METADATA_CLUSTER_VERSION => codec::encode(SNAPSHOT_VERSION_6, &(version_5, &data.metadata)),
            PLACEMENT_CLUSTER_VERSION => codec::encode(SNAPSHOT_VERSION_5, &version_5),
            POLICY_CLUSTER_VERSION => codec::encode(
                SNAPSHOT_VERSION_4,
                &(data, priorities, &data.lifecycle, &data.policy),
            ),
            LIFECYCLE_CLUSTER_VERSION => {
                codec::encode(SNAPSHOT_VERSION_3, &(data, priorities, &data.lifecycle))
            }
            _ => codec::encode(SNAPSHOT_VERSION_2, &(data, priorities)),
        }
    }

    /// Reads [`State::encode_snapshot`]'s bytes. The caller has checked their integrity (snapshot files carry a
    /// SHA-256); this checks the version and the form.
    pub fn decode_snapshot(bytes: &[u8]) -> Result<Self, CodecError> {
        if bytes.first() == Some(&SNAPSHOT_VERSION_1) {
            return Ok(Self::of(codec::decode(SNAPSHOT_VERSION_1, bytes)?));
        }
        let mut queued = BTreeMap::<String, PinVersion>::new();
        let (mut data, priorities): (Data, BTreeMap<JobId, i8>) = match bytes.first() {
            Some(&SNAPSHOT_VERSION_2) => codec::decode(SNAPSHOT_VERSION_2, bytes)?,
            Some(&SNAPSHOT_VERSION_3) => {
                let (data, priorities, lifecycle) = codec::decode(SNAPSHOT_VERSION_3, bytes)?;
                (Data { lifecycle, ..data }, priorities)
            }
            Some(&SNAPSHOT_VERSION_4) => {
                let (data, priorities, lifecycle, policy) = codec::decode(SNAPSHOT_VERSION_4, bytes)?;
                (
                    Data {
                        lifecycle,
                        policy,
                        ..data
                    },
                    priorities,
                )
            }
            version => {
                let (mut metadata, mut access, mut causes, mut rollouts) =
                    <(Metadata, Access, Causes, Rollouts)>::default();
                let (mut teams, mut pushed) = <(Teams, Vec<ModelRef>)>::default();
                let version_5;
                match version {
                    Some(&SNAPSHOT_VERSION_5) => version_5 = codec::decode(SNAPSHOT_VERSION_5, bytes)?,
                    Some(&SNAPSHOT_VERSION_6) => {
                        (version_5, metadata) = codec::decode(SNAPSHOT_VERSION_6, bytes)?
                    }
                    Some(&SNAPSHOT_VERSION_7) => {
                        (version_5, metadata, access) = codec::decode(SNAPSHOT_VERSION_7, bytes)?
                    }
                    Some(&SNAPSHOT_VERSION_8) => {
                        (version_5, metadata, access, causes) = codec::decode(SNAPSHOT_VERSION_8, bytes)?
                    }
                    Some(&SNAPSHOT_VERSION_9) => {
                        (version_5, metadata, access, causes, rollouts, queued) =
                            codec::decode(SNAPSHOT_VERSION_9, bytes)?
                    }
                    _ => {
                        (
                            version_5, metadata, access, causes, rollouts, queued, teams, pushed,
                        ) = codec::decode(SNAPSHOT_VERSION_10, bytes)?
                    }
                }
                let (data, priorities, lifecycle, policy, planning, names) = version_5;
                (
                    Data {
                        lifecycle,
                        policy,
                        planning,
                        names,
                        metadata,
                        access,
                        causes,
                        rollouts,
                        teams,
                        pushed: pushed.into_iter().map(|model| (model, ())).collect(),
                        ..data
                    },
                    priorities,
                )
            }
        };
        for (id, priority) in priorities {
            let job = data.jobs.get_mut(&id);
            let job = job
                .ok_or_else(|| CodecError::Damaged(format!("a priority of job {id}, which is not there")))?;
            job.make_mut().priority = priority;
        }
        for (name, next) in queued {
            let pin = data.policy.pins.get_mut(&name);
            let pending = pin.and_then(|pin| pin.make_mut().pending.as_mut());
            pending
                .ok_or_else(|| {
                    CodecError::Damaged(format!("pin {name} has a queued update, but no pending one"))
                })?
                .next = Some(Box::new(next));
        }
        Ok(Self::of(data))
    }

    /// SHA-256 of the canonical encoding. Linear in the state: for status pages and tests, not for every command.
    pub fn digest(&self) -> Digest {
        Digest::sha256(&self.encode_snapshot())
    }
}
