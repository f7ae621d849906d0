//! The resident memory of nodes and masters.

use crate::JOB;
use anyhow::Result;
use mooncake_testbed::{Cluster, ClusterOptions, HttpSource, Model, Process, process::proc_number};
use serde_json::json;

const BUDGET_BYTES: u64 = 128 << 20;

#[tokio::test]
#[ignore = "slow"]
async fn node_stays_within_its_memory_budget_for_a_model_ten_times_as_large() -> Result<()> {
    let dir = tempfile::tempdir()?;
    std::fs::File::create(dir.path().join("sparse.bin"))?.set_len(10 * BUDGET_BYTES)?;
    let source = HttpSource::start(dir.path()).await?;
    let mut cluster = Cluster::start(ClusterOptions {
        masters: 1,
        clients: 2,
        allow_sources: vec![source.url.clone()],
        client_args: vec![
            format!("--memory-budget={BUDGET_BYTES}"),
            "--source-connections=1024".into(),
        ],
        ..ClusterOptions::calm()
    })
    .await?;
    let log = cluster.clients[0].log_tail();
    assert!(
        log.contains("1024 does not fit the memory budget; using 6"),
        "{log}"
    );

    let (seed, target) = (&cluster.nodes[0], &cluster.nodes[1]);
    let body = Model::existing(dir.path(), "large").request("large", &source.url, seed, &[seed, target])?;
    cluster.complete(&body, 3 * JOB).await?;
    for client in &cluster.clients {
        let peak = client.peak_memory_bytes()?;
        println!("peak RSS: {} MiB", peak >> 20);
        assert!(peak <= BUDGET_BYTES, "{peak} bytes");
    }
    Ok(())
}

/// Returns the process's resident memory in MiB, without file-backed pages such as the program itself.
fn anonymous_mib(process: &Process) -> Result<u64> {
    Ok(proc_number(process.pid().expect("it runs"), "status", "RssAnon:")? >> 10)
}

#[tokio::test]
#[ignore = "slow"]
async fn manifest_object_ids_stay_out_of_node_memory_and_raft_snapshots_do_not_double_them() -> Result<()> {
    const VERSIONS: u64 = 8;
    const IDS: u64 = 20_000;
    const ID_BYTES: u64 = 1000;
    const STATE_MIB: u64 = (VERSIONS * IDS * ID_BYTES) >> 20;
    let dir = tempfile::tempdir()?;
    let source = dir.path().join("w.bin");
    std::fs::write(&source, Vec::from_iter((0..IDS).map(|n| n as u8)))?;
    let mut cluster = Cluster::start(ClusterOptions {
        masters: 1,
        clients: 1,
        allow_sources: vec![dir.path().display().to_string()],
        master_args: vec!["--snapshot-every=50".into(), "--snapshot-keep=1".into()],
        ..ClusterOptions::calm()
    })
    .await?;
    // The ids are not consecutive, so they cannot be stored as a pattern.
    let id = |version, chunk: u64| format!("{version}/{:x>1$}", chunk * 7, ID_BYTES as usize - 2);
    let node = cluster.nodes[0].clone();
    let request = |job: &str, version: u64, ids: u64| {
        let model = json!({"model_id": "big", "revision": job, "format": "bin", "provider": "test"});
        let mut manifest = model.clone();
        manifest["total_size_bytes"] = json!(IDS);
        manifest["files"] = json!([{
            "path": "w.bin", "size_bytes": IDS, "download_url": source,
            "artifact": {"object_ids": Vec::from_iter((0..ids).map(|chunk| id(version, chunk)))},
            "chunk_layout": {"chunk_size_bytes": IDS / ids, "chunk_count": ids, "object_prefix": version.to_string()},
        }]);
        json!({"job_id": job, "model": model, "manifest": manifest, "seed_node_id": node, "target_nodes": [node]})
    };
    for version in 0..VERSIONS {
        cluster
            .complete(&request(&format!("v{version}"), version, IDS), JOB)
            .await?;
    }
    // Write enough entries to purge the manifests from the log, so that a restart reads them only from the snapshot.
    for small in 0..40 {
        cluster
            .complete(&request(&format!("small-{small}"), 9, 1), JOB)
            .await?;
    }
    for process in cluster.masters.iter_mut().chain(&mut cluster.clients) {
        process.terminate(JOB).await?;
        process.start()?;
    }
    cluster.wait_ready().await?;

    let backup = dir.path().join("backup.mcb").display().to_string();
    let (code, _, error) = cluster
        .ctl(&[0], &["cluster", "snapshot", "save", &backup])
        .await?;
    assert_eq!(code, 0, "{error}");

    let added = cluster.add_master()?;
    cluster.masters[added].start()?;
    let address = cluster.rpc_addresses[added].clone();
    cluster.operate(&["cluster", "add", &address]).await?;
    cluster.masters[added]
        .wait_log("installed the received snapshot", JOB)
        .await?;
    for (master, process) in cluster.masters.iter().enumerate() {
        let peak_mib = process.peak_memory_bytes()? >> 20;
        println!("peak RSS of master {master}: {peak_mib} MiB");
        assert!(
            peak_mib < STATE_MIB * 13 / 10 + 100,
            "master {master}: {peak_mib} MiB for a state of {STATE_MIB}"
        );
    }

    let node_mib = anonymous_mib(&cluster.clients[0])?;
    assert!(
        node_mib < STATE_MIB * 2 / 3,
        "{node_mib} MiB for ids of {STATE_MIB}"
    );
    let query = format!(
        "model_id=big&revision=v3&format=bin&provider=test&key={}",
        id(3, 77)
    );
    let object = cluster
        .http
        .get(format!("{}/api/v1/object?{query}", cluster.client_endpoints[0]));
    assert_eq!(object.send().await?.error_for_status()?.bytes().await?, [77][..]);
    Ok(())
}
