//! Reads a cluster's term, metrics and job changes, for the benchmarks.

use super::{Cluster, JOBS_PATH};
use anyhow::{Context, Result};
use serde_json::Value;
use std::time::Duration;

impl Cluster {
    /// The Raft term that the leader reports.
    pub async fn term(&mut self) -> Result<u64> {
        let leader = self.leader().await?;
        let url = format!("{}/leaderz", self.endpoints[leader]);
        term(&self.http.get(url).send().await?)
    }

    /// A counter or gauge of one client, by its full name with labels.
    pub async fn client_metric(&self, client: usize, name: &str) -> Result<u64> {
        self.metric(&self.client_endpoints[client], name).await
    }

    /// A counter or gauge of one master, by its full name with labels.
    pub async fn master_metric(&self, master: usize, name: &str) -> Result<u64> {
        self.metric(&self.endpoints[master], name).await
    }

    async fn metric(&self, endpoint: &str, name: &str) -> Result<u64> {
        let url = format!("{endpoint}/metrics");
        let text = self.http.get(url).send().await?.text().await?;
        let value = text
            .lines()
            .filter_map(|line| line.rsplit_once(' '))
            .find(|(of, _)| *of == name)
            .with_context(|| format!("{endpoint} has no {name} in\n{text}"))?
            .1;
        Ok(value.parse::<f64>()? as u64)
    }

    /// Long-polls the job. Returns its status once its version exceeds `since`, it has ended, or `wait` has passed.
    pub async fn job_after(&mut self, id: &str, since: u64, wait: Duration) -> Result<Value> {
        let wait_ms = wait.as_millis().max(1);
        self.get(&format!("{JOBS_PATH}?job_id={id}&since={since}&wait={wait_ms}ms"))
            .await
    }
}

/// The Raft term in a master's response.
pub fn term(answer: &reqwest::Response) -> Result<u64> {
    let header = answer
        .headers()
        .get("x-mooncake-term")
        .context("no x-mooncake-term")?;
    Ok(header.to_str()?.parse()?)
}
