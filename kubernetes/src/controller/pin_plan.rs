//! Decides what a Pin needs from the masters.

use super::{message, nodes::node_id, sources};
use crate::pin::{self, Applied, Pin, Spec, digest};
use kube::ResourceExt;
use mooncake_model_files::Weights;
use mooncake_proto::source::at_commit;
use mooncake_proto::{
    api::{JobPolicy, MODEL_SCHEME, MinReady, ModelSpec, PIN_SCHEME, PinDetails, PinRequest, PinSpec},
    catalog::is_commit,
    ids::ModelRef,
};
use mooncake_runtime::units;
use serde::Deserialize;
use serde_json::json;
use std::fmt;

/// What an installation allows.
#[derive(Clone, Copy)]
pub(crate) struct Policy<'a> {
    pub sources: &'a [sources::Rule],
    /// The installation's own namespace, which is not restricted.
    pub namespace: &'a str,
}

/// Why a Pin's spec is not in effect.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Refusal {
    pub reason: &'static str,
    pub message: String,
}

pub(crate) const UNAVAILABLE: &str = "Unavailable";
pub(crate) const INVALID: &str = "InvalidSpec";
pub(crate) const NOT_ALLOWED: &str = "SourceNotAllowed";
/// The most entries in `status.versions`. The masters keep up to 12 versions, and each can have had several sources.
const MAX_KEPT: usize = 32;

impl Refusal {
    pub(crate) fn new(reason: &'static str, cause: impl fmt::Display) -> Self {
        let message = message(&cause.to_string());
        Self { reason, message }
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for Refusal {}

/// A change to send to the masters.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Request {
    pub body: PinRequest,
    /// The version to confirm. This is the spec's version, if the masters have it only from a restored backup.
    pub confirms: Option<ModelRef>,
    /// The name of the delta base, which has yet to be resolved and added to `body`.
    pub base: Option<String>,
    /// The version that the masters have lost, and a source with its exact commit. That source is sent if the spec's
    /// own now resolves to another version.
    pub lost: Option<(String, String)>,
    source: String,
    source_digest: String,
}

pub(crate) fn owner(pin: &Pin) -> String {
    format!("{}/{}/{}", pin::driver(pin), pin::namespace(pin), pin.name_any())
}

pub(crate) fn in_effect(pin: &Pin) -> Option<&Applied> {
    pin.status.as_ref()?.in_effect()
}

pub(crate) fn applied(pin: &Pin) -> Option<&Applied> {
    pin.status.as_ref()?.applied.as_ref()
}

pub(crate) fn generation(pin: &Pin) -> i64 {
    pin.metadata.generation.unwrap_or_default()
}

/// All versions that the masters keep for the pin.
pub(crate) fn versions(actual: &PinDetails) -> impl Iterator<Item = &ModelRef> {
    let pin = &actual.pin;
    let live = [&pin.current]
        .into_iter()
        .chain(&pin.pending)
        .chain(&actual.rollout.ahead);
    live.chain(&pin.previous).map(|version| &version.model_ref)
}

fn settings_digest(actual: &PinDetails) -> String {
    digest(&(&actual.pin.settings, actual.keep_last_copy))
}

impl Policy<'_> {
    pub(crate) fn check_source(self, pin: &Pin, source: &str) -> Result<(), Refusal> {
        match pin::namespace(pin) {
            own if own == self.namespace => Ok(()),
            _ if [MODEL_SCHEME, PIN_SCHEME]
                .iter()
                .any(|scheme| source.trim().starts_with(scheme)) =>
            {
                Err(Refusal::new(
                    NOT_ALLOWED,
                    format!(
                        "{MODEL_SCHEME} and {PIN_SCHEME} could name another team's model. Name the model's own source, whose copies are reused"
                    ),
                ))
            }
            other => {
                sources::check(self.sources, other, source).map_err(|why| Refusal::new(NOT_ALLOWED, why))
            }
        }
    }

    /// Whether the masters must drop the pin: it is being deleted, or its namespace may no longer use the source that
    /// is in effect.
    pub(crate) fn is_withdrawn(self, pin: &Pin) -> bool {
        let mut sources = in_effect(pin)
            .into_iter()
            .flat_map(|applied| applied.current_source.iter().chain([&applied.source]));
        pin.metadata.deletion_timestamp.is_some()
            || sources.any(|source| self.check_source(pin, source).is_err())
    }

    /// Returns the request that makes the masters' pin match this Pin, or `None` if it already does.
    pub(crate) fn plan(self, pin: &Pin, actual: Option<&PinDetails>) -> Result<Option<Request>, Refusal> {
        for field in ["minReady", "maxReloading"] {
            if let Some(Err(why)) = pin.spec.get(field).map(MinReady::deserialize) {
                return Err(Refusal::new(INVALID, format!("{field}: {why}")));
            }
        }
        let spec: Spec =
            serde_json::from_value(pin.spec.clone()).map_err(|why| Refusal::new(INVALID, why))?;
        if !spec.source.starts_with('/') && !spec.source.contains("://") {
            return Err(Refusal::new(
                INVALID,
                "source is not a URL or an absolute path. Write it like hf://org/name@v2",
            ));
        }
        self.check_source(pin, &spec.source)?;
        if let Some(Err(why)) = spec.weights.as_deref().map(str::parse::<Weights>) {
            return Err(Refusal::new(INVALID, format!("weights: {why}")));
        }
        let namespace = pin::namespace(pin);
        // Allow an explicit model id or revision only under the namespace's own prefix. Model names are shared by all
        // namespaces, so a Pin could otherwise name another team's version. Without checksums, only a revision that is
        // derived from the source tells two sources apart.
        let is_own_id = spec
            .model_id
            .as_ref()
            .is_some_and(|id| id.starts_with(&format!("{namespace}/")));
        if (spec.model_id.is_some() || spec.revision.is_some()) && !is_own_id && namespace != self.namespace {
            let cause = format!(
                "modelId and revision could name another team's model. Set modelId to {namespace}/NAME, or remove both. \
                 A branch or tag belongs in the source, after @"
            );
            return Err(Refusal::new(INVALID, cause));
        }
        if let Some(other) = actual.filter(|actual| actual.owner != Some(owner(pin))) {
            let cause = format!(
                "the masters have a pin {} that this object does not own. Rename the Pin, or have that pin deleted",
                other.pin.name
            );
            return Err(Refusal::new("NameTaken", cause));
        }
        if actual.is_some() && self.is_withdrawn(pin) {
            return Err(Refusal::new(
                UNAVAILABLE,
                "removing the earlier source, which is no longer allowed",
            ));
        }
        let mut body = PinRequest::default();
        (body.name, body.owner) = (pin::cluster_name(pin), Some(owner(pin)));
        body.if_generation = Some(actual.map_or(0, |actual| actual.pin.generation));
        (body.settings, body.keep_last_copy) = (settings(&spec)?, Some(spec.keep_last_copy));
        // An absent field leaves its setting unchanged.
        let rollout = actual.map(|actual| actual.rollout.clone()).unwrap_or_default();
        let min_ready = spec.min_ready.unwrap_or_default();
        body.min_ready = (min_ready != rollout.min_ready).then_some(min_ready);
        body.max_reloading = spec
            .max_reloading
            .filter(|limit| actual.is_none() || *limit != rollout.max_reloading);
        body.hold = (spec.hold || rollout.held).then_some(spec.hold);
        let source_digest = source_digest(&spec);
        let same_version = applied(pin).zip(actual).filter(|(applied, actual)| {
            applied.source_digest == source_digest
                && applied.model == actual.pin.wanted().model_ref.to_string()
        });
        // After a restore, confirm the pin if the spec asks for the version that the backup has. Do not confirm it if
        // the spec sets `hold`, or if the nodes would link the good version instead, which the spec does not ask for.
        let confirms = same_version
            .filter(|_| rollout.unconfirmed.is_some() && !spec.hold && !rollout.links_good_version)
            .map(|(_, actual)| actual.pin.wanted().model_ref.clone());
        match same_version {
            Some((applied, actual)) => {
                let has_terms = min_ready == rollout.min_ready
                    && body.max_reloading.is_none()
                    && rollout.held == (spec.hold && actual.pin.pending.is_some());
                if has_terms
                    && confirms.is_none()
                    && applied.generation == generation(pin)
                    && applied.settings_digest == settings_digest(actual)
                {
                    return Ok(None);
                }
            }
            None => {
                (body.source, body.signature) = (Some(spec.source.clone()), spec.signature);
                (body.include, body.exclude, body.weights) = (spec.include, spec.exclude, spec.weights);
                (body.keep_metadata, body.allow_incomplete) = (spec.keep_metadata, spec.allow_incomplete);
                body.model = ModelSpec {
                    model_id: spec.model_id,
                    revision: spec.revision,
                    format: spec.format,
                    provider: spec.provider,
                };
            }
        }
        // If the masters have lost the version, request the same commit again, and not whatever its branch points to
        // now.
        let lost =
            applied(pin).filter(|applied| applied.source_digest == source_digest && same_version.is_none());
        let lost = lost.and_then(|lost| {
            let source = at_commit(&spec.source, lost.commit.as_deref()?)?;
            Some((lost.model.clone(), source))
        });
        Ok(Some(Request {
            body,
            confirms,
            lost,
            base: spec.base.filter(|_| same_version.is_none()),
            source: spec.source,
            source_digest,
        }))
    }
}

/// Returns a digest of the fields that select a version. The result is stored in the status, so its input must not
/// change.
fn source_digest(spec: &Spec) -> String {
    let content = [
        ("source", json!(spec.source)),
        ("include", json!(spec.include)),
        ("exclude", json!(spec.exclude)),
        ("weights", json!(spec.weights)),
        ("keep_metadata", json!(spec.keep_metadata)),
        ("allow_incomplete", json!(spec.allow_incomplete)),
        (
            "model",
            json!({"model_id": spec.model_id, "revision": spec.revision, "format": spec.format, "provider": spec.provider}),
        ),
    ];
    let signature = spec.signature.iter().map(|text| ("signature", json!(text)));
    let content = Vec::from_iter(content.into_iter().chain(signature));
    digest(&(&content, &spec.refresh))
}

fn settings(spec: &Spec) -> Result<PinSpec, Refusal> {
    if let Some(id) = spec
        .nodes
        .iter()
        .chain(&spec.seed)
        .find(|name| name.contains(':'))
    {
        return Err(Refusal::new(
            INVALID,
            format!("{id:?} is not the name of a Node. Leave out the port"),
        ));
    }
    let by_name = !spec.nodes.is_empty();
    if by_name && (spec.count.is_some() || !spec.node_selector.is_empty()) {
        return Err(Refusal::new(
            INVALID,
            "nodes cannot be combined with nodeSelector or count",
        ));
    }
    let deadline = spec.deadline.as_deref().map(units::positive_duration).transpose();
    let deadline = deadline.map_err(|why| Refusal::new(INVALID, format!("deadline: {why}")))?;
    Ok(PinSpec {
        target_nodes: by_name.then(|| spec.nodes.iter().map(|name| node_id(name)).collect()),
        selector: (!by_name).then(|| spec.node_selector.clone()),
        count: spec.count,
        keep: spec.keep,
        seed_node_id: spec.seed.as_deref().map(node_id),
        seeds: spec.seeds,
        policy: Some(JobPolicy {
            max_attempts: spec.max_attempts,
            deadline_s: deadline.map(|deadline| deadline.as_secs().max(1)),
        }),
        priority: spec.priority,
    })
}

impl Request {
    /// Whether a node must list the source.
    pub(crate) fn needs_node(&self) -> bool {
        self.body.source.is_some()
    }

    /// Records in the object that the masters accepted this request, with `actual` as the result. Returns a
    /// warning if the version has changed although the spec has not.
    pub(crate) fn record(self, pin: &mut Pin, actual: &PinDetails) -> Option<String> {
        let model = &actual.pin.wanted().model_ref;
        let moved = applied(pin)
            .filter(|old| old.source_digest == self.source_digest && old.model != model.to_string());
        let warning = moved.map(|old| {
            format!(
                "the masters had lost {}, and the source now holds {model}",
                old.model
            )
        });
        // A subset of a commit has the revision COMMIT-DIGEST.
        let commit = model
            .revision
            .split('-')
            .next()
            .filter(|commit| is_commit(commit) && pin.spec["revision"].is_null());
        let generation = generation(pin);
        let status = pin.status.get_or_insert_default();
        status.versions = status.kept();
        status.applied = Some(Applied {
            current_source: None,
            generation,
            source: self.source,
            model: model.to_string(),
            commit: commit.map(str::to_owned),
            source_digest: self.source_digest,
            settings_digest: settings_digest(actual),
        });
        status.versions = status.kept();
        status.versions.truncate(MAX_KEPT);
        warning
    }
}

#[cfg(test)]
pub(crate) mod tests;
