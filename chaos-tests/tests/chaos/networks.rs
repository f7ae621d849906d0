//! Fleets whose nodes all reach the masters and the source, but not each other.

use anyhow::{Context, Result, ensure};
use mooncake_api_client::JobFilter;
use mooncake_testbed::{
    Model, Testbed, TestbedOptions,
    model::final_directories,
    testbed::{Rule, client_host},
};
use mooncake_testing::eventually;
use serde_json::json;
use std::{fs, os::unix::fs::PermissionsExt};

const BYTES: u64 = 8 << 20;

struct Site {
    bed: Testbed,
    model: Model,
    _directory: tempfile::TempDir,
}

impl Site {
    /// Starts a fleet in which a target that reaches no supplier for `grace` gets its own download from the source.
    async fn start(clients: usize, grace: &str) -> Result<Self> {
        let mut options = TestbedOptions {
            clients,
            balancer: None,
            allow_sources: vec!["push://".into()],
            ..Default::default()
        };
        crate::nemeses::calm(&mut options);
        options.master_args.push(format!("--node-grace-s={grace}"));
        let mut bed = Testbed::start(options).await?;
        let directory = tempfile::tempdir()?;
        let model = Model::create(directory.path(), "m", &[("weights.bin", BYTES)])?;
        bed.serve(directory.path()).await?;
        Ok(Self {
            bed,
            model,
            _directory: directory,
        })
    }

    /// Partitions the nodes into those before index `at` and the rest.
    fn split(&mut self, at: usize) -> Result<()> {
        let hosts = Vec::from_iter((0..self.bed.cluster.nodes.len()).map(client_host));
        let hosts = Vec::from_iter(hosts.iter().map(String::as_str));
        self.bed
            .network
            .partition(&[&hosts[..at], &hosts[at..]])
            .map(drop)
    }

    /// Makes the node refuse connections to its data port, and lets it register again.
    async fn put_behind_nat(&mut self, node: usize) -> Result<()> {
        let port = self.bed.data_address(node)?.port();
        for other in (0..self.bed.cluster.nodes.len()).filter(|other| *other != node) {
            let from = *self.bed.data_address(other)?.ip();
            self.bed
                .network
                .add_rule(&client_host(node), Rule::RefusePort { from, port })?;
        }
        self.bed.cluster.clients[node].kill();
        self.bed.cluster.clients[node].start()?;
        self.bed.cluster.wait_client_ready(node).await
    }

    async fn ctl(&self, command: &str) -> Result<(i32, String)> {
        let (code, out, err) = self
            .bed
            .cluster
            .ctl(&[0, 1, 2], &Vec::from_iter(command.split(' ')))
            .await?;
        Ok((code, out + &err))
    }

    async fn ok(&self, command: &str) -> Result<String> {
        let (code, text) = self.ctl(command).await?;
        ensure!(code == 0, "{command}: {text}");
        Ok(text)
    }

    async fn create_pin(&self) -> Result<()> {
        let (directory, url) = (self.model.directory.display(), &self.bed.source()?.url);
        self.ok(&format!(
            "pin create chat {directory} --url-prefix={url} --model-id=m --all"
        ))
        .await
        .map(drop)
    }

    fn has_link(&self, node: usize) -> bool {
        let link = self.bed.cluster.roots[node].join("pins/chat/current");
        link.exists() && self.model.assert_equal(&link.to_string_lossy()).is_ok()
    }

    async fn wait_for_all_links(&self) -> Result<()> {
        eventually("every node has the pin", async || {
            Ok((0..self.bed.cluster.nodes.len()).all(|node| self.has_link(node)))
        })
        .await
    }

    /// How often the source has served the model, not counting the probes of its files.
    fn downloads(&self) -> Result<u64> {
        Ok((self.bed.source()?.bytes_served() + BYTES / 2) / BYTES)
    }

    /// Waits until the list of jobs has this text in any field.
    async fn wait_for_jobs_to_mention(&self, text: &str) -> Result<()> {
        let api = self.bed.cluster.api()?;
        eventually(&format!("a job mentions {text:?}"), async || {
            let jobs = api.jobs(&JobFilter::default(), u32::MAX).await?;
            Ok(json!(jobs).to_string().contains(text))
        })
        .await
    }
}

#[tokio::test]
async fn two_separate_networks_download_once_each_across_a_failover_and_repair_from_peers() -> Result<()> {
    let mut site = Site::start(8, "5s").await?;
    site.split(4)?;
    for node in [0, 4] {
        site.put_behind_nat(node).await?;
    }
    let nodes = site.bed.cluster.nodes.clone();
    eventually("the leader knows both nodes behind NAT", async || {
        let leader = site.bed.cluster.leader().await?;
        Ok(
            crate::nemeses::view(&site.bed, leader).await?["outbound_only_nodes"]
                == json!([nodes[0], nodes[4]]),
        )
    })
    .await?;
    let from = site.bed.network.door();
    let unreachable = site.bed.network.add_rule(&client_host(0), Rule::Drop { from })?;
    let (code, diagnosis) = site.ctl("doctor").await?;
    assert!(code == 0 && diagnosis.contains("as behind NAT"), "{diagnosis}");
    site.bed.network.remove_rules(&[unreachable])?;

    site.bed.source()?.limit_rate(Some(BYTES / 4));
    site.create_pin().await?;
    eventually("the second download has begun", async || {
        Ok(site.bed.source()?.bytes_served() > BYTES + BYTES / 8)
    })
    .await?;
    let leader = site.bed.cluster.leader().await?;
    site.bed.cluster.masters[leader].kill();
    site.wait_for_all_links().await?;
    assert_eq!(site.downloads()?, 2);

    for node in [1, 4] {
        let file = final_directories(&site.bed.cluster.roots[node])
            .pop()
            .context("a copy")?
            .join("weights.bin");
        fs::set_permissions(&file, fs::Permissions::from_mode(0o644))?;
        fs::write(&file, vec![7; BYTES as usize])?;
        assert!(!site.has_link(node));
    }
    site.wait_for_all_links().await?;
    assert_eq!(site.downloads()?, 2, "repairs come from peers");
    site.bed.finish();
    Ok(())
}

#[tokio::test]
async fn brief_partition_between_nodes_causes_no_second_download_from_the_source() -> Result<()> {
    let mut site = Site::start(2, "60s").await?;
    site.split(1)?;
    site.create_pin().await?;
    site.wait_for_jobs_to_mention("peer_connection").await?;
    site.bed.network.heal()?;
    site.wait_for_all_links().await?;
    assert_eq!(site.downloads()?, 1);
    site.bed.finish();
    Ok(())
}

#[tokio::test]
async fn push_reports_an_unreachable_network_and_completes_once_there_is_a_route() -> Result<()> {
    let mut site = Site::start(3, "2s").await?;
    site.split(2)?;
    let (directory, seed) = (site.model.directory.display(), &site.bed.cluster.nodes[0]);
    site.ok(&format!("push {directory} --pin=chat --all --seed={seed}"))
        .await?;
    site.wait_for_jobs_to_mention("a pushed version has no source")
        .await?;
    site.bed.network.heal()?;
    site.wait_for_all_links().await?;
    site.bed.finish();
    Ok(())
}
