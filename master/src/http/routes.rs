//! The route table. One declaration gives a route its access rule, its forwarding, its query parameters and its OpenAPI entry.

use super::{
    auth::{Rule, guard},
    forward::{Forwarding, to_leader},
    json::refuse_fields,
    openapi::Document,
    params::check_declared,
    prepared::Kind,
};
use crate::context::MasterContext;
use axum::{
    Router,
    extract::State,
    middleware::{from_fn_with_state, map_request, map_request_with_state},
    routing::MethodRouter,
};
use std::sync::Arc;
use utoipa::openapi::{RefOr, path::ParameterIn};
use utoipa_axum::router::{UtoipaMethodRouter, UtoipaMethodRouterExt};

/// The result of [`utoipa_axum::routes`].
type Route = UtoipaMethodRouter<Arc<MasterContext>>;

pub(super) type Context = State<Arc<MasterContext>>;

/// The only path that is also served with a trailing slash.
const JOBS: &str = "/api/v1/model-distribution/jobs";

pub(super) struct Routes {
    forwarding: Arc<Forwarding>,
    router: Router<Arc<MasterContext>>,
    document: Document,
}

impl Routes {
    pub fn new(ctx: Arc<MasterContext>) -> Self {
        Self {
            forwarding: Arc::new(Forwarding::new(ctx)),
            router: Router::new(),
            document: Document::new(),
        }
    }

    /// Adds a route that requires a token and is forwarded to the leader.
    pub fn leader(&mut self, rule: impl Into<Rule>, kind: Kind, route: Route) {
        let forward = from_fn_with_state((self.forwarding.clone(), kind), to_leader);
        let route = match kind.is_read() || declares_body(&route) {
            true => checked(route),
            false => route.map(|handler| handler.route_layer(map_request(refuse_fields))),
        };
        self.guarded(rule.into(), route.map(|handler| handler.route_layer(forward)));
    }

    /// Adds a route that requires a token and is served by the master that receives it.
    pub fn local(&mut self, rule: impl Into<Rule>, route: Route) {
        self.guarded(rule.into(), checked(route));
    }

    fn guarded(&mut self, rule: Rule, route: Route) {
        let guard = from_fn_with_state((self.forwarding.clone(), rule), guard);
        self.add(Some(rule), route.map(|handler| handler.route_layer(guard)));
    }

    /// Adds a route that needs no token.
    pub fn public(&mut self, route: Route) {
        self.add(None, route);
    }

    /// Adds fixed content, which needs no token and has no OpenAPI entry.
    pub fn static_file(&mut self, path: &str, handler: MethodRouter<Arc<MasterContext>>) {
        assert!(!path.starts_with("/api/"), "{path} must declare a role");
        self.mount(path, handler);
    }

    pub fn into_router(mut self) -> Router<Arc<MasterContext>> {
        self.static_file("/openapi.json", self.document.handler());
        self.router
    }

    fn add(&mut self, rule: Option<Rule>, (schemas, paths, handler): Route) {
        self.document.add_schemas(schemas);
        for (path, item) in paths.paths {
            self.document.add_path(&path, &item, rule);
            self.mount(&path, handler.clone());
            if path == JOBS {
                self.mount(&format!("{JOBS}/"), handler.clone());
            }
        }
    }

    fn mount(&mut self, path: &str, handler: MethodRouter<Arc<MasterContext>>) {
        self.router = std::mem::take(&mut self.router).route(path, handler);
    }
}

fn declares_body(route: &Route) -> bool {
    let mut posts = route.1.paths.values().filter_map(|item| item.post.as_ref());
    posts.any(|post| post.request_body.is_some())
}

/// Makes a `GET` route refuse the query parameters that it does not declare.
fn checked(route: Route) -> Route {
    let Some(get) = route.1.paths.values().find_map(|item| item.get.as_ref()) else {
        return route;
    };
    let declared = get
        .parameters
        .iter()
        .flatten()
        .filter_map(|parameter| match parameter {
            RefOr::T(it) if it.parameter_in == ParameterIn::Query => Some(it.name.clone()),
            _ => None,
        });
    let names = Arc::<[String]>::from_iter(declared);
    route.map(|handler| handler.route_layer(map_request_with_state(names, check_declared)))
}
