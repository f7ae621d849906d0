//! What each cluster version can store. Every new field of a log entry needs a rule here.

use crate::{
    log::{Entry, JobRequest, Mutation, PinChange, StopReason},
    *,
};
use mooncake_proto::api::{MaxReloading, Warning, WarningCode};

impl Entry {
    /// The entry as a cluster at this version can store it. Fields that only describe the request are left out if they
    /// are newer. If it needs newer behavior, the error is [`Reply::Gated`].
    pub fn for_version(mut self, version: u32) -> Result<Self, Reply> {
        if version >= SUPPORTED_CLUSTER_VERSION {
            return Ok(self);
        }
        self.author.take_if(|_| version < ACCESS_CLUSTER_VERSION);
        self.cause.take_if(|_| version < CAUSES_CLUSTER_VERSION);
        if version < GOOD_VERSIONS_CLUSTER_VERSION {
            match &mut self.mutation {
                Mutation::BeginUpdate { pin } => *pin = None,
                Mutation::PutPin { change } => change.release_good_version = false,
                Mutation::SetReloads { progress, .. } => *progress = Default::default(),
                _ => {}
            }
        }
        match &mut self.mutation {
            Mutation::CreateJob { request } => request.reduce_to(version),
            Mutation::PutPin { change } if !change.max_reloading.is_some_and(MaxReloading::is_limited) => {
                change.reduce_to(version)
            }
            Mutation::PutPin { .. } | Mutation::BeginUpdate { .. } | Mutation::SetReloads { .. }
                if version < RELOADS_CLUSTER_VERSION =>
            {
                let required = RELOADS_CLUSTER_VERSION;
                return Err(Reply::Gated { required });
            }
            Mutation::SetReloads { progress, .. } if version < BUDGET_CLUSTER_VERSION => {
                (progress.reloaded, progress.members) = (Vec::new(), None)
            }
            Mutation::AuthoriseNetworkDownload { .. } if version < NETWORKS_CLUSTER_VERSION => {
                let required = NETWORKS_CLUSTER_VERSION;
                return Err(Reply::Gated { required });
            }
            Mutation::SetIdentity { .. } if version < IDENTITY_CLUSTER_VERSION => {
                let required = IDENTITY_CLUSTER_VERSION;
                return Err(Reply::Gated { required });
            }
            Mutation::StopTask { reason, .. } if version < reason.required_version() => {
                let required = reason.required_version();
                return Err(Reply::Gated { required });
            }
            Mutation::StopTask { report, reason, .. } if version < SCHEDULING_CLUSTER_VERSION => {
                self.mutation = Mutation::failed(report.clone(), reason.as_failure(), 0);
            }
            Mutation::RecordProgress { .. } if version < SCHEDULING_CLUSTER_VERSION => {
                let required = SCHEDULING_CLUSTER_VERSION;
                return Err(Reply::Gated { required });
            }
            Mutation::ReportFailed { source_pause_ms, .. } if version < SCHEDULING_CLUSTER_VERSION => {
                *source_pause_ms = 0
            }
            Mutation::Seal {
                bucket_location,
                extra_digests,
                ..
            } => {
                bucket_location.take_if(|_| version < NETWORKS_CLUSTER_VERSION);
                extra_digests.take_if(|_| version < OUTCOMES_CLUSTER_VERSION);
            }
            Mutation::ExpireJobs { causes } if version < ACCESS_CLUSTER_VERSION => causes.clear(),
            Mutation::ReportLost { damage, .. } if version < LIFECYCLE_CLUSTER_VERSION => *damage = None,
            Mutation::PlacePin { released, .. } if version < ROLLOUT_CLUSTER_VERSION => *released = None,
            _ => {}
        }
        match Command::from(self.clone()).required_version() {
            required if required > version => Err(Reply::Gated { required }),
            _ => Ok(self),
        }
    }
}

impl Mutation {
    /// The label of a leader's own mutation in metrics, which is the name of the released command that carries it.
    pub fn metric_label(&self, version: u32) -> &'static str {
        match self {
            Self::CreateJob { .. } if version < PLACEMENT_CLUSTER_VERSION => "create_job_with_options",
            Self::CreateJob { .. } => "create_job_with_intent",
            Self::PlacePin { .. } if version < ROLLOUT_CLUSTER_VERSION => "choose_pin_nodes",
            Self::ReportLost { damage: Some(_), .. } => "report_damage",
            _ => self.name(),
        }
    }
}

impl StopReason {
    fn required_version(self) -> u32 {
        match self {
            Self::Preempted => RANKS_CLUSTER_VERSION,
            Self::SourceStalled => OUTCOMES_CLUSTER_VERSION,
        }
    }

    /// The failure that stands for the stop before cluster version 20.
    pub(super) fn as_failure(self) -> Failure {
        let code = match self {
            Self::Preempted => PREEMPTED,
            Self::SourceStalled => YIELDED,
        };
        Failure {
            code: code.into(),
            message: String::new(),
            retryable: true,
        }
    }
}

impl JobRequest {
    fn reduce_to(&mut self, version: u32) {
        if version < PLACEMENT_CLUSTER_VERSION {
            (self.intent, self.naming) = Default::default();
        }
        if version < LIFECYCLE_CLUSTER_VERSION {
            self.options.spare_seeds.clear();
        }
        if version < PRIORITY_CLUSTER_VERSION && std::mem::take(&mut self.priority) != 0 {
            self.create.warnings.push(Warning {
                code: WarningCode::PriorityIgnored.name().into(),
                pointer: Some("/priority".into()),
                detail: format!(
                    "the cluster is at version {version}: jobs have priorities from version {PRIORITY_CLUSTER_VERSION} on, \
                     which it reaches by itself when every master runs a program that supports it"
                ),
            });
        }
    }
}

impl PinChange {
    fn reduce_to(&mut self, version: u32) {
        if version < RELOADS_CLUSTER_VERSION {
            (self.retry, self.max_reloading, self.step) = Default::default();
            (self.began, self.unless_superseded, self.resume_reloads) = Default::default();
        }
        self.source.take_if(|_| version < RECORDS_CLUSTER_VERSION);
        self.terms
            .take_if(|terms| version < ROLLOUT_CLUSTER_VERSION && *terms == PinTerms::default());
        if version < PLACEMENT_CLUSTER_VERSION {
            (self.naming, self.options) = Default::default();
            self.keep_last_copy.take_if(|keep| !*keep);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::{create_command, model, node};

    fn job(change: impl FnOnce(&mut JobRequest)) -> Entry {
        let mut request = JobRequest::new(Box::new(create_command(0, 0, 0, 0, &[0])));
        change(&mut request);
        request.into()
    }

    fn pin(change: impl FnOnce(&mut PinChange)) -> Entry {
        let mut pin = Box::new(PinChange::new("p".into(), 0, PinSettings::default()));
        let (manifest, sources) = [b"m", b"s"]
            .map(|text| mooncake_proto::digest::Digest::sha256(text))
            .into();
        pin.content = Some(PinContent {
            model: model(0),
            manifest,
            sources,
            total_size_bytes: 1,
            listed_by: None,
        });
        (pin.naming, pin.keep_last_copy, pin.terms) =
            (Some(Naming::default()), Some(false), Some(PinTerms::default()));
        change(&mut pin);
        Mutation::PutPin { change: pin }.at(0)
    }

    #[test]
    fn only_new_behavior_needs_a_new_version() {
        let described = job(|job| {
            (job.intent, job.naming, job.options.spare_seeds) =
                (Purpose::Pull.into(), Some(Naming::default()), vec![node(1)])
        });
        for (required, entry) in [
            (1, described),
            (LIFECYCLE_CLUSTER_VERSION, job(|job| job.options.extra_seeds = 1)),
            (TEAMS_CLUSTER_VERSION, job(|job| job.is_push = true)),
            (
                NETWORKS_CLUSTER_VERSION,
                Mutation::AuthoriseNetworkDownload {
                    model: model(0),
                    generation: 1,
                    attempt: 1,
                    node: node(0),
                    incarnation: 1,
                    job: mooncake_proto::ids::JobId("job".into()),
                }
                .at(0),
            ),
            (
                POLICY_CLUSTER_VERSION,
                pin(|pin| pin.source = Some("hf://o/m".into())),
            ),
            (
                PLACEMENT_CLUSTER_VERSION,
                pin(|pin| pin.keep_last_copy = Some(true)),
            ),
            (
                POLICY_CLUSTER_VERSION,
                pin(|pin| (pin.step, pin.began, pin.retry) = (Some(1), Some(1), true)),
            ),
            (
                RELOADS_CLUSTER_VERSION,
                pin(|pin| pin.max_reloading = "1".parse().ok()),
            ),
            (RELOADS_CLUSTER_VERSION, Mutation::BeginUpdate { pin: None }.at(0)),
            (METADATA_CLUSTER_VERSION, pin(|pin| pin.owner = Some("o".into()))),
            (
                ROLLOUT_CLUSTER_VERSION,
                pin(|pin| {
                    pin.terms = Some(PinTerms {
                        hold: true,
                        ..PinTerms::default()
                    })
                }),
            ),
        ] {
            let entry = Entry {
                author: Some(Author::default()),
                ..entry
            };
            for version in 1..=SUPPORTED_CLUSTER_VERSION {
                match entry.clone().for_version(version) {
                    Ok(_) => assert!(version >= required, "{version} {entry:?}"),
                    Err(reply) => assert!(
                        version < required && reply == Reply::Gated { required },
                        "{version} {entry:?}"
                    ),
                }
            }
        }
    }

    #[test]
    fn priority_becomes_a_warning_before_version_2() {
        let at = |version| match job(|job| job.priority = 5).for_version(version).unwrap().mutation {
            Mutation::CreateJob { request } => (
                request.priority,
                Vec::from_iter(request.create.warnings.into_iter().map(|w| w.code)),
            ),
            other => panic!("{other:?}"),
        };
        assert_eq!(
            [at(1), at(2)],
            [(0, vec!["priority_ignored".into()]), (5, Vec::new())]
        );
    }
}
