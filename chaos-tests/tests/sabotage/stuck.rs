//! A master whose state machine or planner blocks forever, while the rest of it runs.

use anyhow::Result;
use mooncake_testbed::{
    Testbed, TestbedOptions,
    nemesis::{Patient, Sickness},
};
use mooncake_testing::Deadline;

async fn survives(part: &'static str, patient: Patient) -> Result<()> {
    let options = TestbedOptions {
        clients: 1,
        ..Default::default()
    };
    let mut bed = Testbed::start_with(options, Testbed::allow_sickness).await?;
    let models = tempfile::tempdir()?;
    bed.serve(models.path()).await?;
    let sick = Sickness::Stuck(part).inject(&mut bed, patient).await?;
    bed.complete_new_job(models.path(), "during", 0).await?;
    let (healthy, id, deadline) = (
        (sick.victim + 1) % 3,
        bed.cluster.ids[sick.victim],
        Deadline::after(crate::LONG),
    );
    loop {
        let (_, out, err) = bed
            .cluster
            .ctl(&[healthy], &["cluster", "status", "--json"])
            .await?;
        let status: serde_json::Value = serde_json::from_str(&out).unwrap_or_default();
        if status["problems"][0]["id"] == id && status["leader_id"] != id {
            break;
        }
        deadline.pause(|| format!("{part}: {out}{err}")).await?;
    }
    bed.complete_new_job(models.path(), "later", 0).await?;
    sick.heal(&mut bed).await?;
    bed.cluster.wait_ready().await?;
    bed.finish();
    Ok(())
}

#[tokio::test]
async fn master_with_a_hung_component_is_reported_and_does_not_remain_leader() -> Result<()> {
    tokio::try_join!(
        survives("apply", Patient::Leader),
        survives("planner", Patient::Leader)
    )?;
    tokio::try_join!(
        survives("apply", Patient::Follower),
        survives("scheduler", Patient::Leader)
    )?;
    Ok(())
}
