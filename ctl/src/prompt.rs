//! Asks the user before a destructive change.

use crate::error::Failure;
use std::io::IsTerminal;

/// Asks a yes-or-no question on the terminal. Without a terminal, it fails with an error that ends with `remedy`.
pub(crate) fn confirm(question: &str, remedy: &str) -> Result<bool, Failure> {
    if !std::io::stdin().is_terminal() {
        return Err(Failure::usage(format!(
            "cannot ask for confirmation without a terminal. {remedy}"
        )));
    }
    eprint!("{question} [y/N] ");
    let reply = std::io::stdin()
        .lines()
        .next()
        .and_then(Result::ok)
        .unwrap_or_default();
    Ok(matches!(reply.trim().to_ascii_lowercase().as_str(), "y" | "yes"))
}
