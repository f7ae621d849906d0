//! Tests the cost that a finished job reports.

use crate::fleet::{Fleet, VERSION_BYTES};
use anyhow::Result;
use serde_json::{Value, json};

fn bytes(job: &Value) -> Value {
    json!(["source_bytes", "peer_bytes", "cross_zone_bytes"].map(|name| &job["cost"][name]))
}

#[tokio::test]
async fn job_cost_is_kept_after_its_leader_and_nodes_are_gone() -> Result<()> {
    let mut fleet = Fleet::launch(3, "", &["--label=zone=a", "--label=zone=b"]).await?;
    let version = fleet.version("m@r1")?;
    let shown = fleet
        .ok(&format!("distribute {version} --all --job-id=first --watch"))
        .await?;
    assert!(
        shown.contains("source 512.0 KiB, peers 512.0 KiB, across zones 512.0 KiB, slowest n"),
        "{shown}"
    );
    assert_eq!(
        bytes(&fleet.json("distribute m@r1 --all --watch").await?),
        json!([0, 0, 0])
    );
    let leader = fleet.cluster.leader().await?;
    fleet.cluster.masters[leader].kill();
    fleet.cluster.clients.iter_mut().for_each(|client| client.kill());
    assert_eq!(
        bytes(&fleet.json("jobs get first").await?),
        json!(vec![VERSION_BYTES; 3])
    );
    Ok(())
}

#[tokio::test]
async fn jobs_are_found_by_pin_and_time_and_unknown_costs_are_not_shown_as_zero() -> Result<()> {
    let figures = "source 1.0 MiB, peers 1.0 MiB, across zones unknown";
    let fleet = Fleet::launch(1, "", &["", ""]).await?;
    fleet.stage("other@r1", &[0]).await?;
    let began = mooncake_proto::time::rfc3339(std::time::UNIX_EPOCH.elapsed()?.as_millis().try_into()?);
    fleet.pin("create --all", "chat@v1", &[0, 1]).await?;
    fleet.pin("update", "chat@v2", &[0, 1]).await?;
    for filter in ["--pin=chat".into(), format!("--since={began}")] {
        fleet.prints(&format!("jobs {filter}"), figures).await?;
        assert!(!fleet.ok(&format!("jobs {filter}")).await?.contains("other"));
    }
    assert!(fleet.ok("jobs --since=1h").await?.contains("other"));
    fleet.fails("jobs --since=yesterday", 2, "use a duration").await?;
    Ok(())
}
