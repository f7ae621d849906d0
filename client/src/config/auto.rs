//! Flags that take a number or `auto`. The released `Args` holds only numbers, so `auto` is read from the same flag.

use super::units;
use crate::budget::MAX_UPLOADS;
use clap::{ArgMatches, Command};

pub(super) const AUTO: &str = "auto";
const LEAST_AUTO_SCRUB_RATE: u64 = 32 << 20;
pub(crate) const LEAST_AUTO_UPLOADS: usize = 16;

pub(super) fn scrub_rate(text: &str) -> Result<u64, String> {
    match text.eq_ignore_ascii_case(AUTO) {
        true => Ok(LEAST_AUTO_SCRUB_RATE),
        false => units::rate(text),
    }
}

pub(super) fn max_uploads(text: &str) -> Result<usize, String> {
    match text.parse() {
        Ok(count @ 1..=MAX_UPLOADS) => Ok(count),
        _ if text.eq_ignore_ascii_case(AUTO) => Ok(LEAST_AUTO_UPLOADS),
        _ => Err(format!("give 1 to {MAX_UPLOADS}, or auto")),
    }
}

/// Which flags are `auto`.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Auto {
    pub(crate) scrub_rate: bool,
    pub(crate) max_uploads: bool,
}

impl clap::FromArgMatches for Auto {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let is_auto = |flag| {
            let mut values = matches.try_get_raw(flag).into_iter().flatten().flatten();
            values.any(|value| value.eq_ignore_ascii_case(AUTO))
        };
        Ok(Self {
            scrub_rate: is_auto("scrub_rate"),
            max_uploads: is_auto("max_uploads"),
        })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        Self::from_arg_matches(matches).map(|auto| *self = auto)
    }
}

impl clap::Args for Auto {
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
    fn max_uploads_is_a_fixed_limit_only_if_given() {
        for (flag, expected) in [
            ("--evict", None),
            ("--max-uploads=Auto", None),
            ("--max-uploads=16", Some(16)),
        ] {
            let config = Flags::read(["mooncake_client", flag])
                .unwrap()
                .into_config()
                .unwrap();
            assert_eq!(config.max_uploads(), expected, "{flag}");
        }
    }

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
                (flags.args.scrub_rate, flags.options.auto.scrub_rate),
                (32 << 20, expected)
            );
        }
    }
}
