//! What vLLM needs of a reload, and the models that no engine reloads in place.

use super::*;
use serde_json::Value;

impl Fleet {
    /// Gives the pin `chat` new weights beside these files, and returns the revision.
    async fn next_version_with(&self, files: &[(&str, &Value)]) -> Result<String> {
        let dir = self.checkpoint("next", &Weights::synthetic(BYTES))?;
        for (name, content) in files {
            let path = Path::new(&dir).join(name);
            fs::create_dir_all(path.parent().unwrap())?;
            fs::write(path, content.to_string())?;
        }
        let pushed = self
            .json(&format!("push {dir} --pin=chat --all --watch {UNLIMITED}"))
            .await?;
        Ok(pushed["model_ref"]["revision"].as_str().unwrap().to_owned())
    }

    async fn start_engine(&self) -> Result<(Shared, String)> {
        let node = &self.cluster.client_endpoints[0];
        engine::start(self.ok(&format!("wait chat --node-url={node}")).await?.trim()).await
    }
}

#[tokio::test]
async fn failed_first_reload_restores_the_model_that_vllm_was_started_with() -> Result<()> {
    let fleet = Fleet::start(&[ACCEPTS]).await?;
    let v1 = fleet.first_version("").await?;
    let (engine, url) = engine::start("chat").await?;
    engine.lock().breaks_on = Some(v1);
    let follow = fleet.follow_server("vllm", &url, &[])?;
    follow.wait_log("The engine is back on chat", JOB).await?;
    until(&engine, "it serves", |it| it.weights == "chat" && !it.is_paused).await
}

#[tokio::test]
async fn reloaded_lora_adapter_gets_a_new_id_unless_all_adapters_fit_in_max_cpu_loras() -> Result<()> {
    let fleet = Fleet::start(&[ACCEPTS]).await?;
    let v1 = fleet.first_version("").await?;
    let (engine, url) = engine::start("base").await?;
    engine.lock().settings = json!({"vllm_config": {"lora_config": {"max_cpu_loras": 2}}});
    let _follow = fleet.follow_server("vllm", &url, &["--lora=style"])?;
    fleet.shows("loaded", &v1).await?;
    for (others, number) in [(1, 1), (2, 2)] {
        engine.lock().other_adapters = others;
        let detail = fleet
            .shows("loaded", &fleet.next_version(BYTES, "").await?)
            .await?;
        assert_eq!(detail.contains("get 404"), number == 2, "{detail}");
        let engine = engine.lock();
        assert_eq!((engine.adapter_number, engine.is_cache_stale), (number, false));
    }
    Ok(())
}

#[tokio::test]
async fn lora_adapter_is_reloaded_on_older_vllm_only_if_the_engines_cache_can_be_reset() -> Result<()> {
    let fleet = Fleet::start(&[ACCEPTS]).await?;
    let v1 = fleet.first_version("").await?;
    let (engine, url) = engine::start("base").await?;
    engine.lock().release = "0.30.0";
    engine.lock().lacks_cache_reset = true;
    let mut follow = fleet.follow_server("vllm", &url, &["--lora=style"])?;
    fleet.shows("loaded", &v1).await?;
    let v2 = fleet.next_version(BYTES, "").await?;
    assert!(
        fleet
            .shows("needs_restart", &v1)
            .await?
            .contains("VLLM_SERVER_DEV_MODE")
    );

    engine.lock().lacks_cache_reset = false;
    fleet.shows("loaded", &v2).await?;
    assert!(!engine.lock().is_cache_stale);

    // Imitate a `follow` that was killed between the load and the cache reset.
    follow.kill();
    engine.lock().is_cache_stale = true;
    follow.start()?;
    until(&engine, "the cache is reset", |it| !it.is_cache_stale).await
}

#[tokio::test]
async fn changed_pooling_config_requires_an_engine_restart_instead_of_a_reload() -> Result<()> {
    let fleet = Fleet::start(&[ACCEPTS]).await?;
    let modules = json!([{"path": ""}, {"path": "1_Pooling"}]);
    let push = async |mode: &str| {
        let pooling = json!({"pooling_mode": mode});
        fleet
            .next_version_with(&[("modules.json", &modules), ("1_Pooling/config.json", &pooling)])
            .await
    };
    push("mean").await?;
    let (engine, url) = fleet.start_engine().await?;
    let _follow = fleet.follow_server("vllm", &url, &[])?;
    let v2 = push("mean").await?;
    fleet.shows("loaded", &v2).await?;
    push("cls").await?;
    let detail = fleet.shows("needs_restart", &v2).await?;
    assert!(detail.contains("1_Pooling/config.json has changed"), "{detail}");
    assert!(engine.lock().weights.contains(&v2));
    Ok(())
}

#[tokio::test]
async fn quantized_and_hybrid_models_need_a_restart_unless_follow_has_ignore_or_exec_flag() -> Result<()> {
    for (kind, check, config) in [
        (
            "sglang",
            "quantized",
            json!({"quantization_config": {"quant_method": "fp8"}}),
        ),
        ("vllm", "hybrid", json!({"mamba_num_heads": 8})),
    ] {
        let fleet = Fleet::start(&[ACCEPTS]).await?;
        let files = [("config.json", &config)];
        let v1 = fleet.next_version_with(&files).await?;
        let (engine, url) = fleet.start_engine().await?;
        let mut follow = fleet.follow_server(kind, &url, &[])?;
        fleet.shows("loaded", &v1).await?;
        let v2 = fleet.next_version_with(&files).await?;
        let detail = fleet.shows("needs_restart", &v1).await?;
        assert!(detail.contains(&format!("--ignore {check}")), "{detail}");
        assert!(engine.lock().loads.is_empty());

        follow.kill();
        let _follow = fleet.follow_server(kind, &url, &["--ignore", check])?;
        fleet.shows("loaded", &v2).await?;
        let script = r#"echo "$MOONCAKE_REVISION <$MOONCAKE_NEEDS_RESTART>""#;
        let command = fleet.follow("exec", &["--exec", script])?;
        command.wait_log(&format!("{v2} <>"), JOB).await?;
        let v3 = fleet.next_version_with(&files).await?;
        command.wait_log(&format!("{v3} <>"), JOB).await?;
    }
    Ok(())
}
