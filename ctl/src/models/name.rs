//! Finds the model version that a name on the command line means.
//!
//! `pin://NAME` means a pin's current version. So does a bare pin name, unless it also names exactly one version.

use super::ModelName;
use crate::{
    api::Api,
    error::Failure,
    output::{names, note},
};
use mooncake_proto::{
    api::{MODEL_SCHEME, ModelView, PIN_SCHEME, PinDetails, RefList, Warning, WarningCode, parse_pin_name},
    ids::ModelRef,
    names::{Reading, label},
};
use url::form_urlencoded;

/// Rewrites a `model://` source as a name that [`Reading`] parses. Other text is unchanged.
pub(crate) fn plain_name(text: &str) -> String {
    let Some(source) = text.strip_prefix(MODEL_SCHEME) else {
        return text.into();
    };
    let (name, query) = source.split_once('?').unwrap_or((source, ""));
    // Percent-decode the name. Escape `+` and `&` first, because they are special only in a query.
    let field = format!("={}", name.replace('+', "%2B").replace('&', "%26"));
    let name = String::from_iter(form_urlencoded::parse(field.as_bytes()).map(|(_, name)| name));
    let (mut provider, mut format) = (None, None);
    for (key, value) in form_urlencoded::parse(query.as_bytes()) {
        match &*key {
            "provider" => provider = Some(value),
            "format" => format = Some(value),
            _ => return text.into(),
        }
    }
    match (provider, format) {
        (Some(provider), Some(format)) => format!("{name} ({provider}, {format})"),
        (Some(provider), None) => format!("{provider}/{name}"),
        (None, Some(format)) => format!("{name} ({format})"),
        (None, None) => name,
    }
}

/// Parses `NAME` or `pin://NAME`.
pub(crate) fn pin_name(text: &str) -> Result<String, String> {
    parse_pin_name(text.trim_prefix(PIN_SCHEME))
}

/// The pin that `text` names, if the caller can see one.
async fn named_pin(api: &Api, text: &str) -> Result<Option<PinDetails>, Failure> {
    let Ok(name) = pin_name(text) else { return Ok(None) };
    match api.find_pin(&name).await {
        Err(mooncake_api_client::Error::Refused(_)) => Ok(None),
        other => Ok(other?),
    }
}

/// If `source` is `pin://NAME` and that pin has a pending update, prints how to name the update instead. Errors are
/// ignored.
pub(crate) async fn note_pending_source(api: &Api, source: &str) {
    if source.starts_with(PIN_SCHEME)
        && let Ok(Some(details)) = named_pin(api, source).await
    {
        note_pending(api, &details).await;
    }
}

async fn note_pending(api: &Api, PinDetails { pin, rollout, .. }: &PinDetails) {
    let Some(update) = &pin.pending else { return };
    let exact = source_of(&update.model_ref);
    let short = exact.split_once('?').map_or(&*exact, |(short, _)| short);
    let source = match staged_source(api, &plain_name(short)).await {
        Ok(Some(found)) if found == exact => short.into(),
        _ => format!("'{exact}'"),
    };
    note(format!(
        "{PIN_SCHEME}{} is the current version, {}. For its {} update, use {source}",
        pin.name,
        names([label(&pin.current.model_ref, None)]),
        if rollout.held { "held" } else { "pending" }
    ));
}

/// The model id of the version that `text` names.
pub(crate) async fn find_id(api: &Api, text: &str) -> Result<Option<String>, Failure> {
    Ok(match api.find_models(&plain_name(text)).await?.0.first() {
        Some(view) => Some(view.model_ref.model_id.clone()),
        None => named_pin(api, text)
            .await?
            .map(|details| details.pin.current.model_ref.model_id),
    })
}

/// Returns the branches and tags of the model that `text` names, in any form of its name.
pub(super) async fn refs_of(api: &Api, text: &str) -> Result<RefList, Failure> {
    for reading in Reading::all(text) {
        let list = api.refs(Some(reading.id)).await?;
        if !list.models.is_empty() {
            return Ok(list);
        }
    }
    match find_id(api, text).await? {
        Some(id) => Ok(api.refs(Some(&id)).await?),
        None => Ok(RefList::default()),
    }
}

/// The source that names exactly the staged version which `text` means, if there is one.
pub(crate) async fn staged_source(api: &Api, text: &str) -> Result<Option<String>, Failure> {
    let versions = api.find_models(text).await?.0;
    let source = |view: &ModelView| source_of(&view.model_ref);
    match &versions[..] {
        [] | [_] => Ok(versions.first().map(source)),
        _ => Err(Failure::Usage(format!(
            "{text:?} is ambiguous. Name one of {}",
            names(versions.iter().map(source))
        ))),
    }
}

/// Resolves `--base`. A missing base is not an error: it may have been evicted, which must not fail a command that
/// worked the day before.
pub(crate) async fn find_base(api: &Api, text: Option<&str>) -> Result<Option<ModelRef>, Failure> {
    let Some(text) = text else { return Ok(None) };
    let mut versions = api.find_bases(&plain_name(text)).await?;
    if versions.len() != 1
        && let Some(details) = named_pin(api, text).await?
    {
        return Ok(Some(details.pin.current.model_ref));
    }
    if versions.is_empty() {
        let detail =
            format!("the base {text:?} is ignored: there is no such model. See `mooncakectl models`");
        crate::output::warn(&[Warning::new(WarningCode::BaseIgnored, detail)]);
    } else if versions.len() > 1 {
        let versions = names(versions);
        return Err(Failure::Usage(format!(
            "--base {text:?} is ambiguous. Name one of {versions}"
        )));
    }
    Ok(versions.pop())
}

/// What a command does with a version. A deletion does not accept a pin's name, because a pin's version changes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    Read,
    Delete,
}

/// The one version that the name and its options match.
pub(super) async fn resolve(api: &Api, name: &ModelName, purpose: Purpose) -> Result<ModelView, Failure> {
    let text = &name.model;
    let (mut versions, mut others) = api.find_models(&plain_name(text)).await?;
    versions.retain(|view| name.fits(&view.model_ref));
    if versions.len() != 1
        && let Some(details) = named_pin(api, text).await?
    {
        let (pin, current) = (&details.pin.name, &details.pin.current.model_ref);
        if purpose == Purpose::Read {
            note_pending(api, &details).await;
            others = api.models(Some(&current.model_id)).await?.models;
            versions.clone_from(&others);
            versions.retain(|view| view.model_ref == *current && name.fits(current));
            if versions.is_empty() && name.fits(current) {
                return Err(Failure::usage(format!(
                    "no node has {current} yet. See `mooncakectl pin get {pin}`"
                )));
            }
        } else if versions.is_empty() {
            return Err(Failure::usage(format!(
                "{text:?} is a pin. Name a version that `mooncakectl pin get {pin}` lists, or run `mooncakectl pin delete {pin}`"
            )));
        }
    }
    let list = |versions: &[ModelView]| names(versions.iter().map(|v| &v.model_ref));
    Err(Failure::Usage(match versions.len() {
        1 => return Ok(versions.remove(0)),
        0 if others.is_empty() && text.starts_with(PIN_SCHEME) => {
            format!("there is no pin {text:?}. See `mooncakectl pin list`")
        }
        0 if others.is_empty() => format!("there is no model {text:?}. See `mooncakectl models`"),
        0 => format!("no version matches {text:?}. Known versions: {}", list(&others)),
        _ => format!(
            "{text:?} is ambiguous: {}. Add @ and a branch, tag or revision, or pass --format or --provider",
            list(&versions)
        ),
    }))
}

/// The source that names exactly this staged version.
pub(crate) fn source_of(model: &ModelRef) -> String {
    let [id, revision, format, provider] = model.components().map(|(_, part)| {
        let encoded = String::from_iter(form_urlencoded::byte_serialize(part.as_bytes()));
        encoded.replace('+', "%20").replace("%2F", "/")
    });
    format!("{MODEL_SCHEME}{id}@{revision}?format={format}&provider={provider}")
}

/// Whether `text` names the version's revision, in full or abbreviated as it is printed. Unlike a branch, a revision
/// cannot move.
pub(super) fn has_revision(text: &str, model: &ModelRef) -> bool {
    let (text, printed) = (plain_name(text), label(model, None));
    let mut revisions = Reading::all(&text)
        .into_iter()
        .filter_map(|reading| reading.revision);
    revisions
        .any(|revision| revision == model.revision || format!("{}@{revision}", model.model_id) == printed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn model_urls_are_decoded_to_plain_names_and_other_text_is_unchanged() {
        for (source, name) in [
            ("model://a%20b/c@d+e&f=g", "a b/c@d+e&f=g"),
            ("model://m@r?format=f", "m@r (f)"),
            ("model://m@r?provider=p", "p/m@r"),
            ("model://m@r?format=f&provider=p", "m@r (p, f)"),
            ("model://m@r?typo=f", "model://m@r?typo=f"),
            ("m%20@r", "m%20@r"),
        ] {
            assert_eq!(plain_name(source), name);
        }
    }
}
