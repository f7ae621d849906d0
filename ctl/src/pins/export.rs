//! `pin export`: prints each pin's stored request as a file for `apply`.

use super::output::label;
use crate::{
    api::Api,
    error::Failure,
    models,
    output::{Format, note},
};
use mooncake_proto::{
    api::{
        Lock, MODEL_SCHEME, MinReady, ModelSpec, PIN_SCHEME, PUSH_SOURCE, PinDetails, PinTeam, VersionKind,
        VersionOrigin, VersionRequest, listed_source,
    },
    digest::Digest,
    manifest::DEFAULT_MAX_ATTEMPTS,
    names::{hub_commit, is_fingerprint},
    text::{escape, escape_json},
};
use serde_json::{Map, Value, json};

const LOCK_ADVICE: &str = "# `lock` holds a pin at the files that its source had. Remove it to follow the branch, tag or source again.\n";

/// Keys of the file and their values, in the order in which they are printed.
type Fields = Vec<(&'static str, Value)>;

pub(super) async fn run(api: &Api, format: Format) -> Result<(), Failure> {
    // Leave out pins that have an owner or belong to another team, because `apply` can neither change nor prune them.
    let (own, others): (Vec<_>, Vec<_>) = { api.pins().await?.pins.into_iter() }
        .partition(|details| details.owner.is_none() && details.team != Some(PinTeam::Other));
    if let Some(held) = own.iter().find(|details| details.rollout.held) {
        let (name, update) = (
            &held.pin.name,
            label(&held.versions, &held.pin.wanted().model_ref),
        );
        return Err(Failure::usage(format!(
            "pin {name} holds an update to {}, which a file would either put live or cancel. Run `mooncakectl pin promote {name}` \
             or `mooncakectl pin rollback {name}` first",
            escape(&update)
        )));
    }
    let is_stopped = |it: &&PinDetails| it.rollout.reloads_stopped.is_some() && it.pin.pending.is_none();
    if let Some(stopped) = own.iter().find(is_stopped) {
        let (name, version) = (
            &stopped.pin.name,
            label(&stopped.versions, &stopped.pin.current.model_ref),
        );
        return Err(Failure::usage(format!(
            "the rollout of {} in pin {name} has stopped, and a file would put that version live. Run `mooncakectl pin rollback \
             {name}` or `mooncakectl pin update {name} --resume-reloads` first",
            escape(&version)
        )));
    }
    for details in others {
        note(format!(
            "pin {} is left out, because a controller or another team manages it",
            details.pin.name
        ));
    }
    if own.is_empty() {
        return Err(Failure::usage("there are no pins to export"));
    }
    let mut pins = Vec::new();
    for details in &own {
        let request = request_of(details);
        for gap in gaps(details, &request) {
            note(format!("warning: pin {} {gap}", details.pin.name));
        }
        pins.push(fields(details, request));
    }
    let document = match format {
        Format::Json => json!({"pins": Vec::from_iter(pins.iter().map(object))}).to_string() + "\n",
        Format::Table => yaml(&pins),
    };
    document
        .lines()
        .for_each(|line| println!("{}", escape_json(line)));
    Ok(())
}

pub(super) fn latest(details: &PinDetails) -> Option<&VersionOrigin> {
    let model = &details.pin.wanted().model_ref;
    details.versions.iter().find(|it| it.model_ref == *model)
}

/// Returns the request for the pin's latest version. If the masters have not stored it, it is rebuilt from the parts
/// that they have.
pub(super) fn request_of(details: &PinDetails) -> VersionRequest {
    if let Some(request) = &details.request {
        return request.clone();
    }
    let (model, mut request) = (&details.pin.wanted().model_ref, VersionRequest::default());
    let origin = latest(details).and_then(|origin| Some((origin.source.as_deref()?, origin.kind)));
    let Some((source, kind)) = origin.filter(|(source, _)| !source.starts_with(PUSH_SOURCE)) else {
        request.source = format!("{PIN_SCHEME}{}", details.pin.name);
        return request;
    };
    // Name the exact version instead. Another pin's version changes, and each `apply` would follow it.
    let is_staged = source.starts_with(PIN_SCHEME) || source.starts_with(MODEL_SCHEME);
    if is_staged || !(source.contains("://") || source.starts_with('/')) {
        request.source = models::source_of(model);
        return request;
    }
    let values = |key: &str| {
        let texts = details
            .filters
            .iter()
            .filter_map(|filter| filter.strip_prefix(&format!("--{key} ")));
        Vec::from_iter(texts.map(|text| serde_json::from_str(text).unwrap_or(text.to_owned())))
    };
    let start = model.revision.split('-').next();
    let digest = start.filter(|start| source.starts_with("oci:") && start.parse::<Digest>().is_ok());
    let commit = hub_commit(model).or(digest);
    let is_named = commit.is_none() && !is_fingerprint(&model.revision);
    VersionRequest {
        source: match kind {
            VersionKind::Source => listed_source(source),
            _ => source.into(),
        },
        lock: Some(commit.unwrap_or(&model.revision).into()),
        include: values("include"),
        exclude: values("exclude"),
        weights: values("weights").pop(),
        model: ModelSpec {
            model_id: Some(model.model_id.clone()),
            revision: is_named.then(|| model.revision.clone()),
            format: Some(model.format.clone()),
            provider: Some(model.provider.clone()),
        },
        ..request
    }
}

/// Returns the reasons why the file may not create the pin's version on an empty cluster.
fn gaps(details: &PinDetails, request: &VersionRequest) -> Vec<&'static str> {
    let gap = match &request.source {
        source if source.starts_with(PIN_SCHEME) => Some(
            "names itself as its source, because its version was pushed or its source is unknown. The file has only its \
             settings, and cannot create it again",
        ),
        source if source.starts_with(MODEL_SCHEME) => Some(
            "names a staged version, whose source is unknown. The file creates it only on a cluster that has that version",
        ),
        _ => details.request.is_none().then_some(
            "has only part of its original request stored, so options may be missing. Update it with its source and \
             options to store them",
        ),
    };
    let others = [
        details.rollout.unconfirmed.is_some().then_some(
            "was restored from a backup and is not confirmed, so the file has the backup's version. See `mooncakectl pin confirm`",
        ),
        request.omitted.is_some().then_some(
            "had a URL with a query or credentials, which are not stored. Add them to the file to create it again",
        ),
        request.lacks_signature.then_some(
            "had a detached signature, whose path is unknown. Add `signature` to the file to create it again",
        ),
        request.is_unversioned.then_some(
            "has a source without ETags or times, so nothing shows that it still has the same files. To create it again, remove its `lock`",
        ),
    ];
    gap.into_iter().chain(others.into_iter().flatten()).collect()
}

/// Returns the pin's keys and values for the file, without those that have their defaults.
fn fields(details: &PinDetails, request: VersionRequest) -> Fields {
    let PinDetails { pin, rollout, .. } = details;
    let (spec, policy) = (&pin.settings, pin.settings.policy.clone().unwrap_or_default());
    let is_all = spec.count.is_none() && spec.selector.as_ref().is_some_and(|labels| labels.is_empty());
    // Omit the step if the pin's source is a pin, because a step would make the entry request a new version.
    let step = latest(details).and_then(|it| it.step.filter(|_| !request.source.starts_with(PIN_SCHEME)));
    let lock = request.lock.map(|value| Lock::bind(&value, &request.source));
    let fields = [
        ("name", json!(pin.name), Value::Null),
        ("source", json!(request.source), Value::Null),
        ("lock", json!(lock), Value::Null),
        ("weights", json!(request.weights), Value::Null),
        ("include", json!(request.include), json!([])),
        ("exclude", json!(request.exclude), json!([])),
        ("keep_metadata", json!(request.keep_metadata), json!(false)),
        ("allow_incomplete", json!(request.allow_incomplete), json!(false)),
        ("model_id", json!(request.model.model_id), Value::Null),
        ("revision", json!(request.model.revision), Value::Null),
        ("format", json!(request.model.format), Value::Null),
        ("provider", json!(request.model.provider), Value::Null),
        ("url_prefix", json!(request.url_prefix), Value::Null),
        ("chunk_size", json!(request.chunk_size), Value::Null),
        ("signature", json!(request.signature), Value::Null),
        ("step", json!(step), Value::Null),
        ("to", json!(spec.target_nodes), Value::Null),
        ("all", json!(is_all), json!(false)),
        ("selector", json!(spec.selector), json!({})),
        ("count", json!(spec.count), Value::Null),
        ("keep", json!(spec.keep), json!(2)),
        ("keep_last_copy", json!(details.keep_last_copy), json!(false)),
        ("min_ready", json!(rollout.min_ready), json!(MinReady::ALL)),
        ("max_reloading", json!(rollout.max_reloading), Value::Null),
        ("seed", json!(spec.seed_node_id), Value::Null),
        ("seeds", json!(spec.seeds), json!(1)),
        (
            "max_attempts",
            json!(policy.max_attempts),
            json!(DEFAULT_MAX_ATTEMPTS),
        ),
        ("deadline", json!(policy.deadline_s), Value::Null),
        ("priority", json!(spec.priority), json!(0)),
    ];
    let changed = fields
        .into_iter()
        .filter(|(_, value, default)| !value.is_null() && value != default);
    changed.map(|(key, value, _)| (key, value)).collect()
}

fn object(fields: &Fields) -> Map<String, Value> {
    fields
        .iter()
        .map(|(key, value)| (key.to_string(), value.clone()))
        .collect()
}

/// Writes the pins as YAML. The values are written as JSON, which is valid YAML.
fn yaml(pins: &[Fields]) -> String {
    let pin = |fields: &Fields| {
        let lines = Vec::from_iter(fields.iter().map(|(key, value)| format!("{key}: {value}\n")));
        format!("  - {}", lines.join("    "))
    };
    let has_lock = pins.iter().flatten().any(|(key, _)| *key == "lock");
    let advice = if has_lock { LOCK_ADVICE } else { "" };
    format!("{advice}pins:\n{}", String::from_iter(pins.iter().map(pin)))
}
