//! Decides who may call a route.
//!
//! - Without tokens, the receiving master applies the rules of [`mooncake_runtime::anonymous`], and the leader trusts it.
//! - The receiving master checks the token before it buffers the body.
//! - The leader checks it again after a quorum has confirmed its state, so a revocation applies to every later
//!   write and linearizable read. A master that has not applied a revocation can only show state from before it.
//! - A master catches up with the leader before it rejects an unknown token, which may have just been created.
//! - A route refuses scoped tokens unless its rule says that the handler applies their scope.
//! - Only hashes are compared, so the time a comparison takes does not help to guess a token.

use super::{
    audit::Entry,
    body,
    cors::is_member_origin,
    error::ApiError,
    forward::{Forwarding, catch_up, is_from_master},
};
use crate::{
    caller::{Access, Caller, unknown_token},
    context::MasterContext,
    stored_errors::without_foreign_details,
};
use axum::{
    extract::{Request, State},
    http::{HeaderMap, HeaderValue, StatusCode, header, request::Parts},
    middleware::Next,
    response::{IntoResponse, Response},
};
use mooncake_proto::{
    api::{ProblemCode, Role, bearer_hash},
    http::Connection,
    text::cut,
};
use mooncake_runtime::anonymous::Refusal;
use std::sync::Arc;
use url::{Host, Url};

/// Who may call a route.
#[derive(Clone, Copy)]
pub(super) struct Rule {
    pub role: Role,
    /// Whether scoped tokens may call the route, because its handler applies the request's [`Access`].
    pub takes_scoped: bool,
}

impl From<Role> for Rule {
    fn from(role: Role) -> Self {
        Self {
            role,
            takes_scoped: false,
        }
    }
}

/// See [`Rule::takes_scoped`].
pub(super) fn scoped(role: Role) -> Rule {
    Rule {
        role,
        takes_scoped: true,
    }
}

/// The middleware of every route that requires a role. It adds an [`Access`], and with tokens a [`Caller`].
pub(super) async fn guard(
    State((forwarding, rule)): State<(Arc<Forwarding>, Rule)>,
    request: Request,
    next: Next,
) -> Response {
    let (mut parts, body) = request.into_parts();
    let admitted = admit(&forwarding, rule, &mut parts).await;
    let access = parts
        .extensions
        .get::<Caller>()
        .map(Access::from)
        .unwrap_or_default();
    parts.extensions.insert(access.clone());
    let entry = Entry::begin(&forwarding.ctx, rule.role, access.clone(), &mut parts);
    let (mut response, unread) = match admitted {
        Ok(()) => (next.run(Request::from_parts(parts, body)).await, None),
        Err(error) => (error.into_response(), Some((parts.headers, body))),
    };
    if response.status() == StatusCode::UNAUTHORIZED {
        let challenge = HeaderValue::from_static("Bearer realm=\"mooncake\"");
        response.headers_mut().insert(header::WWW_AUTHENTICATE, challenge);
    }
    if let Some(entry) = entry {
        entry.finish(&response).await;
    }
    if let Some((headers, body)) = unread {
        body::refuse(&headers, body).await;
    }
    match access.scope() {
        Some(_) => without_foreign_details(response).await,
        None => response,
    }
}

async fn admit(forwarding: &Arc<Forwarding>, rule: Rule, parts: &mut Parts) -> Result<(), ApiError> {
    let (ctx, required) = (&forwarding.ctx, rule.role);
    // Forwarding replaces `Host`, so only this master can judge the origin.
    let origin = parts.headers.remove(header::ORIGIN);
    if ctx.sessions.admin_tokens().is_empty() {
        admit_anonymous(ctx, parts).await?;
        return match origin {
            Some(origin) if required > Role::Read => check_origin(ctx, &origin, &parts.headers),
            _ => Ok(()),
        };
    }
    let caller = authenticate(forwarding, &parts.headers).await?;
    parts.extensions.insert(caller.clone());
    caller.check_validity(ctx.now_ms())?;
    if caller.role < required {
        let Caller { name, role, .. } = caller;
        let detail = format!(
            "token '{name}' has the {role} role, but this request requires {required}. An admin can issue another token \
             with 'mooncakectl token create NAME --role ROLE'"
        );
        return Err(ApiError::new(ProblemCode::Forbidden, detail));
    }
    if caller.restriction.scope.is_some() && !rule.takes_scoped {
        let what =
            "is limited to some models, and this request affects the whole cluster. Use an unscoped token";
        return Err(Access::from(&caller).denied(what));
    }
    Ok(())
}

async fn admit_anonymous(ctx: &MasterContext, parts: &Parts) -> Result<(), ApiError> {
    let connection: &Connection = parts.extensions.get().expect("set by the listener");
    let membership = ctx.consensus.stored_membership();
    let members = membership.nodes().map(|(_, member)| &member.http_address);
    let own_addresses = ctx.options.own_addresses.iter().chain(members);
    match ctx
        .options
        .anonymous
        .check(connection, &parts.headers, own_addresses)
    {
        Ok(()) => Ok(()),
        Err(Refusal::OtherMachine(_) | Refusal::OtherHost(_))
            if is_from_master(ctx, connection.peer.ip(), &parts.headers).await =>
        {
            Ok(())
        }
        Err(refusal) => Err(ApiError::new(ProblemCode::Forbidden, refusal.explain("master"))),
    }
}

async fn authenticate(forwarding: &Arc<Forwarding>, headers: &HeaderMap) -> Result<Caller, ApiError> {
    let ctx = &forwarding.ctx;
    let sha256 = headers
        .get(header::AUTHORIZATION)
        .and_then(|value| bearer_hash(value.to_str().ok()?))
        .ok_or_else(|| {
            let detail = "the request has no 'Authorization: Bearer TOKEN' header";
            ApiError::new(ProblemCode::Unauthenticated, detail)
        })?;
    // An unconfirmed token may have just been confirmed.
    if let Some(caller) = Caller::identify(ctx, sha256).filter(|caller| !caller.is_unconfirmed()) {
        return Ok(caller);
    }
    let _slot = ctx.slots.unknown_tokens.try_acquire().map_err(|_| {
        let detail = "too many requests have unknown tokens. Check the token, then retry";
        ApiError::new(ProblemCode::Overloaded, detail)
    })?;
    if !catch_up(forwarding).await {
        let detail = "this master does not know the token and cannot check it with a leader. Check the token, \
                      then retry";
        return Err(ApiError::new(ProblemCode::NotCaughtUp, detail));
    }
    Caller::identify(ctx, sha256).ok_or_else(unknown_token)
}

/// Keeps other web sites from changing a cluster that has no tokens, even under `--allow-anonymous`. Browsers send `Origin` with every write.
fn check_origin(ctx: &MasterContext, origin: &HeaderValue, headers: &HeaderMap) -> Result<(), ApiError> {
    let origin = origin.to_str().unwrap_or_default();
    let has = |name: &str, value: &str| headers.get(name).is_some_and(|given| given == value);
    let is_own_page = Url::parse(origin).is_ok_and(|url| {
        // Any site can point its own name at this master (DNS rebinding), unless a certificate is checked.
        let can_rebind =
            url.scheme() != "https" && matches!(url.host(), Some(Host::Domain(name)) if name != "localhost");
        !can_rebind && (has("host", url.authority()) || has("sec-fetch-site", "same-origin"))
    });
    if is_own_page || is_member_origin(ctx, origin) {
        return Ok(());
    }
    let detail = format!(
        "a web page at '{}' cannot change a cluster that has no tokens. Open /ui at a master's own address, or \
         start the masters with --admin-token-file",
        cut(origin)
    );
    Err(ApiError::new(ProblemCode::Forbidden, detail))
}
