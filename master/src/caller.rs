//! Who sent a request, and which models, pins and sources they may touch.

use crate::{context::MasterContext, problem::ApiError};
use mooncake_proto::{
    api::{CONFIRM_TOKENS_ADVICE, PUSH_SOURCE, PinTeam, ProblemCode, Role},
    digest::Digest,
    ids::{JobId, ModelRef},
    scope::Scope,
    text::cut,
    time::rfc3339,
};
use mooncake_state::{Author, Cause, Member, Membership, Restriction, State, log::Entry};
use parking_lot::Mutex;
use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering::Relaxed},
};

/// The caller's name for tokens in `--admin-token-file`. No stored token can have it.
pub(crate) const ADMIN_FILE: &str = "(admin-token-file)";

/// A known token, which may have expired or be unconfirmed.
#[derive(Clone)]
pub(crate) struct Caller {
    pub name: String,
    pub role: Role,
    pub sha256: Digest,
    pub created_ms: u64,
    pub restriction: Restriction,
    pub membership: Option<Membership>,
    is_unconfirmed: bool,
}

impl Caller {
    /// Fails if the token was revoked, changed or has expired since the caller was identified.
    pub fn recheck(&self, ctx: &MasterContext) -> Result<(), ApiError> {
        let is_same = |now: &Self| {
            now.role >= self.role
                && now.restriction.scope == self.restriction.scope
                && now.membership == self.membership
        };
        let now = Self::identify(ctx, self.sha256).filter(is_same);
        now.ok_or_else(unknown_token)?.check_validity(ctx.now_ms())
    }

    /// Looks a token up in the admin file and in this master's state.
    pub fn identify(ctx: &MasterContext, sha256: Digest) -> Option<Self> {
        let mut caller = Self {
            name: ADMIN_FILE.into(),
            role: Role::Admin,
            sha256,
            created_ms: 0,
            restriction: Restriction::default(),
            membership: None,
            is_unconfirmed: false,
        };
        if !ctx.sessions.admin_tokens().contains(&sha256) {
            let state = ctx.consensus.state();
            let (name, token) = state.token_by_hash(&sha256)?;
            (caller.name, caller.role, caller.created_ms) = (name.clone(), token.role, token.created_ms);
            caller.restriction = state.restriction(name).cloned().unwrap_or_default();
            caller.membership = state.membership(name).cloned();
            caller.is_unconfirmed = state.is_unconfirmed(token);
        }
        Some(caller)
    }

    pub fn check_validity(&self, now_ms: u64) -> Result<(), ApiError> {
        let why = if self.restriction.is_expired(now_ms) {
            let at = rfc3339(self.restriction.expires_ms.unwrap_or_default());
            format!("expired at {at}. Ask an admin for a new one")
        } else if self.is_unconfirmed {
            CONFIRM_TOKENS_ADVICE.into()
        } else {
            return Ok(());
        };
        Err(ApiError::new(
            ProblemCode::Unauthenticated,
            format!("token '{}' {why}", self.name),
        ))
    }

    pub fn is_unconfirmed(&self) -> bool {
        self.is_unconfirmed
    }
}

/// What one request may do. The default, for a cluster without tokens, is everything.
#[derive(Clone, Default)]
pub(crate) struct Access {
    author: Option<Arc<Author>>,
    membership: Option<Arc<Membership>>,
    /// The model that the request acts on, for its audit entry.
    subject: Arc<Mutex<Option<ModelRef>>>,
    /// Whether the request is a dry run. It is recorded for the audit entry, which cannot parse a large body again.
    is_dry_run: Arc<AtomicBool>,
}

impl From<&Caller> for Access {
    fn from(caller: &Caller) -> Self {
        let mut author = Author::default();
        (author.name, author.scope) = (caller.name.clone(), caller.restriction.scope.clone());
        Self {
            author: Some(Arc::new(author)),
            membership: caller.membership.clone().map(Arc::new),
            ..Self::default()
        }
    }
}

impl Access {
    pub fn name(&self) -> Option<&str> {
        Some(&self.author.as_ref()?.name)
    }

    pub fn scope(&self) -> Option<&Scope> {
        self.author.as_ref()?.scope.as_ref()
    }

    pub fn team(&self) -> Option<&String> {
        Some(&self.membership.as_ref()?.team)
    }

    fn member(&self) -> Option<Member<'_>> {
        Some(Member::new(self.scope()?, self.membership.as_deref()))
    }

    /// Whether the model is in the caller's scope. A model that is not must look as if it did not exist.
    pub fn sees(&self, model: &ModelRef) -> bool {
        self.scope().is_none_or(|scope| scope.has_model(&model.model_id))
    }

    /// Adds an error's private detail to its message, unless the caller has a scope. No detail reaches a caller otherwise.
    pub fn disclose(&self, message: &mut String, cause: Option<&Cause>) {
        if let (Some(cause), None) = (cause, self.scope()) {
            *message += &cause.private_detail;
        }
    }

    /// [`Access::disclose`] for a refused request.
    pub fn explain(&self, mut error: ApiError) -> ApiError {
        self.disclose(&mut error.problem.detail, error.cause.take().as_deref());
        error
    }

    pub fn sees_pin(&self, state: &State, name: &str) -> bool {
        self.member().is_none_or(|member| state.sees_pin(&member, name))
    }

    /// How the caller's team relates to the pin. `None` for a caller without a scope.
    pub fn pin_team(&self, state: &State, name: &str) -> Option<PinTeam> {
        Some(state.pin_access(&self.member()?, name))
    }

    /// Fails if the caller sees the pin only because it shares a model with the pin's owner.
    pub fn check_pin_team(&self, state: &State, name: &str) -> Result<(), ApiError> {
        match self.pin_team(state, name) {
            Some(PinTeam::Other) => Err(self.denied(&format!(
                "cannot change pin {name}: it does not belong to the token's team. Use another pin, or ask an admin to \
                 run `mooncakectl pin transfer`"
            ))),
            _ => Ok(()),
        }
    }

    /// Fails unless the caller may create a pin with this name, or change the one that has it.
    pub fn check_pin_name(&self, state: &State, name: &str) -> Result<(), ApiError> {
        // Where a name can mean a pin or a model, as in `wait`, the pin wins. So a new pin must not shadow a model that
        // the caller cannot see.
        let is_shadowed =
            |(model, _): (&ModelRef, _)| model.model_id.eq_ignore_ascii_case(name) && !self.sees(model);
        match state.pin(name) {
            Some(_) if self.sees_pin(state, name) => self.check_pin_team(state, name),
            None if self.scope().is_none() || !state.model_versions().any(is_shadowed) => Ok(()),
            _ => {
                Err(self
                    .denied("cannot use this pin name: it is in use outside its scope. Choose another name"))
            }
        }
    }

    /// Fails unless the caller may change a job that it sees.
    pub fn check_job(&self, state: &State, id: &JobId) -> Result<(), ApiError> {
        match self.member().zip(self.name()) {
            Some((member, token)) if !state.may_change_job(&member, token, id) => Err(self.denied(&format!(
                "cannot change job {id}: it does not belong to the token's team. Ask its owner or an admin"
            ))),
            _ => Ok(()),
        }
    }

    /// Whether the caller may use the models with this id, but may not add or remove versions under it.
    pub fn only_uses(&self, state: &State, model_id: &str) -> bool {
        self.member()
            .is_some_and(|member| state.only_uses(&member, model_id))
    }

    /// The error for a request that would change what a shared model id refers to. `remedy` is a whole sentence.
    pub fn shared_denied(&self, model_id: &str, remedy: &str) -> ApiError {
        let id = cut(model_id);
        self.denied(&format!(
            "may use {id} but not change it, because others depend on that id. {remedy}"
        ))
    }

    /// Whether the caller may read and move the branches and tags of a model id.
    pub fn has_name(&self, state: &State, model_id: &str) -> bool {
        self.scope()
            .is_none_or(|scope| state.is_name_in_scope(scope, model_id))
    }

    /// Like [`Access::sees`], for the model that the request changes. Also records the model for the audit entry.
    pub fn acts_on(&self, model: &ModelRef) -> bool {
        *self.subject.lock() = Some(model.clone());
        self.sees(model)
    }

    /// Whether a caller that sees the version may also delete it.
    pub fn may_delete(&self, state: &State, model: &ModelRef) -> bool {
        self.team()
            .is_some_and(|team| state.is_kept_only_for(team, model))
            || !self.only_uses(state, &model.model_id)
    }

    pub fn subject(&self) -> Option<ModelRef> {
        self.subject.lock().clone()
    }

    pub fn set_dry_run(&self, is_dry_run: bool) {
        self.is_dry_run.store(is_dry_run, Relaxed);
    }

    pub fn is_dry_run(&self) -> bool {
        self.is_dry_run.load(Relaxed)
    }

    /// Fails unless the caller may store content under this name.
    pub fn check_model(&self, state: &State, model: &ModelRef) -> Result<(), ApiError> {
        let why = match self.acts_on(model) {
            true if self.has_name(state, &model.model_id) => return Ok(()),
            true => "the hub has renamed it to an id outside the scope. Ask an admin",
            false => "choose an id in its scope, with --model-id or `model.model_id`",
        };
        let models = self.scope().map_or_default(|scope| scope.models.join(", "));
        Err(self.denied(&format!(
            "is limited to the models {models}, and cannot use this model's id: {why}"
        )))
    }

    /// Fails unless the caller may have nodes read these sources. They are not quoted, because they may be signed URLs.
    pub fn check_sources<'a>(&self, mut sources: impl Iterator<Item = &'a str>) -> Result<(), ApiError> {
        match self.scope() {
            Some(scope) => match sources.find(|source| !scope.has_source(source)) {
                None => Ok(()),
                Some(PUSH_SOURCE) => Err(self.denied(&format!(
                    "cannot push. Ask an admin for a token with {PUSH_SOURCE} in its --sources"
                ))),
                Some(_) => Err(self.source_denied()),
            },
            None => Ok(()),
        }
    }

    pub fn source_denied(&self) -> ApiError {
        let prefixes = self.scope().map_or_default(|scope| scope.sources.join(", "));
        self.denied(&match prefixes.is_empty() {
            true => "has no sources to download from. Ask an admin for a token with --sources".into(),
            false => format!(
                "can download only from {prefixes}, and the source is, or leads, somewhere else. Move the files there, or ask an admin for a token with more --sources"
            ),
        })
    }

    /// A `Forbidden` error. `what` continues a sentence that starts with the token's name.
    pub fn denied(&self, what: &str) -> ApiError {
        let name = self.name().unwrap_or_default();
        ApiError::new(ProblemCode::Forbidden, format!("token '{}' {what}", cut(name)))
    }

    /// Records this caller as the author of the log entry.
    pub fn sign(&self, entry: Entry) -> Entry {
        Entry {
            author: self.author.as_deref().cloned(),
            ..entry
        }
    }
}

pub(crate) fn unknown_token() -> ApiError {
    ApiError::new(
        ProblemCode::Unauthenticated,
        "the token is unknown or was revoked",
    )
}
