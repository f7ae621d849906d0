//! Weights travel compressed or as deltas, and arrive unchanged whatever happens to the base.

use crate::{
    fleet::Fleet,
    lifecycle::{fetched_bytes, flip},
};
use anyhow::Result;
use mooncake_testbed::{Model, weights::Weights};
use mooncake_testing::eventually;
use serde_json::Value;
use std::{fs, ops::Range, path::PathBuf};

const BYTES: usize = 8 << 20;
/// Forces compression. Loopback is faster than the codec, so `auto` would send most blocks that have no base
/// uncompressed.
const ON: &str = "--compression=on";
const FAILURES: &str = "mooncake_client_decode_failures_total";

impl Fleet {
    /// Writes `ID@REVISION`, and returns the arguments that distribute or pin it.
    fn weights(&self, name: &str, weights: &Weights, files: usize) -> Result<String> {
        let (dir, (id, revision)) = (self.sources.join(name), name.split_once('@').unwrap());
        weights.write(&dir, files)?;
        Ok(format!("{} --model-id={id} --revision={revision}", dir.display()))
    }

    /// Distributes from node 0, and compares every copy with the source.
    async fn send(&self, version: &str, flags: &str) -> Result<Value> {
        let job = self
            .json(&format!("distribute {version} --seed=n0:1 --watch {flags}"))
            .await?;
        assert_copies(version, &job)?;
        Ok(job)
    }

    fn file(&self, node: usize, name: &str) -> PathBuf {
        let version = name.replace('@', "/");
        self.cluster.roots[node].join(format!("local/{version}/safetensors/model.safetensors"))
    }
}

fn assert_copies(version: &str, job: &Value) -> Result<()> {
    let source = Model::existing(version.split(' ').next().unwrap().as_ref(), "");
    for placement in job["placements"].as_array().unwrap() {
        assert_eq!(placement["failures"], 0, "{job:#}");
        source.assert_equal(placement["local_path"].as_str().unwrap())?;
    }
    Ok(())
}

#[track_caller]
fn assert_wire(job: &Value, share: Range<f64>, base: Option<&str>) {
    let transfer = &job["transfer"];
    let [wire, content] = ["wire_bytes", "content_bytes"].map(|field| transfer[field].as_f64().unwrap());
    assert!(share.contains(&(wire / content)), "{transfer}");
    assert_eq!(transfer["bases"][0]["revision"].as_str(), base, "{transfer}");
}

#[tokio::test]
async fn delta_transfer_works_across_resharding_and_against_an_explicit_base_model() -> Result<()> {
    let (fleet, first) = (Fleet::start(&[ON; 4]).await?, Weights::synthetic(BYTES));
    let job = fleet.send(&fleet.weights("m@r1", &first, 1)?, "--all").await?;
    assert_wire(&job, 0.6..0.72, None);

    let second = first.step(1.0, 40);
    assert_wire(
        &fleet.send(&fleet.weights("m@r2", &second, 3)?, "--all").await?,
        0.35..0.5,
        Some("r1"),
    );
    let third = fleet.weights("m@r3", &second.clone().step(0.01, 1), 2)?;
    assert_wire(
        &fleet.send(&third, "--all --job-id=step").await?,
        0.0..0.05,
        Some("r2"),
    );
    let text = fleet.ok("jobs get step").await?;
    assert!(
        text.contains("%) from peers") && text.contains("base    local/m@r2"),
        "{text}"
    );
    let base =
        r#"mooncake_client_delta_base{model="local/m@r3 (safetensors)",base="local/m@r2 (safetensors)"}"#;
    assert_eq!(fleet.cluster.client_metric(1, base).await?, 1);

    let child = fleet.weights("child@c1", &second.step(0.01, 1), 1)?;
    assert_wire(
        &fleet.send(&child, "--all --base=m@r2").await?,
        0.0..0.05,
        Some("r2"),
    );
    fleet
        .fails(
            &format!("distribute {child} --all --base=gone"),
            0,
            "no such model",
        )
        .await?;
    let unrelated = fleet.weights("m@r4", &Weights::synthetic(BYTES), 1)?;
    // Only the header of the unrelated version resembles the base.
    assert_wire(&fleet.send(&unrelated, "--all").await?, 0.6..0.72, Some("r3"));
    Ok(())
}

#[tokio::test]
async fn pin_update_and_seed_selection_find_the_delta_base() -> Result<()> {
    let (fleet, mut weights) = (Fleet::start(&["", "", ""]).await?, Weights::synthetic(BYTES));
    let first = fleet.weights("step100@r1", &weights, 1)?;
    fleet
        .ok(&format!("pin create chat {first} --to=n1:1,n2:1 --watch"))
        .await?;
    let fetched = async || {
        anyhow::Ok(fetched_bytes(&fleet.cluster, 1).await? + fetched_bytes(&fleet.cluster, 2).await?)
    };
    let before = fetched().await?;
    weights = weights.step(0.01, 1);
    fleet
        .ok(&format!(
            "pin update chat {} --watch",
            fleet.weights("step200@r1", &weights, 1)?
        ))
        .await?;
    // The fetched bytes include the seed's full download from the source, so the deltas may add only 5%.
    assert!(fetched().await? - before < (BYTES + BYTES / 20) as u64);

    let next = fleet.weights("step200@r2", &weights.step(0.01, 1), 1)?;
    let job = fleet
        .json(&format!("distribute {next} --to=n0:1,n1:1,n2:1 --watch"))
        .await?;
    assert_ne!(job["seed_node_id"], "n0:1");
    assert_eq!(
        fleet.json("models verify step200@r2 --watch").await?["transfer"],
        Value::Null
    );
    assert_copies(&next, &job)
}

#[tokio::test]
async fn chosen_seed_has_the_delta_base_that_most_targets_have() -> Result<()> {
    let (fleet, weights) = (Fleet::start(&[""; 3]).await?, Weights::synthetic(BYTES));
    let first = fleet.weights("m@r1", &Weights::synthetic(BYTES), 1)?;
    fleet.send(&first, "--to=n0:1").await?;
    let second = fleet.weights("m@r2", &weights, 1)?;
    fleet
        .ok(&format!("distribute {second} --to=n1:1,n2:1 --seed=n1:1 --watch"))
        .await?;
    let next = fleet.weights("m@r3", &weights.step(0.01, 1), 1)?;
    let job = fleet.json(&format!("distribute {next} --all --watch")).await?;
    assert_ne!(job["seed_node_id"], "n0:1");
    assert_copies(&next, &job)
}

#[tokio::test]
async fn node_that_listed_a_file_url_downloads_it_even_if_another_has_the_delta_base() -> Result<()> {
    let (fleet, weights) = (Fleet::start(&["", ""]).await?, Weights::synthetic(BYTES));
    for (id, command) in [("a", "distribute"), ("b", "pin create chat")] {
        let first = fleet.weights(&format!("{id}@r1"), &weights, 1)?;
        fleet
            .ok(&format!("distribute {first} --to=n1:1 --seed=n1:1 --watch"))
            .await?;
        let next = fleet.weights(&format!("{id}@r2"), &weights.clone().step(0.01, 1), 1)?;
        fleet
            .ok(&format!("{command} file://{next} --all --watch"))
            .await?;
        let newest = &fleet.json("jobs list").await?["jobs"][0];
        assert_eq!(newest["model_ref"]["revision"], "r2", "{newest}");
        assert_eq!(newest["seed_node_id"], "n0:1", "{command}");
    }
    Ok(())
}

#[tokio::test]
async fn a_damaged_base_at_either_end_costs_no_attempt_and_is_repaired() -> Result<()> {
    let (fleet, mut weights) = (Fleet::start(&[ON; 2]).await?, Weights::synthetic(BYTES));
    fleet.send(&fleet.weights("m@r0", &weights, 1)?, "--all").await?;
    for node in 0..2 {
        let base = format!("m@r{node}");
        flip(&fleet.file(node, &base), BYTES as u64 / 3)?;
        weights = weights.step(0.01, 1);
        fleet
            .send(&fleet.weights(&format!("m@r{}", node + 1), &weights, 1)?, "--all")
            .await?;
        assert!(fleet.cluster.client_metric(1, FAILURES).await? > node as u64);
        let source = fs::read(fleet.sources.join(&base).join("model.safetensors"))?;
        eventually("the base is repaired", async || {
            Ok((fs::read(fleet.file(node, &base))? == source).then_some(()))
        })
        .await?;
    }
    assert!(!fleet.cluster.log_tails().contains("bad peer"));
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
async fn a_base_that_vanishes_in_mid_transfer_means_a_full_transfer() -> Result<()> {
    let (fleet, mut weights) = (
        Fleet::start(&["", "--download-limit=2MiB/s"]).await?,
        Weights::synthetic(2 * BYTES),
    );
    fleet.send(&fleet.weights("m@r0", &weights, 1)?, "--all").await?;
    for node in 0..2 {
        weights = weights.step(1.0, 100);
        let next = fleet.weights(&format!("m@r{}", node + 1), &weights, 1)?;
        fleet
            .ok(&format!("distribute {next} --all --seed=n0:1 --job-id=j{node}"))
            .await?;
        eventually("deltas arrive", async || {
            Ok(
                fleet.json(&format!("jobs get j{node}")).await?["transfer"]["bases"]
                    .get(0)
                    .map(drop),
            )
        })
        .await?;
        fleet
            .ok(&format!("models delete m@r{node} --from=n{node}:1 --yes"))
            .await?;
        assert_copies(&next, &fleet.json(&format!("jobs watch j{node}")).await?)?;
    }
    assert!(!fleet.cluster.log_tails().contains("bad peer"));
    Ok(())
}

#[tokio::test]
async fn peers_still_get_deltas_when_some_nodes_lack_compression_or_the_base_version() -> Result<()> {
    let (fleet, weights) = (
        // `auto` sends raw blocks from a busy node, and these five share the cores.
        Fleet::start(&[ON, ON, ON, "--compression=off", ON]).await?,
        Weights::synthetic(4 * BYTES),
    );
    fleet
        .send(&fleet.weights("m@r1", &weights, 1)?, "--to=n0:1,n1:1,n2:1,n3:1")
        .await?;
    let mut before = Vec::new();
    for node in 0..5 {
        before.push(fetched_bytes(&fleet.cluster, node).await?);
    }
    fleet
        .send(&fleet.weights("m@r2", &weights.step(0.01, 1), 1)?, "--all")
        .await?;
    for (node, share) in [(1, 0.0..0.15), (2, 0.0..0.15), (3, 1.0..1.2), (4, 0.6..1.2)] {
        let fetched = (fetched_bytes(&fleet.cluster, node).await? - before[node]) as f64;
        assert!(
            share.contains(&(fetched / (4 * BYTES) as f64)),
            "node {node}: {fetched}"
        );
    }
    Ok(())
}

#[tokio::test]
async fn random_data_and_malformed_headers_are_sent_uncompressed() -> Result<()> {
    let fleet = Fleet::start(&[ON; 2]).await?;
    let noise = fleet.weights("m@r1", &Weights::synthetic(BYTES).step(1.0, i16::MAX), 1)?;
    let malformed = fleet.weights("m@r2", &Weights::synthetic(BYTES), 1)?;
    flip(&fleet.sources.join("m@r2/model.safetensors"), 8)?;
    for version in [noise, malformed] {
        assert_wire(&fleet.send(&version, "--all").await?, 1.0..1.001, None);
    }
    Ok(())
}

#[tokio::test]
async fn chosen_seed_has_compression_enabled_and_the_delta_base_is_not_evicted() -> Result<()> {
    let evicts = "--evict --max-store-size=20MiB";
    let fleet = Fleet::start(&["--compression=off", evicts, evicts]).await?;
    let weights = Weights::synthetic(BYTES);
    fleet.send(&fleet.weights("m@r1", &weights, 1)?, "--all").await?;
    fleet
        .send(
            &fleet.weights("other@r1", &Weights::synthetic(BYTES), 1)?,
            "--all",
        )
        .await?;
    let next = fleet.weights("m@r2", &weights.step(0.01, 1), 1)?;
    let job = fleet
        .json(&format!("distribute {next} --to=n0:1,n1:1,n2:1 --watch"))
        .await?;
    assert_ne!(job["seed_node_id"], "n0:1");
    assert_eq!(job["transfer"]["bases"][0]["revision"], "r1", "{job:#}");
    assert!(fleet.file(1, "m@r1").exists() && fleet.file(2, "m@r1").exists());
    assert_copies(&next, &job)
}

#[tokio::test]
async fn weights_and_deltas_of_ten_times_the_memory_budget_stay_within_it() -> Result<()> {
    const BUDGET_BYTES: u64 = 128 << 20;
    let flags = format!("{ON} --memory-budget={BUDGET_BYTES}");
    let (fleet, mut weights) = (Fleet::start(&[&*flags; 3]).await?, Weights::synthetic(BYTES));
    for (name, share, base) in [("m@r1", 0.6..0.75, None), ("m@r2", 0.0..0.1, Some("r1"))] {
        weights = weights.step(0.01, 1);
        let (version, dir) = (fleet.weights(name, &weights, 1)?, fleet.sources.join(name));
        for copy in 1..10 * BUDGET_BYTES / BYTES as u64 {
            fs::hard_link(
                dir.join("model.safetensors"),
                dir.join(format!("{copy}.safetensors")),
            )?;
        }
        let job = fleet
            .json(&format!("distribute file://{version} --all --seed=n0:1 --watch"))
            .await?;
        println!("{name}: {}", job["transfer"]);
        assert_wire(&job, share, base);
    }
    for client in &fleet.cluster.clients[..3] {
        let peak = client.peak_memory_bytes()?;
        println!("peak RSS: {} MiB", peak >> 20);
        assert!(peak <= BUDGET_BYTES, "{peak} bytes");
    }
    Ok(())
}
