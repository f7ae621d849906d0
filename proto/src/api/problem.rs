//! RFC 9457 problem documents.

use crate::manifest::Fault;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Every error that the HTTP API answers. The code in JSON is stable; the status belongs to the code.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ProblemCode {
    /// The body is not JSON, or not of the request's shape (then `errors` has the place).
    InvalidJson,
    /// The body was read; its content has faults, listed in `errors`.
    InvalidRequest,
    /// A query parameter or path segment is wrong.
    InvalidParameter,
    /// No such path.
    NotFound,
    /// No such job.
    JobNotFound,
    /// No such object.
    ObjectNotFound,
    /// No such node.
    NodeNotFound,
    /// No such model.
    ModelNotFound,
    /// The path exists, the method does not.
    MethodNotAllowed,
    /// The content type is not JSON.
    UnsupportedMediaType,
    /// The body is over its limit.
    BodyTooLarge,
    /// The body came too slowly, or stopped coming: nothing was done.
    BodyTimeout,
    /// The job id exists with another body.
    JobConflict,
    /// The model version is sealed with other content, or a live job wants other content.
    ArtifactConflict,
    /// The job has ended: it cannot be canceled.
    JobTerminal,
    /// No such master in this cluster.
    MemberNotFound,
    /// The master cannot be a member as asked: another disk under its id, data of its own, a wrong address.
    MemberConflict,
    /// The master does not answer, so nothing is known about it.
    MemberUnreachable,
    /// The master is too far behind the log to vote, or to lead.
    MemberBehind,
    /// The change would leave too few living voters: writes would stop.
    QuorumAtRisk,
    /// Another change of the membership is under way: one at a time.
    ChangeInProgress,
    /// Too much at once: try again after `Retry-After`.
    Overloaded,
    /// No leader yet: nothing was done; try again after `Retry-After`.
    NoLeader,
    /// This master does not lead; another one does. Answered by `/leaderz` only.
    NotLeader,
    /// This master is behind: nothing was done; another one answers, or this one later.
    NotCaughtUp,
    /// The master is stopping: nothing was done; another one answers.
    Draining,
    /// The write may or may not have happened: ask for the job by its id, or repeat the request.
    OutcomeUnknown,
    /// A fault of this program.
    Internal,
    /// An unfinished job needs the copies that were to be deleted.
    ModelInUse,
    /// The job targets a node that is being drained.
    NodeDraining,
    /// The node is running, or has the only copy of a model.
    NodeInUse,
    /// The job did not fail, or its manifest is no longer stored.
    NotRetryable,
    /// Too few nodes match the request.
    NoMatchingNodes,
    /// No node could list the source.
    SourceUnavailable,
    /// Some masters run an older version that lacks this feature.
    UpgradeRequired,
    /// The bearer token is missing, unknown or revoked.
    Unauthenticated,
    /// The token's role is too low, or a browser sent the request from another site.
    Forbidden,
    /// No such token.
    TokenNotFound,
    /// Another token has this name or secret.
    TokenConflict,
    /// No such pin.
    PinNotFound,
    /// The pin's current state does not allow the change.
    PinConflict,
    /// A limit is reached, such as the number of tokens or a team's quota.
    LimitReached,
    /// The masters know no such TLS key.
    KeyNotFound,
    /// The key is a current master's, or nodes share it.
    KeyInUse,
}

impl ProblemCode {
    /// The HTTP status of a response with this code.
    pub const fn status(self) -> u16 {
        match self {
            Self::InvalidJson | Self::InvalidRequest | Self::InvalidParameter => 400,
            Self::Unauthenticated => 401,
            Self::Forbidden => 403,
            Self::NotFound
            | Self::JobNotFound
            | Self::ObjectNotFound
            | Self::NodeNotFound
            | Self::ModelNotFound
            | Self::MemberNotFound
            | Self::TokenNotFound
            | Self::KeyNotFound
            | Self::PinNotFound => 404,
            Self::MethodNotAllowed => 405,
            Self::JobConflict
            | Self::ArtifactConflict
            | Self::JobTerminal
            | Self::MemberConflict
            | Self::MemberUnreachable
            | Self::MemberBehind
            | Self::QuorumAtRisk
            | Self::ChangeInProgress
            | Self::ModelInUse
            | Self::NodeDraining
            | Self::NodeInUse
            | Self::NotRetryable
            | Self::NoMatchingNodes
            | Self::UpgradeRequired
            | Self::TokenConflict
            | Self::KeyInUse
            | Self::PinConflict
            | Self::LimitReached => 409,
            Self::SourceUnavailable => 422,
            Self::BodyTimeout => 408,
            Self::BodyTooLarge => 413,
            Self::UnsupportedMediaType => 415,
            Self::Overloaded => 429,
            Self::Internal => 500,
            Self::NoLeader | Self::NotLeader | Self::NotCaughtUp | Self::Draining => 503,
            Self::OutcomeUnknown => 504,
        }
    }

    /// The human-readable title of the code.
    pub const fn title(self) -> &'static str {
        match self {
            Self::InvalidJson => "The body is not valid JSON for this request",
            Self::InvalidRequest => "The request is invalid",
            Self::InvalidParameter => "A parameter is invalid",
            Self::NotFound => "There is nothing at this path",
            Self::JobNotFound => "There is no such job",
            Self::ObjectNotFound => "There is no such object",
            Self::NodeNotFound => "There is no such node",
            Self::ModelNotFound => "There is no such model",
            Self::MethodNotAllowed => "This method is not allowed here",
            Self::UnsupportedMediaType => "The content type must be application/json",
            Self::BodyTooLarge => "The body is too large",
            Self::BodyTimeout => "The body arrived too slowly",
            Self::JobConflict => "The job id is taken by another request",
            Self::ArtifactConflict => "The model version already has different content",
            Self::JobTerminal => "The job has already ended",
            Self::MemberNotFound => "There is no such master in this cluster",
            Self::MemberConflict => "The request conflicts with the Raft membership",
            Self::MemberUnreachable => "The master does not respond",
            Self::MemberBehind => "The master is behind or does not respond",
            Self::QuorumAtRisk => "Too few voters would be left alive",
            Self::ChangeInProgress => "Another membership change is under way",
            Self::ModelInUse => "The model is in use",
            Self::NodeDraining => "The node is being drained",
            Self::NodeInUse => "The node cannot be removed",
            Self::NotRetryable => "The job cannot be retried",
            Self::NoMatchingNodes => "Too few nodes match the request",
            Self::SourceUnavailable => "The source cannot be listed",
            Self::UpgradeRequired => "The masters must be upgraded first",
            Self::Unauthenticated => "A valid token is required",
            Self::Forbidden => "The request is not allowed",
            Self::TokenNotFound => "There is no such token",
            Self::TokenConflict => "The token already exists",
            Self::KeyNotFound => "There is no such key",
            Self::KeyInUse => "The key cannot be revoked",
            Self::PinNotFound => "There is no such pin",
            Self::PinConflict => "The request conflicts with the pin",
            Self::LimitReached => "A cluster limit was reached",
            Self::Overloaded => "The cluster is overloaded",
            Self::NoLeader => "The cluster has no leader at the moment",
            Self::NotLeader => "This master is not the leader",
            Self::NotCaughtUp => "This master has not caught up",
            Self::Draining => "This master is stopping",
            Self::OutcomeUnknown => "It is not known whether the write happened",
            Self::Internal => "Internal error",
        }
    }
}

/// The body of every error answer (`application/problem+json`).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Problem {
    /// `urn:mooncake:problem:<code>`.
    #[serde(rename = "type")]
    pub kind: String,
    /// For a person, fixed per code.
    pub title: String,
    /// The HTTP status, again.
    pub status: u16,
    /// Stable, for programs.
    pub code: ProblemCode,
    /// For a person: what failed, where, why, what to do next.
    pub detail: String,
    /// Every fault of the request, with its JSON pointer; the one place of the wrong type with `invalid_json`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub errors: Vec<Fault>,
    /// The job the request was about, where one is known (always with `outcome_unknown` creates).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub job_id: Option<String>,
}

/// An error response of a source, or of a service on the way to it. A problem document has it as `refusal`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Refusal {
    /// Who refused, such as `the hub at huggingface.co`.
    pub by: String,
    /// Its HTTP status.
    pub status: u16,
    /// The status, with the service's own code and the start of its message, less whatever could be a credential.
    pub words: String,
    /// The same request may succeed later, without any change.
    pub will_pass: bool,
    /// How long the service asked to wait, in seconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retry_after_s: Option<u64>,
}

impl Refusal {
    /// Creates a permanent refusal, which a retry would not change.
    pub fn new(by: String, status: u16, words: String) -> Self {
        Self {
            by,
            status,
            words,
            will_pass: false,
            retry_after_s: None,
        }
    }
}

impl std::fmt::Display for Refusal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} answered {}", self.by, self.words)
    }
}

impl Problem {
    /// Creates a problem with this code and a human-readable detail.
    pub fn new(code: ProblemCode, detail: impl Into<String>) -> Self {
        let name = serde_json::to_value(code).expect("a unit variant encodes");
        Self {
            kind: format!("urn:mooncake:problem:{}", name.as_str().unwrap_or_default()),
            title: code.title().to_owned(),
            status: code.status(),
            code,
            detail: detail.into(),
            errors: Vec::new(),
            job_id: None,
        }
    }

    /// Sets the request's validation errors.
    pub fn with_errors(mut self, errors: Vec<Fault>) -> Self {
        self.errors = errors;
        self
    }

    /// Sets the id of the job that the problem is about.
    pub fn with_job(mut self, job_id: impl Into<String>) -> Self {
        self.job_id = Some(job_id.into());
        self
    }
}
