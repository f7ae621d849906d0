//! `pin export` prints what was requested, and a repeated request keeps its version.

use crate::fleet::Fleet;
use anyhow::Result;
use axum::Router;
use mooncake_testing::eventually;
use rand::{RngExt, SeedableRng, rngs::StdRng};
use serde_json::{Value, json};
use std::{fs, path::PathBuf, time::Duration};

const PINS: usize = 8;
const COMMANDS: usize = 30;

/// Creates a model directory with old modification times, and with content that depends on its name.
fn model(fleet: &Fleet, name: &str) -> Result<PathBuf> {
    let directory = fleet.sources.join(name);
    fs::create_dir_all(directory.join(".git"))?;
    for file in ["config.json", "w.bin", "notes.txt", ".git/HEAD"] {
        fs::write(directory.join(file), json!({"name": name}).to_string())?;
        let file = fs::File::options().write(true).open(directory.join(file))?;
        file.set_modified(std::time::UNIX_EPOCH + Duration::from_secs(1_000_000))?;
    }
    Ok(directory)
}

/// Saves the export, and returns the command that applies it and the warnings.
pub(crate) async fn export(fleet: &Fleet) -> Result<(String, String)> {
    let (code, text, warnings) = fleet.ctl("pin export").await?;
    assert_eq!(code, 0, "{warnings}");
    let file = fleet.cluster.dir().join("pins.yaml");
    fs::write(&file, text)?;
    Ok((format!("apply -f {} --prune --watch", file.display()), warnings))
}

/// Returns the fields of each pin that an exported file must reproduce.
async fn pins(fleet: &Fleet) -> Result<Vec<Value>> {
    let list = fleet.json("pin list").await?;
    let fields = [
        "/name",
        "/current/model_ref",
        "/current/total_size_bytes",
        "/versions/0/step",
        "/request",
        "/settings",
        "/keep_last_copy",
        "/min_ready",
        "/max_reloading",
    ];
    let pins = list["pins"].as_array().into_iter().flatten();
    Ok(Vec::from_iter(
        pins.map(|pin| json!(fields.map(|field| pin.pointer(field)))),
    ))
}

/// Creates a new source, and returns the arguments that pin it with random options.
fn random_version(fleet: &Fleet, rng: &mut StdRng, number: usize) -> Result<String> {
    let name = format!("m{number}");
    let (path, url) = (model(fleet, &name)?.display().to_string(), &fleet.source.url);
    let mut options = vec![
        format!("--model-id=org/{name}"),
        format!("--revision=00{number}"),
        format!("--step={number}"),
        "--format=other".into(),
        "--provider=acme".into(),
        "--allow-incomplete".into(),
    ];
    let long = format!("--exclude={}*", "x".repeat(220));
    let filters = [
        "--include=*.bin --include=*.json",
        "--exclude=*.txt",
        "--keep-metadata",
        "--weights=auto",
        &long,
    ];
    options.extend(filters.map(String::from));
    let scheme = if rng.random_bool(0.5) { "file://" } else { "" };
    if scheme.is_empty() {
        options.extend([format!("--url-prefix={url}/{name}"), "--chunk-size=2MiB".into()]);
    }
    options.retain(|_| rng.random_bool(0.4));
    Ok(format!("{scheme}{path} {}", options.join(" ")))
}

fn random_settings(rng: &mut StdRng) -> String {
    let mut settings = vec![
        "--keep=3",
        "--keep-last-copy",
        "--min-ready=90%",
        "--max-reloading=1",
        "--priority=-2",
        "--deadline=1h",
        "--max-attempts=5",
        "--seeds=2",
        "--seed=n0:1",
    ];
    settings.retain(|_| rng.random_bool(0.25));
    settings.push(["--all", "--to=n0:1", "--count=1"][rng.random_range(0..3)]);
    settings.join(" ")
}

#[tokio::test]
#[ignore = "slow"]
async fn export_and_apply_give_the_same_pins_after_random_options_and_updates() -> Result<()> {
    let seed = std::env::var("SEED").map_or(Ok(rand::random()), |seed| seed.parse())?;
    eprintln!("SEED={seed}");
    let (mut rng, fleet) = (StdRng::seed_from_u64(seed), Fleet::start(&[""]).await?);
    let mut latest = Vec::<String>::new();
    for number in 0..COMMANDS {
        let (version, settings) = (
            random_version(&fleet, &mut rng, number)?,
            random_settings(&mut rng),
        );
        let (pin, other) = (rng.random_range(0..PINS), rng.random_range(0..PINS));
        let command = match rng.random_range(0..6) {
            _ if number < PINS => {
                latest.push(version.clone());
                format!("create p{number} {version} {settings}")
            }
            0 => format!("update p{pin} {settings}"),
            1 => format!("update p{pin} pin://p{other}"),
            2 if fleet.json(&format!("pin get p{pin}")).await?["previous"] != json!([]) => {
                format!("rollback p{pin}")
            }
            // This update selects the same files, so only the pin's stored request may change.
            3 => format!("update p{pin} {} --exclude=absent", latest[pin]),
            _ => {
                latest[pin].clone_from(&version);
                format!("update p{pin} {version} {settings}")
            }
        };
        fleet.ok(&format!("pin {command} --watch")).await?;
    }
    let (expected, (apply, warnings)) = (pins(&fleet).await?, export(&fleet).await?);
    assert_eq!(warnings, "");

    let allow = format!(
        "--allow-source={} --allow-source={}",
        fleet.sources.display(),
        fleet.source.url
    );
    let empty = Fleet::start(&[&allow]).await?;
    empty.ok(&apply).await?;
    assert_eq!(pins(&empty).await?, expected);

    fs::rename(&fleet.sources, fleet.cluster.dir().join("gone"))?;
    assert_eq!(export(&fleet).await?.1, "");
    assert_eq!(fleet.ok(&apply).await?.matches(" unchanged\n").count(), PINS);
    assert_eq!(pins(&fleet).await?, expected);
    Ok(())
}

#[tokio::test]
async fn source_that_differs_from_its_lock_is_refused_until_the_lock_is_removed() -> Result<()> {
    let fleet = Fleet::start(&[""]).await?;
    for (name, scheme) in [("hashed", ""), ("listed", "file://")] {
        let directory = model(&fleet, name)?;
        let source = format!("{scheme}{} --revision=v1", directory.display());
        fleet
            .ok(&format!("pin create {name} {source} --all --watch"))
            .await?;
        fs::write(directory.join("w.bin"), "other")?;
    }
    let (apply, _) = export(&fleet).await?;
    let empty = Fleet::start(&[&format!("--allow-source={}", fleet.sources.display())]).await?;
    let (code, _, errors) = empty.ctl(&apply).await?;
    assert_eq!(
        (code, errors.matches("remove `lock`").count()),
        (2, 2),
        "{errors}"
    );

    let file = fleet.cluster.dir().join("pins.yaml");
    let text = fs::read_to_string(&file)?;
    fs::write(&file, text.replace("lock: ", "lock: # "))?;
    empty.fails(&apply, 2, "lock: it is empty").await?;
    fs::write(
        &file,
        Vec::from_iter(text.lines().filter(|line| !line.contains("lock:"))).join("\n"),
    )?;
    empty.ok(&apply).await.map(drop)
}

#[tokio::test]
async fn pin_export_warns_of_pushed_pins_and_fails_while_an_update_is_held() -> Result<()> {
    let fleet = Fleet::start(&["--allow-source=push://"]).await?;
    let [a, b] = [model(&fleet, "a")?, model(&fleet, "b")?].map(|path| path.display().to_string());
    for command in [
        format!("pin create hashed {a} --exclude=*.txt --step=7"),
        format!("pin create listed file://{a} --revision=v1"),
        "pin create staged pin://hashed".into(),
        format!("push {b} --pin=pushed"),
    ] {
        fleet.ok(&format!("{command} --all --watch")).await?;
    }
    let (apply, warnings) = export(&fleet).await?;
    assert_eq!(warnings.matches("warning: pin ").count(), 1, "{warnings}");
    assert!(warnings.contains("warning: pin pushed"), "{warnings}");
    assert!(fleet.ok("pin export --json").await?.contains("pin://pushed"));
    // A pin from before cluster version 22 is exported with its revision as the lock.
    let file = fleet.cluster.dir().join("bare.yaml");
    let entry = format!("{{name: bare, source: 'file://{a}', revision: v1, lock: v1, all: true}}");
    fs::write(&file, format!("pins: [{entry}]"))?;
    let apply_bare = format!("apply -f {}", file.display());
    fleet.fails(&apply_bare, 2, "the lock v1 is only a name").await?;
    fs::remove_dir_all(a)?;
    assert_eq!(fleet.ok(&apply).await?.matches(" unchanged\n").count(), 4);

    fleet.ok(&format!("pin update hashed {b} --hold --watch")).await?;
    let (code, text, error) = fleet.ctl("pin export").await?;
    assert!(
        code == 2 && text.is_empty() && error.contains("pin promote hashed"),
        "{text}{error}"
    );
    Ok(())
}

#[tokio::test]
async fn apply_keeps_the_version_of_a_source_without_etags_or_times() -> Result<()> {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
    let url = format!("http://{}/", listener.local_addr()?);
    tokio::spawn(axum::serve(listener, Router::new().fallback(async || "weights")).into_future());
    let fleet = Fleet::start(&[&format!("--allow-source={url}")]).await?;
    let (source, file) = (format!("{url}w.bin?token=secret"), fleet.sources.join("own.yaml"));
    fs::write(
        &file,
        json!({"pins": [{"name": "chat", "source": source, "all": true}]}).to_string(),
    )?;
    let apply = format!("apply -f {} --watch", file.display());
    fleet.fails(&apply, 0, "pin chat created").await?;
    fleet.fails(&apply, 0, "pin chat unchanged").await?;
    fleet
        .fails(
            &format!("pin update chat {source} --watch"),
            0,
            "pin chat updated",
        )
        .await?;

    let (apply, warnings) = export(&fleet).await?;
    assert!(warnings.contains("a query or credentials"), "{warnings}");
    assert!(!fleet.ok("pin export").await?.contains("secret"));
    fleet.fails(&apply, 0, "pin chat unchanged").await
}

#[tokio::test]
async fn same_bytes_with_a_new_modification_time_start_no_rollout() -> Result<()> {
    let fleet = Fleet::start(&[""]).await?;
    let file = fleet.sources.join("w.bin");
    let write = |content: &str, time_s| {
        fs::write(&file, content)?;
        let time = std::time::UNIX_EPOCH + Duration::from_secs(time_s);
        fs::File::options().write(true).open(&file)?.set_modified(time)
    };
    let update = format!("pin update chat file://{} --watch", file.display());
    write("old", 1_000)?;
    fleet
        .ok(&(update.replacen("update", "create", 1) + " --all"))
        .await?;
    write("old", 2_000)?;
    fleet.fails(&update, 0, "pin chat unchanged").await?;
    // A dry run reads no files, so "unchanged" proves that the cluster remembers the previous comparison.
    fleet
        .fails(&update.replace("--watch", "--dry-run"), 0, "unchanged")
        .await?;
    write("new", 3_000)?;
    fleet.fails(&update, 0, "pin chat updated").await?;
    let is_new = || fs::read(fleet.link(0).join("w.bin")).is_ok_and(|bytes| bytes == b"new");
    eventually("the link has the new bytes", async || Ok(is_new().then_some(()))).await
}
