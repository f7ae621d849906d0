//! The hub's URL scheme.

use super::reply::Reply;
use axum::http::{Method, Request, StatusCode};
use bytes::Bytes;
use mooncake_proto::catalog::MAIN;
use percent_encoding::percent_decode_str;
use std::collections::BTreeSet;
use url::form_urlencoded;

/// One route for each [`Resource`] variant, in the same order.
const ROUTES: [&str; 7] = [
    "GET /api/whoami-v2",
    "GET /api/models/REPO/auth-check",
    "GET /api/models/REPO/refs",
    "GET /api/models/REPO/revision/REVISION",
    "GET /api/models/REPO/tree/REVISION",
    "POST /api/models/REPO/paths-info/REVISION",
    "GET /REPO/resolve/REVISION/FILE",
];

pub(super) struct Route {
    pub(super) repo: String,
    pub(super) revision: String,
    pub(super) resource: Resource,
}

#[derive(Clone)]
pub(super) enum Resource {
    WhoAmI,
    AuthCheck,
    Refs,
    Info,
    Tree { dir: String, recursive: bool },
    Paths(BTreeSet<String>),
    File(String),
}

impl Route {
    pub(super) fn parse(request: &Request<Bytes>) -> Result<Self, Reply> {
        let segments = request.uri().path().trim_matches('/').split('/');
        let decoded: Result<Vec<_>, _> = segments
            .map(|segment| percent_decode_str(segment).decode_utf8())
            .collect();
        let decoded = decoded.map_err(Reply::malformed)?;
        let segments: Vec<&str> = decoded.iter().map(AsRef::as_ref).collect();
        let api = segments.strip_prefix(&["api", "models"]);
        // A repository is ORG/NAME or NAME.
        let lengths = match segments[..] {
            ["api", "whoami-v2"] => [0, 0],
            ["api", "models", _, "refs" | "auth-check"] => [1, 1],
            _ => [2, 1],
        };
        let route = lengths.into_iter().find_map(|length| {
            let (repo, rest) = api.unwrap_or(&segments).split_at_checked(length)?;
            let (revision, resource) = match (api.is_some(), rest) {
                (false, ["api", "whoami-v2"]) if length == 0 => (MAIN, Resource::WhoAmI),
                (true, ["auth-check"]) => (MAIN, Resource::AuthCheck),
                (true, ["refs"]) => (MAIN, Resource::Refs),
                (true, []) => (MAIN, Resource::Info),
                (true, ["revision", revision]) => (*revision, Resource::Info),
                (true, ["tree"]) => (
                    MAIN,
                    Resource::Tree {
                        dir: String::new(),
                        recursive: false,
                    },
                ),
                (true, ["tree", revision, dir @ ..]) => {
                    let query = request.uri().query().unwrap_or_default().as_bytes();
                    let recursive = values(query, "recursive")
                        .any(|value| value == "1" || value.eq_ignore_ascii_case("true"));
                    (
                        *revision,
                        Resource::Tree {
                            dir: dir.join("/"),
                            recursive,
                        },
                    )
                }
                (true, ["paths-info", revision]) => (*revision, Resource::Paths(paths(request.body()))),
                (false, ["resolve", revision, path @ ..]) => (*revision, Resource::File(path.join("/"))),
                _ => return None,
            };
            Some(Self {
                repo: repo.join("/"),
                revision: if revision.is_empty() { MAIN } else { revision }.into(),
                resource,
            })
        });
        let route = route.ok_or_else(|| {
            let routes = ROUTES.join(", ");
            Reply::error(
                StatusCode::NOT_FOUND,
                format!("this Mooncake node serves only model downloads: {routes}"),
            )
        })?;
        let (allowed, methods) = match route.resource {
            Resource::Paths(_) => (request.method() == Method::POST, "POST"),
            _ => (
                matches!(*request.method(), Method::GET | Method::HEAD),
                "GET, HEAD",
            ),
        };
        if !allowed {
            return Err(Reply::error(
                StatusCode::METHOD_NOT_ALLOWED,
                format!("this path allows only {methods}"),
            )
            .header("allow", methods));
        }
        Ok(route)
    }
}

/// Whether a listing should include the last commit of each entry.
pub(super) fn expands(request: &Request<Bytes>) -> bool {
    let is_true = |value: String| value == "1" || value.eq_ignore_ascii_case("true");
    let query = request.uri().query().unwrap_or_default().as_bytes();
    let json = serde_json::from_slice::<serde_json::Value>(request.body());
    values(query, "expand")
        .chain(values(request.body(), "expand"))
        .any(is_true)
        || json.is_ok_and(|json| json["expand"] == true)
}

fn values(form: &[u8], key: &str) -> impl Iterator<Item = String> {
    form_urlencoded::parse(form)
        .filter(move |(name, _)| name == key)
        .map(|(_, value)| value.into_owned())
}

/// Parses the paths of a `paths-info` request, whose body is JSON or a form.
fn paths(body: &[u8]) -> BTreeSet<String> {
    #[derive(serde::Deserialize)]
    struct Json {
        paths: BTreeSet<String>,
    }
    serde_json::from_slice::<Json>(body).map_or_else(|_| values(body, "paths").collect(), |json| json.paths)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The test of token scopes takes its routes from `ROUTES`, so that list must be complete.
    #[test]
    fn routes_list_has_one_entry_per_resource_in_order() {
        for (at, line) in ROUTES.iter().enumerate() {
            let (method, path) = line.split_once(' ').unwrap();
            let request = Request::builder()
                .method(method)
                .uri(path)
                .body(Bytes::new())
                .unwrap();
            let index = match Route::parse(&request).ok().expect(line).resource {
                Resource::WhoAmI => 0,
                Resource::AuthCheck => 1,
                Resource::Refs => 2,
                Resource::Info => 3,
                Resource::Tree { .. } => 4,
                Resource::Paths(_) => 5,
                Resource::File(_) => 6,
            };
            assert_eq!(index, at, "{line}");
        }
    }
}
