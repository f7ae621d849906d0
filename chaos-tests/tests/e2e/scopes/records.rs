//! Creators, pin histories, the audit log and the access log.

use super::*;
use crate::{
    names::upstream::{REPO, Upstream, respond},
    sources::serve,
};
use mooncake_testbed::assert_status;

#[tokio::test]
async fn jobs_and_pins_record_who_did_what_even_across_a_failover() -> Result<()> {
    let mut teams = Teams::start(3, &[""], &[]).await?;
    let second = teams.create_token("oncall", json!({})).await?;
    // A job whose id looks like that of a pin's job is still an ordinary job.
    let mut body = teams.request("own/m", &[0])?;
    body["job_id"] = "pin-lookalike".into();
    teams.run(&teams.token, &body).await?;
    teams
        .ok(
            &second,
            "POST /api/v1/models/verify",
            &json!({"model": model("own/m")}),
        )
        .await?;
    teams.pin(&teams.token, "chat", "own/v1").await?;
    teams.pin(&second, "chat", "own/v2").await?;
    teams
        .ok(
            &teams.token,
            "POST /api/v1/pins/chat/rollback",
            &json!({"to": model("own/v1")}),
        )
        .await?;
    let settings = json!({"name": "chat", "settings": {"selector": {}, "keep": 3}});
    teams.ok(&teams.admin, "POST /api/v1/pins", &settings).await?;
    teams
        .ok(&teams.admin, "DELETE /api/v1/tokens/oncall", &Value::Null)
        .await?;
    let leader = teams.fleet.cluster.leader().await?;
    teams.fleet.cluster.masters[leader].kill();
    teams.fleet.cluster.masters[leader].start()?;
    teams.fleet.cluster.wait_masters_ready().await?;

    let rows = async |path: &str, list: &str, fields: &[&str]| {
        let (found, text) = (teams.get(&teams.token, path).await?, |row: &Value, at| {
            row.pointer(at).cloned()
        });
        let row = |row| {
            Vec::from_iter(
                fields
                    .iter()
                    .filter_map(|at| Some(text(row, at)?.as_str()?.to_owned())),
            )
            .join(" ")
        };
        anyhow::Ok(Vec::from_iter(
            found[list].as_array().context("a list")?.iter().rev().map(row),
        ))
    };
    assert_eq!(
        rows(JOBS, "jobs", &["/kind", "/created_by", "/pin"]).await?,
        ["distribute ci", "verify oncall", "pin ci chat", "pin oncall chat"]
    );
    assert_eq!(
        rows(
            "/api/v1/pins/chat/history",
            "events",
            &["/action", "/model_ref/model_id", "/by"]
        )
        .await?,
        [
            "created own/v1 ci",
            "updated own/v2 oncall",
            "deployed own/v2 oncall",
            "rolled_back own/v1 ci",
            "configured own/v1 (admin-token-file)",
        ]
    );
    assert_eq!(
        rows(
            "/api/v1/pins/chat",
            "versions",
            &["/model_ref/model_id", "/kind", "/created_by"]
        )
        .await?,
        ["own/v2 manifest oncall", "own/v1 manifest ci"]
    );

    teams
        .ok(&teams.token, "DELETE /api/v1/pins/chat", &Value::Null)
        .await?;
    for (at, what, caller, id) in [
        ("/path", "/api/v1/pins", "oncall", "own/v2"),
        ("/path", "/api/v1/pins/chat/rollback", "ci", "own/v1"),
        ("/path", "/api/v1/pins/chat", "ci", "own/v1"),
        ("/event", "pin_switched", "oncall", "own/v2"),
        ("/event", "job_created", "ci", "own/v1"),
    ] {
        teams
            .logged(
                "audit",
                &[(at, what), ("/caller", caller), ("/target/model/model_id", id)],
            )
            .await?;
    }
    Ok(())
}

#[tokio::test]
async fn pin_version_shows_its_source_without_secrets_and_only_within_the_scope() -> Result<()> {
    let teams = Teams::start(1, &[""], &[]).await?;
    let url = |team: &str| format!("{}/{team}/m/w.bin", teams.fleet.source.url);
    let apply = async |name: &str, source: String| {
        let model = json!({"model_id": format!("own/{name}")});
        let body = json!({"name": name, "settings": {"selector": {}}, "source": source, "model": model});
        anyhow::Ok(teams.ok(&teams.admin, "POST /api/v1/pins", &body).await?["outcome"].take())
    };
    let source = async |token: &str, name: &str| {
        anyhow::Ok(teams.get(token, &format!("/api/v1/pins/{name}")).await?["versions"][0]["source"].take())
    };
    for (name, team) in [("inside", OWN), ("outside", FOREIGN)] {
        Model::create(&teams.directory(&format!("{team}/m")), team, &[("w.bin", 1000)])?;
        let signed = format!("{}?signature=hidden", url(team));
        assert_eq!(apply(name, signed.clone()).await?, "created");
        assert_eq!(apply(name, format!(" {signed}")).await?, "unchanged");
        assert_eq!(source(&teams.admin, name).await?, url(team));
    }
    assert_eq!(source(&teams.token, "inside").await?, url(OWN));
    assert_eq!(source(&teams.token, "outside").await?, Value::Null);

    let settings = json!({"name": "inside", "settings": {"selector": {}, "keep": 3}});
    teams.ok(&teams.token, "POST /api/v1/pins", &settings).await?;
    assert_eq!(source(&teams.token, "inside").await?, url(OWN));

    // A request that changes nothing keeps the source too.
    let mut copy = json!({"name": "copy", "settings": {"selector": {}}, "source": "pin://inside"});
    eventually("a staged version", async || {
        Ok(teams.ok(&teams.token, "POST /api/v1/pins", &copy).await.ok())
    })
    .await?;
    copy["typed_source"] = json!("model://own/inside");
    teams.ok(&teams.token, "POST /api/v1/pins", &copy).await?;
    assert_eq!(source(&teams.token, "copy").await?, "pin://inside");
    copy["settings"]["keep"] = json!(4);
    teams.ok(&teams.token, "POST /api/v1/pins", &copy).await?;
    assert_eq!(source(&teams.token, "copy").await?, "model://own/inside");
    Ok(())
}

#[tokio::test]
async fn pull_through_outside_the_tokens_scope_is_denied_and_audited() -> Result<()> {
    let upstream = std::sync::Arc::<parking_lot::Mutex<Upstream>>::default();
    let commit = upstream.lock().push("main", "config.json w.safetensors");
    let (url, _server) = serve(axum::Router::new().fallback(respond).with_state(upstream.clone())).await?;
    let teams = Teams::start(
        1,
        &["--hub-pull-through --allow-source=hf://"],
        &[("HF_ENDPOINT", &url)],
    )
    .await?;
    let download = async |token: &str, repo: &str| {
        let route = format!("GET /{repo}/resolve/main/config.json");
        anyhow::Ok(
            teams
                .send_to(&teams.hubs[0], token, &route, &Value::Null)
                .await?
                .0,
        )
    };
    let no_source = teams.create_token("no-source", json!({"models": [REPO]})).await?;
    let former = teams
        .create_token(
            "former",
            json!({"models": ["former", "own/*"], "sources": ["hf://"]}),
        )
        .await?;
    let engine = teams
        .create_token("engine", json!({"models": [REPO], "sources": ["hf://Org/"]}))
        .await?;
    // The hub redirects `former` to the repository.
    let statuses = [(&teams.token, REPO), (&no_source, REPO), (&former, "former")];
    for ((token, repo), expected) in statuses.into_iter().zip([404, 403, 403]) {
        assert_eq!(download(token, repo).await?, expected, "{repo}");
    }
    let denied = [
        ("/event", "pull_denied"),
        ("/caller", "no-source"),
        ("/target/model/model_id", REPO),
    ];
    teams.logged("audit", &denied).await?;
    // The rename also gives no access to a repository that is not among the token's sources.
    let moved = teams
        .create_token("moved", json!({"sources": ["hf://-/former"]}))
        .await?;
    let listed = json!({"source": "hf://-/former", "selector": {}, "model": {"model_id": "own/a"}});
    let (status, text) = teams.send(&moved, &format!("POST {JOBS}"), &listed).await?;
    assert!(
        status >= 400 && (text.contains("leads outside") || text.contains("somewhere else")),
        "{status} {text}"
    );
    let mut manifest = teams.request("own/a", &[0])?;
    manifest["manifest"]["files"][0]["download_url"] = format!("hf://-/former@{commit}/w.safetensors").into();
    let job = teams.run(&moved, &manifest).await?;
    assert!(job.to_string().contains("leads outside"), "{job:#}");
    assert!(upstream.lock().sent.is_empty());

    assert_eq!(download(&engine, REPO).await?, 200);
    assert_eq!(download(&no_source, REPO).await?, 200);
    let pulled = [
        ("/caller", "engine"),
        ("/target/kind", "pull"),
        ("/target/model/model_id", REPO),
    ];
    teams.logged("audit", &pulled).await?;
    teams
        .logged(
            "access",
            &[
                ("/caller", "no-source"),
                ("/file", "config.json"),
                ("/model/model_id", REPO),
            ],
        )
        .await?;

    // Copying the model to the team's own id does not move the original's branches.
    upstream.lock().push("main", "config.json w.safetensors");
    let mut body =
        json!({"source": format!("hf://{REPO}"), "selector": {}, "model": {"model_id": "own/copy"}});
    assert_eq!(teams.run(&former, &body).await?["status"], "completed");
    let refs = teams
        .get(&teams.admin, &format!("/api/v1/models/refs?model_id={REPO}"))
        .await?;
    assert_eq!(
        (
            &refs["models"][0]["refs"][0]["commit"],
            &refs["models"][0]["former_ids"]
        ),
        (&json!(commit), &json!([]))
    );

    body["model"]["revision"] = "v2".into();
    let (status, text) = teams.send(&former, &format!("POST {JOBS}"), &body).await?;
    assert!(status == 400 && text.contains("files of main"), "{status} {text}");
    body["source"] = format!("hf://{REPO}@main").into();
    assert_eq!(teams.run(&former, &body).await?["model_ref"]["revision"], "v2");
    Ok(())
}

#[tokio::test]
async fn teams_that_share_a_model_keep_their_own_pins() -> Result<()> {
    let teams = Teams::start(1, &[""], &[]).await?;
    let token = async |name, models| teams.create_token(name, json!({ "models": models })).await;
    let (a, rotated) = (
        token("a", ["own/*", "a/*"]).await?,
        token("a2", ["a/*", "own/*"]).await?,
    );
    let b = token("b", ["own/*", "b/*"]).await?;
    for (token, pin) in [
        (&a, "of-a"),
        (&b, "of-b"),
        (&b, "unlisted"),
        (&teams.token, "of-narrower"),
        (&teams.admin, "of-admin"),
    ] {
        teams.pin(token, pin, "own/base").await?;
    }
    // An update does not change whose pin it is.
    for (token, pin) in [(&teams.admin, "of-a"), (&b, "of-b")] {
        let mut update = teams.pin_request(pin, "own/other")?;
        update["settings"]["keep"] = 1.into();
        teams.ok(token, "POST /api/v1/pins", &update).await?;
        teams.pin(token, pin, "own/other").await?;
    }
    let update = teams.pin_request("of-a", "own/next")?;
    for (route, body) in [
        ("POST /api/v1/pins", &update),
        (
            "POST /api/v1/pins/of-a/rollback",
            &json!({"to": super::model("own/base")}),
        ),
        ("DELETE /api/v1/pins/of-a", &Value::Null),
    ] {
        assert_eq!(teams.send(&b, route, body).await?.0, 403, "{route}");
    }
    let of_admin = teams.pin_request("of-admin", "own/next")?;
    assert_status(teams.send(&b, "POST /api/v1/pins", &of_admin).await?, 403);
    teams.ok(&rotated, "POST /api/v1/pins", &update).await?;

    let (file, token_file) = (teams.directory("pins.yaml"), teams.directory("b.token"));
    let source = teams.directory("own/base");
    std::fs::write(
        &file,
        format!("pins: [{{name: of-b, source: {source:?}, model_id: own/b, all: yes}}]"),
    )?;
    std::fs::write(&token_file, &b)?;
    let cluster = &teams.fleet.cluster;
    let prune = format!(
        "apply -f {} --prune --token-file={} --ca-file={} --endpoint={}",
        file.display(),
        token_file.display(),
        cluster.security().unwrap().ca_file().display(),
        cluster.endpoints[0]
    );
    let prune = Vec::from_iter(prune.split(' ').map(String::from));
    let (_, out, err) = mooncake_testbed::cluster::run_to_end("mooncakectl", &prune).await?;
    assert_eq!(out, "pin of-b updated\npin unlisted deleted\n", "{err}");

    let outside = teams.pin_request("of-b", "c/m")?;
    let applied = teams.ok(&teams.admin, "POST /api/v1/pins", &outside).await?;
    assert!(applied.to_string().contains("scope of token 'b'"), "{applied}");

    // This request's body is too large for the audit log to parse.
    let mut outside = teams.pin_request("of-a", "c/m")?;
    super::merge(
        &mut outside,
        json!({"dry_run": true, "filters": ["x".repeat(600_000)]}),
    );
    let applied = teams.ok(&teams.admin, "POST /api/v1/pins", &outside).await?;
    assert!(
        applied["warnings"].to_string().contains("pin_leaves_scope"),
        "{applied}"
    );
    let log = std::fs::read_to_string(teams.fleet.cluster.dir().join("audit.jsonl"))?;
    assert!(log.contains(r#""dry_run":true"#), "{log}");
    Ok(())
}

#[tokio::test]
async fn source_is_shown_only_to_tokens_that_may_read_it() -> Result<()> {
    let teams = Teams::start(1, &[""], &[]).await?;
    teams.stage(&teams.token, "own/m", &[0]).await?;
    let elsewhere = json!({"sources": ["hf://own/"]});
    let other = teams.create_token("other", elsewhere).await?;
    let directory = json!(format!("{}/own/m/", teams.fleet.source.url));
    for (token, expected) in [(&teams.token, &directory), (&other, &Value::Null)] {
        let models = teams.get(token, "/api/v1/models").await?;
        assert_eq!(models["models"][0]["source"], *expected);
        assert_eq!(teams.get(token, JOBS).await?["jobs"][0]["source"], *expected);
    }
    Ok(())
}
