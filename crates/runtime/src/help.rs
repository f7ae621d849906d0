//! Keeps the examples in `--help` unwrapped, so that they can be copied into a shell.
//!
//! clap wraps the text after the options at the terminal's width, which splits an example into several shell commands.
//! It does not wrap a template, so that text goes there: indented lines as they are written, and prose wrapped here.

use clap::Command;

const COLUMNS: usize = 80;

/// Makes `command` and its subcommands print their examples unwrapped.
pub fn keep_examples(command: Command) -> Command {
    let template = format!(
        "{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n{{all-args}}\n\n{}",
        epilogue(&command)
    );
    command.help_template(template).mut_subcommands(keep_examples)
}

/// The text after the options of `command`, for a template. A template cannot contain nested or unpaired braces.
pub fn epilogue(command: &Command) -> String {
    let text = command.get_after_long_help().or(command.get_after_help());
    let text = text.map(ToString::to_string).unwrap_or_default();
    String::from_iter(text.lines().map(|line| match line.starts_with(' ') {
        true => format!("{line}\n"),
        false => wrap("", line),
    }))
}

/// Wraps `text` into lines. The first starts with `prefix`, and the others are indented as far.
pub fn wrap(prefix: &str, text: &str) -> String {
    let mut words = text.split(' ');
    let (mut lines, mut line) = (
        String::new(),
        format!("{prefix}{}", words.next().unwrap_or_default()),
    );
    for word in words {
        if line.len() + 1 + word.len() > COLUMNS {
            lines += &format!("{line}\n");
            line = " ".repeat(prefix.len());
        } else {
            line.push(' ');
        }
        line += word;
    }
    format!("{lines}{line}\n")
}
