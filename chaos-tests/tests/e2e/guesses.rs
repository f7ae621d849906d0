//! An operator's first guess at a command works, or its output names the right one.

use crate::fleet::Fleet;
use anyhow::Result;
use std::fs;

const COMMIT: &str = "82748cf0123456789abcdef0123456789abcdef0";

#[tokio::test]
async fn commonly_guessed_cli_commands_work_or_suggest_the_correct_command() -> Result<()> {
    let fleet = Fleet::start(&["", ""]).await?;
    fleet.fails("cluster", 0, "leader").await?;
    for command in [
        "cluster -o json",
        "cluster status -o json",
        "cluster -o json status",
    ] {
        assert!(fleet.ok(command).await?.starts_with('{'), "{command}");
    }
    for command in ["cluster status", "nodes drain", "models verify", "pin rollback"] {
        let word = command.split(' ').next_back().unwrap_or_default();
        fleet
            .fails(word, 2, &format!("try 'mooncakectl {command}'"))
            .await?;
    }
    fleet
        .fails("verify", 2, "try 'mooncakectl verify-signature'")
        .await?;
    let (.., hint) = fleet.ctl("token delete x").await?;
    assert!(
        hint.contains("'delete'") && !hint.contains("models delete"),
        "{hint}"
    );

    fleet.ok("nodes drain n0:1").await?;
    fleet
        .fails("nodes uncordon n0:1", 0, "nodes undrain n0:1")
        .await?;
    fleet.ok("nodes cordon n0:1").await?;
    fleet.fails("nodes undrain n0:1", 0, "nodes uncordon n0:1").await
}

#[tokio::test]
#[ignore = "slow"]
async fn every_name_of_a_version_works_in_commands_that_read() -> Result<()> {
    let fleet = Fleet::start(&[""]).await?;
    let old = fleet.pin("create --all", "m@10000", &[0]).await?;
    fleet.pin("update", &format!("m@{COMMIT}"), &[0]).await?;
    let wait = format!("wait --root={}", fleet.cluster.roots[0].display());
    let exact = format!("model://m@{COMMIT}?format=bin&provider=test");
    for name in [
        "chat",
        "pin://chat",
        "m@82748cf",
        "m@82748c",
        "hf://m@82748cf",
        "model://m@82748cf",
        &exact,
    ] {
        for command in [
            "models get",
            "models verify --watch",
            "models refs",
            "jobs list --model-id",
            &wait,
        ] {
            fleet
                .fails(&format!("{command} {name} --json --max-wait=30s"), 0, COMMIT)
                .await?;
        }
        let (code, _, notes) = fleet
            .ctl(&format!("distribute {old} --all --dry-run --base={name}"))
            .await?;
        assert!(code == 0 && !notes.contains("no such model"), "{name}: {notes}");
    }
    for name in ["pin://m", "m@1000"] {
        fleet
            .fails(&format!("{wait} {name} --max-wait=0s"), 1, "timed out")
            .await?;
    }
    fleet.fails("models get pin://m", 2, "no pin").await?;

    // A model id wins over a pin's name for as long as it is unambiguous.
    fleet.stage("chat@v1", &[0]).await?;
    fleet.fails("models get chat", 0, "chat@v1").await?;
    fleet.fails("models get pin://chat --json", 0, COMMIT).await?;
    fleet.stage("chat@v2", &[0]).await?;
    fleet.fails("models get chat --json", 0, COMMIT).await?;
    fleet
        .fails("models delete chat --all --yes", 2, "ambiguous")
        .await
}

#[tokio::test]
async fn error_messages_lead_to_the_commands_that_delete_an_old_version() -> Result<()> {
    let fleet = Fleet::start(&[""]).await?;
    fleet
        .pin("create --all --keep=3", &format!("m@{COMMIT}"), &[0])
        .await?;
    fleet.pin("update", "m@v2", &[0]).await?;
    fleet.pin("update", "m@v3", &[0]).await?;
    let delete = |name| format!("models delete {name} --all --yes");
    for (name, says) in [
        ("chat", "is a pin"),
        ("pin://chat", "is a pin"),
        ("model://m@v2", "pin update chat --keep 1"),
        ("m@82748cf", "pin update chat --keep 2"),
    ] {
        fleet.fails(&delete(name), 2, says).await?;
    }
    fleet.ok("pin update chat --keep 2").await?;
    fleet.fails(&delete("m@8274"), 2, "full revision").await?;
    fleet.ok(&delete("m@82748cf")).await?;
    fleet.fails(&delete("m@82748cf"), 2, "no version matches").await
}

#[tokio::test]
async fn held_update_can_be_deployed_to_a_canary_pin_and_stays_held_after_dry_runs_and_apply() -> Result<()> {
    let fleet = Fleet::start(&[""]).await?;
    fleet.pin("create --all", "m@v1", &[0]).await?;
    let v2 = fleet.version("m@v2")?;
    for command in ["push --pin chat", "pin update chat"] {
        let command = format!("{command} {v2} --hold --until-loaded");
        fleet
            .fails(&command, 2, "pin promote chat --until-loaded")
            .await?;
    }
    fleet.ok(&format!("pin update chat {v2} --hold")).await?;
    fleet.fails("pin get chat --watch", 0, "ready to promote").await?;
    for command in ["pin create canary --all", "distribute --all", "models get"] {
        fleet
            .fails(
                &format!("{command} pin://chat"),
                0,
                "held update, use model://m@v2\n",
            )
            .await?;
    }
    fleet.ok("pin update canary model://m@v2 --watch").await?;
    fleet
        .fails("pin rollback canary --dry-run", 0, "would roll back to m@v1")
        .await?;
    fleet
        .fails("pin rollback chat --dry-run", 0, "abandon the update to m@v2")
        .await?;

    let file = fleet.sources.join("pins.yaml");
    fs::write(
        &file,
        "pins: [{name: chat, source: 'pin://chat', all: true, keep: 3}]",
    )?;
    let apply = format!("apply -f {}", file.display());
    for command in [apply.as_str(), "pin update chat pin://chat"] {
        let (code, _, notes) = fleet.ctl(command).await?;
        assert!(code == 0 && !notes.contains("model://"), "{notes}");
        let pin = fleet.json("pin get chat").await?;
        assert!(
            pin["held"] == true && pin["pending"]["model_ref"]["revision"] == "v2",
            "{pin}"
        );
    }
    Ok(())
}
