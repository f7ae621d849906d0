//! Routes that create, list, confirm and revoke tokens. Errors do not quote an unknown name, which may be a pasted secret.

use super::{
    auth::scoped,
    error::ApiError,
    json::JsonBody,
    json_at,
    params::{Params, Segment},
    prepared::Kind,
    routes::{Context, Routes},
};
use crate::{caller::Caller, context::MasterContext};
use axum::{
    Extension, Json,
    extract::State,
    http::{StatusCode, header},
    response::{IntoResponse, Response},
};
use mooncake_proto::{
    api::{
        CONFIRM_TOKENS_ADVICE, CallerDetails, CreateToken, PUSH_SOURCE, ProblemCode, Role, TokenCreated,
        TokenDetails, TokenLimits, TokenList, generate_token, parse_pin_name,
    },
    digest::Digest,
    scope::Scope,
    time::rfc3339,
};
use mooncake_state::{MAX_TOKENS, Membership, Reply, Restriction, log::Mutation};
use utoipa_axum::routes;

const MAX_NAME_BYTES: usize = 64;
const MAX_LIFETIME_S: u64 = 100 * 365 * 24 * 3600;

pub(super) fn register(api: &mut Routes) {
    api.local(scoped(Role::Read), routes!(whoami));
    api.leader(Role::Admin, Kind::Read, routes!(list_tokens));
    api.leader(Role::Admin, Kind::Token, routes!(create_token));
    api.leader(Role::Admin, Kind::Token, routes!(revoke_token));
    api.leader(Role::Admin, Kind::Token, routes!(confirm_tokens));
}

/// Get the name, role and limits of the caller's token.
#[utoipa::path(get, path = "/api/v1/whoami", responses((status = 200, description = "The caller", body = CallerDetails)))]
async fn whoami(State(ctx): Context, caller: Option<Extension<Caller>>) -> Json<CallerDetails> {
    let limits = caller.as_ref().map(|caller| {
        limits(
            &caller.restriction,
            caller.membership.as_ref(),
            caller.created_ms,
            ctx.now_ms(),
        )
    });
    Json(CallerDetails {
        tokens_enabled: caller.is_some(),
        role: caller.as_ref().map_or(Role::Admin, |caller| caller.role),
        name: caller.map(|Extension(caller)| caller.name),
        limits: limits.unwrap_or_default(),
    })
}

/// List the tokens, without their secrets.
#[utoipa::path(get, path = "/api/v1/tokens", responses((status = 200, description = "All tokens", body = TokenList)))]
async fn list_tokens(State(ctx): Context) -> Result<Response, ApiError> {
    let (state, now_ms, mut list) = (ctx.consensus.state(), ctx.now_ms(), TokenList::default());
    list.tokens.extend(
        state
            .tokens()
            .filter_map(|(name, _)| details(&state, name, now_ms)),
    );
    Ok(json_at(state.applied_index, &list))
}

/// Create a token.
#[utoipa::path(
    post, path = "/api/v1/tokens",
    request_body = CreateToken,
    responses(
        (status = 201, description = "The token was created", body = TokenCreated),
        (status = 200, description = "A token with this name, role, scope and hash exists", body = TokenCreated),
    )
)]
async fn create_token(
    State(ctx): Context,
    JsonBody(mut request, _): JsonBody<CreateToken>,
) -> Result<Response, ApiError> {
    let membership = join_team(&mut request)?;
    let restriction = restriction(&request, ctx.now_ms())?;
    let CreateToken {
        name, role, sha256, ..
    } = request;
    check_name(&ctx, &name)?;
    let (sha256, token) = match sha256.map(|hex| hex.parse()) {
        Some(Ok(sha256)) => (sha256, None),
        Some(Err(_)) => {
            return Err(ApiError::invalid(
                "/sha256",
                "expected the token's SHA-256 as 64 hex digits",
            ));
        }
        None => {
            let token = generate_token();
            (Digest::sha256(token.as_bytes()), Some(token))
        }
    };
    let status = match store(&ctx, &name, role, sha256, (restriction, membership)).await? {
        true => StatusCode::CREATED,
        false => StatusCode::OK,
    };
    let view = find(&ctx, &name)?;
    Ok((
        status,
        [(header::CACHE_CONTROL, "no-store")],
        Json(TokenCreated { details: view, token }),
    )
        .into_response())
}

/// Fills in a team's defaults, and adds its shared models to the scope.
fn join_team(request: &mut CreateToken) -> Result<Option<Membership>, ApiError> {
    let Some(team) = request.team.clone() else {
        return match request.shared_models.is_empty() {
            true => Ok(None),
            false => Err(ApiError::invalid(
                "/shared_models",
                "only a team's token has shared models. Give a team",
            )),
        };
    };
    parse_pin_name(&team)
        .map_err(|why| ApiError::invalid("/team", why.replace("a pin name", "a team name")))?;
    let models = request.models.get_or_insert_with(|| vec![format!("{team}/*")]);
    let mut membership = Membership::default();
    (membership.team, membership.models) = (team, models.clone());
    if let Some(both) = request
        .shared_models
        .iter()
        .find(|shared| models.contains(shared))
    {
        let detail = format!(
            "{:?} is in models too. Name it only once",
            mooncake_proto::text::cut(both)
        );
        return Err(ApiError::invalid("/shared_models", detail));
    }
    models.append(&mut request.shared_models);
    request.sources.get_or_insert_with(|| vec![PUSH_SOURCE.into()]);
    Ok(Some(membership))
}

fn restriction(request: &CreateToken, now_ms: u64) -> Result<Restriction, ApiError> {
    let mut restriction = Restriction::default();
    if request.models.is_some() || request.sources.is_some() {
        if request.role == Role::Admin {
            let detail = "an admin can create any token, so it cannot have a team, models or sources. Use the operate role";
            return Err(ApiError::invalid("/role", detail));
        }
        let models = request.models.clone().unwrap_or_else(|| vec!["*".into()]);
        let scope = Scope::new(models, request.sources.clone().unwrap_or_default());
        scope
            .check()
            .map_err(|(field, why)| ApiError::invalid(&format!("/{field}"), why))?;
        restriction.scope = Some(scope);
    }
    match request.expires_in_s {
        None => {}
        Some(seconds @ 1..=MAX_LIFETIME_S) => restriction.expires_ms = Some(now_ms + seconds * 1000),
        Some(seconds) => {
            let detail = format!(
                "{seconds} s is not between 1 s and 100 years. Omit it for a token that does not expire"
            );
            return Err(ApiError::invalid("/expires_in_s", detail));
        }
    }
    Ok(restriction)
}

/// Stores the token. Returns false if exactly this token is stored already.
async fn store(
    ctx: &MasterContext,
    name: &str,
    role: Role,
    sha256: Digest,
    (restriction, membership): (Restriction, Option<Membership>),
) -> Result<bool, ApiError> {
    let conflict = |detail| Err(ApiError::new(ProblemCode::TokenConflict, detail));
    let state = ctx.consensus.state();
    let known = state.restriction(name).cloned().unwrap_or_default();
    // Compare only whether the token expires, because a retry comes later and so computes a later expiry.
    let has_same_limits = known.scope == restriction.scope
        && known.expires_ms.is_some() == restriction.expires_ms.is_some()
        && state.membership(name) == membership.as_ref();
    match state.token(name) {
        Some(token) if state.is_unconfirmed(token) => {
            return conflict(format!(
                "token '{name}' exists. It {CONFIRM_TOKENS_ADVICE}. To replace it, revoke it first"
            ));
        }
        Some(token) if (token.role, token.sha256) == (role, sha256) && has_same_limits => return Ok(false),
        Some(_) => {
            return conflict(format!(
                "token '{name}' exists. Choose another name, or revoke it first"
            ));
        }
        None => {}
    }
    if let Some(other) = Caller::identify(ctx, sha256).filter(|other| other.name != name) {
        return conflict(format!(
            "token '{}' has the same secret. Generate a new one",
            other.name
        ));
    }
    if state.tokens().count() >= MAX_TOKENS {
        let detail = format!("the cluster has the maximum of {MAX_TOKENS} tokens. Revoke unused ones");
        return Err(ApiError::new(ProblemCode::LimitReached, detail));
    }
    let name = name.to_owned();
    let command = Mutation::CreateToken {
        name,
        role,
        sha256,
        restriction,
        membership,
    }
    .at(ctx.now_ms());
    match ctx.consensus.commit(&command).await? {
        Reply::Done => Ok(true),
        Reply::Conflict { detail } => conflict(detail),
        other => Err(ApiError::refused(other)),
    }
}

/// Revoke a token.
#[utoipa::path(
    delete, path = "/api/v1/tokens/{name}",
    params(("name" = String, Path)),
    responses((status = 200, description = "The revoked token", body = TokenDetails))
)]
async fn revoke_token(
    State(ctx): Context,
    Segment(name): Segment,
    params: Params,
) -> Result<Json<TokenDetails>, ApiError> {
    params.none()?;
    let view = find(&ctx, &name)?;
    match ctx
        .consensus
        .commit(&Mutation::RevokeToken { name }.at(ctx.now_ms()))
        .await?
    {
        Reply::Done | Reply::NotFound => Ok(Json(view)),
        other => Err(ApiError::refused(other)),
    }
}

/// Confirm the tokens that a restore has brought back.
///
/// They then work again, with their secrets unchanged. First revoke those that were revoked after the backup.
#[utoipa::path(
    post, path = "/api/v1/cluster/confirm-tokens",
    responses((status = 200, description = "The tokens that this request has confirmed", body = TokenList))
)]
async fn confirm_tokens(State(ctx): Context) -> Result<Json<TokenList>, ApiError> {
    let (before, mut confirmed) = (ctx.consensus.state().state, TokenList::default());
    match ctx
        .consensus
        .commit(&Mutation::confirm_tokens().at(ctx.now_ms()))
        .await?
    {
        Reply::Done | Reply::NotFound => {}
        other => return Err(ApiError::refused(other)),
    }
    let names = before.tokens().filter(|(_, token)| before.is_unconfirmed(token));
    confirmed
        .tokens
        .extend(names.filter_map(|(name, _)| find(&ctx, name).ok()));
    Ok(Json(confirmed))
}

fn check_name(ctx: &MasterContext, name: &str) -> Result<(), ApiError> {
    if Caller::identify(ctx, Digest::sha256(name.as_bytes())).is_some() {
        return Err(ApiError::invalid(
            "/name",
            "this is a token's secret. Give a name, such as 'ci'",
        ));
    }
    let is_valid = name.len() <= MAX_NAME_BYTES
        && name.starts_with(|c: char| c.is_ascii_alphanumeric())
        && name
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "._@-".contains(c));
    if !is_valid {
        let detail =
            format!("use 1 to {MAX_NAME_BYTES} of A-Z a-z 0-9 . _ @ -, starting with a letter or digit");
        return Err(ApiError::invalid("/name", detail));
    }
    Ok(())
}

fn find(ctx: &MasterContext, name: &str) -> Result<TokenDetails, ApiError> {
    let found = details(&ctx.consensus.state(), name, ctx.now_ms());
    found.ok_or_else(|| {
        ApiError::new(
            ProblemCode::TokenNotFound,
            "no token has this name. GET /api/v1/tokens lists them",
        )
    })
}

fn details(state: &mooncake_state::State, name: &str, now_ms: u64) -> Option<TokenDetails> {
    let token = state.token(name)?;
    let limits = state
        .restriction(name)
        .map(|restriction| limits(restriction, state.membership(name), token.created_ms, now_ms));
    let mut limits = limits.unwrap_or_default();
    limits.unconfirmed = state.is_unconfirmed(token);
    Some(TokenDetails {
        name: name.to_owned(),
        role: token.role,
        created_at: rfc3339(token.created_ms),
        limits,
    })
}

fn limits(
    restriction: &Restriction,
    membership: Option<&Membership>,
    created_ms: u64,
    now_ms: u64,
) -> TokenLimits {
    let mut limits = TokenLimits::default();
    (limits.scope, limits.expires_at) = (restriction.scope.clone(), restriction.expires_ms.map(rfc3339));
    limits.expires_soon = restriction.expires_soon(created_ms, now_ms);
    limits.expired = restriction.is_expired(now_ms);
    if let Some((membership, scope)) = membership.zip(restriction.scope.as_ref()) {
        limits.team = Some(membership.team.clone());
        limits.shared_models = scope
            .models
            .iter()
            .skip(membership.models.len())
            .cloned()
            .collect();
    }
    limits
}
