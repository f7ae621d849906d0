//! `mooncakectl` features that depend on what real masters do: pruning, dry runs, id prefixes, scopes and stalls.

use crate::fleet::{Fleet, NO_ACCESS};
use anyhow::Result;
use mooncake_testbed::cluster::loopback;
use mooncake_testing::eventually;
use std::fs;

#[tokio::test]
async fn prune_deletes_only_unlisted_pins_without_an_owner() -> Result<()> {
    let fleet = Fleet::start(&[""]).await?;
    let (version, other) = (fleet.version("m@r1")?, fleet.version("m@r2")?);
    let file = fleet.sources.join("pins.yaml");
    let apply = |names: &[&str], options: &str| {
        let pin = |name| {
            format!(
                "- {{name: {name}, source: {}, all: yes}}\n",
                version.directory.display()
            )
        };
        fs::write(
            &file,
            "pins:\n".to_owned() + &names.iter().map(pin).collect::<String>(),
        )
        .unwrap();
        format!("apply -f {} {options}", file.display())
    };
    fleet.ok(&apply(&["a", "b"], "--prune --watch")).await?;
    let owned = serde_json::json!({"name": "c", "owner": "k8s", "source": version.directory, "settings": {"count": 1}});
    let url = format!("{}/api/v1/pins", fleet.cluster.endpoints[0]);
    fleet
        .cluster
        .http
        .post(url)
        .json(&owned)
        .send()
        .await?
        .error_for_status()?;

    fleet
        .fails(&apply(&["x"], "--prune"), 2, "all of these: a, b.")
        .await?;
    fleet
        .fails(&apply(&["a", "x, keep: 0"], "--prune"), 2, "Nothing was pruned")
        .await?;
    let planned = fleet.ok(&apply(&["a"], "--prune --dry-run")).await?;
    assert_eq!(planned, "pin a unchanged (dry run)\npin b deleted (dry run)\n");
    assert_eq!(
        fleet.json(&apply(&["a"], "--prune")).await?[1]["outcome"],
        "deleted"
    );
    fleet.fails("pin get b", 2, "no pin").await?;
    fleet.fails("pin get c", 0, "k8s").await?;
    fleet.fails("pin history a", 0, "created").await?;

    let pin = |name, directory| {
        format!("- {{name: {name}, source: {directory:?}, all: yes, model_id: n, revision: r}}\n")
    };
    fs::write(
        &file,
        format!(
            "pins:\n{}{}",
            pin("d", &version.directory),
            pin("e", &other.directory)
        ),
    )?;
    for option in ["--dry-run", ""] {
        let command = format!("apply -f {} {option}", file.display());
        fleet.fails(&command, 2, "other content").await?;
    }
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
async fn dry_run_of_a_pin_file_fails_if_its_pins_would_exceed_the_clusters_pin_limit() -> Result<()> {
    let fleet = Fleet::start(&[""]).await?;
    let version = fleet.version("m@r1")?;
    fleet
        .ok(&format!("pin create first {version} --selector=pool=none"))
        .await?;
    let (source, file) = (fleet.sources.join("tiny"), fleet.sources.join("pins.yaml"));
    fs::create_dir(&source)?;
    fs::write(source.join("model.bin"), "x")?;
    let pin = |i| format!("- {{name: p{i}, source: {source:?}, selector: pool=none}}\n");
    fs::write(&file, format!("pins:\n{}", String::from_iter((1..=512).map(pin))))?;
    let (code, _, errors) = fleet
        .ctl(&format!("apply -f {} --dry-run", file.display()))
        .await?;
    assert!(
        code == 2 && errors.contains("512 pins") && errors.ends_with("not applied: p512\n"),
        "{errors}"
    );
    Ok(())
}

#[tokio::test]
async fn job_id_prefix_finds_its_job_and_dry_run_reports_conflicting_ids_and_revisions() -> Result<()> {
    let fleet = Fleet::start(&["--label=pool=a", ""]).await?;
    let (version, other) = (fleet.version("m@r1")?, fleet.version("m@r2")?);
    let uuids = [
        "abcd1000-0000-4000-8000-000000000000",
        "abcd2000-0000-4000-8000-000000000000",
    ];
    for id in ["run", uuids[0], uuids[1]] {
        fleet
            .ok(&format!("distribute {version} --to=n0:1 --job-id={id} --watch"))
            .await?;
    }
    assert_eq!(fleet.json("jobs get run").await?["job_id"], "run");
    assert_eq!(fleet.json("jobs watch abcd1").await?["job_id"], uuids[0]);
    fleet
        .fails("jobs cancel abcd", 2, &format!("{}, {}", uuids[1], uuids[0]))
        .await?;
    fleet.fails("jobs get none", 2, "`mooncakectl jobs list`").await?;
    fleet.fails("nodes get none:1", 2, "`mooncakectl nodes`").await?;
    fleet.fails("nodes get n0:1", 0, "m@r1").await?;
    fleet.fails("models list --node n1:1", 0, "no models").await?;

    for arguments in [
        format!("{other} --all"),
        format!("{version} --to=n0:1 --job-id=run"),
    ] {
        fleet.ok(&format!("distribute {arguments} --dry-run")).await?;
    }
    assert_eq!(
        fleet.json("jobs list").await?["jobs"].as_array().unwrap().len(),
        3
    );
    // No node matches, so only the pin knows this version.
    let pinned = version.to_string().replace("--revision=r1", "--revision=pinned");
    fleet
        .ok(&format!("pin create p {pinned} --selector=pool=none"))
        .await?;

    let renamed = other.to_string().replace("--revision=r2", "--revision=r1");
    for (arguments, says) in [
        (format!("{renamed} --all"), "other content"),
        (format!("{other} --all --job-id=run"), "job"),
        (
            format!("{version} --to=n0:1 --job-id=run --max-attempts=9"),
            "job",
        ),
        (
            format!(
                "{} --all",
                other.to_string().replace("--revision=r2", "--revision=pinned")
            ),
            "content",
        ),
        (format!("{other} --selector=pool=b"), "labels: pool=a"),
    ] {
        for option in ["--dry-run", ""] {
            fleet
                .fails(&format!("distribute {arguments} {option}"), 2, says)
                .await?;
        }
    }

    let create = "token create t --role=operate --models=a/*,b --models=c --sources=s3://a/ --expires=30d";
    assert!(fleet.json(create).await?["expires_at"].is_string());
    fleet
        .fails("token create u --role=read --expires=6M", 2, "180d")
        .await?;
    fleet
        .fails("token create u --role=read --sources=s3://a/", 0, "every team")
        .await?;
    fleet.fails("token list", 0, "a/*,b,c  s3://a/").await
}

#[tokio::test]
async fn status_commands_name_the_unreachable_peer_that_stalls_a_pin() -> Result<()> {
    let closed = loopback();
    let fleet = Fleet::start(&[&format!("--advertise-address={closed}"), NO_ACCESS]).await?;
    let version = fleet.stage("m@r1", &[0]).await?;
    fleet.ok(&format!("pin create p {version} --all")).await?;
    let wait = format!("wait p --max-wait=0 --root={}", fleet.cluster.roots[1].display());
    for (command, marker) in [
        ("pin get p", "waits"),
        ("pin list", "staging"),
        (&wait, "timed out"),
        ("doctor", "no progress"),
    ] {
        eventually(command, async || {
            let (_, out, err) = fleet.ctl(command).await?;
            let is_reason = |line: &str| line.contains(marker) && line.contains(&closed);
            Ok((out + &err).lines().any(is_reason).then_some(()))
        })
        .await?;
    }
    Ok(())
}

#[tokio::test]
async fn stalled_source_is_reported_by_wait_on_a_peer_and_by_pin_get_after_the_deadline() -> Result<()> {
    let fleet = Fleet::start(&["", ""]).await?;
    fleet.source.hold_at(0);
    let version = fleet.over_http(&fleet.version("m@r1")?);
    fleet
        .ok(&format!(
            "pin create p {version} --all --seed=n0:1 --deadline=12s"
        ))
        .await?;
    let wait = format!(
        "wait p --max-wait=800ms --node-url={}",
        fleet.cluster.client_endpoints[1]
    );
    for (command, marker) in [(&*wait, "seed n0:1"), ("pin get p", "the deadline of")] {
        eventually(command, async || {
            let (_, out, err) = fleet.ctl(command).await?;
            let has_cause =
                |line: &str| line.contains(marker) && line.contains("the source is sending nothing");
            Ok((out + &err).lines().any(has_cause).then_some(()))
        })
        .await?;
    }
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
async fn hashing_a_large_directory_suggests_a_file_url_if_a_node_can_read_it() -> Result<()> {
    let fleet = Fleet::start(&[""]).await?;
    let (readable, elsewhere) = (fleet.sources.join("m"), tempfile::tempdir()?);
    fs::create_dir(&readable)?;
    for (directory, size_bytes, is_suggested) in [
        (readable.as_path(), 1 << 20, false),
        (readable.as_path(), 2 << 30, true),
        (elsewhere.path(), 2 << 30, false),
    ] {
        fs::File::create(directory.join("w.bin"))?.set_len(size_bytes)?;
        let path = directory.display();
        let (_, _, said) = fleet.ctl(&format!("distribute {path} --all --dry-run")).await?;
        let suggestion = format!("the source file://{path} would be");
        assert_eq!(said.contains(&suggestion), is_suggested, "{said}");
    }
    Ok(())
}
