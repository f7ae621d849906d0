//! Validates a pin request, and resolves its source or manifest in the same way as a job's.

use super::{MAX_SEEDS, parsers, source};
use crate::{
    caller::Access,
    context::MasterContext,
    http::error::ApiError,
    intake::{self, Caller, Inline, Parsed, Seeding, SlowListings, Staged, put_blobs},
    request::{MAX_SOURCE_REQUEST_BYTES, json::read_json},
    work::at_most,
};
use bytes::Bytes;
use mooncake_files::lost_in_update;
use mooncake_proto::{
    api::{
        CreateJobRequest, ListRequest, ListSource, MODEL_SCHEME, ManifestSpec, MaxReloading, MinReady,
        OptionKind, PIN_SCHEME, PinRequest, PinSpec, SUPERSEDED, SourceOptions, Warning, parse_pin_name,
    },
    ids::{ModelRef, NodeId},
    manifest::{DEFAULT_MAX_ATTEMPTS, Faults, MAX_ATTEMPTS, MAX_DEADLINE_S, Manifest, PRIORITY_RANGE},
    names::is_subset,
    text::cut,
};
use mooncake_state::{PinContent, PinSettings, PinTerms, State, log::PinChange};
use std::{collections::BTreeMap, sync::Arc};

const DEFAULT_KEEP: u32 = 2;
const MAX_KEEP: u32 = 10;
/// Most nodes that a pin names or counts; their ids must fit into a log entry.
const MAX_NODES: u32 = 1024;
const MAX_OWNER_BYTES: usize = 512;
const MAX_SELECTOR_BYTES: usize = 4096;
/// Job validation requires a seed and a target, but a pin's nodes are chosen later.
const PLACEHOLDER_NODE: &str = "pin:1";

/// A valid request.
pub(in crate::http) struct ResolvedPin {
    pub name: String,
    pub if_generation: Option<u64>,
    pub dry_run: bool,
    pub owner: Option<String>,
    pub settings: PinSettings,
    pub keep_last_copy: Option<bool>,
    pub min_ready: Option<MinReady>,
    pub hold: Option<bool>,
    pub content: Option<PinContent>,
    pub warnings: Vec<Warning>,
    parsed: Option<Parsed>,
    options: SourceOptions,
    source: Option<String>,
    retry: bool,
    resume_reloads: bool,
    max_reloading: Option<MaxReloading>,
    step: Option<u64>,
    began: u64,
    unless_superseded: bool,
}

impl ResolvedPin {
    pub async fn new(
        ctx: &Arc<MasterContext>,
        listings: &SlowListings,
        access: &Access,
        body: Bytes,
    ) -> Result<Self, ApiError> {
        let body_bytes = body.len();
        let request: PinRequest = at_most(parsers(&ctx.slots, body_bytes), "pin parser", move || {
            read_json(&body)
        })
        .await??;
        access.set_dry_run(request.dry_run);
        let typed = request.typed_source.as_ref().or(request.source.as_ref());
        let mut pin = Self {
            name: parse_pin_name(&request.name).map_err(|why| ApiError::invalid("/name", why))?,
            if_generation: request.if_generation,
            dry_run: request.dry_run,
            owner: request.owner.map(check_owner).transpose()?,
            settings: settings(request.settings)?,
            keep_last_copy: request.keep_last_copy,
            min_ready: request.min_ready,
            hold: request.hold,
            content: None,
            warnings: Vec::new(),
            parsed: None,
            options: SourceOptions::default(),
            source: typed.map(|source| without_secrets(source)),
            retry: request.retry,
            resume_reloads: request.resume_reloads,
            max_reloading: request.max_reloading,
            step: request.step,
            began: request.began.unwrap_or(ctx.consensus.state().applied_index),
            unless_superseded: request.unless_superseded,
        };
        pin.check_access(&ctx.consensus.state(), access)?;
        let matching = pin.check_nodes(ctx)?;
        let options = ListRequest {
            include: request.include,
            exclude: request.exclude,
            keep_metadata: request.keep_metadata,
            model: request.model,
            ..Default::default()
        };
        let weights = source::check_weights(request.weights)?;
        source::check_signature(request.signature.as_deref())?;
        let filters = match request.source {
            Some(_) => SourceOptions::new(
                options.model.model_id.as_deref(),
                weights.as_deref(),
                &options.include,
                &options.exclude,
            ),
            None => SourceOptions::parse(request.filters),
        };
        let invalid = |detail: &str| Err(ApiError::invalid("/source", detail));
        let has_options =
            options != ListRequest::default() || weights.is_some() || request.signature.is_some();
        let source = request.source.as_deref().unwrap_or_default();
        let staged = Staged::find(&ctx.consensus.state(), access, source, has_options)?;
        match (request.source, request.manifest, staged) {
            (Some(_), Some(_), _) => return invalid("give either a source or a manifest"),
            (_, _, Some(staged)) => {
                let state = ctx.consensus.state().state;
                let mut others = state
                    .pins_of(&staged.model)
                    .filter(|(name, _)| access.sees_pin(&state, name));
                pin.step = pin
                    .step
                    .or(others.find_map(|(name, _)| state.pin_step(name, &staged.model)));
                let (mut parsed, files) = staged.parse(ctx, placeholder(), staged.name.clone()).await?;
                parsed.authorize(ctx, access).await?;
                parsed.decide_name(ctx, true).await?;
                pin.warnings.extend(pin.lost_files(ctx, &files).await?);
                pin.set_content(
                    ctx,
                    access,
                    parsed,
                    request.base,
                    staged.listed_by,
                    staged.options,
                );
                // Its files are whatever they are, and no option was forgotten.
                pin.warnings.retain(|warning| !warning.code.ends_with("_dropped"));
                if !request.allow_incomplete {
                    pin.warnings.extend(pin.known_faults(ctx).await);
                }
            }
            (None, ..) if has_options => {
                return invalid(
                    "include, exclude, weights, signature, keep_metadata and model require a source",
                );
            }
            (Some(_), None, _) if body_bytes > MAX_SOURCE_REQUEST_BYTES => {
                return invalid(&format!(
                    "a request with a source has at most {} bytes",
                    MAX_SOURCE_REQUEST_BYTES
                ));
            }
            (Some(source), None, _) => {
                source::check_source(access, &source)?;
                let state = ctx.consensus.state();
                let versions = state.pin(&pin.name).into_iter().flat_map(|pin| pin.versions());
                let seeding = Seeding {
                    named: pin
                        .settings
                        .seed
                        .clone()
                        .filter(|seed| state.takes_new_work(seed)),
                    preferred: versions
                        .filter_map(|version| version.content.listed_by.clone())
                        .next(),
                    targets: &matching,
                };
                let mut list = ListSource::default();
                list.is_detailed = pin.dry_run;
                (list.request, list.weights) = (ListRequest { source, ..options }, weights);
                (list.signature, list.scope) = (request.signature, access.scope().cloned());
                drop(state);
                let (listing, seeds, _permit) =
                    intake::list_or_join(ctx, listings, Caller::Pin(&pin.name), list, seeding)
                        .await
                        .map_err(|error| access.explain(error))?;
                pin.warnings.extend(pin.lost_files(ctx, &listing.manifest).await?);
                let mut parsed = intake::parse_listing(ctx, listing, placeholder()).await?;
                parsed.authorize(ctx, access).await?;
                parsed.decide_name(ctx, true).await?;
                pin.set_content(
                    ctx,
                    access,
                    parsed,
                    request.base,
                    seeds.into_iter().next(),
                    filters,
                );
            }
            (None, Some(manifest), _) => {
                let check = move || {
                    let files = manifest.files.iter().flatten();
                    let files = files.filter_map(|file| file.path.as_deref().zip(file.size_bytes));
                    let mut warnings = mooncake_files::check_model(files, |_| None);
                    warnings.retain(mooncake_files::is_incomplete);
                    (manifest, warnings)
                };
                let (manifest, warnings) =
                    at_most(parsers(&ctx.slots, body_bytes), "pin parser", check).await?;
                pin.warnings.extend(pin.lost_files(ctx, &manifest).await?);
                let mut parsed = intake::parse_manifest(ctx, manifest, warnings, placeholder()).await?;
                // A push asks in advance whether the pin would take its version.
                if !pin.dry_run {
                    parsed.refuse_push()?;
                }
                parsed.authorize(ctx, access).await?;
                parsed.decide_name(ctx, true).await?;
                parsed.check_path(ctx, pin.settings.seed.as_ref()).await;
                pin.set_content(ctx, access, parsed, request.base, None, filters);
                if !request.allow_incomplete {
                    pin.warnings.extend(pin.known_faults(ctx).await);
                }
            }
            (None, None, _) if request.base.is_some() => {
                return invalid("base requires a source or a manifest");
            }
            (None, None, _) if request.step.is_some() => {
                return invalid("step requires a source or a manifest");
            }
            (None, None, _) => {}
        }
        // The warnings describe the pin as it is now, and it may have been created during the listing.
        pin.check_access(&ctx.consensus.state(), access)?;
        if !request.allow_incomplete && pin.supersession(&ctx.consensus.state()).is_none() {
            pin.check_complete(ctx)?;
        }
        Ok(pin)
    }

    /// Why the request must leave the pin alone, if it must.
    pub fn supersession(&self, state: &State) -> Option<Warning> {
        let model = &self.content.as_ref().filter(|_| self.unless_superseded)?.model;
        let latest = &state.pin(&self.name)?.latest().content.model;
        state.is_superseded(&self.name, model, self.began).then(|| Warning {
            code: SUPERSEDED.into(),
            pointer: None,
            detail: format!(
                "{model} is superseded: a rollback or a later update has set pin {} to {latest}, where it stays",
                self.name
            ),
        })
    }

    /// The pin's terms after this request.
    pub fn terms(&self, state: &State) -> PinTerms {
        state.changed_terms(&self.name, self.min_ready, self.hold, self.content.is_some())
    }

    /// Fails if the name belongs to a pin that the caller may not change.
    pub fn check_access(&self, state: &State, access: &Access) -> Result<(), ApiError> {
        let pin = state.pin(&self.name);
        let latest = pin
            .filter(|_| access.sees_pin(state, &self.name))
            .map(|pin| &pin.latest().content);
        if let Some(content) = self.content.as_ref().or(latest) {
            access.acts_on(&content.model);
        }
        access.check_pin_name(state, &self.name)?;
        match self.owner.is_some() && access.scope().is_some() {
            true => Err(access.denied("is scoped, and cannot act for a pin's owner. Omit `owner`")),
            false => Ok(()),
        }
    }

    /// Refuses a version that no engine could load, unless the pin already has it.
    fn check_complete(&self, ctx: &MasterContext) -> Result<(), ApiError> {
        let (state, Some(content)) = (ctx.consensus.state(), &self.content) else {
            return Ok(());
        };
        let known = state.pin(&self.name).and_then(|pin| pin.version(&content.model));
        let faults = self.warnings.iter().filter(|w| mooncake_files::is_incomplete(w));
        let faults = Vec::from_iter(faults.map(|warning| warning.detail.as_str()));
        if faults.is_empty() || known.is_some_and(|known| known.content.manifest == content.manifest) {
            return Ok(());
        }
        let detail = format!(
            "{} is incomplete: {}. To pin it anyway, set allow_incomplete (--allow-incomplete, or a Pin's allowIncomplete)",
            content.model,
            faults.join("; ")
        );
        Err(ApiError::invalid("/source", detail))
    }

    /// Commits the manifest and source list that `content` refers to.
    pub async fn store_blobs(&self, ctx: &MasterContext) -> Result<(), ApiError> {
        match &self.parsed {
            Some(parsed) => put_blobs(ctx, parsed, Inline::Nothing, false).await,
            None => Ok(()),
        }
    }

    /// Returns the matching nodes in service. Missing targets are only a warning, because they may join later.
    fn check_nodes(&mut self, ctx: &MasterContext) -> Result<Vec<NodeId>, ApiError> {
        let (state, settings) = (ctx.consensus.state(), &self.settings);
        // The seed of an existing pin may have left since.
        let earlier = state.pin(&self.name).and_then(|pin| pin.settings.seed.as_ref());
        if let Some(seed) = settings.seed.as_ref().filter(|seed| Some(*seed) != earlier) {
            source::known_node(&state, "/settings/seed_node_id", seed.as_str())?;
        }
        let matching = state
            .nodes()
            .filter(|(id, node)| state.takes_new_work(id) && settings.matches(id, &node.about.labels));
        let matching: Vec<_> = matching.map(|(id, _)| id.clone()).collect();
        let detail = match settings.nodes.iter().find(|id| state.node(id).is_none()) {
            Some(id) => format!("node {id} is not registered. It gets the model if it joins"),
            None if matching.len() < settings.count.unwrap_or(1) as usize => format!(
                "{} nodes in service match. Nodes that join later get the model{}",
                matching.len(),
                intake::label_advice(&state, &settings.selector)
            ),
            None => return Ok(matching),
        };
        self.warnings.push(Warning {
            code: "missing_nodes".into(),
            pointer: None,
            detail: format!("pin {}: {detail}", self.name),
        });
        Ok(matching)
    }

    /// Compares the files with those of the pin's current version.
    async fn lost_files(&self, ctx: &MasterContext, new: &ManifestSpec) -> Result<Option<Warning>, ApiError> {
        let current = {
            let state = ctx.consensus.state();
            let pin = state.pin(&self.name);
            pin.and_then(|pin| state.blob(&pin.current.content.manifest).cloned())
        };
        let Some(current) = current else { return Ok(None) };
        let new = new.files.iter().flatten();
        let new = Vec::from_iter(new.filter_map(|file| file.path.clone().zip(file.size_bytes)));
        let parsers = parsers(&ctx.slots, current.len());
        let check = move || {
            let old = Manifest::decode(&current).ok()?.files;
            lost_in_update(
                &Vec::from_iter(old.iter().map(|file| (&*file.path, file.size_bytes))),
                &Vec::from_iter(new.iter().map(|(path, size)| (&**path, *size))),
            )
        };
        Ok(at_most(parsers, "pin parser", check).await?.map(|what| Warning {
            code: "missing_shard".into(),
            pointer: None,
            detail: format!("it has {what}, unlike the pin's current version"),
        }))
    }

    /// What a node that has these very files finds in them.
    async fn known_faults(&self, ctx: &MasterContext) -> Option<Warning> {
        let (state, content) = (ctx.consensus.state().state, self.content.as_ref()?);
        state
            .artifact(&content.model)
            .filter(|artifact| artifact.manifest == content.manifest)?;
        Some(Warning {
            code: "missing_file".into(),
            pointer: None,
            detail: intake::known_fault(ctx, &state, &content.model).await?,
        })
    }

    /// The change that this request makes to the pin as it is in `state`.
    pub fn change(&self, state: &State) -> PinChange {
        let name = self.parsed.as_ref().and_then(|parsed| parsed.name.as_ref());
        // A pin that names itself as its source keeps the record of where its version came from.
        let source_pin = self
            .source
            .as_ref()
            .and_then(|source| source.strip_prefix(PIN_SCHEME));
        let own = self.content.as_ref().filter(|_| source_pin == Some(&self.name));
        let recorded = own.and_then(|content| state.pin_source(&self.name, &content.model));
        PinChange {
            name: self.name.clone(),
            generation: state.pin(&self.name).map_or(0, |pin| pin.generation),
            settings: self.settings.clone(),
            content: self.content.clone(),
            naming: name.map(|name| name.naming.clone()),
            options: name.map(|_| self.options.clone()).unwrap_or_default(),
            keep_last_copy: Some(self.keep_last_copy.unwrap_or(state.keeps_last_copy(&self.name))),
            terms: Some(self.terms(state)),
            owner: self.owner.clone(),
            source: recorded.or(self.source.as_deref()).map(Into::into),
            retry: self.retry,
            resume_reloads: self.resume_reloads,
            max_reloading: self.max_reloading,
            step: self.step,
            began: self.content.as_ref().map(|_| self.began),
            unless_superseded: self.unless_superseded,
        }
    }

    /// Takes a version that the caller may use.
    fn set_content(
        &mut self,
        ctx: &Arc<MasterContext>,
        access: &Access,
        mut parsed: Parsed,
        base: Option<ModelRef>,
        listed_by: Option<NodeId>,
        mut options: SourceOptions,
    ) {
        parsed.set_base(&ctx.consensus.state(), access, base);
        options.truncate();
        let state = ctx.consensus.state();
        let model = &parsed.valid.manifest.model;
        self.warnings
            .extend(dropped_filters(&state, &self.name, model, &options));
        self.warnings
            .extend(dropped_model_id(&state, &self.name, model, &options));
        self.warnings.extend(leaves_scope(&state, &self.name, model));
        self.options = options;
        self.warnings.append(&mut parsed.valid.warnings);
        self.content = Some(PinContent {
            model: parsed.valid.manifest.model.clone(),
            manifest: parsed.manifest.digest,
            sources: parsed.sources.digest,
            total_size_bytes: parsed.valid.manifest.total_size_bytes,
            listed_by,
        });
        self.parsed = Some(parsed);
    }
}

/// The source without the parts of a URL that can hold a password or a signature, and of bounded length.
fn without_secrets(source: &str) -> String {
    let source = source.trim();
    if source.starts_with('/') || source.starts_with(MODEL_SCHEME) {
        return cut(source).into();
    }
    let source = source.split(['?', '#']).next().unwrap_or_default();
    // In `hf://NAME@REVISION`, the name only looks like a user.
    match url::Url::parse(source) {
        Ok(mut url) if url.scheme() != "hf" && (!url.username().is_empty() || url.password().is_some()) => {
            let _ = (url.set_username(""), url.set_password(None));
            cut(url.as_str()).into()
        }
        _ => cut(source).into(),
    }
}

fn check_owner(owner: String) -> Result<String, ApiError> {
    if (1..=MAX_OWNER_BYTES).contains(&owner.len()) && owner.bytes().all(|b| b.is_ascii_graphic()) {
        return Ok(owner);
    }
    let detail = format!("use 1 to {MAX_OWNER_BYTES} printable ASCII characters without spaces");
    Err(ApiError::invalid("/owner", detail))
}

fn placeholder() -> CreateJobRequest {
    CreateJobRequest {
        seed_node_id: Some(PLACEHOLDER_NODE.into()),
        target_nodes: Some(vec![PLACEHOLDER_NODE.into()]),
        ..Default::default()
    }
}

/// Warns if an update to another version omits an option that selected the files of the pin's latest one.
fn dropped_filters(state: &State, name: &str, model: &ModelRef, options: &SourceOptions) -> Option<Warning> {
    let pin = state.pin(name)?;
    let latest = Some(&pin.latest().content.model).filter(|latest| *latest != model)?;
    let dropped = match state.pin_request(name, latest) {
        Some((_, earlier)) => {
            // A caller's own option is known only by its first word.
            let is_kept = |(kind, text): (_, &str)| {
                let is_same = |other: &str| {
                    kind != OptionKind::Other || other.split(' ').next() == text.split(' ').next()
                };
                options
                    .filters()
                    .any(|(other, text)| other == kind && is_same(text))
            };
            let dropped = earlier.filters().filter(|option| !is_kept(*option));
            Vec::from_iter(dropped.map(|(_, text)| text)).join(" ")
        }
        // An earlier release did not record them.
        None if is_subset(latest) && options.filters().next().is_none() => "--include or --exclude".into(),
        None => String::new(),
    };
    (!dropped.is_empty()).then(|| Warning {
        code: "filters_dropped".into(),
        pointer: None,
        detail: format!(
            "pin {name}: this update drops the filters of the version before it ({dropped}), and may stage more files. Repeat them with each source"
        ),
    })
}

/// Warns if the update gets another id because it omits the option that named the pin's latest version.
fn dropped_model_id(state: &State, name: &str, model: &ModelRef, options: &SourceOptions) -> Option<Warning> {
    let latest = &state.pin(name)?.latest().content.model;
    let was_named = state.pin_request(name, latest)?.1.has(OptionKind::ModelId);
    let is_dropped = was_named && !options.has(OptionKind::ModelId) && latest.model_id != model.model_id;
    is_dropped.then(|| Warning {
        code: "model_id_dropped".into(),
        pointer: None,
        detail: format!(
            "pin {name}: this update has the model id {}, so engines that load {1} keep the old version. Repeat --model-id {1} with each source",
            cut(&model.model_id),
            cut(&latest.model_id)
        ),
    })
}

/// Warns if the version would hide the pin from a team that created or updated it.
fn leaves_scope(state: &State, name: &str, model: &ModelRef) -> Option<Warning> {
    let (token, _) = state
        .pin_scopes(name)
        .filter(|_| state.team_of_pin(name).is_none())
        .find(|(_, scope)| !scope.has_model(&model.model_id))?;
    Some(Warning {
        code: "pin_leaves_scope".into(),
        pointer: None,
        detail: format!(
            "pin {name}: {} is outside the scope of token '{token}', which loses the pin while it keeps this version. To undo \
             that, roll back and set --keep 1",
            cut(&model.model_id)
        ),
    })
}

pub(super) fn check_selector(selector: &BTreeMap<String, String>) -> Result<(), String> {
    let bytes: usize = selector.iter().map(|(key, value)| key.len() + value.len()).sum();
    match bytes > MAX_SELECTOR_BYTES {
        true => Err(format!("the labels exceed {MAX_SELECTOR_BYTES} bytes")),
        false => Ok(()),
    }
}

/// Fills in the defaults, or reports every invalid field.
fn settings(spec: PinSpec) -> Result<PinSettings, ApiError> {
    let mut faults = Faults::default();
    let mut reject =
        |field: &str, detail: String| faults.push(format!("/settings/{field}"), "invalid", detail);
    let policy = spec.policy.unwrap_or_default();
    for (field, value, max) in [
        ("count", spec.count.map(u64::from), MAX_NODES.into()),
        ("keep", spec.keep.map(u64::from), MAX_KEEP.into()),
        ("seeds", spec.seeds.map(u64::from), MAX_SEEDS.into()),
        (
            "policy/max_attempts",
            policy.max_attempts.map(u64::from),
            MAX_ATTEMPTS.into(),
        ),
        ("policy/deadline_s", policy.deadline_s, MAX_DEADLINE_S),
    ] {
        if let Some(value) = value.filter(|value| !(1..=max).contains(value)) {
            reject(field, format!("{value} is not between 1 and {max}"));
        }
    }
    let priority = i8::try_from(spec.priority.unwrap_or(0)).unwrap_or(i8::MAX);
    if !PRIORITY_RANGE.contains(&priority) {
        reject(
            "priority",
            format!("must be {} to {}", PRIORITY_RANGE.start(), PRIORITY_RANGE.end()),
        );
    }
    if spec.target_nodes.is_some() == (spec.selector.is_some() || spec.count.is_some()) {
        reject("target_nodes", source::TARGETS_ADVICE.into());
    }
    if spec
        .target_nodes
        .as_ref()
        .is_some_and(|nodes| !(1..=MAX_NODES as usize).contains(&nodes.len()))
    {
        reject(
            "target_nodes",
            format!("name 1 to {MAX_NODES} nodes, or use a selector"),
        );
    }
    let selector = spec.selector.unwrap_or_default();
    if let Err(why) = check_selector(&selector) {
        reject("selector", why);
    }
    let mut node = |field: &str, text: &str| {
        NodeId::parse(text)
            .map_err(|why| reject(field, cut(&why).into()))
            .ok()
    };
    let named = spec
        .target_nodes
        .iter()
        .flatten()
        .take(MAX_NODES as usize)
        .enumerate();
    let settings = PinSettings {
        nodes: named
            .filter_map(|(at, text)| node(&format!("target_nodes/{at}"), text))
            .collect(),
        selector,
        count: spec.count,
        keep: spec.keep.unwrap_or(DEFAULT_KEEP),
        seed: spec.seed_node_id.and_then(|text| node("seed_node_id", &text)),
        extra_seeds: spec.seeds.unwrap_or(1).saturating_sub(1),
        priority,
        max_attempts: policy.max_attempts.unwrap_or(DEFAULT_MAX_ATTEMPTS),
        deadline_s: policy.deadline_s,
    };
    match faults.is_empty() {
        true => Ok(settings),
        false => Err(ApiError::faults(faults)),
    }
}

#[cfg(test)]
mod tests {
    use super::without_secrets;

    #[test]
    fn recorded_source_loses_only_its_secrets() {
        for kept in [
            "hf://org/name@v3/onnx",
            "hf://gpt2@v1",
            "oci://host:5000/m@sha256:ab",
            "/models/a?b#c",
            "model://m@r?format=bin",
        ] {
            assert_eq!(without_secrets(&format!(" {kept}\n")), kept);
        }
        for source in [
            "https://host/m?X-Amz-Signature=s",
            "https://host/m#s",
            "https://user:s@x@host/m",
        ] {
            assert_eq!(without_secrets(source), "https://host/m");
        }
        // Nodes accept these spellings too.
        assert_eq!(without_secrets("https:/host/m?signature=s"), "https:/host/m");
        assert_eq!(without_secrets("https:user:s@host/m"), "https://host/m");
    }
}
