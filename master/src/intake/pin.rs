//! Validates a pin request, and resolves its source or manifest in the same way as a job's.

mod settings;
mod warnings;

pub(crate) use settings::check_selector;

use crate::{
    caller::Access,
    context::MasterContext,
    intake::{self, Authorized, Caller, Origin, Resolved, Seeding, SlowListings, SourceRequest, Staged, Use},
    placement,
    problem::ApiError,
    request::{MAX_SOURCE_REQUEST_BYTES, json::read_json, source_request_too_large},
};
use bytes::Bytes;
use mooncake_proto::{
    api::{
        Fit, ListRequest, MaxReloading, PIN_SCHEME, PUSH_SOURCE, PinRequest, SourceOptions, VersionRequest,
        Warning, WarningCode, listed_source, parse_pin_name, without_secrets,
    },
    ids::NodeId,
    text::cut,
};
use mooncake_state::{
    Pin, PinContent, PinSettings, PinTerms, Reply, State,
    log::{Mutation, PinChange},
};
use settings::{check_owner, settings};
use std::{mem::take, sync::Arc};
use warnings::{dropped_filters, dropped_model_id, leaves_scope, lost_files};

/// A valid request.
pub(crate) struct ResolvedPin {
    /// The request, from which the settings and the manifest have been taken.
    pub body: PinRequest,
    pub settings: PinSettings,
    pub content: Option<PinContent>,
    pub warnings: Vec<Warning>,
    version: Option<Authorized>,
    options: SourceOptions,
    source: Option<String>,
    request: Option<VersionRequest>,
    began: u64,
}

impl ResolvedPin {
    pub async fn new(
        ctx: &Arc<MasterContext>,
        listings: &SlowListings,
        access: &Access,
        bytes: Bytes,
    ) -> Result<Self, ApiError> {
        let size = bytes.len();
        let (mut body, warnings): (PinRequest, _) =
            ctx.slots.parse(size, move || read_json(&bytes)).await??;
        access.set_dry_run(body.dry_run);
        parse_pin_name(&body.name).map_err(|why| ApiError::invalid("/name", why))?;
        body.owner = body.owner.map(check_owner).transpose()?;
        let typed = body.typed_source.as_ref().or(body.source.as_ref());
        let mut pin = Self {
            settings: settings(take(&mut body.settings))?,
            content: None,
            warnings,
            version: None,
            options: SourceOptions::default(),
            source: typed.map(|source| cut(&without_secrets(source)).into()),
            request: None,
            began: body.began.unwrap_or(ctx.consensus.state().applied_index),
            body,
        };
        pin.check_access(&ctx.consensus.state(), access)?;
        if let Some((version, listed_by)) = pin.resolve(ctx, listings, access, size).await? {
            let version = Authorized::new(
                ctx,
                access,
                version,
                Use::Pin(&pin.body.name),
                pin.body.base.take(),
            )
            .await?;
            pin.set_version(ctx, version, listed_by).await?;
        }
        let request = pin.request.take().map(VersionRequest::without_secrets);
        pin.request = request.filter(VersionRequest::is_storable);
        // The warnings describe the pin as it is now, and it may have been created during the listing.
        pin.check_access(&ctx.consensus.state(), access)?;
        if !pin.body.allow_incomplete && pin.supersession(&ctx.consensus.state()).is_none() {
            pin.check_complete(ctx)?;
        }
        Ok(pin)
    }

    /// The requested version and the node that listed it, unless only the settings change.
    async fn resolve(
        &mut self,
        ctx: &Arc<MasterContext>,
        listings: &SlowListings,
        access: &Access,
        body_bytes: usize,
    ) -> Result<Option<(Resolved, Option<NodeId>)>, ApiError> {
        let (matching, body, state) = (self.check_nodes(ctx)?, &mut self.body, ctx.consensus.state());
        let files = ListRequest {
            source: body.source.clone().unwrap_or_default(),
            include: take(&mut body.include),
            exclude: take(&mut body.exclude),
            keep_metadata: body.keep_metadata,
            model: take(&mut body.model),
        };
        let list = intake::list_request(
            access,
            files,
            body.weights.take(),
            body.signature.take(),
            body.dry_run,
        )?;
        // A pin that names itself as its source changes only its settings, unless the request gives its latest version
        // a `step`.
        let names_itself = list.request.source.trim().strip_prefix(PIN_SCHEME) == Some(&body.name);
        let has_only_settings = |pin: &Pin| body.step.is_none() || pin.pending.is_some();
        if names_itself
            && body.manifest.is_none()
            && body.lock.is_none()
            && !intake::has_options(&list)
            && state.pin(&body.name).is_some_and(has_only_settings)
        {
            return Ok(None);
        }
        let invalid = |detail: &str| Err(ApiError::invalid("/source", detail));
        match (
            &body.source,
            body.manifest.take(),
            Staged::find(&state, access, &list)?,
        ) {
            (Some(_), Some(_), _) => invalid("give either a source or a manifest"),
            (None, ..) | (_, _, Some(_)) if body.lock.is_some() => Err(ApiError::invalid(
                "/lock",
                "a lock applies only to a source that is listed. Remove it",
            )),
            (_, _, Some(staged)) => {
                let is_push = self
                    .source
                    .as_ref()
                    .is_some_and(|typed| typed.starts_with(PUSH_SOURCE));
                self.request = staged.request.filter(|_| !is_push).map(|mut request| {
                    request.allow_incomplete |= body.allow_incomplete;
                    request
                });
                let model = &staged.version.model;
                let others = state
                    .pins_of(model)
                    .filter(|(name, _)| access.sees_pin(&state, name));
                let step = { others }.find_map(|(name, _)| state.pin_step(name, model));
                (body.step, self.options) = (body.step.or(step), staged.options);
                Ok(Some((staged.version, staged.listed_by)))
            }
            (None, ..) if intake::has_options(&list) => {
                invalid("include, exclude, weights, signature, keep_metadata and model require a source")
            }
            (Some(_), ..) if body_bytes > MAX_SOURCE_REQUEST_BYTES => {
                Err(source_request_too_large(body_bytes))
            }
            (Some(source), ..) => {
                intake::check_source(access, source)?;
                let (files, weights) = (&list.request, list.weights.as_deref());
                self.options = SourceOptions::new(
                    files.model.model_id.as_deref(),
                    weights,
                    &files.include,
                    &files.exclude,
                );
                let lister = |pin: &Pin| pin.versions().find_map(|it| it.content.listed_by.clone());
                let seeding = Seeding {
                    named: self.settings.seed.clone().filter(|id| state.takes_new_work(id)),
                    preferred: state.pin(&body.name).and_then(lister),
                    targets: &matching,
                };
                drop(state);
                let signature = body.typed_request.take().and_then(|typed| typed.signature);
                let mut request = VersionRequest {
                    source: listed_source(source),
                    include: files.include.clone(),
                    exclude: files.exclude.clone(),
                    weights: list.weights.clone(),
                    keep_metadata: files.keep_metadata,
                    allow_incomplete: body.allow_incomplete,
                    model: files.model.clone(),
                    lacks_signature: list.signature.is_some() && signature.is_none(),
                    signature,
                    ..VersionRequest::default()
                };
                let earlier_lister = seeding.named.clone().or(seeding.preferred.clone());
                let source = SourceRequest {
                    list,
                    lock: body.lock.as_deref(),
                    caller: Caller::Pin(&body.name),
                    seeding,
                };
                let found = source.resolve(ctx, listings, access).await?;
                (request.lock, request.is_unversioned) = (Some(found.lock), found.is_unversioned);
                self.request = Some(request);
                Ok(Some((
                    found.version,
                    found.seeds.into_iter().next().or(earlier_lister),
                )))
            }
            (None, Some(manifest), _) => {
                let check = move || {
                    let files = manifest.files.iter().flatten();
                    let files = files.filter_map(|file| file.path.as_deref().zip(file.size_bytes));
                    (mooncake_model_files::check_model(files, |_| None), manifest)
                };
                let (mut warnings, manifest) = ctx.slots.parse(body_bytes, check).await?;
                warnings.retain(mooncake_model_files::is_incomplete);
                let mut version = Resolved::from_manifest(ctx, manifest).await?;
                version.warnings.extend(warnings);
                // Before it uploads, a push makes a dry run with `push://` URLs, which are otherwise refused.
                if body.dry_run {
                    version.origin = Origin::Push(None);
                }
                self.options = SourceOptions::parse(take(&mut body.filters));
                self.request = body.typed_request.take();
                Ok(Some((version, None)))
            }
            _ if body.base.is_some() => invalid("base requires a source or a manifest"),
            _ if body.step.is_some() => invalid("step requires a source or a manifest"),
            _ => Ok(None),
        }
    }

    /// Stores the version in the request, and adds warnings about how it differs from the pin's earlier versions.
    async fn set_version(
        &mut self,
        ctx: &MasterContext,
        version: Authorized,
        listed_by: Option<NodeId>,
    ) -> Result<(), ApiError> {
        let (state, name, model) = (ctx.consensus.state(), &self.body.name, &version.model);
        let (is_staged, is_manifest) = (version.origin == Origin::Staged, self.body.source.is_none());
        let warnings = &mut self.warnings;
        warnings.extend(lost_files(ctx, name, &version).await?);
        self.options.truncate();
        // Source options do not apply to a staged version, so the caller cannot have forgotten to repeat any.
        if !is_staged {
            warnings.extend(dropped_filters(&state, name, model, &self.options));
            warnings.extend(dropped_model_id(&state, name, model, &self.options));
        }
        warnings.extend(leaves_scope(&state, name, model));
        warnings.extend_from_slice(&version.warnings);
        if is_manifest {
            warnings.extend(intake::unreadable_path(ctx, &version, self.settings.seed.as_ref()).await);
        }
        // No listing has inspected the files for defects, so ask a node that has them.
        let is_known =
            state.model_version(model).map(|known| known.manifest) == Some(version.manifest.digest);
        if (is_staged || is_manifest) && is_known && !self.body.allow_incomplete {
            let defect = intake::known_defect(ctx, &state, model).await;
            warnings.extend(defect.map(|detail| Warning::new(WarningCode::MissingFile, detail)));
        }
        self.content = Some(PinContent {
            model: model.clone(),
            manifest: version.manifest.digest,
            sources: version.sources.digest,
            total_size_bytes: version.size_bytes,
            listed_by,
        });
        self.version = Some(version);
        Ok(())
    }

    /// Returns a warning if the request has `unless_superseded` and its version is superseded. The pin must then stay
    /// unchanged.
    pub fn supersession(&self, state: &State) -> Option<Warning> {
        let model = &self
            .content
            .as_ref()
            .filter(|_| self.body.unless_superseded)?
            .model;
        let latest = &state.pin(&self.body.name)?.latest().content.model;
        let detail = format!(
            "{model} is superseded: a rollback or a later update has set pin {} to {latest}, where it stays",
            self.body.name
        );
        state
            .is_superseded(&self.body.name, model, self.began)
            .then(|| Warning::new(WarningCode::Superseded, detail))
    }

    /// If the reply is a conflict with a stored version, adds the files that differ to its detail.
    pub fn explain(&self, mut reply: Reply) -> Reply {
        if let (Reply::ArtifactConflict { detail }, Some(version)) = (&mut reply, &self.version)
            && let Some(mismatch) = &version.mismatch
        {
            mismatch.explain(&version.model, detail);
        }
        reply
    }

    /// The pin's terms after this request.
    pub fn terms(&self, state: &State) -> PinTerms {
        state.changed_terms(
            &self.body.name,
            self.body.min_ready,
            self.body.hold,
            self.content.is_some(),
        )
    }

    /// Whether the request asks for the pin's latest version to go live, which confirms that version after a restore.
    /// `before` is the state to which the request applies.
    pub fn names_version(&self, before: &State) -> bool {
        let has_source = self.content.is_some() && !self.is_own_source();
        let was_held = before.rollout(&self.body.name).terms.hold;
        (has_source || was_held) && !self.terms(before).hold && self.supersession(before).is_none()
    }

    /// Whether the source, as it was typed, is `pin://` of this pin.
    fn is_own_source(&self) -> bool {
        self.source.as_ref().and_then(|it| it.strip_prefix(PIN_SCHEME)) == Some(&self.body.name)
    }

    /// Fails if the name belongs to a pin that the caller may not change.
    pub fn check_access(&self, state: &State, access: &Access) -> Result<(), ApiError> {
        let pin = state.pin(&self.body.name);
        let latest = pin
            .filter(|_| access.sees_pin(state, &self.body.name))
            .map(|pin| &pin.latest().content);
        if let Some(content) = self.content.as_ref().or(latest) {
            access.acts_on(&content.model);
        }
        access.check_pin_name(state, &self.body.name)?;
        match self.body.owner.is_some() && access.scope().is_some() {
            true => Err(access.denied("is scoped, and cannot act for a pin's owner. Omit `owner`")),
            false => Ok(()),
        }
    }

    /// Refuses a version that no engine could load, unless the pin already has it.
    fn check_complete(&self, ctx: &MasterContext) -> Result<(), ApiError> {
        let (state, Some(content)) = (ctx.consensus.state(), &self.content) else {
            return Ok(());
        };
        let known = state
            .pin(&self.body.name)
            .and_then(|pin| pin.version(&content.model));
        let defects = self
            .warnings
            .iter()
            .filter(|w| mooncake_model_files::is_incomplete(w));
        let defects = Vec::from_iter(defects.map(|warning| warning.detail.as_str()));
        if defects.is_empty() || known.is_some_and(|known| known.content.manifest == content.manifest) {
            return Ok(());
        }
        let detail = format!(
            "{} is incomplete: {}. To pin it anyway, set allow_incomplete (--allow-incomplete, or a Pin's allowIncomplete)",
            content.model,
            defects.join("; ")
        );
        Err(ApiError::invalid("/source", detail))
    }

    /// Commits the manifest and source list that `content` refers to.
    pub async fn store_blobs(&self, ctx: &MasterContext) -> Result<(), ApiError> {
        match &self.version {
            Some(version) => intake::store_blobs(ctx, version, 0).await,
            None => Ok(()),
        }
    }

    /// Returns the matching nodes in service. Missing targets are only a warning, because they may join later.
    fn check_nodes(&mut self, ctx: &MasterContext) -> Result<Vec<NodeId>, ApiError> {
        let (state, settings) = (ctx.consensus.state(), &self.settings);
        // The seed of an existing pin may have left since.
        let earlier = state
            .pin(&self.body.name)
            .and_then(|pin| pin.settings.seed.as_ref());
        if let Some(seed) = settings.seed.as_ref().filter(|seed| Some(*seed) != earlier) {
            intake::known_node(&state, "/settings/seed_node_id", seed.as_str())?;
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
        self.warnings.push(Warning::new(
            WarningCode::MissingNodes,
            format!("pin {}: {detail}", self.body.name),
        ));
        Ok(matching)
    }

    /// The change that this request makes to the pin as it is in `state`.
    pub fn change(&self, state: &State) -> PinChange {
        let name = self.version.as_ref().and_then(|version| version.name.as_ref());
        // A pin that names itself as its source keeps the record of where its version came from.
        let own = self.content.as_ref().filter(|_| self.is_own_source());
        let recorded = own.and_then(|content| state.pin_source(&self.body.name, &content.model));
        let request = self.request.clone();
        let is_new = state.pin(&self.body.name).is_none();
        PinChange {
            name: self.body.name.clone(),
            generation: state.pin(&self.body.name).map_or(0, |pin| pin.generation),
            settings: self.settings.clone(),
            content: self.content.clone(),
            naming: name.map(|name| name.naming.clone()),
            options: name.map(|_| self.options.clone()).unwrap_or_default(),
            keep_last_copy: Some(
                self.body
                    .keep_last_copy
                    .unwrap_or(state.keeps_last_copy(&self.body.name)),
            ),
            terms: Some(self.terms(state)),
            owner: self.body.owner.clone(),
            source: recorded.or(self.source.as_deref()).map(Into::into),
            retry: self.body.retry,
            resume_reloads: self.body.resume_reloads,
            release_good_version: self.body.release_good_version,
            max_reloading: self
                .body
                .max_reloading
                .or(is_new.then_some(MaxReloading::NEW_PIN)),
            step: self.body.step,
            began: self.content.as_ref().map(|_| self.began),
            unless_superseded: self.body.unless_superseded,
            request: request.map(|request| Box::new(request.into())),
            listing: self.version.as_ref().and_then(|it| it.listing.clone()),
            listed: self.version.as_ref().and_then(|it| it.listed.clone()),
        }
    }

    /// For a dry run: whether the latest version of `pin`, which the request would leave, fits on its nodes.
    pub async fn fit(&self, ctx: &MasterContext, access: &Access, pin: &Pin) -> Result<Fit, ApiError> {
        let state = ctx.consensus.state().state;
        let entry = Mutation::PutPin {
            change: Box::new(self.change(&state)),
        }
        .at(ctx.now_ms());
        let (_, after) = intake::apply_to_copy(ctx, self.version.as_ref(), access.sign(entry)).await?;
        // Consider all matching nodes, because a pin with a count moves away from a node that has no space.
        let mut anywhere = pin.clone();
        anywhere.settings.count = None;
        let (mut nodes, _) = placement::pin_nodes(&state, &self.body.name, &anywhere);
        nodes.sort_by_key(|node| !pin.chosen.contains(*node));
        let copies = pin
            .settings
            .count
            .map_or(nodes.len(), |count| nodes.len().min(count as usize));
        let content = &pin.latest().content;
        let wanted = placement::fit::Wanted {
            model: &content.model,
            size_bytes: content.total_size_bytes,
            nodes,
            copies,
            required: self.terms(&state).min_ready.of(copies as u64) as usize,
            planned_bytes: &self.body.planned_bytes,
        };
        Ok(placement::fit::check(ctx, access, &after, wanted).await)
    }
}
