//! Jobs that name a source: how the cluster chooses their targets and seed.

use super::*;

const JOBS: &str = "model-distribution/jobs";

/// Starts a cluster in which only node 2 has the label `pool=a`, and only nodes 0 and 1 may read the source.
async fn start() -> Result<Bed> {
    let options = ClusterOptions {
        master_args: strings(&["--node-grace-s", "3"]),
        ..ClusterOptions::calm()
    };
    let mut bed = Bed::staged(options, &[0]).await?;
    bed.stop_client(2).await?;
    let args = bed.cluster.clients[2].args_mut();
    while let Some(at) = args.iter().position(|arg| arg == "--allow-source") {
        args.drain(at..at + 2);
    }
    args.extend(strings(&["--label", "pool=a"]));
    bed.start_client(2).await?;
    Ok(bed)
}

#[tokio::test]
async fn targets_come_from_a_selector_or_a_count() -> Result<()> {
    let mut bed = start().await?;
    let source = bed.model.directory.clone();
    let preview = bed
        .post(
            JOBS,
            json!({"source": source, "count": 2, "exclude": ["*.bin"], "dry_run": true}),
        )
        .await?;
    assert_eq!(
        preview["files"],
        json!({"config.json": 100, "sub/vocab.txt": 1000})
    );
    assert_eq!(preview["target_nodes"].as_array().map(Vec::len), Some(2));

    let request = json!({"job_id": "pool", "source": source, "selector": {"pool": "a"}});
    let job = bed.end_of(&request).await?;
    assert_eq!(job["target_nodes"], json!([bed.cluster.nodes[2]]));
    bed.assert_staged(&job, 2)?;
    fs::write(source.join("added"), "later")?;
    assert_eq!(bed.post(JOBS, request).await?["model_ref"], job["model_ref"]);

    for (request, code) in [
        (
            json!({"job_id": "pool", "source": source, "count": 1}),
            "job_conflict",
        ),
        (
            json!({"source": source, "selector": {"pool": "b"}}),
            "no_matching_nodes",
        ),
        (json!({"source": source, "count": 4}), "no_matching_nodes"),
        (json!({"source": source}), "invalid_request"),
        (json!({"source": source, "selektor": {}}), "invalid_json"),
        (
            json!({"source": bed.cluster.dir(), "count": 1}),
            "source_unavailable",
        ),
    ] {
        bed.assert_refused("POST", JOBS, request, code).await?;
    }
    Ok(())
}

#[tokio::test]
async fn a_chosen_seed_that_dies_is_replaced() -> Result<()> {
    let mut bed = start().await?;
    bed.source.hold_at(bed.source.bytes_served() + 2 * MIB);
    let source = format!("{}/weights.bin", bed.source.url);
    let job = bed
        .post(
            JOBS,
            json!({"job_id": "job", "source": source, "selector": {"pool": "a"}}),
        )
        .await?;
    bed.wait_bytes("job", 2, 0).await?;
    let seed = usize::from(job["seed_node_id"] == bed.cluster.nodes[1]);
    bed.cluster.clients[seed].kill();
    bed.source.release();

    let job = bed.completed("job").await?;
    assert!(
        has_warning(&job, "seed_replaced") && job["seed_node_id"] == bed.cluster.nodes[1 - seed],
        "{job:#}"
    );
    let staged = Path::new(
        bed.cluster.placement(&job, 2)["local_path"]
            .as_str()
            .context("a path")?,
    );
    assert!(fs::read(staged.join("weights.bin"))? == fs::read(bed.model.directory.join("weights.bin"))?);
    Ok(())
}

#[tokio::test]
async fn several_seeds_share_the_download_and_survive_the_death_of_one() -> Result<()> {
    let mut bed = start().await?;
    for (job, victim) in [("extra-seed-dies", 1), ("main-seed-dies", 0)] {
        // Change the content each time, so that nothing is copied locally.
        flip(&bed.model.directory.join("weights.bin"), victim as u64)?;
        bed.model.id = job.into();
        let mut request = bed.request(job, 0, &[0, 1, 2])?;
        request["seeds"] = json!(2);
        bed.source.hold_at(0);
        bed.cluster.clients[0].freeze()?;
        bed.cluster.create(&request).await?;
        eventually("the extra seed reads the source", async || {
            Ok((bed.source.waiting() > 0).then_some(()))
        })
        .await?;
        bed.cluster.clients[0].thaw()?;
        bed.cluster.clients[victim].kill();
        bed.source.release();
        let status = bed.cluster.wait_ended(job, crate::JOB).await?;
        bed.assert_staged(&status, 1 - victim)?;
        bed.assert_staged(&status, 2)?;
        bed.start_client(victim).await?;
    }
    Ok(())
}
