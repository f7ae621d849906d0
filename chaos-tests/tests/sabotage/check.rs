//! Clients that confirm an existing copy without looking at it.

use crate::{Bench, FAILPOINTS, LONG, names};
use anyhow::{Context, Result};
use mooncake_testbed::{
    Cluster, ClusterOptions, HttpSource,
    checks::{self, Evidence},
    history::Disturbance::{self, *},
    workload::{Churn, Library},
};
use std::sync::Arc;

async fn run(failpoints: &str, checksums: bool, steps: &[Disturbance]) -> Result<Vec<checks::Violation>> {
    let models = tempfile::tempdir()?;
    let source = Arc::new(HttpSource::start(models.path()).await?);
    let mut cluster = Cluster::prepare(&ClusterOptions {
        masters: 1,
        clients: 2,
        allow_sources: vec![source.url.clone()],
        ..Default::default()
    })?;
    for client in &mut cluster.clients {
        client.set_env(FAILPOINTS, failpoints);
    }
    cluster.start_all().await?;
    cluster.masters[0]
        .wait_log("raised the cluster's version", LONG)
        .await?;
    let bench = Bench::new(&cluster, Library::default(), None)?;
    let mut churn = Churn::new(
        &bench.scene,
        bench.history.clone(),
        source,
        models.path(),
        checksums,
        1,
    )
    .await?;
    for &step in steps {
        let context = || format!("{step:?}\n{}", cluster.log_tails());
        tokio::time::timeout(LONG, churn.step(step))
            .await
            .with_context(context)??;
        let last = Evidence::of(bench.history.records()?).copies.pop();
        let inspected = last.map(|seen| (seen.after, seen.found.len()));
        assert_eq!(inspected, Some((Some(step), 2)), "{}", context());
    }
    bench.judge().await
}

#[tokio::test]
async fn clients_without_injected_bugs_recover_from_every_injected_fault() -> Result<()> {
    for checksums in [true, false] {
        assert_eq!(run("", checksums, &Disturbance::ALL).await?, []);
    }
    Ok(())
}

#[tokio::test]
async fn checker_detects_a_client_that_confirms_a_damaged_copy_without_checking_it() -> Result<()> {
    for step in [
        FolderRemoved,
        FileRemoved,
        FileTruncated,
        FileEdited,
        SilentCorruption,
    ] {
        let caught = run("check::skip=return", true, &[step]).await?;
        assert_eq!(names(&caught), ["one_version"], "{step:?}");
    }
    Ok(())
}
