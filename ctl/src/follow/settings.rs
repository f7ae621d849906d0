//! What a server's own settings mean for a reload.

use super::profile::{Check, unreliable};
use mooncake_proto::text::cut;
use serde_json::Value;

/// Substrings of the names of the vLLM connectors that store KV cache entries. The others only pass entries between
/// engines.
const STORING_CONNECTORS: [&str; 6] = ["Store", "Storage", "LMCache", "HF3FS", "FlexKV", "Example"];
/// The last release of vLLM whose prefix cache knows an adapter only by its name.
const LAST_CACHING_BY_NAME: [u32; 2] = [0, 30];

/// The server's settings that matter for a reload. `None` stands for a value that the server does not report.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Settings {
    pub(super) nodes: Option<u64>,
    /// Whether the server unloads adapters by itself, and loads them again on demand.
    pub(super) pages_adapters: Option<bool>,
    /// The served model name, if it differs from the model's path.
    pub(super) served_name: Option<String>,
    /// The server decodes speculatively, and so may use a model's own draft head.
    pub(super) speculates: bool,
    /// The server can release its memory on request.
    pub(super) can_sleep: bool,
    /// vLLM lists more adapters than it can hold. A queued request could then load a replaced adapter again, under the number
    /// that it shares with its successor.
    pub(super) lacks_adapter_room: bool,
    pub(super) caches_by_adapter_name: bool,
    pub(super) lacks_cache_reset: bool,
    tokenizer_workers: u64,
    quantization: Option<String>,
    draft_model: Option<String>,
    kv_storage: Option<String>,
}

fn text(value: &Value) -> Option<String> {
    value.as_str().filter(|text| !text.is_empty()).map(str::to_owned)
}

/// Returns the name of a vLLM connector, if the KV cache entries that it stores outlast a reload.
fn storing_connector(connector: &Value) -> Option<String> {
    // The offloading connector resets its in-memory tier, but not its secondary tiers.
    let has_tiers = !connector["kv_connector_extra_config"]["secondary_tiers"][0].is_null();
    text(&connector["kv_connector"])
        .filter(|name| has_tiers || STORING_CONNECTORS.iter().any(|part| name.contains(part)))
}

/// Whether this release of vLLM keys its prefix cache only by an adapter's name. A release that cannot be parsed counts
/// as old.
pub(super) fn caches_by_adapter_name(release: &str) -> bool {
    let mut numbers = release.split('.').map(|number| number.parse().unwrap_or(0));
    [(); 2].map(|()| numbers.next().unwrap_or(0)) <= LAST_CACHING_BY_NAME
}

impl Settings {
    /// Reads SGLang's settings from `/server_info`, and from `/hicache/storage-backend`, which also shows a backend
    /// that was attached later.
    pub(super) fn of_sglang(info: &Value, hicache: Option<&Value>) -> Self {
        let unless_model = |name: &str| text(&info[name]).filter(|path| info["model_path"] != **path);
        let backend = hicache.and_then(|hicache| hicache.get("hicache_storage_backend"));
        Self {
            nodes: info.is_object().then(|| info["nnodes"].as_u64().unwrap_or(1)),
            pages_adapters: info.get("max_loaded_loras").map(|limit| !limit.is_null()),
            speculates: !info["speculative_algorithm"].is_null(),
            quantization: text(&info["quantization"])
                .filter(|method| method != "unquant")
                .or(text(&info["torchao_config"])),
            tokenizer_workers: info["tokenizer_worker_num"].as_u64().unwrap_or(1),
            served_name: unless_model("served_model_name"),
            draft_model: unless_model("speculative_draft_model_path"),
            kv_storage: text(backend.unwrap_or(&info["hicache_storage_backend"]))
                .or((info["enable_lmcache"] == true).then(|| "LMCache".into())),
            ..Self::default()
        }
    }

    /// Reads vLLM's settings from `/server_info?config_format=json`.
    pub(super) fn of_vllm(info: &Value) -> Self {
        let config = &info["vllm_config"];
        let (parallel, speculative) = (&config["parallel_config"], &config["speculative_config"]);
        let method = speculative["method"].as_str().unwrap_or_default();
        let is_built_in = ["ngram", "suffix", "mtp"]
            .iter()
            .any(|name| method.contains(name));
        let transfer = &config["kv_transfer_config"];
        let nested = transfer["kv_connector_extra_config"]["connectors"].as_array();
        let mut connectors = nested.into_iter().flatten().chain([transfer]);
        // Ray does not say where its workers are.
        let is_placed = config.is_object() && parallel["distributed_executor_backend"] != "ray";
        Self {
            speculates: !speculative.is_null(),
            can_sleep: config["model_config"]["enable_sleep_mode"] == true,
            nodes: is_placed.then(|| parallel["nnodes"].as_u64().unwrap_or(1)),
            draft_model: text(&speculative["model"])
                .filter(|path| !is_built_in && config["model_config"]["model"] != **path),
            quantization: text(&config["model_config"]["quantization"]),
            kv_storage: connectors.find_map(storing_connector),
            ..Self::default()
        }
    }

    /// Reads the settings of a vLLM that lists `listed` adapters. If it does not show its capacity, it is assumed to
    /// hold one adapter.
    pub(super) fn of_vllm_adapter(info: &Value, listed: usize) -> Self {
        let capacity = info["vllm_config"]["lora_config"]["max_cpu_loras"].as_u64();
        Self {
            lacks_adapter_room: listed as u64 > capacity.unwrap_or(1),
            ..Self::of_vllm(info)
        }
    }

    /// Returns why an adapter's KV cache entries would outlast its replacement, if they would.
    pub(super) fn stale_adapter_cache(&self, ignored: &[Check]) -> Option<String> {
        let remedy = match (self.lacks_cache_reset, self.lacks_adapter_room) {
            (true, _) => "Start it with VLLM_SERVER_DEV_MODE=1, so that its cache can be reset",
            // Running requests keep an unloaded adapter, and would fill the cache with its entries again.
            (_, true) => "Start it with a --max-cpu-loras that fits all of its adapters",
            _ => return None,
        };
        (self.caches_by_adapter_name && !ignored.contains(&Check::KvStorage)).then(|| {
            format!(
                "vLLM up to 0.30 would keep using the old adapter's prefix cache. {remedy}, or upgrade it"
            )
        })
    }

    /// Returns why the server can reload neither adapters nor weights, if so.
    pub(super) fn split_state(&self, ignored: &[Check]) -> Option<String> {
        (self.tokenizer_workers > 1 && !ignored.contains(&Check::Workers)).then(|| {
            "the engine has several tokenizer workers, of which only one would learn of the reload".into()
        })
    }

    /// Returns why the server cannot reload its weights in place, if so.
    pub(super) fn obstacle(&self, ignored: &[Check]) -> Option<String> {
        let draft = self
            .draft_model
            .as_ref()
            .filter(|_| !ignored.contains(&Check::DraftModel));
        let storage = self
            .kv_storage
            .as_ref()
            .filter(|_| !ignored.contains(&Check::KvStorage));
        let draft = draft.map(|path| {
            format!(
                "the engine has a separate draft model, {}, which it cannot reload",
                cut(path)
            )
        });
        let quantization = self
            .quantization
            .as_ref()
            .filter(|_| !ignored.contains(&Check::Quantized));
        let quantization = quantization.map(|method| {
            unreliable(
                &format!("the engine's weights are quantized ({})", cut(method)),
                "quantized",
            )
        });
        draft.or(quantization).or(storage.map(|name| {
            format!(
                "the engine keeps keys and values in external storage ({}), which a reload would leave stale, or empty for other models too",
                cut(name)
            )
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn several_tokenizer_workers_prevent_a_reload() {
        let settings = |count: u64| Settings::of_sglang(&json!({"tokenizer_worker_num": count}), None);
        assert!(settings(2).split_state(&[]).is_some());
        assert_eq!(
            settings(1)
                .split_state(&[])
                .or(settings(2).split_state(&[Check::Workers])),
            None
        );
    }

    #[test]
    fn only_a_separate_draft_model_external_storage_and_quantization_prevent_a_reload() {
        let sglang =
            |name: &str, value: &str| Settings::of_sglang(&json!({"model_path": "/m", name: value}), None);
        let vllm = |name: &str, value| Settings::of_vllm(&json!({"vllm_config": {name: value}}));
        let multi = json!({"connectors": [{"kv_connector": "NixlConnector"}, {"kv_connector": "LMCacheConnectorV1"}]});
        let attached = json!({"hicache_storage_backend": "file"});
        let offloading = |tiers| {
            let extra = json!({"secondary_tiers": tiers});
            vllm(
                "kv_transfer_config",
                json!({"kv_connector": "OffloadingConnector", "kv_connector_extra_config": extra}),
            )
        };
        for (settings, obstacle) in [
            (sglang("quantization", "fp8"), Some(Check::Quantized)),
            (sglang("torchao_config", "int4wo-128"), Some(Check::Quantized)),
            (sglang("quantization", "unquant"), None),
            (
                vllm("model_config", json!({"quantization": "fp8"})),
                Some(Check::Quantized),
            ),
            (vllm("model_config", json!({"quantization": null})), None),
            (offloading(json!([])), None),
            (offloading(json!([{"type": "fs"}])), Some(Check::KvStorage)),
            (sglang("speculative_draft_model_path", "/m"), None),
            (
                sglang("speculative_draft_model_path", "/draft"),
                Some(Check::DraftModel),
            ),
            (
                sglang("hicache_storage_backend", "mooncake"),
                Some(Check::KvStorage),
            ),
            (
                Settings::of_sglang(&json!({}), Some(&attached)),
                Some(Check::KvStorage),
            ),
            (
                vllm("speculative_config", json!({"method": "ngram", "model": "ngram"})),
                None,
            ),
            (
                vllm("speculative_config", json!({"method": "eagle3", "model": "/d"})),
                Some(Check::DraftModel),
            ),
            (
                vllm("kv_transfer_config", json!({"kv_connector": "MooncakeConnector"})),
                None,
            ),
            (
                vllm(
                    "kv_transfer_config",
                    json!({"kv_connector": "MooncakeStoreConnector"}),
                ),
                Some(Check::KvStorage),
            ),
            (
                vllm("kv_transfer_config", json!({"kv_connector_extra_config": multi})),
                Some(Check::KvStorage),
            ),
        ] {
            assert_eq!(
                settings.obstacle(&[]).is_some(),
                obstacle.is_some(),
                "{settings:?}"
            );
            assert_eq!(settings.obstacle(obstacle.as_slice()), None, "{settings:?}");
        }
    }

    #[test]
    fn adapter_capacity_suffices_only_if_all_adapters_fit_max_cpu_loras() {
        let two = json!({"vllm_config": {"lora_config": {"max_loras": 1, "max_cpu_loras": 2}}});
        for (info, listed, lacks_room) in [
            (&two, 2, false),
            (&two, 3, true),
            (&Value::Null, 1, false),
            (&Value::Null, 2, true),
        ] {
            assert_eq!(
                Settings::of_vllm_adapter(info, listed).lacks_adapter_room,
                lacks_room,
                "{listed} in {info}"
            );
        }
    }

    #[test]
    fn an_old_vllm_replaces_an_adapter_only_in_place_and_with_a_cache_reset() {
        for (release, lacks_cache_reset, lacks_adapter_room, remedy) in [
            ("0.30.1rc1", false, false, None),
            ("0.30.0", true, false, Some("VLLM_SERVER_DEV_MODE")),
            ("0.9.2", false, true, Some("--max-cpu-loras")),
            ("dev", true, true, Some("VLLM_SERVER_DEV_MODE")),
            ("0.31.0", true, true, None),
            ("1.0.0", true, true, None),
        ] {
            let settings = Settings {
                caches_by_adapter_name: caches_by_adapter_name(release),
                lacks_cache_reset,
                lacks_adapter_room,
                ..Settings::default()
            };
            let why = settings.stale_adapter_cache(&[]);
            assert_eq!(why.is_some(), remedy.is_some(), "{release}");
            assert!(
                why.unwrap_or_default().contains(remedy.unwrap_or_default()),
                "{release}"
            );
            assert_eq!(settings.stale_adapter_cache(&[Check::KvStorage]), None);
        }
    }
}
