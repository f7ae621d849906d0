//! Routes that list teams, set their quotas and transfer pins to them.

use super::{
    auth::scoped,
    commit::commit,
    error::ApiError,
    json::JsonBody,
    json_at,
    params::Segment,
    pins,
    prepared::Kind,
    routes::{Context, Routes},
};
use crate::caller::Access;
use axum::{Extension, extract::State, response::Response};
use mooncake_proto::{
    api::{
        DRILL_TEAMS, PinTransferred, ProblemCode, Role, SetQuota, TeamList, TeamView, TransferPin, Warning,
        WarningCode,
    },
    text::cut,
};
use mooncake_state::{Pin, State as Replicated, log::Mutation};
use std::cmp::Reverse;
use utoipa_axum::routes;

/// The maximum number of versions that a [`TeamView`] lists.
const MAX_LISTED: usize = 100;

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
async fn list(State(ctx): Context, Extension(access): Extension<Access>) -> Result<Response, ApiError> {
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
    JsonBody(SetQuota { quota_bytes, .. }, _): JsonBody<SetQuota>,
) -> Result<Response, ApiError> {
    if !DRILL_TEAMS.contains(&team.as_str()) {
        check_known(&ctx.consensus.state(), &team)?;
    }
    let change = Mutation::SetQuota {
        team: team.clone(),
        bytes: quota_bytes,
    };
    commit(&ctx, change).await?;
    let state = ctx.consensus.state();
    Ok(json_at(state.applied_index, &view(&state, &team)))
}

/// Give a pin to a team. Its versions and links stay.
#[utoipa::path(
    post, path = "/api/v1/pins/{name}/transfer", operation_id = "transfer_pin", params(("name" = String, Path)),
    request_body = TransferPin,
    responses((status = 200, description = "The pin afterwards", body = PinTransferred))
)]
async fn transfer(
    State(ctx): Context,
    Extension(access): Extension<Access>,
    Segment(name): Segment,
    JsonBody(TransferPin { team, .. }, _): JsonBody<TransferPin>,
) -> Result<Response, ApiError> {
    let state = ctx.consensus.state();
    access.acts_on(&pins::find(&state, &access, &name)?.current.content.model);
    pins::check_owner(&state, &name, None)?;
    if let Some(team) = &team {
        check_known(&state, team)?;
    }
    let change = Mutation::TransferPin {
        name: name.clone(),
        team,
    };
    pins::commit(&ctx, &access, &name, change.at(ctx.now_ms())).await?;
    let state = ctx.consensus.state();
    let pin = pins::find(&state, &access, &name)?;
    let warnings = state.team_of_pin(&name).map(|team| obstacles(&state, team, pin));
    let transferred = PinTransferred {
        pin: pins::details(&state, &access, &name, pin),
        warnings: warnings.unwrap_or_default(),
    };
    Ok(json_at(state.applied_index, &transferred))
}

/// What keeps the team from using or updating its new pin.
fn obstacles(state: &Replicated, team: &str, pin: &Pin) -> Vec<Warning> {
    let mut ids = pin.versions().map(|version| &version.content.model.model_id);
    let hidden = ids.find(|id| !state.is_seen_by_team(team, id)).map(|id| {
        let detail = format!(
            "no token of team {team} has {} in its scope, so the team can change the pin but not read that model or \
             its jobs. Create a token with it in --models or --shared-models",
            cut(id)
        );
        Warning::new(WarningCode::OutsideScope, detail)
    });
    let used = state.used_bytes(team);
    let exceeded = state.quota(team).filter(|quota| used > *quota).map(|quota| {
        let detail = format!(
            "team {team} uses {used} bytes and its quota is {quota}, so it cannot add a version. Raise the quota with \
             `mooncakectl team quota`"
        );
        Warning::new(WarningCode::OverQuota, detail)
    });
    hidden.into_iter().chain(exceeded).collect()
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
    let mut models = Vec::from_iter(state.charged_models(team));
    models.sort_by_key(|(_, size_bytes)| Reverse(*size_bytes));
    view.models.extend(
        models
            .into_iter()
            .take(MAX_LISTED)
            .map(|(model, _)| model.clone()),
    );
    (view.name, view.used_bytes, view.quota_bytes) =
        (team.clone(), state.used_bytes(team), state.quota(team));
    view
}
