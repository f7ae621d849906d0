//! Validation of a request to create a job. It reports all errors together, each with its JSON pointer.

mod files;
mod rules;

use super::*;
use crate::{
    api::{JobPolicy, ManifestJob, ManifestSpec, ModelSpec, Warning, WarningCode},
    ids::{JobId, MAX_MODEL_COMPONENT_BYTES, NodeId},
};
use std::collections::{BTreeMap, BTreeSet};

/// The maximum number of warnings that are kept, because they are stored in the Raft log and in every snapshot.
const MAX_WARNINGS: usize = 100;

/// Default attempts per placement.
pub const DEFAULT_MAX_ATTEMPTS: u32 = 3;
/// The maximum number of attempts per placement that a caller may request.
pub const MAX_ATTEMPTS: u32 = 10;
/// Longest deadline a caller may ask for: one year.
pub const MAX_DEADLINE_S: u64 = 365 * 24 * 3600;
/// Longest free-form string kept from a request (`checksum`, `artifact_key`, `file_manifest_version`).
const MAX_TEXT_BYTES: usize = 1024;
/// The cluster's validation policy, as set by its operator.
#[derive(Clone, Copy, Debug, Default)]
pub struct ValidateOptions {
    /// Whether to refuse files whose checksum is not a digest.
    pub require_checksums: bool,
}

/// A create request that passed every rule that does not depend on the cluster's state.
#[derive(Clone, Debug, PartialEq)]
pub struct ValidJob {
    /// The job id, if the caller gave one.
    pub job_id: Option<JobId>,
    /// The manifest, which does not include the files' sources.
    pub manifest: Manifest,
    /// The source of each file, in the manifest's order.
    pub sources: Sources,
    /// The seed that the caller named. It can be `None` only if `targets` is empty.
    pub seed: Option<NodeId>,
    /// The distinct target nodes, in the caller's order. Empty if a selector or a count chooses them.
    pub targets: Vec<NodeId>,
    /// The requested number of replicas. The default is the number of targets.
    pub target_replica_count: u64,
    /// The maximum number of attempts per placement.
    pub max_attempts: u32,
    /// The job's deadline, in seconds after its creation.
    pub deadline_s: Option<u64>,
    /// The job's priority, within [`PRIORITY_RANGE`].
    pub priority: i8,
    /// The warnings to return to the caller.
    pub warnings: Vec<Warning>,
}

impl ValidJob {
    /// The digest that decides whether two requests are the same. It covers everything but the job id and the warnings.
    /// A request with the default priority must always use the v1 form, which omits the priority, because earlier
    /// masters have stored such digests.
    pub fn request_digest(&self) -> Digest {
        let name = match self.priority {
            0 => "mooncake-distribution job request v1",
            _ => "mooncake-distribution job request v2",
        };
        let parts = (
            name,
            self.manifest.digest(),
            Digest::sha256(&self.sources.encode()),
            self.seed.as_ref().map_or("", NodeId::as_str),
            &self.targets,
            self.target_replica_count,
            self.max_attempts,
            self.deadline_s,
        );
        let bytes = match self.priority {
            0 => codec::encode(1, &parts),
            priority => codec::encode(1, &(parts, priority)),
        };
        Digest::sha256(&bytes)
    }
}

/// A valid request, and its violations of the cluster's policy. They are separate because a policy applies only to new
/// jobs, and does not affect what a request means.
#[derive(Debug)]
pub struct Examined {
    /// The request.
    pub job: ValidJob,
    /// The policy violations. Empty if the policy allows the request.
    pub policy: Faults,
}

/// Validates a request, and returns all of its errors, including policy violations.
pub fn validate(request: ManifestJob, options: ValidateOptions) -> Result<ValidJob, Vec<Fault>> {
    match examine(request, options) {
        Ok(Examined { job, policy }) if policy.is_empty() => Ok(job),
        Ok(Examined { policy: faults, .. }) | Err(faults) => Err(faults.into_vec()),
    }
}

/// Like [`validate()`], but returns policy violations separately if they are the only errors. Otherwise they are
/// included in the error. Time and memory are proportional to the size of the request, whatever it describes.
pub fn examine(request: ManifestJob, options: ValidateOptions) -> Result<Examined, Faults> {
    let mut v = Validator {
        options,
        ..Validator::default()
    };
    let job = v.job(request);
    match job {
        Some(mut job) if v.faults.is_empty() => {
            job.warnings = v.warnings;
            Ok(Examined {
                job,
                policy: v.policy,
            })
        }
        _ => {
            debug_assert!(!v.faults.is_empty(), "a request without faults validates");
            v.faults.append(v.policy);
            Err(v.faults)
        }
    }
}

/// Validates a manifest that has no job around it.
pub fn validate_manifest(
    spec: ManifestSpec,
    options: ValidateOptions,
) -> Result<(Manifest, Sources, Vec<Warning>), Faults> {
    let mut v = Validator {
        options,
        ..Validator::default()
    };
    // Report errors in the model's name at `/model`, because a listed manifest takes its name from that request field.
    let name = ModelSpec {
        model_id: spec.model_id.clone(),
        revision: spec.revision.clone(),
        format: spec.format.clone(),
        provider: spec.provider.clone(),
    };
    let model = v.model(name, "/model");
    let (valid, warnings) = (v.manifest(spec, model), std::mem::take(&mut v.warnings));
    v.finish(valid.map(|(manifest, sources)| (manifest, sources, warnings)))
}

/// Checks that a job's targets are distinct and within the limits.
pub fn validate_targets(targets: &[NodeId]) -> Result<(), Faults> {
    let mut v = Validator::default();
    v.targets(Some(targets.iter().map(NodeId::to_string).collect()));
    v.finish(Some(()))
}

/// A job's policy and priority, with the defaults filled in. See [`ValidJob`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub struct Terms {
    pub max_attempts: u32,
    pub deadline_s: Option<u64>,
    pub priority: i8,
}

impl Terms {
    /// Validates the request's fields.
    pub fn new(policy: Option<JobPolicy>, priority: Option<i64>) -> Result<Self, Faults> {
        let mut v = Validator::default();
        let terms = v.terms(policy, priority);
        v.finish(Some(terms))
    }
}

impl Default for Terms {
    fn default() -> Self {
        Validator::default().terms(None, None)
    }
}

#[derive(Default)]
struct Validator {
    options: ValidateOptions,
    faults: Faults,
    /// The violations of the cluster's policy, kept apart from the other errors.
    policy: Faults,
    warnings: Vec<Warning>,
}

impl Validator {
    fn fault(&mut self, pointer: impl Into<String>, code: &str, detail: impl Into<String>) {
        self.faults.push(pointer, code, detail);
    }

    fn warn(&mut self, pointer: impl Into<String>, code: WarningCode, detail: impl Into<String>) {
        if self.warnings.len() < MAX_WARNINGS {
            self.warnings.push(Warning::new(code, detail).at(pointer));
        }
    }

    /// Fails with every error so far, including violations of the site's policy.
    fn finish<T>(mut self, value: Option<T>) -> Result<T, Faults> {
        self.faults.append(self.policy);
        value.filter(|_| self.faults.is_empty()).ok_or(self.faults)
    }

    fn required<T>(&mut self, value: Option<T>, pointer: impl Into<String>) -> Option<T> {
        if value.is_none() {
            self.fault(pointer, "missing", "this field is required");
        }
        value
    }

    fn job(&mut self, request: ManifestJob) -> Option<ValidJob> {
        let job_id = match request.job_id.as_deref().map(JobId::parse) {
            Some(Err(why)) => {
                self.fault("/job_id", "invalid_job_id", why);
                None
            }
            Some(Ok(id)) => Some(id),
            None => None,
        };
        let model = self
            .required(request.model, "/model")
            .map(|m| self.model(m, "/model"));
        let manifest = self.required(request.manifest, "/manifest");
        let manifest = manifest.and_then(|m| self.manifest(m, model.flatten()));
        let is_selected =
            request.target_nodes.is_none() && (request.selector.is_some() || request.count.is_some());
        let seed = match is_selected {
            true => request.seed_node_id,
            false => self.required(request.seed_node_id, "/seed_node_id"),
        };
        let seed = seed.and_then(|s| self.node(&s, "/seed_node_id"));
        let given = request.target_nodes.as_ref().map_or(0, Vec::len);
        let targets = match is_selected {
            true => Some(Vec::new()),
            false => self.targets(request.target_nodes),
        };

        let mut target_replica_count = targets.as_ref().map_or(0, |t| t.len() as u64);
        if let (Some(want), Some(targets)) = (
            request.replica_policy.and_then(|p| p.target_replica_count),
            // Skip this check if a target id was invalid, because the intended number of nodes is then unknown.
            targets.as_ref().filter(|targets| targets.len() == given),
        ) {
            let pointer = "/replica_policy/target_replica_count";
            let named = targets.iter().chain(seed.as_ref()).collect::<BTreeSet<_>>().len() as u64;
            if want > named {
                self.fault(
                    pointer,
                    "replica_count_too_high",
                    format!("{want} replicas are wanted, but only {named} distinct nodes are named"),
                );
            } else if want < named {
                self.warn(
                    pointer,
                    WarningCode::ReplicaCountBelowNodes,
                    format!(
                        "{want} replicas are wanted, {named} distinct nodes are named: every target is staged"
                    ),
                );
            } else if want > targets.len() as u64 {
                let detail = format!(
                    "{want} replicas are wanted, but the job guarantees only one on each of its {given} targets. Add the seed to target_nodes"
                );
                // Bypass `MAX_WARNINGS`, so that warnings about checksums cannot crowd this one out.
                self.warnings
                    .push(Warning::new(WarningCode::ReplicaCountAboveTargets, detail).at(pointer));
            }
            target_replica_count = want;
        }

        let Terms {
            max_attempts,
            deadline_s,
            priority,
        } = self.terms(request.policy, request.priority);
        let (manifest, sources) = manifest?;
        Some(ValidJob {
            job_id,
            manifest,
            sources,
            seed,
            targets: targets?,
            target_replica_count,
            max_attempts,
            deadline_s,
            priority,
            warnings: Vec::new(),
        })
    }

    fn terms(&mut self, policy: Option<JobPolicy>, priority: Option<i64>) -> Terms {
        let policy = policy.unwrap_or_default();
        let max_attempts = policy.max_attempts.unwrap_or(DEFAULT_MAX_ATTEMPTS);
        if !(1..=MAX_ATTEMPTS).contains(&max_attempts) {
            self.fault(
                "/policy/max_attempts",
                "out_of_range",
                format!("must be 1 to {MAX_ATTEMPTS}"),
            );
        }
        if let Some(s) = policy.deadline_s
            && !(1..=MAX_DEADLINE_S).contains(&s)
        {
            self.fault(
                "/policy/deadline_s",
                "out_of_range",
                format!("must be 1 to {MAX_DEADLINE_S} seconds"),
            );
        }

        let priority = match priority.map_or(Ok(0), i8::try_from) {
            Ok(priority) if PRIORITY_RANGE.contains(&priority) => priority,
            _ => {
                let (least, most) = (PRIORITY_RANGE.start(), PRIORITY_RANGE.end());
                self.fault("/priority", "out_of_range", format!("must be {least} to {most}"));
                0
            }
        };

        Terms {
            max_attempts,
            deadline_s: policy.deadline_s,
            priority,
        }
    }

    fn node(&mut self, text: &str, pointer: &str) -> Option<NodeId> {
        NodeId::parse(text)
            .map_err(|why| self.fault(pointer, "invalid_node_id", why))
            .ok()
    }

    fn targets(&mut self, targets: Option<Vec<String>>) -> Option<Vec<NodeId>> {
        let targets = self.required(targets, "/target_nodes")?;
        if targets.is_empty() {
            self.fault("/target_nodes", "empty", "at least one target node is required");
        }
        if targets.len() > MAX_TARGETS {
            let detail = format!("more than {MAX_TARGETS} targets are named, which is the limit");
            self.fault("/target_nodes", "limit_exceeded", detail);
            return None;
        }
        let bytes: usize = targets.iter().map(String::len).sum();
        if bytes > MAX_TARGETS_BYTES {
            let detail = format!(
                "the target ids have {bytes} bytes together, the limit is {MAX_TARGETS_BYTES}: make two jobs"
            );
            self.fault("/target_nodes", "limit_exceeded", detail);
            return None;
        }
        let mut seen = BTreeMap::new();
        let mut out = Vec::with_capacity(targets.len());
        for (i, text) in targets.iter().enumerate() {
            let pointer = format!("/target_nodes/{i}");
            let Some(node) = self.node(text, &pointer) else {
                continue;
            };
            if let Some(first) = seen.insert(node.clone(), i) {
                seen.insert(node.clone(), first);
                self.fault(
                    pointer,
                    "duplicate_target",
                    format!("{node} is already /target_nodes/{first}"),
                );
            }
            out.push(node);
        }
        Some(out)
    }

    fn model(&mut self, spec: ModelSpec, base: &str) -> Option<ModelRef> {
        // Check all four components before returning, so that each missing one is reported.
        let model_id = self.component(spec.model_id, base, "model_id");
        let revision = self.component(spec.revision, base, "revision");
        let format = self.component(spec.format, base, "format");
        let provider = self.component(spec.provider, base, "provider");
        Some(ModelRef {
            model_id: model_id?,
            revision: revision?,
            format: format?,
            provider: provider?,
        })
    }

    /// Checks one component of a model's name. Returns `None` only after recording an error.
    fn component(&mut self, value: Option<String>, base: &str, name: &str) -> Option<String> {
        let pointer = format!("{base}/{name}");
        let value = self.required(value, pointer.clone())?;
        if value.is_empty() {
            self.fault(pointer, "empty", "must not be empty");
        } else if value.len() > MAX_MODEL_COMPONENT_BYTES {
            let detail = format!("{} bytes, the limit is {MAX_MODEL_COMPONENT_BYTES}", value.len());
            self.fault(pointer, "limit_exceeded", detail);
        } else if let Some(bad) = value.chars().find(|c| c.is_control()) {
            self.fault(
                pointer,
                "invalid_character",
                format!("holds the control character {bad:?}"),
            );
        }
        Some(value)
    }

    fn text(&mut self, value: Option<String>, pointer: String) -> String {
        let value = value.unwrap_or_default();
        if value.len() > MAX_TEXT_BYTES {
            let detail = format!("{} bytes, the limit is {MAX_TEXT_BYTES}", value.len());
            self.fault(pointer, "limit_exceeded", detail);
        }
        value
    }
}
