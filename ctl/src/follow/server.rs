//! The HTTP routes of SGLang and vLLM.

use super::{
    Drain, FollowArgs,
    engine::Load,
    reload::{Fault, FaultKind, Protocol, Step, Target},
    reload_lock::ReloadLock,
    settings::{self, Settings},
    version::label,
};
use crate::error::Failure;
use mooncake_api_client::http;
use mooncake_proto::text::cut;
use mooncake_runtime::{input, task::spawn};
use reqwest::{Client, RequestBuilder, Response};
use serde_json::{Value, json};
use std::{path::Path, time::Duration};
use tokio::{sync::Mutex, time::timeout};
use tokio_util::task::AbortOnDropHandle;
use url::Url;

/// The timeout of a query. A server responds to queries even while it is busy with requests.
const READ_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout of a health check. SGLang gives up on its own check after 20 s.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(25);
/// How long after `--load-timeout` a load whose request has no response is assumed to have ended.
const OVERDUE_TIMEOUT: Duration = Duration::from_secs(3600);
const MAX_RESPONSE_BYTES: usize = 4 << 20;
const MAX_KEY_FILE_BYTES: u64 = 4096;
/// The most characters that are kept of a server's error message.
const MAX_REASON_CHARS: usize = 300;
/// A server's weight version until somebody sets one.
const UNLABELED: &str = "default";
/// The prefix of a server's weight version while its weights are unknown. The previous weight version follows it.
const MARK: &str = "mooncake-loading";
/// Parts of the errors with which vLLM 0.36 and 0.30 say that their loader cannot reload, before they write a weight.
const VLLM_REFUSALS: [&str; 2] = ["does not support iterating weights", "Model reloading with"];

/// What a server says about its model.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Observation {
    /// The path or hub name that the server has loaded. vLLM keeps reporting the one that it started with.
    pub(super) path: Option<String>,
    /// vLLM's weight version, or the one before the mark.
    pub(super) label: Option<String>,
    /// The server's weights have been replaced since it loaded `path`.
    pub(super) is_relabeled: bool,
    /// Whether a reload has set the server's weight version since it started. `None` for an adapter, or if another
    /// program has set the version.
    pub(super) is_reloaded: Option<bool>,
    /// A reload has left the server's weights unknown.
    pub(super) is_marked: bool,
    /// The server lacks the adapter, and lists others, which may have displaced it.
    pub(super) has_other_adapters: bool,
}

pub(super) struct Server {
    is_vllm: bool,
    url: Url,
    lora: Option<String>,
    client: Client,
    api_key: Option<String>,
    admin_key: Option<String>,
    load_timeout: Duration,
    drain: Drain,
    /// A load that has timed out, and that the engine is still working on. A later one must not overtake it.
    overdue: Mutex<Option<Sending>>,
}

type Sending = AbortOnDropHandle<reqwest::Result<Response>>;

fn key(file: Option<&Path>, variable: &str) -> Result<Option<String>, Failure> {
    let key = match file {
        Some(path) => input::read_text(path, MAX_KEY_FILE_BYTES)
            .map_err(|why| Failure::usage(format!("cannot read the key in {}: {why}", path.display())))?,
        None => std::env::var(variable).unwrap_or_default(),
    };
    match key.trim() {
        "" if file.is_none() => Ok(None),
        key if !key.is_empty() && key.bytes().all(|b| b.is_ascii_graphic()) => Ok(Some(key.to_owned())),
        _ => Err(Failure::usage(format!(
            "{} must hold only the engine's key, on one line",
            file.map_or(variable.into(), Path::to_string_lossy)
        ))),
    }
}

fn text(value: &Value) -> Option<String> {
    value.as_str().map(str::to_owned)
}

fn authorized(request: RequestBuilder, key: Option<&String>) -> RequestBuilder {
    key.into_iter().fold(request, RequestBuilder::bearer_auth)
}

/// Turns the error for a route that the server lacks into a null response.
fn if_routed(response: Result<Value, Fault>) -> Result<Value, Fault> {
    match response {
        Err(fault) if fault.kind == FaultKind::NoRoute => Ok(Value::Null),
        other => other,
    }
}

impl Server {
    /// Returns the server that the options name, if any.
    pub(super) fn new(args: &FollowArgs) -> Result<Option<Self>, Failure> {
        let Some(url) = args.sglang.as_ref().or(args.vllm.as_ref()) else {
            return Ok(None);
        };
        // Do not pool connections. After an error, vLLM closes the connection without announcing it, which would lose
        // the next request.
        let (direct, proxied) = http::unpooled_clients(url.scheme() == "https")?;
        let admin_key = key(args.admin_key_file.as_deref(), "SGLANG_ADMIN_API_KEY")?;
        Ok(Some(Self {
            is_vllm: args.vllm.is_some(),
            url: url.clone(),
            lora: args.lora.clone(),
            client: if http::is_loopback(url) { direct } else { proxied },
            api_key: key(args.api_key_file.as_deref(), "MOONCAKE_ENGINE_API_KEY")?,
            admin_key: admin_key.filter(|_| args.sglang.is_some()),
            load_timeout: args.load_timeout,
            drain: args.drain,
            overdue: Mutex::default(),
        }))
    }

    pub(super) fn name(&self) -> String {
        let adapter = self.lora.as_ref().map_or_default(|name| format!(" {name}"));
        format!("{}{adapter}", self.url.authority())
    }

    pub(super) fn protocol(&self) -> Protocol {
        match (self.is_vllm, &self.lora) {
            (true, None) => Protocol::Vllm,
            (false, None) => Protocol::Sglang,
            (true, Some(_)) => Protocol::VllmAdapter,
            (false, Some(_)) => Protocol::SglangAdapter,
        }
    }

    pub(super) async fn settings(&self) -> Result<Settings, Fault> {
        if self.is_vllm {
            return self.vllm_settings().await;
        }
        let (info, route) = (
            if_routed(self.get("server_info").await)?,
            "hicache/storage-backend",
        );
        let mut hicache = None;
        if info["enable_hierarchical_cache"] == true {
            let request = self.client.get(self.route(route)).timeout(READ_TIMEOUT);
            hicache = self.call(route, request, self.admin_key.as_ref()).await.ok();
        }
        Ok(Settings::of_sglang(&info, hicache.as_ref()))
    }

    async fn vllm_settings(&self) -> Result<Settings, Fault> {
        let info = if_routed(self.get("server_info?config_format=json").await)?;
        if self.lora.is_none() {
            return Ok(Settings::of_vllm(&info));
        }
        let mut settings = Settings::of_vllm_adapter(&info, self.adapters().await?.len());
        // Without development mode, vLLM cannot be drained. So unload the adapter first, which lets running requests
        // keep the old one.
        settings.lacks_adapter_room |= info.is_null() && self.drains();
        if self.caches_by_adapter_name().await? {
            // The route takes only POST, so a GET tests whether it exists without resetting anything.
            let probed = self.get("reset_prefix_cache").await;
            settings.caches_by_adapter_name = true;
            settings.lacks_cache_reset = probed.is_err_and(|fault| fault.kind == FaultKind::NoRoute);
        }
        Ok(settings)
    }

    /// Whether vLLM would reuse an adapter's KV cache entries for a new adapter of the same name.
    pub(super) async fn caches_by_adapter_name(&self) -> Result<bool, Fault> {
        let release = if_routed(self.get("version").await)?;
        Ok(release["version"]
            .as_str()
            .is_some_and(settings::caches_by_adapter_name))
    }

    /// Makes vLLM recompute its KV cache, including that of running requests. Does nothing if the server lacks the
    /// route.
    pub(super) async fn reset_cache(&self) -> Result<(), Fault> {
        let reset = self
            .post("reset_prefix_cache?reset_running_requests=true", json!({}))
            .await;
        if_routed(reset.map(|()| Value::Null)).map(drop)
    }

    pub(super) async fn observe(&self) -> Result<Observation, Fault> {
        let mut seen = Observation::default();
        if let Some(name) = &self.lora {
            let adapters = self.adapters().await?;
            seen.path = adapters
                .iter()
                .find(|card| card["id"] == **name)
                .and_then(|card| text(&card["root"]));
            seen.has_other_adapters = seen.path.is_none() && !adapters.is_empty();
            return Ok(seen);
        }
        let info = self
            .get(if self.is_vllm { "weight_info" } else { "model_info" })
            .await?;
        let version = info["weight_version"].as_str().unwrap_or(UNLABELED);
        let earlier = version.strip_prefix(MARK).map(str::trim_start);
        seen.is_marked = earlier.is_some();
        seen.is_reloaded = match info["weight_version"].as_str() {
            Some(UNLABELED) => Some(false),
            _ => version.contains('@').then_some(true),
        };
        seen.path = text(&info["model_path"]);
        if self.is_vllm {
            seen.label = Some(earlier.unwrap_or(version).to_owned()).filter(|label| label != UNLABELED);
            // An empty label is the mark of an earlier release, which did not record the version that it replaced.
            seen.is_relabeled = seen
                .label
                .as_ref()
                .is_some_and(|label| label.is_empty() || label.contains('@'));
            seen.path = self.models().await?.first().and_then(|card| text(&card["root"]));
        }
        match seen.path {
            Some(_) => Ok(seen),
            None => Err(Fault::new(
                FaultKind::Rejected,
                format!(
                    "{} does not say which model it has. Is it the right kind of server?",
                    self.url
                ),
            )),
        }
    }

    /// Runs a health check. It passes if the server lacks the route, or does not let `follow` use it.
    pub(super) async fn check_health(&self) -> Result<(), Fault> {
        let route = if self.is_vllm { "health" } else { "health_generate" };
        let request = self.client.get(self.route(route)).timeout(HEALTH_TIMEOUT);
        let key = self.api_key.as_ref().or(self.admin_key.as_ref());
        match authorized(request, key).send().await {
            Ok(response) if !response.status().is_server_error() => Ok(()),
            sent => self.receive(route, sent).await.map(drop),
        }
    }

    /// Whether the server has the adapter, or `None` if it does not respond.
    async fn has_adapter(&self) -> Option<bool> {
        Some(self.observe().await.ok()?.path.is_some())
    }

    /// Whether `/v1/models` has this name.
    pub(super) async fn lists(&self, name: &str) -> bool {
        self.models()
            .await
            .is_ok_and(|cards| cards.iter().any(|card| card["id"] == name))
    }

    async fn adapters(&self) -> Result<Vec<Value>, Fault> {
        let mut cards = self.models().await?;
        cards.retain(|card| !card["parent"].is_null());
        Ok(cards)
    }

    async fn models(&self) -> Result<Vec<Value>, Fault> {
        let mut models = self.get("v1/models").await?;
        Ok(models
            .get_mut("data")
            .and_then(Value::as_array_mut)
            .map(std::mem::take)
            .unwrap_or_default())
    }

    /// Whether vLLM is asleep. It also reports a mere pause as sleep, so this checks that sleep mode is enabled.
    pub(super) async fn is_asleep(&self) -> Result<bool, Fault> {
        let is_sleeping = self.is_vllm && if_routed(self.get("is_sleeping").await)?["is_sleeping"] == true;
        Ok(is_sleeping && self.settings().await?.can_sleep)
    }

    /// Whether a killed `follow` may have left the server paused without a mark. SGLang does not report whether it is
    /// paused.
    pub(super) async fn may_be_left_paused(&self) -> Result<bool, Fault> {
        Ok(match self.protocol() {
            Protocol::VllmAdapter if !self.drains() => false,
            Protocol::Vllm | Protocol::VllmAdapter => {
                if_routed(self.get("is_paused").await)?["is_paused"] == true
            }
            _ => true,
        })
    }

    /// Waits until no other `follow` is reloading this server.
    pub(super) async fn lock(&self) -> Result<ReloadLock, Fault> {
        let why = match timeout(self.load_timeout, ReloadLock::acquire(&self.url)).await {
            Ok(Ok(lock)) => return Ok(lock),
            Ok(Err(error)) => format!("cannot lock the engine for a reload: {error}"),
            Err(_) => "another `follow` has been reloading the engine for longer than --load-timeout".into(),
        };
        Err(Fault::new(FaultKind::Ignored, why))
    }

    /// The longest time for which a reload waits for running requests.
    pub(super) fn drain_time(&self) -> Duration {
        match self.drain {
            Drain::Within(limit) if self.is_vllm => limit,
            _ => Duration::ZERO,
        }
    }

    fn drains(&self) -> bool {
        matches!(self.drain, Drain::Within(_))
    }

    /// Ends vLLM's running requests, and then makes new ones wait.
    async fn pause_vllm(&self) -> Result<(), Fault> {
        let Drain::Within(limit) = self.drain else {
            return self.post("pause?mode=keep", json!({})).await;
        };
        let route = "pause?mode=wait";
        let drained = self.call(route, self.client.post(self.route(route)), self.write_key());
        if let Ok(Err(fault)) = timeout(limit, drained).await {
            return Err(fault);
        }
        // Even a complete drain leaves preempted requests in the queue, with part of their output.
        for route in ["pause?mode=abort", "pause?mode=keep"] {
            // The engine is paused by now, so a failure must not be reported as having had no effect.
            let paused = self.post(route, json!({})).await;
            paused.map_err(|fault| Fault::new(FaultKind::Failed, fault.detail))?;
        }
        Ok(())
    }

    /// Whether the engine must be paused, because running requests would see the adapter change. They do not if the
    /// adapter is unloaded first, because they then keep the old one.
    async fn must_pause_for_adapter(&self) -> Result<bool, Fault> {
        Ok(self.drains()
            && self.has_adapter().await != Some(false)
            && !self.settings().await?.lacks_adapter_room
            && !self.is_disabled_by_base().await)
    }

    /// Whether this `follow` is for an adapter, and the base model's `follow` has taken the engine out of service.
    async fn is_disabled_by_base(&self) -> bool {
        let route = if self.is_vllm { "weight_info" } else { "model_info" };
        let is_marked = |info: Value| {
            info["weight_version"]
                .as_str()
                .is_some_and(|it| it.starts_with(MARK))
        };
        self.lora.is_some() && self.get(route).await.is_ok_and(is_marked)
    }

    pub(super) async fn resume(&self) -> Result<(), Fault> {
        let is_running = self.protocol() == Protocol::VllmAdapter && !self.may_be_left_paused().await?;
        if is_running || self.is_disabled_by_base().await {
            return Ok(());
        }
        let route = if self.is_vllm {
            "resume"
        } else {
            "continue_generation"
        };
        self.post(route, json!({})).await
    }

    pub(super) async fn perform(&self, step: Step, load: &Load<'_>) -> Result<(), Fault> {
        let previous_label = load
            .previous
            .map(|previous| label(&previous.model))
            .or(load.previous_label.clone());
        let previous_label = previous_label.unwrap_or(UNLABELED.into());
        let describe = |target| match target {
            Target::New => (load.new.path.to_string_lossy(), label(&load.new.model)),
            Target::Previous => (
                load.previous
                    .map(|it| it.path.to_string_lossy())
                    .or(load.origin.map(Into::into))
                    .unwrap_or_default(),
                previous_label.clone(),
            ),
        };
        let set_label = |label: String| self.post("update_weight_version", json!({"new_version": label}));
        match step {
            Step::Pause
                if self.protocol() == Protocol::VllmAdapter && !self.must_pause_for_adapter().await? =>
            {
                Ok(())
            }
            Step::Pause if self.is_vllm => self.pause_vllm().await,
            // In this mode, vLLM refuses requests instead of keeping them waiting.
            Step::Disable if self.is_vllm => self.post("pause?mode=abort", json!({})).await,
            // Skip these steps if there is no adapter to replace, because pausing aborts every running request.
            Step::Pause | Step::Unload(_) if self.has_adapter().await == Some(false) => Ok(()),
            Step::Pause | Step::Disable => self.post("pause_generation", json!({"mode": "abort"})).await,
            Step::Resume => self.resume().await,
            Step::Mark => set_label(format!("{MARK} {previous_label}")).await,
            Step::Label(target) => set_label(describe(target).1).await,
            Step::Unload(_) if self.is_vllm && !self.settings().await?.lacks_adapter_room => Ok(()),
            Step::Unload(_) => {
                let route = if self.is_vllm {
                    "v1/unload_lora_adapter"
                } else {
                    "unload_lora_adapter"
                };
                self.post(route, json!({"lora_name": self.lora})).await
            }
            Step::ResetCache(_) => self.reset_cache().await,
            // Check for the old adapter first. SGLang would refuse the duplicate name only after loading the new
            // adapter, and never free it.
            Step::Load(_)
                if self.protocol() == Protocol::SglangAdapter && self.has_adapter().await == Some(true) =>
            {
                Err(Fault::new(
                    FaultKind::Occupied,
                    "the engine keeps loading the old adapter",
                ))
            }
            Step::Load(target) => {
                let (path, label) = describe(target);
                self.load(&path, &label).await
            }
            Step::Verify(target) => match self.observe().await {
                Ok(seen) if seen.path.as_deref() == Some(&describe(target).0) => Ok(()),
                // Other adapters can displace this one at any time, so its absence does not mean that the load failed.
                Ok(seen) if seen.has_other_adapters && !self.is_vllm => Ok(()),
                Ok(seen) => {
                    let has = cut(seen.path.as_deref().unwrap_or("nothing"));
                    Err(Fault::new(
                        FaultKind::Failed,
                        format!("the engine accepted the load, but says that it has {has:?}"),
                    ))
                }
                Err(fault) => Err(fault),
            },
        }
    }

    async fn load(&self, path: &str, label: &str) -> Result<(), Fault> {
        let name = &self.lora;
        let (route, body) = match self.protocol() {
            Protocol::Vllm => (
                "collective_rpc",
                json!({"method": "reload_weights", "kwargs": {"weights_path": path}}),
            ),
            Protocol::VllmAdapter => (
                "v1/load_lora_adapter",
                json!({"lora_name": name, "lora_path": path, "load_inplace": true}),
            ),
            Protocol::SglangAdapter => ("load_lora_adapter", json!({"lora_name": name, "lora_path": path})),
            _ => (
                "update_weights_from_disk",
                json!({"model_path": path, "weight_version": label}),
            ),
        };
        let (mut overdue, limit) = (self.overdue.lock().await, self.load_timeout);
        let timed_out = || {
            Fault::new(
                FaultKind::Lost,
                format!("the engine has not finished a load within --load-timeout ({limit:?})"),
            )
        };
        if let Some(earlier) = &mut *overdue {
            timeout(limit, earlier).await.map(drop).map_err(|_| timed_out())?;
        }
        let request = self
            .client
            .post(self.route(route))
            .json(&body)
            .timeout(limit.saturating_add(OVERDUE_TIMEOUT));
        let sending = AbortOnDropHandle::new(spawn(authorized(request, self.write_key()).send()));
        let sent = timeout(limit, overdue.insert(sending))
            .await
            .map_err(|_| timed_out())?;
        *overdue = None;
        let sent = sent.map_err(|error| Fault::new(FaultKind::Lost, error.to_string()))?;
        let Err(mut fault) = self.receive(route, sent).await else {
            return Ok(());
        };
        fault.detail = fault.detail.replace(path, "DIR");
        if self.protocol() == Protocol::SglangAdapter
            && fault.kind == FaultKind::Rejected
            && self.has_adapter().await == Some(true)
        {
            fault.kind = FaultKind::Occupied;
        }
        Err(fault)
    }

    fn route(&self, route: &str) -> Url {
        self.url.join(route).expect("a relative path")
    }

    async fn get(&self, route: &str) -> Result<Value, Fault> {
        let request = self.client.get(self.route(route)).timeout(READ_TIMEOUT);
        self.call(route, request, self.api_key.as_ref().or(self.admin_key.as_ref()))
            .await
    }

    async fn post(&self, route: &str, body: Value) -> Result<(), Fault> {
        let request = self
            .client
            .post(self.route(route))
            .json(&body)
            .timeout(self.load_timeout);
        self.call(route, request, self.write_key()).await.map(drop)
    }

    fn write_key(&self) -> Option<&String> {
        self.admin_key.as_ref().or(self.api_key.as_ref())
    }

    async fn call(&self, route: &str, request: RequestBuilder, key: Option<&String>) -> Result<Value, Fault> {
        self.receive(route, authorized(request, key).send().await).await
    }

    async fn receive(&self, route: &str, sent: reqwest::Result<Response>) -> Result<Value, Fault> {
        let broken = |error: reqwest::Error| {
            let kind = match (error.is_connect(), error.is_timeout()) {
                (true, false) => FaultKind::Down,
                (true, true) => FaultKind::Ignored,
                (false, _) => FaultKind::Lost,
            };
            Fault::new(
                kind,
                format!(
                    "cannot reach the engine at {}: {}",
                    self.url,
                    http::describe(error)
                ),
            )
        };
        let (mut response, mut bytes) = (sent.map_err(broken)?, Vec::new());
        while bytes.len() < MAX_RESPONSE_BYTES
            && let Some(piece) = response.chunk().await.map_err(broken)?
        {
            bytes.extend_from_slice(&piece);
        }
        let (status, body) = (
            response.status(),
            serde_json::from_slice::<Value>(&bytes).unwrap_or_default(),
        );
        if status.is_success() && body["success"] != false {
            return Ok(body);
        }
        let reasons = [
            &body["message"],
            &body["error_message"],
            &body["error"]["message"],
            &body["error"],
        ];
        let reason = reasons
            .into_iter()
            .filter_map(Value::as_str)
            .find(|reason| !reason.is_empty());
        let text = String::from_utf8_lossy(&bytes);
        let reason = reason.unwrap_or(&text);
        let (kind, advice) = match (status.as_u16(), self.protocol()) {
            (401 | 403, _) if self.is_vllm => (FaultKind::Ignored, ". Pass its key with --api-key-file"),
            (401 | 403, _) => (
                FaultKind::Ignored,
                ". Start SGLang with --admin-api-key, and pass its keys with --admin-key-file and --api-key-file",
            ),
            // The route exists, and the adapter does not.
            (404, _) if body["error"]["type"] == "NotFoundError" => (FaultKind::Rejected, ""),
            (404, Protocol::Vllm) => (FaultKind::NoRoute, ". Start vLLM with VLLM_SERVER_DEV_MODE=1"),
            (404, Protocol::VllmAdapter) => (
                FaultKind::NoRoute,
                ". Start vLLM with --enable-lora and VLLM_ALLOW_RUNTIME_LORA_UPDATING=1",
            ),
            (404, _) => (FaultKind::NoRoute, ". Check that this is SGLang's own address"),
            // These statuses come from a proxy. The engine behind it may still be working on the request.
            (502 | 504, _) => (FaultKind::Lost, ""),
            (_, Protocol::Vllm) if VLLM_REFUSALS.iter().any(|part| reason.contains(part)) => (
                FaultKind::Ignored,
                ". Restart vLLM with the new directory, or with another --load-format",
            ),
            (500.., _) => (FaultKind::Failed, ""),
            _ => (FaultKind::Rejected, ""),
        };
        let reason = String::from_iter(reason.trim().trim_end_matches('.').chars().take(MAX_REASON_CHARS));
        Err(Fault::new(
            kind,
            format!("the engine responded {status} to /{route}: {reason}{advice}"),
        ))
    }
}
