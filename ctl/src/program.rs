//! The entry point of `mooncakectl`.

use crate::{
    cli::Cli,
    commands,
    error::{self, Failure},
    output,
};
use std::process::ExitCode;

/// Runs the program.
pub fn main() -> ExitCode {
    output::die_on_closed_pipe();
    let json = asks_for_json();
    if json {
        error::print_as_json();
    }
    let cli = match Cli::from_arguments(std::env::args_os()) {
        Ok(cli) => cli,
        Err(error) if json && error.use_stderr() => {
            return fail(&Failure::Usage(
                error.to_string().trim_start_matches("error: ").trim_end().into(),
            ));
        }
        Err(error) => error.exit(),
    };
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(e) => {
            eprintln!("mooncakectl: cannot start: {e}");
            return ExitCode::FAILURE;
        }
    };
    match runtime.block_on(commands::run(cli)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => fail(&failure),
    }
}

fn fail(failure: &Failure) -> ExitCode {
    failure.print();
    ExitCode::from(failure.exit_code())
}

/// Whether the command line asks for JSON. This does not use the parser, because the parser's own errors must be JSON
/// too.
fn asks_for_json() -> bool {
    let arguments = std::env::args_os()
        .skip(1)
        .take_while(|argument| argument != "--");
    let arguments = Vec::from_iter(arguments.map(|argument| argument.to_string_lossy().into_owned()));
    arguments.iter().any(|argument| {
        matches!(
            argument.as_str(),
            "--json" | "--output=json" | "-ojson" | "-o=json"
        )
    }) || arguments
        .windows(2)
        .any(|pair| pair == ["-o", "json"] || pair == ["--output", "json"])
}
