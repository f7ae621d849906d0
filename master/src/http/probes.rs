//! Health probes, and the routes that monitoring scripts written for Mooncake call. All of them describe *this* master,
//! and are never forwarded.

use super::{error::ApiError, routes::Routes};
use crate::{
    caller::{Access, Caller},
    consensus::{Master, NotReady},
    context::{LEADER_WITHIN, MasterContext},
    work::at_most,
};
use axum::{
    Json,
    extract::State,
    http::{HeaderMap, HeaderValue, StatusCode, header},
    response::{IntoResponse, Response},
};
use mooncake_proto::api::{ProblemCode, bearer_hash};
use serde::Serialize;
use std::{sync::Arc, time::SystemTime};
use utoipa::ToSchema;
use utoipa_axum::routes;

pub(super) fn register(api: &mut Routes) {
    api.public(routes!(livez));
    api.public(routes!(readyz));
    api.public(routes!(leaderz));
    api.public(routes!(health));
    api.public(routes!(role));
    api.public(routes!(leader));
    api.public(routes!(metrics));
}

/// Check that the process responds.
#[utoipa::path(
    get, path = "/livez", operation_id = "livez",
    responses((status = 200, description = "Alive", body = String))
)]
async fn livez() -> &'static str {
    "ok\n"
}

/// Check that this master can serve requests.
///
/// It is caught up, is not sick or stopping, and has reached a leader with a quorum within 5 s (the leader: a quorum within 1 s).
/// No master is ready while the leader has failed to commit for 5 s.
#[utoipa::path(
    get, path = "/readyz", operation_id = "readyz",
    responses((status = 200, description = "Ready", body = String))
)]
async fn readyz(State(ctx): State<Arc<MasterContext>>) -> Result<&'static str, ApiError> {
    not_ready(&ctx).map_or(Ok("ok\n"), Err)
}

fn not_ready(ctx: &MasterContext) -> Option<ApiError> {
    if ctx.is_draining() {
        return Some(ApiError::new(
            ProblemCode::Draining,
            "this master is stopping; use another master",
        ));
    }
    if let Some(problem) = ctx.consensus.sickness() {
        return Some(super::forward::unavailable(problem));
    }
    let why = ctx.consensus.readiness(LEADER_WITHIN).err()?;
    let code = match why {
        NotReady::NoLeader | NotReady::LeaderSilent { .. } => ProblemCode::NoLeader,
        NotReady::NotInitialised
        | NotReady::Recovering
        | NotReady::Behind { .. }
        | NotReady::OldClusterVersion { .. } => ProblemCode::NotCaughtUp,
    };
    Some(ApiError::new(code, format!("this master is not ready: {why}")))
}

/// Check that a quorum confirms this master as the leader.
#[utoipa::path(
    get, path = "/leaderz", operation_id = "leaderz",
    responses((status = 200, description = "It is the leader", body = String))
)]
async fn leaderz(State(ctx): State<Arc<MasterContext>>) -> Result<&'static str, ApiError> {
    super::forward::refuse_if_superseded(&ctx)?;
    let view = ctx.consensus.leadership().borrow().clone();
    if !view.is_serving {
        return Err(not_leading(
            ctx.consensus.identity().node_id,
            view.leader.as_ref(),
        ));
    }
    match ctx.consensus.read_index().await {
        Ok(_) => Ok("ok\n"),
        Err(why) => Err(ApiError::new(ProblemCode::NoLeader, why.to_string())),
    }
}

fn not_leading(own_id: u64, leader: Option<&Master>) -> ApiError {
    match leader {
        Some(leader) if leader.id != own_id => ApiError::new(
            ProblemCode::NotLeader,
            format!(
                "master {own_id} is not the leader; the leader is master {} at {}",
                leader.id, leader.http_address
            ),
        ),
        Some(_) => ApiError::new(
            ProblemCode::NoLeader,
            format!(
                "master {own_id} was elected, but has not yet applied all acknowledged writes: retry the request"
            ),
        ),
        None => ApiError::new(
            ProblemCode::NoLeader,
            format!("master {own_id} is not the leader, and no leader is known: retry the request"),
        ),
    }
}

#[derive(Serialize, ToSchema)]
struct MasterRole {
    role: &'static str,
}

#[derive(Serialize, ToSchema)]
struct Leader {
    leader_address: Option<String>,
    leader_id: Option<u64>,
    leader_rpc_address: Option<String>,
}

#[derive(Serialize, ToSchema)]
struct Health {
    status: &'static str,
    role: &'static str,
    leader_address: Option<String>,
    service_ready: bool,
}

fn health_of(ctx: &MasterContext) -> Health {
    let ready = not_ready(ctx).is_none();
    Health {
        status: if ready { "ok" } else { "not_ready" },
        role: role_of(ctx),
        leader_address: ctx
            .consensus
            .leadership()
            .borrow()
            .leader
            .as_ref()
            .map(|l| l.http_address.clone()),
        service_ready: ready,
    }
}

fn is_leader(ctx: &MasterContext) -> bool {
    ctx.consensus.leadership().borrow().is_serving
}

fn role_of(ctx: &MasterContext) -> &'static str {
    if is_leader(ctx) { "leader" } else { "standby" }
}

/// Get this master's readiness and role.
#[utoipa::path(
    get, path = "/health", operation_id = "health",
    responses(
        (status = 200, description = "Ready", body = Health),
        (status = 503, description = "Not ready", body = Health),
    )
)]
async fn health(State(ctx): State<Arc<MasterContext>>) -> Response {
    let health = health_of(&ctx);
    let status = if health.service_ready {
        StatusCode::OK
    } else {
        StatusCode::SERVICE_UNAVAILABLE
    };
    (status, Json(health)).into_response()
}

/// Get this master's role.
#[utoipa::path(
    get, path = "/role", operation_id = "role",
    responses((status = 200, description = "`leader` or `standby`", body = MasterRole))
)]
async fn role(State(ctx): State<Arc<MasterContext>>) -> Response {
    Json(MasterRole { role: role_of(&ctx) }).into_response()
}

/// Get the leader's addresses.
#[utoipa::path(
    get, path = "/leader", operation_id = "leader",
    responses(
        (status = 200, description = "The leader", body = Leader),
        (status = 503, description = "No leader is known", body = Leader),
    )
)]
async fn leader(State(ctx): State<Arc<MasterContext>>) -> Response {
    let leader = ctx.consensus.leadership().borrow().leader.clone();
    let body = Leader {
        leader_id: leader.as_ref().map(|l| l.id),
        leader_address: leader.as_ref().map(|l| l.http_address.clone()),
        leader_rpc_address: leader.as_ref().map(|l| l.rpc_address.clone()),
    };
    let status = if leader.is_some() {
        StatusCode::OK
    } else {
        StatusCode::SERVICE_UNAVAILABLE
    };
    (status, Json(body)).into_response()
}

/// Get metrics.
///
/// If tokens are enabled, pins are named only to a caller that sends one.
#[utoipa::path(
    get, path = "/metrics", operation_id = "metrics",
    responses((status = 200, description = "Metrics", body = String, content_type = "application/openmetrics-text"))
)]
async fn metrics(State(ctx): State<Arc<MasterContext>>, headers: HeaderMap) -> Response {
    let (state, now_ms, mut text) = (ctx.consensus.state(), ctx.now_ms(), String::new());
    if ctx.consensus.leadership().borrow().is_serving && state.pins().next().is_some() {
        let hash = headers
            .get(header::AUTHORIZATION)
            .and_then(|value| bearer_hash(value.to_str().ok()?));
        let caller = hash.and_then(|hash| Caller::identify(&ctx, hash));
        let access = match caller.filter(|caller| caller.check_validity(now_ms).is_ok()) {
            Some(caller) => Some(Access::from(&caller)),
            None => ctx.sessions.admin_tokens().is_empty().then(Access::default),
        };
        let (slots, ctx) = (ctx.slots.pin_metrics.clone(), ctx.clone());
        let encode = move || {
            let engines = crate::reloads::PinEngines::collect(&ctx, &state, |_| true);
            crate::pin_metrics::encode(&ctx.pin_counts, &state, &engines, access.as_ref(), now_ms)
        };
        text = at_most(slots, "pin metrics", encode).await.unwrap_or_default();
    }
    text += &ctx.metrics.encode(&crate::scrape::read(&ctx));
    let kind = HeaderValue::from_static("application/openmetrics-text; version=1.0.0; charset=utf-8");
    // `doctor` reads the clock from this header. hyper's cached one stays in the future after a clock is set back.
    let date = [(header::DATE, httpdate::fmt_http_date(SystemTime::now()))];
    ([(header::CONTENT_TYPE, kind)], date, text).into_response()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn followers_not_leader_error_has_the_leaders_address() {
        let master = |id| Master {
            id,
            rpc_address: "127.0.0.1:50052".into(),
            http_address: "127.0.0.1:9013".into(),
        };
        let error = not_leading(1, Some(&master(2)));
        assert_eq!(error.problem().code, ProblemCode::NotLeader);
        assert!(error.problem().detail.contains("127.0.0.1:9013"));
        for leader in [None, Some(master(1))] {
            let error = not_leading(1, leader.as_ref());
            assert_eq!(error.problem().code, ProblemCode::NoLeader, "{leader:?}");
        }
    }
}
