//! Sources that name a version which the cluster already has: `model://ID@REVISION` and `pin://NAME`.

use super::{Origin, Resolved};
use crate::{caller::Access, problem::ApiError};
use mooncake_proto::{
    api::{ListSource, MODEL_SCHEME, PIN_SCHEME, ProblemCode, SourceOptions, VersionRequest},
    ids::{ModelRef, NodeId},
    names::hub_commit,
    source::at_commit,
    text::cut,
};
use mooncake_state::{RefName, State};
use percent_encoding::percent_decode_str;

/// The most versions that an error lists.
const MAX_LISTED: usize = 5;

pub(crate) struct Staged {
    /// The staged version. Its `name` is the branch or tag that a pin on it moves.
    pub version: Resolved,
    /// The options that selected the version's files.
    pub options: SourceOptions,
    /// The stored request of a pin that has the version, so that an export does not depend on that pin.
    pub request: Option<VersionRequest>,
    pub listed_by: Option<NodeId>,
}

/// Whether the request selects files, signs them or renames the model.
pub(crate) fn has_options(list: &ListSource) -> bool {
    let request = &list.request;
    !(request.include.is_empty() && request.exclude.is_empty())
        || request.keep_metadata
        || request.model != Default::default()
        || list.weights.is_some()
        || list.signature.is_some()
}

impl Staged {
    /// Finds the staged version that the source names. Returns `None` if the source is of another kind.
    pub fn find(state: &State, access: &Access, list: &ListSource) -> Result<Option<Self>, ApiError> {
        let source = list.request.source.trim();
        let (model, pin) = if let Some(name) = source.strip_prefix(PIN_SCHEME) {
            let pin = state.pin(name).filter(|_| access.sees_pin(state, name));
            let detail = || {
                format!(
                    "there is no pin {:?} to take a version from. List the pins",
                    cut(name)
                )
            };
            let content = &pin
                .ok_or_else(|| ApiError::new(ProblemCode::PinNotFound, detail()))?
                .current
                .content;
            (&content.model, Some((name, content)))
        } else if let Some(name) = source.strip_prefix(MODEL_SCHEME) {
            (named(state, access, name)?, None)
        } else {
            return Ok(None);
        };
        if has_options(list) {
            let detail = "a staged version keeps its name and files. Omit the options that select files, sign them or name the model";
            return Err(ApiError::invalid("/source", detail));
        }
        if !state.is_sealed(model) {
            let detail =
                format!("{model} has not been staged on any node yet. Wait for that, or give its source");
            return Err(ApiError::new(ProblemCode::ModelNotFound, detail));
        }
        let sources = pin
            .map(|(_, content)| content.sources)
            .or(state.origin_sources(model));
        let default = hub_commit(model).map_or(RefName::Default, |_| RefName::Commit);
        let request = pin.and_then(|(name, _)| state.pin_request(name, model));
        let (name, options) = request
            .map(|(name, options)| (name.clone(), options.clone()))
            .unzip();
        // Sources are read with the rights of whoever named them, so reuse them only for a caller with the same scope.
        let sources = sources.filter(|sources| state.source_scope(model, sources) == access.scope());
        let mut version = Resolved::from_state(state, model, sources)?;
        (version.origin, version.name) = (Origin::Staged, Some(name.unwrap_or(default).into()));
        Ok(Some(Self {
            version,
            options: options.unwrap_or_default(),
            request: inherited_request(state, access, model, pin.map(|(name, _)| name)),
            listed_by: pin.and_then(|(_, content)| content.listed_by.clone()),
        }))
    }
}

/// The request of the named pin for this version, or without a name that of any pin which the caller sees.
fn inherited_request(
    state: &State,
    access: &Access,
    model: &ModelRef,
    pin: Option<&str>,
) -> Option<VersionRequest> {
    let pins = state.pins_of(model).map(|(name, _)| name.as_str());
    let mut request = pins
        .filter(|name| pin.is_none_or(|pin| pin == *name) && access.sees_pin(state, name))
        .find_map(|name| state.version_request(name, model))?;
    // Only a `pin://` source inherits the branch or tag. Any other gets the source at the version's commit.
    let commit = hub_commit(model).filter(|_| pin.is_none());
    if let Some(source) = commit.and_then(|commit| at_commit(&request.source, commit)) {
        request.source = source;
    }
    Some(request)
}

/// The version that `ID@REVISION?format=FORMAT&provider=PROVIDER` names. Each part may be percent-encoded.
fn named<'a>(state: &'a State, access: &Access, text: &str) -> Result<&'a ModelRef, ApiError> {
    let invalid = || {
        let detail = format!(
            "write a staged version as {MODEL_SCHEME}ID@REVISION, optionally with ?format=FORMAT&provider=PROVIDER"
        );
        ApiError::invalid("/source", detail)
    };
    let (name, query) = text.split_once('?').unwrap_or((text, ""));
    let (id, revision) = name.split_once('@').ok_or_else(invalid)?;
    let [id, revision] = [id, revision].map(|part| percent_decode_str(part).decode_utf8_lossy());
    let models = state.model_versions().map(|(model, _)| model);
    let known = Vec::from_iter(models.filter(|model| model.model_id == id && access.sees(model)));
    let mut matching = Vec::from_iter(known.iter().copied().filter(|model| model.revision == revision));
    for (key, value) in url::form_urlencoded::parse(query.as_bytes()) {
        match &*key {
            "format" => matching.retain(|model| model.format == value),
            "provider" => matching.retain(|model| model.provider == value),
            _ => return Err(invalid()),
        }
    }
    let list = |models: &[&ModelRef]| {
        Vec::from_iter(models.iter().take(MAX_LISTED).map(ToString::to_string)).join(", ")
    };
    let (text, missing) = (cut(text), ProblemCode::ModelNotFound);
    Err(match matching[..] {
        [model] => return Ok(model),
        [] if known.is_empty() => ApiError::new(
            missing,
            format!("there is no model {text:?}. GET /api/v1/models lists the known ones"),
        ),
        [] => ApiError::new(
            missing,
            format!(
                "no version matches {text:?}. Known versions include {}",
                list(&known)
            ),
        ),
        _ => ApiError::invalid(
            "/source",
            format!(
                "{text:?} is ambiguous: {}. Add ?format=FORMAT&provider=PROVIDER",
                list(&matching)
            ),
        ),
    })
}
