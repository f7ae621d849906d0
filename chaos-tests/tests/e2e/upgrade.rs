//! Data directories, node stores and backups of earlier releases (`scripts/test-upgrade.sh --write-fixture`).
//!
//! Each fixture has one master with a snapshot and later log entries, and two nodes, each with the model `staged` and
//! half of `partial`. Release 493085f adds two tokens, one of them revoked, and the pin `chat` with two versions on the
//! first node. Release 200ef75 adds a scoped token, a label, a failed job and a job from a source. Release fd15eed adds
//! a quota, and the pin `trained` with two pushed versions, the second of them held. Release 63c6374 gives that pin
//! steps and a reload limit, and a31f5c9 a good version. Release 2a01fce adds the model `contradicted`, which was
//! sealed although a file has another checksum than was declared. Release d58acf2 refuses such a model, and has
//! everything else. Release 886c058 adds a revoked key and the cost of jobs.

use crate::{
    JOB,
    bed::BLOCK_BYTES,
    fleet::Fleet,
    lifecycle::{fetched_bytes, flip},
};
use anyhow::{Result, ensure};
use mooncake_proto::DEFAULT_CLUSTER_ID;
use mooncake_testbed::{Cluster, ClusterOptions, HttpSource, Model, checks::log, testbed::command};
use mooncake_testing::eventually;
use std::{fs, path::Path};

const CENTURY_S: u64 = 100 * 365 * 86_400;
const FIXTURES: &str = "tests/fixtures";
const NODES: [&str; 2] = ["localhost:25001", "localhost:25002"];

/// Runs a `mooncakectl` command that must succeed.
pub(crate) async fn ctl(cluster: &Cluster, args: &[&str]) -> Result<()> {
    let (code, out, err) = cluster.ctl(&[0], args).await?;
    ensure!(code == 0, "{args:?} exited with code {code}: {out}{err}");
    Ok(())
}

pub(crate) async fn unpack(release: &str) -> Result<Fleet> {
    let fleet = Fleet::prepare(ClusterOptions {
        masters: 1,
        clients: 2,
        node_ids: NODES.map(str::to_owned).into(),
        // A fixture's records are as old as the fixture, and must not expire.
        master_args: ["job", "id", "staging"]
            .map(|kind| format!("--{kind}-retention-s={CENTURY_S}"))
            .into(),
        ..ClusterOptions::default()
    })
    .await?;
    let archive = format!("{FIXTURES}/{release}.tar.gz");
    command(
        "tar",
        &["-xzf", &archive, "-C", &fleet.cluster.dir().to_string_lossy()],
        "",
    )?;
    Ok(fleet)
}

async fn restore(release: &str) -> Result<Fleet> {
    let fleet = unpack(release).await?;
    fleet.restore(&fleet.cluster.dir().join("backup.mcb")).await?;
    Ok(fleet)
}

async fn resume_verify_and_delete(fleet: &mut Fleet) -> Result<()> {
    fleet.start_masters().await?;
    let cluster = &mut fleet.cluster;
    assert_eq!(cluster.job("staged").await?["status"], "completed");
    assert_eq!(cluster.job("partial").await?["status"], "seeding");
    // The unfinished job's source no longer exists.
    ctl(cluster, &["jobs", "cancel", "partial"]).await?;

    let sources = cluster.dir().join("source");
    let original = |id: &str| Model::existing(&sources.join(id), id);
    let model = original("partial");
    let source = HttpSource::start(&model.directory).await?;
    for client in &mut cluster.clients {
        client.start_with(&[format!("--allow-source={}", source.url)])?;
    }
    cluster.wait_ready().await?;
    let roots = cluster.roots.clone();
    let copies = |id: &str| [0, 1].map(|node| format!("{}/test/{id}/r1/bin", roots[node].display()));
    let assert_intact = |id| {
        copies(id)
            .iter()
            .try_for_each(|copy| original(id).assert_equal(copy))
    };

    cluster
        .complete(&model.request("resumed", &source.url, NODES[0], &NODES)?, JOB)
        .await?;
    assert_intact("partial")?;
    let half = model.total_bytes()? / 2;
    assert_eq!(
        (source.bytes_served(), fetched_bytes(cluster, 1).await?),
        (half, half)
    );

    assert_intact("staged")?;
    flip(&Path::new(&copies("staged")[1]).join("weights.bin"), half)?;
    ctl(
        cluster,
        &["models", "verify", "staged@r1", "--watch", "--job-id=verify"],
    )
    .await?;
    assert_intact("staged")?;
    assert_eq!(fetched_bytes(cluster, 1).await?, half + BLOCK_BYTES);

    ctl(cluster, &["models", "delete", "staged@r1", "--all", "--yes"]).await?;
    eventually("the copies are gone", async || {
        Ok(copies("staged")
            .iter()
            .all(|copy| !Path::new(copy).exists())
            .then_some(()))
    })
    .await?;
    assert_intact("partial")
}

async fn check_pins_and_tokens(fleet: &mut Fleet) -> Result<()> {
    fleet.cluster.secure()?;
    resume_verify_and_delete(fleet).await?;
    let tokens = fleet.json("token list").await?;
    let is_restored = fleet.cluster.get("/api/v1/cluster").await?["recovery_epoch"] != 0;
    assert_eq!(
        tokens["tokens"][0]["unconfirmed"] == true,
        is_restored,
        "{tokens}"
    );
    fleet.ok("token confirm --yes").await?;
    for (name, status) in [("reader", 200), ("revoked", 401)] {
        let cluster = &fleet.cluster;
        let token = fs::read_to_string(cluster.dir().join(format!("{name}.token")))?;
        let request = cluster
            .http
            .get(format!("{}/api/v1/pins/chat", cluster.endpoints[0]));
        assert_eq!(
            request.bearer_auth(token.trim()).send().await?.status(),
            status,
            "{name}"
        );
    }

    let stored = pinned_versions(fleet);
    let link = fleet.link(0).display().to_string();
    stored[1].1.assert_equal(&link)?;
    fleet.ok("pin rollback chat --watch").await?;
    eventually("the link leads to v1", async || {
        Ok(stored[0].1.assert_equal(&link).ok())
    })
    .await
}

fn pinned_versions(fleet: &Fleet) -> [(&'static str, Model); 2] {
    let original = |revision| Model::existing(&fleet.sources.join(format!("chat-{revision}")), "chat");
    ["v1", "v2"].map(|revision| (revision, original(revision)))
}

async fn check_teams_and_labels(fleet: &mut Fleet) -> Result<()> {
    check_pins_and_tokens(fleet).await?;
    let cluster = &mut fleet.cluster;
    assert_eq!(
        cluster.get("/api/v1/nodes").await?["nodes"][0]["labels"]["pool"],
        "a"
    );
    let history = cluster.get("/api/v1/pins/chat/history").await?.to_string();
    assert!(
        history.contains("created") && history.contains("updated"),
        "{history}"
    );

    // The source is gone, so the master can recognize this request as a retry only by its stored digest.
    let request = serde_json::from_slice(&fs::read(cluster.dir().join("listed.json"))?)?;
    let (status, job) = cluster.post_job(&request).await?;
    assert!(status == 200 && job["status"] == "completed", "{job:#}");

    assert!(
        cluster
            .job("team-refused")
            .await?
            .to_string()
            .contains("allowed now")
    );
    let token = fs::read_to_string(cluster.dir().join("team.token"))?;
    let jobs = cluster
        .http
        .get(format!("{}/api/v1/model-distribution/jobs", cluster.endpoints[0]));
    let seen = jobs.bearer_auth(token.trim()).send().await?.text().await?;
    assert!(
        seen.contains("--allow-source") && !seen.contains("allowed now") && !seen.contains("partial"),
        "{seen}"
    );
    Ok(())
}

async fn check_pushes_and_quotas(fleet: &mut Fleet) -> Result<()> {
    check_teams_and_labels(fleet).await?;
    let teams = fleet.cluster.get("/api/v1/teams").await?.to_string();
    assert!(teams.contains(r#""quota_bytes":123456"#), "{teams}");
    let link = format!("{}/pins/trained/current", fleet.cluster.roots[1].display());
    let pushed = |step| Model::existing(&fleet.sources.join(format!("trained-{step}")), "trained");
    pushed(1).assert_equal(&link)?;
    fleet.ok("pin promote trained").await?;
    eventually("the link leads to the held version", async || {
        Ok(pushed(2).assert_equal(&link).is_ok())
    })
    .await
}

async fn check_steps_and_reload_limit(fleet: &mut Fleet) -> Result<()> {
    check_pushes_and_quotas(fleet).await?;
    let pin = fleet.cluster.get("/api/v1/pins/trained").await?.to_string();
    for field in [r#""step":1"#, r#""step":2"#, r#""max_reloading":"1""#] {
        assert!(pin.contains(field), "no {field} in {pin}");
    }
    Ok(())
}

async fn check_good_version(fleet: &mut Fleet) -> Result<()> {
    check_steps_and_reload_limit(fleet).await?;
    let pin = fleet.cluster.get("/api/v1/pins/trained").await?;
    let revision = pin["good_version"]["revision"].as_str().unwrap_or_default();
    let copy = format!("trained@{revision} --root={}", fleet.cluster.roots[1].display());
    let directory = fleet.ok(&format!("wait {copy} --max-wait=30s")).await?;
    Model::existing(&fleet.sources.join("trained-1"), "trained").assert_equal(directory.trim())
}

async fn check_revoked_keys_and_costs(fleet: &mut Fleet) -> Result<()> {
    check_good_version(fleet).await?;
    let keys = fleet.json("certs list").await?;
    assert!(keys["revoked"].to_string().contains(&"7".repeat(64)), "{keys:#}");
    let job = fleet.cluster.job("staged").await?;
    assert_eq!(job["cost"]["source_bytes"], 4 * BLOCK_BYTES, "{job:#}");
    Ok(())
}

async fn check_recorded_mismatch(fleet: &mut Fleet) -> Result<()> {
    check_good_version(fleet).await?;
    // Cluster version 21 did not store a pin's whole request, so the export warns and still applies.
    let (apply, warnings) = crate::exports::export(fleet).await?;
    assert!(warnings.contains("warning: pin trained"), "{warnings}");
    assert!(
        fleet
            .ok(&apply.replace(" --watch", ""))
            .await?
            .contains("trained unchanged")
    );
    let shown = fleet.ok("models get contradicted@r1").await?;
    assert!(shown.contains("the checksum of 'w.dat'"), "{shown}");
    let mut request: serde_json::Value =
        serde_json::from_slice(&fs::read(fleet.cluster.dir().join("contradicted.json"))?)?;
    let (status, job) = fleet.cluster.post_job(&request).await?;
    assert!(status == 200 && job["status"] == "completed", "{job:#}");
    request["job_id"] = "again".into();
    let (status, problem) = fleet.cluster.post_job(&request).await?;
    assert!(
        status == 409 && problem["code"] == "artifact_conflict",
        "{problem:#}"
    );
    Ok(())
}

async fn check_protected_versions(mut fleet: Fleet) -> Result<()> {
    check_pins_and_tokens(&mut fleet).await?;
    // The pin moves on, with space for four versions. Only the old version that this release stored may be evicted.
    fleet.ok("models delete partial@r1 --all --yes").await?;
    fleet.stop(0).await?;
    fleet.join(0, "--max-store-size=2304KiB --evict").await?;
    let v3 = fleet.pin("update --keep=1", "chat@v3", &[0]).await?;
    fleet.pin("update", "chat@v4", &[0]).await?;
    fleet.stage("new@r1", &[0]).await?;
    assert!(!fleet.has(0, &v3));
    fleet.assert_full(0).await?;
    for (revision, model) in pinned_versions(&fleet) {
        let root = fleet.cluster.roots[0].display();
        model.assert_equal(&format!("{root}/test/chat/{revision}/bin"))?;
        assert_eq!(
            fleet.explain(&format!("chat@{revision}"), 0).await?.1,
            ["last_copy"]
        );
    }
    Ok(())
}

#[tokio::test]
async fn data_directories_of_228eae4_open() -> Result<()> {
    resume_verify_and_delete(&mut unpack("228eae4").await?).await
}

#[tokio::test]
async fn a_backup_of_228eae4_restores() -> Result<()> {
    resume_verify_and_delete(&mut restore("228eae4").await?).await
}

#[tokio::test]
async fn data_directories_of_493085f_open_with_pins_and_tokens() -> Result<()> {
    check_protected_versions(unpack("493085f").await?).await
}

#[tokio::test]
async fn a_backup_of_493085f_restores_with_pins_and_tokens() -> Result<()> {
    check_protected_versions(restore("493085f").await?).await
}

#[tokio::test]
async fn data_directories_of_200ef75_open_with_teams_and_labels() -> Result<()> {
    check_teams_and_labels(&mut unpack("200ef75").await?).await
}

#[tokio::test]
async fn a_backup_of_200ef75_restores_with_teams_and_labels() -> Result<()> {
    check_teams_and_labels(&mut restore("200ef75").await?).await
}

#[tokio::test]
async fn data_directories_of_fd15eed_open_with_pushes_and_quotas() -> Result<()> {
    check_pushes_and_quotas(&mut unpack("fd15eed").await?).await
}

#[tokio::test]
async fn a_backup_of_fd15eed_restores_with_pushes_and_quotas() -> Result<()> {
    check_pushes_and_quotas(&mut restore("fd15eed").await?).await
}

#[tokio::test]
async fn data_directories_of_63c6374_open_with_steps_and_reload_limit() -> Result<()> {
    check_steps_and_reload_limit(&mut unpack("63c6374").await?).await
}

#[tokio::test]
async fn a_backup_of_63c6374_restores_with_steps_and_reload_limit() -> Result<()> {
    check_steps_and_reload_limit(&mut restore("63c6374").await?).await
}

#[tokio::test]
async fn data_directories_of_a31f5c9_open_with_the_known_good_version_of_a_pin() -> Result<()> {
    check_good_version(&mut unpack("a31f5c9").await?).await
}

#[tokio::test]
async fn a_backup_of_a31f5c9_restores_with_the_known_good_version_of_a_pin() -> Result<()> {
    check_good_version(&mut restore("a31f5c9").await?).await
}

#[tokio::test]
async fn data_directories_of_2a01fce_open_with_a_recorded_mismatch() -> Result<()> {
    check_recorded_mismatch(&mut unpack("2a01fce").await?).await
}

#[tokio::test]
async fn a_backup_of_2a01fce_restores_with_a_recorded_mismatch() -> Result<()> {
    check_recorded_mismatch(&mut restore("2a01fce").await?).await
}

#[tokio::test]
async fn data_directories_of_d58acf2_open_with_all_their_state() -> Result<()> {
    check_good_version(&mut unpack("d58acf2").await?).await
}

#[tokio::test]
async fn a_backup_of_d58acf2_restores_with_all_its_state() -> Result<()> {
    check_good_version(&mut restore("d58acf2").await?).await
}

#[tokio::test]
async fn data_directories_of_886c058_open_with_revoked_keys_and_costs() -> Result<()> {
    check_revoked_keys_and_costs(&mut unpack("886c058").await?).await
}

#[tokio::test]
async fn a_backup_of_886c058_restores_with_revoked_keys_and_costs() -> Result<()> {
    check_revoked_keys_and_costs(&mut restore("886c058").await?).await
}

#[tokio::test]
async fn pins_of_a_backup_from_before_cluster_version_23_wait_for_their_nodes() -> Result<()> {
    let mut fleet = restore("d58acf2").await?;
    fleet.cluster.secure()?;
    fleet.start_masters().await?;
    let pin = fleet.cluster.get("/api/v1/pins/chat").await?;
    assert!(pin["unconfirmed"].is_object(), "{pin:#}");
    Ok(())
}

#[tokio::test]
async fn too_low_max_cluster_version_prevents_startup_only_if_the_data_is_as_old() -> Result<()> {
    let hold = ["--max-cluster-version=22".to_owned()];
    let mut fleet = unpack("d58acf2").await?;
    let before = log::read(&fleet.cluster.data_dirs[0], DEFAULT_CLUSTER_ID, 1).await?;
    let master = &mut fleet.cluster.masters[0];
    master.start_with(&hold)?;
    assert_eq!(master.wait_exit(JOB).await?.code(), Some(3));
    assert!(
        master.log().contains("is at cluster version 22"),
        "{}",
        master.log()
    );
    let after = log::read(&fleet.cluster.data_dirs[0], DEFAULT_CLUSTER_ID, 1).await?;
    assert_eq!(after.entries, before.entries);

    fleet.start_masters().await?;
    fleet.cluster.masters[0].kill();
    fleet.cluster.masters[0].start_with(&hold)?;
    fleet.cluster.wait_masters_ready().await
}
