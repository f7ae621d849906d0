//! A lock in a pin file applies only to the source that it was exported with.

use super::*;
use std::fs;

#[tokio::test]
async fn apply_refuses_a_pin_file_whose_locked_commit_belongs_to_another_tag() -> Result<()> {
    let hubs = Hubs::start(1, &[""]).await?;
    let (fleet, [v1, _]) = (&hubs.fleet, ["v1", "v2"].map(|tag| hubs.push(tag, MODEL)));
    fleet.ok("pin create chat hf://Org/m@v1 --all --watch").await?;
    let (exported, file) = (
        fleet.ok("pin export").await?,
        fleet.cluster.dir().join("pins.yaml"),
    );
    let apply = async |text: String| {
        fs::write(&file, text)?;
        let (code, _, notes) = fleet.ctl(&format!("apply -f {} --watch", file.display())).await?;
        anyhow::Ok((code, notes))
    };
    let bare = |name: &str, tag: &str| {
        format!("pins: [{{name: {name}, source: 'hf://Org/m@{tag}', lock: '{v1}', all: true}}]")
    };
    for name in ["chat", "canary"] {
        let (code, notes) = apply(exported.replace("@v1", "@v2").replace("chat", name)).await?;
        assert!(
            code == 2 && notes.contains("exported with another source"),
            "{notes}"
        );
        let (code, notes) = apply(bare(name, "v2")).await?;
        assert!(
            code == 2 && notes.contains(&format!("hf://Org/m@{v1}")),
            "{notes}"
        );
    }

    // Move the tag. A lock that 0.7.0 exported applies only while the cluster has that version from this source.
    hubs.push("v1", MODEL);
    let (code, notes) = apply(bare("canary", "v1")).await?;
    assert!(code == 0 && notes.contains("pin export` again"), "{notes}");
    for name in ["chat", "canary"] {
        fleet.ok(&format!("pin delete {name}")).await?;
    }
    fleet.ok(&format!("models delete Org/m@{v1} --all --yes")).await?;
    fleet.prints("models deletions --json", "[]").await?;
    assert_eq!(apply(bare("chat", "v1")).await?.0, 2);
    assert_eq!(apply(exported).await?.0, 0);
    assert_eq!(
        fleet.json("pin get chat").await?["current"]["model_ref"]["revision"],
        v1
    );
    Ok(())
}
