//! `--max-reloading` and `--until-loaded`, with a fleet of mock engines.

use super::*;

pub(super) struct Engines {
    pub(super) fleet: Fleet,
    pub(super) mocks: Vec<Shared>,
    pub(super) followers: Vec<Process>,
}

impl Engines {
    pub(super) async fn start(masters: usize, count: usize, limit: &str) -> Result<Self> {
        Self::start_with(masters, count, limit, &[]).await
    }

    /// Starts `count` mock engines, each with a `follow` that gets `flags`.
    pub(super) async fn start_with(
        masters: usize,
        count: usize,
        limit: &str,
        flags: &[&str],
    ) -> Result<Self> {
        let fleet = Fleet::launch(masters, "", &[ACCEPTS]).await?;
        let first = fleet
            .next_version(BYTES, &format!("--keep=4 --max-reloading={limit}"))
            .await?;
        let (mut mocks, mut followers) = (Vec::new(), Vec::new());
        for _ in 0..count {
            let (mock, url) = engine::start(&first).await?;
            mock.lock().load_time = Duration::from_millis(400);
            followers.push(fleet.follow_server("vllm", &url, flags)?);
            mocks.push(mock);
        }
        let mut engines = Self {
            fleet,
            mocks,
            followers,
        };
        engines
            .fleet
            .until("pins/chat", "/engines/0/count", count)
            .await?;
        Ok(engines)
    }

    pub(super) fn count(&self, test: impl Fn(&Engine) -> bool) -> usize {
        self.mocks.iter().filter(|mock| test(&mock.lock())).count()
    }

    pub(super) fn block_loads(&self, is_blocked: bool) {
        for mock in &self.mocks {
            mock.lock().blocks_loads = is_blocked;
        }
    }

    /// Pushes a version that no engine can load, without promoting it. Returns its directory.
    pub(super) async fn hold_bad_version(&self) -> Result<String> {
        let bad = self.fleet.next_version(BYTES, "--hold").await?;
        for mock in &self.mocks {
            mock.lock().breaks_on = Some(bad.clone());
        }
        Ok(bad)
    }

    /// Waits until an engine is loading and `count` others have asked for a slot.
    pub(super) async fn until_queued(&self, count: u64) -> Result<()> {
        eventually("the engines are queued", async || {
            let pin = self.fleet.json("pin get chat").await?;
            let groups = pin["engines"].as_array().into_iter().flatten();
            let is_loading = groups.clone().any(|group| group["status"] == "loading");
            let queued = groups
                .filter(|group| group["wanted"] == pin["current"]["model_ref"])
                .filter(|group| group["detail"].to_string().contains("its turn"));
            let queued: u64 = queued.filter_map(|group| group["count"].as_u64()).sum();
            Ok((queued == count && is_loading).then_some(()))
        })
        .await
    }

    /// The most loads that have run at one instant.
    pub(super) fn most_concurrent(&self) -> usize {
        let loads = Vec::from_iter(self.mocks.iter().flat_map(|mock| mock.lock().loads.clone()));
        let running_at = |now| {
            loads
                .iter()
                .filter(|(start, end, _)| (start..end).contains(&now))
                .count()
        };
        loads
            .iter()
            .map(|(start, ..)| running_at(start))
            .max()
            .unwrap_or(0)
    }

    pub(super) fn push(&self, flags: &str) -> Result<String> {
        Ok(format!(
            "push {} --pin=chat {flags}",
            self.fleet.checkpoint("next", &Weights::synthetic(BYTES))?
        ))
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn rollout_keeps_18_of_20_engines_serving_and_a_bad_version_reaches_at_most_two() -> Result<()> {
    let mut engines = Engines::start(3, 20, "10%").await?;
    let mut push = engines.fleet.background(
        "push",
        &Vec::from_iter(engines.push("--until-loaded")?.split(' ')),
    )?;
    eventually("some have reloaded", async || {
        Ok((engines.count(|it| !it.loads.is_empty()) >= 5).then_some(()))
    })
    .await?;
    let leader = engines.fleet.cluster.leader().await?;
    engines.fleet.cluster.masters[leader].kill();
    while engines.count(|it| it.weights == it.path || it.is_paused) > 0 {
        // Lock all mocks together, so that the count describes one instant.
        let mocks = Vec::from_iter(engines.mocks.iter().map(|mock| mock.lock()));
        assert!(mocks.iter().filter(|mock| !mock.is_paused).count() >= 18);
        drop(mocks);
        anyhow::ensure!(
            push.is_running() || engines.count(|it| it.weights == it.path) == 0,
            "{}",
            push.log()
        );
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    anyhow::ensure!(push.wait_exit(JOB).await?.success(), "{}", push.log());
    assert_eq!(engines.most_concurrent(), 2);

    let (fleet, good) = (&engines.fleet, engines.mocks[0].lock().weights.clone());
    let bad = engines.hold_bad_version().await?;
    fleet
        .fails("pin promote chat --until-loaded", 1, "out of memory")
        .await?;
    // Wait longer than the delay after which an engine would retry.
    tokio::time::sleep(Duration::from_secs(8)).await;
    assert!((1..=2).contains(&engines.count(|it| it.loads.iter().any(|load| load.2 == bad))));
    assert_eq!(engines.count(|it| it.weights == good && !it.is_paused), 20);
    assert!(fleet.ok("pin list").await?.contains("reloads stopped"));
    fleet.ok("pin rollback chat --until-loaded").await?;
    fleet.ok(&engines.push("--until-loaded")?).await?;
    assert_eq!(
        (engines.count(|it| it.weights == good), engines.most_concurrent()),
        (0, 2)
    );
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
async fn killed_follow_process_occupies_a_reload_slot_only_if_it_was_reloading() -> Result<()> {
    let mut engines = Engines::start(1, 4, "1").await?;
    engines.block_loads(true);
    engines.followers[3].kill();
    engines.fleet.ok(&engines.push("--watch")?).await?;
    let loading = eventually("one is loading", async || {
        let is_shown = engines.fleet.ok("pin get chat").await?.contains(", loading,");
        Ok(engines
            .mocks
            .iter()
            .position(|mock| is_shown && !mock.lock().loads.is_empty()))
    });
    let loading = loading.await?;
    engines.followers[loading].kill();
    engines.block_loads(false);
    engines.fleet.prints("pin list", "budget spent").await?;
    assert_eq!(engines.count(|it| !it.loads.is_empty()), 1);
    engines.followers[loading].start()?;
    engines.fleet.prints("pin list", "3/3 serving").await?;
    engines.fleet.ok("pin update chat --until-loaded").await?;
    assert_eq!(
        (
            engines.count(|it| it.weights != it.path && !it.is_paused),
            engines.most_concurrent()
        ),
        (3, 1)
    );
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
async fn until_loaded_reports_why_it_failed_and_resume_reloads_continues_a_stopped_rollout() -> Result<()> {
    let mut engines = Engines::start(1, 2, "1").await?;
    let fleet = &engines.fleet;
    let next = fleet.next_version(BYTES, "--hold").await?;
    fleet.fails("pin update chat --until-loaded", 1, "held").await?;
    engines
        .mocks
        .iter()
        .for_each(|mock| mock.lock().breaks_on = Some(next.clone()));
    fleet
        .fails("pin promote chat --until-loaded", 1, "out of memory")
        .await?;
    engines.mocks.iter().for_each(|mock| mock.lock().breaks_on = None);
    assert!(fleet.ctl("doctor --json").await?.1.contains("reloads_stopped"));
    fleet
        .ok("pin update chat --resume-reloads --until-loaded")
        .await?;
    assert_eq!(engines.count(|it| it.weights == next), 2);

    let larger = fleet.checkpoint("larger", &Weights::synthetic(2 * BYTES))?;
    fleet
        .fails(
            &format!("push {larger} --pin=chat --until-loaded"),
            1,
            "needs a restart",
        )
        .await?;
    fleet
        .fails(
            &format!("push {larger} --pin=other --all --until-loaded"),
            1,
            "no engine follows",
        )
        .await?;
    engines.followers[0].kill();
    engines
        .fleet
        .fails(
            &engines.push("--until-loaded")?,
            1,
            "1 of 2 engines have disappeared",
        )
        .await
}

#[tokio::test]
#[ignore = "slow"]
async fn a_resumed_engine_reloads_immediately_however_often_it_has_failed() -> Result<()> {
    let Engines { fleet, mocks, .. } = &Engines::start(1, 1, "1").await?;
    let next = fleet.next_version(BYTES, "--hold").await?;
    mocks[0].lock().breaks_on = Some(next.clone());
    let resume = "pin update chat --resume-reloads --until-loaded";
    for command in ["pin promote chat --until-loaded", resume, resume, resume] {
        fleet.fails(command, 1, "reloads have stopped").await?;
    }
    assert_eq!(
        mocks[0].lock().loads.iter().filter(|load| load.2 == next).count(),
        4
    );
    mocks[0].lock().breaks_on = None;
    fleet.ok(resume).await.map(drop)
}

#[tokio::test]
async fn an_engine_that_starts_on_a_cordoned_node_gets_the_version_there() -> Result<()> {
    let fleet = Fleet::start(&[ACCEPTS, ACCEPTS, ACCEPTS]).await?;
    let v1 = fleet.next_version(BYTES, "--max-reloading=1").await?;
    fleet.ok("nodes cordon n0:1").await?;
    fleet.next_version(BYTES, "").await?;
    let _follow = fleet.follow("exec", &["--exec=true"])?;
    fleet.shows("loaded", &v1).await.map(drop)
}

#[tokio::test]
async fn until_loaded_waits_for_the_engines_of_a_restarted_node_but_not_for_a_stopped_follow() -> Result<()> {
    let mut engines = Engines::start(1, 2, "100%").await?;
    engines.mocks[0].lock().blocks_loads = true;
    let next = engines.fleet.next_version(BYTES, "").await?;
    until(&engines.mocks[1], "it has loaded", |it| {
        it.weights == next && !it.is_paused
    })
    .await?;
    engines.followers[1].terminate(JOB).await?;
    engines.fleet.cluster.clients[0].kill();
    engines.fleet.join(0, ACCEPTS).await?;
    // After the node's restart, let the engine that has loaded the new version report before the blocked one.
    engines.followers[1].start()?;
    eventually("it is shown", async || {
        Ok(engines
            .fleet
            .ok("pin get chat")
            .await?
            .contains(", loaded,")
            .then_some(()))
    })
    .await?;
    engines
        .fleet
        .fails(
            "pin update chat --until-loaded --max-wait=3s",
            1,
            "has not finished",
        )
        .await?;

    engines.mocks[0].lock().blocks_loads = false;
    engines.fleet.until("pins/chat", "/engines/0/count", 2).await?;
    engines.followers[1].terminate(JOB).await?;
    // Without the final report of its `follow`, the engine would stay listed for at least two more intervals.
    let unlisted = engines.fleet.until("pins/chat", "/engines/0/count", 1);
    tokio::time::timeout(mooncake_proto::api::ENGINE_REPORT_INTERVAL, unlisted).await??;
    engines.fleet.ok(&engines.push("--until-loaded")?).await.map(drop)
}

#[tokio::test]
#[ignore = "slow"]
async fn a_rollback_after_several_bad_versions_returns_to_the_good_one() -> Result<()> {
    let engines = Engines::start(1, 2, "1").await?;
    let fleet = &engines.fleet;
    let mut good_versions = Vec::new();
    for keep in [2, 4] {
        let good = fleet
            .next_version(BYTES, &format!("--keep={keep} --until-loaded"))
            .await?;
        for _ in 0..2 {
            engines.hold_bad_version().await?;
            fleet
                .fails("pin promote chat --until-loaded", 1, "reloads have stopped")
                .await?;
        }
        let bad = fleet.json("pin get chat").await?["current"]["model_ref"].take();
        let pin = fleet.json("pin rollback chat --until-loaded").await?;
        assert_eq!(engines.count(|it| it.weights == good), 2);
        assert_eq!(
            pin["previous"][0]["model_ref"], bad,
            "a second rollback would undo the first"
        );
        good_versions.push(pin["current"]["model_ref"].clone());
    }
    // A bad version that was rolled back does not displace a good one either.
    fleet.next_version(BYTES, "").await?;
    let previous = fleet.json("pin get chat").await?["previous"].take();
    assert_eq!(good_versions, [1, 0].map(|at| previous[at]["model_ref"].clone()));
    Ok(())
}

#[tokio::test]
async fn stopped_rollout_is_explained_and_resumable_after_an_engine_was_out_of_service() -> Result<()> {
    let engines = Engines::start(1, 2, "1").await?;
    let Engines { fleet, mocks, .. } = &engines;
    let next = engines.hold_bad_version().await?;
    mocks.iter().for_each(|mock| mock.lock().always_breaks = true);
    fleet
        .fails("pin promote chat --until-loaded", 1, "out of service")
        .await?;
    mocks.iter().for_each(|mock| mock.lock().always_breaks = false);
    eventually("both engines serve, and the stop is explained", async || {
        let shown = fleet.ok("pin get chat").await?;
        Ok((shown.contains("2/2 serving") && shown.contains("no more engines reload")).then_some(()))
    })
    .await?;
    assert_eq!(engines.count(|it| it.loads.is_empty()), 1);
    mocks.iter().for_each(|mock| mock.lock().breaks_on = None);
    fleet
        .ok("pin update chat --resume-reloads --until-loaded")
        .await?;
    assert_eq!(engines.count(|it| it.weights == next && !it.is_paused), 2);
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
async fn engine_that_cannot_reload_goes_last_and_does_not_cause_good_versions_to_be_rejected() -> Result<()> {
    let engines = Engines::start(1, 3, "1").await?;
    let Engines { fleet, mocks, .. } = &engines;
    mocks[0].lock().cannot_reload = true;
    let (push, resume) = (
        || engines.push("--until-loaded"),
        "pin update chat --resume-reloads --until-loaded",
    );
    fleet
        .fails(&push()?, 1, "pin update chat --resume-reloads")
        .await?;
    fleet.fails(resume, 1, "unsupported").await?;
    for _ in 0..3 {
        let before = fleet.json("pin get chat").await?["current"]["model_ref"].take();
        assert_eq!(
            engines.count(|it| it.weights.contains(before["revision"].as_str().unwrap())),
            2
        );
        // The first load ends only when the other two engines have asked for a slot.
        engines.block_loads(true);
        let unblock = async { engines.until_queued(2).await.map(|()| engines.block_loads(false)) };
        let command = push()?;
        tokio::try_join!(fleet.fails(&command, 1, "unsupported"), unblock)?;
        assert_eq!(
            fleet.json("pin get chat").await?["previous"][0]["model_ref"],
            before
        );
    }
    fleet.next_version(BYTES, "--hold").await?;
    fleet
        .fails("pin rollback chat --until-loaded", 0, "abandoned the update")
        .await?;
    assert_eq!(
        engines.count(|it| it.weights == it.path),
        3,
        "all have the good version"
    );
    Ok(())
}
