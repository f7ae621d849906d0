//! Scoped and expiring tokens, and the record of who did what.
//!
//! The token belongs to the team `own`. Every name of the other team contains [`FOREIGN`].

mod bytes;
mod records;
mod routes;
mod teams;

use crate::fleet::Fleet;
use anyhow::{Context, Result, ensure};
use mooncake_testbed::{ClusterOptions, Model, cluster::loopback};
use mooncake_testing::eventually;
use serde_json::{Value, json};
use std::{fs, path::PathBuf};

const OWN: &str = "own";
const FOREIGN: &str = "secret";
const JOBS: &str = "/api/v1/model-distribution/jobs";

/// A cluster with TLS, tokens and an audit log, whose nodes have hub endpoints and access logs.
struct Teams {
    fleet: Fleet,
    hubs: Vec<String>,
    admin: String,
    token: String,
}

impl Teams {
    async fn start(masters: usize, nodes: &[&str], environment: &[(&str, &str)]) -> Result<Self> {
        let mut fleet = Fleet::prepare(ClusterOptions {
            masters,
            clients: nodes.len(),
            ..ClusterOptions::calm()
        })
        .await?;
        fleet.cluster.secure()?;
        let (dir, mut hubs) = (fleet.cluster.dir().display().to_string(), Vec::new());
        for master in &mut fleet.cluster.masters {
            master.args_mut().push(format!("--audit-log={dir}/audit.jsonl"));
        }
        fleet.start_masters().await?;
        for (node, flags) in nodes.iter().enumerate() {
            let (hub, client) = (loopback(), &mut fleet.cluster.clients[node]);
            let logging = format!("--access-log={dir}/access.jsonl");
            client
                .args_mut()
                .extend([format!("--hub-address={hub}"), logging]);
            environment
                .iter()
                .for_each(|(name, value)| client.set_env(name, *value));
            fleet.join(node, flags).await?;
            hubs.push(format!("https://{hub}"));
        }
        let admin = fs::read_to_string(fleet.cluster.security().context("TLS")?.token_file())?;
        let mut teams = Self {
            fleet,
            hubs,
            admin,
            token: String::new(),
        };
        teams.token = teams.create_token("ci", json!({})).await?;
        Ok(teams)
    }

    /// Creates an `operate` token of the team `own`, with additional `fields`, and waits until the nodes know it.
    async fn create_token(&self, name: &str, fields: Value) -> Result<String> {
        let (url, dir) = (&self.fleet.source.url, self.fleet.sources.display());
        let sources = [format!("{url}/{OWN}/"), format!("{dir}/{OWN}")];
        let mut body = json!({"name": name, "role": "operate", "models": ["OWN/*"], "sources": sources});
        merge(&mut body, fields);
        let created = self.ok(&self.admin, "POST /api/v1/tokens", &body).await?;
        let token = created["token"].as_str().context("a token")?;
        for node in &self.fleet.cluster.client_endpoints {
            eventually("the node knows the token", async || {
                let (_, text) = self
                    .send_to(node, token, "GET /api/v1/catalog", &Value::Null)
                    .await?;
                Ok((text.contains("versions") || text.contains("expired")).then_some(()))
            })
            .await?;
        }
        Ok(token.into())
    }

    /// Sends a request. Fails if the response names the other team, unless the token is the admin's.
    async fn send_to(&self, base: &str, token: &str, route: &str, body: &Value) -> Result<(u16, String)> {
        let (method, path) = route.split_once(' ').context("a method")?;
        let request = self
            .fleet
            .cluster
            .http
            .request(method.parse()?, format!("{base}{path}"));
        let request = match body {
            Value::Null => request,
            body => request.json(body),
        };
        let response = request.bearer_auth(token).send().await?;
        let (status, headers) = (response.status().as_u16(), format!("{:?}", response.headers()));
        let text = response.text().await?;
        let (all, name) = (headers + &text, format!("{FOREIGN}/"));
        // An error may repeat the id of a job or pin that the caller has sent.
        let leaks =
            all.contains(&name) || (all.contains(FOREIGN) && !format!("{route}{body}").contains(FOREIGN));
        ensure!(
            token == self.admin || !leaks,
            "{route} names the other team: {all}"
        );
        Ok((status, text))
    }

    /// Sends a request to the last master, which forwards it unless it is the leader.
    async fn send(&self, token: &str, route: &str, body: &Value) -> Result<(u16, String)> {
        let master = self.fleet.cluster.endpoints.last().context("a master")?;
        self.send_to(master, token, route, body).await
    }

    async fn ok(&self, token: &str, route: &str, body: &Value) -> Result<Value> {
        let (status, text) = self.send(token, route, body).await?;
        ensure!(status < 300, "{route}: {status} {text}");
        Ok(serde_json::from_str(&text)?)
    }

    async fn get(&self, token: &str, path: &str) -> Result<Value> {
        self.ok(token, &format!("GET {path}"), &Value::Null).await
    }

    fn directory(&self, name: &str) -> PathBuf {
        self.fleet.sources.join(name)
    }

    /// The request for the model `TEAM/NAME` in the directory of that name, which is created if it is missing. The job is
    /// called `TEAM-NAME`, and node 0 downloads it over HTTP.
    fn request(&self, id: &str, nodes: &[usize]) -> Result<Value> {
        if !self.directory(id).exists() {
            Model::create(&self.directory(id), id, &[("w.bin", 300_000)])?;
        }
        let (all, base) = (
            &self.fleet.cluster.nodes,
            format!("{}/{id}", self.fleet.source.url),
        );
        let targets = Vec::from_iter(nodes.iter().map(|node| all[*node].as_str()));
        let mut body = Model::existing(&self.directory(id), id).request(
            &id.replace('/', "-"),
            &base,
            &all[0],
            &targets,
        )?;
        body["manifest"]["files"][0]["chunk_layout"]["object_prefix"] = id.replace('/', "-").into();
        body["policy"] = json!({"max_attempts": 1});
        Ok(body)
    }

    /// Creates a job, and returns its final status.
    async fn run(&self, token: &str, body: &Value) -> Result<Value> {
        let job = self.ok(token, &format!("POST {JOBS}"), body).await?;
        let path = format!("{JOBS}/{}", job["job_id"].as_str().context("an id")?);
        eventually("the job ends", async || {
            let job = self.get(token, &path).await?;
            Ok(["completed", "failed"]
                .iter()
                .any(|end| job["status"] == *end)
                .then_some(job))
        })
        .await
    }

    async fn stage(&self, token: &str, id: &str, nodes: &[usize]) -> Result<Value> {
        let body = self.request(id, nodes)?;
        let job = self.run(token, &body).await?;
        ensure!(job["status"] == "completed", "{job:#}");
        Ok(body)
    }

    fn pin_request(&self, name: &str, id: &str) -> Result<Value> {
        let settings = json!({"target_nodes": [self.fleet.cluster.nodes[0]]});
        Ok(json!({"name": name, "settings": settings, "manifest": self.request(id, &[0])?["manifest"]}))
    }

    /// Creates a pin, and waits until its version is current and on node 0.
    async fn pin(&self, token: &str, name: &str, id: &str) -> Result<()> {
        self.ok(token, "POST /api/v1/pins", &self.pin_request(name, id)?)
            .await?;
        eventually("the pin is ready", async || {
            let pin = self.get(token, &format!("/api/v1/pins/{name}")).await?;
            Ok((pin["status"] == "ready").then_some(()))
        })
        .await
    }

    /// Waits for a line in the `audit` or `access` log that has each value at its JSON pointer.
    async fn logged(&self, log: &str, fields: &[(&str, &str)]) -> Result<()> {
        let file = self.fleet.cluster.dir().join(format!("{log}.jsonl"));
        eventually(&format!("the {log} log has {fields:?}"), async || {
            let text = fs::read_to_string(&file)?;
            let mut lines = text
                .lines()
                .filter_map(|line| serde_json::from_str::<Value>(line).ok());
            let has_all = |line: Value| {
                fields
                    .iter()
                    .all(|(at, value)| line.pointer(at) == Some(&json!(value)))
            };
            Ok(lines.any(has_all).then_some(()))
        })
        .await
    }
}

fn model(id: &str) -> Value {
    json!({"model_id": id, "revision": "r1", "format": "bin", "provider": "test"})
}

fn merge(body: &mut Value, fields: Value) {
    for (name, value) in fields.as_object().into_iter().flatten() {
        body[name] = value.clone();
    }
}
