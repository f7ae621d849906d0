//! Faults that consist of operator actions on the masters, using the commands in `docs/operations.md`.

use crate::{
    cluster::{MASTER, READY_DEADLINE, run_to_end},
    testbed::Testbed,
};
use anyhow::{Context, Result, ensure};
use mooncake_testing::Deadline;
use serde_json::json;
use std::time::Instant;

/// The exit code of a master that a restart cannot help, so that an operator has to act.
const NEEDS_A_PERSON: i32 = 3;
/// The message with which a master exits if its disk is not the one that its cluster knows (`BootstrapError::Wiped`).
const WIPED: &str = "must come back as a new id";
/// The message with which a master exits after it was removed from its cluster (`consensus/removal.rs`).
const REMOVED: &str = "was removed from the cluster";
/// The message with which a master exits if it was restored while its cluster still runs (`consensus/rivals.rs`).
const RESTORED: &str = "serving would split it";
/// The metric with the last log index that a master has purged.
const PURGED: &str = "master_raft_purged_index";

/// Transfers leadership to the next master, `times` times. A refused transfer is retried, because there may briefly be
/// no leader.
pub(super) async fn transfer_storm(bed: &mut Testbed, times: u32) -> Result<()> {
    let masters = bed.cluster.masters.len();
    let until = Instant::now() + READY_DEADLINE;
    let mut leader = bed.cluster.leader().await?;
    let mut moved = 0;
    while moved < times {
        let next = (leader + 1) % masters;
        // The typed client is not used, because the leader itself must respond to every request.
        let url = format!("{}/api/v1/cluster/transfer", bed.cluster.endpoints[leader]);
        let wish = json!({"to": bed.cluster.ids[next]});
        let answer = bed.cluster.http.post(url).json(&wish).send().await?;
        if answer.status().is_success() {
            leader = next;
            moved += 1;
        } else {
            ensure!(
                Instant::now() < until,
                "leadership moved only {moved} times of {times}: {}",
                answer.text().await?
            );
            leader = bed.cluster.leader().await?;
        }
    }
    Ok(())
}

/// Starts the wiped master under its old id, checks that it is refused and exits, and replaces it with a new id.
pub(super) async fn replace_wiped(bed: &mut Testbed, master: usize) -> Result<()> {
    let cluster = &mut bed.cluster;
    cluster.masters[master].start()?;
    wait_dismissed(bed, master, WIPED).await?;
    let old = bed.cluster.renew_master(master)?;
    join(bed, master, &["replace", &old.to_string()], &[]).await
}

/// Restores a fresh backup on one master, as a cluster of its own. It must refuse to serve; it is then replaced with a
/// new master.
pub(super) async fn restore_alone(bed: &mut Testbed, master: usize) -> Result<()> {
    let backup = bed.dir().join("backup.mcb").display().to_string();
    let cluster = &mut bed.cluster;
    cluster.operate(&["cluster", "snapshot", "save", &backup]).await?;
    cluster.masters[master].kill();
    std::fs::remove_dir_all(&cluster.data_dirs[master])?;
    let args = [
        "restore".into(),
        format!("--snapshot={backup}"),
        format!("--node-id={}", cluster.ids[master]),
        format!("--data-dir={}", cluster.data_dirs[master].display()),
        format!("--initial-cluster={}", cluster.member(master)),
    ];
    let (code, _, error) = run_to_end(MASTER, &args).await?;
    ensure!(code == 0, "{error}");
    cluster.masters[master].start()?;
    wait_dismissed(bed, master, RESTORED).await?;
    let old = bed.cluster.renew_master(master)?;
    join(bed, master, &["replace", &old.to_string()], &[]).await
}

/// Adds a fourth master, and removes `follower`. Returns the fourth master's index.
pub(super) async fn churn(bed: &mut Testbed, follower: usize) -> Result<usize> {
    let fourth = bed.add_master()?;
    join(bed, fourth, &["add"], &["--promote"]).await?;
    let id = bed.cluster.ids[follower].to_string();
    bed.cluster.operate(&["cluster", "remove", &id]).await?;
    wait_dismissed(bed, follower, REMOVED).await?;
    Ok(fourth)
}

/// Replaces the fourth master with a new one on the removed follower's host.
pub(super) async fn end_churn(bed: &mut Testbed, follower: usize) -> Result<()> {
    let fourth = bed.cluster.masters.len() - 1;
    let id = bed.cluster.ids[fourth].to_string();
    bed.cluster.renew_master(follower)?;
    join(bed, follower, &["replace", &id], &[]).await?;
    wait_dismissed(bed, fourth, REMOVED).await?;
    bed.cluster.retire_last_master()
}

/// Starts a new master, and makes it a voter with `mooncakectl cluster <before> <its address> <after>`.
async fn join(bed: &mut Testbed, master: usize, before: &[&str], after: &[&str]) -> Result<()> {
    let rpc = bed.advertised_rpc_address(master);
    let cluster = &mut bed.cluster;
    cluster.masters[master].start_with(&[format!("--advertise-rpc-address={rpc}")])?;
    cluster.wait_live(master).await?;
    let command = [&["cluster"], before, &[rpc.as_str()], after].concat();
    let done = cluster.operate(&command).await?;
    let members = done["cluster"]["members"].as_array().context("members")?;
    let role = members
        .iter()
        .find(|m| m["id"] == cluster.ids[master])
        .map(|m| &m["role"]);
    ensure!(
        role.is_some_and(|role| role != "learner"),
        "master {} does not vote: {done:#}",
        cluster.ids[master]
    );
    Ok(())
}

/// Waits until the leader has purged its log beyond `index`.
pub async fn wait_purged(bed: &mut Testbed, index: u64) -> Result<()> {
    let deadline = Deadline::after(READY_DEADLINE);
    loop {
        let leader = bed.cluster.leader().await?;
        let purged = bed.cluster.master_metric(leader, PURGED).await;
        // Retry if the metric cannot be read, because this master may have just stopped being the leader.
        if purged.as_ref().is_ok_and(|&purged| purged > index) {
            return Ok(());
        }
        let what = || format!("the log is purged beyond {index}, not {purged:?}. Is --snapshot-every small?");
        deadline.pause(what).await?;
    }
}

/// Waits until a master exits because it is not a member. It must log `reason`, and exit with the code that asks for an
/// operator.
async fn wait_dismissed(bed: &mut Testbed, master: usize, reason: &str) -> Result<()> {
    let process = &mut bed.cluster.masters[master];
    let status = process.wait_exit(READY_DEADLINE).await?;
    ensure!(
        dismissed(status.code(), &process.log(), reason),
        "it ended with {status}, not because it {reason}\n{}",
        process.log_tail()
    );
    Ok(())
}

/// Whether the exit code asks for an operator, and the log contains `reason`.
fn dismissed(code: Option<i32>, log: &str, reason: &str) -> bool {
    code == Some(NEEDS_A_PERSON) && log.contains(reason)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn master_counts_as_expelled_only_with_exit_code_3_and_the_expected_log_message() {
        let log = "ERROR A wiped master must come back as a new id: remove master 2";
        assert!(dismissed(Some(3), log, WIPED));
        assert!(!dismissed(Some(3), log, REMOVED));
        assert!(!dismissed(
            Some(3),
            "ERROR --data-dir is of another cluster",
            WIPED
        ));
        assert!(!dismissed(Some(1), log, WIPED) && !dismissed(None, log, WIPED));
    }
}
