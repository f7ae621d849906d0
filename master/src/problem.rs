//! Why a request was refused, whether it came over HTTP or from a node.

use crate::consensus::ProposeError;
use mooncake_proto::{
    api::{Problem, ProblemCode, Refusal},
    manifest::{Fault, Faults},
    text::cut,
};
use mooncake_state::{Cause, Reply};

/// A response extension that marks an error after which another master may be able to serve the request: this master
/// lost the leadership while it served the request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Elsewhere {
    /// Whether the write may have taken effect.
    pub maybe_done: bool,
}

/// An error response.
#[derive(Clone, Debug)]
pub(crate) struct ApiError {
    pub problem: Box<Problem>,
    pub elsewhere: Option<Elsewhere>,
    /// The applied index of the state that refused the request.
    pub read_at: Option<u64>,
    /// The cause, if the error comes from a node's failure.
    pub cause: Option<Box<Cause>>,
    /// The source's error response, if that caused the node's failure.
    pub refusal: Option<Box<Refusal>>,
    /// The seconds after which the same request may succeed. Set only if the status code does not already imply a
    /// retry.
    pub retry_after_s: Option<u64>,
}

impl ApiError {
    pub fn new(code: ProblemCode, detail: impl Into<String>) -> Self {
        Self {
            problem: Box::new(Problem::new(code, detail)),
            elsewhere: None,
            read_at: None,
            cause: None,
            refusal: None,
            retry_after_s: None,
        }
    }

    pub fn parameter(detail: impl Into<String>) -> Self {
        Self::new(ProblemCode::InvalidParameter, detail)
    }

    pub fn faults(faults: Faults) -> Self {
        let errors = faults.into_vec();
        let detail = match errors.as_slice() {
            [one] => format!("{}: {}", one.pointer, one.detail),
            many => format!("{} validation errors, listed in `errors`", many.len()),
        };
        Self::new(ProblemCode::InvalidRequest, detail).with_errors(errors)
    }

    /// An error with a single validation error.
    pub fn invalid(pointer: &str, detail: impl Into<String>) -> Self {
        let mut faults = Faults::default();
        faults.push(pointer, "invalid", detail.into());
        Self::faults(faults)
    }

    /// The error for a command that the state machine refused.
    pub fn refused(reply: Reply) -> Self {
        use ProblemCode as Code;
        let (code, detail) = match reply {
            Reply::ModelNotFound => (
                Code::ModelNotFound,
                "the model or its copy was deleted or replaced".into(),
            ),
            Reply::ModelInUse { detail } => (Code::ModelInUse, detail),
            Reply::NodeInUse { detail } => (Code::NodeInUse, detail),
            Reply::Overloaded { detail } => (Code::Overloaded, detail),
            Reply::Conflict { detail } => (Code::LimitReached, detail),
            Reply::NodeDraining(node) => (
                Code::NodeDraining,
                format!("node {node} is draining. Choose other targets, or undrain it"),
            ),
            Reply::UnknownNodes(nodes) => {
                let names: Vec<_> = nodes.iter().map(|node| node.as_str()).collect();
                (
                    Code::NodeNotFound,
                    format!(
                        "not registered: {}. GET /api/v1/nodes lists the nodes",
                        cut(&names.join(", "))
                    ),
                )
            }
            Reply::JobConflict | Reply::JobForgotten => (
                Code::JobConflict,
                "the job id is taken. Use another job_id".into(),
            ),
            Reply::Gated { required } => (
                Code::UpgradeRequired,
                format!(
                    "this needs cluster version {required}. Upgrade and start every master, without --max-cluster-version"
                ),
            ),
            other => (
                Code::Internal,
                format!("unexpected reply from the state machine: {other:?}"),
            ),
        };
        Self::new(code, detail)
    }

    pub fn with_errors(mut self, errors: Vec<Fault>) -> Self {
        self.problem.errors = errors;
        self
    }

    /// Records the applied index of the state that refused the request.
    pub fn at(mut self, index: u64) -> Self {
        self.read_at = Some(index);
        self
    }

    pub fn not_leader() -> Self {
        let detail = "this master lost the leadership before it did anything; retry the request";
        Self {
            elsewhere: Some(Elsewhere { maybe_done: false }),
            ..Self::new(ProblemCode::NoLeader, detail)
        }
    }

    pub fn outcome_unknown(why: &str) -> Self {
        Self::outcome_unknown_with(format!(
            "{why}; ask for the job by its id, or repeat the same request: it is idempotent"
        ))
    }

    /// Like [`Self::outcome_unknown`], but takes the whole message, for requests that are not about a job.
    pub fn outcome_unknown_with(detail: String) -> Self {
        Self {
            elsewhere: Some(Elsewhere { maybe_done: true }),
            ..Self::new(ProblemCode::OutcomeUnknown, detail)
        }
    }

    pub fn with_job(mut self, job: impl Into<String>) -> Self {
        self.problem.job_id = Some(job.into());
        self
    }

    pub fn problem(&self) -> &Problem {
        &self.problem
    }
}

impl From<Faults> for ApiError {
    fn from(faults: Faults) -> Self {
        Self::faults(faults)
    }
}

impl From<ProposeError> for ApiError {
    fn from(error: ProposeError) -> Self {
        match error {
            ProposeError::NotLeader { .. } | ProposeError::Stopped => Self::not_leader(),
            ProposeError::OutcomeUnknown { reason } => Self::outcome_unknown(&reason),
            ProposeError::Overloaded => Self::new(
                ProblemCode::Overloaded,
                "too many writes are waiting to be committed; retry the request later",
            ),
            error @ ProposeError::TooLarge { .. } => Self::new(ProblemCode::Internal, error.to_string()),
        }
    }
}
