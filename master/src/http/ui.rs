//! Serves the web page in `master/ui`, and lets it switch to another master when its own one fails.

use super::{error::ApiError, params::Segment, routes::Routes};
use crate::context::MasterContext;
use axum::{
    extract::{Request, State},
    http::{HeaderMap, HeaderValue, Method, StatusCode, header},
    middleware::Next,
    response::{Html, IntoResponse, Redirect, Response},
    routing::get,
};
use mooncake_proto::api::{HEADER_SERVED_BY, ProblemCode};
use std::sync::Arc;

macro_rules! embed {
    ($($name:literal),*) => { &[$(($name, include_str!(concat!("../../ui/", $name)))),*] };
}

const FILES: &[(&str, &str)] = embed![
    "actions.js",
    "api.js",
    "dom.js",
    "fields.js",
    "form-errors.js",
    "forms.js",
    "icon.svg",
    "jobs.js",
    "links.js",
    "main.js",
    "models.js",
    "node-actions.js",
    "nodes.js",
    "notices.js",
    "pin-actions.js",
    "pins.js",
    "state.js",
    "style.css",
    "summary.js",
    "waiting.js",
    "widgets.js"
];

/// The content security policy. Trusted Types make the browser refuse any string that a script assigns as markup.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; base-uri 'none'; \
                      form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'";

const COMMON_HEADERS: [(&str, &str); 2] = [
    ("cache-control", "no-cache"),
    ("x-content-type-options", "nosniff"),
];

pub(super) fn register(api: &mut Routes) {
    // The redirect is relative, so that it also works below a proxy's path prefix.
    for path in ["/", "/ui"] {
        api.static_file(path, get(async || Redirect::temporary("ui/")));
    }
    api.static_file("/ui/", get(index));
    api.static_file("/ui/{file}", get(file));
}

async fn index(State(ctx): State<Arc<MasterContext>>, headers: HeaderMap) -> Response {
    let mut policy = format!("{POLICY}; connect-src 'self'");
    // Behind a proxy the page does not switch masters, so their addresses stay private.
    if headers
        .get(header::HOST)
        .and_then(|host| host.to_str().ok())
        .is_some_and(|host| is_member(&ctx, host))
    {
        for member in ctx.consensus.cluster().members {
            // The grammar of a content security policy allows no other characters in a host, and so no IPv6 addresses.
            if member
                .http_address
                .chars()
                .all(|c| c.is_ascii_alphanumeric() || ".-:".contains(c))
            {
                policy = format!("{policy} {}", member.http_address);
            }
        }
    }
    (
        COMMON_HEADERS,
        [(header::CONTENT_SECURITY_POLICY, policy)],
        Html(include_str!("../../ui/index.html")),
    )
        .into_response()
}

async fn file(Segment(name): Segment) -> Result<Response, ApiError> {
    let found = FILES.iter().find(|(known, _)| *known == name);
    let (_, content) =
        found.ok_or_else(|| ApiError::new(ProblemCode::NotFound, "no such file; the page is at /ui/"))?;
    let media_type = match name.rsplit('.').next() {
        Some("css") => "text/css; charset=utf-8",
        Some("svg") => "image/svg+xml",
        _ => "text/javascript; charset=utf-8",
    };
    Ok((COMMON_HEADERS, [(header::CONTENT_TYPE, media_type)], *content).into_response())
}

fn is_member(ctx: &MasterContext, host: &str) -> bool {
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
