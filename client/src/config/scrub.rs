//! `--scrub-rate auto`. The released `Args` holds only a number, so the mode is read from the same flag.

use super::units;
use clap::{ArgMatches, Command};

pub(super) const AUTO: &str = "auto";
const LEAST_AUTO_RATE: u64 = 32 << 20;

pub(super) fn rate(text: &str) -> Result<u64, String> {
    match text.eq_ignore_ascii_case(AUTO) {
        true => Ok(LEAST_AUTO_RATE),
        false => units::rate(text),
    }
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Mode {
    pub(crate) is_auto: bool,
}

impl clap::FromArgMatches for Mode {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let mut values = matches.try_get_raw("scrub_rate").into_iter().flatten().flatten();
        let is_auto = values.any(|value| value.eq_ignore_ascii_case(AUTO));
        Ok(Self { is_auto })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        Self::from_arg_matches(matches).map(|mode| *self = mode)
    }
}

impl clap::Args for Mode {
    fn augment_args(command: Command) -> Command {
        command
    }

    fn augment_args_for_update(command: Command) -> Command {
        command
    }
}

#[cfg(test)]
mod tests {
    use crate::config::Flags;

    #[test]
    fn a_given_rate_is_never_exceeded() {
        for (flag, expected) in [
            ("--evict", true),
            ("--scrub-rate=Auto", true),
            ("--scrub-rate=32MiB", false),
        ] {
            let flags = Flags::read([
                "mooncake_client",
                "--root=/r",
                "--masters=m:1",
                "--node-id=n",
                flag,
            ])
            .unwrap();
            assert_eq!(
                (flags.args.scrub_rate, flags.options.scrub.is_auto),
                (32 << 20, expected)
            );
        }
    }
}
