//! Serves the web page in `master/ui`.

use super::cors::is_member;
use super::{error::ApiError, params::Segment, routes::Routes};
use crate::context::MasterContext;
use axum::{
    extract::State,
    http::{HeaderMap, header},
    response::{Html, IntoResponse, Redirect, Response},
    routing::get,
};
use mooncake_proto::api::ProblemCode;
use std::sync::Arc;

macro_rules! embed {
    ($($name:literal),*) => { &[$(($name, include_str!(concat!("../../ui/", $name)))),*] };
}

const FILES: &[(&str, &str)] = embed![
    "actions.js",
    "api.js",
    "copies.js",
    "dom.js",
    "drain-verdict.js",
    "fields.js",
    "form-errors.js",
    "forms.js",
    "icon.svg",
    "jobs.js",
    "links.js",
    "main.js",
    "messages.js",
    "models.js",
    "node-actions.js",
    "nodes.js",
    "notices.js",
    "pin-actions.js",
    "pin-forms.js",
    "pins.js",
    "preview.js",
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
