//! The drill must report masters that serve reads without confirming their leadership with a quorum.

#[path = "../chaos/drill/runner.rs"]
mod runner;

use crate::SWITCHES;
use anyhow::Result;
use mooncake_testbed::{Nemesis, Testbed, TestbedOptions, Who};

#[tokio::test]
async fn drill_reports_failed_reads_when_masters_skip_the_read_index() -> Result<()> {
    for switches in ["", "skip_read_index"] {
        let options = TestbedOptions {
            clients: 0,
            balancer: None,
            ..Default::default()
        };
        let mut bed = Testbed::start_with(options, |bed| {
            let masters = bed.cluster.masters.iter_mut();
            masters.for_each(|master| master.set_env(SWITCHES, switches));
            Ok(())
        })
        .await?;
        let (endpoints, nemesis) = (bed.cluster.endpoints.join(","), Nemesis::Isolate(Who::Leader));
        let drill = runner::Drill::start(&bed, &endpoints, Some(nemesis), "--duration=7s")?;
        let findings = drill.findings(&mut bed).await?.join("\n");
        assert_eq!(findings.contains("reads failed"), !switches.is_empty());
        bed.finish();
    }
    Ok(())
}
