//! The third stage: whether a caller may store a version from its sources, and which name and base it gets.

use super::{Origin, Resolved, content::Mismatch, parts};
use crate::{caller::Access, context::MasterContext, problem::ApiError};
use mooncake_proto::{
    api::{PUSH_SOURCE, ProblemCode, Warning, WarningCode},
    ids::ModelRef,
    manifest::Sources,
    text::cut,
};
use mooncake_state::{RefName, Reply, State};
use std::ops::Deref;

/// What a version is requested for.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Use<'a> {
    Job,
    /// For the pin with this name.
    Pin(&'a str),
    /// An engine asked for a repository in its token's scope, and the cluster chose the version.
    Pull,
}

/// A version that its caller may use. It can no longer be changed from outside.
pub(crate) struct Authorized(Resolved);

impl Deref for Authorized {
    type Target = Resolved;

    fn deref(&self) -> &Resolved {
        &self.0
    }
}

impl Authorized {
    pub async fn new(
        ctx: &MasterContext,
        access: &Access,
        mut version: Resolved,
        used_for: Use<'_>,
        base: Option<ModelRef>,
    ) -> Result<Self, ApiError> {
        let state = ctx.consensus.state().state;
        if version.generation().is_some() {
            if used_for != Use::Pull {
                check_earlier(&state, access, &version.model)?;
            }
            return Ok(Self(version));
        }
        if version.origin == Origin::Caller && version.first_source() == Some(PUSH_SOURCE) {
            return Err(ApiError::invalid(
                "/manifest",
                format!("only a job takes files from {PUSH_SOURCE}. Push the model, and then pin it"),
            ));
        }
        access.check_model(&state, &version.model)?;
        version.mismatch = version.adopt_stored(ctx).await?;
        refuse_contradicted(&state, &version, used_for)?;
        if let Some(scope) = access.scope() {
            confine_name(&state, access, &mut version)?;
            let (encoded, is_allowed) = (version.sources.bytes.clone(), scope.source_test());
            let find_denied = move || {
                let Sources(all) = Sources::decode(&encoded).expect("validated");
                all.into_iter()
                    .find(|one| Sources::is_place(one) && !is_allowed(one))
            };
            let denied = ctx.slots.parse(version.sources.bytes.len(), find_denied).await?;
            access.check_sources(denied.as_deref().into_iter())?;
        }
        if let Some(base) = base {
            set_base(&state, access, &mut version, base);
        }
        parts::decide_name(ctx, &mut version, matches!(used_for, Use::Pin(_))).await?;
        Ok(Self(version))
    }

    /// Calls [`Resolved::adopt_stored`], after another request has stored a version under the same name.
    pub(super) async fn adopt_stored(&mut self, ctx: &MasterContext) -> Result<Option<Mismatch>, ApiError> {
        self.0.adopt_stored(ctx).await
    }
}

/// Authorizes a version that an earlier request stored. Its sources keep that request's scope, so only the model is
/// checked.
fn check_earlier(state: &State, access: &Access, model: &ModelRef) -> Result<(), ApiError> {
    if !access.acts_on(model) {
        return Err(ApiError::refused(Reply::ModelNotFound));
    }
    if !state.is_sealed(model) && access.only_uses(state, &model.model_id) {
        return Err(access.shared_denied(&model.model_id, "Create a new job for its hub repository"));
    }
    Ok(())
}

/// Refuses a manifest that the stored files are known to contradict. Up to 0.6.0 such a version could be sealed, so a pin
/// that has it can still be applied.
fn refuse_contradicted(state: &State, version: &Resolved, used_for: Use<'_>) -> Result<(), ApiError> {
    let model = &version.model;
    let is_exempt =
        version.origin == Origin::Staged || state.pins_of(model).any(|(name, _)| used_for == Use::Pin(name));
    let is_stored = state
        .model_version(model)
        .is_some_and(|stored| stored.manifest == version.manifest.digest);
    match state.contradicted_file(model).filter(|_| is_stored && !is_exempt) {
        None => Ok(()),
        Some(path) => Err(ApiError::new(
            ProblemCode::ArtifactConflict,
            format!(
                "{model} is stored with a file '{}' that does not have the declared checksum. Use another revision, or delete \
                 the model first. If the checksum is no SHA-256, put its algorithm before it, as in blake3:",
                cut(path)
            ),
        )),
    }
}

/// Keeps a scoped caller from changing what other teams' names mean. For a model that it may only use, the caller can
/// request the hub's versions and the versions that the cluster already has.
fn confine_name(state: &State, access: &Access, version: &mut Resolved) -> Result<(), ApiError> {
    let model = &version.model;
    let is_shared = version.origin != Origin::Hub && access.only_uses(state, &model.model_id);
    let known = state
        .model_version(model)
        .filter(|model_version| model_version.seal.is_some());
    if is_shared && known.is_none_or(|model_version| model_version.manifest != version.manifest.digest) {
        let remedy = "Take it from the hub repository of that name or from a staged version, or store your own files \
                      under another --model-id";
        return Err(access.shared_denied(&model.model_id, remedy));
    }
    let Some(name) = &mut version.name else {
        return Ok(());
    };
    if is_shared {
        (name.naming.name, name.naming.hub, name.tree) = (RefName::Commit, None, None);
    }
    let repository = name.naming.hub.as_ref().map_or("", |hub| &hub.repo);
    // The hub may have redirected the source to another repository.
    if repository.contains('/') {
        access.check_sources([&*format!("hf://{repository}")].into_iter())?;
    }
    // Drop the link to a repository outside the caller's scope, because the model would share its branches and tags
    // with it.
    if !repository.is_empty() && !access.has_name(state, repository) {
        (name.naming.hub, name.tree) = (None, None);
    }
    Ok(())
}

/// Records the base version for deltas. A base is only a hint, so one that cannot be used gives a warning.
fn set_base(state: &State, access: &Access, version: &mut Resolved, base: ModelRef) {
    let (name, why) = match &mut version.name {
        _ if !access.sees(&base) => ("this model".into(), "its id is outside the token's scope"),
        _ if state.model_version(&base).is_none() => (base.to_string(), "the cluster does not have it"),
        Some(name) => return name.naming.base = Some(base),
        None => (base.to_string(), "this request records no name for the version"),
    };
    let detail = format!("{} is not used as the base: {why}", cut(&name));
    version
        .warnings
        .push(Warning::new(WarningCode::BaseIgnored, detail).at("/base"));
}
