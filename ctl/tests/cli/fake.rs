//! A fake master on loopback, whose responses the test supplies.

use axum::{
    Router,
    body::{Body, Bytes},
    http::{Method, StatusCode, Uri},
    response::{IntoResponse, Response},
};
use mooncake_proto::api::{Problem, ProblemCode};
use serde::Serialize;
use std::{
    collections::HashMap,
    net::SocketAddr,
    sync::{Arc, Mutex},
};

/// A request that the fake master has received.
#[derive(Clone, Debug)]
pub struct Request {
    pub method: Method,
    pub path: String,
    pub query: HashMap<String, String>,
    pub body: serde_json::Value,
    /// The request's position among all received requests, counted from 0.
    pub number: usize,
}

impl Request {
    /// Returns the method and the path, such as `GET /path`.
    pub fn line(&self) -> String {
        format!("{} {}", self.method, self.path)
    }
}

pub struct Fake {
    pub url: String,
    pub log: Arc<Mutex<Vec<Request>>>,
    task: tokio::task::JoinHandle<()>,
}

impl Drop for Fake {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Fake {
    pub async fn start(handler: impl Fn(&Request) -> Response + Clone + Send + Sync + 'static) -> Self {
        let log = Arc::<Mutex<Vec<Request>>>::default();
        let seen = log.clone();
        let app = Router::new().fallback(move |method: Method, uri: Uri, body: Bytes| {
            let mut log = seen.lock().unwrap();
            let full = url::Url::parse("http://x")
                .unwrap()
                .join(&uri.to_string())
                .unwrap();
            let request = Request {
                method,
                path: uri.path().to_owned(),
                query: full.query_pairs().into_owned().collect(),
                body: serde_json::from_slice(&body).unwrap_or_default(),
                number: log.len(),
            };
            log.push(request.clone());
            drop(log);
            let answer = handler(&request);
            async move { answer }
        });
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let task = tokio::spawn(async move { axum::serve(listener, app).await.unwrap() });
        Self { url, log, task }
    }

    /// The bodies of the POST requests whose path ends with `suffix`.
    pub fn posted(&self, suffix: &str) -> Vec<serde_json::Value> {
        let log = self.log.lock().unwrap();
        log.iter()
            .filter(|r| r.method == Method::POST && r.path.ends_with(suffix))
            .map(|r| r.body.clone())
            .collect()
    }

    pub fn lines(&self) -> Vec<String> {
        self.log.lock().unwrap().iter().map(Request::line).collect()
    }
}

/// A port on which nobody listens.
pub fn nobody() -> SocketAddr {
    mooncake_testing::reserve_port()
}

pub fn ok(value: impl Serialize) -> Response {
    (StatusCode::OK, serde_json::to_string(&value).unwrap()).into_response()
}

/// A response that never ends, as from a frozen master behind a balancer.
pub fn frozen() -> Response {
    Body::from_stream(futures_util::stream::pending::<std::io::Result<Bytes>>()).into_response()
}

pub fn problem(code: ProblemCode, detail: &str) -> Response {
    refuse(&Problem::new(code, detail))
}

pub fn refuse(problem: &Problem) -> Response {
    let status = StatusCode::from_u16(problem.status).unwrap();
    (
        status,
        [("content-type", "application/problem+json")],
        serde_json::to_string(problem).unwrap(),
    )
        .into_response()
}
