//! A short soak test: one round of what the `soak` tool runs for hours, with TLS and tokens.

use anyhow::{Result, ensure};
use mooncake_testbed::{
    history::PoolOperation,
    soak::{RoundOptions, round_with},
};
use std::time::Duration;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_short_soak_breaks_nothing() -> Result<()> {
    let out = tempfile::tempdir()?;
    let options = RoundOptions {
        seed: 4,
        length: Duration::from_secs(40),
        masters: 3,
        clients: 3,
        clocks: false,
        snapshots: false,
        short_grace: true,
        converge_within: Duration::from_secs(30),
        out: out.path().to_owned(),
        progress: |what| eprintln!("{what}"),
    };
    let judged = round_with(&options, true).await;
    // On failure, keep the output directory, because it has the recorded history.
    let report = match judged {
        Ok(report) => report,
        Err(error) => return Err(error.context(format!("see {}", out.keep().display()))),
    };
    if !report.violations.is_empty() {
        let kept = out.keep();
        let violations: Vec<_> = report.violations.iter().map(ToString::to_string).collect();
        ensure!(false, "{}\nsee {}", violations.join("\n"), kept.display());
    }
    let faults: u64 = report.nemeses.values().map(|n| n.count).sum();
    let disturbed: u64 = report.disturbances.values().sum();
    ensure!(
        faults >= 3 && report.acknowledged_writes >= 50 && report.folders >= 10 && disturbed >= 3,
        "too little happened: {report:?}"
    );
    let count = |operation| report.pool.operations.get(&operation).copied().unwrap_or(0);
    let departures = [
        PoolOperation::Drain,
        PoolOperation::ReplaceDisk,
        PoolOperation::ReplaceNode,
    ];
    ensure!(
        count(PoolOperation::Converge) >= 3 && report.pool.audits > 0 && departures.map(count) != [0; 3],
        "too little happened in the pool: {:?}",
        report.pool
    );
    Ok(())
}
