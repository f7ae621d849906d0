//! Lets the web page switch to another master when its own one fails.

use crate::context::MasterContext;
use axum::{
    extract::{Request, State},
    http::{HeaderValue, Method, StatusCode, header},
    middleware::Next,
    response::{IntoResponse, Response},
};
use mooncake_proto::api::HEADER_SERVED_BY;
use std::sync::Arc;

/// Allows cross-origin requests from a page that another master served. They still need a token.
pub(super) async fn cors(State(ctx): State<Arc<MasterContext>>, request: Request, next: Next) -> Response {
    let is_allowed =
        |origin: &&HeaderValue| origin.to_str().is_ok_and(|origin| is_member_origin(&ctx, origin));
    let Some(origin) = request.headers().get(header::ORIGIN).filter(is_allowed).cloned() else {
        return next.run(request).await;
    };
    let mut response = if request.method() == Method::OPTIONS {
        let allowed = [
            (
                header::ACCESS_CONTROL_ALLOW_HEADERS,
                "authorization, content-type",
            ),
            (header::ACCESS_CONTROL_ALLOW_METHODS, "DELETE"),
            (header::ACCESS_CONTROL_MAX_AGE, "600"),
        ];
        (StatusCode::NO_CONTENT, allowed).into_response()
    } else {
        next.run(request).await
    };
    let headers = response.headers_mut();
    headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
    headers.insert(
        header::ACCESS_CONTROL_EXPOSE_HEADERS,
        HeaderValue::from_static(HEADER_SERVED_BY),
    );
    headers.append(header::VARY, HeaderValue::from_static("origin"));
    response
}

/// Whether `origin` is the HTTP address of one of this cluster's masters.
pub(super) fn is_member_origin(ctx: &MasterContext, origin: &str) -> bool {
    match origin.split_once("://") {
        Some(("https", host)) => is_member(ctx, host),
        Some(("http", host)) => {
            !ctx.tls.as_ref().is_some_and(|tls| tls.is_required()) && is_member(ctx, host)
        }
        _ => false,
    }
}

pub(super) fn is_member(ctx: &MasterContext, host: &str) -> bool {
    let numeric = host
        .strip_prefix("localhost:")
        .map(|port| format!("127.0.0.1:{port}"));
    let mut addresses = ctx
        .consensus
        .cluster()
        .members
        .into_iter()
        .map(|member| member.http_address);
    addresses.any(|address| address == host || Some(address) == numeric)
}
