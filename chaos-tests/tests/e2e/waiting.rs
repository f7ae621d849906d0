//! Injects causes of waiting, and checks the reason that each placement reports.

use crate::{
    JOB,
    fleet::{EVICTS, Fleet, NO_ACCESS, Version},
    sources::serve,
};
use anyhow::{Context, Result};
use mooncake_testbed::{ClusterOptions, cluster::loopback};
use mooncake_testing::Deadline;
use mooncake_testing::eventually;
use serde_json::Value;

/// Creates a version that takes 24 s to transfer at 2 MiB/s.
fn large(fleet: &Fleet, name: &str) -> Result<Version> {
    Version::create(&fleet.sources, name, &[("w.bin", 48 << 20)])
}

/// Creates the job `id`. The first node is its seed.
async fn start(fleet: &Fleet, id: &str, what: &str, nodes: &[usize]) -> Result<()> {
    let ids = Vec::from_iter(nodes.iter().map(|&node| fleet.cluster.nodes[node].as_str()));
    let command = format!(
        "distribute {what} --job-id={id} --seed={} --to={}",
        ids[0],
        ids.join(",")
    );
    fleet.ok(&command).await.map(drop)
}

/// Waits until the placement has the reason, with this text.
async fn expect(fleet: &mut Fleet, id: &str, node: usize, reason: &str, text: &str) -> Result<Value> {
    let (deadline, node) = (Deadline::after(JOB), fleet.cluster.nodes[node].clone());
    loop {
        let job = fleet.cluster.job(id).await?;
        let mut waits = job["waiting"].as_array().into_iter().flatten();
        let is_it = |wait: &&Value| {
            wait["node_id"] == node && wait["reason"] == reason && wait.to_string().contains(text)
        };
        if let Some(wait) = waits.find(is_it) {
            return Ok(wait.clone());
        }
        deadline
            .pause(|| format!("expected {reason} and {text:?} on {node}: {job:#}"))
            .await?;
    }
}

async fn cancel(fleet: &Fleet, id: &str) -> Result<()> {
    fleet.ok(&format!("jobs cancel {id}")).await.map(drop)
}

#[tokio::test]
async fn seed_of_a_second_job_waits_for_the_node_that_already_downloads_the_model() -> Result<()> {
    let mut fleet = Fleet::start(&["", ""]).await?;
    fleet.source.hold_at(0);
    let source = fleet.over_http(&fleet.version("a@1")?);
    start(&fleet, "first", &source, &[0]).await?;
    expect(&mut fleet, "first", 0, "source", "").await?;
    fleet
        .ok(&format!(
            "distribute {source} --job-id=second --seed=n1:1 --to=n0:1"
        ))
        .await?;
    assert_eq!(expect(&mut fleet, "second", 1, "seed", "").await?["peer"], "n0:1");
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
async fn waiting_reasons_name_sources_seeds_and_queues() -> Result<()> {
    let mut fleet = Fleet::start(&["--max-transfers=1", ""]).await?;
    fleet.source.hold_at(0);
    let [first, second] = ["a@1", "b@1"].map(|name| fleet.version(name));
    start(&fleet, "held", &fleet.over_http(&first?), &[0, 1]).await?;
    start(&fleet, "next", &format!("{} --deadline=15s", second?), &[0]).await?;
    assert_eq!(
        expect(&mut fleet, "next", 0, "queued", "--max-transfers").await?["behind_job"],
        "held"
    );
    assert_eq!(
        expect(&mut fleet, "held", 1, "seed", "n0:1").await?["peer"],
        "n0:1"
    );

    let index = fleet
        .cluster
        .master_metric(0, "master_raft_last_log_index")
        .await?;
    let wait = expect(&mut fleet, "held", 0, "source", "sending nothing").await?;
    assert!(wait["idle_s"].as_u64() >= Some(2), "{wait}");
    let metrics = fleet
        .cluster
        .http
        .get(format!("{}/metrics", fleet.cluster.endpoints[0]));
    let metrics = metrics.send().await?.text().await?;
    let list = fleet
        .cluster
        .get("/api/v1/model-distribution/jobs?id_prefix=he")
        .await?;
    let is_unchanged = fleet
        .cluster
        .master_metric(0, "master_raft_last_log_index")
        .await?
        == index;
    // On a busy machine, the job's deadline may have passed by now, which writes a log entry.
    assert!(is_unchanged || fleet.cluster.job("next").await?["status"] == "failed");
    assert!(
        metrics.contains("mooncake_waiting_placements{reason=\"seed\"} 1"),
        "{metrics}"
    );
    assert_eq!(
        (&list["jobs"][0]["wait"]["reason"], &list["jobs"][1]),
        (&"source".into(), &Value::Null)
    );

    let ended = fleet.cluster.wait_ended("next", JOB).await?;
    assert!(
        ended["last_error"].to_string().contains("n0:1: queued"),
        "{ended:#}"
    );
    assert_eq!(ended["waiting"], Value::Null);
    cancel(&fleet, "held").await?;

    let throttled = async || {
        (
            axum::http::StatusCode::TOO_MANY_REQUESTS,
            [("retry-after", "120")],
        )
    };
    let (url, _server) = serve(axum::Router::new().fallback(throttled)).await?;
    fleet.join(2, &format!("--allow-source={url}")).await?;
    start(
        &fleet,
        "throttled",
        &format!("{} --url-prefix={url}/", fleet.version("c@1")?),
        &[2],
    )
    .await?;
    expect(&mut fleet, "throttled", 2, "source_backoff", "pause of 120 s")
        .await
        .map(drop)
}

#[tokio::test]
async fn waiting_reasons_name_rate_limits_and_a_slow_disk() -> Result<()> {
    // Node 0 is frozen below, and must not count as down before that shows as a waiting reason.
    let nodes = ["--upload-limit=2MiB", "--download-limit=2MiB", ""];
    let mut fleet = Fleet::launch(1, "--node-grace-s=30", &nodes).await?;
    let version = large(&fleet, "m@1")?;
    start(&fleet, "down", &version.to_string(), &[1]).await?;
    expect(&mut fleet, "down", 1, "download_limit", "--download-limit").await?;
    cancel(&fleet, "down").await?;

    start(&fleet, "first", &version.to_string(), &[0]).await?;
    fleet.cluster.wait_ended("first", JOB).await?;
    start(&fleet, "up", &version.to_string(), &[2]).await?;
    expect(&mut fleet, "up", 2, "upload_limit", "n0:1").await?;
    fleet.cluster.clients[0].freeze()?;
    expect(&mut fleet, "up", 2, "peers", "no peer is sending").await?;
    cancel(&fleet, "up").await?;

    // With slow syncs, the node pauses its writes once 64 MiB are written but not yet recorded in its journal.
    let slow = mooncake_testbed::testbed::SlowSyncs::build(fleet.cluster.dir())?;
    slow.preload(&mut fleet.cluster.clients[3]);
    fleet.join(3, "--memory-budget=256MiB").await?;
    let version = Version::create(&fleet.sources, "n@1", &[("w.bin", 160 << 20)])?;
    fleet.source.hold_at(1 << 20);
    start(&fleet, "disk", &fleet.over_http(&version), &[3]).await?;
    fleet
        .cluster
        .wait_job("disk", JOB, |job| job["progress"]["bytes_staged"] != 0)
        .await?;
    slow.delay(&fleet.cluster.clients[3], 30_000)?;
    fleet.source.release();
    expect(&mut fleet, "disk", 3, "disk", "disk").await.map(drop)
}

#[tokio::test]
#[ignore = "slow"]
async fn refusing_peers_are_named_in_the_waiting_reason_and_the_final_error() -> Result<()> {
    let mut fleet = Fleet::prepare(ClusterOptions {
        masters: 1,
        clients: 2,
        master_args: vec!["--no-progress-s=6".into()],
        ..ClusterOptions::calm()
    })
    .await?;
    let closed = loopback();
    fleet.cluster.secure()?;
    fleet.start_masters().await?;
    let id = fleet.cluster.nodes[0].clone();
    fleet
        .join(0, &format!("--node-id={id} --advertise-address={closed}"))
        .await?;
    // With access to the source, this node would download the model itself.
    fleet.join(1, NO_ACCESS).await?;
    let version = fleet.stage("m@1", &[0]).await?;
    start(&fleet, "closed", &format!("{version} --max-attempts=1"), &[1]).await?;
    assert_eq!(
        expect(&mut fleet, "closed", 1, "peer_connection", &closed).await?["peer"],
        id
    );
    eventually("the node tells `wait`", async || {
        let file = fleet.cluster.roots[1].join(mooncake_proto::api::TRANSFERS_FILE);
        Ok(std::fs::read_to_string(file)
            .ok()
            .filter(|text| text.contains("peer_connection")))
    })
    .await?;
    let ended = fleet.cluster.wait_ended("closed", JOB).await?;
    assert!(ended["last_error"].to_string().contains("refused"), "{ended:#}");

    // A server with a certificate from another authority has taken the address.
    let other = fleet.cluster.dir().join("other").display().to_string();
    fleet.ok(&format!("certs init {other}")).await?;
    fleet
        .ok(&format!("certs issue --node=x:1=127.0.0.1 {other}"))
        .await?;
    let args = format!(
        "--node-id=x:1 --root={other}/root --masters={} --data-address={closed} --http-address=127.0.0.1:0 \
         --tls-cert-file={other}/node-x_1.crt --tls-key-file={other}/node-x_1.key --tls-ca-file={other}/ca.crt",
        loopback()
    );
    let args = args.split_whitespace().map(String::from).collect();
    let mut stranger = fleet.cluster.clients[0].successor(fleet.cluster.dir(), "stranger", args);
    stranger.start()?;
    start(&fleet, "untrusted", &version.to_string(), &[1]).await?;
    expect(&mut fleet, "untrusted", 1, "peer_certificate", "not trusted")
        .await
        .map(drop)
}

#[tokio::test]
async fn waiting_reasons_name_space_checks_and_unavailable_nodes() -> Result<()> {
    let mut fleet = Fleet::prepare(ClusterOptions {
        masters: 1,
        clients: 2,
        ..ClusterOptions::calm()
    })
    .await?;
    fleet.start_masters().await?;
    fleet.join(0, EVICTS).await?;
    fleet.join(1, "").await?;
    let old = fleet.stage("old@1", &[0, 1]).await?;
    // The eviction needs a check of the other copy first.
    fleet.cluster.clients[1].freeze()?;
    start(&fleet, "full", &fleet.version("new@1")?.to_string(), &[0]).await?;
    expect(&mut fleet, "full", 0, "space", "evicted").await?;
    start(&fleet, "away", &old.to_string(), &[1]).await?;
    let job = fleet.cluster.job("away").await?;
    let reason = job["waiting"][0]["reason"].as_str().context("a reason")?;
    assert!(["verifying", "node_offline"].contains(&reason), "{job:#}");
    fleet.cluster.clients[1].kill();
    expect(&mut fleet, "away", 1, "node_offline", "not connected")
        .await
        .map(drop)
}

#[tokio::test]
async fn pin_and_wait_commands_show_progress_and_the_download_continues_after_max_wait() -> Result<()> {
    let fleet = crate::fleet::Fleet::start(&["--download-limit=2MiB"]).await?;
    let version = crate::fleet::Version::create(&fleet.sources, "m@r1", &[("w.bin", 24 << 20)])?;
    fleet
        .fails(
            &format!("pin create chat {version} --all --watch --max-wait=100ms"),
            1,
            "continues",
        )
        .await?;
    let wait = format!(
        "wait chat --timeout=1s --root={}",
        fleet.cluster.roots[0].display()
    );
    let shown = mooncake_testing::eventually("the pin shows its progress", async || {
        Ok(Some(fleet.ok("pin get chat").await?)
            .filter(|shown| shown.contains("of 24.0 MiB") && shown.contains(" left")))
    });
    let (waited, watched, _) =
        tokio::try_join!(fleet.ctl(&wait), fleet.ctl("pin update chat --watch"), shown)?;
    for (code, _, errors) in [&waited, &watched] {
        assert!(
            *code == 0 && errors.contains("of 24.0 MiB") && errors.contains(" left"),
            "{errors}"
        );
    }
    assert!(
        waited.2.contains("--max-wait") && version.is_in(waited.1.trim().as_ref()),
        "{waited:?}"
    );
    assert!(fleet.ok("models verify m --watch").await?.contains("intact"));
    assert!(fleet.ok("job").await?.contains("completed"));
    let page = fleet.cluster.http.get(&fleet.cluster.endpoints[0]).send().await?;
    assert!(page.status().is_redirection() || page.text().await?.contains("<html"));
    Ok(())
}

#[tokio::test]
async fn apply_and_push_stop_waiting_at_max_wait_and_wait_reports_a_pin_for_other_nodes() -> Result<()> {
    let fleet = Fleet::start(&["--allow-source=push://", "--download-limit=2MiB"]).await?;
    let version = Version::create(&fleet.sources, "m@r1", &[("w.bin", 24 << 20)])?;
    let push = format!("push {version} --pin=pushed --all --seed=n0:1 --watch --max-wait=100ms");
    fleet.fails(&push, 1, "continues").await?;
    let file = fleet.sources.join("pins.yaml");
    std::fs::write(
        &file,
        "pins:\n- {name: chat, source: 'pin://pushed', to: ['n1:1']}\n",
    )?;
    let apply = format!("apply -f {} --watch --max-wait=100ms", file.display());
    fleet.fails(&apply, 1, "continues").await?;

    fleet.ok("pin update chat --to=n0:1 --watch").await?;
    fleet.ok("pin create other pin://chat --to=n0:1 --watch").await?;
    let wait = format!(
        "wait other --max-wait=3s --root={}",
        fleet.cluster.roots[1].display()
    );
    fleet.fails(&wait, 1, "not meant for this node").await
}
