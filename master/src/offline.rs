//! Commands that work on a data directory while no master runs on it: `recover`, `restore` and `snapshot verify`.
//!
//! Guaranteed:
//! - A directory that is in use is refused.
//! - Nothing is changed before everything was checked.
//! - After an interrupted run, no master starts on the directory until the command has run to its end.
//! - A recovered or restored cluster has a recovery epoch above every older one (by default the time in seconds), so
//!   that nodes which have joined it refuse the old cluster.
//!
//! The master is then on trial until a node joins it: it stops if it finds that its former cluster still works.

mod cli;
mod recover;
mod restore;

use std::ffi::OsString;
use std::process::ExitCode;

use crate::resources::Resources;
use mooncake_state::{Reply, State, log::Mutation};

use cli::{EpochFlags, Offline};
pub(crate) use recover::stored_cluster_version;

/// Whether the arguments are one of these commands, and not the flags of a master.
pub fn is_command(arguments: &[OsString]) -> bool {
    let first = arguments.get(1).and_then(|first| first.to_str());
    first.is_some_and(|first| cli::NAMES.contains(&first))
}

/// Runs the command, and returns its report or its error.
pub fn perform(arguments: Vec<OsString>, resources: Resources) -> Result<String, String> {
    match cli::parse(arguments) {
        Offline::Recover(flags) => recover::run(&flags, resources),
        Offline::Restore(flags) => restore::run(&flags, resources),
        Offline::Snapshot(cli::SnapshotCommand::Verify { file }) => {
            restore::verify(&file, resources.versions)
        }
    }
}

pub(crate) fn execute(arguments: Vec<OsString>, resources: Resources) -> ExitCode {
    match perform(arguments, resources) {
        Ok(report) => {
            // Ignore a write error: the command has succeeded even if stdout is closed.
            let _ = std::io::Write::write_all(&mut std::io::stdout(), format!("{report}\n").as_bytes());
            ExitCode::SUCCESS
        }
        Err(why) => {
            eprintln!("error: {why}");
            ExitCode::FAILURE
        }
    }
}

/// How far a given recovery epoch may be from the current time. It is long enough to run one command on each of a few
/// machines.
const EPOCH_WINDOW_S: u64 = 3600;

/// Returns the next recovery epoch, and checks one that was given. The default is the time in seconds, which is above
/// the epoch of every earlier recovery, even of one that this state does not know.
fn next_epoch(flags: &EpochFlags, current: u64, now_s: u64) -> Result<u64, String> {
    let least = current.checked_add(1).ok_or_else(|| {
        format!("the state has the recovery epoch {current}, which is the highest possible value and cannot be raised")
    })?;
    let Some(epoch) = flags.recovery_epoch else {
        return Ok(now_s.max(least));
    };
    if epoch < least {
        return Err(format!(
            "--recovery-epoch {epoch} is not above {current}, the epoch of the state: nodes would not accept it. \
             Omit the flag, or give the time in seconds (date +%s)"
        ));
    }
    if epoch.abs_diff(now_s) > EPOCH_WINDOW_S && !flags.force_epoch {
        return Err(format!(
            "--recovery-epoch {epoch} is more than an hour from now ({now_s}). Was it copied from an earlier \
             restore? Nodes distinguish restores and recoveries by this number alone, so each needs its own. Give \
             the current time in seconds (date +%s), the same on all masters of this restore. To use this value \
             anyway, add --force-epoch"
        ));
    }
    Ok(epoch)
}

fn now_s() -> u64 {
    now_ms() / 1000
}

fn now_ms() -> u64 {
    std::time::SystemTime::now()
        .duration_since(std::time::UNIX_EPOCH)
        .map_or(0, |since| since.as_millis() as u64)
}

fn raise_epoch(state: &mut State, index: u64, epoch: u64, now_ms: u64) -> Result<(), String> {
    let applied = state.apply_entry(index, Mutation::RaiseRecoveryEpoch { epoch }.at(now_ms));
    match applied.reply {
        Reply::Done => Ok(()),
        other => Err(format!("the state refuses the recovery epoch {epoch}: {other:?}")),
    }
}

/// One line about what a state holds.
fn contents(state: &State) -> String {
    format!(
        "{} jobs ({} not ended), {} models, {} nodes",
        state.jobs().count(),
        state.live_job_count(),
        state.model_versions().count(),
        state.nodes().count()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn next_recovery_epoch_is_always_above_the_current_one() {
        let next = |recovery_epoch, current, now_s| {
            let flags = EpochFlags {
                recovery_epoch,
                force_epoch: false,
            };
            next_epoch(&flags, current, now_s)
        };
        assert_eq!(next(None, 0, 5_000), Ok(5_000));
        assert_eq!(next(None, 6_000, 5_000), Ok(6_001), "the clock went back");
        assert_eq!(next(None, u64::MAX - 1, 5_000), Ok(u64::MAX));
        assert!(
            next(None, u64::MAX, 5_000)
                .unwrap_err()
                .contains("cannot be raised")
        );
        assert_eq!(next(Some(5_008), 7, 5_000), Ok(5_008));
        assert!(next(Some(7), 7, 7).unwrap_err().contains("date +%s"));
    }

    #[test]
    fn recovery_epoch_far_from_the_current_time_requires_force_epoch() {
        let now = 1_800_000_000;
        let next = |epoch, force_epoch| {
            let flags = EpochFlags {
                recovery_epoch: Some(epoch),
                force_epoch,
            };
            next_epoch(&flags, 0, now)
        };
        for near in [now - EPOCH_WINDOW_S, now, now + EPOCH_WINDOW_S] {
            assert_eq!(next(near, false), Ok(near));
        }
        for far in [now - EPOCH_WINDOW_S - 1, now + EPOCH_WINDOW_S + 1, 1] {
            assert!(next(far, false).unwrap_err().contains("--force-epoch"), "{far}");
            assert_eq!(next(far, true), Ok(far));
        }
    }

    #[test]
    fn only_the_first_argument_selects_an_offline_command() {
        let is = |arguments: &[&str]| {
            let arguments: Vec<OsString> = arguments.iter().map(OsString::from).collect();
            is_command(&arguments)
        };
        assert!(is(&["mooncake_master", "recover", "--data-dir", "d"]));
        assert!(!is(&["mooncake_master"]));
        assert!(!is(&["mooncake_master", "--data-dir", "restore"]));
    }
}
