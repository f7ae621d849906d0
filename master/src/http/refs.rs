//! The route that lists branches and tags.

use super::{
    auth::scoped,
    error::ApiError,
    json_at,
    params::Params,
    prepared::Kind,
    routes::{Context, Routes},
};
use crate::caller::Access;
use axum::{Extension, extract::State, response::Response};
use mooncake_proto::{
    api::{ModelRefs, RefList, RefView, Role},
    names::{Repository, commit_id},
};
use mooncake_state::State as Replicated;
use std::collections::BTreeSet;
use utoipa_axum::routes;

pub(super) fn register(api: &mut Routes) {
    api.leader(scoped(Role::Read), Kind::Read, routes!(refs));
}

/// List the branches and tags of models, and the commits that they refer to.
#[utoipa::path(
    get, path = "/api/v1/models/refs", operation_id = "list_refs",
    params(
        ("model_id" = Option<String>, Query, description = "In any letter case, or a former id"),
        ("limit" = Option<u32>, Query, minimum = 1, maximum = 1000),
        ("page_token" = Option<String>, Query),
    ),
    responses((status = 200, description = "The models that have names", body = RefList))
)]
async fn refs(
    State(ctx): Context,
    Extension(access): Extension<Access>,
    params: Params,
) -> Result<Response, ApiError> {
    let (state, limit, mut list) = (ctx.consensus.state(), params.limit()?, RefList::default());
    let after = params.get("page_token").unwrap_or_default();
    let mut ids = match params.get("model_id") {
        Some(id) => Vec::from_iter(access.has_name(&state, id).then_some(id)),
        None => Vec::from_iter(
            state
                .repositories_after(after)
                .filter(|id| access.has_name(&state, id))
                .take(limit + 1)
                .map(String::as_str),
        ),
    };
    if ids.len() > limit {
        ids.pop();
        list.next_page_token = ids.last().map(|id| id.to_string());
    }
    let repositories = ids.into_iter().filter_map(|id| state.repository(id));
    list.models = repositories
        .map(|repository| view(&state, &access, repository))
        .collect();
    let passed_over = ctx.sessions.facts().passed_over();
    for named in list.models.iter_mut().flat_map(|model| &mut model.refs) {
        let nodes = named
            .versions
            .iter()
            .filter_map(|version| passed_over.get(version))
            .flatten();
        named.passed_over_by = BTreeSet::from_iter(nodes.cloned()).into_iter().collect();
    }
    Ok(json_at(state.applied_index, &list))
}

fn view(state: &Replicated, access: &Access, repository: Repository) -> ModelRefs {
    let mut model = ModelRefs::default();
    for name in repository.names() {
        let Some(revision) = repository.named(name, |_| false) else {
            continue;
        };
        let mut view = RefView::default();
        (view.name, view.commit) = (name.to_owned(), revision.target.clone());
        for version in state.versions_of_commit(&repository.id, &revision.target) {
            if let Some(seal) = state
                .model_version(version)
                .and_then(|model_version| model_version.seal)
            {
                view.commit = commit_id(version, &seal.root);
                view.versions
                    .extend(access.sees(version).then(|| version.clone()));
            }
        }
        model.refs.push(view);
    }
    (model.model_id, model.former_ids) = (repository.id, repository.former_ids);
    model.former_ids.retain(|id| access.has_name(state, id));
    model
}
