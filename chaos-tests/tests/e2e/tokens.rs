//! Bearer tokens, cross-site requests and the audit log on the masters.

use crate::JOB;
use anyhow::{Context, Result, ensure};
use mooncake_proto::digest::Digest;
use mooncake_testbed::{Cluster, ClusterOptions, assert_status};
use mooncake_testing::eventually;
use reqwest::RequestBuilder;
use serde_json::{Value, json};
use std::{collections::BTreeSet, fs, path::PathBuf, time::Duration};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

const ADMIN: &str = "7c1f0e5ab9d24c6f8a3b-admin";
const CREATE: &str = "POST /api/v1/tokens";
const WHOAMI: &str = "GET /api/v1/whoami";
const NODES: &str = "GET /api/v1/nodes";
/// A write without a body that ends in 404 once it is allowed.
const CANCEL: &str = "POST /api/v1/model-distribution/jobs/none/cancel";

/// The lowest role for every route, in ascending order. Add each new route here.
const ACCESS: [(&str, &[&str]); 4] = [
    (
        "public",
        &[
            "GET /health",
            "GET /leader",
            "GET /leaderz",
            "GET /livez",
            "GET /metrics",
            "GET /readyz",
            "GET /role",
        ],
    ),
    (
        "read",
        &[
            "GET /api/v1/cluster",
            "GET /api/v1/cluster/members",
            "GET /api/v1/fleet",
            "GET /api/v1/keys",
            "GET /api/v1/model-distribution/jobs",
            "GET /api/v1/model-distribution/jobs/{job_id}",
            "GET /api/v1/models",
            "GET /api/v1/models/copies",
            "GET /api/v1/models/deletions",
            "GET /api/v1/models/manifest",
            "GET /api/v1/models/refs",
            "GET /api/v1/nodes",
            "GET /api/v1/nodes/{node_id}",
            "GET /api/v1/nodes/{node_id}/labels",
            "GET /api/v1/objects",
            "GET /api/v1/overview",
            "GET /api/v1/pins",
            "GET /api/v1/pins/{name}",
            "GET /api/v1/pins/{name}/history",
            "GET /api/v1/teams",
            "GET /api/v1/whoami",
        ],
    ),
    (
        "operate",
        &[
            "DELETE /api/v1/nodes/{node_id}",
            "DELETE /api/v1/pins/{name}",
            "GET /api/v1/pushes/{job_id}",
            "POST /api/v1/model-distribution/jobs",
            "POST /api/v1/model-distribution/jobs/{job_id}/cancel",
            "POST /api/v1/model-distribution/jobs/{job_id}/retry",
            "POST /api/v1/models/delete",
            "POST /api/v1/models/prune",
            "POST /api/v1/models/verify",
            "POST /api/v1/drains",
            "POST /api/v1/nodes/{node_id}/drain",
            "POST /api/v1/nodes/{node_id}/labels",
            "POST /api/v1/nodes/{node_id}/undrain",
            "POST /api/v1/pins",
            "POST /api/v1/pins/{name}/begin",
            "POST /api/v1/pins/{name}/rollback",
            "POST /api/v1/pins/{name}/confirm",
            "POST /api/v1/pins/{name}/use",
            "POST /api/v1/pushes",
        ],
    ),
    (
        "admin",
        &[
            "DELETE /api/v1/tokens/{name}",
            "GET /api/v1/cluster/snapshot",
            "GET /api/v1/tokens",
            "POST /api/v1/cluster/add",
            "POST /api/v1/cluster/confirm-tokens",
            "POST /api/v1/cluster/drill/heal-failed/{id}",
            "POST /api/v1/cluster/promote",
            "POST /api/v1/cluster/remove",
            "POST /api/v1/cluster/set-address",
            "POST /api/v1/cluster/snapshot/saved",
            "POST /api/v1/cluster/transfer",
            "POST /api/v1/keys/revoke",
            "POST /api/v1/keys/unrevoke",
            "POST /api/v1/pins/{name}/transfer",
            "POST /api/v1/teams/{name}/quota",
            "POST /api/v1/tokens",
        ],
    ),
];

struct Fixture {
    cluster: Cluster,
    admin_file: PathBuf,
}

impl Fixture {
    async fn prepare(masters: usize) -> Result<Self> {
        let cluster = Cluster::prepare(&ClusterOptions {
            masters,
            clients: 1,
            ..ClusterOptions::calm()
        })?;
        let admin_file = cluster.dir().join("admin.token");
        fs::write(&admin_file, format!("\u{feff}{ADMIN} \r\n"))?;
        Ok(Self { cluster, admin_file })
    }

    async fn secured(masters: usize) -> Result<Self> {
        let mut this = Self::prepare(masters).await?;
        (0..masters).try_for_each(|master| this.start_secured(master))?;
        this.wait_ready().await?;
        Ok(this)
    }

    fn start_secured(&mut self, master: usize) -> Result<()> {
        let args = [
            format!("--admin-token-file={}", self.admin_file.display()),
            format!("--audit-log={}", self.audit_file(master).display()),
            "--log-filter=info,mooncake_master=trace,mooncake_proto=trace".into(),
        ];
        self.cluster.masters[master].start_with(&args)
    }

    async fn wait_ready(&mut self) -> Result<()> {
        self.cluster.wait_masters_ready().await?;
        self.cluster.leader().await?;
        eventually("the cluster supports tokens", async || {
            let (_, status) = send(self.request(0, "GET /api/v1/cluster/members", ADMIN)).await?;
            Ok(status["cluster_version"].as_u64() >= Some(4))
        })
        .await
    }

    /// Builds a request to a master. An empty `token` sends no `Authorization` header.
    fn request(&self, master: usize, route: &str, token: &str) -> RequestBuilder {
        let (method, path) = route.split_once(' ').unwrap();
        let url = format!("{}{path}", self.cluster.endpoints[master]);
        let request = self.cluster.http.request(method.parse().unwrap(), url);
        if token.is_empty() {
            request
        } else {
            request.bearer_auth(token)
        }
    }

    async fn status(&self, master: usize, route: &str, token: &str) -> Result<u16> {
        Ok(send(self.request(master, route, token)).await?.0)
    }

    async fn create(&self, master: usize, name: &str, role: &str) -> Result<String> {
        let body = json!({"name": name, "role": role});
        let (status, created) = send(self.request(master, CREATE, ADMIN).json(&body)).await?;
        ensure!(status == 201, "{created}");
        Ok(created["token"].as_str().context("no token")?.to_owned())
    }

    async fn ctl(&self, token: &str, command: &str) -> Result<(i32, String, String)> {
        let file = tempfile::NamedTempFile::new()?;
        fs::write(&file, token)?;
        let flag = format!("--token-file={}", file.path().display());
        let args: Vec<_> = [flag.as_str()].into_iter().chain(command.split(' ')).collect();
        self.cluster.ctl(&[0], &args).await
    }

    fn audit_file(&self, master: usize) -> PathBuf {
        self.cluster.dir().join(format!("audit-{master}.jsonl"))
    }

    fn audit(&self, master: usize) -> Result<Vec<Value>> {
        let text = fs::read_to_string(self.audit_file(master))?;
        Ok(text.lines().map(serde_json::from_str).collect::<Result<_, _>>()?)
    }

    /// The logs and data files that contain `text`.
    fn files_with(&self, text: &str) -> Result<Vec<PathBuf>> {
        let mut found = Vec::new();
        for entry in walkdir::WalkDir::new(self.cluster.dir()) {
            let path = entry?.into_path();
            if path.is_file()
                && path != self.admin_file
                && String::from_utf8_lossy(&fs::read(&path)?).contains(text)
            {
                found.push(path);
            }
        }
        Ok(found)
    }
}

async fn send(request: RequestBuilder) -> Result<(u16, Value)> {
    let response = request.send().await?;
    let status = response.status().as_u16();
    assert_eq!(response.headers().contains_key("www-authenticate"), status == 401);
    Ok((status, response.json().await.unwrap_or_default()))
}

#[tokio::test]
async fn every_route_requires_its_role_on_every_master() -> Result<()> {
    let bed = Fixture::secured(3).await?;
    let (_, document) = send(bed.request(0, "GET /openapi.json", "")).await?;
    let mut documented = BTreeSet::new();
    for (path, item) in document["paths"].as_object().context("no paths")? {
        for (method, operation) in item.as_object().context("no operations")? {
            let role = operation["security"][0]["token"][0].as_str().unwrap_or("public");
            documented.insert((format!("{} {path}", method.to_uppercase()), role));
        }
    }
    let classified = ACCESS
        .iter()
        .flat_map(|(role, routes)| routes.iter().map(|route| (route.to_string(), *role)))
        .collect();
    let different: Vec<_> = documented.symmetric_difference(&classified).collect();
    assert!(
        different.is_empty(),
        "ACCESS and /openapi.json differ: {different:?}"
    );

    let mut callers = vec![
        (0, String::new()),
        (0, Digest::sha256(ADMIN.as_bytes()).to_string()),
        (3, ADMIN.to_owned()),
    ];
    for (rank, (role, _)) in ACCESS.iter().enumerate().skip(1) {
        callers.push((rank, bed.create(0, role, role).await?));
    }
    for (required, (_, routes)) in ACCESS.iter().enumerate() {
        let spellings = routes.iter().flat_map(|route| {
            let route = route.replace(['{', '}'], "");
            let slash = if route.ends_with("/jobs") { "/" } else { "" };
            BTreeSet::from([route.replace("GET", "HEAD"), format!("{route}{slash}"), route])
        });
        for route in spellings {
            for (master, (rank, token)) in
                (0..3).flat_map(|master| callers.iter().map(move |caller| (master, caller)))
            {
                let status = bed.status(master, &route, token).await?;
                let expected: &[u16] = match *rank {
                    _ if route.ends_with("/leaderz") => &[200, 503],
                    rank if rank >= required => &[200, 400, 404, 415],
                    0 => &[401],
                    _ => &[403],
                };
                assert!(
                    expected.contains(&status),
                    "{route} as {} at master {master}: {status}",
                    ACCESS[*rank].0
                );
            }
        }
    }
    for master in 0..3 {
        let forwarded = bed
            .request(master, CANCEL, "")
            .header("x-mooncake-forwarded-by", "1");
        assert_status(send(forwarded).await?, 401);
    }
    Ok(())
}

#[tokio::test]
async fn token_creation_and_revocation_apply_on_every_master_and_survive_restarts() -> Result<()> {
    let mut bed = Fixture::secured(3).await?;
    let leader = bed.cluster.leader().await?;
    let follower = (leader + 1) % 3;
    let mut revoked = String::new();
    for _ in 0..10 {
        bed.cluster.masters[follower].freeze()?;
        revoked = bed.create(leader, "short-lived", "read").await?;
        bed.cluster.masters[follower].thaw()?;
        assert_eq!(bed.status(follower, WHOAMI, &revoked).await?, 200);
        assert_eq!(
            bed.status(leader, "DELETE /api/v1/tokens/short-lived", ADMIN)
                .await?,
            200
        );
        for master in 0..3 {
            assert_eq!(bed.status(master, NODES, &revoked).await?, 401);
        }
    }
    let kept = bed.create(follower, "kept", "read").await?;
    for master in 0..3 {
        bed.cluster.masters[master].kill();
        bed.start_secured(master)?;
    }
    bed.wait_ready().await?;
    let stale = "GET /api/v1/nodes?consistency=stale";
    for master in 0..3 {
        assert_eq!(bed.status(master, stale, &kept).await?, 200);
        assert_eq!(bed.status(master, stale, &revoked).await?, 401);
    }

    // Without a quorum, known tokens can still diagnose the cluster.
    bed.cluster.masters[1..]
        .iter_mut()
        .for_each(|master| master.kill());
    assert_eq!(bed.status(0, "GET /api/v1/cluster", &kept).await?, 200);
    assert_eq!(bed.status(0, stale, "").await?, 401);
    assert_eq!(bed.status(0, stale, &revoked).await?, 503);
    Ok(())
}

#[tokio::test]
async fn a_request_in_progress_is_refused_after_its_token_is_revoked() -> Result<()> {
    let bed = Fixture::secured(1).await?;
    let token = bed.create(0, "leaving", "admin").await?;
    let address = bed.cluster.endpoints[0].trim_start_matches("http://");
    let body = r#"{"name": "late", "role": "admin"}"#;
    let head = format!(
        "{CREATE} HTTP/1.1\r\nHost: {address}\r\nAuthorization: bearer {token}\r\nConnection: close\r\n\
         Expect: 100-continue\r\nContent-Type: application/json\r\nContent-Length: {}\r\n\r\n",
        body.len()
    );
    let mut stream = tokio::net::TcpStream::connect(address).await?;
    stream.write_all(head.as_bytes()).await?;
    let mut interim = [0; 12];
    stream.read_exact(&mut interim).await?;
    assert_eq!(&interim, b"HTTP/1.1 100");
    assert_eq!(bed.status(0, "DELETE /api/v1/tokens/leaving", ADMIN).await?, 200);
    stream.write_all(body.as_bytes()).await?;
    let mut response = String::new();
    stream.read_to_string(&mut response).await?;
    assert!(response.contains("HTTP/1.1 401"), "{response}");
    Ok(())
}

#[tokio::test]
async fn token_creation_is_validated_and_is_idempotent_if_the_caller_supplies_the_hash() -> Result<()> {
    let bed = Fixture::secured(1).await?;
    let secret = "generated-by-the-caller";
    let hash = Digest::sha256(secret.as_bytes()).to_string();
    for (body, status, text) in [
        (
            json!({"name": "ci", "role": "read", "sha256": hash}),
            201,
            "\"token\":null",
        ),
        (
            json!({"name": "ci", "role": "read", "sha256": hash}),
            200,
            "\"token\":null",
        ),
        (
            json!({"name": "ci", "role": "admin", "sha256": hash}),
            409,
            "token_conflict",
        ),
        (json!({"name": "ci", "role": "read"}), 409, "revoke it first"),
        (
            json!({"name": "b", "role": "read", "sha256": hash}),
            409,
            "same secret",
        ),
        (
            json!({"name": "b", "role": "read", "sha256": "12"}),
            400,
            "64 hex digits",
        ),
        (json!({"name": "..", "role": "read"}), 400, "/name"),
        (json!({"name": "a".repeat(65), "role": "read"}), 400, "/name"),
        (json!({"name": ADMIN, "role": "read"}), 400, "a token's secret"),
        (json!({"name": "b", "role": "root"}), 400, "operate"),
        (
            json!({"name": "b", "role": "read", "ttl": 1}),
            400,
            "unknown_member",
        ),
        (json!({"name": "b"}), 400, "\"missing\""),
    ] {
        let (got, response) = send(bed.request(0, CREATE, ADMIN).json(&body)).await?;
        assert!(
            got == status && response.to_string().contains(text),
            "{body}: {got} {response}"
        );
    }
    let (_, caller) = send(bed.request(0, WHOAMI, secret)).await?;
    assert_eq!(
        caller,
        json!({"name": "ci", "role": "read", "tokens_enabled": true})
    );

    let names: Vec<_> = (1..1024).map(|number| number.to_string()).collect();
    for batch in names.chunks(64) {
        futures_util::future::try_join_all(batch.iter().map(|name| bed.create(0, name, "read"))).await?;
    }
    let error = bed.create(0, "one-more", "read").await.unwrap_err();
    assert!(error.to_string().contains("limit_reached"), "{error}");
    Ok(())
}

#[tokio::test]
async fn the_command_line_manages_tokens_and_explains_refusals() -> Result<()> {
    let bed = Fixture::secured(1).await?;
    let (code, token, errors) = bed.ctl(ADMIN, "token create ci --role operate").await?;
    assert_eq!((code, token.lines().count()), (0, 1), "{errors}");
    let token = token.trim();
    for (caller, command, code, text) in [
        (token, "token whoami", 0, "ci: operate"),
        (token, "token list", 2, "mooncakectl token create"),
        (ADMIN, "token list", 0, "operate"),
        (ADMIN, &format!("token revoke {token}"), 2, "token list"),
        (ADMIN, "token revoke ci", 0, "revoked ci"),
        (token, "nodes", 2, "--token-file"),
    ] {
        let (got, out, errors) = bed.ctl(caller, command).await?;
        let all = out + &errors;
        assert!(
            got == code && all.contains(text) && !all.contains(token),
            "{command}: {got} {all}"
        );
    }
    Ok(())
}

#[tokio::test]
async fn the_admin_file_is_validated_and_rotates_without_a_restart() -> Result<()> {
    let mut bed = Fixture::prepare(1).await?;
    for (content, cause) in [
        ("\n", "it has 0 tokens"),
        ("hunter2", "line 1 has 7 characters"),
        (&format!("\n\"{ADMIN}\""), "line 2 has quotes"),
    ] {
        fs::write(&bed.admin_file, content)?;
        bed.start_secured(0)?;
        let master = &mut bed.cluster.masters[0];
        assert!(!master.wait_exit(JOB).await?.success());
        assert!(
            master.log().contains(cause) && !master.log().contains(ADMIN),
            "{}",
            master.log()
        );
    }
    let (new, comment) = ("the-next-admin-token", "####################");
    fs::write(&bed.admin_file, format!("{comment}\n{new}\n\n{ADMIN}"))?;
    bed.start_secured(0)?;
    bed.wait_ready().await?;
    for (token, status) in [(new, 200), (ADMIN, 200), (comment, 401)] {
        assert_eq!(bed.status(0, NODES, token).await?, status);
    }
    fs::write(&bed.admin_file, new)?;
    eventually("the token is refused", async || {
        Ok(bed.status(0, NODES, ADMIN).await? == 401)
    })
    .await?;
    fs::remove_file(&bed.admin_file)?;
    bed.cluster.masters[0]
        .wait_log("previous tokens remain valid", JOB)
        .await?;
    assert_eq!(bed.status(0, NODES, new).await?, 200);
    assert_eq!(bed.status(0, NODES, "").await?, 401);
    Ok(())
}

#[tokio::test]
async fn anonymous_cluster_refuses_cross_origin_requests_and_a_rolling_restart_enables_tokens() -> Result<()>
{
    let mut bed = Fixture::prepare(3).await?;
    for master in &mut bed.cluster.masters {
        master.args_mut().push("--allow-anonymous".into());
    }
    bed.cluster.start_all().await?;
    bed.wait_ready().await?;
    for master in 0..3 {
        assert!(bed.cluster.masters[master].log().contains("--admin-token-file"));
        assert_eq!(bed.status(master, CANCEL, "").await?, 404);
        for (origin, host, status) in [
            ("https://other.test", "localhost:80", 403),
            ("null", "localhost:80", 403),
            ("http://localhost:81", "localhost:82", 403),
            ("http://rebound.test:81", "rebound.test:81", 403),
            ("http://localhost:81", "localhost:81", 404),
            ("https://proxy.test", "proxy.test", 404),
            (&bed.cluster.endpoints[0], "localhost:81", 404),
        ] {
            let request = bed
                .request(master, CANCEL, "")
                .header("origin", origin)
                .header("host", host);
            assert_eq!(send(request).await?.0, status, "{origin} to {host}");
        }
    }
    let token = bed.create(0, "prepared", "operate").await?;
    for restarted in 0..3 {
        bed.cluster.masters[restarted].terminate(JOB).await?;
        bed.start_secured(restarted)?;
        bed.wait_ready().await?;
        assert_eq!(bed.status(restarted, CANCEL, "").await?, 401);
        for master in 0..3 {
            assert_eq!(bed.status(master, CANCEL, &token).await?, 404);
        }
    }
    Ok(())
}

#[tokio::test]
async fn changes_are_audited_once_and_no_file_contains_a_token() -> Result<()> {
    let mut bed = Fixture::secured(3).await?;
    bed.cluster.clients[0].start()?;
    eventually("the node is up", async || {
        Ok(send(bed.request(0, NODES, ADMIN)).await?.1["nodes"][0]["status"] == "up")
    })
    .await?;
    let leader = bed.cluster.leader().await?;
    let follower = (leader + 1) % 3;
    let token = bed.create(follower, "release-bot", "operate").await?;
    let node = &bed.cluster.nodes[0];
    let signed = format!("{}/weights?signature=hidden", bed.cluster.endpoints[0]);
    let model =
        mooncake_testbed::Model::create(&bed.cluster.dir().join("model"), "audited", &[("weights", 10)])?;
    let mut job = model.request("job-1", "file:///unused", node, &[node])?;
    job["manifest"]["files"][0]["download_url"] = json!(signed);
    let jobs = "POST /api/v1/model-distribution/jobs";
    send(bed.request(follower, jobs, &token).json(&job)).await?;
    send(
        bed.request(follower, jobs, &token)
            .json(&json!({"source": signed, "job_id": signed})),
    )
    .await?;
    bed.status(follower, &format!("DELETE /api/v1/tokens/{token}"), ADMIN)
        .await?;
    bed.status(follower, "GET /api/v1/cluster/snapshot", ADMIN)
        .await?;
    bed.status(follower, CREATE, &token).await?;
    bed.status(follower, CANCEL, "").await?;

    let summary = |entries: &[Value]| -> Value {
        entries
            .iter()
            .map(|entry| json!([entry["caller"], entry["result"], entry["code"]]))
            .collect()
    };
    let entries = bed.audit(leader)?;
    assert_eq!(
        summary(&entries),
        json!([
            ["(admin-token-file)", "ok", null],
            ["release-bot", "ok", null],
            ["release-bot", "failed", "invalid_request"],
            ["(admin-token-file)", "failed", "token_not_found"],
            ["(admin-token-file)", "ok", null],
        ])
    );
    assert_eq!(
        entries[0]["target"],
        json!({"name": "release-bot", "role": "operate"})
    );
    assert_eq!(
        entries[1]["target"],
        json!({"job_id": "job-1", "model": job["model"], "target_nodes": [node]})
    );
    assert_eq!(entries[1]["forwarded_for"], json!(["127.0.0.1"]));
    assert!(
        entries[1]["peer"]
            .as_str()
            .is_some_and(|peer| peer.starts_with("127."))
    );
    assert_eq!(entries[3]["path"], "/api/v1/tokens/[redacted]");
    assert!(!json!(entries).to_string().contains("hidden"));
    assert_eq!(
        summary(&bed.audit(follower)?),
        json!([
            ["release-bot", "denied", "forbidden"],
            [null, "denied", "unauthenticated"]
        ])
    );

    // A caller gives up while the leader is silent.
    let others = [leader, (leader + 2) % 3];
    others
        .iter()
        .try_for_each(|&master| bed.cluster.masters[master].freeze())?;
    assert!(
        bed.request(follower, CANCEL, &token)
            .timeout(Duration::from_secs(1))
            .send()
            .await
            .is_err()
    );
    eventually("the follower has three audit records", async || {
        Ok(bed.audit(follower)?.len() == 3)
    })
    .await?;
    assert_eq!(bed.audit(follower)?[2]["result"], "unknown");

    for process in bed.cluster.masters.iter_mut().chain(&mut bed.cluster.clients) {
        process.kill();
        assert!(!process.log().contains(&token) && !process.log().contains(ADMIN));
    }
    let with_name = bed.files_with("release-bot")?;
    assert!(
        with_name
            .iter()
            .any(|path| path.starts_with(&bed.cluster.data_dirs[leader])),
        "the search must see stored data"
    );
    for secret in [ADMIN, &token] {
        assert_eq!(bed.files_with(secret)?, Vec::<PathBuf>::new());
    }
    Ok(())
}

#[tokio::test]
async fn the_audit_log_rotates_limits_anonymous_entries_and_reports_write_errors() -> Result<()> {
    let bed = Fixture::secured(1).await?;
    let file = bed.audit_file(0);
    bed.status(0, CANCEL, ADMIN).await?;
    fs::rename(&file, file.with_extension("1"))?;
    for _ in 0..250 {
        bed.status(0, CANCEL, "").await?;
    }
    bed.status(0, CANCEL, ADMIN).await?;
    let entries = bed.audit(0)?;
    let suppressed: u64 = entries
        .iter()
        .filter_map(|entry| entry["suppressed"].as_u64())
        .sum();
    assert!(suppressed > 0);
    assert_eq!(entries.len() as u64 + suppressed, 251);

    fs::remove_file(&file)?;
    fs::create_dir(&file)?;
    bed.create(0, "still-recorded", "read").await?;
    bed.cluster.masters[0]
        .wait_log("\"name\":\"still-recorded\"", JOB)
        .await
}
