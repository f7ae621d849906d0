//! Under default settings, no engine gets a version that has failed, and no inference request uses two versions.

use super::{order::Engines, *};

#[tokio::test]
async fn pin_created_by_api_gets_the_default_reload_limit_and_updates_keep_a_set_one() -> Result<()> {
    let fleet = Fleet::start(&[ACCEPTS]).await?;
    fleet.first_version("").await?;
    let url = format!("{}/api/v1/pins", fleet.cluster.endpoints[0]);
    for (name, limit) in [("new", "25%"), ("chat", "100%")] {
        let body = json!({"name": name, "source": "pin://chat", "settings": {"selector": {}}});
        let response = fleet.cluster.http.post(&url).json(&body).send().await?;
        response.error_for_status()?;
        assert_eq!(
            fleet.json(&format!("pin get {name}")).await?["max_reloading"],
            limit
        );
    }
    Ok(())
}

#[tokio::test]
async fn engine_crash_soon_after_a_load_stops_the_rollout_and_rollback_skips_min_healthy() -> Result<()> {
    let fleet = Fleet::start(&[ACCEPTS]).await?;
    let (good, key) = (fleet.next_version(BYTES, "").await?, engine::KEY);
    let (mut mocks, mut followers) = (Vec::new(), Vec::new());
    fs::write(fleet.cluster.dir().join("key"), key)?;
    let key = format!("--api-key-file={}", fleet.cluster.dir().join("key").display());
    for number in 0..8 {
        let (mock, url) = engine::start(&good).await?;
        followers.push(fleet.follow_by_default(&format!("f{number}"), &[&format!("--vllm={url}"), &key])?);
        mocks.push(mock);
    }
    fleet.prints("pin get chat", "\ngood ").await?;

    let bad = fleet.next_version(BYTES, "").await?;
    let reached = || Vec::from_iter(mocks.iter().filter(|mock| mock.lock().weights == bad));
    eventually("two engines load", async || {
        Ok((reached().len() == 2).then_some(()))
    })
    .await?;
    tokio::time::sleep(Duration::from_secs(8)).await;
    reached()[0].lock().crash.cancel();
    fleet
        .fails("pin update chat --until-loaded", 1, "is not loaded")
        .await?;
    fleet.prints("pin list", "reloads stopped").await?;
    assert_eq!(reached().len(), 2);
    fleet.fails("pin export", 2, "has stopped").await?;

    let began = std::time::Instant::now();
    fleet.ok("pin rollback chat").await?;
    eventually("the other engine has returned and ended its turn", async || {
        let pin = fleet.json("pin get chat").await?;
        let groups = pin["engines"].as_array().into_iter().flatten();
        let loaded = groups.filter(|it| it["status"] == "loaded" && it["model_ref"] == pin["good_version"]);
        Ok((loaded.filter_map(|it| it["count"].as_u64()).sum::<u64>() == 7).then_some(()))
    })
    .await?;
    assert!(
        began.elapsed() < Duration::from_secs(30),
        "it has waited for --min-healthy"
    );
    Ok(())
}

#[tokio::test]
async fn engine_restart_after_all_engines_have_reloaded_still_marks_the_rollout_stopped() -> Result<()> {
    let engines = Engines::start(1, 3, "1").await?;
    let fleet = &engines.fleet;
    fleet.prints("pin get chat", "\ngood ").await?;
    fleet.next_version(BYTES, "--until-loaded").await?;
    // A restarted vLLM has forgotten its weight version.
    engines.mocks[0].lock().label = None;
    fleet.prints("pin list", "reloads stopped").await?;
    fleet
        .fails("pin update chat --until-loaded", 1, "is not loaded")
        .await
}

#[tokio::test]
#[ignore = "slow"]
async fn vllm_ends_its_running_requests_before_weights_or_an_adapter_change() -> Result<()> {
    let (wait, abort, keep) = ("/pause?mode=wait", "/pause?mode=abort", "/pause?mode=keep");
    for (flags, never_drains, pauses) in [
        (&[][..], false, &[wait, abort, keep][..]),
        (&["--lora=style"], false, &[wait, abort, keep]),
        (&["--drain=1s"], true, &[abort, keep]),
        (&["--drain=off"], false, &[keep]),
        (&["--drain=off", "--lora=style"], false, &[]),
    ] {
        let fleet = Fleet::start(&[ACCEPTS]).await?;
        let first = fleet.first_version("").await?;
        let (engine, url) = engine::start(&first).await?;
        engine.lock().settings = json!({"vllm_config": {"lora_config": {"max_cpu_loras": 2}}});
        let _follow = fleet.follow_server("vllm", &url, flags)?;
        fleet.shows("loaded", &first).await?;
        engine.lock().calls.clear();
        engine.lock().never_drains = never_drains;
        fleet
            .shows("loaded", &fleet.next_version(BYTES, "").await?)
            .await?;
        let engine = engine.lock();
        let before_load = engine.calls.iter().take_while(|call| call.starts_with("/pause"));
        assert_eq!(Vec::from_iter(before_load), pauses, "{flags:?}");
        assert!(!engine.is_paused, "{flags:?}");
    }
    Ok(())
}
