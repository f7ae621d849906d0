//! The real binary against fake masters on loopback.

mod cluster;
mod distribute;
mod doctor;
mod fake;
mod input;
mod lifecycle;
mod pin_files;
mod terminal;
mod waiting;

use fake::{Fake, Request, nobody, ok, problem, refuse};
use mooncake_proto::{
    api::{
        ClusterStatus, JobDetails, JobEntry, JobList, JobStatus, ManifestJob, MemberView, ModelList,
        ModelPlacementView, ModelView, NodeEntry, NodeList, NodeStatus, PlacementState, PlacementView,
        Problem, ProblemCode, Progress, Warning,
    },
    ids::{JobId, ModelRef, NodeId},
    manifest::{Fault, ValidateOptions, validate},
};
use serde_json::json;
use std::{collections::BTreeMap, path::Path, process::Output, sync::Arc};
use tokio::sync::Semaphore;

async fn ctl(endpoints: &[&str], args: &[&str]) -> Output {
    ctl_with(endpoints, args, &[]).await
}

async fn ctl_with(endpoints: &[&str], args: &[&str], environment: &[(&str, &str)]) -> Output {
    let mut command = tokio::process::Command::new(env!("CARGO_BIN_EXE_mooncakectl"));
    command
        .args(args)
        .env_remove("NO_COLOR")
        .env("MOONCAKE_ENDPOINTS", endpoints.join(","))
        .envs(environment.iter().copied())
        .stdin(std::process::Stdio::null())
        .kill_on_drop(true);
    command.output().await.unwrap()
}

fn stdout(output: &Output) -> String {
    String::from_utf8(output.stdout.clone()).unwrap()
}

fn stderr(output: &Output) -> String {
    String::from_utf8(output.stderr.clone()).unwrap()
}

/// Asserts the exit code, and that standard error contains each of the texts in `says`.
#[track_caller]
fn exits(output: &Output, code: i32, says: &[&str]) {
    let (out, err) = (stdout(output), stderr(output));
    assert_eq!(output.status.code(), Some(code), "stdout: {out}\nstderr: {err}");
    for part in says {
        assert!(err.contains(part), "'{part}' is missing in: {err}");
    }
    assert!(
        !out.contains('\x1b') && !err.contains('\x1b'),
        "no colour off a terminal: {out}{err}"
    );
}

fn model() -> ModelRef {
    ModelRef {
        model_id: "org/m".into(),
        revision: "r1".into(),
        format: "bin".into(),
        provider: "local".into(),
    }
}

fn node(id: &str) -> NodeId {
    NodeId(id.into())
}

fn snapshot(id: &str, status: JobStatus, staged: u64, version: u64) -> JobDetails {
    let state = match status {
        JobStatus::Completed => PlacementState::Staged,
        JobStatus::Failed => PlacementState::Failed,
        _ => PlacementState::Acquiring,
    };
    JobDetails {
        job_id: JobId(id.into()),
        model_label: String::new(),
        cost: None,
        status,
        placements: vec![PlacementView {
            node_id: node("n1:25001"),
            state,
            local_path: (state == PlacementState::Staged).then(|| "/models/local/org--m/r1/bin".into()),
            staged_bytes: staged,
            checksum_verified: state == PlacementState::Staged,
            last_error: (state == PlacementState::Failed).then(|| "disk full".into()),
            requested: true,
            attempt: 7,
            failures: 0,
            transports: vec!["tcp".into()],
            transitions: BTreeMap::new(),
        }],
        last_error: (status == JobStatus::Failed).then(|| "n1:25001 failed: disk full".into()),
        waiting_for: None,
        model_ref: model(),
        priority: 0,
        seed_node_id: node("n1:25001"),
        target_nodes: vec![node("n1:25001")],
        progress: Progress {
            bytes_total: 1000,
            bytes_staged: staged,
            bytes_per_second: 10,
            placements_total: 1,
            placements_staged: u64::from(state == PlacementState::Staged),
        },
        transitions: BTreeMap::from([(JobStatus::Planned, "2026-01-01T00:00:00Z".into())]),
        warnings: vec![Warning {
            code: "w".into(),
            pointer: Some("/x".into()),
            detail: "mind this".into(),
        }],
        tasks: vec![],
        version,
        transfer: None,
        origin: Default::default(),
        waiting: vec![],
    }
}

fn node_view(id: &str, status: NodeStatus) -> NodeEntry {
    NodeEntry {
        node_id: node(id),
        status,
        data_address: id.into(),
        http_address: "h:9300".into(),
        transports: vec!["tcp".into()],
        transport_problems: vec![],
        labels: BTreeMap::from([("rack".into(), "a".into())]),
        incarnation: 1,
        version: "0.1.0".into(),
        capacity_bytes: 1 << 40,
        free_bytes: 1 << 30,
        staged_models: 2,
        max_transfers: None,
        since: "2026-01-01T00:00:00Z".into(),
        draining: false,
        cordoned: false,
        summary: status.summary(false, false),
        queued_bytes: None,
        unfinished_transfers: None,
    }
}

fn model_view(model_ref: ModelRef) -> ModelView {
    ModelView {
        model_ref,
        label: String::new(),
        usage: Default::default(),
        generation: 1,
        manifest_digest: "00".into(),
        sealed: true,
        root: None,
        digest_algorithm: "blake3".into(),
        block_size_bytes: 1 << 20,
        total_size_bytes: 3 << 30,
        files: 4,
        objects: 5,
        placements: vec![ModelPlacementView {
            node_id: node("n7:25001"),
            state: PlacementState::Staged,
            local_path: None,
            last_error: None,
            in_use: None,
            last_used_at: None,
            stopped: false,
            node_down: false,
            needed: false,
        }],
        created_at: None,
        source: None,
        source_file: None,
    }
}

fn model_page(request: &Request, mut models: Vec<ModelView>) -> axum::response::Response {
    models.retain(|m| {
        request
            .query
            .get("model_id")
            .is_none_or(|id| *id == m.model_ref.model_id)
    });
    ok(ModelList {
        models,
        next_page_token: None,
    })
}

/// Runs a command line whose arguments contain no spaces.
async fn run(fake: &Fake, line: &str) -> Output {
    ctl(&[&fake.url], &line.split_whitespace().collect::<Vec<_>>()).await
}

/// Asserts success and a part of standard output.
#[track_caller]
fn prints(output: &Output, part: &str) {
    exits(output, 0, &[]);
    assert!(stdout(output).contains(part), "{}", stdout(output));
}

/// Imitates a healthy master with two nodes up and one down. Every create request gives a job that completes
/// immediately.
fn friendly(request: &Request) -> axum::response::Response {
    match request.line().as_str() {
        "GET /api/v1/nodes" => ok(NodeList {
            nodes: vec![
                node_view("n1:25001", NodeStatus::Up),
                node_view("n2:25001", NodeStatus::Up),
                node_view("n3:25001", NodeStatus::Down),
            ],
        }),
        "GET /api/v1/models" => model_page(request, vec![model_view(model())]),
        "GET /api/v1/models/manifest" => ok(json!({"manifest": {}})),
        "GET /api/v1/models/refs" => ok(json!({"models": []})),
        "GET /api/v1/fleet" => ok(json!({"nodes": [], "pins": []})),
        _ if request.body["job_id"].is_string() => {
            let id = request.body["job_id"].as_str().unwrap();
            ok(snapshot(id, JobStatus::Planned, 0, 1))
        }
        line if line.starts_with("GET /api/v1/model-distribution/jobs/") => ok(snapshot(
            line.rsplit('/').next().unwrap(),
            JobStatus::Completed,
            1000,
            9,
        )),
        line => problem(ProblemCode::NotFound, line),
    }
}

fn directory() -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    std::fs::create_dir_all(dir.path().join("m/sub")).unwrap();
    for (path, bytes) in [
        ("m/a.safetensors", &[1u8; 5000][..]),
        ("m/sub/.b", b"b"),
        ("m/empty", b""),
    ] {
        std::fs::write(dir.path().join(path), bytes).unwrap();
    }
    dir
}

fn at(dir: &tempfile::TempDir, path: &str) -> String {
    dir.path().join(path).to_str().unwrap().to_owned()
}

fn creates(fake: &Fake) -> Vec<ManifestJob> {
    let log = fake.log.lock().unwrap();
    let posts = log
        .iter()
        .filter(|r| r.line() == "POST /api/v1/model-distribution/jobs");
    posts
        .map(|r| serde_json::from_value(r.body.clone()).unwrap())
        .collect()
}

#[tokio::test]
async fn request_is_retried_during_an_election() {
    let fake = Fake::start(|r| {
        if r.number < 2 {
            problem(ProblemCode::NoLeader, "electing")
        } else {
            friendly(r)
        }
    })
    .await;
    exits(&ctl(&[&fake.url], &["nodes"]).await, 0, &[]);
    let lines = fake.lines();
    assert_eq!(lines.iter().filter(|line| line.contains("/nodes")).count(), 3);
    assert_eq!(lines.len(), 4, "{lines:?}");
}

#[tokio::test]
async fn unreachable_masters_exit_with_code_3() {
    let dead = format!("http://{}", nobody());
    let stranger = Fake::start(|_| ok("hello")).await;
    let output = ctl(&[&dead, &stranger.url], &["nodes"]).await;
    exits(
        &output,
        3,
        &[&dead, "refused", &stranger.url, "is it a master?", "--endpoint"],
    );
    let dir = directory();
    let output = ctl(
        &[&dead],
        &["distribute", &at(&dir, "m"), "--to", "n1:1", "--job-id", "j-9"],
    )
    .await;
    exits(&output, 3, &["may have been created", "--job-id j-9"]);
}

#[tokio::test]
async fn frozen_master_is_abandoned_before_the_timeout_but_a_slow_one_is_not() {
    let frozen = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let frozen = format!("http://{}", frozen.local_addr().unwrap());
    let healthy = Fake::start(friendly).await;
    let endpoints = [&*frozen, &healthy.url];
    let nodes = ctl(&endpoints, &["nodes", "--timeout=1h"]);
    exits(
        &tokio::time::timeout(std::time::Duration::from_secs(300), nodes)
            .await
            .unwrap(),
        0,
        &[],
    );

    // The slow master responds only after its liveness has been probed twice.
    let (probes, spare) = (Arc::new(Semaphore::new(0)), Fake::start(friendly).await);
    let slow = Fake::start(move |r| {
        if r.path == "/livez" {
            probes.add_permits(1);
            return ok("");
        }
        let probes = probes.clone();
        let list = async move { probes.acquire_many(2).await.map(|_| r#"{"nodes": []}"#) };
        axum::response::Response::new(axum::body::Body::from_stream(futures_util::stream::once(list)))
    })
    .await;
    exits(&ctl(&[&slow.url, &spare.url], &["nodes"]).await, 0, &[]);
    assert!(spare.lines().is_empty());
}

#[tokio::test]
async fn plain_http_needs_no_certificates() {
    let fake = Fake::start(friendly).await;
    let nothing = [
        ("SSL_CERT_FILE", "/nonexistent"),
        ("SSL_CERT_DIR", "/nonexistent"),
    ];
    exits(&ctl_with(&[&fake.url], &["nodes"], &nothing).await, 0, &[]);
    let https = fake.url.replace("http:", "https:");
    let says = ["CA certificates", "SSL_CERT_FILE"];
    exits(&ctl_with(&[&https], &["nodes"], &nothing).await, 2, &says);
}

#[tokio::test]
async fn refusals_and_usage_errors_exit_with_code_2() {
    let fake = Fake::start(|r| match r.line().as_str() {
        "POST /api/v1/model-distribution/jobs" => {
            let fault = Fault {
                pointer: "/seed_node_id".into(),
                code: "unknown_node".into(),
                detail: "there is no n1:1".into(),
            };
            refuse(&Problem::new(ProblemCode::InvalidRequest, "1 fault").with_errors(vec![fault]))
        }
        line if line.ends_with("/jobs/01a2") => problem(ProblemCode::JobNotFound, "there is no job"),
        line if line.contains("/jobs") => ok(serde_json::json!({"jobs": []})),
        _ => (
            axum::http::StatusCode::IM_A_TEAPOT,
            r#"{"code":"new_code","detail":"from the future"}"#,
        )
            .into_response(),
    })
    .await;
    use axum::response::IntoResponse;
    let dir = directory();
    let m = at(&dir, "m");
    exits(
        &ctl(&[&fake.url], &["distribute", &m, "--to", "n1:1", "--job-id=j"]).await,
        2,
        &["/seed_node_id: there is no n1:1", "unknown_node"],
    );
    exits(
        &ctl(&[&fake.url], &["jobs", "get", "01a2"]).await,
        2,
        &["404", "there is no job"],
    );
    exits(
        &ctl(&[&fake.url], &["models"]).await,
        2,
        &["418", "from the future"],
    );
    assert_eq!(
        fake.lines().len(),
        4,
        "a refusal is final; one request looks for the job by prefix"
    );
    for (args, says) in [
        (&["distribute", &m][..], "--to"),
        (
            &["distribute", "/nonexistent", "--to", "n1:1"],
            "mooncakectl manifest create",
        ),
        (
            &["distribute", &at(&dir, "m/sub/.b"), "--to", "n1:1"],
            "cannot use",
        ),
        (&["jobs", "get", "a/b"], "job id"),
        (&["nodes", "--endpoint", "ftp://x"], "http://host:port"),
        (&["manifest", "create", "/nonexistent"], "/nonexistent"),
        (
            &["manifest", "create", &m, "-o", "/nonexistent/x.json"],
            "cannot write",
        ),
        (&["no-such-command"], "no-such-command"),
    ] {
        exits(&ctl(&[&fake.url], args).await, 2, &[says]);
    }
}

#[tokio::test]
async fn watch_moves_off_a_frozen_master_behind_a_balancer() {
    // Request number `hangs` reaches the frozen master, and so does the first duplicate of it.
    let watch = async |line: &str, hangs: usize, running: serde_json::Value, done: serde_json::Value| {
        let fake = Fake::start(move |r| match r.number {
            number if number < hangs => ok(&running),
            number if number < hangs + 2 => fake::frozen(),
            _ if r.path.ends_with("/pins") => ok(json!({"pins": []})),
            _ if r.path.ends_with("/n:1") => ok(node_view("n:1", NodeStatus::Up)),
            _ => ok(&done),
        })
        .await;
        let (endpoints, args) = ([fake.url.as_str()], Vec::from_iter(line.split(' ')));
        let output = tokio::time::timeout(std::time::Duration::from_secs(15), ctl(&endpoints, &args)).await;
        exits(&output.expect(line), 0, &[]);
    };
    let job = |status| json!(snapshot("j", status, 0, 1));
    let drain = |jobs: &[&str]| json!({"node_id": "n:1", "draining": true, "jobs": jobs, "only_copies": []});
    tokio::join!(
        watch(
            "jobs watch j",
            0,
            job(JobStatus::Seeding),
            job(JobStatus::Completed)
        ),
        watch(
            "jobs watch j",
            1,
            job(JobStatus::Seeding),
            job(JobStatus::Completed)
        ),
        watch("nodes drain n:1 --watch", 1, drain(&["j"]), drain(&[])),
    );
}

#[tokio::test]
async fn watch_reports_the_jobs_outcome_in_its_exit_code() {
    // Long polls follow the job from `planned` to its end, and the master is unavailable in between.
    for (end, code) in [
        (JobStatus::Completed, 0),
        (JobStatus::Failed, 1),
        (JobStatus::Canceled, 1),
    ] {
        let fake = Fake::start(move |r| match r.number {
            0 => ok(snapshot("j", JobStatus::Planned, 0, 1)),
            1 => ok(snapshot("j", JobStatus::Seeding, 400, 2)),
            2..=4 => problem(ProblemCode::NoLeader, "electing"),
            5 => ok(snapshot("j", JobStatus::Replicating, 700, 3)),
            _ => ok(snapshot("j", end, 1000, 4)),
        })
        .await;
        let output = ctl(&[&fake.url], &["jobs", "watch", "j"]).await;
        exits(
            &output,
            code,
            &["planned 0/1", "seeding 0/1", "(40%)", "replicating"],
        );
        if code == 1 {
            exits(&output, 1, &["job j is"]);
        }
        let log = fake.log.lock().unwrap();
        assert!(log[0].query.is_empty());
        assert_eq!(
            (log[1].query["since"].as_str(), log[1].query["wait"].as_str()),
            ("1", "5s")
        );
        assert_eq!(log[6].query["since"], "3");
    }
    let fake = Fake::start(|_| ok(snapshot("j", JobStatus::Failed, 0, 1))).await;
    let output = ctl(&[&fake.url], &["jobs", "watch", "j", "-o", "json"]).await;
    exits(&output, 1, &["disk full"]);
    let job: JobDetails = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(job.status, JobStatus::Failed);
}

#[tokio::test]
async fn cancel_is_retried_after_a_lost_response() {
    let fake = Fake::start(|r| match (r.method.as_str(), r.number) {
        ("POST", 0) => problem(ProblemCode::OutcomeUnknown, "the leader died"),
        _ => ok(snapshot("j", JobStatus::Canceled, 10, 5)),
    })
    .await;
    let output = ctl(&[&fake.url], &["jobs", "cancel", "j"]).await;
    exits(&output, 0, &[]);
    assert!(stdout(&output).contains("canceled"));
    let done = Fake::start(|_| problem(ProblemCode::JobTerminal, "it has ended")).await;
    exits(
        &ctl(&[&done.url], &["jobs", "cancel", "j"]).await,
        2,
        &["409", "it has ended"],
    );
}

#[tokio::test]
async fn list_commands_read_all_pages() {
    let fake = Fake::start(|r| {
        assert_eq!(
            (r.query["status"].as_str(), r.query["node"].as_str()),
            ("failed", "n1:25001")
        );
        let page: usize = r.query.get("page_token").map_or(0, |t| t.parse().unwrap());
        let jobs = (0..r.query["limit"].parse().unwrap())
            .map(|i| JobEntry {
                job_id: JobId(format!("j-{page}-{i}")),
                model_label: String::new(),
                cost: None,
                status: JobStatus::Failed,
                model_ref: model(),
                priority: 3,
                seed_node_id: node("n1:25001"),
                progress: Progress::default(),
                created_at: "2026-01-01T00:00:00Z".into(),
                finished_at: None,
                last_error: Some("disk full".into()),
                origin: Default::default(),
                wait: None,
            })
            .collect();
        ok(JobList {
            jobs,
            next_page_token: Some((page + 1).to_string()),
        })
    })
    .await;
    let args = [
        "jobs", "list", "--status", "failed", "--node", "n1:25001", "--limit", "150", "-o", "json",
    ];
    let output = ctl(&[&fake.url], &args).await;
    exits(&output, 0, &[]);
    let list: JobList = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(list.jobs.len(), 150);
    assert_eq!(list.jobs[149].job_id.as_str(), "j-1-49");
    let table = stdout(&ctl(&[&fake.url], &args[..8]).await);
    assert!(table.starts_with("JOB "), "{table}");
    assert!(
        table.contains("disk full") && table.contains("raise --limit") && table.contains("PRIORITY"),
        "{table}"
    );
}

#[tokio::test]
async fn nodes_models_and_cluster_commands_print_the_masters_responses() {
    let fake = Fake::start(|r| match r.path.as_str() {
        "/api/v1/nodes" => friendly(r),
        "/api/v1/models" => model_page(r, vec![model_view(model())]),
        "/api/v1/cluster" => ok(ClusterStatus {
            cluster_id: "c".into(),
            served_by: 2,
            term: 3,
            leader_id: Some(1),
            applied_index: 40,
            last_log_index: 42,
            last_log_term: 3,
            cluster_version: 1,
            recovery_epoch: 0,
            members: vec![MemberView {
                id: 1,
                rpc_address: "m1:50051".into(),
                http_address: "m1:9003".into(),
                disk_id: "d1".into(),
                role: "leader".into(),
                lag: Some(0),
                silent_ms: None,
            }],
            state_digest: None,
        }),
        other => problem(ProblemCode::NotFound, other),
    })
    .await;
    for (args, says) in [
        (&["nodes"][..], &["n3:25001", "down", "1.0 GiB", "rack=a"][..]),
        (&["models", "-o", "wide"], &["org/m", "3.0 GiB", "n7:25001"]),
        (&["cluster", "status"], &["leader   1", "40 of 42", "m1:9003"]),
    ] {
        let output = ctl(&[&fake.url], args).await;
        exits(&output, 0, &[]);
        for part in says {
            assert!(
                stdout(&output).contains(part),
                "'{part}' is missing in: {}",
                stdout(&output)
            );
        }
    }
    let output = ctl(&[&fake.url], &["--json", "nodes"]).await;
    assert_eq!(
        serde_json::from_slice::<NodeList>(&output.stdout)
            .unwrap()
            .nodes
            .len(),
        3
    );
    assert_eq!(
        stdout(&output).matches("\"status\": \"up\"").count(),
        2,
        "one member a line, for grep"
    );
}

#[tokio::test]
async fn help_shows_exit_codes_examples_and_the_default_endpoint() {
    let output = ctl(&[], &["--help"]).await;
    exits(&output, 0, &[]);
    for part in [
        "Exit codes",
        "mooncakectl pin create",
        "MOONCAKE_ENDPOINTS",
        "http://127.0.0.1:9003",
    ] {
        assert!(stdout(&output).contains(part), "{part}");
    }
    let output = ctl(&[], &["distribute", "--help"]).await;
    assert!(stdout(&output).contains("--allow-source") && stdout(&output).contains("Examples"));
}

#[tokio::test]
async fn failed_manifest_command_leaves_no_file() {
    let dir = directory();
    std::os::unix::fs::symlink("nowhere", Path::new(&at(&dir, "m/broken"))).unwrap();
    let file = at(&dir, "out.json");
    exits(
        &ctl(&[], &["manifest", "create", &at(&dir, "m"), "-o", &file]).await,
        2,
        &["broken"],
    );
    assert!(!Path::new(&file).exists());
}
