//! The calls that make an engine load a version, and that ask what it has.

use super::{
    FollowArgs,
    version::{Version, label},
};
use crate::error::Failure;
use mooncake_api::{Credentials, http};
use mooncake_program::input;
use mooncake_proto::text::cut;
use reqwest::{Client, RequestBuilder};
use rustix::process::{Pid, Signal, kill_process_group};
use serde_json::{Value, json};
use std::{
    path::Path,
    process::Stdio,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    time::Duration,
};
use url::Url;

/// For a question. A server that is busy with requests still responds to these.
const READ_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_RESPONSE_BYTES: usize = 4 << 20;
const MAX_KEY_FILE_BYTES: u64 = 4096;
/// vLLM's weight version until somebody sets one, and while its weights are being replaced.
const UNLABELED: &str = "default";
const LOADING: &str = "mooncake-loading";

/// What an engine says about its model.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Observation {
    /// The path or hub name that it has loaded. vLLM keeps the one that it started with.
    pub(super) path: Option<String>,
    /// vLLM's weight version.
    pub(super) label: Option<String>,
    /// Its weights have been replaced since it loaded `path`.
    pub(super) is_relabeled: bool,
}

pub(super) struct Fault {
    pub(super) detail: String,
    /// Nothing listens at its address.
    pub(super) is_down: bool,
    /// It did not act on the request.
    pub(super) changed_nothing: bool,
}

impl From<String> for Fault {
    fn from(detail: String) -> Self {
        Self {
            detail,
            is_down: false,
            changed_nothing: false,
        }
    }
}

pub(super) enum Engine {
    Server(Box<Server>),
    Command(String, Duration),
}

pub(super) struct Server {
    is_vllm: bool,
    url: Url,
    lora: Option<String>,
    client: Client,
    api_key: Option<String>,
    admin_key: Option<String>,
    load_timeout: Duration,
    /// Cleared once it is known that no earlier run has left vLLM paused.
    may_be_paused: AtomicBool,
}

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

impl Engine {
    /// `None` if the options name no engine.
    pub(super) fn new(args: &FollowArgs) -> Result<Option<Self>, Failure> {
        let Some(url) = args.sglang.as_ref().or(args.vllm.as_ref()) else {
            return Ok(args
                .exec
                .clone()
                .map(|command| Self::Command(command, args.load_timeout)));
        };
        let (direct, proxied) = http::clients(&Credentials::default(), url.scheme() == "https")?;
        let admin_key = key(args.admin_key_file.as_deref(), "SGLANG_ADMIN_API_KEY")?;
        Ok(Some(Self::Server(Box::new(Server {
            is_vllm: args.vllm.is_some(),
            url: url.clone(),
            lora: args.lora.clone(),
            client: if http::is_loopback(url) { direct } else { proxied },
            api_key: key(args.api_key_file.as_deref(), "MOONCAKE_ENGINE_API_KEY")?,
            admin_key: admin_key.filter(|_| args.sglang.is_some()),
            load_timeout: args.load_timeout,
            may_be_paused: AtomicBool::new(true),
        }))))
    }

    pub(super) fn name(&self) -> String {
        match self {
            Self::Server(server) => {
                let adapter = server
                    .lora
                    .as_ref()
                    .map_or(String::new(), |name| format!(" {name}"));
                format!("{}{adapter}", server.url.authority())
            }
            // The command itself may hold a secret.
            Self::Command(command, _) => {
                format!(
                    "exec-{:.8}",
                    mooncake_proto::digest::Digest::sha256(command.as_bytes()).to_string()
                )
            }
        }
    }

    /// Whether it only replaces the values of the tensors that it has.
    pub(super) fn reloads_in_place(&self) -> bool {
        matches!(self, Self::Server(server) if server.lora.is_none())
    }

    /// `None` if it cannot be asked.
    pub(super) async fn observe(&self) -> Result<Option<Observation>, Fault> {
        match self {
            Self::Server(server) => server.observe().await.map(Some),
            Self::Command(..) => Ok(None),
        }
    }

    /// Succeeds only if the engine then says that it has the version. Returns what it says.
    pub(super) async fn load(
        &self,
        pin: &str,
        version: &Version,
        previous: Option<&Version>,
        difference: Option<&str>,
    ) -> Result<Option<Observation>, Fault> {
        match self {
            Self::Server(server) => server.load(version).await.map(Some),
            Self::Command(text, limit) => {
                let mut command = tokio::process::Command::new("/bin/sh");
                command
                    .args(["-c", text])
                    .env("MOONCAKE_PIN", pin)
                    .env("MOONCAKE_MODEL_PATH", &version.path)
                    .env("MOONCAKE_MODEL_ID", &version.model.model_id)
                    .env("MOONCAKE_REVISION", &version.model.revision)
                    .env(
                        "MOONCAKE_PREVIOUS_PATH",
                        previous.map_or(Path::new(""), |previous| &previous.path),
                    )
                    .env("MOONCAKE_NEEDS_RESTART", difference.unwrap_or_default());
                run(command, *limit).await.map(|()| None).map_err(Fault::from)
            }
        }
    }
}

/// Kills a command and its children if it is dropped before the command has ended.
struct Group(Option<Pid>);

impl Drop for Group {
    fn drop(&mut self) {
        if let Some(pid) = self.0 {
            let _ = kill_process_group(pid, Signal::KILL);
        }
    }
}

async fn run(mut command: tokio::process::Command, limit: Duration) -> Result<(), String> {
    // Standard output is for the lines of `follow` itself.
    let child = command
        .stdin(Stdio::null())
        .stdout(std::io::stderr())
        .process_group(0)
        .spawn();
    let mut child = child.map_err(|error| format!("cannot run /bin/sh: {error}"))?;
    let mut group = Group(child.id().and_then(|id| Pid::from_raw(id as i32)));
    let ended = tokio::time::timeout(limit, child.wait()).await;
    let status = ended.map_err(|_| format!("the command did not end within --load-timeout ({limit:?})"))?;
    group.0 = None;
    match status.map_err(|error| error.to_string())? {
        status if status.success() => Ok(()),
        status => Err(format!("the command failed ({status})")),
    }
}

impl Server {
    async fn observe(&self) -> Result<Observation, Fault> {
        let text = |value: &Value| value.as_str().map(str::to_owned);
        let mut seen = Observation::default();
        if let Some(name) = &self.lora {
            let models = self.get("v1/models").await?;
            let mut cards = models["data"].as_array().into_iter().flatten();
            let card = cards.find(|card| card["id"] == **name && !card["parent"].is_null());
            seen.path = card.and_then(|card| text(&card["root"]));
            return Ok(seen);
        }
        if self.is_vllm {
            seen.label =
                text(&self.get("weight_info").await?["weight_version"]).filter(|label| label != UNLABELED);
            seen.is_relabeled = seen
                .label
                .as_ref()
                .is_some_and(|label| label == LOADING || label.contains('@'));
            seen.path = text(&self.get("v1/models").await?["data"][0]["root"]);
            // An earlier run was stopped between its last two calls.
            if self.may_be_paused.load(Relaxed) && seen.is_relabeled && seen.label.as_deref() != Some(LOADING)
            {
                self.post("resume", json!({})).await?;
            }
            self.may_be_paused.store(false, Relaxed);
        } else {
            seen.path = text(&self.get("model_info").await?["model_path"]);
        }
        match seen.path {
            Some(_) => Ok(seen),
            None => Err(format!(
                "{} does not say which model it has. Is it the right kind of server?",
                self.url
            )
            .into()),
        }
    }

    async fn load(&self, version: &Version) -> Result<Observation, Fault> {
        let (path, label) = (version.path.to_string_lossy(), label(&version.model));
        let mut calls = Vec::new();
        match (&self.lora, self.is_vllm) {
            (None, false) => calls.push((
                "update_weights_from_disk",
                json!({"model_path": path, "weight_version": label}),
            )),
            // After a failure it stays paused, so no request sees a mixture.
            (None, true) => calls.extend([
                ("pause?mode=keep", json!({})),
                ("update_weight_version", json!({"new_version": LOADING})),
                (
                    "collective_rpc",
                    json!({"method": "reload_weights", "kwargs": {"weights_path": path}}),
                ),
                ("update_weight_version", json!({"new_version": label})),
                ("resume", json!({})),
            ]),
            (Some(name), false) => {
                if self.observe().await?.path.is_some() {
                    calls.push(("unload_lora_adapter", json!({"lora_name": name})));
                }
                calls.push(("load_lora_adapter", json!({"lora_name": name, "lora_path": path})));
            }
            (Some(name), true) => {
                calls.push((
                    "v1/load_lora_adapter",
                    json!({"lora_name": name, "lora_path": path, "load_inplace": true}),
                ));
            }
        }
        for (done, (route, body)) in calls.into_iter().enumerate() {
            self.post(route, body).await.map_err(|fault| Fault {
                changed_nothing: fault.changed_nothing && done == 0,
                ..fault
            })?;
        }
        let seen = self.observe().await.map_err(|fault| Fault::from(fault.detail))?;
        match seen.label.as_ref().or(seen.path.as_ref()) {
            Some(has) if *has == label || *has == path => Ok(seen),
            has => Err(format!(
                "the engine accepted it, but says that it has {:?}",
                cut(has.map_or("nothing", |has| has))
            )
            .into()),
        }
    }

    fn route(&self, route: &str) -> Url {
        self.url.join(route).expect("a relative path")
    }

    async fn get(&self, route: &str) -> Result<Value, Fault> {
        let request = self.client.get(self.route(route)).timeout(READ_TIMEOUT);
        self.call(route, request, self.api_key.as_ref().or(self.admin_key.as_ref()))
            .await
    }

    async fn post(&self, route: &str, body: Value) -> Result<Value, Fault> {
        let request = self
            .client
            .post(self.route(route))
            .json(&body)
            .timeout(self.load_timeout);
        self.call(route, request, self.admin_key.as_ref().or(self.api_key.as_ref()))
            .await
    }

    async fn call(
        &self,
        route: &str,
        mut request: RequestBuilder,
        key: Option<&String>,
    ) -> Result<Value, Fault> {
        if let Some(key) = key {
            request = request.bearer_auth(key);
        }
        let broken = |error: reqwest::Error| Fault {
            is_down: error.is_connect() && !error.is_timeout(),
            changed_nothing: error.is_connect(),
            detail: format!(
                "cannot reach the engine at {}: {}",
                self.url,
                http::describe(error)
            ),
        };
        let (mut response, mut bytes) = (request.send().await.map_err(broken)?, Vec::new());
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
        let advice = match (status.as_u16(), self.is_vllm, &self.lora) {
            (401 | 403, false, _) => Some(
                "Start SGLang with --admin-api-key, and pass its keys with --admin-key-file and --api-key-file",
            ),
            (401 | 403, true, _) => Some("Pass its key with --api-key-file"),
            (404, true, None) => Some("Start vLLM with VLLM_SERVER_DEV_MODE=1"),
            (404, true, Some(_)) => {
                Some("Start vLLM with --enable-lora and VLLM_ALLOW_RUNTIME_LORA_UPDATING=1")
            }
            (404, false, _) => Some("Check that this is SGLang's own address"),
            _ => None,
        };
        let text = String::from_utf8_lossy(&bytes);
        let reasons = [
            &body["message"],
            &body["error_message"],
            &body["error"]["message"],
            &body["error"],
        ];
        let reason = reasons.into_iter().find_map(Value::as_str).unwrap_or(&text);
        Err(Fault {
            detail: format!(
                "the engine responded {status} to /{route}: {}{}",
                cut(reason.trim().trim_end_matches('.')),
                advice.map_or(String::new(), |advice| format!(". {advice}"))
            ),
            is_down: false,
            changed_nothing: advice.is_some(),
        })
    }
}
