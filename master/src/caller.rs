//! Who sent a request, and which models, pins and sources they may touch.

use crate::{context::MasterContext, problem::ApiError};
use mooncake_proto::{
    api::{PinTeam, ProblemCode, Role},
    digest::Digest,
    ids::ModelRef,
    scope::Scope,
    text::cut,
    time::rfc3339,
};
use mooncake_state::{Author, Cause, Command, Pin, Restriction, State};
use parking_lot::Mutex;
use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering::Relaxed},
};

/// The caller's name for tokens in `--admin-token-file`. No stored token can have it.
pub(crate) const ADMIN_FILE: &str = "(admin-token-file)";

/// A known token, which may have expired.
#[derive(Clone)]
pub(crate) struct Caller {
    pub name: String,
    pub role: Role,
    pub sha256: Digest,
    pub created_ms: u64,
    pub restriction: Restriction,
}

impl Caller {
    /// Looks a token up in the admin file and in this master's state.
    pub fn identify(ctx: &MasterContext, sha256: Digest) -> Option<Self> {
        let mut caller = Self {
            name: ADMIN_FILE.into(),
            role: Role::Admin,
            sha256,
            created_ms: 0,
            restriction: Restriction::default(),
        };
        if !ctx.sessions.admin_tokens().contains(&sha256) {
            let state = ctx.consensus.state();
            let (name, token) = state.token_by_hash(&sha256)?;
            (caller.name, caller.role, caller.created_ms) = (name.clone(), token.role, token.created_ms);
            caller.restriction = state.restriction(name).cloned().unwrap_or_default();
        }
        Some(caller)
    }

    pub fn check_expiry(&self, now_ms: u64) -> Result<(), ApiError> {
        if !self.restriction.is_expired(now_ms) {
            return Ok(());
        }
        let (name, at) = (
            &self.name,
            rfc3339(self.restriction.expires_ms.unwrap_or_default()),
        );
        let detail = format!("token '{name}' expired at {at}. Ask an admin for a new one");
        Err(ApiError::new(ProblemCode::Unauthenticated, detail))
    }
}

/// What one request may do. The default, for a cluster without tokens, is everything.
#[derive(Clone, Default)]
pub(crate) struct Access {
    author: Option<Arc<Author>>,
    /// The model that the request acts on, for its audit entry.
    subject: Arc<Mutex<Option<ModelRef>>>,
    /// Also for the audit entry, which cannot parse a large body again.
    is_dry_run: Arc<AtomicBool>,
}

impl From<&Caller> for Access {
    fn from(caller: &Caller) -> Self {
        let mut author = Author::default();
        (author.name, author.scope) = (caller.name.clone(), caller.restriction.scope.clone());
        Self {
            author: Some(Arc::new(author)),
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

    /// Whatever the caller does not see must look as if it did not exist.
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

    pub fn sees_pin(&self, pin: &Pin) -> bool {
        self.scope().is_none_or(|scope| pin.is_in_scope(scope))
    }

    /// Fails if the caller sees the pin only because it shares a model with another team.
    pub fn check_pin_team(&self, state: &State, name: &str) -> Result<(), ApiError> {
        match self.scope().map(|scope| state.pin_team(name, scope)) {
            Some(PinTeam::Other) => Err(self.denied(&format!(
                "cannot change pin {name}: a token with other models created it. Use another pin, or ask an admin"
            ))),
            _ => Ok(()),
        }
    }

    /// Whether the caller may read and move the branches and tags of a model id.
    pub fn has_name(&self, state: &State, model_id: &str) -> bool {
        self.scope()
            .is_none_or(|scope| state.is_name_in_scope(scope, model_id))
    }

    /// [`Access::sees`] for the model that the request changes.
    pub fn acts_on(&self, model: &ModelRef) -> bool {
        *self.subject.lock() = Some(model.clone());
        self.sees(model)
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
        let models = self
            .scope()
            .map_or(String::new(), |scope| scope.models.join(", "));
        Err(self.denied(&format!(
            "is limited to the models {models}, and cannot use this model's id: {why}"
        )))
    }

    /// Fails unless the caller may have nodes read these sources. They are not quoted, because they may be signed URLs.
    pub fn check_sources<'a>(&self, mut sources: impl Iterator<Item = &'a str>) -> Result<(), ApiError> {
        match self.scope() {
            Some(scope) if !sources.all(|source| scope.has_source(source)) => Err(self.source_denied()),
            _ => Ok(()),
        }
    }

    pub fn source_denied(&self) -> ApiError {
        let prefixes = self
            .scope()
            .map_or(String::new(), |scope| scope.sources.join(", "));
        self.denied(&match prefixes.is_empty() {
            true => "has no sources to download from. Ask an admin for a token with --sources".into(),
            false => format!(
                "can download only from {prefixes}, and the source is, or leads, somewhere else. Move the files there, or ask an admin for a token with more --sources"
            ),
        })
    }

    /// `what` continues a sentence about the token.
    pub fn denied(&self, what: &str) -> ApiError {
        let name = self.name().unwrap_or_default();
        ApiError::new(ProblemCode::Forbidden, format!("token '{}' {what}", cut(name)))
    }

    /// The command, on this caller's behalf.
    pub fn sign(&self, state: &State, command: Command) -> Command {
        state.attributed(command, self.author.as_deref())
    }
}
