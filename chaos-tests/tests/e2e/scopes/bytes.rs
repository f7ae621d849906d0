//! A team cannot reach another team's data by indirect means.

use super::*;
use crate::sources::serve;
use axum::response::Redirect;
use mooncake_testbed::assert_status;

#[tokio::test]
async fn scoped_token_cannot_get_another_teams_data_via_url_digest_symlink_redirect_or_delta_base()
-> Result<()> {
    let mut teams = Teams::start(1, &["", ""], &[]).await?;
    let foreign = teams.stage(&teams.admin, "secret/m", &[0, 1]).await?;
    teams.stage(&teams.token, "own/m", &[0, 1]).await?;
    let (url, dir) = (
        teams.fleet.source.url.clone(),
        teams.fleet.sources.display().to_string(),
    );
    let target = format!("{url}/secret/m/w.bin");
    let (proxy, _server) =
        serve(axum::Router::new().fallback(async move || Redirect::temporary(&target))).await?;
    teams.fleet.stop(0).await?;
    teams.fleet.join(0, &format!("--allow-source={proxy}")).await?;
    let token = teams
        .create_token("redirected", json!({"sources": [proxy]}))
        .await?;
    // Builds a request for a model of this team that claims the digest of the other team's file.
    let theft = |name: &str, source: &str| {
        let mut body = teams.request(&format!("own/{name}"), &[0, 1])?;
        let file = &mut body["manifest"]["files"][0];
        file["checksum"] = foreign["manifest"]["files"][0]["checksum"].clone();
        file["download_url"] = source.into();
        anyhow::Ok(body)
    };

    for source in [
        format!("{url}/secret/m"),
        format!("{url}/own/../secret/m"),
        format!("{dir}/secret/m"),
    ] {
        let manifest = theft("a", &format!("{source}/w.bin"))?;
        let listed =
            json!({"source": source, "selector": {}, "model": {"model_id": "own/a"}, "dry_run": true});
        let pin = json!({"name": "p", "settings": {"selector": {}}, "manifest": manifest["manifest"]});
        for (path, body) in [(JOBS, manifest), (JOBS, listed), ("/api/v1/pins", pin)] {
            let (status, text) = teams.send(&teams.token, &format!("POST {path}"), &body).await?;
            assert!(
                status == 403 && text.contains("can download only from"),
                "{body}: {status} {text}"
            );
        }
    }

    // A malformed source is not a scope error, because a token with a wider scope would not help.
    for source in ["hf://gpt2", "s3://models/team//chat/"] {
        let body = json!({"source": source, "selector": {}, "model": {"model_id": "own/a"}});
        let (status, text) = teams.send(&teams.token, &format!("POST {JOBS}"), &body).await?;
        assert_eq!(status, 400, "{source}: {text}");
    }

    let link = teams.directory("own/link");
    std::os::unix::fs::symlink(teams.directory("secret/m"), &link)?;
    let listed = json!({"source": link, "selector": {}, "model": {"model_id": "own/a"}, "dry_run": true});
    let (status, text) = teams.send(&teams.token, &format!("POST {JOBS}"), &listed).await?;
    assert!(status == 422 && text.contains("leads outside"), "{status} {text}");
    for (token, name, source, why) in [
        (
            &teams.token,
            "reused",
            format!("{url}/own/m/w.bin"),
            "declared checksum",
        ),
        (
            &teams.token,
            "linked",
            format!("{dir}/own/link/w.bin"),
            "leads outside",
        ),
        (&token, "redirected", format!("{proxy}/w.bin"), "leads outside"),
    ] {
        let job = teams.run(token, &theft(name, &source)?).await?;
        assert!(
            job["status"] == "failed" && job.to_string().contains(why),
            "{job:#}"
        );
        // An admin's retry of the job does not widen the job's scope.
        let retry = teams
            .ok(
                &teams.admin,
                &format!("POST {JOBS}/own-{name}/retry"),
                &Value::Null,
            )
            .await?;
        let id = retry["job_id"].as_str().context("an id")?;
        eventually("the retry fails", async || {
            let job = teams.get(token, &format!("{JOBS}/{id}")).await?;
            ensure!(job["status"] != "completed", "{job:#}");
            Ok((job["status"] == "failed").then_some(()))
        })
        .await?;
    }
    let stolen = theft("pinned", &format!("{url}/own/m/w.bin"))?;
    let pin = json!({"name": "p", "settings": {"selector": {}}, "manifest": stolen["manifest"]});
    teams.ok(&teams.token, "POST /api/v1/pins", &pin).await?;
    eventually("the pin fails", async || {
        let pin = teams.get(&teams.token, "/api/v1/pins/p").await?;
        ensure!(pin["status"] != "ready", "{pin:#}");
        Ok((pin["status"] == "failing").then_some(()))
    })
    .await?;

    // Reuse of files still works within the scope, and for an unscoped token.
    let missing = format!("{url}/own/missing");
    assert_eq!(
        teams.run(&teams.admin, &theft("granted", &missing)?).await?["status"],
        "completed"
    );
    let mut again = theft("again", &missing)?;
    again["base"] = model("secret/m");
    let job = teams.run(&teams.token, &again).await?;
    assert!(
        job["status"] == "completed" && job.to_string().contains("base_ignored"),
        "{job:#}"
    );
    Ok(())
}

#[tokio::test]
async fn errors_and_queues_do_not_name_what_else_is_on_the_node() -> Result<()> {
    let teams = Teams::start(1, &["--max-store-size=400KiB --evict --max-transfers=1"], &[]).await?;
    teams.fleet.source.hold_at(0);
    teams
        .ok(
            &teams.admin,
            &format!("POST {JOBS}"),
            &teams.request("secret/m", &[0])?,
        )
        .await?;
    let body = teams.request("own/m", &[0])?;
    teams.ok(&teams.token, &format!("POST {JOBS}"), &body).await?;
    let path = format!("{JOBS}/own-m");
    eventually("it is queued", async || {
        Ok((teams.get(&teams.admin, &path).await?["waiting"][0]["behind_job"] == "secret-m").then_some(()))
    })
    .await?;
    assert_eq!(
        teams.get(&teams.token, &path).await?["waiting"][0]["reason"],
        "queued"
    );
    teams.get(&teams.token, JOBS).await?;

    teams.fleet.source.release();
    let job = teams.run(&teams.token, &body).await?;
    for part in ["Eviction cannot free enough", "`mooncakectl models list`"] {
        assert!(job.to_string().contains(part), "{job:#}");
    }
    assert!(
        teams
            .get(&teams.admin, &path)
            .await?
            .to_string()
            .contains("such as test/secret/m")
    );
    Ok(())
}

#[tokio::test]
async fn the_scope_still_applies_when_a_sealed_model_is_downloaded_again() -> Result<()> {
    let teams = Teams::start(1, &[""], &[]).await?;
    teams.request("secret/m", &[0])?;
    let (file, mut body) = (teams.directory("own/m/w.bin"), teams.request("own/m", &[0])?);
    body["manifest"]["files"][0]["download_url"] = json!(file);
    body["manifest"]["files"][0]["checksum"] = Value::Null;
    let job = teams.run(&teams.token, &body).await?;
    fs::remove_file(&file)?;
    std::os::unix::fs::symlink(teams.directory("secret/m/w.bin"), &file)?;
    let copy = job["placements"][0]["local_path"].as_str().context("a path")?;
    fs::remove_file(format!("{copy}/w.bin"))?;
    let verify = json!({"model": model("own/m"), "job_id": "repair"});
    teams
        .ok(&teams.admin, "POST /api/v1/models/verify", &verify)
        .await?;
    eventually("the repair is refused", async || {
        let job = teams.get(&teams.token, &format!("{JOBS}/repair")).await?;
        ensure!(
            job["status"] != "failed" || job.to_string().contains("leads outside"),
            "{job:#}"
        );
        Ok((job["status"] == "failed").then_some(()))
    })
    .await
}

#[tokio::test]
async fn scoped_token_cannot_name_a_pin_after_a_model_outside_its_scope() -> Result<()> {
    let teams = Teams::start(1, &[""], &[]).await?;
    teams.stage(&teams.admin, "base", &[0]).await?;
    let pin = teams.pin_request("base", "own/m")?;
    assert_status(teams.send(&teams.token, "POST /api/v1/pins", &pin).await?, 403);
    Ok(())
}
