//! The requests that `distribute` sends.

use crate::*;

#[tokio::test]
async fn directory_is_sent_as_a_manifest_with_a_selector() {
    let fake = Fake::start(friendly).await;
    let dir = directory();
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
    exits(&output, 0, &["j-1", "completed 1/1 staged", "100%"]);
    let request = creates(&fake).remove(0);
    assert_eq!(request.selector, Some(Default::default()));
    assert_eq!((&request.target_nodes, &request.seed_node_id), (&None, &None));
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
async fn manifest_created_in_advance_can_be_distributed_with_options() {
    let fake = Fake::start(friendly).await;
    let dir = directory();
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
        (Some(node("n9:25001")), vec![node("n2:25001"), node("n1:25001")])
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
async fn complete_request_file_is_sent_unchanged() {
    let fake = Fake::start(friendly).await;
    let dir = directory();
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
    // An option replaces only its own field of the request.
    let request = run(&["--seed", "n9:1"]).await;
    assert_eq!(request.seed_node_id.as_deref(), Some("n9:1"));
    assert_eq!(request.target_nodes, whole.target_nodes);
    assert!(request.replica_policy.is_some());
    let request = run(&["--to", "n8:1"]).await;
    assert_eq!(request.seed_node_id, whole.seed_node_id);
    assert_eq!(request.target_nodes, Some(vec!["n8:1".to_owned()]));
    assert!(request.replica_policy.is_none(), "it counted other targets");
    // The file's `model` is sent unchanged, for the master to compare with the manifest. Options apply to both.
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
    // A bare manifest names no nodes, so the command needs `--to` or `--all`.
    let manifest = at(&dir, "manifest.json");
    std::fs::write(&manifest, serde_json::to_string(&whole.manifest).unwrap()).unwrap();
    exits(
        &ctl(&[&fake.url], &["distribute", &manifest]).await,
        2,
        &["--to", "--all"],
    );
}

#[tokio::test]
async fn failover_between_masters_creates_only_one_job() {
    // The first master is shutting down, the second accepts the request but does not respond in time, and the third
    // responds.
    let draining = Fake::start(|r| match r.method.as_str() {
        "GET" => friendly(r),
        _ => problem(ProblemCode::Draining, "stopping"),
    })
    .await;
    let slow = Fake::start(|_| problem(ProblemCode::OutcomeUnknown, "the leader died")).await;
    let good = Fake::start(friendly).await;
    let dead = format!("http://{}", nobody());
    let dir = directory();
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
async fn distributing_a_url_submits_a_job_with_that_source_and_the_given_options() {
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
