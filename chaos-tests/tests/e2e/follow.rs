//! `mooncakectl follow`, run with mock engines and with commands.

mod budget;
mod defaults;
mod engine;
mod order;
mod rollouts;
mod vllm;

use crate::{JOB, fleet::Fleet, pushes::ACCEPTS};
use anyhow::Result;
use engine::{Engine, Shared};
use mooncake_testbed::{process::Process, weights::Weights};
use mooncake_testing::eventually;
use serde_json::json;
use std::{fs, path::Path, time::Duration};

const BYTES: usize = 1 << 20;
/// With this limit, `follow` requests no turn (permission to reload), and retries a failed load by itself.
const UNLIMITED: &str = "--max-reloading=100%";

impl Fleet {
    /// Gives the pin `chat` new weights of this size, and returns their directory on node 0.
    async fn next_version(&self, bytes: usize, flags: &str) -> Result<String> {
        let dir = self.checkpoint("next", &Weights::synthetic(bytes))?;
        let pushed = self
            .json(&format!("push {dir} --pin=chat --all --watch {flags}"))
            .await?;
        let revision = pushed["model_ref"]["revision"].as_str().unwrap();
        Ok(format!(
            "{}/local/chat/{revision}/safetensors",
            self.cluster.roots[0].display()
        ))
    }

    /// Creates the pin `chat` without a limit on reloads.
    async fn first_version(&self, flags: &str) -> Result<String> {
        self.next_version(BYTES, &format!("{UNLIMITED} {flags}")).await
    }

    /// Starts `follow`. Unless the flags set `--min-healthy`, an engine's turn ends after one successful health check.
    fn follow(&self, name: &str, flags: &[&str]) -> Result<Process> {
        let has = |prefix: &str| flags.iter().any(|flag| flag.starts_with(prefix));
        let has_turns = ["--exec", "--sglang", "--vllm"].into_iter().any(has);
        let short_turns = (has_turns && !has("--min-healthy")).then_some("--min-healthy=0s");
        self.follow_by_default(name, &[flags, short_turns.as_slice()].concat())
    }

    fn follow_by_default(&self, name: &str, flags: &[&str]) -> Result<Process> {
        let node = format!("--node-url={}", self.cluster.client_endpoints[0]);
        self.background(name, &[&["follow", "chat", &node], flags].concat())
    }

    /// Starts `follow` for the engine at `url`. `kind` is `sglang` or `vllm`.
    fn follow_server(&self, kind: &str, url: &str, flags: &[&str]) -> Result<Process> {
        let key = self.cluster.dir().join("key");
        // Do not rewrite the key file, because an earlier `follow` may be reading it.
        if !key.exists() {
            fs::write(&key, engine::KEY)?;
        }
        let (server, key) = (
            format!("--{kind}={url}"),
            format!("--api-key-file={}", key.display()),
        );
        let log = format!("{kind}-{}", url.rsplit(':').next().unwrap_or_default());
        self.follow(&log, &[&[&*server, &key], flags].concat())
    }

    /// Waits until `pin get` has one engine with this status and the version in this directory.
    async fn shows(&self, status: &str, directory: &str) -> Result<String> {
        eventually(&format!("the engine is {status} with {directory}"), async || {
            let engine = &self.json("pin get chat").await?["engines"][0];
            let has_it = engine["model_ref"]["revision"]
                .as_str()
                .is_some_and(|revision| directory.contains(revision));
            Ok((engine["status"] == status && has_it).then(|| engine["detail"].to_string()))
        })
        .await
    }
}

async fn until(engine: &Shared, what: &str, check: impl Fn(&Engine) -> bool) -> Result<()> {
    eventually(what, async || Ok(check(&engine.lock()).then_some(()))).await
}

async fn follows_switches_failures_and_restarts(kind: &str) -> Result<()> {
    let fleet = Fleet::start(&[ACCEPTS]).await?;
    let v1 = fleet.first_version("--keep=4").await?;
    let (engine, url) = engine::start(&v1).await?;
    let _follow = fleet.follow_server(kind, &url, &[])?;
    fleet.shows("loaded", &v1).await?;
    assert!(
        engine
            .lock()
            .calls
            .iter()
            .all(|call| call == "/continue_generation")
    );

    let v2 = fleet.next_version(BYTES, "").await?;
    fleet.shows("loaded", &v2).await?;
    assert_eq!(engine.lock().weights, v2);
    let index = async || {
        anyhow::Ok(
            fleet.json("cluster status").await?["applied_index"]
                .as_u64()
                .unwrap(),
        )
    };
    let before = index().await?;
    engine.lock().restart(&v1);
    until(&engine, "the version is loaded again", |engine| {
        engine.weights == v2 && !engine.is_paused
    })
    .await?;
    fleet.shows("loaded", &v2).await?;
    assert!(
        index().await? <= before + 3,
        "the log has only the engine's outcomes, not each report"
    );

    engine.lock().calls.clear();
    fleet.next_version(2 * BYTES, "").await?;
    let detail = fleet.shows("needs_restart", &v2).await?;
    assert!(detail.contains("tensor layers.0.weight was BF16"), "{detail}");
    assert!(fleet.ok("pin get chat").await?.contains("needs a restart") && engine.lock().calls.is_empty());

    assert!(fleet.ctl("doctor --json").await?.1.contains("engine_behind"));

    engine.lock().breaks_on = Some(v1.clone());
    let revision = v1.rsplit('/').nth(1).unwrap();
    fleet
        .ok(&format!("pin rollback chat --to-revision={revision} --watch"))
        .await?;
    let detail = fleet.shows("failed", &v2).await?;
    assert!(
        detail.contains("out of memory") && detail.contains("back on"),
        "{detail}"
    );
    until(&engine, "it serves the previous version", |engine| {
        engine.weights == v2 && !engine.is_paused
    })
    .await?;
    engine.lock().breaks_on = None;
    fleet.shows("loaded", &v1).await?;
    let metric = format!(r#"mooncake_pin_engines{{pin="chat",revision="{revision}",status="loaded"}}"#);
    assert_eq!(fleet.cluster.master_metric(0, &metric).await?, 1);
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
async fn follow_keeps_sglang_in_step_with_its_pin_across_failed_loads_and_engine_restarts() -> Result<()> {
    follows_switches_failures_and_restarts("sglang").await
}

#[tokio::test]
async fn follow_keeps_vllm_in_step_with_its_pin_across_failed_loads_and_engine_restarts() -> Result<()> {
    follows_switches_failures_and_restarts("vllm").await
}

#[tokio::test]
async fn lora_adapter_of_another_size_is_reloaded_and_a_missing_admin_key_is_explained() -> Result<()> {
    let fleet = Fleet::start(&[ACCEPTS]).await?;
    let ((sglang, one), (vllm, other)) = (engine::start("base").await?, engine::start("base").await?);
    let _follow = [
        fleet.follow_server("sglang", &one, &["--lora=style"])?,
        fleet.follow_server("vllm", &other, &["--lora=style"])?,
    ];
    sglang.lock().is_busy = true;
    for bytes in [BYTES, 2 * BYTES] {
        let version = Some(fleet.next_version(bytes, UNLIMITED).await?);
        for engine in [&sglang, &vllm] {
            until(engine, "the adapter is loaded", |engine| {
                engine.adapter == version && !engine.is_paused
            })
            .await?;
        }
    }
    let keyless = fleet.follow(
        "keyless",
        &["--sglang", &engine::start("base").await?.1, "--lora=style"],
    )?;
    keyless.wait_log("--admin-key-file", JOB).await
}

#[tokio::test]
async fn follow_passes_model_paths_to_its_exec_command_or_prints_them_if_it_has_none() -> Result<()> {
    let fleet = Fleet::start(&[ACCEPTS]).await?;
    let script = r#"echo "$MOONCAKE_PIN <$MOONCAKE_PREVIOUS_PATH> <$MOONCAKE_MODEL_PATH> ${MOONCAKE_NEEDS_RESTART:+restart}.""#;
    let (command, plain) = (
        fleet.follow("exec", &["--exec", script])?,
        fleet.follow("plain", &[])?,
    );
    plain.wait_log("waiting for pin chat", JOB).await?;
    let mut previous = String::new();
    for (bytes, restart) in [(BYTES, ""), (BYTES, ""), (2 * BYTES, "restart")] {
        let version = fleet.next_version(bytes, UNLIMITED).await?;
        command
            .wait_log(&format!("chat <{previous}> <{version}> {restart}."), JOB)
            .await?;
        plain.wait_log(&format!("{version}\n"), JOB).await?;
        previous = version;
    }
    let unknown = crate::fleet::Version::create(&fleet.sources, "m@r1", &[("model.safetensors", 9000)])?;
    fleet
        .ok(&format!("pin update chat {unknown} --allow-incomplete"))
        .await?;
    command.wait_log("/test/m/r1/bin> restart.", JOB).await
}

#[tokio::test]
async fn loaded_version_is_kept_after_it_leaves_the_pin_and_follow_is_killed() -> Result<()> {
    let fleet = Fleet::start(&[&format!("{ACCEPTS} --max-store-size=3500KiB --evict")]).await?;
    let loaded = fleet.first_version("--keep=1").await?;
    let (_engine, url) = engine::start(&loaded).await?;
    let mut follow = fleet.follow_server("sglang", &url, &[])?;
    fleet.shows("loaded", &loaded).await?;
    let evicted = fleet.next_version(BYTES + 100, "").await?;
    for round in 0..6 {
        if round == 3 {
            follow.kill();
        }
        fleet.next_version(BYTES + 100, "").await?;
    }
    assert!(Path::new(&loaded).exists() && !Path::new(&evicted).exists());
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
async fn vllm_is_unpaused_after_a_refused_reload_and_after_follow_is_terminated_or_killed() -> Result<()> {
    let fleet = Fleet::start(&[ACCEPTS]).await?;
    let v1 = fleet.first_version("--keep=5").await?;
    let (engine, url) = engine::start(&v1).await?;
    let mut follow = fleet.follow_server("vllm", &url, &[])?;
    fleet.shows("loaded", &v1).await?;
    engine.lock().cannot_reload = true;
    fleet.next_version(BYTES, "").await?;
    eventually("it gives up", async || {
        Ok(fleet
            .shows("failed", &v1)
            .await?
            .contains("tries no more")
            .then_some(()))
    })
    .await?;
    assert!(engine.lock().weights == v1 && !engine.lock().is_paused);
    assert!(
        engine.lock().loads.iter().all(|load| load.2 != v1),
        "a refusal needs no restoring"
    );
    assert!(fleet.ok("pin list").await?.contains("1 failed"));

    engine.lock().cannot_reload = false;
    engine.lock().blocks_loads = true;
    let v3 = fleet.next_version(BYTES, "").await?;
    until(&engine, "it is paused", |engine| engine.is_paused).await?;
    follow.signal(rustix::process::Signal::TERM)?;
    follow.wait_log("finishing the reload first", JOB).await?;
    engine.lock().blocks_loads = false;
    follow.wait_exit(JOB).await?;
    assert!(engine.lock().weights == v3 && !engine.lock().is_paused);

    // The pin moves on to a version that needs a restart, while the engine is paused with unknown weights.
    engine.lock().blocks_loads = true;
    follow.start()?;
    let v4 = fleet.next_version(BYTES, "").await?;
    until(&engine, "it loads", |engine| {
        engine.loads.last().is_some_and(|load| load.2 == v4)
    })
    .await?;
    follow.kill();
    engine.lock().weights = "a blend".into();
    fleet.next_version(2 * BYTES, "").await?;
    engine.lock().blocks_loads = false;
    follow.start()?;
    fleet.shows("needs_restart", &v3).await?;
    assert!(engine.lock().weights == v3 && !engine.lock().is_paused);
    Ok(())
}

#[tokio::test]
async fn sglang_reload_is_blocked_by_external_kv_storage_and_waits_for_all_the_engines_nodes() -> Result<()> {
    let fleet = Fleet::launch(1, crate::fleet::SHORT_GRACE, &[ACCEPTS, ""]).await?;
    let v1 = fleet.first_version("--min-ready=1").await?;
    let (engine, url) = engine::start(&v1).await?;
    engine.lock().settings =
        json!({"hicache_storage_backend": "file", "served_model_name": "chat", "nnodes": 2});
    let mut follow = fleet.follow_server("sglang", &url, &[])?;
    fleet.shows("loaded", &v1).await?;
    eventually("both nodes have it", async || {
        Ok(fleet.link(1).exists().then_some(()))
    })
    .await?;

    fleet.cluster.clients[1].freeze()?;
    let next = format!(
        "{} --model-id=chat",
        fleet.checkpoint("next", &Weights::synthetic(BYTES))?
    );
    let push = fleet.background(
        "push",
        &Vec::from_iter(format!("push {next} --pin=chat --seed=n0:1").split(' ')),
    )?;
    assert!(
        fleet
            .shows("needs_restart", &v1)
            .await?
            .contains("external storage")
    );
    follow.kill();
    let _follow = fleet.follow_server("sglang", &url, &["--ignore=kv-storage", "--spans=n1:1"])?;
    assert!(fleet.shows("waiting", &v1).await?.contains("n1:1") && engine.lock().loads.is_empty());
    fleet.cluster.clients[1].thaw()?;
    fleet.ok("pin update chat --until-loaded").await?;
    assert!(
        fleet
            .ok("pin get chat")
            .await?
            .contains("no longer lists the served name")
    );
    drop(push);
    Ok(())
}

#[tokio::test]
async fn sglang_is_out_of_service_only_while_its_weights_are_unknown() -> Result<()> {
    let fleet = Fleet::start(&[ACCEPTS]).await?;
    let v1 = fleet.first_version("").await?;
    let (engine, url) = engine::start(&v1).await?;
    // Put the engine in the state that a failed reload leaves.
    engine.lock().label = Some("mooncake-loading".into());
    engine.lock().is_paused = true;
    let adapter = fleet.follow_server("sglang", &url, &["--lora=style"])?;
    until(&engine, "the adapter is loaded", |engine| {
        engine.adapter.is_some()
    })
    .await?;
    assert!(engine.lock().is_paused);
    drop(adapter);

    engine.lock().blocks_loads = true;
    let mut follow = fleet.follow_server("sglang", &url, &[])?;
    until(&engine, "it loads", |engine| !engine.loads.is_empty()).await?;
    follow.kill();
    // The engine finishes the load although the `follow` that requested it is gone.
    engine.lock().restart(&v1);
    engine.lock().is_paused = true;
    follow.start()?;
    until(&engine, "it serves", |engine| !engine.is_paused).await
}

#[tokio::test]
async fn follow_does_not_reload_a_sleeping_vllm_until_it_wakes() -> Result<()> {
    let fleet = Fleet::start(&[ACCEPTS]).await?;
    let (engine, url) = engine::start(&fleet.first_version("").await?).await?;
    engine.lock().settings = json!({"vllm_config": {"model_config": {"enable_sleep_mode": true}}});
    engine.lock().is_paused = true;
    let v2 = fleet.next_version(BYTES, "").await?;
    fleet
        .follow_server("vllm", &url, &[])?
        .wait_log("asleep", JOB)
        .await?;
    assert!(engine.lock().calls.is_empty());
    let _follow = fleet.follow_server("vllm", &url, &[])?;
    engine.lock().is_paused = false;
    assert!(!fleet.shows("loaded", &v2).await?.contains("level 2"));

    engine.lock().is_paused = true;
    fleet.shows("waiting", &v2).await?;
    engine.lock().is_paused = false;
    assert!(fleet.shows("loaded", &v2).await?.contains("level 2"));
    assert_eq!(engine.lock().loads.len(), 1);
    let v3 = fleet.next_version(BYTES, "").await?;
    assert!(!fleet.shows("loaded", &v3).await?.contains("level 2"));
    Ok(())
}

#[tokio::test]
async fn exec_command_gets_the_restart_reason_when_a_failed_update_is_reverted() -> Result<()> {
    let fleet = Fleet::start(&[ACCEPTS]).await?;
    let v1 = fleet.first_version("").await?;
    let script =
        format!(r#"echo "$MOONCAKE_MODEL_PATH $MOONCAKE_NEEDS_RESTART"; [ "$MOONCAKE_MODEL_PATH" = {v1} ]"#);
    let follow = fleet.follow("exec", &["--exec", &script])?;
    fleet.shows("loaded", &v1).await?;
    let v2 = fleet.next_version(2 * BYTES, "").await?;
    follow.wait_log(&format!("{v2} tensor "), JOB).await?;
    follow
        .wait_log(&format!("{v1} undoing a failed update, in which tensor "), JOB)
        .await
}

#[tokio::test]
async fn return_to_the_previous_version_waits_for_a_load_that_has_timed_out() -> Result<()> {
    let fleet = Fleet::start(&[ACCEPTS]).await?;
    let v1 = fleet.first_version("").await?;
    let (engine, url) = engine::start(&v1).await?;
    let follow = fleet.follow_server("vllm", &url, &["--load-timeout=3s"])?;
    engine.lock().load_time = Duration::from_secs(4);
    fleet.next_version(BYTES, "").await?;
    until(&engine, "it loads", |engine| !engine.loads.is_empty()).await?;
    engine.lock().load_time = Duration::ZERO;
    follow
        .wait_log("--load-timeout (3s). The engine is back on", JOB)
        .await?;
    let loads = engine.lock().loads.clone();
    assert!(loads[0].1 <= loads[1].0 && loads[1].2 == v1, "{loads:?}");
    Ok(())
}
