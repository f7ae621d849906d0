//! Equivalent forms of a request, such as other JSON encodings or another file order, have the same effect.

use crate::{JOB, bed::Bed};
use anyhow::Result;
use mooncake_testbed::{Cluster, ClusterOptions, Model, assert_status};
use mooncake_testing::eventually;
use rand::{
    RngExt, SeedableRng,
    rngs::StdRng,
    seq::{IndexedRandom, SliceRandom},
};
use serde_json::{Map, Value, json};
use std::collections::BTreeSet;

const JOBS: &str = "model-distribution/jobs";
const FILES: [(&str, u64); 3] = [("a.bin", 1000), ("b.bin", 1000), ("empty", 0)];
const SPELLINGS: usize = 16;

struct Speller {
    openapi: Value,
    rng: StdRng,
}

impl Speller {
    /// Returns the fields of the schema and of its alternatives. For a list, it returns the fields of its items.
    fn fields(&self, schema: &Value) -> Map<String, Value> {
        let target = schema["$ref"]
            .as_str()
            .and_then(|to| self.openapi.pointer(&to[1..]));
        let parts = schema["oneOf"]
            .as_array()
            .into_iter()
            .flatten()
            .chain(target)
            .chain(schema.get("items"));
        let own = schema["properties"].as_object().cloned().unwrap_or_default();
        parts.flat_map(|part| self.fields(part)).chain(own).collect()
    }

    /// Shuffles fields and files, adds space, writes integers as floats, and sets absent fields to null.
    fn respell(&mut self, value: &Value, schema: &Value) -> String {
        let space = ["", " ", "\r\n\t"].choose(&mut self.rng).unwrap();
        let text = match value {
            Value::Number(number) => format!(
                "{number}{}",
                ["", ".0", "e0", ".00E+0"].choose(&mut self.rng).unwrap()
            ),
            Value::Array(items) => {
                let mut items = Vec::from_iter(items.iter().map(|item| self.respell(item, schema)));
                if value[0].get("path").is_some() {
                    items.shuffle(&mut self.rng);
                }
                format!("[{}]", items.join(","))
            }
            Value::Object(given) => {
                let known = self.fields(schema);
                let mut names = Vec::from_iter(given.keys());
                names.extend(
                    known
                        .keys()
                        .filter(|name| !given.contains_key(*name) && self.rng.random()),
                );
                names.shuffle(&mut self.rng);
                let field = |name: &String| {
                    let text = self.respell(&value[name], known.get(name).unwrap_or_default());
                    format!("{name:?}{space}:{text}")
                };
                format!("{{{}}}", Vec::from_iter(names.into_iter().map(field)).join(","))
            }
            other => other.to_string(),
        };
        format!("{space}{text}{space}")
    }
}

async fn post(cluster: &Cluster, path: &str, body: impl ToString) -> Result<(u16, Value)> {
    let request = cluster
        .http
        .post(format!("{}/api/v1/{path}", cluster.endpoints[0]));
    let response = request
        .header("content-type", "application/json")
        .body(body.to_string())
        .send()
        .await?;
    Ok((response.status().as_u16(), response.json().await?))
}

#[tokio::test]
async fn every_route_gives_the_same_response_to_equivalent_json_encodings_of_a_request() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let source = directory.path().display().to_string();
    let mut cluster = Cluster::prepare(&ClusterOptions {
        masters: 1,
        clients: 1,
        allow_sources: vec![source.clone(), "push://".into()],
        ..ClusterOptions::calm()
    })?;
    cluster.secure()?;
    cluster.start_all().await?;
    let node = cluster.nodes[0].clone();
    let job = Model::create(directory.path(), "m", &FILES)?.request("job", &source, &node, &[&node])?;
    let (model, mut pushed, mut doomed) = (
        job["model"].clone(),
        job["manifest"].clone(),
        Model::existing(directory.path(), "doomed").request("doomed", "/forbidden", &node, &[&node])?,
    );
    (pushed["revision"], doomed["priority"]) = (json!("pushed"), json!(-1));
    (0..FILES.len()).for_each(|file| pushed["files"][file]["download_url"] = json!("push://"));
    let member = cluster.get("/api/v1/cluster").await?["members"][0].take();
    let mut with_extra = model.clone();
    with_extra["extra"] = json!(true);
    let requests = [
        (JOBS, doomed),
        (
            "model-distribution/jobs/{job_id}/retry",
            json!({"job_id": "retry"}),
        ),
        (JOBS, job.clone()),
        (
            JOBS,
            json!({"job_id": "listed", "source": source, "count": 1, "policy": {"max_attempts": 2, "extra": true}}),
        ),
        (
            "pushes",
            json!({"job_id": "push", "manifest": pushed, "count": 1, "policy": {"deadline_s": 1, "extra": true}}),
        ),
        ("models/verify", json!({"job_id": "verify", "model": with_extra})),
        (
            "models/delete",
            json!({"model": with_extra, "all": true, "generation": 1, "dry_run": true}),
        ),
        (
            "pins",
            json!({"name": "x", "manifest": job["manifest"], "settings": {"count": 1, "policy": {"extra": true}}, "min_ready": 1}),
        ),
        ("pins/{name}/rollback", json!({"to": with_extra})),
        ("pins/{name}/confirm", json!({"version": with_extra})),
        (
            "pins/{name}/use",
            json!({"versions": [{"model_ref": with_extra, "nodes": [node]}]}),
        ),
        (
            "tokens",
            json!({"name": "t", "role": "read", "team": "x", "sha256": "ab".repeat(32)}),
        ),
        ("teams/{name}/quota", json!({"quota_bytes": 1u64 << 40})),
        ("teams/{name}/quota", json!({"quota_bytes": null})),
        ("pins/{name}/transfer", json!({"team": null})),
        (
            "nodes/{node_id}/labels",
            json!({"assigned": {"rack": "a", "zone": null}}),
        ),
        (
            "models/prune",
            json!({"all": true, "keep": 2, "unused_for_s": 60, "dry_run": true}),
        ),
        ("drains", json!({"nodes": [node]})),
        ("keys/revoke", json!({"key": "ab".repeat(32), "force": true})),
        ("keys/unrevoke", json!({"key": "ab".repeat(32), "dry_run": true})),
        (
            "cluster/add",
            json!({"id": 1, "rpc_address": member["rpc_address"]}),
        ),
        ("cluster/promote", json!({"id": 1})),
        ("cluster/remove", json!({"id": 2})),
        ("cluster/transfer", json!({"to": 1})),
        (
            "cluster/set-address",
            json!({"id": 1, "rpc_address": member["rpc_address"], "http_address": member["http_address"]}),
        ),
    ];
    let openapi = cluster.get("/openapi.json").await?;
    let routes = openapi["paths"]
        .as_object()
        .unwrap()
        .iter()
        .filter(|(_, item)| item.to_string().contains("requestBody"));
    assert_eq!(
        BTreeSet::from_iter(routes.map(|(path, _)| path.trim_start_matches("/api/v1/"))),
        requests.iter().map(|(route, _)| *route).collect()
    );

    let mut speller = Speller {
        openapi: openapi.clone(),
        rng: StdRng::seed_from_u64(1),
    };
    for (route, body) in requests {
        let schema = &openapi["paths"][format!("/api/v1/{route}")]["post"]["requestBody"]["content"]["application/json"]
            ["schema"];
        assert!(!speller.fields(schema).is_empty(), "{route}");
        let path = route
            .replace("{job_id}", "doomed")
            .replace("{name}", "x")
            .replace("{node_id}", &node);
        let (status, first) = post(&cluster, &path, speller.respell(&body, schema)).await?;
        assert!(status <= 201, "{route}: {first}");
        assert_eq!(
            first["warnings"].to_string().contains("unknown_member"),
            body.to_string().contains("extra"),
            "{first}"
        );
        if let Some(id) = first["job_id"].as_str() {
            cluster.wait_ended(id, JOB).await?;
        }
        for mark in ["", "\u{feff}"].iter().cycle().take(SPELLINGS) {
            let text = format!("{mark}{}", speller.respell(&body, schema));
            // A pin may make progress between the two requests.
            eventually(&format!("the same response to {text}"), async || {
                let respelled = post(&cluster, &path, &text).await?;
                assert_eq!(respelled.0, 200, "{text}: {}", respelled.1);
                Ok(respelled == post(&cluster, &path, &body).await?)
            })
            .await?;
        }
    }
    Ok(())
}

#[tokio::test]
async fn manifest_in_another_order_is_downloaded_from_its_own_urls() -> Result<()> {
    let mut bed = Bed::start("order", &FILES, None).await?;
    let first = bed.request_from("/forbidden", "first", 0, &[0])?;
    let pin =
        json!({"name": "p", "manifest": first["manifest"], "settings": {"selector": {"pool": "empty"}}});
    assert_status(post(&bed.cluster, "pins", pin).await?, 201);
    let mut reversed = bed.request("reversed", 0, &[0, 1, 2])?;
    reversed["manifest"]["files"].as_array_mut().unwrap().reverse();
    let mut other = reversed.clone();
    other["manifest"]["files"][1]["checksum"] = json!("dummy");
    let (status, problem) = bed.cluster.post_job(&other).await?;
    let cause = "(kind of checksum, so the bytes cannot be compared)";
    assert!(status == 409 && problem.to_string().contains(cause), "{problem}");
    bed.cluster.create(&reversed).await?;
    bed.finish("reversed").await.map(drop)
}

#[tokio::test]
async fn location_header_contains_a_valid_forwarded_prefix_once_on_every_master() -> Result<()> {
    let bed = Bed::start("prefix", &FILES, None).await?;
    let job = bed.request("j", 0, &[0])?;
    for endpoint in &bed.cluster.endpoints {
        for (header, prefix) in [
            ("/a/", "/a"),
            ("/a, /b/c", "/a/b/c"),
            ("/", ""),
            ("//host", ""),
            ("/\\host", ""),
            ("/a/.%2e", ""),
            ("/a,b", ""),
            ("/a?b", ""),
        ] {
            let request = bed.cluster.http.post(format!("{endpoint}/api/v1/{JOBS}"));
            let response = request
                .header("x-forwarded-prefix", header)
                .json(&job)
                .send()
                .await?;
            assert_eq!(
                response.headers()["location"],
                format!("{prefix}/api/v1/{JOBS}/j")
            );
        }
    }
    Ok(())
}

#[tokio::test]
async fn job_retry_conflicts_if_another_manifest_now_has_its_model_name_and_revision() -> Result<()> {
    let mut bed = Bed::start("taken", &FILES, None).await?;
    let failed = bed.request_from("/forbidden", "failed", 0, &[0])?;
    assert_status(post(&bed.cluster, JOBS, &failed).await?, 201);
    bed.cluster.wait_ended("failed", JOB).await?;
    let mut manifest = failed["manifest"].clone();
    manifest["files"].as_array_mut().unwrap().reverse();
    let pin = json!({"name": "p", "manifest": manifest, "settings": {"selector": {"pool": "empty"}}});
    assert_status(post(&bed.cluster, "pins", pin).await?, 201);
    let (status, problem) = post(&bed.cluster, &format!("{JOBS}/failed/retry"), "{}").await?;
    assert_eq!(
        (status, &problem["code"]),
        (409, &json!("artifact_conflict")),
        "{problem}"
    );
    Ok(())
}
