//! Routes that list teams, set their quotas and hand pins over.

use super::{
    auth::scoped,
    error::ApiError,
    forward::{Kind, Prepared},
    json_at,
    lifecycle::{body, commit},
    params::{Params, Segment},
    pins,
    routes::Routes,
};
use crate::{caller::Access, context::MasterContext};
use axum::{
    Extension,
    extract::State,
    http::{HeaderMap, Uri},
    response::Response,
};
use mooncake_proto::{
    api::{PinDetails, ProblemCode, Role, SetQuota, TeamList, TeamView, TransferPin},
    text::cut,
};
use mooncake_state::{AccessChange, State as Replicated};
use std::sync::Arc;
use utoipa_axum::routes;

type Context = State<Arc<MasterContext>>;

pub(super) fn register(api: &mut Routes) {
    api.leader(scoped(Role::Read), Kind::Read, routes!(list));
    api.leader(Role::Admin, Kind::Lifecycle, routes!(set_quota));
    api.leader(Role::Admin, Kind::Lifecycle, routes!(transfer));
}

/// List the teams, their pins and how much of their quotas they use.
#[utoipa::path(
    get, path = "/api/v1/teams", operation_id = "list_teams",
    responses((status = 200, description = "All teams", body = TeamList))
)]
async fn list(
    State(ctx): Context,
    Extension(access): Extension<Access>,
    uri: Uri,
) -> Result<Response, ApiError> {
    Params::parse(uri.query())?.only(&[])?;
    let (state, mut list) = (ctx.consensus.state(), TeamList::default());
    let teams = state.teams().into_iter();
    let teams = teams.filter(|team| access.scope().is_none() || access.team() == Some(team));
    list.teams.extend(teams.map(|team| view(&state, team)));
    Ok(json_at(state.applied_index, &list))
}

/// Set or remove a team's quota.
#[utoipa::path(
    post, path = "/api/v1/teams/{name}/quota", operation_id = "set_team_quota", params(("name" = String, Path)),
    request_body = SetQuota,
    responses((status = 200, description = "The team afterwards", body = TeamView))
)]
async fn set_quota(
    State(ctx): Context,
    Segment(team): Segment,
    headers: HeaderMap,
    Extension(prepared): Extension<Prepared>,
) -> Result<Response, ApiError> {
    let SetQuota { quota_bytes, .. } = body(&headers, &prepared)?;
    check_known(&ctx.consensus.state(), &team)?;
    let change = AccessChange::SetQuota {
        team: team.clone(),
        bytes: quota_bytes,
    };
    commit(&ctx, change.at(ctx.now_ms())).await?;
    let state = ctx.consensus.state();
    Ok(json_at(state.applied_index, &view(&state, &team)))
}

/// Give a pin to a team. Its versions and links stay.
#[utoipa::path(
    post, path = "/api/v1/pins/{name}/transfer", operation_id = "transfer_pin", params(("name" = String, Path)),
    request_body = TransferPin,
    responses((status = 200, description = "The pin afterwards", body = PinDetails))
)]
async fn transfer(
    State(ctx): Context,
    Extension(access): Extension<Access>,
    Segment(name): Segment,
    headers: HeaderMap,
    Extension(prepared): Extension<Prepared>,
) -> Result<Response, ApiError> {
    let TransferPin { team, .. } = body(&headers, &prepared)?;
    let state = ctx.consensus.state();
    access.acts_on(&pins::find(&state, &access, &name)?.current.content.model);
    pins::check_owner(&state, &name, None)?;
    if let Some(team) = &team {
        check_known(&state, team)?;
    }
    let change = AccessChange::TransferPin {
        name: name.clone(),
        team,
    };
    pins::commit(&ctx, &access, &name, change.at(ctx.now_ms())).await?;
    pins::show(&ctx, &access, &name)
}

fn check_known(state: &Replicated, team: &String) -> Result<(), ApiError> {
    if state.teams().contains(team) {
        return Ok(());
    }
    let detail = format!(
        "there is no team {:?}. Create a token with that --team first",
        cut(team)
    );
    Err(ApiError::new(ProblemCode::NotFound, detail))
}

fn view(state: &Replicated, team: &String) -> TeamView {
    let mut view = TeamView::default();
    let pins = state.pins().map(|(name, _)| name);
    view.pins = pins
        .filter(|name| state.team_of_pin(name) == Some(team))
        .cloned()
        .collect();
    (view.name, view.used_bytes, view.quota_bytes) =
        (team.clone(), state.used_bytes(team), state.quota(team));
    view
}
