//! The requests that `distribute` sends.

use crate::*;

#[tokio::test]
async fn a_folder_goes_to_every_node_that_is_up() {
    let fake = Fake::start(|r| match r.number {
        0 => problem(ProblemCode::JobNotFound, "there is no such job yet"),
        _ => friendly(r),
    })
    .await;
    let dir = folder();
    let output = ctl(
        &[&fake.url],
        &[
            "distribute",
            &at(&dir, "m"),
            "--all",
            "--watch",
            "--job-id",
            "j-1",
        ],
    )
    .await;
    exits(
        &output,
        0,
        &["1 of 3 nodes are not up", "j-1", "completed 1/1 staged", "100%"],
    );
    assert!(
        stdout(&output).contains("/models/local/org--m/r1/bin"),
        "{}",
        stdout(&output)
    );
    let request = creates(&fake).remove(0);
    assert_eq!(
        request.target_nodes,
        Some(vec!["n1:25001".into(), "n2:25001".into()])
    );
    assert_eq!(request.seed_node_id.as_deref(), Some("n1:25001"));
    assert_eq!(request.job_id.as_deref(), Some("j-1"));
    let valid = validate(
        request,
        ValidateOptions {
            require_checksums: true,
        },
    )
    .unwrap();
    assert_eq!(valid.manifest.total_size_bytes, 5001);
    assert_eq!(valid.manifest.model.format, "safetensors");
    assert_eq!(valid.warnings, []);
}

#[tokio::test]
async fn a_manifest_in_two_steps() {
    let fake = Fake::start(friendly).await;
    let dir = folder();
    let file = at(&dir, "m.json");
    let prefix = "https://store/models/";
    let output = ctl(
        &[],
        &[
            "manifest",
            "create",
            &at(&dir, "m"),
            "--url-prefix",
            prefix,
            "-o",
            &file,
            "--model-id",
            "org/m",
        ],
    )
    .await;
    exits(&output, 0, &["3 files"]);
    assert!(output.stdout.is_empty());
    let args = [
        "distribute",
        &file,
        "--to",
        "n2:25001,n1:25001",
        "--seed",
        "n9:25001",
        "--revision",
        "r7",
        "--deadline",
        "2h",
        "--json",
    ];
    let output = ctl(&[&fake.url], &args).await;
    exits(&output, 0, &[]);
    let job: JobDetails = serde_json::from_slice(&output.stdout).expect("JSON and nothing else");
    let request = creates(&fake).remove(0);
    assert_eq!(
        request.job_id.as_deref(),
        Some(job.job_id.as_str()),
        "one is always sent"
    );
    assert_eq!(request.policy.as_ref().unwrap().deadline_s, Some(7200));
    let valid = validate(request, ValidateOptions::default()).unwrap();
    assert_eq!(
        (valid.seed, valid.targets),
        (node("n9:25001"), vec![node("n2:25001"), node("n1:25001")])
    );
    assert_eq!(
        (
            valid.manifest.model.model_id.as_str(),
            valid.manifest.model.revision.as_str()
        ),
        ("org/m", "r7")
    );
    assert_eq!(
        valid.sources.0,
        ["a.safetensors", "empty", "sub/.b"].map(|f| format!("{prefix}{f}"))
    );
}

#[tokio::test]
async fn a_whole_request_is_sent_as_it_is() {
    let fake = Fake::start(friendly).await;
    let dir = folder();
    let file = at(&dir, "request.json");
    let whole = include_str!("../../../proto/tests/data/rfc_example.json");
    std::fs::write(&file, whole).unwrap();
    let whole: ManifestJob = serde_json::from_str(whole).unwrap();
    let run = async |args: &[&str]| {
        let args = [&["distribute", &file], args].concat();
        exits(&ctl(&[&fake.url], &args).await, 0, &[]);
        creates(&fake).pop().unwrap()
    };
    let digest = |request| {
        validate(request, ValidateOptions::default())
            .unwrap()
            .request_digest()
    };
    let request = run(&[]).await;
    assert_eq!(
        (&request.seed_node_id, &request.target_nodes),
        (&whole.seed_node_id, &whole.target_nodes)
    );
    assert_eq!(request.job_id, whole.job_id);
    assert!(request.replica_policy.is_some());
    assert_eq!(digest(request), digest(whole.clone()));
    // What is given replaces that, and nothing else.
    let request = run(&["--seed", "n9:1"]).await;
    assert_eq!(request.seed_node_id.as_deref(), Some("n9:1"));
    assert_eq!(request.target_nodes, whole.target_nodes);
    assert!(request.replica_policy.is_some());
    let request = run(&["--to", "n8:1"]).await;
    assert_eq!(request.seed_node_id, whole.seed_node_id);
    assert_eq!(request.target_nodes, Some(vec!["n8:1".to_owned()]));
    assert!(request.replica_policy.is_none(), "it counted other targets");
    // What it says of the model is for the master to compare with its manifest; options hold for both.
    let mut other = whole.clone();
    other.model.as_mut().unwrap().model_id = Some("other".into());
    std::fs::write(&file, serde_json::to_string(&other).unwrap()).unwrap();
    assert_eq!(run(&[]).await.model, other.model, "it is not repaired in silence");
    let request = run(&["--revision", "r7"]).await;
    let (model, manifest) = (request.model.unwrap(), request.manifest.unwrap());
    assert_eq!(
        (model.model_id.as_deref(), model.revision.as_deref()),
        (Some("other"), Some("r7"))
    );
    assert_eq!(manifest.revision.as_deref(), Some("r7"));
    // A manifest names no nodes.
    let manifest = at(&dir, "manifest.json");
    std::fs::write(&manifest, serde_json::to_string(&whole.manifest).unwrap()).unwrap();
    exits(
        &ctl(&[&fake.url], &["distribute", &manifest]).await,
        2,
        &["--to", "--all"],
    );
}

#[tokio::test]
async fn a_rerun_finds_a_job_whose_seed_the_cluster_replaced() {
    let fake = Fake::start(|r| match r.line().as_str() {
        "GET /api/v1/model-distribution/jobs/j-1" => {
            let mut job = snapshot("j-1", JobStatus::Planned, 0, 1);
            (job.target_nodes, job.seed_node_id) = (vec![node("n1:25001")], node("n9:25001"));
            ok(job)
        }
        _ if r.body["seed_node_id"] == "n9:25001" => problem(ProblemCode::JobConflict, "another request"),
        _ => friendly(r),
    })
    .await;
    let dir = folder();
    let args = ["distribute", &at(&dir, "m"), "--all", "--job-id", "j-1"];
    exits(&ctl(&[&fake.url], &args).await, 0, &["j-1 exists"]);
    let last = fake.posted("/jobs").pop().unwrap();
    assert_eq!(last["seed_node_id"], "n1:25001");
    assert_eq!(last["chosen_by"], json!({"selector": {}, "any_seed": true}));
}

/// Who repeats a command with `--all` under the job's id repeats the same request, whatever nodes are up now.
#[tokio::test]
async fn rerun_of_an_existing_job_keeps_its_nodes() {
    let fake = Fake::start(|r| match r.line().as_str() {
        "GET /api/v1/model-distribution/jobs/j-1" => {
            let mut job = snapshot("j-1", JobStatus::Planned, 0, 1);
            job.target_nodes = ["n7:25001", "n2:25001", "n1:25001"].map(node).to_vec();
            job.seed_node_id = node("n9:25001");
            ok(job)
        }
        _ => friendly(r),
    })
    .await;
    let dir = folder();
    let args = ["distribute", &at(&dir, "m"), "--all", "--job-id", "j-1"];
    exits(&ctl(&[&fake.url], &args).await, 0, &["j-1 exists", "3 nodes"]);
    let request = creates(&fake).remove(0);
    assert_eq!(
        request.target_nodes,
        Some(["n7:25001", "n2:25001", "n1:25001"].map(String::from).to_vec())
    );
    assert_eq!(request.seed_node_id.as_deref(), Some("n9:25001"));
    // Another seed that is asked for is another request: the master says so.
    exits(
        &ctl(&[&fake.url], &[&args[..], &["--seed", "n1:25001"]].concat()).await,
        0,
        &[],
    );
    assert_eq!(creates(&fake).remove(1).seed_node_id.as_deref(), Some("n1:25001"));
}

#[tokio::test]
async fn failover_makes_one_job() {
    // The first cannot serve, the second takes the request and never answers it in time, the third answers.
    let draining = Fake::start(|_| problem(ProblemCode::Draining, "stopping")).await;
    let slow = Fake::start(|_| problem(ProblemCode::OutcomeUnknown, "the leader died")).await;
    let good = Fake::start(friendly).await;
    let dead = format!("http://{}", nobody());
    let dir = folder();
    let endpoints = [&dead, &draining.url, &slow.url, &good.url].map(String::as_str);
    let output = ctl(&endpoints, &["distribute", &at(&dir, "m"), "--to", "n1:25001"]).await;
    exits(&output, 0, &[]);
    let ids: Vec<_> = [&draining, &slow, &good]
        .iter()
        .flat_map(|f| creates(f))
        .map(|r| r.job_id.unwrap())
        .collect();
    assert_eq!(ids.len(), 3);
    assert!(
        ids.iter().all(|id| *id == ids[0]),
        "the same id everywhere: {ids:?}"
    );
}

#[tokio::test]
async fn a_url_becomes_a_source_job() {
    let fake = Fake::start(|r| match r.body["dry_run"].as_bool() {
        Some(true) => ok(
            json!({"model_ref": model(), "seed_node_id": "n:1", "target_nodes": ["n:1"],
            "total_size_bytes": 5, "files": {"w.gguf": 5}, "warnings": []}),
        ),
        _ if r.path == "/api/v1/models" => model_page(r, vec![]),
        _ => friendly(r),
    })
    .await;
    for (source, options, expected) in [
        (
            "hf://o/m@v1",
            "--all",
            json!({"selector": {}, "target_nodes": null, "seed_node_id": null}),
        ),
        (
            "s3://b/m/",
            "-l a=1,b=2 --count 2",
            json!({"selector": {"a": "1", "b": "2"}, "count": 2}),
        ),
        (
            "file:///m",
            "--to n:1 --keep-metadata",
            json!({"target_nodes": ["n:1"], "selector": null, "keep_metadata": true}),
        ),
        (
            "gs://b",
            "--all --include a --exclude b",
            json!({"include": ["a"], "exclude": ["b"]}),
        ),
        (
            "az://c",
            "--all --deadline 1h30m",
            json!({"policy": {"deadline_s": 5400}}),
        ),
    ] {
        let output = run(&fake, &format!("distribute {source} {options} --watch")).await;
        exits(&output, 0, &["warning: /x: mind this"]);
        let body = fake.posted("/jobs").pop().unwrap();
        assert_eq!(body["source"], source);
        for (field, value) in expected.as_object().unwrap() {
            assert_eq!(body[field], *value, "{source}: {field}");
        }
    }
    prints(
        &run(&fake, "distribute hf://o/m --all --dry-run").await,
        "w.gguf  5 B",
    );
    for (options, says) in [
        ("", "no target nodes"),
        ("-l a=1,a=2", "two values"),
        ("--all --revision v2", "NAME@REVISION"),
        ("-l a!=1", "operators"),
        ("--all --chunk-size 1M", "only to a local"),
    ] {
        exits(
            &run(&fake, &format!("distribute hf://o/m {options}")).await,
            2,
            &[says],
        );
    }
}

#[tokio::test]
async fn selectors_choose_nodes_in_service() {
    let fake = Fake::start(|r| {
        if r.path == "/api/v1/models" {
            let mut unsealed = model_view(model());
            unsealed.sealed = false;
            return model_page(r, vec![unsealed]);
        }
        if r.body["dry_run"] == true {
            return ok(json!({
                "model_ref": model(), "seed_node_id": r.body["seed_node_id"], "target_nodes": r.body["target_nodes"],
                "total_size_bytes": 0, "files": {}, "warnings": [],
            }));
        }
        if r.path != "/api/v1/nodes" {
            return friendly(r);
        }
        let mut nodes = ["a:1", "b:1", "c:1", "n7:25001"].map(|id| node_view(id, NodeStatus::Up));
        nodes[0].draining = true;
        nodes[1].labels.clear();
        nodes[2].free_bytes *= 2;
        ok(json!({ "nodes": nodes }))
    })
    .await;
    let dir = folder();
    let command = format!("distribute {} --dry-run", at(&dir, "m"));
    for (options, targets) in [
        ("--all", "b:1, c:1, n7:25001"),
        ("--selector rack=a", "c:1, n7:25001"),
        ("--count 1", "c:1"),
        ("--count 1 --seed b:1", "b:1"),
        (
            "--count 1 --model-id org/m --revision r1 --format bin",
            "n7:25001",
        ),
    ] {
        prints(
            &run(&fake, &format!("{command} {options}")).await,
            &format!("targets {targets}\n"),
        );
    }
    exits(
        &run(&fake, &format!("{command} --count 4")).await,
        2,
        &["too few nodes"],
    );
    for (options, says) in [
        ("--to b:1,typo:1", "typo:1 is not registered"),
        ("--all --seed typo:1", "typo:1 is not registered"),
        ("--to a:1", "a:1 is draining"),
    ] {
        exits(&run(&fake, &format!("{command} {options}")).await, 2, &[says]);
    }
    assert!(fake.posted("/jobs").iter().all(|body| body["dry_run"] == true));
}
