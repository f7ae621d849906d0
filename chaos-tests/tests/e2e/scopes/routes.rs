//! Every route of every port, with a token that is in scope, out of scope, and expired.

use super::*;
use std::collections::BTreeSet;

/// What a route does for a scoped token.
#[derive(Clone, Copy, PartialEq)]
enum Does {
    /// The route exposes no team's resources.
    Neutral,
    /// The route lists only the team's own resources.
    List,
    /// The route succeeds only for the team's own resources.
    Target,
}
use Does::{List, Neutral, Target};

const NAME: &str = "model_id=TEAM/m&revision=r1&format=bin&provider=test";

/// Returns each route that accepts scoped tokens, with its query and body, in the order in which the test calls them.
/// `TEAM` stands for either team.
fn master_cases(
    teams: &Teams,
    team: &str,
    has_team: bool,
) -> Result<Vec<(&'static str, Does, &'static str, Value)>> {
    let [one, next] = ["m", "v1"].map(|name| model(&format!("{team}/{name}")));
    let (job, pin) = (
        teams.request(&format!("{team}/new"), &[0])?,
        teams.pin_request(team, &format!("{team}/v3"))?,
    );
    let mut push = teams.request(&format!("{team}/pushed"), &[0])?;
    push["manifest"]["files"][0]["download_url"] = "push://".into();
    let push = json!({"manifest": push["manifest"], "target_nodes": push["target_nodes"]});
    let none = Value::Null;
    Ok(vec![
        (
            "GET /api/v1/teams",
            if has_team { List } else { Neutral },
            "",
            none.clone(),
        ),
        ("GET /api/v1/pushes/{job_id}", Target, "", none.clone()),
        ("POST /api/v1/pushes", Target, "", push),
        ("GET /api/v1/whoami", List, "", none.clone()),
        ("GET /api/v1/cluster", Neutral, "", none.clone()),
        ("GET /api/v1/cluster/members", Neutral, "", none.clone()),
        ("GET /api/v1/nodes", Neutral, "", none.clone()),
        ("GET /api/v1/nodes/{node_id}", Neutral, "", none.clone()),
        ("GET /api/v1/nodes/{node_id}/labels", Neutral, "", none.clone()),
        ("GET /api/v1/fleet", List, "", none.clone()),
        ("GET /api/v1/overview", List, "", none.clone()),
        ("GET /api/v1/models", List, "", none.clone()),
        ("GET /api/v1/models/refs", List, "", none.clone()),
        ("GET /api/v1/models/deletions", List, "", none.clone()),
        ("GET /api/v1/pins", List, "", none.clone()),
        ("GET /api/v1/model-distribution/jobs", List, "", none.clone()),
        (
            "GET /api/v1/model-distribution/jobs",
            Target,
            "job_id=TEAM-m&wait=1ms",
            none.clone(),
        ),
        (
            "GET /api/v1/model-distribution/jobs/{job_id}",
            Target,
            "",
            none.clone(),
        ),
        ("GET /api/v1/models/copies", Target, NAME, none.clone()),
        ("GET /api/v1/models/manifest", Target, NAME, none.clone()),
        (
            "GET /api/v1/objects",
            Target,
            "key=TEAM-m/chunk-000",
            none.clone(),
        ),
        ("GET /api/v1/pins/{name}", Target, "", none.clone()),
        ("GET /api/v1/pins/{name}/history", Target, "", none.clone()),
        (
            "POST /api/v1/models/delete",
            Target,
            "",
            json!({"model": one, "all": true, "dry_run": true}),
        ),
        (
            "POST /api/v1/models/prune",
            Target,
            "",
            json!({"model_id": format!("{team}/m"), "dry_run": true}),
        ),
        ("POST /api/v1/models/verify", Target, "", json!({"model": one})),
        (
            "POST /api/v1/model-distribution/jobs/{job_id}/cancel",
            Target,
            "",
            none.clone(),
        ),
        (
            "POST /api/v1/model-distribution/jobs/{job_id}/retry",
            Target,
            "",
            none.clone(),
        ),
        ("POST /api/v1/model-distribution/jobs", Target, "", job),
        ("POST /api/v1/pins/{name}/confirm", Target, "", json!({})),
        (
            "POST /api/v1/pins/{name}/rollback",
            Target,
            "",
            json!({"to": next}),
        ),
        ("POST /api/v1/pins/{name}/begin", Target, "", none.clone()),
        ("POST /api/v1/pins", Target, "", pin),
        ("DELETE /api/v1/pins/{name}", Target, "", none),
    ])
}

/// The text that follows `start` in the response to an unknown path, up to `end`.
async fn listed_routes(teams: &Teams, base: &str, start: &str, end: char) -> Result<Vec<String>> {
    let (_, text) = teams
        .send_to(base, &teams.token, "GET /none", &Value::Null)
        .await?;
    let list = text
        .split_once(start)
        .and_then(|(_, rest)| rest.split(end).next());
    Ok(list
        .context(text.clone())?
        .split(", ")
        .map(str::to_owned)
        .collect())
}

async fn check(
    teams: &Teams,
    expired: &str,
    base: &str,
    does: Does,
    [own, foreign]: [(String, Value); 2],
) -> Result<()> {
    let (status, text) = teams.send_to(base, expired, &own.0, &own.1).await?;
    ensure!(
        status == 401 && text.contains("expired"),
        "{}: {status} {text}",
        own.0
    );
    let (status, text) = teams.send_to(base, &teams.token, &foreign.0, &foreign.1).await?;
    ensure!(
        does != Target || matches!(status, 403 | 404),
        "{}: {status} {text}",
        foreign.0
    );
    let (status, text) = teams.send_to(base, &teams.token, &own.0, &own.1).await?;
    ensure!(
        status < 300 && (does != List || text.contains(OWN)),
        "{}: {status} {text}",
        own.0
    );
    // Check that the admin sees the foreign resource. Otherwise a refusal, or its absence from a list, proves nothing.
    if does != Neutral && foreign.0.starts_with("GET") && !foreign.0.contains("whoami") {
        let (status, text) = teams.send_to(base, &teams.admin, &foreign.0, &foreign.1).await?;
        ensure!(
            status == 200 && (does != List || text.contains(FOREIGN)),
            "{}: {status} {text}",
            foreign.0
        );
    }
    Ok(())
}

async fn check_node(teams: &Teams, expired: &str) -> Result<()> {
    let both = |route: &str| [OWN, FOREIGN].map(|team| (route.replace("TEAM", team), Value::Null));
    let node = &teams.fleet.cluster.client_endpoints[0];
    for path in listed_routes(teams, node, "the client serves ", ';').await? {
        let (does, query) = match &*path {
            "/livez" | "/readyz" | "/metrics" => {
                teams
                    .send_to(node, "", &format!("GET {path}"), &Value::Null)
                    .await?;
                continue;
            }
            "/api/v1/uploads/{key}" => {
                let route = format!("POST /api/v1/uploads/{}", "0".repeat(64));
                assert_eq!(
                    teams.send_to(node, &teams.admin, &route, &json!({})).await?.0,
                    404
                );
                continue;
            }
            "/api/v1/engines" => {
                let report = |team| json!({"pin": team, "name": "e", "status": "loaded", "model_ref": model(&format!("{team}/v2"))});
                let requests = [OWN, FOREIGN].map(|team| (format!("POST {path}"), report(team)));
                check(teams, expired, node, Target, requests).await?;
                continue;
            }
            "/api/v1/catalog" | "/api/v1/holdings" | "/api/v1/transfers" => (List, String::new()),
            "/api/v1/object" => (Target, format!("?{NAME}&key=TEAM-m/chunk-000")),
            other => anyhow::bail!("add a case for {other}"),
        };
        check(teams, expired, node, does, both(&format!("GET {path}{query}"))).await?;
    }
    let routes = listed_routes(teams, &teams.hubs[0], "model downloads: ", '"').await?;
    assert!(routes.len() >= 7, "{routes:?}");
    for route in routes {
        let does = if route.contains("REPO") { Target } else { Neutral };
        let route = route
            .replace("REPO", "TEAM/m")
            .replace("REVISION", "main")
            .replace("FILE", "w.bin");
        check(teams, expired, &teams.hubs[0], does, both(&route)).await?;
    }
    Ok(())
}

#[tokio::test]
async fn every_route_on_every_port_keeps_a_token_within_its_scope_and_lifetime() -> Result<()> {
    check_every_route(false).await
}

#[tokio::test]
async fn every_route_on_every_port_keeps_a_named_team_within_its_scope() -> Result<()> {
    check_every_route(true).await
}

async fn check_every_route(has_team: bool) -> Result<()> {
    let mut teams = Teams::start(3, &[crate::pushes::ACCEPTS, ""], &[]).await?;
    let sources = [format!("{}/{OWN}/", teams.fleet.source.url), "push://".into()];
    let fields = json!({"team": has_team.then_some(OWN), "sources": sources});
    teams.token = teams.create_token("pusher", fields).await?;
    let other = json!({"name": "other", "role": "read", "team": FOREIGN});
    teams.ok(&teams.admin, "POST /api/v1/tokens", &other).await?;
    let expired = teams.create_token("old", json!({"expires_in_s": 1})).await?;
    let both = [(FOREIGN, teams.admin.clone()), (OWN, teams.token.clone())];
    for (team, token) in &both {
        teams.stage(token, &format!("{team}/m"), &[0]).await?;
        teams.stage(token, &format!("{team}/gone"), &[1]).await?;
        for version in ["v1", "v2"] {
            teams.pin(token, team, &format!("{team}/{version}")).await?;
        }
    }
    teams.fleet.stop(1).await?;
    teams.fleet.source.hold_at(0);
    for (team, token) in &both {
        let deletion = json!({"model": model(&format!("{team}/gone")), "all": true});
        teams.ok(token, "POST /api/v1/models/delete", &deletion).await?;
        teams
            .ok(
                token,
                &format!("POST {JOBS}"),
                &teams.request(&format!("{team}/live"), &[0])?,
            )
            .await?;
    }
    let node = teams.fleet.cluster.client_endpoints[0].clone();
    eventually("both transfers run, and the token has expired", async || {
        let (_, text) = teams
            .send_to(&node, &teams.admin, "GET /api/v1/transfers", &Value::Null)
            .await?;
        let (status, _) = teams
            .send_to(&node, &expired, "GET /api/v1/transfers", &Value::Null)
            .await?;
        Ok((text.matches("/live").count() == 2 && status == 401).then_some(()))
    })
    .await?;
    check_node(&teams, &expired).await?;

    let (cases, master) = (
        [
            master_cases(&teams, OWN, has_team)?,
            master_cases(&teams, FOREIGN, has_team)?,
        ],
        &teams.fleet.cluster.endpoints[2],
    );
    let fill = |route: &str, team: &str| {
        let route = route.replace("{node_id}", &teams.fleet.cluster.nodes[0]);
        route
            .replace("{job_id}", "TEAM-live")
            .replace("{name}", "TEAM")
            .replace("TEAM", team)
    };
    let (document, mut for_scoped) = (teams.get(&teams.admin, "/openapi.json").await?, BTreeSet::new());
    for (path, item) in document["paths"].as_object().context("paths")? {
        for (method, operation) in item.as_object().context("operations")? {
            let route = format!("{} {path}", method.to_uppercase());
            let status =
                async |token| anyhow::Ok(teams.send(token, &fill(&route, OWN), &Value::Null).await?.0);
            match operation["x-scoped-tokens"].as_bool() {
                Some(true) => drop(for_scoped.insert(route)),
                Some(false) => assert_eq!(
                    (status(&teams.token).await?, status(&expired).await?),
                    (403, 401),
                    "{route}"
                ),
                None => assert!(
                    !path.starts_with("/api/") && status(&teams.token).await? != 401,
                    "{route}"
                ),
            }
        }
    }
    assert_eq!(
        for_scoped,
        cases[0].iter().map(|case| case.0.to_owned()).collect(),
        "add a case for each route"
    );
    for (own, foreign) in cases[0].iter().zip(&cases[1]) {
        let route = format!("{}?{}", own.0, own.2);
        let requests = [(OWN, &own.3), (FOREIGN, &foreign.3)];
        let requests = requests.map(|(team, body)| (fill(route.trim_end_matches('?'), team), body.clone()));
        check(&teams, &expired, master, own.1, requests).await?;
    }

    // The other team's pin cannot get this team's model, nor new settings.
    let mut takeover = teams.pin_request(FOREIGN, "own/v1")?;
    for _ in ["with a manifest", "without"] {
        assert_eq!(
            teams.send(&teams.token, "POST /api/v1/pins", &takeover).await?.0,
            403
        );
        takeover["manifest"] = Value::Null;
    }
    let pin = teams
        .get(&teams.admin, &format!("/api/v1/pins/{FOREIGN}"))
        .await?;
    assert_eq!(
        (&pin["current"]["model_ref"], &pin["pending"]),
        (&model("secret/v2"), &Value::Null)
    );
    Ok(())
}

#[tokio::test]
async fn a_node_without_masters_enforces_scope_and_expiry() -> Result<()> {
    let mut teams = Teams::start(1, &[""], &[]).await?;
    for id in ["own/m", "secret/m"] {
        teams.stage(&teams.admin, id, &[0]).await?;
    }
    let brief = teams.create_token("brief", json!({"expires_in_s": 8})).await?;
    eventually("the node has stored the token", async || {
        let stored = fs::read(teams.fleet.cluster.roots[0].join(".mooncake/private/policy"))?;
        Ok(String::from_utf8_lossy(&stored).contains("brief").then_some(()))
    })
    .await?;
    teams.fleet.cluster.masters[0].kill();
    teams.fleet.cluster.clients[0].kill();
    teams.fleet.cluster.clients[0].start()?;
    let status = async |token: &str, team: &str| {
        let route = format!("GET /{team}/m/resolve/main/w.bin");
        teams
            .send_to(&teams.hubs[0], token, &route, &Value::Null)
            .await
            .map(|(status, _)| status)
    };
    let first = eventually("the node serves", async || {
        Ok(status(&teams.token, OWN).await.ok())
    })
    .await?;
    assert_eq!((first, status(&teams.token, FOREIGN).await?), (200, 404));
    eventually("the token expires", async || {
        Ok((status(&brief, OWN).await? == 401).then_some(()))
    })
    .await
}

#[tokio::test]
#[ignore = "slow"]
async fn token_with_invalid_scope_or_lifetime_is_refused_and_a_metric_warns_of_expiry() -> Result<()> {
    let teams = Teams::start(1, &[], &[]).await?;
    for (fields, why) in [
        (json!({"models": []}), "at least one"),
        (json!({"models": ["a/*/b"]}), "followed by '*'"),
        (json!({"sources": ["team-a"]}), "URL prefix"),
        (json!({"role": "admin", "models": ["a/*"]}), "operate role"),
        (json!({"expires_in_s": u64::MAX}), "100 years"),
    ] {
        let mut body = json!({"name": "t", "role": "read"});
        merge(&mut body, fields);
        let (status, text) = teams.send(&teams.admin, "POST /api/v1/tokens", &body).await?;
        assert!(status == 400 && text.contains(why), "{body}: {status} {text}");
    }
    // Retrying the request gives the same token, but a retry can never widen its scope.
    let mut body =
        json!({"name": "t", "role": "read", "sha256": "a".repeat(64), "models": ["a/*"], "expires_in_s": 20});
    for expected in [201, 200] {
        assert_eq!(
            teams.send(&teams.admin, "POST /api/v1/tokens", &body).await?.0,
            expected
        );
    }
    body["models"] = Value::Null;
    assert_eq!(
        teams.send(&teams.admin, "POST /api/v1/tokens", &body).await?.0,
        409
    );
    let expiring = async || {
        teams
            .fleet
            .cluster
            .master_metric(0, "mooncake_expiring_tokens")
            .await
    };
    eventually("the metric warns", async || {
        Ok((expiring().await? == 1).then_some(()))
    })
    .await?;
    eventually("the list says that it has expired", async || {
        let list = teams.get(&teams.admin, "/api/v1/tokens").await?;
        Ok((list["tokens"][1]["expired"] == true).then_some(()))
    })
    .await?;
    assert_eq!(expiring().await?, 0);
    Ok(())
}
