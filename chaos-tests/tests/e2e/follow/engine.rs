//! A mock of the reload routes of SGLang and vLLM. `./test.sh engines` runs a real SGLang.

use anyhow::Result;
use axum::{
    Json, Router,
    extract::State,
    http::{HeaderMap, Method, StatusCode, Uri},
};
use parking_lot::Mutex;
use serde_json::{Value, json};
use std::sync::Arc;

pub(super) const KEY: &str = "admin-key";

#[derive(Default)]
pub(super) struct Engine {
    /// What it was started with, or what SGLang has reloaded.
    pub(super) path: String,
    /// The directory whose weights it has.
    pub(super) weights: String,
    pub(super) label: Option<String>,
    pub(super) adapter: Option<String>,
    pub(super) is_paused: bool,
    /// Loading this directory fails halfway.
    pub(super) breaks_on: Option<String>,
    /// The paths of the POST requests.
    pub(super) calls: Vec<String>,
}

pub(super) type Shared = Arc<Mutex<Engine>>;

/// Returns its URL too.
pub(super) async fn start(path: &str) -> Result<(Shared, String)> {
    let engine = Shared::default();
    engine.lock().restart(path);
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
    let url = format!("http://{}", listener.local_addr()?);
    tokio::spawn(
        axum::serve(
            listener,
            Router::new().fallback(respond).with_state(engine.clone()),
        )
        .into_future(),
    );
    Ok((engine, url))
}

impl Engine {
    pub(super) fn restart(&mut self, path: &str) {
        *self = Self {
            path: path.into(),
            weights: path.into(),
            ..Self::default()
        };
    }

    fn load(&mut self, path: &Value) -> Option<()> {
        self.weights = "a blend".into();
        self.weights = path
            .as_str()
            .filter(|path| Some(*path) != self.breaks_on.as_deref())?
            .into();
        Some(())
    }

    fn post(&mut self, route: &str, body: &Value) -> Option<()> {
        let text = |value: &Value| value.as_str().map(String::from);
        match route {
            "/update_weights_from_disk" => {
                self.load(&body["model_path"])?;
                self.path = self.weights.clone();
            }
            "/pause?mode=keep" | "/resume" => self.is_paused = route != "/resume",
            "/collective_rpc" if self.is_paused && body["method"] == "reload_weights" => {
                self.load(&body["kwargs"]["weights_path"])?
            }
            "/update_weight_version" => self.label = text(&body["new_version"]),
            "/unload_lora_adapter" => drop(self.adapter.take()?),
            "/load_lora_adapter" | "/v1/load_lora_adapter"
                if self.adapter.is_none() || body["load_inplace"] == true =>
            {
                self.adapter = text(&body["lora_path"])
            }
            _ => return None,
        }
        Some(())
    }
}

async fn respond(
    State(engine): State<Shared>,
    method: Method,
    uri: Uri,
    headers: HeaderMap,
    body: String,
) -> (StatusCode, Json<Value>) {
    let mut engine = engine.lock();
    if method == Method::GET {
        let adapter = engine
            .adapter
            .iter()
            .map(|path| json!({"id": "style", "root": path, "parent": "base"}));
        let cards = Vec::from_iter(
            [json!({"id": "base", "root": engine.path})]
                .into_iter()
                .chain(adapter),
        );
        let label = engine.label.as_deref().unwrap_or("default");
        return (
            StatusCode::OK,
            Json(json!({"model_path": engine.path, "weight_version": label, "data": cards})),
        );
    }
    if headers
        .get("authorization")
        .is_none_or(|value| *value != format!("Bearer {KEY}"))
    {
        return (StatusCode::UNAUTHORIZED, Json(json!({"error": "Unauthorized"})));
    }
    engine.calls.push(uri.to_string());
    match engine.post(&uri.to_string(), &serde_json::from_str(&body).unwrap_or_default()) {
        Some(()) => (StatusCode::OK, Json(json!({"success": true}))),
        None => (
            StatusCode::BAD_REQUEST,
            Json(json!({"success": false, "message": "out of memory"})),
        ),
    }
}
