//! Rollouts that go wrong: crashes, hung loads, starting engines, and the good version.

use super::{order::Engines, *};

impl Fleet {
    /// Waits until the node resolves both the pin and the model's name to the version that node 0 has in `directory`.
    /// That is the version that a starting engine gets.
    async fn gives(&self, node: usize, directory: &str) -> Result<()> {
        let (root, version) = (
            self.cluster.roots[node].display(),
            Path::new(directory).strip_prefix(&self.cluster.roots[0])?,
        );
        for name in ["chat", "local/chat"] {
            eventually(&format!("{name} is {directory}"), async || {
                let given = self.ok(&format!("wait {name} --root={root}")).await?;
                Ok(Path::new(given.trim()).ends_with(version).then_some(()))
            })
            .await?;
        }
        Ok(())
    }
}

/// Unblocks one load after another until `count` have begun, and returns those engines. The last one stays blocked.
pub(super) async fn begin_loads(mocks: &[Shared], count: usize) -> Result<Vec<usize>> {
    let mut order = Vec::<usize>::new();
    while order.len() < count {
        order.iter().for_each(|at| mocks[*at].lock().blocks_loads = false);
        let is_next = |at: &usize| !order.contains(at) && !mocks[*at].lock().loads.is_empty();
        order.push(eventually("the next loads", async || Ok((0..mocks.len()).find(is_next))).await?);
    }
    Ok(order)
}

#[tokio::test]
#[ignore = "slow"]
async fn engine_restart_after_reload_stops_the_rollout_despite_failover_or_a_higher_reload_limit()
-> Result<()> {
    let mut engines = Engines::start(3, 4, "1").await?;
    engines.fleet.prints("pin list", "4/4 serving").await?;
    engines.block_loads(true);
    let next = engines.fleet.next_version(BYTES, "").await?;
    let first = engines.mocks[begin_loads(&engines.mocks, 2).await?[0]].clone();
    let leader = engines.fleet.cluster.leader().await?;
    engines.fleet.cluster.masters[leader].kill();
    first.lock().restart(&next);
    engines.fleet.prints("pin list", "degraded").await?;
    engines.block_loads(false);
    engines
        .fleet
        .prints(
            "doctor",
            "degraded (4 of 4 engines serving): its rollout has stopped",
        )
        .await?;
    engines
        .fleet
        .prints("pin get chat", "a failed engine has stopped")
        .await?;
    assert_eq!(engines.count(|it| it.weights == next), 2);
    assert_eq!(engines.fleet.json("pin get chat").await?["status"], "ready");
    let (fleet, file) = (&engines.fleet, engines.fleet.cluster.dir().join("pins.yaml"));
    fs::write(&file, "pins: [{name: chat, source: 'pin://chat', all: true}]")?;
    fleet.ok(&format!("apply -f {}", file.display())).await?;
    assert_eq!(fleet.json("pin get chat").await?["max_reloading"], "1");
    fleet
        .fails("pin update chat --max-reloading=100%", 0, "stays stopped")
        .await?;
    tokio::time::sleep(Duration::from_secs(3)).await;
    assert_eq!(engines.count(|it| it.weights == next), 2);
    fleet
        .ok("pin update chat --resume-reloads --until-loaded")
        .await
        .map(drop)
}

#[tokio::test]
async fn a_new_pin_reloads_a_quarter_of_its_engines_at_a_time() -> Result<()> {
    let fleet = Fleet::start(&[ACCEPTS]).await?;
    fleet.next_version(BYTES, "").await?;
    fleet.ok("pin create created pin://chat --all").await?;
    let file = fleet.cluster.dir().join("pins.yaml");
    fs::write(&file, "pins: [{name: applied, source: 'pin://chat', all: true}]")?;
    fleet.ok(&format!("apply -f {}", file.display())).await?;
    for pin in ["chat", "created", "applied"] {
        assert_eq!(
            fleet.json(&format!("pin get {pin}")).await?["max_reloading"],
            "25%"
        );
    }
    Ok(())
}

#[tokio::test]
async fn scale_down_frees_a_reload_slot_but_removing_a_crashed_engine_stops_the_rollout() -> Result<()> {
    for has_crashed in [false, true] {
        let mut engines = Engines::start_with(1, 2, "1", &["--min-healthy=1h"]).await?;
        engines.block_loads(!has_crashed);
        engines.fleet.next_version(BYTES, "").await?;
        let victim = begin_loads(&engines.mocks, 1).await?[0];
        let (mock, follow) = (&engines.mocks[victim], &mut engines.followers[victim]);
        if has_crashed {
            engines.fleet.prints("pin get chat", "keeping its turn").await?;
            mock.lock().crash.cancel();
            follow.terminate(JOB).await?;
            engines.fleet.prints("pin list", "reloads stopped").await?;
            engines
                .fleet
                .prints("pin get chat", "has vanished in its turn")
                .await?;
            assert_eq!(engines.count(|it| !it.loads.is_empty()), 1);
        } else {
            // The engine is terminated too, so its load fails a moment later.
            let fail_load = async {
                tokio::time::sleep(Duration::from_secs(2)).await;
                let mut mock = mock.lock();
                (mock.always_breaks, mock.blocks_loads) = (true, false);
            };
            tokio::join!(follow.terminate(JOB), fail_load).0?;
            begin_loads(&engines.mocks, 2).await?;
            assert!(!engines.fleet.ok("pin list").await?.contains("degraded"));
        }
    }
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
async fn a_rollback_after_unfinished_rollouts_returns_to_a_recent_version() -> Result<()> {
    let engines = Engines::start(1, 3, "1").await?;
    let Engines { fleet, mocks, .. } = &engines;
    fleet.prints("pin get chat", "\ngood ").await?;
    engines.block_loads(true);
    // Each version reaches one engine before the next arrives.
    let (mut versions, mut loading) = (Vec::new(), None::<usize>);
    for _ in 0..7 {
        versions.push(fleet.next_version(BYTES, "--keep=1").await?);
        engines.until_queued(2).await?;
        loading.inspect(|at| mocks[*at].lock().blocks_loads = false);
        let has_begun = |mock: &Shared| mock.lock().loads.last().map(|load| &load.2) == versions.last();
        loading = Some(eventually("a load begins", async || Ok(mocks.iter().position(has_begun))).await?);
        engines.block_loads(true);
    }
    let pin = fleet.json("pin get chat").await?;
    let good = pin["good_version"]["revision"].as_str().unwrap();
    assert!(versions[2..].iter().any(|path| path.contains(good)), "{pin}");
    assert!(pin["previous"].as_array().unwrap().len() <= 2, "{pin}");
    engines.block_loads(false);
    fleet
        .ok(&format!("pin rollback chat --to-revision={good} --until-loaded"))
        .await?;
    assert_eq!(engines.most_concurrent(), 1);
    Ok(())
}

#[tokio::test]
async fn engine_crash_just_before_it_gets_a_reload_slot_does_not_stop_the_rollout() -> Result<()> {
    let mut engines = Engines::start(1, 2, "1").await?;
    let old = engines.mocks[0].lock().weights.clone();
    engines.block_loads(true);
    let next = engines.fleet.next_version(BYTES, "").await?;
    let queued = 1 - begin_loads(&engines.mocks, 1).await?[0];
    engines.until_queued(1).await?;
    // The engine gets the slot before its `follow` has noticed the crash.
    engines.followers[queued].freeze()?;
    engines.mocks[queued].lock().crash.cancel();
    engines.block_loads(false);
    engines.fleet.prints("pin list", "2/2 serving").await?;
    tokio::time::sleep(Duration::from_millis(500)).await;
    engines.followers[queued].thaw()?;

    let (late, url) = engine::start(&old).await?;
    engines
        .followers
        .push(engines.fleet.follow_server("vllm", &url, &[])?);
    eventually("the rollout goes on", async || {
        Ok((late.lock().weights == next).then_some(()))
    })
    .await?;
    assert!(!engines.fleet.ok("pin list").await?.contains("degraded"));
    Ok(())
}

#[tokio::test]
async fn rollout_continues_when_scale_down_stops_engines_before_their_follow_processes() -> Result<()> {
    let mut engines = Engines::start(1, 4, "1").await?;
    engines.block_loads(true);
    engines.fleet.next_version(BYTES, "").await?;
    for at in &begin_loads(&engines.mocks, 3).await?[..2] {
        engines.mocks[*at].lock().crash.cancel();
        engines.fleet.prints("pin get chat", "unreachable").await?;
        engines.followers[*at].terminate(JOB).await?;
    }
    engines.block_loads(false);
    engines.fleet.ok("pin update chat --until-loaded").await.map(drop)
}

#[tokio::test]
async fn starting_engines_get_the_good_version_until_the_rollout_resumes() -> Result<()> {
    let mut engines = Engines::start(1, 2, "1").await?;
    let good = engines.fleet.next_version(BYTES, "--until-loaded").await?;
    engines.fleet.ok("pin update chat --keep=1").await?;
    let bad = engines.hold_bad_version().await?;
    let Engines { fleet, mocks, .. } = &mut engines;
    fleet
        .fails("pin promote chat --until-loaded", 1, "out of memory")
        .await?;
    fleet.join(1, ACCEPTS).await?;
    for node in [0, 1] {
        fleet.gives(node, &good).await?;
    }
    fleet.prints("pin list", "2/2 serving, 1 failed").await?;
    let revision = fleet.json("pin get chat").await?["good_version"]["revision"].take();
    let advice = format!("pin rollback chat --to-revision {}", revision.as_str().unwrap());
    fleet.prints("pin get chat", &advice).await?;
    fleet.ok(&format!("{advice} --dry-run")).await?;
    mocks.iter().for_each(|mock| mock.lock().breaks_on = None);
    fleet
        .ok("pin update chat --resume-reloads --until-loaded")
        .await?;
    fleet.gives(1, &bad).await
}

#[tokio::test]
async fn a_new_node_fetches_the_good_version_before_the_rejected_one() -> Result<()> {
    let mut fleet = Fleet::start(&[ACCEPTS]).await?;
    let good = fleet.next_version(16 << 20, "--max-reloading=1").await?;
    let command = format!("--exec=[ $MOONCAKE_MODEL_PATH = {good} ]");
    let _follow = fleet.follow("follow", &[&command])?;
    fleet.prints("pin get chat", "\ngood ").await?;
    let bad = fleet.next_version(15 << 20, "").await?;
    fleet.prints("pin get chat", "which starting engines get").await?;
    fleet.join(1, "--download-limit=2MiB/s").await?;
    let [good, bad] = [good, bad].map(|path| path.replace(fleet.cluster.roots[0].to_str().unwrap(), ""));
    let root = fleet.cluster.roots[1].display();
    let given = fleet.ok(&format!("wait chat --root={root}")).await?;
    assert_eq!(given.trim(), format!("{root}{good}"));
    assert!(!Path::new(&format!("{root}{bad}")).exists());
    Ok(())
}

#[tokio::test]
async fn wait_for_a_pin_without_a_link_does_not_return_a_model_of_the_same_name() -> Result<()> {
    let mut fleet = Fleet::start(&[ACCEPTS]).await?;
    let current = fleet.next_version(BYTES, "").await?;
    let held = fleet.next_version(BYTES, "--hold").await?;
    fleet.stop(0).await?;
    fs::remove_dir_all(current)?;
    fleet.join(0, ACCEPTS).await?;
    let wait = format!("wait --root={} --max-wait=1s", fleet.cluster.roots[0].display());
    fleet.fails(&format!("{wait} chat"), 1, "timed out").await?;
    fleet.ok("pin promote chat").await?;
    fleet.gives(0, &held).await
}

#[tokio::test]
async fn engine_that_failed_to_revert_a_reload_loads_the_last_good_version_without_a_reload_slot()
-> Result<()> {
    let fleet = Fleet::start(&[ACCEPTS]).await?;
    fleet.next_version(BYTES, "--max-reloading=1").await?;
    let calls = fleet.cluster.dir().join("calls");
    let command = format!(
        "--exec=echo >>{0}; n=0; while read -r _; do n=$((n + 1)); done <{0}; [ $n != 2 -a $n != 3 ]",
        calls.display()
    );
    let _follow = fleet.follow("follow", &[&command])?;
    fleet.prints("pin get chat", "\ngood ").await?;
    fleet.next_version(BYTES, "").await?;
    fleet
        .prints("pin get chat", "degraded, 1/1 serving, 1 failed")
        .await?;
    assert_eq!(fs::read(calls)?.len(), 4);
    Ok(())
}

#[tokio::test]
async fn the_good_version_outlasts_keep_and_the_engines_until_it_is_released() -> Result<()> {
    let Engines {
        fleet,
        followers,
        mocks,
    } = &mut Engines::start(1, 1, "100%").await?;
    let good = mocks[0].lock().weights.clone();
    fleet.prints("pin get chat", "\ngood ").await?;
    followers[0].terminate(JOB).await?;
    for command in ["pin rollback chat", "pin update chat --keep=1"] {
        for _ in 0..2 {
            fleet.next_version(BYTES, "--keep=1").await?;
        }
        let pin = fleet.json("pin get chat").await?;
        assert!(good.contains(pin["good_version"]["revision"].as_str().unwrap()));
        assert_eq!(pin["previous"][0]["model_ref"], pin["good_version"]);
        fleet.ok(command).await?;
        assert_eq!(fleet.json("pin get chat").await?["previous"], json!([]));
    }
    assert!(fleet.json("pin get chat").await?["good_version"].is_null());
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
async fn rollback_waits_for_a_running_load_but_skips_hung_and_broken_engines() -> Result<()> {
    let engines = Engines::start_with(1, 3, "1", &["--load-timeout=15s"]).await?;
    let Engines { fleet, mocks, .. } = &engines;
    let good = mocks[0].lock().weights.clone();
    engines.block_loads(true);
    fleet.next_version(BYTES, "").await?;
    let order = begin_loads(mocks, 3).await?;
    mocks[order[0]].lock().cannot_reload = true;
    fleet.ok("pin rollback chat").await?;
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert_eq!(engines.count(|it| it.loads.len() == 1), 3);
    until(&mocks[order[1]], "it is back", |it| it.weights == good).await?;
    fleet.prints("pin list", "1 failed").await?;
    assert!(fleet.json("pin get chat").await?["reloads_stopped"].is_null());
    Ok(())
}

#[tokio::test]
async fn first_load_needs_no_reload_slot_or_master_but_a_restarted_follow_process_waits_for_one() -> Result<()>
{
    let mut engines = Engines::start(1, 1, "1").await?;
    let _broken = engines.fleet.follow("broken", &["--exec=false"])?;
    let mut restarted = engines.fleet.follow("restarted", &["--exec=true"])?;
    engines.fleet.prints("pin list", "2/3 serving, 1 failed").await?;
    restarted.terminate(JOB).await?;
    engines.block_loads(true);
    let next = engines.fleet.next_version(BYTES, "").await?;
    until(&engines.mocks[0], "it loads", |it| !it.loads.is_empty()).await?;
    restarted.start()?;
    engines.until_queued(1).await?;

    engines.fleet.cluster.masters[0].kill();
    let new = engines.fleet.follow("new", &["--exec=:"])?;
    eventually("it has loaded", async || {
        Ok(new.log().contains(&next).then_some(()))
    })
    .await?;
    assert!(!restarted.log().contains(&next));
    Ok(())
}

#[tokio::test]
async fn until_loaded_succeeds_if_an_engine_leaves_after_loading_the_version() -> Result<()> {
    let mut engines = Engines::start(1, 2, "100%").await?;
    engines.mocks[0].lock().blocks_loads = true;
    let mut push = engines.fleet.background(
        "push",
        &Vec::from_iter(engines.push("--until-loaded")?.split(' ')),
    )?;
    until(&engines.mocks[1], "it has loaded", |it| it.weights != it.path).await?;
    engines.followers[1].terminate(JOB).await?;
    engines.block_loads(false);
    anyhow::ensure!(push.wait_exit(JOB).await?.success(), "{}", push.log());
    Ok(())
}

#[tokio::test]
async fn engine_reloads_if_its_node_staged_the_new_version_before_follow_started() -> Result<()> {
    let mut fleet = Fleet::start(&[ACCEPTS, ACCEPTS, ACCEPTS]).await?;
    let (_mock, url) = engine::start(&fleet.next_version(BYTES, "").await?).await?;
    fleet.stop(0).await?;
    let next = fleet.next_version(BYTES, "").await?;
    fleet.join(0, ACCEPTS).await?;
    fleet.until("pins/chat", "/current/staged_nodes", 3).await?;
    let _follow = fleet.follow_server("vllm", &url, &["--spans=n0:1"])?;
    fleet.shows("loaded", &next).await.map(drop)
}

#[tokio::test]
async fn applying_a_pin_file_that_names_the_pin_as_its_own_source_keeps_its_held_update() -> Result<()> {
    let fleet = Fleet::start(&[ACCEPTS]).await?;
    fleet.next_version(BYTES, "").await?;
    let held = fleet.next_version(BYTES, "--hold").await?;
    let file = fleet.cluster.dir().join("pins.yaml");
    fs::write(
        &file,
        "pins: [{name: chat, source: 'pin://chat', all: true, keep: 3}]",
    )?;
    for outcome in ["updated", "unchanged"] {
        assert!(
            fleet
                .ok(&format!("apply -f {}", file.display()))
                .await?
                .contains(outcome)
        );
    }
    assert_eq!(fleet.json("pin get chat").await?["held"], true);
    fleet.ok("pin promote chat").await?;
    fleet.gives(0, &held).await
}
