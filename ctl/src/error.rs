//! How a command fails, and with which exit code. The codes are part of the interface: never renumber.

use crate::output;
use mooncake_api_client::{Error, describe_faults, describe_problem};
use mooncake_proto::{
    api::{Problem, ProblemCode},
    manifest::Fault,
    text::{escape, escape_json, escape_lines},
};
use serde_json::json;
use std::sync::atomic::{AtomicBool, Ordering};

static PRINTS_JSON: AtomicBool = AtomicBool::new(false);

/// The routes that the masters' errors recommend, and the commands that call them.
const COMMANDS: [(&str, &str); 6] = [
    ("model-distribution/jobs", "jobs list"),
    ("models/manifest", "models get"),
    ("models", "models"),
    ("nodes", "nodes"),
    ("tokens", "token list"),
    ("whoami", "token whoami"),
];

/// Makes [`Failure::print`] write each error as one line of JSON.
pub(crate) fn print_as_json() {
    PRINTS_JSON.store(true, Ordering::Relaxed);
}

/// Why a command did not succeed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Failure {
    /// The job ended as `failed` or `canceled`, or a drain did not finish. Exit code 1.
    #[error("{0}")]
    Job(String),
    /// The command is invalid as given, such as with unreadable files or conflicting options. Exit code 2.
    #[error("{0}")]
    Usage(String),
    /// A master refused the request. Exit code 2.
    #[error("{}", problem_text(.0))]
    Refused(Box<Problem>),
    /// No master gave a usable response. Exit code 3.
    #[error("{0}")]
    Unreachable(String),
    /// A signal interrupted the command, and its partial work was undone. Exit code 128 plus the signal's number, as in
    /// a shell.
    #[error("stopped by signal {0}; nothing is left behind")]
    Interrupted(i32),
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        match error {
            Error::Refused(problem) => Self::Refused(problem),
            Error::Unreachable(_) => Self::Unreachable(format!(
                "{error}\nAre most of the masters running, and are these their HTTP addresses (--endpoint, MOONCAKE_ENDPOINTS)?"
            )),
            _ => Self::Usage(error.to_string()),
        }
    }
}

impl From<mooncake_model_files::Error> for Failure {
    fn from(error: mooncake_model_files::Error) -> Self {
        Self::usage(error)
    }
}

impl Failure {
    /// Creates a one-line usage error. The message is escaped, because it may contain untrusted text.
    pub(crate) fn usage(message: impl std::fmt::Display) -> Self {
        Self::Usage(escape(&message.to_string()).into())
    }

    /// Validation errors that were found without asking a master.
    pub(crate) fn invalid(faults: &[Fault]) -> Self {
        Self::Usage(format!("this cannot be distributed:{}", describe_faults(faults)))
    }

    /// Whether a master rejected the request with `code`.
    pub(crate) fn is(&self, code: ProblemCode) -> bool {
        matches!(self, Self::Refused(problem) if problem.code == code)
    }

    /// 1: the job failed or was canceled; 2: bad usage or a refused request; 3: unreachable; above 128: a signal.
    pub(crate) const fn exit_code(&self) -> u8 {
        match self {
            Self::Job(_) => 1,
            Self::Usage(_) | Self::Refused(_) => 2,
            Self::Unreachable(_) => 3,
            Self::Interrupted(signal) => 128 + *signal as u8,
        }
    }

    /// Writes the error to standard error.
    pub(crate) fn print(&self) {
        self.print_message(&self.to_string());
    }

    /// Prints an error that concerns one of several objects.
    pub(crate) fn print_about(&self, subject: &str) {
        self.print_message(&format!("{subject}: {self}"));
    }

    fn print_message(&self, message: &str) {
        if !PRINTS_JSON.load(Ordering::Relaxed) {
            let program = output::red_on_stderr("mooncakectl:");
            return output::to_stderr(format_args!("{program} {}", escape_lines(message)));
        }
        let code = match self {
            Self::Job(_) => "failed".into(),
            Self::Usage(_) => "usage".into(),
            Self::Refused(problem) => output::name(problem.code),
            Self::Unreachable(_) => "unreachable".into(),
            Self::Interrupted(_) => "interrupted".into(),
        };
        let mut error = json!({"code": code, "message": message, "exit_code": self.exit_code()});
        if let Self::Refused(problem) = self {
            error["problem"] = json!(problem);
        }
        output::to_stderr(escape_json(&json!({ "error": error }).to_string()));
    }
}

fn problem_text(problem: &Problem) -> String {
    let remedy = match problem.code {
        _ if problem.errors.iter().any(|fault| fault.code == "unknown_member") => {
            ". See `mooncakectl cluster`"
        }
        ProblemCode::NotFound => {
            ". Check the endpoint, and upgrade the masters if they are older than this command"
        }
        ProblemCode::InvalidParameter if problem.detail.contains("is not known here") => {
            ". The masters are older than this command. Upgrade them first"
        }
        ProblemCode::Unauthenticated => {
            ". Pass a valid token with --token-file FILE, or set MOONCAKE_TOKEN_FILE or MOONCAKE_TOKEN"
        }
        _ => "",
    };
    let text = describe_problem(problem, remedy);
    COMMANDS.iter().fold(text, |text, (path, command)| {
        text.replace(
            &format!("GET /api/v1/{path}"),
            &format!("`mooncakectl {command}`"),
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_validation_error_of_a_refused_request_is_shown() {
        let fault = |pointer: &str| Fault {
            pointer: pointer.into(),
            code: "missing".into(),
            detail: "this field is required".into(),
        };
        let problem = Problem::new(ProblemCode::InvalidRequest, "2 faults")
            .with_errors(vec![fault("/model"), fault("")]);
        let failure = Failure::Refused(Box::new(problem));
        let text = failure.to_string();
        assert!(
            text.contains("(400)") && text.contains("/model: this") && text.contains("the request: this"),
            "{text}"
        );
        assert_eq!(failure.exit_code(), 2);
        assert_eq!(Failure::Job(String::new()).exit_code(), 1);
        assert_eq!(Failure::Unreachable(String::new()).exit_code(), 3);
        assert_eq!(Failure::Interrupted(15).exit_code(), 143);
    }
}
