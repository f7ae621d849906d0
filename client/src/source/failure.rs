//! The failures that every kind of source can have.

use super::limits::MAX_PAGES;
use crate::task::{SourceFailure, TaskFailure};
use mooncake_proto::{api::Refusal, failure::Code, source::Invalid};
use std::{fmt::Display, io::ErrorKind};

/// Why a request failed.
#[derive(Debug)]
pub(super) enum RequestError {
    /// A retry cannot help.
    Final(SourceFailure),
    /// A retry may help, after any pause that the server has asked for.
    Transient {
        why: String,
        /// Set if the server responded.
        refusal: Option<Box<Refusal>>,
    },
}

impl RequestError {
    /// Whether the server asks for fewer requests.
    pub(super) fn is_throttling(&self) -> bool {
        matches!(self, Self::Transient { refusal: Some(refusal), .. } if matches!(refusal.status, 429 | 503))
    }

    pub(super) fn transient(why: impl Into<String>) -> Self {
        Self::Transient {
            why: why.into(),
            refusal: None,
        }
    }
}

impl From<TaskFailure> for RequestError {
    fn from(failure: TaskFailure) -> Self {
        Self::Final(failure.into())
    }
}

pub(super) const STAGED: &str = "a node cannot read model:// or pin://, which only name a version";

pub(super) fn invalid(why: impl Display) -> SourceFailure {
    TaskFailure::fatal(Code::SourceInvalid, format!("invalid source: {why}")).into()
}

pub(super) fn too_many_pages() -> SourceFailure {
    invalid(format!(
        "the listing has more than {MAX_PAGES} pages. Name a smaller source"
    ))
}

/// The failure for a node that is not configured for `scheme`. `variables` names the environment variables to check.
pub(super) fn misconfigured(scheme: &str, variables: &str, cause: impl Display) -> SourceFailure {
    let message = format!(
        "this node is not configured for {scheme}:// sources: {cause}. Check its {variables} environment variables"
    );
    TaskFailure::fatal(Code::SourceConfig, message).into()
}

impl From<Invalid> for SourceFailure {
    fn from(why: Invalid) -> Self {
        invalid(why)
    }
}

impl From<mooncake_model_files::Error> for SourceFailure {
    fn from(error: mooncake_model_files::Error) -> Self {
        use mooncake_model_files::Error;
        let code = match &error {
            Error::NotAllowed(_) => Code::SourceNotAllowed,
            Error::Empty => Code::SourceNotFound,
            Error::Io { cause, .. } => match cause.kind() {
                ErrorKind::NotFound | ErrorKind::NotADirectory => Code::SourceNotFound,
                ErrorKind::PermissionDenied => Code::SourceForbidden,
                ErrorKind::Other => Code::SourceInvalid,
                _ => return TaskFailure::transient(Code::SourceUnavailable, error.to_string()).into(),
            },
            _ => Code::SourceInvalid,
        };
        TaskFailure::fatal(code, error.to_string()).into()
    }
}
