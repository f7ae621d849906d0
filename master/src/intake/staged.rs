//! Sources that name a version which the cluster already has: `model://ID@REVISION` and `pin://NAME`.

use super::{Parsed, encode, name::Name};
use crate::{caller::Access, context::MasterContext, problem::ApiError, work::at_most};
use mooncake_proto::{
    api::{
        CreateJobRequest, FileSpec, MODEL_SCHEME, ManifestSpec, ModelSpec, PIN_SCHEME, ProblemCode,
        SourceOptions,
    },
    digest::Digest,
    ids::{ModelRef, NodeId},
    manifest::{Faults, Sources, ValidateOptions, examine},
    names::hub_commit,
    text::cut,
};
use mooncake_state::{RefName, State};
use percent_encoding::percent_decode_str;

/// The most versions that an error lists.
const MAX_LISTED: usize = 5;

pub(crate) struct Staged {
    pub model: ModelRef,
    pub size_bytes: u64,
    /// The branch or tag that a pin on it moves, and the options that selected its files.
    pub name: RefName,
    pub options: SourceOptions,
    pub listed_by: Option<NodeId>,
    manifest: Digest,
    /// The digest of the source list from which the version can be downloaded again.
    sources: Option<Digest>,
}

impl Staged {
    /// `None` if the source is of another kind. `has_options`: the request also selects files or renames the model.
    pub fn find(
        state: &State,
        access: &Access,
        source: &str,
        has_options: bool,
    ) -> Result<Option<Self>, ApiError> {
        let source = source.trim();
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
        if has_options {
            let detail = "a staged version keeps its name and files. Omit the options that select files, sign them or name the model";
            return Err(ApiError::invalid("/source", detail));
        }
        let Some(artifact) = state.artifact(model).filter(|artifact| artifact.seal.is_some()) else {
            let detail =
                format!("{model} has not been staged on any node yet. Wait for that, or give its source");
            return Err(ApiError::new(ProblemCode::ModelNotFound, detail));
        };
        let sources = pin
            .map(|(_, content)| content.sources)
            .or(state.origin_sources(model));
        let default = hub_commit(model).map_or(RefName::Default, |_| RefName::Commit);
        let request = pin.and_then(|(name, _)| state.pin_request(name, model));
        let (name, options) = request
            .map(|(name, options)| (name.clone(), options.clone()))
            .unzip();
        Ok(Some(Self {
            model: model.clone(),
            size_bytes: artifact.total_size_bytes,
            name: name.unwrap_or(default),
            options: options.unwrap_or_default(),
            listed_by: pin.and_then(|(_, content)| content.listed_by.clone()),
            manifest: artifact.manifest,
            // Sources are read with the rights of whoever named them, which must not pass to this caller or from it.
            sources: sources.filter(|sources| state.source_scope(model, sources) == access.scope()),
        }))
    }

    /// Validates `request`, which has no model or manifest. Also returns the paths and sizes of the files.
    pub async fn parse(
        &self,
        ctx: &MasterContext,
        request: CreateJobRequest,
        name: RefName,
    ) -> Result<(Parsed, ManifestSpec), ApiError> {
        // The stored manifest is valid, and converting it back could change its digest. An empty one stands in for it.
        let part = || Some("staged".to_owned());
        let file = |path, size_bytes| FileSpec {
            path: Some(path),
            size_bytes: Some(size_bytes),
            ..FileSpec::default()
        };
        let mut files = ManifestSpec {
            model_id: part(),
            revision: part(),
            format: part(),
            provider: part(),
            total_size_bytes: Some(0),
            files: Some(vec![file("staged".to_owned(), 0)]),
            ..ManifestSpec::default()
        };
        let request = CreateJobRequest {
            model: Some(ModelSpec {
                model_id: part(),
                revision: part(),
                format: part(),
                provider: part(),
            }),
            manifest: Some(files.clone()),
            ..request
        };
        let options = ValidateOptions {
            require_checksums: false,
        };
        let mut valid = examine(request, options).map_err(ApiError::faults)?.job;
        valid.warnings.clear();
        let (state, manifest, sources) = (ctx.consensus.state(), self.manifest, self.sources);
        let build = move || {
            valid.manifest = state.manifest(&manifest)?;
            let none = || Sources(vec![String::new(); valid.manifest.files.len()]);
            valid.sources = sources
                .and_then(|sources| state.sources(&sources))
                .unwrap_or_else(none);
            files.total_size_bytes = Some(valid.manifest.total_size_bytes);
            files.files = Some(
                valid
                    .manifest
                    .files
                    .iter()
                    .map(|f| file(f.path.clone(), f.size_bytes))
                    .collect(),
            );
            Some((encode(valid, Faults::default()), files))
        };
        let deleted = || ApiError::new(ProblemCode::ModelNotFound, format!("{} was deleted", self.model));
        let (mut parsed, files) = at_most(ctx.slots.large_parses.clone(), "manifest reader", build)
            .await?
            .ok_or_else(deleted)?;
        let mut named = Name::default();
        named.naming.name = name;
        parsed.name = Some(named);
        Ok((parsed, files))
    }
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
    let models = state.artifacts().map(|(model, _)| model);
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
