//! The `cluster` commands, which manage the masters.

mod args;

pub(crate) use args::ClusterCommand;

use crate::{
    api::Api,
    error::Failure,
    options::{Globals, Group},
    output::{self, Format},
};
use args::SnapshotCommand;
use mooncake_api_client::Error;
use mooncake_proto::{
    api::{
        ALIVE_WITHIN, AddMember, ClusterReport, ClusterStatus, MemberView, MembershipAnswer, ProblemCode,
        SetAddress, TransferLeadership,
    },
    backup::{self, BackupInfo},
};
use mooncake_runtime::process::Signals;
use std::{
    fs::File,
    io::{BufReader, Write},
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

/// The role of a member without a vote.
const LEARNER: &str = "learner";
/// The role of the leader.
const LEADER: &str = "leader";
/// The pause between attempts to promote a master that is still catching up.
const PROMOTE_INTERVAL: Duration = Duration::from_secs(1);
/// The minimum time between two messages about that master's progress.
const REMARK_INTERVAL: Duration = Duration::from_secs(5);

pub(crate) async fn run(cli: &Globals, group: &Group<ClusterCommand>) -> Result<(), Failure> {
    let (api, format) = (|| cli.api(), |args| cli.format(args));
    let Some(command) = &group.command else {
        return print_status(&api()?, format(&group.output), false, None).await;
    };
    match command {
        ClusterCommand::Status {
            check,
            output,
            min_tolerance,
        } => print_status(&api()?, format(output), *check, *min_tolerance).await,
        ClusterCommand::Drill(args) => crate::drill::run(cli, args).await,
        ClusterCommand::SetAddress {
            id,
            rpc_address,
            http_address,
            output,
        } => {
            let body = SetAddress {
                id: *id,
                rpc_address: rpc_address.clone(),
                http_address: http_address.clone(),
            };
            let answer = api()?.set_address(&body).await?;
            output::print(format(output), &answer, output::membership);
            Ok(())
        }
        ClusterCommand::Add {
            rpc_address,
            id,
            promote,
            output,
        } => {
            let api = api()?;
            let mut answer = add(&api, rpc_address, *id).await?;
            if promote.promote {
                answer = caught_up(&api, answer.id, promote.wait).await?;
            }
            output::print(format(output), &answer, output::membership);
            Ok(())
        }
        ClusterCommand::Promote { id, output } => {
            let answer = api()?.promote_member(*id).await?;
            output::print(format(output), &answer, output::membership);
            Ok(())
        }
        ClusterCommand::Remove { id, output } => {
            let answer = api()?.remove_member(*id).await?;
            output::print(format(output), &answer, output::membership);
            Ok(())
        }
        ClusterCommand::Replace {
            old,
            rpc_address,
            wait,
            output,
        } => {
            let answer = replace(&api()?, *old, rpc_address, *wait).await?;
            output::print(format(output), &answer, output::membership);
            Ok(())
        }
        ClusterCommand::Transfer { to, output } => {
            let api = api()?;
            // Name the current leader, so that a retried request does not move leadership twice.
            let from = match to {
                Some(_) => None,
                None => Some(members(&api).await?.served_by),
            };
            let answer = api
                .transfer_leadership(&TransferLeadership { to: *to, from })
                .await?;
            output::print(format(output), &answer, output::membership);
            Ok(())
        }
        ClusterCommand::Snapshot(SnapshotCommand::Save(args)) => {
            let api = api()?;
            let info = unless_interrupted(save(&api, &args.file, args.stale)).await?;
            if let Err(error) = api.report_backup_saved().await {
                output::note(format!(
                    "the backup is saved, but the masters' metric does not count it: {error}"
                ));
            }
            output::note(format!("wrote {}", args.file.display()));
            output::print(format(&args.output), &info, output::backup);
            Ok(())
        }
        ClusterCommand::Snapshot(SnapshotCommand::Status { file, output }) => {
            output::print(format(output), &check(file)?, output::backup);
            Ok(())
        }
    }
}

async fn print_status(
    api: &Api,
    format: Format,
    check: bool,
    min_tolerance: Option<u32>,
) -> Result<(), Failure> {
    let local = api.cluster().await?;
    let confirmed = match min_tolerance {
        Some(_) => api.confirmed_tolerance().await.ok(),
        None => None,
    };
    let (tolerance, mut report) = match confirmed {
        Some((tolerance, report)) => (Some(tolerance), report),
        None => (None, best_report(api, local, check).await),
    };
    report.failure_tolerance = tolerance.or(report.failure_tolerance);
    output::print(format, &report, output::cluster_report);
    if tolerance < min_tolerance {
        return Err(Failure::Job(match tolerance {
            Some(tolerance) => {
                format!("the failure tolerance is {tolerance}, which is below --min-tolerance")
            }
            None => "no leader confirms a quorum. Stop no master now".into(),
        }));
    }
    if !check {
        return Ok(());
    }
    match report.problems.iter().find(|problem| problem.code.is_sickness()) {
        Some(problem) => Err(Failure::Job(problem.cause.clone())),
        None if report.has_quorum == Some(true) => Ok(()),
        None => Err(Failure::Job(format!(
            "master {} cannot confirm a quorum",
            report.status.served_by
        ))),
    }
}

/// Returns the leader's view of the cluster if there is a leader, and otherwise `local`, the endpoint's own view. With
/// `confirm`, a quorum must respond now.
async fn best_report(api: &Api, mut local: ClusterReport, confirm: bool) -> ClusterReport {
    let ClusterReport {
        status, has_quorum, ..
    } = &local;
    let is_best_view =
        status.leader_id.is_none_or(|leader| leader == status.served_by) && local.problems.is_empty();
    if *has_quorum == Some(false) || (is_best_view && !confirm) {
        return local;
    }
    // A linearizable read proves a quorum.
    match api.members().await {
        Ok(mut report) => {
            report.has_quorum = Some(true);
            // Keep the endpoint's own problems, because the leader does not know of a rival cluster that only a
            // follower has seen.
            if report.problems.is_empty() {
                report.problems = local.problems;
            }
            report
        }
        Err(_) if confirm => {
            local.has_quorum = Some(false);
            local
        }
        // Read the endpoint's view again, because the failed read may have taken a while.
        Err(_) => api.cluster().await.unwrap_or(local),
    }
}

/// Returns the cluster's status as the leader knows it.
async fn members(api: &Api) -> Result<ClusterStatus, Failure> {
    Ok(api.members().await?.status)
}

async fn add(api: &Api, rpc_address: &str, id: Option<u64>) -> Result<MembershipAnswer, Failure> {
    let body = AddMember {
        rpc_address: rpc_address.to_owned(),
        id,
    };
    Ok(api.add_member(&body).await?)
}

/// Promotes the master to a voter once it has caught up with the log.
async fn caught_up(api: &Api, id: u64, wait: Duration) -> Result<MembershipAnswer, Failure> {
    let until = Instant::now() + api.max_wait.unwrap_or(wait);
    let mut said: Option<Instant> = None;
    loop {
        match api.promote_member(id).await {
            Err(Error::Refused(problem))
                if matches!(
                    problem.code,
                    ProblemCode::MemberBehind | ProblemCode::ChangeInProgress
                ) =>
            {
                if Instant::now() >= until {
                    return Err(Failure::Refused(problem));
                }
                if said.is_none_or(|at| at.elapsed() >= REMARK_INTERVAL) {
                    output::note(format!("waiting: {}", problem.detail));
                    said = Some(Instant::now());
                }
                tokio::time::sleep(PROMOTE_INTERVAL).await;
            }
            other => return Ok(other?),
        }
    }
}

async fn replace(
    api: &Api,
    old: u64,
    rpc_address: &str,
    wait: Duration,
) -> Result<MembershipAnswer, Failure> {
    let step = |answer: &MembershipAnswer| output::note(&answer.detail);
    check_replaced(&members(api).await?.members, old, rpc_address)?;
    let added = add(api, rpc_address, None).await?;
    if added.id == old {
        return Err(Failure::Usage(format!(
            "{rpc_address} belongs to master {old}, which is to be replaced. Pass the new master's address"
        )));
    }
    step(&added);
    step(&caught_up(api, added.id, wait).await?);
    Ok(api.remove_member(old).await?)
}

/// Fails unless `old` is a member, or its replacement is already complete. Otherwise a mistyped id would add a master
/// and remove none.
fn check_replaced(members: &[MemberView], old: u64, rpc_address: &str) -> Result<(), Failure> {
    let is_old = |member: &MemberView| member.id == old;
    let answers = |member: &MemberView| {
        member.role == LEADER
            || member
                .silent_ms
                .is_some_and(|ms| Duration::from_millis(ms) <= ALIVE_WITHIN)
    };
    // A silent member at this address is not the replacement, but an earlier master that had the address.
    let is_done =
        |member: &MemberView| member.rpc_address == rpc_address && member.role != LEARNER && answers(member);
    if members.iter().any(|member| is_old(member) || is_done(member)) {
        return Ok(());
    }
    let ids: Vec<_> = members.iter().map(|member| member.id.to_string()).collect();
    Err(Failure::Usage(format!(
        "master {old} is no member of this cluster (members: {}), and no voter is at {rpc_address}: there is nothing to \
         replace, and nothing was changed. To add a master without removing one, run \
         `mooncakectl cluster add {rpc_address} --promote`",
        ids.join(", ")
    )))
}

/// Runs `work` until a signal asks the program to exit. It is then dropped, which removes its partial results.
async fn unless_interrupted<T>(work: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    let mut signals = Signals::new().map_err(|e| Failure::Usage(format!("cannot wait for signals: {e}")))?;
    tokio::select! {
        done = work => done,
        signal = signals.next() => Err(Failure::Interrupted(signal as i32)),
    }
}

/// Saves a backup atomically: the file is either complete, verified and synced, or absent.
async fn save(api: &Api, path: &Path, stale: bool) -> Result<BackupInfo, Failure> {
    let cannot = |e: std::io::Error| Failure::Usage(format!("cannot write {}: {e}", path.display()));
    // The backup is verified on disk and then renamed, which would replace a pipe, a device or a link.
    if path == Path::new("-") || path.symlink_metadata().is_ok_and(|found| !found.is_file()) {
        return Err(Failure::Usage(format!(
            "{} is not a regular file. Save the backup to a file, and copy it from there",
            path.display()
        )));
    }
    let name = path
        .file_name()
        .ok_or_else(|| Failure::Usage(format!("{} is not a file name", path.display())))?;
    let directory = match path.parent() {
        Some(directory) if !directory.as_os_str().is_empty() => directory,
        _ => Path::new("."),
    };
    let partial = Partial(directory.join(format!(
        ".{}.{}.partial",
        name.to_string_lossy(),
        std::process::id()
    )));
    let (begin, take) = (
        || partial.create().map_err(cannot),
        |file: &mut File, piece: &[u8]| file.write_all(piece).map_err(cannot),
    );
    let file = api.download_backup(stale, begin, take).await?;
    file.sync_all().map_err(cannot)?;
    drop(file);
    // Verify the file on disk rather than the bytes in memory.
    let info = check(&partial.0).map_err(|failure| {
        Failure::Unreachable(format!("the downloaded backup failed verification: {failure}"))
    })?;
    std::fs::rename(&partial.0, path).map_err(cannot)?;
    File::open(directory)
        .and_then(|directory| directory.sync_all())
        .map_err(cannot)?;
    Ok(info)
}

fn check(path: &Path) -> Result<BackupInfo, Failure> {
    let wrong = |why: &dyn std::fmt::Display| Failure::Usage(format!("backup {}: {why}", path.display()));
    let file = File::open(path).map_err(|e| wrong(&e))?;
    Ok(backup::verify(BufReader::new(file)).map_err(|e| wrong(&e))?.info)
}

/// A temporary file that is removed on drop, unless it has been renamed.
struct Partial(PathBuf);

impl Partial {
    /// Creates the file empty and private, because a backup holds the sources of running jobs, which may be signed
    /// URLs.
    fn create(&self) -> std::io::Result<File> {
        let _ = std::fs::remove_file(&self.0);
        File::options()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&self.0)
    }
}

impl Drop for Partial {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(id: u64, role: &str) -> MemberView {
        MemberView {
            id,
            rpc_address: format!("m{id}:50051"),
            http_address: format!("m{id}:9003"),
            disk_id: format!("d{id}"),
            role: role.into(),
            lag: None,
            silent_ms: Some(40),
        }
    }

    #[test]
    fn replacing_a_non_member_fails_unless_the_replacement_has_already_completed() {
        let gone = |id, silent_ms| MemberView {
            silent_ms,
            ..member(id, "follower")
        };
        let members = [
            member(1, LEADER),
            member(2, "follower"),
            member(4, LEARNER),
            gone(5, Some(60_000)),
            gone(6, None),
        ];
        let check = |old, address| check_replaced(&members, old, address);
        for address in ["m4:50051", "m9:50051", "m2:50051"] {
            check(2, address).unwrap();
        }
        // Repeating a completed replacement succeeds. It is not complete if the address has only a learner or a silent
        // voter.
        check(7, "m2:50051").unwrap();
        for address in ["m9:50051", "m4:50051", "m5:50051", "m6:50051"] {
            let why = check(7, address).unwrap_err().to_string();
            assert!(
                why.contains("master 7 is no member") && why.contains("1, 2, 4, 5, 6"),
                "{why}"
            );
        }
    }
}
