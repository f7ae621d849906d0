//! A cluster needs no source for the versions that it has.

use crate::LONG;
use anyhow::{Result, ensure};
use mooncake_proto::digest::Digest;
use mooncake_testbed::{
    Testbed, TestbedOptions,
    origin::{BUCKET_URL, COMMIT, Origin, REPOSITORY, Served},
    testbed::client_host,
};
use mooncake_testing::eventually;
use std::fs;

const FILE: &str = "weights.dat";
const NODES: usize = 3;
const LATE_NODE: usize = 2;

/// Runs a command that must succeed. Returns its output and its warnings.
async fn ctl(bed: &Testbed, command: &str) -> Result<(String, String)> {
    let args = Vec::from_iter(command.split(' '));
    let (code, output, warnings) = bed.cluster.ctl(&[0, 1, 2], &args).await?;
    ensure!(code == 0, "{command}: {output}{warnings}");
    Ok((output, warnings))
}

/// Waits until every node links the pin to a version from this provider that has the `content`.
async fn expect_links(bed: &Testbed, pin: &str, provider: &str, content: &[u8]) -> Result<()> {
    for root in &bed.cluster.roots[..NODES] {
        eventually(
            &format!("{pin} is from {provider} in {}", root.display()),
            async || {
                let directory =
                    fs::canonicalize(root.join("pins").join(pin).join("current")).unwrap_or_default();
                let is_linked = directory.iter().any(|part| part == provider);
                Ok((is_linked && fs::read(directory.join(FILE))? == content).then_some(()))
            },
        )
        .await?;
    }
    Ok(())
}

#[tokio::test]
async fn jobs_rollbacks_and_exports_succeed_while_the_source_drops_every_packet() -> Result<()> {
    // The last client's host runs only the source.
    let mut options = TestbedOptions {
        clients: NODES + 1,
        balancer: None,
        ..Default::default()
    };
    crate::nemeses::calm(&mut options);
    let mut bed = Testbed::prepare(options).await?;
    let (path, content) = (bed.dir().join(FILE), rand::random::<[u8; 32]>().repeat(1 << 16));
    fs::write(&path, &content)?;
    let served = Served {
        path,
        name: FILE.into(),
        size_bytes: content.len() as u64,
        sha256: Digest::sha256(&content).to_string(),
    };
    let origin = Origin::start(&mut bed, &client_host(NODES), vec![served]).await?;
    bed.cluster.clients.iter_mut().for_each(|node| origin.admit(node));
    bed.cluster.start_all().await?;
    for node in [LATE_NODE, NODES] {
        bed.cluster.clients[node].terminate(LONG).await?;
        bed.cluster.wait_node_status(node, "down").await?;
        ctl(&bed, &format!("nodes remove {}", bed.cluster.nodes[node])).await?;
    }
    let image = format!("oci://{}/{REPOSITORY}:v1", origin.address);
    for command in [
        format!("create chat hf://{REPOSITORY} --all"),
        format!("update chat {image}"),
        format!("create image {image} --all"),
        format!("create bucket {BUCKET_URL} --all"),
    ] {
        ctl(&bed, &format!("pin {command} --watch")).await?;
    }

    bed.network.isolate(&client_host(NODES))?;
    let leader = bed.cluster.leader().await?;
    bed.cluster.masters[leader].kill();
    bed.cluster.clients[LATE_NODE].start()?;
    bed.cluster.wait_node_up(LATE_NODE).await?;
    expect_links(&bed, "chat", "oci", &content).await?;
    ctl(
        &bed,
        &format!("distribute hf://{REPOSITORY}@{COMMIT} --all --watch"),
    )
    .await?;
    ctl(&bed, "pin rollback chat --watch").await?;
    expect_links(&bed, "chat", "huggingface", &content).await?;

    let file = bed.dir().join("pins.yaml");
    fs::write(&file, ctl(&bed, "pin export").await?.0)?;
    let pins = [("chat", "huggingface"), ("image", "oci"), ("bucket", "s3")];
    for (pin, _) in pins {
        ctl(&bed, &format!("pin delete {pin}")).await?;
    }
    eventually("the links are gone", async || {
        let has_link = |pin| {
            bed.cluster.roots[..NODES]
                .iter()
                .any(|root| root.join("pins").join(pin).join("current").exists())
        };
        Ok((!pins.iter().any(|(pin, _)| has_link(pin))).then_some(()))
    })
    .await?;
    ctl(&bed, &format!("apply -f {} --watch", file.display())).await?;
    for (pin, provider) in pins {
        expect_links(&bed, pin, provider, &content).await?;
    }
    bed.finish();
    Ok(())
}
