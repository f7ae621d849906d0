//! Requests through the load balancer that are retried through faults, and are not recorded in the history.

use super::{ANSWER_TIMEOUT, Scene};
use anyhow::{Context, Result, ensure};
use mooncake_proto::api::{JobDetails, ModelList, ModelView};
use reqwest::{Method, StatusCode};
use serde_json::{Value, json};
use std::time::Duration;
use tokio::time::sleep;

const RETRY: Duration = Duration::from_millis(50);

pub(super) enum Outcome {
    /// A master decided the request. This has the response's body, or `None` if the request was refused.
    Decided(Option<Value>),
    /// The request may still take effect.
    Unknown,
}

impl Scene {
    /// Waits for the job to end.
    pub(super) async fn ended(&self, job: &str) -> Result<JobDetails> {
        let mut since = 0;
        loop {
            let path = format!("model-distribution/jobs/{job}?wait=1s&since={since}");
            let status = self.call(&path, None).await?;
            let status: JobDetails =
                serde_json::from_value(status.with_context(|| format!("job {job} is lost"))?)?;
            if status.status.is_terminal() {
                return Ok(status);
            }
            since = status.version;
        }
    }

    /// Deletes one copy, or all. Returns whether the request was accepted.
    pub(super) async fn delete(&self, model: &ModelView, node: Option<String>) -> Result<bool> {
        let request = json!({
            "model": model.model_ref,
            "generation": model.generation,
            "all": node.is_none(),
            "nodes": node.as_slice(),
        });
        Ok(self.call("models/delete", Some(&request)).await?.is_some())
    }

    pub(super) async fn listed(&self, model_id: &str) -> Result<Option<ModelView>> {
        let list = self.call(&format!("models?model_id={model_id}"), None).await?;
        let mut list: ModelList = serde_json::from_value(list.context("cannot list models")?)?;
        Ok(list.models.pop())
    }

    /// POSTs `body`, or GETs without one, and retries until a master decides the request. Returns `None` if it was
    /// refused.
    pub(super) async fn call(&self, path: &str, body: Option<&Value>) -> Result<Option<Value>> {
        let method = if body.is_some() { Method::POST } else { Method::GET };
        self.send(method, path, body).await
    }

    /// Like [`Scene::call`], with any method.
    pub(super) async fn send(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<Option<Value>> {
        loop {
            if let Outcome::Decided(body) = self.attempt(method.clone(), path, body).await? {
                return Ok(body);
            }
        }
    }

    /// Sends one request. Pauses if its outcome is unknown.
    pub(super) async fn attempt(&self, method: Method, path: &str, body: Option<&Value>) -> Result<Outcome> {
        let url = format!("{}/api/v1/{path}", self.endpoints[0].url);
        let mut request = self.http.request(method, &url);
        if let Some(body) = body {
            request = request.json(body);
        }
        if let Ok(response) = request.timeout(ANSWER_TIMEOUT).send().await
            && let status = response.status()
            && !matches!(status.as_u16(), 429 | 502..=504)
            && let Ok(body) = response.json::<Value>().await
        {
            ensure!(
                !matches!(
                    status,
                    StatusCode::BAD_REQUEST | StatusCode::INTERNAL_SERVER_ERROR
                ),
                "{url}: {body}"
            );
            return Ok(Outcome::Decided(status.is_success().then_some(body)));
        }
        sleep(RETRY).await;
        Ok(Outcome::Unknown)
    }
}
