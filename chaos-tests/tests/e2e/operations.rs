//! What an operator does to the masters: members, leadership, backup, restore, recovery, upgrade. Every command is that
//! of `docs/operations.md` and `docs/recovery.md`.

use crate::{JOB, bed::Bed};
use anyhow::{Context, Result, ensure};
use mooncake_proto::DEFAULT_CLUSTER_ID;
use mooncake_testbed::{
    Cluster, ClusterOptions, Model,
    checks::Evidence,
    cluster::{self, MASTER},
    history::MasterSeen,
    process::binary_path,
};
use mooncake_testing::eventually;
use serde_json::Value;
use std::time::{Duration, SystemTime};

mod restores;

/// The timeout for a process to exit by itself, and for masters to agree. Either normally takes a second or two.
const PATIENCE: Duration = Duration::from_secs(90);
/// The exit code which means that a restart will not help, and an operator has to act.
const NEEDS_A_PERSON: i32 = 3;

/// Runs mooncakectl with `--json`, which must succeed.
async fn ctl(cluster: &Cluster, endpoints: &[usize], args: &[&str]) -> Result<Value> {
    let (code, out, err) = cluster.ctl(endpoints, &[args, &["--json"]].concat()).await?;
    ensure!(code == 0, "mooncakectl {args:?} ends with {code}: {err}");
    serde_json::from_str(&out).with_context(|| format!("mooncakectl {args:?}: {out}"))
}

/// Runs mooncakectl, which must exit with code 2 and print each of the texts in `says`.
async fn refused(cluster: &Cluster, endpoints: &[usize], args: &[&str], says: &[&str]) -> Result<()> {
    let (code, out, err) = cluster.ctl(endpoints, args).await?;
    ensure!(code == 2, "mooncakectl {args:?} ends with {code}: {out}{err}");
    for part in says {
        ensure!(err.contains(part), "'{part}' is missing in: {err}");
    }
    Ok(())
}

async fn master_command(args: &[&str]) -> Result<(i32, String, String)> {
    let args: Vec<String> = args.iter().map(|a| (*a).to_owned()).collect();
    cluster::run_to_end("mooncake_master", &args).await
}

fn roles(status: &Value) -> Vec<(u64, String)> {
    let members = status["members"].as_array().cloned().unwrap_or_default();
    members
        .iter()
        .map(|m| {
            (
                m["id"].as_u64().unwrap_or(0),
                m["role"].as_str().unwrap_or_default().to_owned(),
            )
        })
        .collect()
}

fn ids(status: &Value) -> Vec<u64> {
    roles(status).into_iter().map(|(id, _)| id).collect()
}

/// Waits until the leader has noticed that a master is silent.
async fn silent(cluster: &Cluster, leader: usize, master: usize, for_ms: u64) -> Result<()> {
    eventually("the silence is noticed", async || {
        let status = ctl(cluster, &[leader], &["cluster", "status"]).await?;
        let members = status["members"].as_array().cloned().unwrap_or_default();
        let silent = members
            .iter()
            .find(|m| m["id"] == master as u64 + 1)
            .and_then(|m| m["silent_ms"].as_u64());
        Ok(silent.is_some_and(|ms| ms > for_ms).then_some(()))
    })
    .await
}

/// Waits until a newly started master, which has not joined the cluster yet, responds to `/livez`.
async fn listens(cluster: &Cluster, master: usize) -> Result<()> {
    let url = format!("{}/livez", cluster.endpoints[master]);
    eventually("the new master listens", async || {
        Ok(cluster.http.get(&url).send().await.ok().map(drop))
    })
    .await
}

/// Creates a job only to have it in the log, and does not wait for it.
async fn put_job(bed: &mut Bed, id: &str) -> Result<()> {
    let body = bed.request(id, 0, &[0])?;
    let (status, answer) = bed.cluster.post_job(&body).await?;
    ensure!(status == 201, "{status}: {answer:#}");
    Ok(())
}

fn one_client() -> ClusterOptions {
    ClusterOptions {
        clients: 1,
        ..ClusterOptions::calm()
    }
}

/// Returns only the fields of a job's placements that the log records. A restarted node no longer reports how it got
/// its copy.
fn recorded_placements(job: &Value) -> Value {
    let mut placements = job["placements"].clone();
    for placement in placements.as_array_mut().into_iter().flatten() {
        placement.as_object_mut().expect("an object").remove("transports");
    }
    placements
}

#[tokio::test]
async fn members_can_be_added_removed_and_replaced() -> Result<()> {
    let mut bed = Bed::start_with("members", &[("a.bin", 1 << 20)], None, one_client()).await?;
    put_job(&mut bed, "before").await?;
    let leader = bed.cluster.leader().await?;
    let followers: Vec<usize> = (0..3).filter(|i| *i != leader).collect();
    let (lost, other) = (followers[0], followers[1]);
    // Any master accepts any command.
    let all = [other, leader];

    // Add a new master, first as a learner and then as a voter. Each step is idempotent.
    let four = bed.cluster.add_master()?;
    bed.cluster.masters[four].start()?;
    listens(&bed.cluster, four).await?;
    let rpc = bed.cluster.rpc_addresses[four].clone();
    refused(
        &bed.cluster,
        &all,
        &["cluster", "promote", "4"],
        &["404", "master 4 is not a member"],
    )
    .await?;
    let added = ctl(&bed.cluster, &all, &["cluster", "add", &rpc]).await?;
    assert_eq!(
        (&added["changed"], &added["id"]),
        (&true.into(), &4.into()),
        "{added:#}"
    );
    assert!(
        roles(&added["cluster"]).contains(&(4, "learner".into())),
        "{added:#}"
    );
    let again = ctl(&bed.cluster, &all, &["cluster", "add", &rpc]).await?;
    assert_eq!(again["changed"], false, "{again:#}");
    let promoted = ctl(&bed.cluster, &all, &["cluster", "add", &rpc, "--promote"]).await?;
    assert!(
        roles(&promoted["cluster"]).contains(&(4, "follower".into())),
        "{promoted:#}"
    );
    let again = ctl(&bed.cluster, &all, &["cluster", "promote", "4"]).await?;
    assert_eq!(again["changed"], false, "{again:#}");
    // The new master has the job that was created before it joined.
    let job = ctl(&bed.cluster, &[four], &["jobs", "get", "before"]).await?;
    assert_eq!(job["job_id"], "before");

    // Remove a dead master. When it restarts, it learns of its removal, logs that and exits. It refuses to start again.
    bed.cluster.masters[lost].kill();
    let lost_id = (lost + 1).to_string();
    let removed = ctl(&bed.cluster, &all, &["cluster", "remove", &lost_id]).await?;
    assert_eq!(removed["changed"], true, "{removed:#}");
    let again = ctl(&bed.cluster, &all, &["cluster", "remove", &lost_id]).await?;
    assert_eq!(again["changed"], false, "{again:#}");
    let term = removed["cluster"]["term"].as_u64();
    for _ in 0..2 {
        bed.cluster.masters[lost].start()?;
        let ended = bed.cluster.masters[lost].wait_exit(PATIENCE).await?;
        assert_eq!(
            ended.code(),
            Some(NEEDS_A_PERSON),
            "{}",
            bed.cluster.masters[lost].log_tail()
        );
        let log = bed.cluster.masters[lost].log();
        assert!(log.contains("was removed from the cluster"), "{log}");
    }
    let status = ctl(&bed.cluster, &all, &["cluster", "status"]).await?;
    assert_eq!(status["term"].as_u64(), term, "it disturbed nobody: {status:#}");

    // With one of three voters dead, neither of the others may be removed.
    bed.cluster.masters[other].kill();
    let says = ["(409)", "writes would stop", "has not responded for"];
    silent(&bed.cluster, leader, other, 4000).await?;
    refused(&bed.cluster, &[leader], &["cluster", "remove", "4"], &says).await?;

    // A wiped master is refused under its old id. One command replaces it with a new master at the same address.
    std::fs::remove_dir_all(&bed.cluster.data_dirs[other])?;
    bed.cluster.masters[other].start_with(&["--bootstrap=false".into()])?;
    let ended = bed.cluster.masters[other].wait_exit(PATIENCE).await?;
    let log = bed.cluster.masters[other].log();
    assert_eq!(ended.code(), Some(NEEDS_A_PERSON), "{log}");
    assert!(log.contains("A wiped master must come back as a new id"), "{log}");
    let rpc = bed.cluster.rpc_addresses[other].clone();
    let other_id = (other + 1).to_string();
    let replace = ["cluster", "replace", &other_id, &rpc];
    let renewed = bed.cluster.dir().join("renewed").display().to_string();
    let http = bed.cluster.endpoints[other].trim_start_matches("http://");
    let own = format!("9={rpc}/{http}");
    let new = [
        "--bootstrap=false",
        "--node-id",
        "9",
        "--data-dir",
        &renewed,
        "--initial-cluster",
        &own,
    ];
    bed.cluster.masters[other].start_with(&new.map(String::from))?;
    listens(&bed.cluster, other).await?;
    let mistyped = ["cluster", "replace", "7", &rpc];
    refused(
        &bed.cluster,
        &[leader],
        &mistyped,
        &["master 7 is no member", "nothing was changed"],
    )
    .await?;
    let replaced = ctl(&bed.cluster, &[leader], &replace).await?;
    let mut left = vec![leader as u64 + 1, 4, 9];
    left.sort_unstable();
    assert_eq!(ids(&replaced["cluster"]), left, "{replaced:#}");
    assert!(
        roles(&replaced["cluster"])
            .iter()
            .all(|(_, role)| role != "learner"),
        "{replaced:#}"
    );

    // Replace the leader itself with a master on another machine. Leadership is transferred first.
    let five = bed.cluster.add_master()?;
    bed.cluster.masters[five].start()?;
    listens(&bed.cluster, five).await?;
    let rpc = bed.cluster.rpc_addresses[five].clone();
    let leader_id = (leader + 1).to_string();
    let replaced = ctl(
        &bed.cluster,
        &[four, leader],
        &["cluster", "replace", &leader_id, &rpc],
    )
    .await?;
    assert_eq!(ids(&replaced["cluster"]), [4, 5, 9], "{replaced:#}");
    let again = ctl(
        &bed.cluster,
        &[four, five],
        &["cluster", "replace", &leader_id, &rpc],
    )
    .await?;
    assert_eq!(again["changed"], false, "{again:#}");
    let ended = bed.cluster.masters[leader].wait_exit(PATIENCE).await?;
    assert_eq!(ended.code(), Some(NEEDS_A_PERSON));

    // None of the original masters is left. No state is lost, and the node has found the new masters.
    let body = bed.request("after", 0, &[0])?;
    let (status, answer) = bed.cluster.post_job_to(four, &body).await?;
    assert_eq!(status, 201, "{answer:#}");
    let done = bed.cluster.wait_ended("after", JOB).await?;
    assert_eq!(done["status"], "completed", "{done:#}");
    let before = ctl(&bed.cluster, &[four, five], &["jobs", "get", "before"]).await?;
    assert_eq!(before["status"], "completed", "{before:#}");
    Ok(())
}

#[tokio::test]
async fn leadership_transfer_makes_the_requested_master_the_leader() -> Result<()> {
    let options = ClusterOptions {
        clients: 0,
        ..ClusterOptions::calm()
    };
    let mut cluster = Cluster::start(options).await?;
    let leader = cluster.leader().await?;
    let next = (leader + 1) % 3;
    // Request a transfer through the leader itself, and then through a master that is neither leader nor successor.
    for (through, to) in [(leader, next), ((leader + 2) % 3, leader)] {
        let to_id = (to + 1).to_string();
        let moved = ctl(&cluster, &[through], &["cluster", "transfer", &to_id]).await?;
        assert_eq!(moved["id"], to as u64 + 1, "{moved:#}");
        assert_eq!(cluster.leader().await?, to);
        let again = ctl(&cluster, &[through], &["cluster", "transfer", &to_id]).await?;
        assert_eq!(
            (&again["changed"], &again["id"]),
            (&false.into(), &moved["id"]),
            "{again:#}"
        );
    }
    // Without a named successor, another master takes over in a single election.
    let term = ctl(&cluster, &[leader], &["cluster", "status"]).await?["term"].as_u64();
    ctl(&cluster, &[next], &["cluster", "transfer"]).await?;
    assert_ne!(cluster.leader().await?, leader);
    let status = ctl(&cluster, &[next], &["cluster", "status"]).await?;
    assert_eq!(status["term"].as_u64(), term.map(|t| t + 1), "{status:#}");
    refused(
        &cluster,
        &[next],
        &["cluster", "transfer", "9"],
        &["not another voter"],
    )
    .await?;

    // A transfer to a dead master is refused, because writes would have to wait for an election.
    let leader = cluster.leader().await?;
    let gone = (leader + 1) % 3;
    cluster.masters[gone].kill();
    silent(&cluster, leader, gone, 1000).await?;
    let before = ctl(&cluster, &[leader], &["cluster", "status"]).await?["term"].clone();
    let gone_id = (gone + 1).to_string();
    let says = ["(409)", "was not transferred", "has not responded for"];
    refused(&cluster, &[leader], &["cluster", "transfer", &gone_id], &says).await?;
    let status = ctl(&cluster, &[leader], &["cluster", "status"]).await?;
    assert_eq!(status["term"], before, "nobody was asked to stand: {status:#}");
    Ok(())
}

/// A master that supports one more cluster version than this release.
const NEW: &str = "examples/next_cluster_version";

#[tokio::test]
async fn one_master_holds_the_cluster_version_until_it_restarts_without_the_flag() -> Result<()> {
    const HELD: u32 = mooncake_state::SUPPORTED_CLUSTER_VERSION;
    const NEWEST: u32 = HELD + 1;
    let flag = format!("--max-cluster-version={HELD}");
    let mut cluster = Cluster::prepare(&ClusterOptions {
        clients: 0,
        master_programs: vec![NEW; 3],
        ..ClusterOptions::default()
    })?;
    cluster.masters[2].args_mut().push(flag.clone());
    cluster.start_all().await?;
    let holds = serde_json::json!([{"id": 3, "max_cluster_version": HELD}]);
    let until = async |cluster: &Cluster, version: u32, holds: &serde_json::Value| {
        eventually("the version and its holds", async || {
            let status = ctl(cluster, &[0], &["cluster", "status"]).await?;
            Ok((status["cluster_version"] == version && status["version_holds"] == *holds).then_some(()))
        })
        .await
    };
    // The cluster version rises in one step and never falls, so stopping at `HELD` proves that the hold works.
    for leader in ["1", "3"] {
        ctl(&cluster, &[0], &["cluster", "transfer", leader]).await?;
        until(&cluster, HELD, &holds).await?;
    }
    // Ignore the exit code: `doctor` fails here because there are no nodes.
    let (_, report, _) = cluster.ctl(&[0], &["doctor", "--json"]).await?;
    assert!(report.contains("version_held"), "{report}");

    cluster.masters[2].terminate(PATIENCE).await?;
    cluster.masters[2].args_mut().pop();
    cluster.masters[2].start()?;
    cluster.wait_ready().await?;
    until(&cluster, NEWEST, &serde_json::Value::Null).await?;

    // A hold that comes too late neither lowers the version nor keeps its master out.
    let four = cluster.add_master()?;
    cluster.masters[four].set_program(binary_path(NEW)?);
    cluster.masters[four].args_mut().push(flag);
    cluster.masters[four].start()?;
    listens(&cluster, four).await?;
    ctl(
        &cluster,
        &[0],
        &["cluster", "add", &cluster.rpc_addresses[four], "--promote"],
    )
    .await?;
    until(
        &cluster,
        NEWEST,
        &serde_json::json!([{"id": 4, "max_cluster_version": HELD}]),
    )
    .await?;
    for command in [&["cluster", "status"][..], &["doctor"]] {
        let (_, out, _) = cluster.ctl(&[0], command).await?;
        assert!(out.contains(&format!("is already at {NEWEST}")), "{out}");
    }
    Ok(())
}

#[tokio::test]
async fn the_cluster_version_rises_when_all_support_it_and_keeps_old_programs_out() -> Result<()> {
    const NOW: u32 = mooncake_state::SUPPORTED_CLUSTER_VERSION;
    let (old, new) = (binary_path(MASTER)?, binary_path(NEW)?);
    ensure!(
        new.exists(),
        "{} is missing: build it with `cargo build --workspace --examples`",
        new.display()
    );
    let options = ClusterOptions {
        clients: 0,
        master_programs: vec![NEW, NEW, MASTER],
        ..ClusterOptions::default()
    };
    let mut cluster = Cluster::start(options).await?;
    let version = async |cluster: &Cluster| {
        let status = ctl(cluster, &[0, 1], &["cluster", "status"]).await?;
        anyhow::Ok(status["cluster_version"].as_u64())
    };
    // Make a master with the new build lead, because it would raise the version if it could.
    let leader = cluster.leader().await?;
    if leader == 2 {
        ctl(&cluster, &[0], &["cluster", "transfer", "1"]).await?;
    }
    let leader = cluster.leader().await?;
    eventually("the leader looked", async || {
        let asked = cluster.masters[leader]
            .log()
            .contains("this master was elected leader");
        Ok(asked.then_some(()))
    })
    .await?;
    eventually("the version that all support", async || {
        Ok((version(&cluster).await? == Some(NOW.into())).then_some(()))
    })
    .await?;
    // Let the leader's periodic check of the cluster version run several times.
    tokio::time::sleep(Duration::from_secs(4)).await;
    assert_eq!(
        version(&cluster).await?,
        Some(NOW.into()),
        "one master does not support the next one"
    );

    // Upgrade the last master.
    cluster.masters[2].terminate(PATIENCE).await?;
    cluster.masters[2].set_program(new);
    cluster.masters[2].start()?;
    cluster.wait_ready().await?;
    eventually("the version rises", async || {
        Ok((version(&cluster).await? == Some((NOW + 1).into())).then_some(()))
    })
    .await?;

    // The master cannot be downgraded again, whether it reads the cluster version from a snapshot or from the log.
    cluster.masters[2].terminate(PATIENCE).await?;
    cluster.masters[2].set_program(old.clone());
    cluster.masters[2].start()?;
    let ended = cluster.masters[2].wait_exit(PATIENCE).await?;
    assert_eq!(
        ended.code(),
        Some(NEEDS_A_PERSON),
        "{}",
        cluster.masters[2].log_tail()
    );
    let log = cluster.masters[2].log();
    assert!(
        log.contains(&format!("this cluster is at version {}", NOW + 1)) && !log.contains("panicked"),
        "{log}"
    );
    // A new master that runs the old program cannot join either.
    let four = cluster.add_master()?;
    cluster.masters[four].set_program(old);
    cluster.masters[four].start()?;
    listens(&cluster, four).await?;
    let rpc = cluster.rpc_addresses[four].clone();
    refused(
        &cluster,
        &[0, 1],
        &["cluster", "add", &rpc],
        &["upgrade it first"],
    )
    .await
}

#[tokio::test]
async fn last_backup_metric_is_set_only_after_the_backup_file_is_written() -> Result<()> {
    let cluster = Cluster::start(ClusterOptions {
        masters: 1,
        clients: 0,
        ..ClusterOptions::calm()
    })
    .await?;
    let counted = async || {
        cluster
            .master_metric(0, "master_last_backup_timestamp_seconds")
            .await
    };
    let url = format!("{}/api/v1/cluster/snapshot", cluster.endpoints[0]);
    cluster
        .http
        .get(&url)
        .send()
        .await?
        .error_for_status()?
        .bytes()
        .await?;
    let disk = mooncake_testbed::Disk::create(cluster.dir(), "backups", 16 << 20)?;
    let (filler, file) = (disk.fill(0)?, disk.path().join("backup.mcb"));
    let save = ["cluster", "snapshot", "save", &*file.to_string_lossy()];
    refused(&cluster, &[0], &save, &["No space left"]).await?;
    assert_eq!(counted().await?, 0);

    std::fs::remove_file(filler)?;
    ctl(&cluster, &[0], &save).await?;
    assert!(counted().await? > 0);
    Ok(())
}
