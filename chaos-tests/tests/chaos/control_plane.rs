//! Tests the example control plane while its own process and the masters fail.

use crate::LONG;
use anyhow::Result;
use mooncake_api_client::JobFilter;
use mooncake_proto::api::JobStatus;
use mooncake_testbed::{Model, Process, Testbed, TestbedOptions};
use mooncake_testing::eventually;
use std::{collections::BTreeSet, fs, time::Duration};
use tokio::{io::AsyncWriteExt as _, net::TcpListener};

const JOBS: usize = 200;

fn example_path() -> Result<String> {
    Ok(fs::canonicalize("../examples/control_plane.py")?
        .display()
        .to_string())
}

#[tokio::test]
#[ignore = "slow"]
async fn example_control_plane_neither_loses_nor_duplicates_a_job() -> Result<()> {
    let mut bed = Testbed::start(TestbedOptions {
        clients: 2,
        ..Default::default()
    })
    .await?;
    let directory = bed.dir().join("models");
    fs::create_dir(&directory)?;
    let source = bed.serve(&directory).await?.url.clone();
    let mut args = vec![
        example_path()?,
        bed.url().into(),
        bed.dir().join("jobs.db").display().to_string(),
    ];
    let nodes = Vec::from_iter(bed.cluster.nodes.iter().map(String::as_str));
    for id in (0..JOBS).map(|number| format!("m-{number}")) {
        let (model, file) = (
            Model::create(&directory.join(&id), &id, &[("w.bin", 100)])?,
            directory.join(format!("{id}.json")),
        );
        fs::write(
            &file,
            model
                .request("", &format!("{source}/{id}"), nodes[0], &nodes)?
                .to_string(),
        )?;
        args.push(file.display().to_string());
    }
    let mut example = Process::new(bed.dir(), "control-plane", "python3".into(), args);
    example.set_env("no_proxy", "*");
    bed.source()?.hold_at(0);
    example.start()?;
    for quarter in 1..4 {
        // The source keeps the remaining jobs from finishing before the kill.
        let bytes = (quarter * JOBS / 4 * 100) as u64;
        bed.source()?.hold_at(bytes + 2000);
        eventually("more downloads", async || {
            Ok(bed.source()?.bytes_served() >= bytes)
        })
        .await?;
        let leader = bed.cluster.leader().await?;
        bed.cluster.masters[leader].kill();
        assert!(example.is_running(), "{}", example.log_tail());
        if quarter == 2 {
            example.kill();
            example.start()?;
        }
        bed.cluster.masters[leader].start()?;
        bed.cluster.wait_masters_ready().await?;
    }
    bed.source()?.release();
    assert!(
        example.wait_exit(2 * LONG).await?.success(),
        "{}",
        example.log_tail()
    );

    let jobs = bed
        .cluster
        .api()?
        .jobs(&JobFilter::default(), u32::MAX)
        .await?
        .jobs;
    let completed = jobs.iter().filter(|job| job.status == JobStatus::Completed);
    let models = BTreeSet::from_iter(completed.map(|job| &job.model_ref));
    assert_eq!((jobs.len(), models.len()), (JOBS, JOBS));
    bed.finish();
    Ok(())
}

#[tokio::test]
async fn example_control_plane_moves_off_a_frozen_master_behind_any_balancer() -> Result<()> {
    let (listener, dir) = (TcpListener::bind("127.0.0.1:0").await?, tempfile::tempdir()?);
    let file = |name| dir.path().join(name).display().to_string();
    fs::write(file("job.json"), "{}")?;
    let url = format!("http://{}", listener.local_addr()?);
    let args = vec![example_path()?, url, file("jobs.db"), file("job.json")];
    let mut example = Process::new(dir.path(), "control-plane", "python3".into(), args);
    example.set_env("no_proxy", "*");
    example.start()?;
    // The create succeeds, and the next two connections go to the frozen master.
    let mut connections = Vec::new();
    let serve = async {
        for status in [Some("seeding"), None, None, Some("completed")] {
            let (mut stream, _) = listener.accept().await?;
            if let Some(status) = status {
                let job = serde_json::json!({"job_id": "j", "version": 1, "status": status, "placements": [], "last_error": null});
                let job = job.to_string();
                let response = format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{job}", job.len());
                stream.write_all(response.as_bytes()).await?;
            }
            connections.push(stream);
        }
        anyhow::Ok(())
    };
    tokio::time::timeout(Duration::from_secs(15), serve).await??;
    assert!(example.wait_exit(LONG).await?.success(), "{}", example.log_tail());
    Ok(())
}
