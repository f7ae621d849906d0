//! Clients that die or freeze, and bytes that are damaged on disk or in transit.

use super::BLOCK_BYTES;
use crate::LONG;
use anyhow::{Context, Result};
use mooncake_proto::ids::NodeId;
use mooncake_testbed::{
    Model, Nemesis, Testbed, TestbedOptions,
    model::{final_directories, journaled_blocks},
};
use mooncake_testing::eventually;

/// The offset at which the source pauses until a test releases it. It is a block boundary in the file of 16 MiB.
const HELD: u64 = 12 << 20;

struct Transfer {
    bed: Testbed,
    model: Model,
    _directory: tempfile::TempDir,
}

impl Transfer {
    /// Starts one master and two clients, and prepares a model. The job is not created yet.
    async fn new(id: &str) -> Result<Self> {
        let mut bed = Testbed::start(TestbedOptions {
            masters: 1,
            clients: 2,
            balancer: None,
            ..Default::default()
        })
        .await?;
        let directory = tempfile::tempdir()?;
        let model = Model::create(directory.path(), id, &[("a.bin", 16 << 20)])?;
        // The source pauses here until the test releases it, so the transfer stays unfinished however fast the machine
        // is.
        bed.serve(directory.path()).await?.hold_at(HELD);
        Ok(Self {
            bed,
            model,
            _directory: directory,
        })
    }

    async fn begin(&mut self) -> Result<()> {
        let nodes = self.bed.cluster.nodes.clone();
        let targets: Vec<&str> = nodes.iter().map(String::as_str).collect();
        let url = self.bed.source()?.url.clone();
        let request = self.model.request(&self.model.id, &url, &nodes[0], &targets)?;
        let (status, answer) = self.bed.cluster.post_job(&request).await?;
        anyhow::ensure!(status == 201, "{status}: {answer:#}");
        Ok(())
    }

    /// Waits until client 1 has verified this many bytes.
    async fn arrived(&mut self, bytes: u64) -> Result<()> {
        let id = self.model.id.clone();
        let node = self.bed.cluster.nodes[1].clone();
        self.bed
            .cluster
            .wait_job(&id, LONG, |s| {
                let placements = s["placements"].as_array().map(Vec::as_slice).unwrap_or_default();
                let ours = placements.iter().find(|p| p["node_id"] == *node);
                ours.and_then(|p| p["staged_bytes"].as_u64()) > Some(bytes)
            })
            .await?;
        Ok(())
    }

    /// Lets the source send the rest.
    fn go_on(&self) -> Result<()> {
        self.bed.source()?.release();
        Ok(())
    }

    async fn finish(mut self) -> Result<()> {
        self.go_on()?;
        let done = self.bed.cluster.wait_ended(&self.model.id, LONG).await?;
        assert_eq!(done["status"], "completed", "{done:#}");
        for node in 0..2 {
            let placement = self.bed.cluster.placement(&done, node);
            self.model
                .assert_equal(placement["local_path"].as_str().context("local_path")?)?;
        }
        assert_eq!(self.bed.source()?.bytes_served_again(), 0);
        self.bed.finish();
        Ok(())
    }

    /// Returns the attempt number of the node's placement.
    async fn attempt(&mut self, node: usize) -> Result<u64> {
        let job = self.bed.cluster.job(&self.model.id).await?;
        let placement = self.bed.cluster.placement(&job, node);
        placement["attempt"].as_u64().context("attempt")
    }

    async fn incarnation(&self, node: usize) -> Result<u64> {
        let id = NodeId(self.bed.cluster.nodes[node].clone());
        Ok(self.bed.cluster.api()?.node(&id).await?.incarnation)
    }
}

#[tokio::test]
async fn a_killed_client_is_suspected_and_resumes() -> Result<()> {
    let mut t = Transfer::new("killed").await?;
    t.begin().await?;
    t.arrived(2 << 20).await?;
    let fault = Nemesis::KillClient(1).inject(&mut t.bed).await?;
    t.bed.cluster.wait_node_status(1, "suspected").await?;
    assert!(final_directories(&t.bed.cluster.roots[1]).is_empty());
    fault.heal(&mut t.bed).await?;
    t.bed.cluster.wait_node_up(1).await?;
    t.finish().await
}

#[tokio::test]
async fn frozen_client_is_marked_suspected_and_resumes_its_transfer_without_refetching() -> Result<()> {
    let mut t = Transfer::new("frozen").await?;
    t.begin().await?;
    t.arrived(2 << 20).await?;
    let (before, attempt) = (t.incarnation(1).await?, t.attempt(1).await?);
    let fault = Nemesis::FreezeClient(1).inject(&mut t.bed).await?;
    t.bed.cluster.wait_node_status(1, "suspected").await?;
    fault.heal(&mut t.bed).await?;
    t.bed.cluster.wait_node_up(1).await?;
    assert_eq!(t.incarnation(1).await?, before, "the client has not restarted");
    t.go_on()?;
    let id = t.model.id.clone();
    t.bed.cluster.wait_ended(&id, LONG).await?;
    assert_eq!(t.attempt(1).await?, attempt, "the same attempt goes on");
    let again = "mooncake_client_refetched_bytes_total";
    assert_eq!(t.bed.cluster.client_metric(1, again).await?, 0);
    t.finish().await
}

#[tokio::test]
async fn bit_flipped_on_disk_is_detected() -> Result<()> {
    let mut t = Transfer::new("diskbit").await?;
    t.begin().await?;
    // Wait until the journal has every block that the source has sent, so that they survive a kill.
    let root = t.bed.cluster.roots[1].clone();
    eventually("the journal has what came", async || {
        Ok(journaled_blocks(&root)?.len() as u64 == HELD / BLOCK_BYTES)
    })
    .await?;
    let fault = Nemesis::CorruptStaging(1).inject(&mut t.bed).await?;
    assert!(!fault.met_nothing);
    fault.heal(&mut t.bed).await?;
    t.bed.cluster.clients[1].wait_log("damaged=1", LONG).await?;
    t.finish().await
}

#[tokio::test]
async fn bits_flipped_in_transit_are_detected_and_the_blocks_fetched_again() -> Result<()> {
    let mut t = Transfer::new("wirebit").await?;
    let nemesis = Nemesis::CorruptWire {
        to: 1,
        from: 0,
        times: 2,
    };
    let fault = nemesis.inject(&mut t.bed).await?;
    t.begin().await?;
    eventually("both bits have flipped", async || Ok(fault.flips() == 2)).await?;
    assert!(fault.wire_connections() > 0);
    t.go_on()?;
    // The transfer still goes through the proxy, which no longer flips bits.
    let id = t.model.id.clone();
    let done = t.bed.cluster.wait_ended(&id, LONG).await?;
    assert_eq!(done["status"], "completed", "{done:#}");
    fault.heal(&mut t.bed).await?;
    t.finish().await
}
