//! `pin export`: prints the pins as a file for `apply`.

use super::{file, request};
use crate::{
    api::Api,
    error::Failure,
    output::{Format, note},
};
use mooncake_proto::{
    api::{MODEL_SCHEME, MinReady, PIN_SCHEME, PinDetails, PinOutcome, PinSpec, PinTeam, ProblemCode},
    manifest::DEFAULT_MAX_ATTEMPTS,
    text::escape_json,
};
use serde_json::{Map, Value, json};
use std::path::Path;

/// Keys of the file and their values, in the order in which they are printed.
type Fields = Vec<(&'static str, Value)>;

pub(super) async fn run(api: &Api, format: Format) -> Result<(), Failure> {
    let mut pins = Vec::new();
    for listed in api.pins().await?.pins {
        let name = &listed.pin.name;
        match api.find_pin(name).await? {
            Some(details) if details.owner.is_none() && details.team != Some(PinTeam::Other) => {
                pins.push(entry(api, &details).await?)
            }
            _ => note(format!(
                "pin {name} is left out, because a controller or another team manages it"
            )),
        }
    }
    if pins.is_empty() {
        return Err(Failure::usage("there are no pins to export"));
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

/// The pin with the first source that still gives its version. `pin://NAME` always does, but cannot create the pin again.
async fn entry(api: &Api, details: &PinDetails) -> Result<Fields, Failure> {
    let name = &details.pin.name;
    let with = |source: Fields| [vec![("name", json!(name))], source, settings(details)].concat();
    for fields in sources(details).into_iter().map(with) {
        match is_unchanged_by(api, &fields).await {
            Ok(true) => return Ok(fields),
            Err(error @ Failure::Unreachable(_)) => return Err(error),
            Ok(false) => {}
            Err(error) if error.is(ProblemCode::Forbidden) => {
                note(format!(
                    "warning: this token may not check whether the source of pin {name} still gives its version"
                ));
                return Ok(fields);
            }
            Err(error) => {
                note(format!("pin {name}: cannot check its source: {error}"));
                break;
            }
        }
    }
    note(format!(
        "pin {name} names itself as its source, because no URL or path is known to give its version now. The file has only its settings"
    ));
    Ok(with(vec![("source", json!(format!("{PIN_SCHEME}{name}")))]))
}

/// The ways in which the latest version may have been requested. A local path counts only if it is here to be checked.
fn sources(details: &PinDetails) -> Vec<Fields> {
    let model = &details.pin.wanted().model_ref;
    let origin = details.versions.iter().find(|it| it.model_ref == *model);
    let Some(url) = origin
        .and_then(|origin| origin.source.as_ref())
        .filter(|url| url.contains("://") || Path::new(url).is_dir() || Path::new(url).is_file())
    else {
        return Vec::new();
    };
    // Another pin's version changes, so each `apply` would follow it.
    if url.starts_with(PIN_SCHEME) || url.starts_with(MODEL_SCHEME) {
        let source = format!("{MODEL_SCHEME}{}@{}", model.model_id, model.revision);
        return vec![vec![("source", json!(source))]];
    }
    let values = |key: &str| {
        let texts = details
            .filters
            .iter()
            .filter_map(|filter| filter.strip_prefix(&format!("--{key} ")));
        Vec::from_iter(texts.map(|text| serde_json::from_str(text).unwrap_or(text.to_owned())))
    };
    let mut fields = vec![("source", json!(url))];
    fields.extend(values("weights").pop().map(|weights| ("weights", json!(weights))));
    let patterns = ["include", "exclude"].map(|key| (key, json!(values(key))));
    fields.extend(
        patterns
            .into_iter()
            .filter(|(_, patterns)| *patterns != json!([])),
    );
    let names = [
        ("model_id", json!(model.model_id)),
        ("format", json!(model.format)),
        ("provider", json!(model.provider)),
        ("revision", json!(model.revision)),
    ];
    Vec::from_iter((0..=names.len()).map(|count| [&fields, &names[..count]].concat()))
}

/// The settings that differ from their defaults.
fn settings(
    PinDetails {
        pin,
        rollout,
        keep_last_copy,
        ..
    }: &PinDetails,
) -> Fields {
    let (spec, policy) = (&pin.settings, pin.settings.policy.clone().unwrap_or_default());
    let is_all = spec.count.is_none() && spec.selector.as_ref().is_some_and(|labels| labels.is_empty());
    let fields = [
        ("to", json!(spec.target_nodes), Value::Null),
        ("all", json!(is_all), json!(false)),
        ("selector", json!(spec.selector), json!({})),
        ("count", json!(spec.count), Value::Null),
        ("keep", json!(spec.keep), json!(2)),
        ("keep_last_copy", json!(keep_last_copy), json!(false)),
        ("min_ready", json!(rollout.min_ready), json!(MinReady::ALL)),
        (
            "max_reloading",
            json!(rollout.max_reloading),
            json!(MinReady::ALL),
        ),
        ("hold", json!(rollout.held), json!(false)),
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

async fn is_unchanged_by(api: &Api, fields: &Fields) -> Result<bool, Failure> {
    let text = json!({"pins": [object(fields)]}).to_string();
    let entry = file::parse(&text, Path::new(""))
        .map_err(Failure::usage)?
        .remove(0);
    let (mut request, _) = request(api, &entry.name, Some(&entry.source), &entry.args, true).await?;
    (request.pin.settings, request.pin.dry_run) = (entry.args.settings(PinSpec::default())?, true);
    Ok(api.apply_pin(&request.pin).await?.outcome == PinOutcome::Unchanged)
}

fn object(fields: &Fields) -> Map<String, Value> {
    fields
        .iter()
        .map(|(key, value)| (key.to_string(), value.clone()))
        .collect()
}

/// JSON values are YAML too.
fn yaml(pins: &[Fields]) -> String {
    let pin = |fields: &Fields| {
        let lines = Vec::from_iter(fields.iter().map(|(key, value)| format!("{key}: {value}\n")));
        format!("  - {}", lines.join("    "))
    };
    format!("pins:\n{}", String::from_iter(pins.iter().map(pin)))
}
