//! Helps to find a command: lists commands by task and options under headings, and suggests commands for an unknown word.

use clap::{
    Command,
    error::{ContextKind, ContextValue},
};
use mooncake_runtime::help::{epilogue, keep_examples, wrap};

/// The headings of the help, each with its commands. The common tasks come first.
const COMMANDS: [(&str, &[&str]); 5] = [
    ("Put models on nodes", &["pin", "apply", "push", "distribute"]),
    ("Use a model on a node", &["wait", "follow"]),
    ("Inspect and maintain", &["doctor", "nodes", "models", "jobs"]),
    ("Run a cluster", &["dev", "cluster", "certs", "token", "team"]),
    ("Tools", &["manifest", "verify-signature", "completion", "man"]),
];

/// The headings that group a command's options, each with the ids of its options.
const OPTIONS: [(&str, &[&str]); 5] = [
    ("Nodes", &["to", "all", "selector", "count"]),
    (
        "Rollout",
        &["hold", "min_ready", "max_reloading", "keep", "keep_last_copy"],
    ),
    (
        "Files",
        &[
            "weights",
            "include",
            "exclude",
            "keep_metadata",
            "allow_incomplete",
            "signature",
        ],
    ),
    (
        "Model name",
        &["model_id", "revision", "format", "provider", "step"],
    ),
    (
        "Transfer",
        &[
            "seed",
            "seeds",
            "base",
            "priority",
            "max_attempts",
            "deadline",
            "url_prefix",
            "chunk_size",
        ],
    ),
];
/// Options are grouped under headings only from this number on. Fewer are easier to read as one list.
const MIN_GROUPED_OPTIONS: usize = 12;

pub(crate) fn arrange(command: Command) -> Command {
    let (style, mut listing) = (*command.get_styles().get_header(), String::new());
    for (task, names) in COMMANDS {
        listing += &format!("{style}{task}:{style:#}\n");
        for about in names.iter().filter_map(|name| command.find_subcommand(name)) {
            let text = about.get_about().map(ToString::to_string).unwrap_or_default();
            listing += &wrap(&format!("  {:<18}", about.get_name()), &text);
        }
        listing.push('\n');
    }
    let template = format!(
        "{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n{listing}{style}Global options:{style:#}\n{{options}}\n\n{}",
        epilogue(&command)
    );
    keep_examples(add_headings(command)).help_template(template)
}

/// If the command is unknown, suggests the subcommands of that name, such as `pin rollback` for `rollback`.
pub(crate) fn suggest_subcommands(root: &Command, mut error: clap::Error) -> clap::Error {
    fn find(command: &Command, path: &str, word: &str) -> Vec<String> {
        let found = command.get_subcommands().flat_map(|sub| {
            match sub.get_name() == word || sub.get_all_aliases().any(|alias| alias == word) {
                true => vec![format!("{path} {word}")],
                false if sub.get_name().starts_with(&format!("{word}-")) => {
                    vec![format!("{path} {}", sub.get_name())]
                }
                false => find(sub, &format!("{path} {}", sub.get_name()), word),
            }
        });
        found.collect()
    }
    let usage = error
        .get(ContextKind::Usage)
        .map(ToString::to_string)
        .unwrap_or_default();
    let is_first = usage
        .split_whitespace()
        .nth(2)
        .is_some_and(|word| word.starts_with(['[', '<']));
    if is_first && let Some(ContextValue::String(word)) = error.get(ContextKind::InvalidSubcommand) {
        let found = find(root, "mooncakectl", word);
        let tips = Vec::from_iter(found.iter().map(|command| format!("try '{command}'").into()));
        if !tips.is_empty() {
            error.remove(ContextKind::SuggestedSubcommand);
            error.insert(ContextKind::Suggested, ContextValue::StyledStrs(tips));
        }
    }
    error
}

fn add_headings(command: Command) -> Command {
    let is_long = command.get_arguments().count() >= MIN_GROUPED_OPTIONS;
    let heading = |arg: &clap::Arg| match arg.is_global_set() {
        true => Some("Global options"),
        false => OPTIONS
            .iter()
            .find(|(_, ids)| is_long && ids.contains(&arg.get_id().as_str()))
            .map(|(heading, _)| *heading),
    };
    let arranged = command.mut_args(|arg| match heading(&arg) {
        Some(heading) => arg.help_heading(heading),
        None => arg,
    });
    arranged.mut_subcommands(add_headings)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn every_example_is_printed_as_written_at_every_width() {
        fn check(command: &mut Command) -> usize {
            let text = command
                .get_after_help()
                .map(ToString::to_string)
                .unwrap_or_default();
            let examples = Vec::from_iter(text.lines().filter(|line| line.starts_with(' ')));
            for help in [command.render_help(), command.render_long_help()].map(|help| help.to_string()) {
                for example in &examples {
                    assert!(help.lines().any(|line| line == *example), "{example}\n{help}");
                }
            }
            examples.len() + command.get_subcommands_mut().map(check).sum::<usize>()
        }
        for width in [20, 60, 80, 100, 200] {
            let mut command = crate::cli::Cli::definition().term_width(width);
            command.build();
            assert!(check(&mut command) > 30);
        }
    }

    #[test]
    fn every_command_is_listed_under_a_task() {
        let command = crate::cli::Cli::definition();
        let listed = BTreeSet::from_iter(COMMANDS.iter().flat_map(|(_, names)| names.iter().copied()));
        assert_eq!(listed, command.get_subcommands().map(Command::get_name).collect());
    }
}
