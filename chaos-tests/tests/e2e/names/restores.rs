//! Restoring a backup does not by itself change the version that a pin's symlink or a model's name points to.

use super::*;
use std::{fs, time::Duration};

impl Hubs {
    /// Moves `main`, and gives its commit to the pin `chat`.
    async fn release(&self, command: &str) -> Result<String> {
        let commit = self.push("main", MODEL);
        self.fleet
            .ok(&format!("pin {command} chat hf://Org/m --all --watch"))
            .await?;
        self.expect_links(&commit).await?;
        Ok(commit)
    }

    fn links(&self, node: usize, commit: &str) -> bool {
        fs::read_link(self.fleet.link(node)).is_ok_and(|target| target.to_string_lossy().contains(commit))
    }

    async fn expect_links(&self, commit: &str) -> Result<()> {
        for node in 0..2 {
            eventually("the link", async || Ok(self.links(node, commit).then_some(()))).await?;
            self.expect(node, "main", commit).await?;
        }
        Ok(())
    }

    async fn back_up(&self) -> Result<()> {
        let command = format!(
            "cluster snapshot save {}/backup",
            self.fleet.cluster.dir().display()
        );
        self.fleet.ok(&command).await.map(drop)
    }

    async fn restore(&mut self) -> Result<String> {
        self.fleet.cluster.masters[0].kill();
        let output = self
            .fleet
            .restore(&self.fleet.cluster.dir().join("backup"))
            .await?;
        self.fleet.start_masters().await?;
        Ok(output)
    }

    /// Backs up a pin, updates it, and restores. Returns the backup's commit and the linked one.
    async fn restored_after_an_update() -> Result<(Self, String, String)> {
        let mut hubs = Self::start(1, &["", ""]).await?;
        let old = hubs.release("create").await?;
        hubs.back_up().await?;
        let new = hubs.release("update").await?;
        assert!(hubs.restore().await?.contains("pin confirm"));
        let reported = "/unconfirmed/links/0/nodes";
        hubs.fleet
            .until("pins/chat", reported, serde_json::json!(["n0:1", "n1:1"]))
            .await?;
        Ok((hubs, old, new))
    }

    async fn assert_stays(&self, commit: &str) -> Result<()> {
        tokio::time::sleep(Duration::from_secs(2)).await;
        assert!(self.links(0, commit) && self.links(1, commit));
        self.expect_links(commit).await
    }
}

#[tokio::test]
async fn restored_pin_reverts_its_symlinks_to_the_backups_version_only_after_pin_confirm() -> Result<()> {
    let (hubs, old, new) = Hubs::restored_after_an_update().await?;
    let fleet = &hubs.fleet;
    assert!(fleet.ok("pin get chat").await?.contains("pin confirm chat"));
    assert!(fleet.ctl("doctor").await?.1.contains("pin confirm"));
    hubs.push("main", MODEL);
    for change in ["--keep=3", "pin://chat", "hf://Org/m --hold", "--to=n0:1"] {
        fleet.ok(&format!("pin update chat {change}")).await?;
    }
    hubs.assert_stays(&new).await?;
    fleet.ok("pin update chat --all").await?;
    fleet.fails("pin confirm", 2, &new[..7]).await?;
    fleet.ok("pin confirm --yes").await?;
    hubs.expect_links(&old).await
}

#[tokio::test]
async fn node_added_to_a_pin_after_the_backup_keeps_its_symlink_after_a_restore() -> Result<()> {
    let mut hubs = Hubs::start(1, &["", ""]).await?;
    let commit = hubs.push("main", MODEL);
    hubs.fleet
        .ok("pin create chat hf://Org/m --to=n0:1 --watch")
        .await?;
    hubs.back_up().await?;
    hubs.fleet.ok("pin update chat --all --watch").await?;
    hubs.expect_links(&commit).await?;
    // The other node must receive the pin while the pin still waits for confirmation.
    hubs.fleet.cluster.clients[0].kill();
    hubs.restore().await?;
    hubs.fleet
        .until("pins/chat", "/unconfirmed/links/0/nodes/0", "n1:1")
        .await?;
    hubs.fleet.cluster.clients[0].start()?;
    hubs.fleet.until("pins/chat", "/summary", "ready").await?;
    hubs.assert_stays(&commit).await
}

#[tokio::test]
async fn pin_update_after_a_restore_never_points_symlinks_at_the_backups_version() -> Result<()> {
    let (hubs, _, new) = Hubs::restored_after_an_update().await?;
    hubs.fleet.cluster.clients[1].freeze()?;
    let next = hubs.push("main", MODEL);
    hubs.fleet.ok("pin update chat hf://Org/m --seed=n0:1").await?;
    assert!(hubs.fleet.json("pin get chat").await?["unconfirmed"].is_null());
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert!(hubs.links(0, &new) || hubs.links(0, &next));
    hubs.fleet.cluster.clients[1].thaw()?;
    hubs.expect_links(&next).await
}

#[tokio::test]
async fn restored_pin_is_confirmed_automatically_once_all_its_nodes_link_the_backups_version() -> Result<()> {
    let mut hubs = Hubs::start(1, &["", ""]).await?;
    let commit = hubs.release("create").await?;
    hubs.fleet
        .ok("pin create idle pin://chat --selector=pool=none")
        .await?;
    hubs.back_up().await?;
    hubs.fleet.cluster.clients[1].kill();
    hubs.restore().await?;
    hubs.fleet
        .until("pins/chat", "/unconfirmed/links/0/nodes/0", "n0:1")
        .await?;
    hubs.expect(0, "main", &commit).await?;
    hubs.fleet.cluster.clients[1].start()?;
    hubs.fleet.until("pins/chat", "/summary", "ready").await?;
    assert_eq!(hubs.fleet.json("pin get idle").await?["summary"], "unconfirmed");
    hubs.assert_stays(&commit).await
}

#[tokio::test]
async fn new_node_serves_no_unconfirmed_restored_pin_and_deleting_the_pin_does_not_move_main() -> Result<()> {
    let (mut hubs, _, new) = Hubs::restored_after_an_update().await?;
    hubs.fleet.stop(1).await?;
    fs::remove_dir_all(&hubs.fleet.cluster.roots[1])?;
    hubs.fleet.cluster.clients[1].start()?;
    hubs.fleet.cluster.wait_ready().await?;
    let wait = format!(
        "wait chat --max-wait=4s --node-url={}",
        hubs.fleet.cluster.client_endpoints[1]
    );
    assert!(hubs.fleet.ctl(&wait).await?.2.contains("pin confirm chat"));
    assert_eq!(
        hubs.get(1, &format!("{REPO}/resolve/main/config.json"))
            .await?
            .status(),
        404
    );

    hubs.fleet.ok("pin delete chat").await?;
    eventually("the link goes", async || Ok((!hubs.links(0, &new)).then_some(()))).await?;
    hubs.expect(0, "main", &new).await
}

#[tokio::test]
async fn pending_pin_update_in_a_restored_backup_takes_effect_only_after_pin_confirm() -> Result<()> {
    let mut hubs = Hubs::start(1, &["", ""]).await?;
    let old = hubs.release("create").await?;
    hubs.fleet.cluster.clients[1].freeze()?;
    let abandoned = hubs.push("main", MODEL);
    hubs.fleet.ok("pin update chat hf://Org/m --seed=n0:1").await?;
    hubs.back_up().await?;
    hubs.fleet.ok("pin rollback chat").await?;
    hubs.fleet.cluster.clients[1].thaw()?;
    hubs.restore().await?;
    hubs.fleet.until("pins/chat", "/pending/staged_nodes", 2).await?;
    hubs.assert_stays(&old).await?;
    hubs.fleet.fails("pin confirm", 2, "pending update").await?;
    hubs.fleet.ok("pin confirm --yes").await?;
    hubs.expect_links(&abandoned).await
}

#[tokio::test]
async fn applying_an_exported_pin_file_confirms_a_restored_pin_and_reports_it_as_updated() -> Result<()> {
    let (hubs, old, new) = Hubs::restored_after_an_update().await?;
    let file = hubs.fleet.cluster.dir().join("pins.yaml");
    fs::write(&file, hubs.fleet.ok("pin export").await?)?;
    let apply = format!("apply -f {}", file.display());
    assert!(
        hubs.fleet
            .ok(&format!("{apply} --dry-run"))
            .await?
            .contains("updated")
    );
    hubs.assert_stays(&new).await?;
    assert!(hubs.fleet.ok(&apply).await?.contains("updated"));
    hubs.expect_links(&old).await
}
