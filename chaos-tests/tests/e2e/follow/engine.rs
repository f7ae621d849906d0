//! A mock of the reload routes of SGLang and vLLM. `./test.sh engines` runs the real engines.

use anyhow::Result;
use axum::{
    Json, Router,
    extract::{ConnectInfo, State, connect_info::Connected},
    http::{HeaderMap, Method, StatusCode, Uri},
    serve::IncomingStream,
};
use parking_lot::Mutex;
use serde_json::{Value, json};
use std::{
    sync::Arc,
    time::{Duration, Instant},
};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

pub(super) const KEY: &str = "admin-key";

#[derive(Default)]
pub(super) struct Engine {
    /// The model path that the engine was started with, or that SGLang has reloaded.
    pub(super) path: String,
    /// The directory whose weights the engine has loaded.
    pub(super) weights: String,
    pub(super) label: Option<String>,
    pub(super) adapter: Option<String>,
    /// vLLM's worker knows the adapter by this number, which a replacement in place keeps.
    pub(super) adapter_number: u32,
    /// How many adapters the engine lists in addition to `adapter`.
    pub(super) other_adapters: usize,
    /// vLLM's prefix cache has entries of an adapter that has been replaced.
    pub(super) is_cache_stale: bool,
    /// vLLM lacks the route that resets that cache, as it does outside its development mode.
    pub(super) lacks_cache_reset: bool,
    /// The release that `/version` reports.
    pub(super) release: &'static str,
    pub(super) is_paused: bool,
    /// Loading this directory fails halfway.
    pub(super) breaks_on: Option<String>,
    /// Every load fails halfway.
    pub(super) always_breaks: bool,
    /// Every load is refused before it writes anything.
    pub(super) cannot_reload: bool,
    /// The engine fails its health check while it has loaded the weights in this directory.
    pub(super) unhealthy_with: Option<String>,
    pub(super) load_time: Duration,
    /// No load ends while this is set.
    pub(super) blocks_loads: bool,
    /// When each load of weights began and ended, and its directory.
    pub(super) loads: Vec<(Instant, Instant, String)>,
    /// The response to `/server_info`.
    pub(super) settings: Value,
    /// An unloaded adapter comes back unless generation is paused, as under traffic.
    pub(super) is_busy: bool,
    /// A request never finishes, so a drain does not end.
    pub(super) never_drains: bool,
    /// The paths of the POST requests.
    pub(super) calls: Vec<String>,
    /// Canceling this token closes the port, as a crash does.
    pub(super) crash: CancellationToken,
}

pub(super) type Shared = Arc<Mutex<Engine>>;

/// After a response with status 500, vLLM closes the connection without having announced that.
#[derive(Clone, Default)]
struct Connection {
    is_closing: Arc<Mutex<bool>>,
}

impl Connected<IncomingStream<'_, TcpListener>> for Connection {
    fn connect_info(_: IncomingStream<'_, TcpListener>) -> Self {
        Self::default()
    }
}

/// Starts a mock engine that has loaded `path`. Returns its state and its URL.
pub(super) async fn start(path: &str) -> Result<(Shared, String)> {
    let engine = Shared::default();
    engine.lock().restart(path);
    // After a crash, no other test's engine may respond at this address.
    let listener = TcpListener::bind(mooncake_testing::reserve_port()).await?;
    let url = format!("http://{}", listener.local_addr()?);
    tokio::spawn(
        axum::serve(
            listener,
            Router::new()
                .fallback(respond)
                .with_state(engine.clone())
                .into_make_service_with_connect_info::<Connection>(),
        )
        .with_graceful_shutdown(engine.lock().crash.clone().cancelled_owned())
        .into_future(),
    );
    Ok((engine, url))
}

impl Engine {
    pub(super) fn restart(&mut self, path: &str) {
        *self = Self {
            path: path.into(),
            weights: path.into(),
            release: "0.36.0",
            settings: json!({"vllm_config": {}}),
            ..Self::default()
        };
    }

    fn load(&mut self, path: &Value) -> Option<()> {
        (!self.cannot_reload).then_some(())?;
        self.weights = "a blend".into();
        self.weights = path
            .as_str()
            .filter(|path| !self.always_breaks && Some(*path) != self.breaks_on.as_deref())?
            .into();
        Some(())
    }

    fn post(&mut self, route: &str, body: &Value) -> Option<()> {
        let text = |value: &Value| value.as_str().map(String::from);
        match route {
            "/update_weights_from_disk" => {
                self.load(&body["model_path"])?;
                (self.path, self.label) = (self.weights.clone(), text(&body["weight_version"]));
            }
            "/pause?mode=keep" | "/pause?mode=wait" | "/pause?mode=abort" | "/pause_generation" => {
                self.is_paused = true
            }
            "/resume" | "/continue_generation" => self.is_paused = false,
            "/unload_lora_adapter" if self.is_busy && !self.is_paused => {}
            "/collective_rpc" if self.is_paused && body["method"] == "reload_weights" => {
                self.load(&body["kwargs"]["weights_path"])?
            }
            "/update_weight_version" => self.label = text(&body["new_version"]),
            "/reset_prefix_cache?reset_running_requests=true" => self.is_cache_stale = false,
            "/unload_lora_adapter" | "/v1/unload_lora_adapter" => drop(self.adapter.take()?),
            "/load_lora_adapter" | "/v1/load_lora_adapter"
                if self.adapter.is_none() || body["load_inplace"] == true =>
            {
                self.is_cache_stale |= self.adapter_number > 0;
                self.adapter_number += u32::from(self.adapter.is_none());
                self.adapter = text(&body["lora_path"])
            }
            _ => return None,
        }
        Some(())
    }
}

async fn respond(
    State(engine): State<Shared>,
    ConnectInfo(connection): ConnectInfo<Connection>,
    method: Method,
    uri: Uri,
    headers: HeaderMap,
    body: String,
) -> (StatusCode, Json<Value>) {
    // `follow` treats this status as a lost request.
    if *connection.is_closing.lock() {
        return (StatusCode::BAD_GATEWAY, Json(Value::Null));
    }
    if uri.query() == Some("mode=wait") && engine.lock().never_drains {
        return std::future::pending().await;
    }
    let body: Value = serde_json::from_str(&body).unwrap_or_default();
    if let Some(path) = body.get("model_path").or(body.pointer("/kwargs/weights_path")) {
        let (start, load_time) = (Instant::now(), engine.lock().load_time);
        engine
            .lock()
            .loads
            .push((start, start + load_time, path.as_str().unwrap().into()));
        tokio::time::sleep(load_time).await;
        while engine.lock().blocks_loads {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }
    let mut engine = engine.lock();
    if uri.path() == "/server_info" {
        return (StatusCode::OK, Json(engine.settings.clone()));
    }
    if uri.path().starts_with("/health") && engine.unhealthy_with.as_ref() == Some(&engine.weights) {
        return (StatusCode::SERVICE_UNAVAILABLE, Json(Value::Null));
    }
    if uri.path() == "/reset_prefix_cache" && (engine.lacks_cache_reset || method == Method::GET) {
        let status = match engine.lacks_cache_reset {
            true => StatusCode::NOT_FOUND,
            false => StatusCode::METHOD_NOT_ALLOWED,
        };
        return (status, Json(json!({"detail": status.canonical_reason()})));
    }
    if method == Method::GET {
        let others = (0..engine.other_adapters)
            .map(|at| json!({"id": at.to_string(), "root": "other", "parent": "base"}));
        let adapter = engine
            .adapter
            .iter()
            .map(|path| json!({"id": "style", "root": path, "parent": "base"}));
        let cards = Vec::from_iter(
            [json!({"id": "base", "root": engine.path})]
                .into_iter()
                .chain(adapter)
                .chain(others),
        );
        let label = engine.label.as_deref().unwrap_or("default");
        return (
            StatusCode::OK,
            Json(
                json!({"model_path": engine.path, "weight_version": label, "data": cards, "version": engine.release,
                    "is_paused": engine.is_paused, "is_sleeping": engine.is_paused}),
            ),
        );
    }
    if headers
        .get("authorization")
        .is_none_or(|value| *value != format!("Bearer {KEY}"))
    {
        return (StatusCode::UNAUTHORIZED, Json(json!({"error": "Unauthorized"})));
    }
    engine.calls.push(uri.to_string());
    let message = if engine.cannot_reload {
        "load_format='unsupported' does not support iterating weights by checkpoint name"
    } else {
        "out of memory"
    };
    match engine.post(&uri.to_string(), &body) {
        Some(()) => (StatusCode::OK, Json(json!({"success": true}))),
        // vLLM's Rust frontend puts a call id in the error message, so the same failure never has the same text.
        None if uri.path() == "/collective_rpc" => {
            *connection.is_closing.lock() = true;
            let message = format!(
                "collective_rpc failed (call_id={}): {message}",
                engine.calls.len()
            );
            (
                StatusCode::INTERNAL_SERVER_ERROR,
                Json(json!({"error": {"message": message}})),
            )
        }
        None => (
            StatusCode::BAD_REQUEST,
            Json(json!({"success": false, "message": message})),
        ),
    }
}
