//! Routes for pins.

use super::{
    auth::scoped,
    error::ApiError,
    jobs::entry,
    json::{JsonBody, Warned},
    json_at,
    live::with_waits,
    lookup::model_not_found,
    params::{Consistency, Params, Segment},
    prepared::{Kind, Prepared},
    routes::{Context, Routes},
};
use crate::intake::ResolvedPin;
use crate::{
    caller::Access,
    context::MasterContext,
    intake::SlowListings,
    placement::{evictable_bytes, pin_preview, pin_rollout, pin_view as view, ready_pins},
    reloads::PinEngines,
    work::at_most,
};
use axum::{Extension, extract::State, http::StatusCode, response::Response};
use mooncake_proto::{
    api::{
        ConfirmPin, Fleet, FleetNode, MAX_PIN_USES, MODEL_SCHEME, PIN_SCHEME, PinApplied, PinDetails,
        PinHistory, PinList, PinOutcome, PinRequest, PinStatus, PinUse, PinView, ProblemCode, Progress, Role,
        RollbackPin, UpdateBegun, VersionRequest, VersionUse, Warning, WarningCode, parse_pin_name,
    },
    ids::ModelRef,
    names::{hub_commit, label},
    text::cut,
};
use mooncake_state::{
    Pin, RefName, Reply, State as Replicated,
    log::{Entry, Mutation},
};
use std::sync::Arc;
use utoipa_axum::routes;

/// How often a change is tried if it races with another one, such as the leader's switch to a staged update.
const MAX_TRIES: usize = 3;

pub(super) fn register(api: &mut Routes) {
    api.leader(scoped(Role::Read), Kind::Read, routes!(list));
    api.leader(scoped(Role::Read), Kind::Read, routes!(get));
    api.leader(scoped(Role::Read), Kind::Read, routes!(history));
    api.leader(scoped(Role::Read), Kind::Read, routes!(fleet));
    api.leader(scoped(Role::Operate), Kind::Create, routes!(apply));
    api.leader(scoped(Role::Operate), Kind::Lifecycle, routes!(begin));
    api.leader(scoped(Role::Operate), Kind::Lifecycle, routes!(rollback));
    api.leader(scoped(Role::Operate), Kind::Lifecycle, routes!(confirm));
    api.leader(scoped(Role::Operate), Kind::Lifecycle, routes!(delete));
    api.leader(Role::Operate, Kind::Lifecycle, routes!(set_use));
}

/// List the pins.
#[utoipa::path(
    get, path = "/api/v1/pins", operation_id = "list_pins",
    responses((status = 200, description = "All pins", body = PinList))
)]
async fn list(State(ctx): Context, Extension(access): Extension<Access>) -> Result<Response, ApiError> {
    let state = ctx.consensus.state();
    at_most(ctx.slots.pin_lists.clone(), "pin list", move || {
        let (mut page, mut engines) = (PinList::default(), PinEngines::collect(&ctx, &state, |_| true));
        for (name, pin) in state.pins().filter(|(name, _)| access.sees_pin(&state, name)) {
            let mut details =
                with_engines(details(&state, &access, name, pin), &access, engines.remove(name));
            details.engines.clear();
            details.request = latest_request(&state, &access, name, pin);
            page.pins.push(with_progress(&ctx, &access, details));
        }
        json_at(state.applied_index, &page)
    })
    .await
}

/// Summarize all nodes and pins, for controllers that poll.
#[utoipa::path(
    get, path = "/api/v1/fleet", operation_id = "get_fleet",
    params(("evictable" = Option<bool>, Query, description = "Include each node's `evictable_bytes`")),
    responses((status = 200, description = "The nodes and pins at one instant", body = Fleet))
)]
async fn fleet(
    State(ctx): Context,
    Extension(access): Extension<Access>,
    params: Params,
) -> Result<Response, ApiError> {
    let (state, with_evictable) = (ctx.consensus.state(), params.flag("evictable")?);
    at_most(ctx.slots.pin_lists.clone(), "fleet summary", move || {
        let evictable = with_evictable.then(|| evictable_bytes(&state));
        let mut fleet = Fleet {
            requires_signatures: ctx.sessions.requires_signatures(state.nodes().map(|(id, _)| id)),
            ..Default::default()
        };
        let mut engines = PinEngines::collect(&ctx, &state, |_| true);
        fleet.pins.extend(
            state
                .pins()
                .filter(|(name, _)| access.sees_pin(&state, name))
                .map(|(name, pin)| {
                    with_engines(details(&state, &access, name, pin), &access, engines.remove(name))
                }),
        );
        fleet.nodes.extend(state.nodes().map(|(id, node)| {
            let mut ready = ready_pins(&state, id, node);
            ready.retain(|name| access.sees_pin(&state, name));
            let mut node = FleetNode {
                node_id: id.clone(),
                status: node.status,
                labels_version: state.labels_version(id),
                ready_pins: ready,
                evictable_bytes: None,
            };
            node.evictable_bytes = evictable.as_ref().map(|all| all.get(id).copied().unwrap_or(0));
            node
        }));
        json_at(state.applied_index, &fleet)
    })
    .await
}

/// Show a pin, or wait for it to change.
#[utoipa::path(
    get, path = "/api/v1/pins/{name}", operation_id = "get_pin",
    params(
        ("name" = String, Path),
        ("wait" = Option<String>, Query, description = "Wait for a change, up to 60 s", example = "1s"),
        ("since" = Option<u64>, Query, description = "Wait until `version` differs from this"),
    ),
    responses((status = 200, description = "The pin", body = PinDetails))
)]
async fn get(
    State(ctx): Context,
    Extension(access): Extension<Access>,
    Extension(consistency): Extension<Consistency>,
    Segment(name): Segment,
    params: Params,
) -> Result<Response, ApiError> {
    let (wait, since) = (params.wait()?.unwrap_or_default(), params.number("since")?);
    if !wait.is_zero() {
        find(&ctx.consensus.state(), &access, &name)?;
        let (linearizable, mut leadership) = (
            consistency == Consistency::Linearizable,
            ctx.consensus.leadership(),
        );
        tokio::select! {
            () = crate::pin_watch::changed(&ctx, &name, since) => {}
            () = tokio::time::sleep(wait) => {}
            () = ctx.stopping.cancelled() => {}
            _ = leadership.wait_for(|view| !view.is_serving), if linearizable => {}
        }
        // Confirm the leadership, because a leader that was cut off cannot know that nothing has changed.
        if linearizable && ctx.consensus.read_index().await.is_err() {
            return Err(ApiError::not_leader());
        }
    }
    show(&ctx, &access, &name, Vec::new())
}

/// List who deployed which version of a pin, and when.
#[utoipa::path(
    get, path = "/api/v1/pins/{name}/history", operation_id = "get_pin_history", params(("name" = String, Path)),
    responses((status = 200, description = "The pin's changes", body = PinHistory))
)]
async fn history(
    State(ctx): Context,
    Extension(access): Extension<Access>,
    Segment(name): Segment,
) -> Result<Response, ApiError> {
    let (state, mut history) = (ctx.consensus.state(), PinHistory::default());
    find(&state, &access, &name).map_err(|error| error.at(state.applied_index))?;
    history.events.extend(
        state
            .pin_history(&name)
            .filter(|event| access.sees(&event.model_ref)),
    );
    for event in &mut history.events {
        event.step = state.pin_step(&name, &event.model_ref);
        event.label = label(&event.model_ref, state.requested_name(&name, &event.model_ref));
    }
    Ok(json_at(state.applied_index, &history))
}

/// Record that the work on an update begins, such as hashing and uploading. The pin need not exist.
#[utoipa::path(
    post, path = "/api/v1/pins/{name}/begin", operation_id = "begin_update", params(("name" = String, Path)),
    responses((status = 200, description = "The update's place in the order", body = UpdateBegun))
)]
async fn begin(
    State(ctx): Context,
    Extension(access): Extension<Access>,
    Segment(name): Segment,
) -> Result<Response, ApiError> {
    parse_pin_name(&name).map_err(|why| ApiError::invalid("/name", why))?;
    access.check_pin_name(&ctx.consensus.state(), &name)?;
    let reply = ctx
        .consensus
        .commit(&Mutation::BeginUpdate { pin: Some(name) }.at(ctx.now_ms()))
        .await?;
    let (index, mut begun) = (ctx.consensus.state().applied_index, UpdateBegun::default());
    begun.began = (reply == Reply::Done).then_some(index);
    Ok(json_at(index, &begun))
}

/// Create or update a pin.
#[utoipa::path(
    post, path = "/api/v1/pins", operation_id = "apply_pin", request_body = PinRequest,
    responses(
        (status = 201, description = "The pin was created", body = PinApplied),
        (status = 200, description = "The pin was updated or unchanged, or this was a dry run", body = PinApplied),
    )
)]
async fn apply(
    State(ctx): Context,
    Extension(listings): Extension<Arc<SlowListings>>,
    Extension(access): Extension<Access>,
    Extension(prepared): Extension<Prepared>,
) -> Result<Response, ApiError> {
    let request = ResolvedPin::new(&ctx, &listings, &access, prepared.body.bytes.clone()).await?;
    let names_version = request.names_version(&ctx.consensus.state());
    let (mut outcome, mut pin) = put(&ctx, &access, &request).await?;
    let (name, named) = (
        &request.body.name,
        request.content.as_ref().unwrap_or(&pin.latest().content),
    );
    if names_version && ctx.consensus.state().is_unconfirmed_version(name, &named.model) {
        outcome = PinOutcome::Updated;
        if !request.body.dry_run {
            confirm_versions(&ctx, &access, name, Some(&named.model)).await?;
        }
    }
    let state = ctx.consensus.state();
    let mut fit = None;
    if request.body.dry_run {
        crate::placement::assume_placed(&state, &mut pin);
        fit = Some(request.fit(&ctx, &access, &pin).await?);
    }
    let terms = match request.body.dry_run {
        true => request.terms(&state),
        false => state.rollout(&request.body.name).terms,
    };
    let superseded = request
        .supersession(&state)
        .filter(|_| outcome == PinOutcome::Unchanged);
    let mut warnings = request.warnings;
    if let Some(superseded) = superseded {
        warnings = vec![superseded];
    } else if let (Some(ahead), Some(_), Some(_)) = (&pin.pending, pin.queued(), &request.content) {
        let detail = format!(
            "pin {}: updates arrive faster than they finish, so {} becomes current first. To abandon it, roll back and repeat this update",
            request.body.name, ahead.content.model
        );
        warnings.push(Warning::new(WarningCode::UpdateQueued, detail));
    }
    let applied = PinApplied {
        outcome,
        dry_run: request.body.dry_run,
        pin: pin_preview(&state, &access, &request.body.name, &pin, terms),
        warnings,
        fit,
    };
    let mut response = json_at(state.applied_index, &applied);
    if outcome == PinOutcome::Created && !request.body.dry_run {
        *response.status_mut() = StatusCode::CREATED;
    }
    Ok(response)
}

async fn put(
    ctx: &MasterContext,
    access: &Access,
    request: &ResolvedPin,
) -> Result<(PinOutcome, Pin), ApiError> {
    let (name, settings, content) = (&request.body.name, &request.settings, &request.content);
    for _ in 0..MAX_TRIES {
        let state = ctx.consensus.state();
        request.check_access(&state, access)?;
        let mut change = Box::new(request.change(&state));
        if let Err(conflict) = check_owner(&state, name, request.body.owner.as_deref()) {
            // Anyone may release the good version or resume reloads: that changes nothing that the pin's owner
            // declares, and a Kubernetes Pin object cannot ask for it.
            let is_upkeep = std::mem::take(&mut change.release_good_version) || change.resume_reloads;
            change.retry = false;
            let is_allowed = is_upkeep && content.is_none() && state.is_pin_unchanged_by(&change);
            change.release_good_version = request.body.release_good_version;
            if !is_allowed || request.body.owner.is_some() {
                return Err(conflict);
            }
        }
        if let Some(pin) = state.pin(name).filter(|_| request.supersession(&state).is_some()) {
            return Ok((PinOutcome::Unchanged, pin.clone()));
        }
        let terms = request.terms(&state);
        let is_renamed = change
            .naming
            .as_ref()
            .zip(content.as_ref())
            .is_some_and(|(naming, content)| {
                state.pin_request(name, &content.model) != Some((&naming.name, &change.options))
            });
        let (outcome, generation) = match state.pin(name) {
            Some(pin) if state.is_pin_unchanged_by(&change) => {
                let has_new_step = content
                    .as_ref()
                    .zip(change.step)
                    .is_some_and(|(content, step)| state.pin_step(name, &content.model) != Some(step));
                let request = change.request.clone().map(|request| (*request).into());
                let has_new_request = content
                    .as_ref()
                    .is_some_and(|content| state.version_request(name, &content.model) != request);
                let listed = content.as_ref().zip(change.listed.as_ref());
                let has_new_listing =
                    listed.is_some_and(|(content, listed)| !state.has_listing(&content.model, listed));
                if !(is_renamed
                    || has_new_listing
                    || has_new_step
                    || has_new_request
                    || change.unless_superseded
                    || change.resume_reloads)
                {
                    return Ok((PinOutcome::Unchanged, pin.clone()));
                }
                // The versions and settings stay, but something else is recorded, such as another tag of the same commit.
                (PinOutcome::Unchanged, pin.generation)
            }
            Some(pin) => (PinOutcome::Updated, pin.generation),
            None => (PinOutcome::Created, 0),
        };
        if outcome != PinOutcome::Unchanged {
            check_generation(name, request.body.if_generation, generation)?;
        }
        let preview = state
            .updated_pin(name, generation, settings, content.as_ref(), terms.hold)
            .map_err(|reply| refused(name, request.explain(reply)))?;
        if let Some(team) = access.team() {
            let fits = state.check_pin_quota(team, name, &preview);
            fits.map_err(|detail| ApiError::new(ProblemCode::LimitReached, detail))?;
        }
        if request.body.dry_run {
            return Ok((outcome, preview));
        }
        request.store_blobs(ctx).await?;
        if commit(ctx, access, name, Mutation::PutPin { change }.at(ctx.now_ms())).await? {
            return Ok((
                outcome,
                find(&ctx.consensus.state(), access, name)
                    .cloned()
                    .unwrap_or(preview),
            ));
        }
    }
    Err(changed(name))
}

/// Switch a pin back to a kept version.
#[utoipa::path(
    post, path = "/api/v1/pins/{name}/rollback", operation_id = "rollback_pin", params(("name" = String, Path)),
    request_body = RollbackPin,
    responses((status = 200, description = "The pin afterwards", body = PinDetails))
)]
async fn rollback(
    State(ctx): Context,
    Extension(access): Extension<Access>,
    Segment(name): Segment,
    JsonBody(RollbackPin { to, if_generation }, warnings): JsonBody<RollbackPin>,
) -> Result<Response, ApiError> {
    for _ in 0..MAX_TRIES {
        let state = ctx.consensus.state();
        let pin = find(&state, &access, &name)?;
        access.acts_on(&pin.version(&to).unwrap_or(&pin.current).content.model);
        if !access.sees(&to) {
            return Err(model_not_found(&access, &to));
        }
        access.check_pin_team(&state, &name)?;
        check_owner(&state, &name, None)?;
        let is_current = pin.current.content.model == to;
        if is_current && pin.pending.is_none() {
            if state.is_unconfirmed_version(&name, &to) {
                check_generation(&name, if_generation, pin.generation)?;
                confirm_versions(&ctx, &access, &name, Some(&to)).await?;
            }
            return show(&ctx, &access, &name, warnings);
        }
        if !is_current && pin.rollback_versions().all(|version| version.content.model != to) {
            let detail = format!(
                "{} is not a previous version of pin {name}. Update the pin instead",
                cut(&to.to_string())
            );
            return Err(ApiError::new(ProblemCode::PinConflict, detail));
        }
        let moves_name = state
            .pin_request(&name, &to)
            .is_none_or(|(name, _)| *name != RefName::Commit);
        if !is_current && moves_name && hub_commit(&to).is_none() && access.only_uses(&state, &to.model_id) {
            let remedy = "Update the pin to that version with model://ID@REVISION, which moves no name";
            return Err(access.shared_denied(&to.model_id, remedy));
        }
        check_generation(&name, if_generation, pin.generation)?;
        let change = Mutation::SwitchPin {
            name: name.clone(),
            generation: pin.generation,
            model: to.clone(),
        };
        if commit(&ctx, &access, &name, change.at(ctx.now_ms())).await? {
            confirm_versions(&ctx, &access, &name, Some(&to)).await?;
            return show(&ctx, &access, &name, warnings);
        }
    }
    Err(changed(&name))
}

/// Let the nodes of a restored pin link the backup's version.
#[utoipa::path(
    post, path = "/api/v1/pins/{name}/confirm", operation_id = "confirm_pin", params(("name" = String, Path)),
    request_body = ConfirmPin,
    responses((status = 200, description = "The pin afterwards", body = PinDetails))
)]
async fn confirm(
    State(ctx): Context,
    Extension(access): Extension<Access>,
    Segment(name): Segment,
    JsonBody(request, warnings): JsonBody<ConfirmPin>,
) -> Result<Response, ApiError> {
    let state = ctx.consensus.state();
    let pin = find(&state, &access, &name)?;
    access.acts_on(&pin.current.content.model);
    access.check_pin_team(&state, &name)?;
    check_generation(&name, request.if_generation, pin.generation)?;
    if let Some(model) = request.version.as_ref().filter(|it| pin.version(it).is_none()) {
        let detail = format!(
            "pin {name} does not keep {}. Update the pin instead",
            cut(&model.to_string())
        );
        return Err(ApiError::new(ProblemCode::PinConflict, detail));
    }
    confirm_versions(&ctx, &access, &name, request.version.as_ref()).await?;
    show(&ctx, &access, &name, warnings)
}

/// Confirms one of the pin's versions, or all of them. Does nothing unless they come from a backup.
async fn confirm_versions(
    ctx: &MasterContext,
    access: &Access,
    name: &str,
    only: Option<&ModelRef>,
) -> Result<(), ApiError> {
    for _ in 0..MAX_TRIES {
        let state = ctx.consensus.state();
        let mut versions = Vec::from_iter(state.unconfirmed_versions(name).cloned());
        versions.retain(|version| only.is_none_or(|only| only == version));
        let Some(pin) = state.pin(name).filter(|_| !versions.is_empty()) else {
            return Ok(());
        };
        let change = Mutation::ConfirmPin {
            name: name.to_owned(),
            generation: pin.generation,
            versions,
        };
        if commit(ctx, access, name, change.at(ctx.now_ms())).await? {
            return Ok(());
        }
    }
    Err(changed(name))
}

/// Say on which nodes engines use a pin.
#[utoipa::path(
    post, path = "/api/v1/pins/{name}/use", operation_id = "set_pin_use", params(("name" = String, Path)),
    request_body = PinUse,
    responses((status = 200, description = "The pin afterwards", body = PinDetails))
)]
async fn set_use(
    State(ctx): Context,
    Extension(access): Extension<Access>,
    Segment(name): Segment,
    JsonBody(PinUse { versions, .. }, warnings): JsonBody<PinUse>,
) -> Result<Response, ApiError> {
    let uses: usize = versions.iter().map(|version| version.nodes.len()).sum();
    if uses > MAX_PIN_USES {
        return Err(ApiError::invalid(
            "/versions",
            format!("{uses} nodes exceed the limit of {MAX_PIN_USES}. Name fewer"),
        ));
    }
    let state = ctx.consensus.state();
    let reported = versions
        .iter()
        .map(|version| (&version.model_ref, &version.nodes));
    let in_use = state.known_uses(find(&state, &access, &name)?, reported);
    if in_use != state.rollout(&name).in_use {
        let change = Mutation::UsePin {
            name: name.clone(),
            in_use,
        };
        commit(&ctx, &access, &name, change.at(ctx.now_ms())).await?;
    }
    show(&ctx, &access, &name, warnings)
}

/// Delete a pin and its links, and keep its models.
#[utoipa::path(
    delete, path = "/api/v1/pins/{name}", operation_id = "delete_pin",
    params(("name" = String, Path), ("owner" = Option<String>, Query, description = "Only if the pin has this owner"),
        ("if_generation" = Option<u64>, Query, description = "Only if the pin has this generation")),
    responses((status = 200, description = "The pin as it was", body = PinView))
)]
async fn delete(
    State(ctx): Context,
    Extension(access): Extension<Access>,
    Segment(name): Segment,
    params: Params,
) -> Result<Response, ApiError> {
    params.only(&["owner", "if_generation"])?;
    let generation = params.number("if_generation")?;
    let state = ctx.consensus.state();
    let pin = find(&state, &access, &name)?;
    access.acts_on(&pin.current.content.model);
    access.check_pin_team(&state, &name)?;
    if access.scope().is_some() && state.pin_owner(&name).is_some() {
        return Err(access.denied(
            "is scoped, and cannot delete a pin that has an owner. Delete it through its owner, \
             such as its Kubernetes Pin object",
        ));
    }
    let deleted = view(&state, &access, &name, pin);
    let owner = params.get("owner");
    if owner.is_some() {
        check_owner(&state, &name, owner)?;
    }
    if generation.is_some_and(|generation| generation != deleted.generation) {
        return Err(changed(&name));
    }
    let command = Mutation::DeletePin {
        name: name.clone(),
        owned: owner.map(|owner| (owner.to_owned(), deleted.generation)),
        generation,
    }
    .at(ctx.now_ms());
    if !commit(&ctx, &access, &name, command).await? {
        return Err(changed(&name));
    }
    Ok(json_at(ctx.consensus.state().applied_index, &deleted))
}

fn show(
    ctx: &MasterContext,
    access: &Access,
    name: &str,
    warnings: Vec<Warning>,
) -> Result<Response, ApiError> {
    let state = ctx.consensus.state();
    let pin = find(&state, access, name).map_err(|error| error.at(state.applied_index))?;
    let mut details = details(&state, access, name, pin);
    details.request = latest_request(&state, access, name, pin);
    let facts = ctx.sessions.facts();
    let unreported = state.nodes().filter(|(id, _)| {
        !facts.knows_engines_of(id) && state.takes_new_work(id) && state.is_selected(pin, id)
    });
    details.unreported_nodes = unreported.count() as u64;
    if let Some(unconfirmed) = &mut details.rollout.unconfirmed {
        let links = facts.unconfirmed_links(name);
        let witnesses = state.witnesses(name).into_iter().flatten();
        let silent = witnesses.filter(|node| links.values().all(|nodes| !nodes.contains(node)));
        unconfirmed.silent_nodes.extend(silent.cloned());
        let visible = links.into_iter().filter(|(model, _)| access.sees(model));
        unconfirmed
            .links
            .extend(visible.map(|(model_ref, nodes)| VersionUse {
                model_ref,
                nodes: nodes.into_iter().collect(),
            }));
    }
    drop(facts);
    let mut engines = PinEngines::collect(ctx, &state, |pin| pin == name).remove(name);
    details.engine_ids = engines.as_mut().map(|engines| std::mem::take(&mut engines.ids));
    let details = with_engines(details, access, engines);
    let body = with_progress(ctx, access, details);
    Ok(json_at(state.applied_index, &Warned { body, warnings }))
}

/// Adds the progress of the wanted version's jobs, which only the leader knows.
fn with_progress(ctx: &MasterContext, access: &Access, mut details: PinDetails) -> PinDetails {
    let (wanted, nodes) = (
        details.rollout.ahead.as_ref().unwrap_or(details.pin.wanted()),
        details.pin.nodes,
    );
    if wanted.jobs.is_empty() || !ctx.consensus.leadership().borrow().is_serving {
        return details;
    }
    let jobs = with_waits(ctx, Consistency::Linearizable, |state, live, waits| {
        Vec::from_iter(
            wanted
                .jobs
                .iter()
                .filter_map(|id| entry(state, live, waits, access, id)),
        )
    });
    let size_of = |copies: u64| wanted.total_size_bytes.saturating_mul(copies);
    let running = || jobs.iter().map(|entry| &entry.progress);
    let partial = running().map(|job| job.bytes_staged.saturating_sub(size_of(job.placements_staged)));
    details.progress = Some(Progress {
        bytes_total: size_of(nodes),
        bytes_staged: partial
            .fold(size_of(wanted.staged_nodes), u64::saturating_add)
            .min(size_of(nodes)),
        bytes_per_second: running()
            .map(|job| job.bytes_per_second)
            .fold(0, u64::saturating_add),
        placements_total: nodes,
        placements_staged: wanted.staged_nodes,
    });
    details.wait = jobs
        .into_iter()
        .filter_map(|entry| entry.wait)
        .min_by_key(|wait| wait.reason);
    details
}

/// The request for the pin's latest version, unless its files come from outside the caller's scope.
fn latest_request(state: &Replicated, access: &Access, name: &str, pin: &Pin) -> Option<VersionRequest> {
    let request = state.version_request(name, &pin.latest().content.model)?;
    let source = request.url_prefix.as_ref().unwrap_or(&request.source);
    access
        .scope()
        .is_none_or(|scope| scope.has_source(source))
        .then_some(request)
}

/// Adds the state of the pin's engines to `details`, without the versions that the caller may not see.
fn with_engines(mut details: PinDetails, access: &Access, engines: Option<PinEngines>) -> PinDetails {
    let engines = engines.unwrap_or_default();
    (details.engines, details.engine_health) = (engines.groups, engines.health);
    details.vanished_engines = engines.vanished;
    if engines.health.is_some_and(|health| health.degraded) {
        details.summary = match details.pin.status == PinStatus::Ready && details.pin.pending.is_none() {
            true => "degraded".into(),
            false => format!("{}, degraded", details.summary),
        };
    }
    for group in &mut details.engines {
        // An engine can have a version outside the caller's scope, as after the pin has moved to another team.
        for version in [&mut group.model_ref, &mut group.wanted] {
            if version.take_if(|model| !access.sees(model)).is_some() {
                group.detail.clear();
            }
        }
        details.failed_engines += if group.has_failed() { group.count } else { 0 };
    }
    details
}

pub(super) fn details(state: &Replicated, access: &Access, name: &str, pin: &Pin) -> PinDetails {
    let mut details = PinDetails::new(view(state, access, name, pin), state.keeps_last_copy(name));
    let latest = &pin.latest().content.model;
    if let Some((_, options)) = state.pin_request(name, latest) {
        details
            .filters
            .extend(options.filters().map(|(_, text)| text.to_owned()));
    }
    details.rollout = pin_rollout(state, access, pin, &details.pin);
    if details.rollout.unconfirmed.is_some() {
        details.summary = "unconfirmed".into();
    }
    details.owner = state.pin_owner(name).map(str::to_owned);
    details.versions = state.version_origins(name, pin);
    let is_hidden = |source: &mut String| match (access.scope(), source.strip_prefix(PIN_SCHEME)) {
        (None, _) => false,
        (Some(_), Some(other)) => !access.sees_pin(state, other),
        // A `model://` source reveals nothing beyond the version itself, so it is never hidden.
        (Some(scope), None) => !source.starts_with(MODEL_SCHEME) && !scope.has_source(source),
    };
    for version in &mut details.versions {
        version.source.take_if(is_hidden);
        version.name = state.requested_name(name, &version.model_ref).map(Into::into);
        version.label = label(&version.model_ref, version.name.as_deref());
    }
    (details.team, details.team_name) = (access.pin_team(state, name), state.team_of_pin(name).cloned());
    details
}

pub(super) fn check_owner(state: &Replicated, name: &str, owner: Option<&str>) -> Result<(), ApiError> {
    let conflict = state.owner_conflict(name, owner);
    conflict.map_or(Ok(()), |detail| {
        Err(ApiError::new(ProblemCode::PinConflict, detail))
    })
}

pub(super) fn find<'a>(state: &'a Replicated, access: &Access, name: &str) -> Result<&'a Pin, ApiError> {
    state
        .pin(name)
        .filter(|_| access.sees_pin(state, name))
        .ok_or_else(|| refused(name, Reply::NotFound))
}

fn check_generation(name: &str, expected: Option<u64>, actual: u64) -> Result<(), ApiError> {
    match expected.filter(|expected| *expected != actual) {
        None => Ok(()),
        Some(0) => Err(ApiError::new(
            ProblemCode::PinConflict,
            format!("pin {name} exists with another version or other settings. Update it instead"),
        )),
        Some(_) => Err(changed(name)),
    }
}

/// Commits a change of the pin. Returns false if the state has changed since the change was prepared.
pub(super) async fn commit(
    ctx: &MasterContext,
    access: &Access,
    name: &str,
    command: Entry,
) -> Result<bool, ApiError> {
    let command = access.sign(command);
    let change = command.mutation.name();
    match ctx.consensus.commit(&command).await? {
        Reply::Done => {
            tracing::info!(pin = name, change, "pin changed");
            Ok(true)
        }
        Reply::Stale { .. } | Reply::BlobMissing { .. } => Ok(false),
        reply => Err(refused(name, reply)),
    }
}

fn changed(name: &str) -> ApiError {
    ApiError::new(
        ProblemCode::PinConflict,
        format!("pin {name} was changed in the meantime. Check it and try again"),
    )
}

fn refused(name: &str, reply: Reply) -> ApiError {
    match reply {
        Reply::NotFound => ApiError::new(
            ProblemCode::PinNotFound,
            format!(
                "there is no pin {:?}. List the pins, or create it with a source",
                cut(name)
            ),
        ),
        Reply::Conflict { detail } => ApiError::new(ProblemCode::PinConflict, detail),
        Reply::ArtifactConflict { detail } => ApiError::new(ProblemCode::ArtifactConflict, detail),
        other => ApiError::refused(other),
    }
}
