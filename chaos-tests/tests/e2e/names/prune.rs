//! `models prune`.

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
        .prints("models prune Org/m --keep=2 --dry-run", "would delete 2 of 10")
        .await?;
    fleet
        .fails("models prune Org/m --keep=2", 2, "Pass --yes")
        .await?;
    fleet
        .fails("models prune Org/m@v1 --keep=2 --yes", 2, "Give only the id")
        .await?;
    assert_eq!(staged().await?, [2; 5]);
    fleet
        .prints("models prune Org/m --keep=2 --yes", "deleted 2 of 10")
        .await?;
    assert_eq!(staged().await?, [0, 2, 2, 2, 2]);
    fleet.ok("models prune Org/m --keep=0 --yes").await?;
    assert_eq!(staged().await?, [0, 2, 2, 0, 2]);
    fleet.prints("models deletions", "no pending deletions").await
}
