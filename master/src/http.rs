//! The HTTP API. Any master accepts any request: see [`forward`].
//!
//! Every response has headers with the master that served it, its term and its applied log index. Errors, including
//! panics, are problem documents. A caller's mistake is never logged above debug, and responses quote only bounded text.

pub(crate) mod admin_file;
mod audit;
mod auth;
mod body;
mod cluster;
mod commit;
mod copies;
mod cors;
mod create;
mod error;
mod forward;
mod forwarded_for;
mod jobs;
mod json;
mod keys;
mod labels;
mod lifecycle;
mod listener;
mod live;
mod location;
mod lookup;
mod manifest;
mod nodes;
mod openapi;
mod overview;
mod page;
mod params;
mod pins;
mod prepared;
mod probes;
mod prune;
mod read;
mod refs;
mod routes;
mod source;
mod teams;
mod tokens;
mod ui;

pub(crate) use listener::serve;

pub(crate) use forward::reachability::probe_masters;

use crate::{context::MasterContext, intake::SlowListings};
use axum::{
    Extension, Router,
    extract::{DefaultBodyLimit, MatchedPath, Request, State},
    http::{HeaderName, HeaderValue, Method, Version, header},
    middleware::{Next, from_fn_with_state},
    response::{IntoResponse, Response},
};
use error::ApiError;
use futures_util::FutureExt;
use mooncake_proto::{
    api::{HEADER_APPLIED_INDEX, HEADER_SERVED_BY, HEADER_TERM, ProblemCode},
    text::cut,
};
use params::Params;
use std::{panic::AssertUnwindSafe, sync::Arc, time::Instant};

/// The routes with their middleware.
fn router(ctx: Arc<MasterContext>) -> Router {
    let routes = routes(&ctx);
    finish(ctx, routes)
}

fn routes(ctx: &Arc<MasterContext>) -> Router<Arc<MasterContext>> {
    let mut api = routes::Routes::new(ctx.clone());
    cluster::register(&mut api);
    jobs::register(&mut api);
    create::register(&mut api);
    copies::register(&mut api);
    keys::register(&mut api);
    labels::register(&mut api);
    lifecycle::register(&mut api);
    manifest::register(&mut api);
    nodes::register(&mut api);
    overview::register(&mut api);
    pins::register(&mut api);
    probes::register(&mut api);
    prune::register(&mut api);
    refs::register(&mut api);
    read::register(&mut api);
    teams::register(&mut api);
    tokens::register(&mut api);
    ui::register(&mut api);
    api.into_router().layer(Extension(Arc::<SlowListings>::default()))
}

/// Adds the middleware of every route.
fn finish(ctx: Arc<MasterContext>, routes: Router<Arc<MasterContext>>) -> Router {
    routes
        .fallback(not_found)
        .method_not_allowed_fallback(method_not_allowed)
        // The `body` module limits the size of bodies instead, with a better error.
        .layer(DefaultBodyLimit::disable())
        .layer(from_fn_with_state(ctx.clone(), around))
        .layer(from_fn_with_state(ctx.clone(), cors::cors))
        .with_state(ctx)
}

/// A response extension with the applied index at which the body was read. The response header then reports that index,
/// and not a later one.
#[derive(Clone, Copy, Debug)]
struct ReadAt(u64);

/// A JSON response read at an applied index.
fn json_at(index: u64, body: &impl serde::Serialize) -> Response {
    let mut response = axum::Json(body).into_response();
    response.extensions_mut().insert(ReadAt(index));
    response
}

async fn not_found(request: Request) -> ApiError {
    let (parts, body) = request.into_parts();
    body::refuse(&parts.headers, body).await;
    let detail = format!(
        "there is nothing at {}; the API begins at /api/v1/",
        cut(parts.uri.path())
    );
    ApiError::new(ProblemCode::NotFound, detail)
}

async fn method_not_allowed(request: Request) -> ApiError {
    let (parts, body) = request.into_parts();
    body::refuse(&parts.headers, body).await;
    let detail = format!(
        "{} is not allowed on {}; the Allow header lists the allowed methods",
        cut(parts.method.as_str()),
        cut(parts.uri.path())
    );
    ApiError::new(ProblemCode::MethodNotAllowed, detail)
}

/// The middleware around every request: admission control, the headers that [`stamp`] adds, and metrics.
async fn around(State(ctx): State<Arc<MasterContext>>, mut request: Request, next: Next) -> Response {
    let began = Instant::now();
    let method = request.method().clone();
    let path = request
        .extensions()
        .get::<MatchedPath>()
        .map(|p| p.as_str().to_owned());
    let is_read = matches!(method, Method::GET | Method::HEAD);
    // Parse the query as the handlers do, so that every spelling of a long poll counts. The handlers refuse an invalid
    // query.
    let long = is_read && Params::parse(request.uri().query()).is_ok_and(|params| params.is_long_poll());
    let probe = !request.uri().path().starts_with("/api/");
    let permits = match (long, is_read) {
        (true, _) => &ctx.long_polls,
        (false, true) => &ctx.reads,
        (false, false) => &ctx.writes,
    };
    let checked = accept_version(&mut request, is_read);
    let admitted = checked
        .and_then(|()| forward::check_recipient(&ctx, request.headers()))
        .and_then(|()| {
            let detail = "this master has reached its limit of concurrent requests; retry the request later";
            let permit = (!probe).then(|| permits.clone().try_acquire_owned()).transpose();
            permit.map_err(|_| ApiError::new(ProblemCode::Overloaded, detail))
        });
    let prefix = location::prefix(request.headers());
    let mut response = match admitted {
        Ok(_permit) => caught(next.run(request)).await,
        Err(error) => {
            let (parts, body) = request.into_parts();
            body::refuse(&parts.headers, body).await;
            error.into_response()
        }
    };
    location::add_prefix(prefix, response.headers_mut());
    stamp(&ctx, &mut response);
    let status = response.status().as_u16();
    ctx.metrics.request(
        path.as_deref().unwrap_or("none"),
        &method,
        status,
        began.elapsed(),
        long,
    );
    tracing::debug!(%method, path, status, elapsed_ms = began.elapsed().as_millis() as u64, "request served");
    response
}

/// Gives an HTTP/2 read the `Host` header that the access rules judge. Writes need HTTP/1.1, because only there does each
/// have its own [`mooncake_proto::http::Arrival`].
fn accept_version(request: &mut Request, is_read: bool) -> Result<(), ApiError> {
    if request.version() != Version::HTTP_2 {
        return Ok(());
    }
    if let Some(host) = request.uri().authority().and_then(|it| it.as_str().parse().ok()) {
        request.headers_mut().insert(header::HOST, host);
    }
    let detail =
        "a master serves only reads over HTTP/2. Send writes over HTTP/1.1, as the shipped haproxy.cfg does";
    is_read.ok_or_else(|| ApiError::new(ProblemCode::InvalidRequest, detail))
}

/// Turns a panic into a response. No shared data is left half changed: handlers hold no lock across code that may panic, and
/// only consensus writes the state.
async fn caught(handler: impl Future<Output = Response>) -> Response {
    match AssertUnwindSafe(handler).catch_unwind().await {
        Ok(response) => response,
        Err(panic) => {
            let text = panic
                .downcast_ref::<String>()
                .map(String::as_str)
                .or_else(|| panic.downcast_ref::<&str>().copied());
            // The panic is logged as an error when the `ApiError` becomes a response.
            let detail = format!(
                "the handler of this request panicked: {}; this is a bug, please report it",
                cut(text.unwrap_or("it did not say why"))
            );
            ApiError::new(ProblemCode::Internal, detail).into_response()
        }
    }
}

/// Adds the headers with this master's id, term and applied index. A forwarded response keeps its own, which name the
/// master that served it.
fn stamp(ctx: &MasterContext, response: &mut Response) {
    let term = ctx.consensus.leadership().borrow().term;
    let read_at = response.extensions().get::<ReadAt>().map(|at| at.0);
    let applied = read_at.unwrap_or_else(|| ctx.consensus.state().applied_index);
    let headers = response.headers_mut();
    if headers.contains_key(HEADER_SERVED_BY) {
        return;
    }
    for (name, value) in [
        (HEADER_SERVED_BY, ctx.consensus.identity().node_id),
        (HEADER_TERM, term),
        (HEADER_APPLIED_INDEX, applied),
    ] {
        headers.insert(HeaderName::from_static(name), HeaderValue::from(value));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        address::MemberAddress,
        config,
        consensus::{Consensus, Options, Timers},
    };
    use axum::{
        body::{Body, to_bytes},
        routing::get,
    };
    use mooncake_proto::api::{PROBLEM_JSON, Problem};
    use tower::ServiceExt;

    #[tokio::test]
    async fn panic_in_a_handler_becomes_an_internal_error() {
        let dir = tempfile::tempdir().unwrap();
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let own = MemberAddress {
            rpc: listener.local_addr().unwrap().to_string(),
            http: "127.0.0.1:9".into(),
        };
        let options = Options {
            cluster_id: "panics".into(),
            node_id: 1,
            data_dir: dir.path().to_owned(),
            secret: None,
            timers: Timers {
                heartbeat_ms: 100,
                election_min_ms: 500,
                election_max_ms: 1000,
            },
            snapshot_every: 10_000,
            snapshot_keep: 1_000,
            address: own.clone(),
            initial_cluster: [(1, own)].into(),
            bootstrap: true,
        };
        let (consensus, _sessions) = Consensus::start(options, listener).await.unwrap();
        let ctx = MasterContext::new(consensus.handle(), config::Options::default());
        async fn panics() -> Response {
            panic!("on {}", "purpose")
        }
        // With the real routes, the unit tests would compile every handler a second time.
        let routes = Router::new()
            .route("/panics", get(panics))
            .route("/api/v1/panics", get(panics));
        let router = finish(ctx, routes);
        for path in ["/panics", "/api/v1/panics"] {
            let request = Request::get(path).body(Body::empty()).unwrap();
            let response = router.clone().oneshot(request).await.unwrap();
            assert_eq!(response.status(), 500);
            for name in [HEADER_SERVED_BY, HEADER_TERM, HEADER_APPLIED_INDEX] {
                assert!(response.headers().contains_key(name), "{name}");
            }
            assert_eq!(response.headers()["content-type"], PROBLEM_JSON);
            let body = to_bytes(response.into_body(), 1 << 20).await.unwrap();
            let problem: Problem = serde_json::from_slice(&body).unwrap();
            assert_eq!(problem.code, ProblemCode::Internal);
            assert!(problem.detail.contains("on purpose"), "{}", problem.detail);
        }
        consensus.shutdown().await.unwrap();
    }
}
