//! Tests how `--max-reloading` limits the number of unavailable engines: how health checks end an engine's turn (its
//! permission to reload), and what operators are shown.

use super::{order::Engines, rollouts::begin_loads, *};
use mooncake_proto::api::EngineStatus;

impl Engines {
    fn reloaded(&self) -> usize {
        self.count(|it| !it.loads.is_empty())
    }

    /// Switches to a version with which every engine fails its health check. Returns its directory.
    async fn wedge(&self) -> Result<String> {
        let bad = self.fleet.next_version(BYTES, "--hold").await?;
        self.mocks
            .iter()
            .for_each(|mock| mock.lock().unhealthy_with = Some(bad.clone()));
        self.fleet.ok("pin promote chat").await?;
        Ok(bad)
    }

    /// Waits until `count` engines have asked for a turn to load the version in `directory`, and the leader has decided
    /// on their requests.
    ///
    /// The leader records nothing when it leaves an engine waiting. But it decides for all pins in one round, so a turn
    /// that it grants for another pin shows that it has considered every earlier report.
    async fn until_leader_has_decided(&self, count: u64, directory: &str) -> Result<()> {
        let (fleet, api) = (&self.fleet, self.fleet.cluster.api()?);
        eventually("the leader knows that the engines wait for a turn", async || {
            let groups = api.pin("chat").await?.engines;
            let waiting = groups.iter().filter(|group| {
                group.detail.contains("waiting for its turn")
                    && group
                        .wanted
                        .as_ref()
                        .is_some_and(|it| directory.contains(&it.revision))
            });
            Ok(waiting.map(|group| group.count).sum::<u64>() == count)
        })
        .await?;

        let push = async |flags: &str| {
            let dir = fleet.checkpoint("other", &Weights::synthetic(BYTES))?;
            fleet
                .ok(&format!("push {dir} --pin=other --all --watch {flags}"))
                .await
        };
        push("--max-reloading=1").await?;
        let node = format!("--node-url={}", fleet.cluster.client_endpoints[0]);
        let _follow = fleet.background(
            "other",
            &["follow", "other", &node, "--exec=true", "--min-healthy=0s"],
        )?;
        // An engine needs a turn only if it already has a version.
        eventually("the other pin's engine has its first version", async || {
            let groups = api.pin("other").await?.engines;
            Ok(groups.iter().any(|group| group.status == EngineStatus::Loaded))
        })
        .await?;
        push("--until-loaded").await.map(drop)
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn dead_engine_occupies_its_reload_slot_across_versions_and_failover_until_reloads_resume() -> Result<()>
{
    let mut engines = Engines::start_with(3, 3, "1", &["--min-healthy=2s"]).await?;
    engines.fleet.next_version(BYTES, "").await?;
    engines.fleet.prints("pin get chat", "keeping its turn").await?;
    let victim = begin_loads(&engines.mocks, 1).await?[0];
    engines.mocks[victim].lock().crash.cancel();
    engines.fleet.prints("pin list", "reloads stopped").await?;
    let reached = engines.reloaded();

    let leader = engines.fleet.cluster.leader().await?;
    engines.fleet.cluster.masters[leader].kill();
    let fleet = &engines.fleet;
    let next = fleet.next_version(BYTES, "").await?;
    fleet
        .prints("pin list", "2/3 serving, budget spent, 2 on another version")
        .await?;
    let shown = fleet.ok("pin get chat").await?;
    for text in [
        "status  degraded",
        "pin rollback chat --to-revision",
        "pin update chat --resume-reloads",
    ] {
        assert!(shown.contains(text), "{shown}");
    }
    assert!(
        fleet
            .ctl("doctor --json")
            .await?
            .1
            .contains("reload_budget_spent")
    );
    fleet
        .fails("pin update chat --until-loaded", 1, "use all of --max-reloading")
        .await?;
    assert_eq!(
        (engines.reloaded(), engines.count(|it| it.weights == next)),
        (reached, 0)
    );

    fleet.ok("pin update chat --resume-reloads").await?;
    eventually("the others reload", async || {
        Ok((engines.count(|it| it.weights == next) == 2).then_some(()))
    })
    .await?;
    assert_eq!(engines.most_concurrent(), 1);
    Ok(())
}

#[tokio::test]
async fn a_turn_outlasts_a_switch_until_min_healthy_but_not_a_rollback() -> Result<()> {
    let engines = Engines::start_with(1, 2, "1", &["--min-healthy=1h"]).await?;
    let (fleet, good) = (&engines.fleet, engines.mocks[0].lock().weights.clone());
    fleet.prints("pin get chat", "\ngood ").await?;
    let first = fleet.next_version(BYTES, "").await?;
    fleet.prints("pin get chat", "keeping its turn").await?;
    let second = fleet.next_version(BYTES, "").await?;
    engines.until_leader_has_decided(1, &second).await?;
    assert_eq!(
        (engines.reloaded(), engines.count(|it| it.weights == first)),
        (1, 1)
    );
    let listed = fleet.ok("pin list").await?;
    assert!(
        listed.contains("2/2 serving") && !listed.contains("degraded"),
        "{listed}"
    );
    let revision = good.rsplit('/').nth(1).unwrap();
    fleet
        .ok(&format!("pin rollback chat --to-revision={revision}"))
        .await?;
    eventually("both have the good version", async || {
        Ok((engines.count(|it| it.weights == good) == 2).then_some(()))
    })
    .await
}

#[tokio::test]
#[ignore = "slow"]
async fn a_turn_outlasts_a_killed_follow_until_min_healthy() -> Result<()> {
    for (dies_in_the_load, switches) in [(false, false), (false, true), (true, false)] {
        let mut engines = Engines::start_with(1, 2, "1", &["--min-healthy=1h"]).await?;
        engines.block_loads(dies_in_the_load);
        let mut latest = engines.fleet.next_version(BYTES, "").await?;
        let victim = begin_loads(&engines.mocks, 1).await?[0];
        if !dies_in_the_load {
            engines.fleet.prints("pin get chat", "keeping its turn").await?;
        }
        if switches {
            latest = engines.fleet.next_version(BYTES, "").await?;
        }
        engines.followers[victim].kill();
        let logged = engines.followers[victim].log().len();
        engines.block_loads(false);
        engines.followers[victim].start()?;
        // Read the log first, because the pin may still show the report of the `follow` that was killed.
        eventually("the new `follow` has taken over the turn", async || {
            Ok(engines.followers[victim].log()[logged..].contains("keeping its turn"))
        })
        .await?;
        engines.fleet.prints("pin get chat", "keeping its turn").await?;
        engines.until_leader_has_decided(1, &latest).await?;
        assert_eq!(engines.reloaded(), 1);
        assert!(dies_in_the_load || engines.mocks[victim].lock().loads.len() == 1);
        engines.followers[victim].terminate(JOB).await?;
        begin_loads(&engines.mocks, 2).await?;
    }
    Ok(())
}

#[tokio::test]
async fn engine_occupies_its_reload_slot_until_it_passes_its_health_check() -> Result<()> {
    let engines = Engines::start(1, 3, "1").await?;
    let bad = engines.wedge().await?;
    engines
        .fleet
        .prints("pin get chat", "it fails its health check")
        .await?;
    engines.until_leader_has_decided(2, &bad).await?;
    assert_eq!(engines.reloaded(), 1);
    engines.fleet.prints("pin list", "2/3 serving").await?;
    // The engine was only busy, and now passes its health check.
    engines
        .mocks
        .iter()
        .for_each(|mock| mock.lock().unhealthy_with = None);
    engines.fleet.ok("pin update chat --until-loaded").await.map(drop)
}

#[tokio::test]
async fn push_and_rollback_reload_an_engine_that_still_fails_its_health_check() -> Result<()> {
    let engines = Engines::start(1, 3, "1").await?;
    let fleet = &engines.fleet;
    fleet.prints("pin get chat", "\ngood ").await?;
    for repair in [None, Some("pin rollback chat --until-loaded --max-wait=30s")] {
        engines.wedge().await?;
        fleet.prints("pin get chat", "it fails its health check").await?;
        match repair {
            Some(command) => fleet.ok(command).await?,
            None => fleet.ok(&engines.push("--until-loaded --max-wait=30s")?).await?,
        };
    }
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
async fn version_that_makes_an_engine_unhealthy_is_stopped_and_the_good_one_reloaded() -> Result<()> {
    let engines = Engines::start(1, 3, "1").await?;
    let (fleet, good) = (&engines.fleet, engines.mocks[0].lock().weights.clone());
    fleet.prints("pin get chat", "\ngood ").await?;
    engines.wedge().await?;
    engines
        .fleet
        .prints("pin get chat", "failed its health check")
        .await?;
    fleet.prints("pin list", "3/3 serving").await?;
    assert_eq!(
        (engines.reloaded(), engines.count(|it| it.weights == good)),
        (1, 3)
    );
    Ok(())
}

#[tokio::test]
async fn hung_load_times_out_and_rollback_without_a_revision_returns_to_the_good_version() -> Result<()> {
    let engines = Engines::start_with(1, 3, "1", &["--load-timeout=3s"]).await?;
    let (fleet, good) = (&engines.fleet, engines.mocks[0].lock().weights.clone());
    fleet.prints("pin get chat", "\ngood ").await?;
    engines.block_loads(true);
    fleet.next_version(BYTES, "").await?;
    // Let one engine finish its load, because a failed version that no engine serves would be rejected.
    begin_loads(&engines.mocks, 2).await?;
    fleet
        .prints("pin get chat", "it has not finished within --load-timeout")
        .await?;
    fleet.prints("pin list", "2/3 serving").await?;
    // The engine that holds the turn tries the next version, and no other does.
    fleet.next_version(BYTES, "").await?;
    eventually("the next version is stopped too", async || {
        Ok(fleet.ok("pin history chat").await?.matches(" stopped ").count() == 2)
    })
    .await?;
    fleet.prints("pin list", "2/3 serving").await?;
    let pin = fleet.json("pin rollback chat").await?;
    assert!(good.contains(pin["current"]["model_ref"]["revision"].as_str().unwrap()));
    let history = fleet.json("pin history chat").await?;
    let actions = Vec::from_iter(
        history["events"]
            .as_array()
            .unwrap()
            .iter()
            .map(|event| &event["action"]),
    );
    assert_eq!(
        actions[..5],
        ["rolled_back", "stopped", "deployed", "updated", "stopped"]
    );
    eventually("the one that works is back", async || {
        Ok((engines.count(|it| it.weights == good) == 3).then_some(()))
    })
    .await
}

#[tokio::test]
async fn lost_or_already_unavailable_engines_do_not_block_later_versions() -> Result<()> {
    let mut engines = Engines::start(1, 3, "1").await?;
    let next = engines.fleet.next_version(BYTES, "--until-loaded").await?;
    engines.followers[2].kill();
    let (sick, url) = engine::start(&next).await?;
    sick.lock().unhealthy_with = Some(next);
    sick.lock().always_breaks = true;
    let _follow = engines
        .fleet
        .follow_server("vllm", &url, &["--load-timeout=2s"])?;
    engines
        .fleet
        .prints("pin get chat", "unreachable, unavailable")
        .await?;
    for _ in 0..2 {
        let next = engines.fleet.next_version(BYTES, "").await?;
        for mock in &engines.mocks[..2] {
            until(mock, "it has the version", |it| it.weights == next).await?;
        }
    }
    assert!(!sick.lock().loads.is_empty() && !engines.fleet.ok("pin list").await?.contains("degraded"));
    Ok(())
}

#[tokio::test]
async fn restarted_follow_whose_exec_command_failed_to_load_one_version_loads_the_next() -> Result<()> {
    let fleet = Fleet::start(&[ACCEPTS]).await?;
    fleet.next_version(BYTES, "--max-reloading=1").await?;
    let broken = fleet.cluster.dir().join("broken");
    let mut follow = fleet.follow("follow", &[&format!("--exec=[ ! -e {} ]", broken.display())])?;
    fleet.prints("pin get chat", "\ngood ").await?;
    follow.terminate(JOB).await?;
    fs::write(&broken, "")?;
    fleet.next_version(BYTES, "").await?;
    follow.start()?;
    fleet.prints("pin list", "reloads stopped").await?;
    fs::remove_file(broken)?;
    let next = fleet.next_version(BYTES, "").await?;
    fleet.shows("loaded", &next).await.map(drop)
}

#[tokio::test]
async fn until_loaded_ignores_an_engine_that_is_starting_but_fails_for_one_that_crashed() -> Result<()> {
    let engines = Engines::start(1, 2, "100%").await?;
    let fleet = &engines.fleet;
    let (late, url) = engine::start("nothing").await?;
    late.lock().crash.cancel();
    let _follow = fleet.follow_server("vllm", &url, &[])?;
    fleet.prints("pin get chat", "unreachable, starting").await?;
    fleet
        .fails(
            &engines.push("--until-loaded")?,
            0,
            "1 engines are still starting",
        )
        .await?;
    engines.mocks[0].lock().crash.cancel();
    fleet
        .fails(&engines.push("--until-loaded")?, 1, "cannot reach the engine")
        .await
}
