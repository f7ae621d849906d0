//! A dry run says whether a model fits, and fails if the real command would.

use crate::fleet::{EVICTS, FITS_ONE, Fleet};
use anyhow::Result;
use serde_json::json;
use std::fs;

#[tokio::test]
async fn a_dry_run_fails_exactly_where_the_real_command_does() -> Result<()> {
    let pushes = format!("{FITS_ONE} --allow-source=push://");
    let fleet = Fleet::start(&["--allow-source=push://", &pushes]).await?;
    fleet.stage("old@r1", &[0, 1]).await?;
    let version = fleet.version("m@r1")?;
    let from_source = format!("file://{}", version.directory.display());
    for command in [
        format!("distribute {version} --all"),
        format!("distribute {from_source} --all"),
        format!("push {version} --all"),
        format!("pin create p {version} --all"),
    ] {
        for says in ["enough on 1 of 2 nodes", "256.0 KiB on n1:1", "does not fit"] {
            fleet.fails(&format!("{command} --dry-run"), 1, says).await?;
        }
    }
    for options in ["--count=1", "--all --min-ready=50%", "--to=n0"] {
        fleet
            .ok(&format!("pin create p {version} {options} --dry-run"))
            .await?;
    }
    fleet.ok("distribute old@r1 --all --dry-run").await?;
    fleet.assert_full(1).await
}

#[tokio::test]
async fn a_dry_run_names_the_evictions_and_counts_neither_a_last_copy_nor_one_in_use() -> Result<()> {
    let fleet = Fleet::start(&[EVICTS, EVICTS]).await?;
    let old = fleet.stage("old@r1", &[0, 1]).await?;
    let command = format!("distribute {} --dry-run", fleet.version("m@r1")?);
    let fit = &fleet.json(&format!("{command} --to=n1")).await?["fit"];
    assert_eq!(
        (
            &fit["evictions"][0]["model_ref"]["model_id"],
            &fit["evictions"][0]["nodes"]
        ),
        (&json!("old"), &json!(["n1:1"]))
    );
    fleet
        .fails(&format!("{command} --all"), 1, "enough on 1 of 2")
        .await?;
    let engine = fs::File::open(fleet.copy(1, &old).join("weights.bin"))?;
    fleet
        .fails(&format!("{command} --to=n1"), 1, "does not fit")
        .await?;
    drop(engine);
    assert!(fleet.has(0, &old) && fleet.has(1, &old));
    fleet
        .ok(&command.replace("--dry-run", "--to=n1 --watch"))
        .await
        .map(drop)
}

#[tokio::test]
async fn dry_run_of_a_pin_file_adds_up_the_space_of_its_pins() -> Result<()> {
    let fleet = Fleet::start(&[FITS_ONE]).await?;
    let (a, b) = (fleet.version("a@r1")?, fleet.version("b@r1")?);
    let file = fleet.cluster.dir().join("pins.json");
    for (second, code) in [(&a, 0), (&b, 1)] {
        let pins = [("x", &a), ("y", second)]
            .map(|(name, it)| json!({"name": name, "source": it.directory, "all": true}));
        fs::write(&file, json!({"pins": pins}).to_string())?;
        let (exit, out, error) = fleet
            .ctl(&format!("apply -f {} --dry-run", file.display()))
            .await?;
        assert_eq!(
            (exit, error.contains("pin y does not fit")),
            (code, code == 1),
            "{out}{error}"
        );
    }
    Ok(())
}

#[tokio::test]
async fn dry_run_of_a_pin_file_checks_each_pool_that_gets_the_same_version() -> Result<()> {
    let fleet = Fleet::start(&["", FITS_ONE]).await?;
    fleet.stage("old@r1", &[1]).await?;
    let (new, file) = (fleet.version("new@r1")?, fleet.cluster.dir().join("pins.json"));
    let pins = [("x", "n0:1"), ("y", "n1:1")]
        .map(|(name, to)| json!({"name": name, "source": new.directory, "to": to}));
    fs::write(&file, json!({"pins": pins}).to_string())?;
    let command = format!("apply -f {} --dry-run", file.display());
    fleet.fails(&command, 1, "pin y does not fit").await
}

#[tokio::test]
async fn node_selection_by_count_skips_a_full_node_even_if_it_would_add_another_rack() -> Result<()> {
    let full = format!("{FITS_ONE} --label=rack=z");
    let fleet = Fleet::start(&["--label=rack=a", "--label=rack=a", &full]).await?;
    fleet.stage("old@r1", &[0, 2]).await?;
    let command = format!("distribute {} --count=2 --dry-run", fleet.version("m@r1")?);
    fleet.prints(&command, "enough on 2 of 2 nodes").await
}
