//! Pins, from `mooncakectl` to the links on the nodes.

use crate::{
    JOB,
    bed::Bed,
    lifecycle::{fetched_bytes, flip},
};
use anyhow::{Result, ensure};
use mooncake_testbed::{ClusterOptions, cluster::http_client};
use mooncake_testing::eventually;
use serde_json::{Value, json};
use std::{fs, path::PathBuf, time::Duration};

const MIB: u64 = 1 << 20;
const ALL: [usize; 3] = [0, 1, 2];

/// A cluster whose tests work on the pin `p`.
struct Fleet(Bed);

impl Fleet {
    async fn start(master_flags: &[&str]) -> Result<Self> {
        let mut options = ClusterOptions::calm();
        options
            .master_args
            .extend(master_flags.iter().map(ToString::to_string));
        let bed = Bed::start_with("m", &[("weights.bin", MIB), ("config.json", 100)], None, options).await?;
        Ok(Self(bed))
    }

    /// Runs `mooncakectl`, and checks its exit code and output. SOURCE stands for the model on the HTTP source.
    async fn ctl(&self, command: &str, code: i32, says: &str) -> Result<()> {
        let source = format!(
            "{} --url-prefix {} --model-id m",
            self.0.model.directory.display(),
            self.0.source.url
        );
        let command = command.replace("SOURCE", &source);
        let (exit, out, err) = self
            .0
            .cluster
            .ctl(&ALL, &command.split(' ').collect::<Vec<_>>())
            .await?;
        ensure!(
            exit == code && (out.contains(says) || err.contains(says)),
            "{command}: exit code {exit}\n{out}{err}"
        );
        Ok(())
    }

    async fn until(&mut self, pointer: &str, value: impl Into<Value>) -> Result<Value> {
        let value = value.into();
        eventually(&format!("the pin's {pointer} is {value}"), async || {
            let pin = self.0.cluster.get("/api/v1/pins/p").await?;
            Ok((pin.pointer(pointer) == Some(&value)).then_some(pin))
        })
        .await
    }

    fn link(&self, node: usize) -> PathBuf {
        self.0.cluster.roots[node].join("pins/p/current")
    }

    /// Waits until the links lead to this revision, or are gone.
    async fn linked(&self, nodes: &[usize], revision: Option<&str>) -> Result<()> {
        let linked = |&node: &usize| {
            let target = self.link(node).canonicalize().ok();
            target
                .as_ref()
                .and_then(|path| path.parent()?.file_name()?.to_str())
                == revision
        };
        eventually(&format!("nodes {nodes:?} link to {revision:?}"), async || {
            Ok(nodes.iter().all(linked).then_some(()))
        })
        .await
    }

    async fn stop(&mut self, node: usize) -> Result<()> {
        self.0.cluster.clients[node].terminate(JOB).await?;
        self.0.cluster.wait_node_status(node, "down").await
    }

    async fn restart(&mut self, node: usize, args: &[&str]) -> Result<()> {
        if self.0.cluster.clients[node].is_running() {
            self.stop(node).await?;
        }
        let cluster = &mut self.0.cluster;
        cluster.clients[node].start_with(&args.iter().map(|&arg| arg.into()).collect::<Vec<_>>())?;
        cluster.wait_node_up(node).await
    }

    fn edit_source(&self) -> Result<()> {
        flip(&self.0.model.directory.join("weights.bin"), 0)
    }

    async fn log_index(&mut self) -> Result<u64> {
        Ok(serde_json::from_value(
            self.0.cluster.get("/api/v1/cluster").await?["last_log_index"].take(),
        )?)
    }
}

#[tokio::test]
async fn late_nodes_and_lost_copies_are_supplied_by_peers_across_a_failover() -> Result<()> {
    let mut fleet = Fleet::start(&[]).await?;
    fleet
        .ctl(
            "pin create p SOURCE --revision v1 -l pool=a",
            0,
            "waiting for nodes",
        )
        .await?;
    fleet.restart(0, &["--label", "pool=a"]).await?;
    fleet.until("/status", "ready").await?;

    fleet.stop(1).await?;
    let leader = fleet.0.cluster.leader().await?;
    fleet.0.cluster.masters[leader].kill();
    fleet.restart(1, &["--label", "pool=a"]).await?;
    fleet.linked(&[0, 1], Some("v1")).await?;
    fleet.until("/current/staged_nodes", 2).await?;
    fs::remove_dir_all(fleet.link(0).canonicalize()?)?;
    fleet.linked(&[0], Some("v1")).await?;
    fleet.0.model.assert_equal(&fleet.link(0).to_string_lossy())?;
    fleet.0.assert_served_once()?;

    // A node that loses its label loses its link, and the pin no longer protects its copy.
    let delete = format!("models delete m@v1 --yes --from {}", fleet.0.cluster.nodes[1]);
    fleet.ctl(&delete, 2, "pin p keeps").await?;
    fleet.until("/status", "ready").await?;
    fleet.restart(1, &[]).await?;
    fleet.linked(&[1, 2], None).await?;
    fleet.ctl(&delete, 0, "deleted").await?;

    // With the last copy gone, the source is read again.
    fleet.0.source.reset_counts();
    fs::remove_dir_all(fleet.link(0).canonicalize()?)?;
    fleet.linked(&[0], Some("v1")).await?;
    fleet.0.assert_served_once()
}

#[tokio::test]
async fn pin_update_does_not_wait_for_a_dead_node_and_rollback_transfers_no_data() -> Result<()> {
    let mut fleet = Fleet::start(&[crate::fleet::SHORT_GRACE]).await?;
    fleet
        .ctl("pin create p SOURCE --revision v1 --all --watch", 0, "3 of 3")
        .await?;
    fleet.ctl("pin rollback p", 2, "no previous version").await?;
    fleet.edit_source()?;
    fleet
        .ctl("pin create p SOURCE --revision v2 --all", 2, "Update it")
        .await?;
    fleet
        .ctl("pin update p SOURCE --revision v1", 2, "other content")
        .await?;

    fleet.0.cluster.clients[2].kill();
    fleet
        .ctl("pin update p SOURCE --revision v2 --watch", 0, "2 of 2")
        .await?;
    fleet.linked(&[0, 1], Some("v2")).await?;
    fleet.linked(&[2], Some("v1")).await?;
    // The node returns with an empty disk, and also gets the previous version, which a rollback needs.
    fs::remove_dir_all(&fleet.0.cluster.roots[2])?;
    fleet.0.cluster.clients[2].start()?;
    fleet.until("/previous/0/staged_nodes", 3).await?;
    fleet.linked(&ALL, Some("v2")).await?;

    let moved = async |bed: &Bed| {
        futures_util::future::try_join_all(ALL.map(|node| fetched_bytes(&bed.cluster, node))).await
    };
    let before = moved(&fleet.0).await?;
    fleet.ctl("pin rollback p", 0, "ready").await?;
    fleet.ctl("pin rollback p --to-revision v1", 0, "ready").await?;
    fleet.until("/current/model_ref/revision", "v1").await?;
    fleet.linked(&ALL, Some("v1")).await?;
    assert_eq!(moved(&fleet.0).await?, before);

    fleet
        .ctl("models delete m@v2 --all --yes", 2, "pin p keeps")
        .await?;
    fleet.ctl("pin update p --keep 1", 0, "updated").await?;
    fleet.ctl("models delete m@v2 --all --yes", 0, "deleted").await?;
    fleet.ctl("pin delete p", 0, "deleted").await?;
    fleet.linked(&ALL, None).await
}

#[tokio::test]
#[ignore = "slow"]
async fn a_full_node_evicts_nothing_pinned_and_holds_back_the_switch() -> Result<()> {
    let mut fleet = Fleet::start(&[]).await?;
    fleet
        .restart(2, &["--max-store-size", "1536KiB", "--evict"])
        .await?;
    fleet
        .ctl("pin create p SOURCE --revision v1 --all --watch", 0, "ready")
        .await?;
    fleet.edit_source()?;
    fleet
        .ctl("pin update p SOURCE --revision v2 --watch", 1, "not enough space")
        .await?;
    fleet.until("/pending/staged_nodes", 2).await?;
    fleet.until("/pending/failures/0/failed_jobs", 2).await?;
    eventually("the error is listed between two attempts", async || {
        Ok(fleet.ctl("pin list", 0, "not enough space").await.ok())
    })
    .await?;
    fleet.linked(&ALL, Some("v1")).await?;

    fleet.ctl("pin rollback p", 0, "ready").await?;
    fleet
        .ctl("pin update p SOURCE --revision v2", 0, "pending")
        .await?;
    fleet
        .ctl(&format!("nodes drain {}", fleet.0.cluster.nodes[2]), 0, "drain")
        .await?;
    fleet.linked(&[0, 1], Some("v2")).await?;
    fleet.linked(&[2], Some("v1")).await
}

#[tokio::test]
async fn pin_with_a_count_replaces_a_node_that_stays_down() -> Result<()> {
    let mut fleet = Fleet::start(&[crate::fleet::SHORT_GRACE]).await?;
    let create = format!(
        "pin create p file://{} --revision v1 --count 2 --watch",
        fleet.0.model.directory.display()
    );
    fleet.ctl(&create, 0, "2 of 2").await?;
    fleet.ctl(&create, 0, "unchanged").await?;
    let chosen = eventually("two nodes are linked", async || {
        let linked: Vec<_> = ALL
            .into_iter()
            .filter(|&node| fleet.link(node).exists())
            .collect();
        Ok((linked.len() == 2).then_some(linked))
    })
    .await?;
    fleet.0.cluster.clients[chosen[0]].terminate(JOB).await?;
    fleet.linked(&ALL, Some("v1")).await?;
    fleet.0.cluster.clients[chosen[0]].start()?;
    // If the node returns while its replacement's job is still running, the pin may keep either of the two.
    eventually("only two nodes are linked again", async || {
        Ok(ALL.into_iter().filter(|&node| fleet.link(node).exists()).count() == 2)
    })
    .await
}

#[tokio::test]
#[ignore = "slow"]
async fn a_hundred_settled_pins_write_no_log_entries() -> Result<()> {
    let mut fleet = Fleet::start(&[]).await?;
    let pin = |i| json!({"name": format!("p{i}"), "source": fleet.0.model.directory, "include": ["*.json"], "revision": format!("r{}", i % 10), "all": true});
    let file = fleet.0.cluster.dir().join("pins.json");
    fs::write(
        &file,
        json!({"pins": Vec::from_iter((0..100).map(pin))}).to_string(),
    )?;
    let apply = format!("apply -f {} --watch", file.display());
    fleet.ctl(&apply, 0, "pin p99 created").await?;

    let settled = fleet.log_index().await?;
    fleet.ctl(&apply, 0, "pin p99 unchanged").await?;
    fleet
        .ctl("pin create other SOURCE --all --dry-run", 0, "dry run")
        .await?;
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert_eq!(fleet.log_index().await?, settled);
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
async fn invalid_files_and_requests_name_their_cause() -> Result<()> {
    let mut fleet = Fleet::start(&[]).await?;
    let file = fleet.0.model.directory.join("pins.yaml");
    let good = "{name: p, source: ., exclude: ['*.yaml'], revision: 1.10, all: true}";
    for (second, says) in [
        (good, "listed twice"),
        ("{name: ../q, source: ., all: true}", "not a pin name"),
        ("{name: q, source: ., selektor: {}}", "unknown field `selektor`"),
        ("{name: q, source: ., selector: {a: b, a: c}}", "duplicate"),
        ("{name: q, source: .}", "no target nodes"),
        ("{name: q, source: ., all: true, count: 1}", "cannot be combined"),
        (
            "{name: q, source: ., all: true, keep: 0}",
            "0 is not between 1 and 10",
        ),
    ] {
        fleet.ctl("pin list", 0, "no pins").await?;
        fs::write(&file, format!("pins:\n- {second}\n- {good}\n"))?;
        fleet
            .ctl(&format!("apply -f {}", file.display()), 2, says)
            .await?;
    }
    // Only the master, not `mooncakectl`, refused the last file, so the file's other pin was applied.
    let pin = fleet.until("/current/model_ref/revision", "1.10").await?;

    fleet.ctl("pin list --json", 0, r#""revision": "1.10""#).await?;

    let mut unknown = pin["current"]["model_ref"].clone();
    unknown["revision"] = json!("other");
    for (path, body, code) in [
        (
            "",
            json!({"name": "..", "settings": {"count": 1}}),
            "invalid_request",
        ),
        (
            "",
            json!({"name": "p", "settings": {"target_nodes": []}}),
            "invalid_request",
        ),
        (
            "",
            json!({"name": "q", "settings": {"count": 1}}),
            "pin_not_found",
        ),
        (
            "",
            json!({"name": "p", "settings": {"count": 1}, "if_generation": 99}),
            "pin_conflict",
        ),
        (
            "",
            json!({"name": "q", "settings": {"count": 1}, "source": fleet.0.cluster.dir()}),
            "source_unavailable",
        ),
        ("/p/rollback", json!({"to": unknown}), "pin_conflict"),
    ] {
        let url = format!("{}/api/v1/pins{path}", fleet.0.cluster.endpoints[0]);
        let problem: Value = http_client()?.post(url).json(&body).send().await?.json().await?;
        assert_eq!(problem["code"], code, "{body}: {problem}");
    }
    Ok(())
}

#[tokio::test]
async fn repeating_a_failed_pin_update_retries_it_immediately() -> Result<()> {
    let mut fleet = crate::fleet::Fleet::start(&[""]).await?;
    fleet.pin("create --all", "m@1", &[0]).await?;
    let version = fleet.version("m@2")?;
    let update = format!(
        "pin update chat {version} --url-prefix={}/late --max-attempts=1 --watch",
        fleet.source.url
    );
    fleet.fails(&update, 1, "keeps retrying").await?;
    fleet
        .until("pins/chat", "/pending/failures/0/failed_jobs", 2)
        .await?;
    let late = fleet.sources.join("late");
    std::fs::create_dir(&late)?;
    std::fs::copy(version.directory.join("weights.bin"), late.join("weights.bin"))?;
    fleet.ok(&update).await?;

    fleet.stop(0).await?;
    let moved = fleet.sources.with_file_name("moved");
    std::fs::rename(&fleet.cluster.roots[0], &moved)?;
    let args = fleet.cluster.clients[0].args_mut();
    args.iter_mut().for_each(|arg| {
        *arg = arg.replace(
            &*fleet.cluster.roots[0].to_string_lossy(),
            &moved.to_string_lossy(),
        )
    });
    fleet.join(0, "").await?;
    let path = moved.join("test/m/1/bin").display().to_string();
    fleet
        .until("models?model_id=m", "/models/0/placements/0/local_path", path)
        .await
}
