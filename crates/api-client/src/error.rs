//! Why a request failed.

use mooncake_proto::{
    api::{Problem, ProblemCode},
    manifest::Fault,
    text::escape,
};

/// The result of a request.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Why a request failed. Text from the server or the user is escaped in the messages.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The server refused the request.
    #[error("{}", describe_problem(.0, ""))]
    Refused(Box<Problem>),
    /// No endpoint gave a usable response. Each item names an endpoint and its last error.
    #[error("no master could serve the request:{}", String::from_iter(.0.iter().map(|why| format!("\n  {why}"))))]
    Unreachable(Vec<String>),
    /// The request or the client's settings are invalid.
    #[error("{0}")]
    Invalid(String),
}

impl Error {
    pub(crate) fn invalid(message: impl std::fmt::Display) -> Self {
        Self::Invalid(escape(&message.to_string()).into())
    }

    /// Whether the server refused the request with `code`.
    pub fn is(&self, code: ProblemCode) -> bool {
        matches!(self, Self::Refused(problem) if problem.code == code)
    }

    /// Whether the server's refusal lists a validation error with `code`.
    pub fn has_fault(&self, code: &str) -> bool {
        matches!(self, Self::Refused(problem) if problem.errors.iter().any(|fault| fault.code == code))
    }
}

/// A problem's title and detail, then `remedy`, then its validation errors.
pub fn describe_problem(problem: &Problem, remedy: &str) -> String {
    let detail = match problem.code {
        _ if problem.errors.iter().any(|fault| fault.code == "unknown_member") => {
            " the masters may be too old for this option".into()
        }
        // For these codes, the detail only repeats or counts the validation errors.
        ProblemCode::InvalidRequest | ProblemCode::InvalidJson if !problem.errors.is_empty() => String::new(),
        _ => format!(" {}", escape(&problem.detail)),
    };
    let (title, faults) = (escape(&problem.title), describe_faults(&problem.errors));
    format!("{title} ({}):{detail}{remedy}{faults}", problem.status)
}

/// One indented line per validation error, each after a line break.
pub fn describe_faults(faults: &[Fault]) -> String {
    let mut text = String::new();
    for fault in faults {
        let at = if fault.pointer.is_empty() {
            "the request"
        } else {
            &fault.pointer
        };
        text += "\n  ";
        text += &escape(&format!("{at}: {} [{}]", fault.detail, fault.code));
    }
    text
}
