//! Probes and metrics over plain HTTP. They name no pin, model or source.

use anyhow::Context;
use hyper::{Request, Response, StatusCode, header::CONTENT_TYPE};
use mooncake_proto::http;
use parking_lot::Mutex;
use prometheus_client::{
    encoding::text::encode,
    registry::{Metric, Registry},
};
use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use tokio::{net::TcpListener, time::Instant};

/// `/livez` fails when the main loop has not completed an iteration for this long.
const MAX_SILENCE: Duration = Duration::from_secs(120);
const LIMITS: http::Limits = http::Limits {
    connections: 64,
    head: Duration::from_secs(5),
    write: Duration::from_secs(5),
    http2_streams: None,
};
const METRICS_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

pub(crate) struct Health {
    heartbeat: Mutex<Instant>,
    is_ready: AtomicBool,
    registry: Mutex<Registry>,
}

impl Health {
    pub(crate) fn new() -> Self {
        Self {
            heartbeat: Mutex::new(Instant::now()),
            is_ready: AtomicBool::new(false),
            registry: Mutex::new(Registry::with_prefix("mooncake")),
        }
    }

    /// Records that the main loop has completed an iteration, whatever its outcome.
    pub(crate) fn beat(&self) {
        *self.heartbeat.lock() = Instant::now();
    }

    pub(crate) fn set_ready(&self, is_ready: bool) {
        self.is_ready.store(is_ready, Ordering::Relaxed);
    }

    /// Registers a new metric.
    pub(crate) fn metric<M: Metric + Clone + Default>(&self, name: &str, help: &str) -> M {
        let metric = M::default();
        self.registry.lock().register(name, help, metric.clone());
        metric
    }

    fn respond(&self, path: &str) -> Response<String> {
        let probe = |passes: bool| match passes {
            true => StatusCode::OK,
            false => StatusCode::SERVICE_UNAVAILABLE,
        };
        let mut response = Response::new(String::new());
        *response.status_mut() = match path {
            "/livez" => probe(self.heartbeat.lock().elapsed() < MAX_SILENCE),
            "/readyz" => probe(self.is_ready.load(Ordering::Relaxed)),
            "/metrics" => {
                let kind = METRICS_TYPE.parse().expect("a valid header");
                response.headers_mut().insert(CONTENT_TYPE, kind);
                probe(encode(response.body_mut(), &self.registry.lock()).is_ok())
            }
            _ => StatusCode::NOT_FOUND,
        };
        response
    }

    /// Serves the probes and metrics. Returns only if it cannot listen.
    pub(crate) async fn serve(self: Arc<Self>, address: Option<SocketAddr>) -> anyhow::Result<()> {
        let Some(address) = address else {
            return std::future::pending().await;
        };
        let listener = TcpListener::bind(address).await;
        let listener =
            listener.with_context(|| format!("cannot listen on {address}. Change --http-address"))?;
        let service = tower::service_fn(move |request: Request<_>| {
            std::future::ready(Ok::<_, !>(self.respond(request.uri().path())))
        });
        http::serve(listener, service, LIMITS, std::future::pending()).await;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn process_is_live_while_its_main_loop_keeps_running() {
        let health = Health::new();
        let probes = || ["/livez", "/readyz"].map(|path| health.respond(path).status().as_u16());
        assert_eq!(probes(), [200, 503]);
        health.set_ready(true);
        tokio::time::sleep(MAX_SILENCE).await;
        assert_eq!(probes(), [503, 200]);
        health.beat();
        assert_eq!(probes(), [200, 200]);
    }
}
