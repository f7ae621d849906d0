//! Teams that write: shared models, ownership, transfers of ownership, and quotas.

use super::*;
use crate::{
    names::upstream::{REPO, Upstream, respond},
    pushes::ACCEPTS,
};
use mooncake_testbed::{cluster::run_to_end, weights::Weights};

impl Teams {
    /// Runs `mooncakectl` with the token, and returns its exit code and both outputs.
    async fn ctl(&self, token: &str, command: &str) -> Result<(i32, String)> {
        let (cluster, file) = (&self.fleet.cluster, tempfile::NamedTempFile::new()?);
        fs::write(&file, token)?;
        let ca = cluster.security().context("TLS")?.ca_file();
        let line = format!(
            "{command} --token-file={} --ca-file={} --endpoint={}",
            file.path().display(),
            ca.display(),
            cluster.endpoints[0]
        );
        let (code, out, err) =
            run_to_end("mooncakectl", &Vec::from_iter(line.split(' ').map(String::from))).await?;
        Ok((code, out + &err))
    }

    async fn may(&self, token: &str, command: &str) -> Result<String> {
        let (code, text) = self.ctl(token, command).await?;
        ensure!(code == 0, "{command}: {text}");
        Ok(text)
    }

    async fn may_not(&self, token: &str, command: &str, says: &str) -> Result<()> {
        let (code, text) = self.ctl(token, command).await?;
        ensure!(code != 0 && text.contains(says), "{command}: {text}");
        Ok(())
    }

    async fn issue(&self, arguments: &str) -> Result<String> {
        let token = self
            .fleet
            .ok(&format!("token create {arguments} --role=operate"))
            .await?;
        Ok(token.trim().into())
    }

    fn new_weights(&self) -> Result<String> {
        self.fleet.checkpoint("next", &Weights::synthetic(1 << 20))
    }
}

#[tokio::test]
async fn scoped_tokens_cannot_overwrite_or_delete_a_shared_model() -> Result<()> {
    let (mut upstream, listener) = (
        Upstream::default(),
        tokio::net::TcpListener::bind("127.0.0.1:0").await?,
    );
    let (commit, hub) = (
        upstream.push("main", "config.json w.bin"),
        format!("http://{}", listener.local_addr()?),
    );
    let router = axum::Router::new()
        .fallback(respond)
        .with_state(std::sync::Arc::new(upstream.into()));
    tokio::spawn(axum::serve(listener, router).into_future());
    let flags = format!("{ACCEPTS} --allow-source=hf://");
    let teams = Teams::start(1, &[&flags], &[("HF_ENDPOINT", &hub)]).await?;
    let sources = "--sources=hf://,push://";
    let b = teams
        .issue(&format!("b --team=b --shared-models={REPO} {sources}"))
        .await?;
    teams
        .may(&b, &format!("pin create base hf://{REPO} --all --watch"))
        .await?;
    for (name, scope) in [
        ("a", format!("--team=a --shared-models={REPO}")),
        ("plain", format!("--models=c/*,{REPO}")),
    ] {
        let (token, tuned) = (
            teams.issue(&format!("{name} {scope} {sources}")).await?,
            teams.new_weights()?,
        );
        for command in [
            format!("push {tuned} --model-id={REPO} --all"),
            format!(
                "push {tuned} --model-id={} --pin={name} --all",
                REPO.to_uppercase()
            ),
            format!("push {tuned} --model-id={REPO} --provider=huggingface --revision=main --all"),
            format!("models delete {REPO}@{commit} --all --yes"),
        ] {
            teams.may_not(&token, &command, "but not change it").await?;
        }
        for command in ["pin delete base", "pin update base --keep=9"] {
            teams.may_not(&token, command, "does not belong").await?;
        }
        teams
            .may(&token, &format!("pin create {name} hf://{REPO} --all --watch"))
            .await?;
    }
    // A fine-tune of the base goes under the team's own id.
    let pushed = teams
        .may(&b, &format!("push {} --pin=base --watch", teams.new_weights()?))
        .await?;
    assert!(pushed.contains("b/base@"), "{pushed}");
    let refs = teams
        .get(&teams.admin, &format!("/api/v1/models/refs?model_id={REPO}"))
        .await?;
    assert_eq!(refs["models"][0]["refs"][0]["commit"], commit);
    Ok(())
}

#[tokio::test]
async fn a_team_keeps_its_pins_and_jobs_across_rotation_until_an_admin_hands_them_over() -> Result<()> {
    let teams = Teams::start(1, &[ACCEPTS], &[]).await?;
    let (old, b) = (
        teams.issue("old --team=a").await?,
        teams.issue("b --team=b --shared-models=a/*").await?,
    );
    let pushed = teams
        .may(
            &old,
            &format!("push {} --pin=chat --all --watch --json", teams.new_weights()?),
        )
        .await?;
    let job = pushed
        .split('"')
        .find(|word| word.starts_with("push-"))
        .context("a job")?;
    teams.may(&teams.admin, "token revoke old").await?;
    let new = teams.issue("new --team=a --models=a/*,more/*").await?;
    teams.may(&new, "pin update chat --keep=3").await?;
    teams.get(&new, &format!("/api/v1/pushes/{job}")).await?;
    assert_eq!(
        teams
            .send(&b, &format!("GET /api/v1/pushes/{job}"), &Value::Null)
            .await?
            .0,
        403
    );
    for command in [
        format!("jobs cancel {job}"),
        format!("jobs retry {job}"),
        format!("push {} --pin=chat --model-id=b/m", teams.new_weights()?),
    ] {
        teams.may_not(&b, &command, "does not belong").await?;
    }
    teams.may_not(&b, "pin transfer chat --team=b", "admin").await?;
    teams
        .may_not(&teams.admin, "pin transfer chat --team=c", "no team")
        .await?;

    let link = || anyhow::Ok(fs::symlink_metadata(teams.fleet.link(0))?.modified()?);
    let before = link()?;
    teams.issue("small --team=small").await?;
    teams.may(&teams.admin, "team quota small 1").await?;
    let warned = teams.may(&teams.admin, "pin transfer chat --team=small").await?;
    assert!(
        warned.contains("has a/chat in its scope") && warned.contains("its quota is 1,"),
        "{warned}"
    );
    for _ in 0..2 {
        let text = teams.may(&teams.admin, "pin transfer chat --team=b").await?;
        assert!(!text.contains("warning"), "{text}");
    }
    let history = teams.may(&b, "pin history chat").await?;
    assert_eq!(history.matches("transferred").count(), 2, "{history}");
    teams.may(&b, "pin update chat --keep=2 --watch").await?;
    teams
        .may_not(&new, "pin update chat --keep=3", "does not belong")
        .await?;
    assert_eq!(link()?, before);
    Ok(())
}

#[tokio::test]
async fn failed_engine_stops_a_pins_rollout_only_if_it_belongs_to_the_pins_team() -> Result<()> {
    let teams = Teams::start(1, &[ACCEPTS], &[]).await?;
    let (a, b) = (
        teams.issue("a --team=a").await?,
        teams.issue("b --team=b --shared-models=a/*").await?,
    );
    teams
        .may(
            &a,
            &format!(
                "push {} --pin=chat --all --max-reloading=1 --watch",
                teams.new_weights()?
            ),
        )
        .await?;
    let cluster = &teams.fleet.cluster;
    let mut followers = Vec::new();
    for (count, token, is_stopped) in [(1, &b, false), (2, &a, true)] {
        let file = cluster.dir().join(format!("token-{count}"));
        fs::write(&file, token)?;
        let ca = cluster.security().context("TLS")?.ca_file();
        let (file, ca, node) = (file.display(), ca.display(), &cluster.client_endpoints[0]);
        let line = format!("follow chat --token-file={file} --ca-file={ca} --node-url={node}");
        let fails_reloads = r#"--exec=test -z "$MOONCAKE_PREVIOUS_PATH""#;
        let args = Vec::from_iter(line.split(' ').chain([fails_reloads]));
        followers.push(teams.fleet.background(&format!("follow-{count}"), &args)?);
        teams.fleet.prints("pin get chat", ", loaded, ").await?;
        teams.fleet.ok("pin get chat").await?;
        teams
            .may(&a, &format!("push {} --pin=chat --watch", teams.new_weights()?))
            .await?;
        mooncake_testing::eventually("the engine has failed", async || {
            let pin = teams.fleet.json("pin get chat").await?;
            Ok(
                (pin["failed_engines"] == count && pin["reloads_stopped"].is_string() == is_stopped)
                    .then_some(()),
            )
        })
        .await?;
    }
    Ok(())
}

#[tokio::test]
async fn quota_excludes_the_last_good_version_when_it_is_retained_beyond_the_keep_limit() -> Result<()> {
    let teams = Teams::start(1, &[ACCEPTS], &[]).await?;
    let a = teams.issue("a --team=a").await?;
    teams.may(&teams.admin, "team quota a 2500KiB").await?;
    let push = async || {
        teams
            .may(
                &a,
                &format!("push {} --pin=chat --all --keep=1 --watch", teams.new_weights()?),
            )
            .await
    };
    let pin = async || {
        anyhow::Ok(serde_json::from_str::<Value>(
            &teams.may(&a, "pin get chat --json").await?,
        )?)
    };
    push().await?;
    let (good, node) = (
        pin().await?["current"]["model_ref"].take(),
        &teams.fleet.cluster.client_endpoints[0],
    );
    let report = json!({"pin": "chat", "name": "e", "status": "loaded", "model_ref": good, "wanted": good});
    mooncake_testing::eventually("the version is good", async || {
        teams.send_to(node, &a, "POST /api/v1/engines", &report).await?;
        Ok((pin().await?["good_version"] == good).then_some(()))
    })
    .await?;
    for _ in 0..3 {
        push().await?;
    }
    teams.may(&a, "pin rollback chat").await?;
    assert_eq!(pin().await?["current"]["model_ref"], good);
    Ok(())
}

#[tokio::test]
async fn a_quota_does_not_count_the_update_that_a_push_replaces() -> Result<()> {
    let teams = Teams::start(1, &[ACCEPTS], &[]).await?;
    let a = teams.issue("a --team=a").await?;
    teams.may(&teams.admin, "team quota a 2500KiB").await?;
    for flags in ["--all --keep=1 --watch", "--hold", "--hold", "--hold"] {
        teams
            .may(&a, &format!("push {} --pin=chat {flags}", teams.new_weights()?))
            .await?;
    }
    let other = format!("push {} --pin=other --all", teams.new_weights()?);
    teams.may_not(&a, &other, "its quota is").await?;

    // A team that is already over its quota cannot push even a replacement. Otherwise any number of concurrent pushes
    // could each claim to replace the same update.
    teams.may(&teams.admin, "team quota a 1500KiB").await?;
    let next = format!("push {} --pin=chat --hold", teams.new_weights()?);
    teams.may_not(&a, &next, "its quota is").await
}

#[tokio::test]
async fn quota_rejects_a_push_before_upload_and_counts_only_retained_versions() -> Result<()> {
    let teams = Teams::start(1, &[ACCEPTS], &[]).await?;
    let a = teams.issue("a --team=a").await?;
    teams.may(&teams.admin, "team quota a 2500KiB").await?;
    teams.may_not(&a, "team quota a none", "admin").await?;
    // Each update needs quota for the current version and the next.
    for _ in 0..4 {
        teams
            .may(
                &a,
                &format!("push {} --pin=chat --all --keep=1 --watch", teams.new_weights()?),
            )
            .await?;
    }
    teams
        .may(
            &a,
            &format!(
                "push {} --model-id=a/loose --revision=1 --all",
                teams.new_weights()?
            ),
        )
        .await?;
    let fetched = crate::lifecycle::fetched_bytes(&teams.fleet.cluster, 0).await?;
    for target in ["--pin=chat", "--all"] {
        teams
            .may_not(
                &a,
                &format!("push {} {target}", teams.new_weights()?),
                "its quota is 2560000",
            )
            .await?;
    }
    assert_eq!(
        crate::lifecycle::fetched_bytes(&teams.fleet.cluster, 0).await?,
        fetched
    );
    assert!(teams.may(&a, "team list").await?.contains("2.0"));
    teams.may(&a, "models delete a/loose@1 --all --yes").await?;
    teams
        .may(&a, &format!("push {} --pin=chat", teams.new_weights()?))
        .await
        .map(drop)
}

#[tokio::test]
async fn narrower_or_wider_token_without_a_team_can_manage_another_tokens_pins() -> Result<()> {
    let teams = Teams::start(1, &[""], &[]).await?;
    let issue = async |name, models| teams.create_token(name, json!({ "models": models })).await;
    let (wide, wider) = (
        issue("wide", vec!["own/*", "org/base"]).await?,
        issue("wider", vec!["own/*", "org/base", "org/next"]).await?,
    );
    for (pin, id) in [("chat", "own/v1"), ("retired", "own/v2")] {
        teams.pin(&wide, pin, id).await?;
    }
    teams.pin(&teams.token, "chat", "own/v3").await?;
    teams
        .may_not(
            &teams.token,
            &format!("push {} --pin=chat", teams.new_weights()?),
            "push:// in its --sources",
        )
        .await?;
    let file = teams.directory("pins.yaml");
    fs::write(
        &file,
        format!(
            "pins: [{{name: chat, source: {:?}, model_id: own/v3, all: yes}}]",
            teams.directory("own/v3")
        ),
    )?;
    let applied = teams
        .may(&wider, &format!("apply -f {} --prune", file.display()))
        .await?;
    assert!(applied.contains("pin retired deleted"), "{applied}");
    Ok(())
}

#[tokio::test]
async fn team_that_uses_a_pushed_version_is_charged_quota_for_it_and_cannot_lose_it() -> Result<()> {
    let teams = Teams::start(1, &[ACCEPTS], &[]).await?;
    let (a, b) = (
        teams.issue("a --team=a").await?,
        teams.issue("b --team=b --shared-models=a/*").await?,
    );
    let push = async |token: &str, flags: &str| {
        teams
            .may(
                token,
                &format!("push {} --all --keep=1 --watch {flags}", teams.new_weights()?),
            )
            .await
    };
    let used_mib = async |token: &str| {
        anyhow::Ok(
            teams.get(token, "/api/v1/teams").await?["teams"][0]["used_bytes"]
                .as_u64()
                .map(|bytes| bytes >> 20),
        )
    };
    push(&a, "--pin=m --revision=1").await?;
    teams.may(&teams.admin, "team quota b 1").await?;
    teams
        .may_not(&b, "distribute model://a/m@1 --all", "quota")
        .await?;
    teams.may(&teams.admin, "team quota b none").await?;
    teams.may(&b, "distribute model://a/m@1 --all --watch").await?;
    push(&a, "--pin=m --revision=2").await?;
    assert_eq!((used_mib(&a).await?, used_mib(&b).await?), (Some(1), Some(1)));
    // Once the owner also requests the version, it counts against the owner's quota again.
    teams.may(&a, "distribute model://a/m@1 --all --watch").await?;
    assert_eq!((used_mib(&a).await?, used_mib(&b).await?), (Some(2), Some(0)));
    teams
        .may_not(&b, "models delete a/m@1 --all --yes", "but not change it")
        .await?;
    teams.may(&a, "models delete a/m@1 --all --yes").await?;

    teams
        .may(&b, "pin create other model://a/m@2 --all --keep=1 --watch")
        .await?;
    teams.may(&a, "pin delete m").await?;
    push(&b, "--pin=other").await?;
    let (reason, _) = teams.fleet.explain("a/m@2", 0).await?;
    assert!(
        !reason.contains("for pin") && !reason.contains("--keep"),
        "{reason}"
    );
    assert_eq!((used_mib(&a).await?, used_mib(&b).await?), (Some(1), Some(1)));
    teams
        .may_not(&b, "models delete a/m@2 --all --yes", "but not change it")
        .await?;

    // A team can delete a version that only it keeps, without an admin, although another team owns it.
    push(&a, "--pin=m --revision=3").await?;
    teams.may(&b, "distribute model://a/m@3 --all --watch").await?;
    assert_eq!(used_mib(&b).await?, Some(1));
    teams
        .may_not(&b, "models delete a/m@3 --all --yes", "but not change it")
        .await?;
    push(&a, "--pin=m --revision=4").await?;
    assert_eq!(used_mib(&b).await?, Some(2));
    assert!(teams.may(&b, "team list").await?.contains("a/m@3"));
    teams.may(&b, "models delete a/m@3 --all --yes").await?;
    assert_eq!(used_mib(&b).await?, Some(1));

    // The owner can ask for its old versions at any time.
    teams.may(&b, "distribute model://a/m@4 --all --watch").await?;
    push(&a, "--pin=m --revision=5").await?;
    teams.may(&a, "pin update m --keep-last-copy").await?;
    teams
        .may_not(&b, "models delete a/m@4 --all --yes", "but not change it")
        .await?;

    // A team does not pay for what it cannot see, and so cannot delete.
    let c = teams.issue("c --team=c").await?;
    teams.may(&teams.admin, "pin transfer m --team=c").await?;
    teams.may(&c, "pin delete m").await?;
    assert_eq!(used_mib(&c).await?, Some(0));
    Ok(())
}

#[tokio::test]
async fn team_cannot_use_a_pin_to_delete_versions_left_by_the_owners_deleted_pin() -> Result<()> {
    let teams = Teams::start(1, &[""], &[]).await?;
    Model::create(&teams.directory("a"), "a/m", &[("w.bin", 1000)])?;
    let weights = teams.directory("a").display().to_string();
    let (a, b) = (
        teams.issue(&format!("a --team=a --sources={weights}")).await?,
        teams.issue("b --team=b --shared-models=a/*").await?,
    );
    for (revision, is_pinned_meanwhile) in [(1, false), (2, true)] {
        let mut steps = [
            (
                &a,
                format!("pin create own {weights} --model-id=a/m --revision={revision} --all --watch"),
            ),
            (&a, "pin delete own".into()),
            (
                &b,
                format!("pin create used model://a/m@{revision} --all --watch"),
            ),
            (&b, format!("distribute model://a/m@{revision} --all --watch")),
            (&b, "pin delete used".into()),
        ];
        if is_pinned_meanwhile {
            steps.swap(1, 2);
        }
        for (token, command) in steps {
            teams.may(token, &command).await?;
        }
        let delete = format!("models delete a/m@{revision} --all --yes");
        teams.may_not(&b, &delete, "but not change it").await?;
        assert_eq!(teams.get(&b, "/api/v1/teams").await?["teams"][0]["used_bytes"], 0);
        teams.may(&a, &delete).await?;
    }
    Ok(())
}

#[tokio::test]
async fn follow_takes_a_new_token_from_its_file() -> Result<()> {
    let teams = Teams::start(1, &[ACCEPTS], &[]).await?;
    let (file, cluster) = (teams.directory("follow.token"), &teams.fleet.cluster);
    fs::write(&file, teams.create_token("old", json!({})).await?)?;
    let flags = format!(
        "--node-url={} --token-file={} --ca-file={}",
        cluster.client_endpoints[0],
        file.display(),
        cluster.security().unwrap().ca_file().display()
    );
    let follow = teams.fleet.background(
        "follow",
        &Vec::from_iter(["follow", "chat"].into_iter().chain(flags.split(' '))),
    )?;
    follow.wait_log("waiting for pin", crate::JOB).await?;
    teams.may(&teams.admin, "token revoke old").await?;
    follow.wait_log("401", crate::JOB).await?;
    fs::write(&file, &teams.token)?;
    teams.pin(&teams.token, "chat", "own/m").await?;
    follow.wait_log("own--m", crate::JOB).await
}
