//! Tests of `models prune`.

use super::*;

#[tokio::test]
async fn prune_keeps_the_newest_commits_and_those_of_tags_and_pins() -> Result<()> {
    let hubs = Hubs::start(1, &[""]).await?;
    let (fleet, mut commits) = (&hubs.fleet, Vec::new());
    for name in ["main", "v1", "main", "main", "main"] {
        commits.push(hubs.push(name, "config.json a.gguf b.gguf"));
        for file in ["a.gguf", "b.gguf"] {
            fleet
                .ok(&format!(
                    "distribute hf://Org/m@{name} --include={file} --all --watch"
                ))
                .await?;
        }
    }
    let pinned = format!("hf://Org/m@{} --include=a.gguf", commits[2]);
    fleet.ok(&format!("pin create p {pinned} --all --watch")).await?;
    let staged = async || {
        let list = fleet.json("models").await?;
        let models = list["models"].as_array().unwrap();
        ensure!(models.iter().all(|model| model["created_at"].is_string()));
        let count = |commit: &String| {
            let revisions = models
                .iter()
                .filter_map(|model| model["model_ref"]["revision"].as_str());
            revisions.filter(|revision| revision.starts_with(commit)).count()
        };
        Ok(Vec::from_iter(commits.iter().map(count)))
    };

    fleet
        .prints("models prune Org/m --keep=3 --dry-run", "would delete 2 of 10")
        .await?;
    fleet
        .fails("models prune Org/m --keep=3", 2, "Pass --yes")
        .await?;
    fleet
        .fails("models prune Org/m@v1 --keep=3 --yes", 2, "Give only the id")
        .await?;
    assert_eq!(staged().await?, [2; 5]);
    fleet
        .prints("models prune Org/m --keep=3 --yes", "deleted 2 of 10")
        .await?;
    assert_eq!(staged().await?, [0, 2, 2, 2, 2]);
    fleet.ok("models prune --all --yes").await?;
    assert_eq!(staged().await?, [0, 2, 2, 0, 2]);
    fleet.ok("models prune Org/m --keep=0 --yes").await?;
    assert_eq!(staged().await?, [0, 0, 2, 0, 0]);
    fleet.prints("models deletions", "no pending deletions").await
}

#[tokio::test]
async fn commands_print_the_same_label_for_a_version_and_accept_it_as_an_argument() -> Result<()> {
    let hubs = Hubs::start(1, &[""]).await?;
    let (fleet, commit) = (&hubs.fleet, hubs.push("v3", MODEL));
    fleet.ok("pin create chat hf://Org/m@v3 --all --watch").await?;
    let label = format!("Org/m@v3 ({commit:.7})");
    for command in [
        "pin",
        "pin get chat",
        "jobs",
        "models",
        "nodes get n0",
        "models prune --all --dry-run",
    ] {
        let table = fleet.ok(command).await?;
        assert!(table.contains(&label) && !table.contains(&commit), "{table}");
        assert!(table.lines().all(|line| line.len() <= 100), "{table}");
        assert!(
            fleet.ok(&format!("{command} -o wide")).await?.contains(&commit),
            "{command}"
        );
    }
    fleet.ok("pin delete chat").await?;
    assert!(fleet.ok("models").await?.contains(&label));
    for args in [
        &["jobs", "--model-id", &label][..],
        &["models", "get", &label],
        &["distribute", &label, "--all", "--watch"],
        &["models", "delete", &label, "--all", "--yes"],
    ] {
        let (code, out, error) = fleet.cluster.ctl(&[0], args).await?;
        assert!(code == 0 && out.contains("Org/m@"), "{args:?}: {out}{error}");
    }
    Ok(())
}
