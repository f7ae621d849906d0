//! Finds the model version that a name on the command line means.

use super::list;
use crate::{
    api::{Api, PAGE},
    cli::ModelName,
    error::Failure,
    output::names,
};
use mooncake_proto::{
    api::{MODEL_SCHEME, ModelView, ProblemCode, RefList, Warning},
    catalog::MAIN,
    ids::ModelRef,
    names::{Reading, abbreviates, abbreviates_subset, short_ref},
};

const MIN_PREFIX_DIGITS: usize = 4;

/// The branches and tags of one model, or of all.
pub(super) async fn refs(api: &Api, model_id: Option<&str>) -> Result<RefList, Failure> {
    let mut all = RefList::default();
    loop {
        let mut query = vec![("limit", PAGE.to_string())];
        query.extend(model_id.map(|id| ("model_id", id.to_owned())));
        query.extend(all.next_page_token.take().map(|token| ("page_token", token)));
        let page: RefList = api.get(&["api", "v1", "models", "refs"], &query).await?;
        all.models.extend(page.models);
        all.next_page_token = page.next_page_token;
        if all.next_page_token.is_none() {
            return Ok(all);
        }
    }
}

/// The branches and tags of the model in any form of its name.
pub(super) async fn refs_of(api: &Api, text: &str) -> Result<RefList, Failure> {
    for reading in Reading::all(text) {
        let list = refs(api, Some(reading.id)).await?;
        if !list.models.is_empty() {
            return Ok(list);
        }
    }
    Ok(RefList::default())
}

/// Like [`refs`], but an older master has none.
async fn known_refs(api: &Api, model_id: &str) -> Result<RefList, Failure> {
    match refs(api, Some(model_id)).await {
        Err(error) if error.is(ProblemCode::NotFound) => Ok(RefList::default()),
        other => other,
    }
}

/// The versions that the name matches, and the others of the same model.
pub(crate) async fn find(api: &Api, text: &str) -> Result<(Vec<ModelView>, Vec<ModelView>), Failure> {
    let (readings, mut others) = (Reading::all(text), Vec::new());
    for is_exact in [true, false] {
        let all = match is_exact {
            true => None,
            false => Some(list(api, None).await?.models),
        };
        for reading in &readings {
            let mut versions = match &all {
                None => list(api, Some(reading.id)).await?.models,
                Some(all) => under_any_id(api, reading.id, all).await?,
            };
            versions.retain(|view| reading.fits(&view.model_ref));
            let matching = select(api, reading, &versions).await?;
            if !matching.is_empty() {
                return Ok((matching, versions));
            }
            others = if others.is_empty() { versions } else { others };
        }
    }
    Ok((Vec::new(), others))
}

/// The versions of the model under its current and former ids, in any letter case.
async fn under_any_id(api: &Api, id: &str, all: &[ModelView]) -> Result<Vec<ModelView>, Failure> {
    let known = known_refs(api, id).await?.models;
    let ids = known
        .iter()
        .flat_map(|known| known.former_ids.iter().chain([&known.model_id]));
    let ids = Vec::from_iter(ids.map(String::as_str).chain([id]));
    let is_meant = |view: &&ModelView| {
        ids.iter()
            .any(|id| id.eq_ignore_ascii_case(&view.model_ref.model_id))
    };
    Ok(all.iter().filter(is_meant).cloned().collect())
}

/// By revision, or else by an abbreviation or the commit id that engines see, or else by branch or tag.
async fn select(api: &Api, reading: &Reading<'_>, versions: &[ModelView]) -> Result<Vec<ModelView>, Failure> {
    let those = |test: &dyn Fn(&ModelView) -> bool| {
        Vec::from_iter(versions.iter().filter(|view| test(view)).cloned())
    };
    let exact = those(&|view| {
        reading
            .revision
            .is_none_or(|revision| view.model_ref.revision == revision)
    });
    let Some(revision) = reading
        .revision
        .filter(|_| exact.is_empty() && !versions.is_empty())
    else {
        return Ok(exact);
    };
    let is_hex = revision.len() >= MIN_PREFIX_DIGITS && revision.bytes().all(|b| b.is_ascii_hexdigit());
    let abbreviated = those(&|view| {
        let full = &view.model_ref.revision;
        (is_hex && full.starts_with(revision))
            || abbreviates_subset(revision, full)
            || view.root.as_ref().is_some_and(|root| abbreviates(revision, root))
    });
    if !abbreviated.is_empty() {
        return Ok(abbreviated);
    }
    let known = known_refs(api, reading.id).await?.models;
    let named = known
        .iter()
        .flat_map(|known| &known.refs)
        .find(|named| named.name == short_ref(revision));
    Ok(those(&|view| {
        named.is_some_and(|named| named.versions.contains(&view.model_ref))
    }))
}

/// The source that names exactly the staged version which `text` means, if there is one.
pub(crate) async fn staged_source(api: &Api, text: &str) -> Result<Option<String>, Failure> {
    let versions = find(api, text).await?.0;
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
    let mut versions = find(api, text).await?.0;
    if versions.len() > 1 {
        let main = find(api, &format!("{text}@{MAIN}")).await?.0;
        versions = if main.is_empty() { versions } else { main };
    }
    if versions.is_empty() {
        crate::output::warn(&[Warning {
            code: "base_ignored".into(),
            pointer: None,
            detail: format!("the base {text:?} is ignored: there is no such model. See `mooncakectl models`"),
        }]);
    } else if versions.len() > 1 {
        let versions = names(versions.iter().map(|view| &view.model_ref));
        return Err(Failure::Usage(format!(
            "--base {text:?} is ambiguous. Name one of {versions}"
        )));
    }
    Ok(versions.pop().map(|view| view.model_ref))
}

/// The one version that the name and its options match.
pub(super) async fn resolve(api: &Api, name: &ModelName) -> Result<ModelView, Failure> {
    let text = &name.model;
    let (mut versions, others) = find(api, text).await?;
    let fits = |wanted: &Option<String>, value: &String| wanted.as_ref().is_none_or(|w| w == value);
    versions
        .retain(|v| fits(&name.format, &v.model_ref.format) && fits(&name.provider, &v.model_ref.provider));
    let list = |versions: &[ModelView]| names(versions.iter().map(|v| &v.model_ref));
    Err(Failure::Usage(match versions.len() {
        1 => return Ok(versions.remove(0)),
        0 if others.is_empty() => format!("there is no model {text:?}. See `mooncakectl models`"),
        0 => format!("no version matches {text:?}. Known versions: {}", list(&others)),
        _ => format!(
            "{text:?} is ambiguous: {}. Give the full revision, --format or --provider",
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
