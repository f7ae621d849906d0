//! Commands that act on several nodes, and jobs whose nodes the masters choose.

use crate::fleet::Fleet;
use anyhow::Result;
use serde_json::{Value, json};

const RACKS: [&str; 4] = [
    "--label=rack=a",
    "--label=rack=a",
    "--label=rack=a",
    "--label=rack=b",
];

fn ids(list: &Value) -> String {
    list.as_array()
        .into_iter()
        .flatten()
        .filter_map(|it| it["node_id"].as_str())
        .collect()
}

#[tokio::test]
async fn draining_a_rack_moves_no_copy_to_a_node_of_the_same_rack() -> Result<()> {
    let mut fleet = Fleet::launch(1, "", &RACKS).await?;
    let versions = [
        fleet.stage("one@r1", &[0]).await?,
        fleet.stage("two@r1", &[1, 2]).await?,
    ];
    assert_eq!(
        ids(&fleet.json("nodes drain --selector=rack=a --watch").await?),
        "n0:1n1:1n2:1"
    );
    assert!(versions.iter().all(|version| fleet.has(3, version)));
    assert!(!fleet.has(1, &versions[0]) && !fleet.has(2, &versions[0]) && !fleet.has(0, &versions[1]));
    assert_eq!(
        ids(&fleet.json("nodes --status=draining").await?["nodes"]),
        "n0:1n1:1n2:1"
    );
    fleet.ok("nodes undrain n2").await?;
    fleet.stop(0).await?;
    fleet.stop(1).await?;
    fleet
        .fails("nodes remove -l rack=a", 2, "not removed: n2:1")
        .await?;
    assert_eq!(ids(&fleet.json("nodes").await?["nodes"]), "n2:1n3:1");
    Ok(())
}

#[tokio::test]
async fn every_command_takes_several_nodes_and_a_typo_changes_none() -> Result<()> {
    let mut fleet = Fleet::start(&RACKS).await?;
    fleet
        .fails("nodes cordon n0 n9", 2, "no node has the host 'n9'")
        .await?;
    fleet
        .fails("nodes drain n0:1 n9:1", 2, "n9:1 is not registered")
        .await?;
    fleet.fails("nodes drain -l rack=c", 2, "no node matches").await?;
    fleet.fails("nodes undrain", 2, "--selector").await?;
    assert_eq!(
        fleet.json("nodes list --status=up").await?["nodes"][0]["summary"],
        "up"
    );
    assert_eq!(ids(&fleet.json("nodes cordon n0 n1:1").await?), "n0:1n1:1");
    assert_eq!(fleet.json("nodes uncordon n0").await?["node_id"], "n0:1");
    fleet.ok("nodes label n1,n3 pool=x tier=1").await?;
    fleet.ok("nodes label -l rack=b tier-").await?;
    assert_eq!(ids(&fleet.json("nodes get -l pool=x").await?), "n1:1n3:1");
    assert_eq!(
        ids(&fleet
            .cluster
            .get("/api/v1/nodes?selector=tier=1&status=cordoned")
            .await?["nodes"]),
        "n1:1"
    );
    assert_eq!(fleet.cluster.get("/api/v1/nodes/n2").await?["node_id"], "n2:1");

    let directory = fleet.version("m@r1")?.directory.display().to_string();
    for to in [
        &["--to", "n0\r\nn2:1\r\n"][..],
        &["--to=n0 n2"],
        &["--to", "n0:1", "n2:1"],
        &["--to", "n0, n2"],
    ] {
        let args = [&["distribute"], to, &[&directory, "--dry-run", "--json"]].concat();
        let (_, out, error) = fleet.cluster.ctl(&[0], &args).await?;
        let preview: Value = serde_json::from_str(&out).unwrap_or_default();
        assert_eq!(preview["target_nodes"], json!(["n0:1", "n2:1"]), "{error}");
    }
    Ok(())
}

#[tokio::test]
async fn repeated_distribute_returns_the_existing_job_even_if_the_available_nodes_changed() -> Result<()> {
    let mut fleet = Fleet::start(&RACKS).await?;
    let version = fleet.version("m@r1")?;
    let command = format!("distribute {version} -l rack=a --count=2 --job-id=nightly --watch");
    let targets = fleet.json(&command).await?["target_nodes"].clone();
    assert!(
        targets
            .as_array()
            .is_some_and(|all| all.len() == 2 && !all.contains(&json!("n3:1")))
    );
    for node in 0..3 {
        fleet.stop(node).await?;
    }
    assert_eq!(fleet.json(&command).await?["target_nodes"], targets);
    fleet
        .fails(
            &command.replace("count=2", "count=1"),
            2,
            "exists with another body",
        )
        .await?;

    // Create a job with the request that `mooncakectl` 0.7.0 sends for `distribute --all`.
    let manifest: Value = serde_json::from_str(&fleet.ok(&format!("manifest create {version}")).await?)?;
    let model = json!({"model_id": "m", "revision": "r1", "format": "bin", "provider": "test"});
    let request = json!({
        "job_id": "earlier", "model": model, "manifest": manifest, "seed_node_id": "n3:1", "target_nodes": ["n3:1"],
        "chosen_by": {"selector": {}, "any_seed": true},
    });
    fleet.cluster.complete(&request, crate::JOB).await?;
    fleet.join(0, "").await?;
    let rerun = fleet
        .json(&format!("distribute {version} --all --job-id=earlier"))
        .await?;
    assert_eq!(rerun["target_nodes"], json!(["n3:1"]));
    Ok(())
}

#[tokio::test]
async fn the_masters_choose_the_nodes_of_a_manifest_job_among_those_in_service() -> Result<()> {
    let fleet = Fleet::start(&RACKS).await?;
    let version = fleet.stage("m@r1", &[2]).await?;
    fleet.ok("nodes drain n0 --watch").await?;
    let command = format!("distribute {version} --dry-run");
    for (options, targets) in [
        ("--all", json!(["n1:1", "n2:1", "n3:1"])),
        ("--selector=rack=a", json!(["n1:1", "n2:1"])),
        ("--count=1", json!(["n2:1"])),
    ] {
        let preview = fleet.json(&format!("{command} {options}")).await?;
        assert_eq!(preview["target_nodes"], targets, "{options}");
    }
    let new = format!("distribute {} --dry-run", fleet.version("m@r2")?);
    let preview = fleet.json(&format!("{new} --count=1 --seed=n3")).await?;
    assert_eq!(preview["target_nodes"], json!(["n3:1"]));
    let (_, out, error) = fleet.ctl(&format!("{new} --all")).await?;
    assert!((out + &error).contains("1 of 4 nodes are not up or are draining"));
    for (options, message) in [
        ("--count=4", "3 "),
        ("--to=n1:1,typo:1", "typo:1 is not registered"),
        ("--all --seed=typo:1", "typo:1 is not registered"),
        ("--to=n0", "n0:1 is draining"),
    ] {
        fleet.fails(&format!("{new} {options}"), 2, message).await?;
    }
    Ok(())
}
