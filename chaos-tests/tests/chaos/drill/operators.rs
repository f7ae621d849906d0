//! What a drill does to a cluster in production: busy nodes, a dead master, the audit log, and an operator who leaves.

use crate::LONG;
use anyhow::{Context, Result};
use mooncake_api_client::JobFilter;
use mooncake_testbed::{Cluster, ClusterOptions, HttpSource, Model, process::binary_path};
use mooncake_testing::eventually;
use rustix::process::{Pid, Signal, kill_process_group};
use serde_json::Value;
use std::{fs, path::Path, process::Stdio};

async fn start(dir: &Path, masters: usize, clients: usize, source: &str) -> Result<Cluster> {
    Cluster::start(ClusterOptions {
        masters,
        clients,
        master_args: vec![format!("--audit-log={}", dir.join("audit.log").display())],
        client_args: vec!["--max-transfers=1".into()],
        allow_sources: vec!["push://".into(), source.into()],
        ..ClusterOptions::calm()
    })
    .await
}

async fn drill(cluster: &Cluster, flags: &[&str]) -> Result<(i32, String, String)> {
    let args = [&["cluster", "drill", "--yes", "--json", "--duration=1s"], flags].concat();
    cluster.ctl(&[0, 1, 2], &args).await
}

#[tokio::test]
async fn drill_avoids_busy_nodes_and_spares_the_leader_if_its_job_cannot_start() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let model = Model::create(dir.path(), "slow", &[("w.bin", 4 << 20)])?;
    let source = HttpSource::start(dir.path()).await?;
    source.limit_rate(Some(30_000));
    let mut cluster = start(dir.path(), 3, 4, &source.url).await?;
    // The leader would choose the nodes in this order. The second one is busy without being a seed.
    let mut nodes = cluster.nodes.clone();
    nodes.sort();
    cluster
        .create(&model.request("slow", &source.url, &nodes[0], &[&nodes[0], &nodes[1]])?)
        .await?;

    let (term, busy) = (cluster.term().await?, format!("--to={},{}", nodes[0], nodes[1]));
    let (code, _, error) = drill(&cluster, &[&busy, "--max-staging=2s"]).await?;
    assert!(
        code == 2 && error.contains("has not started") && error.contains("behind job slow"),
        "{code}: {error}"
    );
    assert_eq!(cluster.term().await?, term);

    let audit_log = || fs::read_to_string(dir.path().join("audit.log"));
    let before = audit_log()?.len();
    let (code, out, error) = drill(&cluster, &[]).await?;
    assert_eq!(code, 0, "{out}{error}");
    let round = &serde_json::from_str::<Value>(&out)?["rounds"][0];
    let used = round["job"]["nodes"].as_array().context("no job")?;
    assert!(
        used.iter().all(|node| nodes[2..].iter().any(|idle| node == idle)),
        "{used:?}"
    );
    assert!(round["requests"]["acknowledged_writes"].as_u64() > Some(20));
    let entries = audit_log()?.split_off(before);
    assert!(
        (1..=12).contains(&entries.lines().count()) && !entries.contains("/quota"),
        "{entries}"
    );

    for (model_id, count) in [(None, 1), (Some("mooncake-drill/probe".into()), 2)] {
        let filter = JobFilter {
            model_id,
            ..Default::default()
        };
        let jobs = cluster.api()?.jobs(&filter, u32::MAX).await?.jobs;
        assert_eq!(jobs.len(), count, "{jobs:?}");
    }
    Ok(())
}

#[tokio::test]
async fn drill_never_targets_a_master_that_is_already_down() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut cluster = start(dir.path(), 5, 0, "/none").await?;
    let dead = usize::from(cluster.leader().await? == 0);
    cluster.masters[dead].kill();
    let (code, out, error) = drill(&cluster, &["--no-push", "--rounds=3"]).await?;
    assert_eq!(code, 0, "{out}{error}");
    let report: Value = serde_json::from_str(&out)?;
    let rounds = report["rounds"].as_array().context("no rounds")?;
    assert!(
        rounds.len() == 3
            && rounds
                .iter()
                .all(|round| round["old_leader"] != cluster.ids[dead])
    );
    Ok(())
}

#[tokio::test]
async fn heal_command_finishes_despite_closed_output_and_further_signals() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let cluster = start(dir.path(), 3, 0, "/none").await?;
    let exists = async |name: &str| eventually(name, async || Ok(dir.path().join(name).exists())).await;
    for (signal, heal_code, drill_code) in [(Signal::INT, 0, 130), (Signal::HUP, 0, 129), (Signal::INT, 7, 1)]
    {
        let heal = format!(
            "--heal=set -e; echo thawing; echo thawing >&2; touch healing; until [ -e signaled ]; do sleep 0.02; done; \
             echo done; touch healed; exit {heal_code}"
        );
        let mut drill = tokio::process::Command::new(binary_path("mooncakectl")?)
            .args([
                "cluster",
                "drill",
                "--yes",
                "--no-push",
                "--duration=1h",
                "--fault=touch faulted",
                &heal,
            ])
            .args(["--endpoint", &cluster.endpoints[0]])
            .current_dir(dir.path())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .process_group(0)
            .kill_on_drop(true)
            .spawn()?;
        drop((drill.stdout.take(), drill.stderr.take()));
        let group = drill
            .id()
            .and_then(|id| Pid::from_raw(id as i32))
            .context("no process")?;
        // A terminal signals the whole foreground group.
        for step in ["faulted", "healing"] {
            exists(step).await?;
            kill_process_group(group, signal)?;
        }
        fs::write(dir.path().join("signaled"), "")?;
        assert_eq!(
            tokio::time::timeout(LONG, drill.wait()).await??.code(),
            Some(drill_code)
        );
        for step in ["faulted", "healing", "signaled", "healed"] {
            fs::remove_file(dir.path().join(step)).context(step)?;
        }
        let audit = fs::read_to_string(dir.path().join("audit.log"))?;
        assert_eq!(audit.contains("/drill/heal-failed/"), heal_code != 0, "{audit}");
    }
    Ok(())
}

#[tokio::test]
async fn failed_heal_is_retried_immediately_and_names_its_master_if_it_keeps_failing() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let cluster = start(dir.path(), 3, 0, "/none").await?;
    let runs = dir.path().join("runs");
    for (failures, has_failed) in [(1, false), (3, true)] {
        fs::write(&runs, "")?;
        let heal = format!(
            "--heal=echo >>{0}; [ $(wc -l <{0}) -gt {failures} ]",
            runs.display()
        );
        let flags = [
            "--no-push",
            "--max-hang=900ms",
            "--max-gap=1s",
            "--max-recovery=2s",
            "--fault=true",
            &heal,
        ];
        let (_, out, error) = drill(&cluster, &flags).await?;
        assert_eq!(fs::read(&runs)?.len(), 3.min(failures + 1), "{out}{error}");
        let report: Value = serde_json::from_str(&out)?;
        let named = format!(
            "master {} may still have the fault",
            report["rounds"][0]["old_leader"]
        );
        assert_eq!(
            report["leftovers"].to_string().contains(&named),
            has_failed,
            "{out}"
        );
        assert_eq!(out.contains("the --heal command failed"), has_failed, "{out}");
    }
    let audit = fs::read_to_string(dir.path().join("audit.log"))?;
    assert_eq!(audit.matches("/drill/heal-failed/").count(), 1, "{audit}");
    Ok(())
}
