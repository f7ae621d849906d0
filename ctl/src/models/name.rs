//! Finds the model version that a name on the command line means.

use crate::{api::Api, cli::ModelName, error::Failure, output::names};
use mooncake_proto::{
    api::{MODEL_SCHEME, ModelView, RefList, Warning, WarningCode},
    ids::ModelRef,
    names::Reading,
};

/// The branches and tags of the model in any form of its name.
pub(super) async fn refs_of(api: &Api, text: &str) -> Result<RefList, Failure> {
    for reading in Reading::all(text) {
        let list = api.refs(Some(reading.id)).await?;
        if !list.models.is_empty() {
            return Ok(list);
        }
    }
    Ok(RefList::default())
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

/// What `--base` names. A base may have been evicted, which must not fail a command that worked the day before.
pub async fn find_base(api: &Api, text: Option<&str>) -> Result<Option<ModelRef>, Failure> {
    let Some(text) = text else { return Ok(None) };
    let mut versions = api.find_bases(text).await?;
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

/// The one version that the name and its options match.
pub(super) async fn resolve(api: &Api, name: &ModelName) -> Result<ModelView, Failure> {
    let text = &name.model;
    let (mut versions, others) = api.find_models(text).await?;
    let fits = |wanted: &Option<String>, value: &String| wanted.as_ref().is_none_or(|w| w == value);
    versions
        .retain(|v| fits(&name.format, &v.model_ref.format) && fits(&name.provider, &v.model_ref.provider));
    let list = |versions: &[ModelView]| names(versions.iter().map(|v| &v.model_ref));
    Err(Failure::Usage(match versions.len() {
        1 => return Ok(versions.remove(0)),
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
        let encoded = String::from_iter(url::form_urlencoded::byte_serialize(part.as_bytes()));
        encoded.replace('+', "%20").replace("%2F", "/")
    });
    format!("{MODEL_SCHEME}{id}@{revision}?format={format}&provider={provider}")
}
