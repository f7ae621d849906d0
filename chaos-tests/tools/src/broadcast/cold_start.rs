//! The time from empty nodes to a readable, synced model, from one source with a capped uplink.
//!
//! The source is on the first client's host, where no node runs. Mooncake and `hf download` read it as a hub, `s5cmd` as a bucket,
//! and aria2 as a BitTorrent seed. The other tools' files are synced before their clock stops.

use super::{
    Peer,
    peers::{Delivery, Torrent, deliver, on_client},
    same, stream,
};
use crate::{
    model::sha256_file,
    origin::{BUCKET_URL, Origin, REPOSITORY, Served},
    report::{Measurement, Row, Start, Summary, Target},
    testbed::{Testbed, TestbedOptions, client_host, tool::Tool},
};
use anyhow::{Context, Result, ensure};
use serde_json::json;
use std::{
    fs::{self, File},
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

/// The highest allowed ratio of Mooncake's time to that of one download over the uplink.
const TARGET: f64 = 1.1;
const NAME: &str = "model.safetensors";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Way {
    Mooncake,
    HfDownload,
    S5cmd,
    Aria2,
}

/// The parameters of a cold-start benchmark: one weights file and the link rates.
pub struct ColdStart<'a> {
    /// A safetensors file.
    pub file: &'a Path,
    /// The rate of each node's link.
    pub link_bits_per_s: u64,
    /// The rate of the source's link.
    pub uplink_bits_per_s: u64,
}

impl ColdStart<'_> {
    /// Prints a table for this many nodes, and returns whether Mooncake meets its target.
    pub async fn measure(&self, nodes: usize) -> Result<bool> {
        let mut summary = Summary::new(Start::now(), json!({"empty_nodes": nodes}));
        let (size_bytes, source) = (self.file.metadata()?.len(), client_host(0));
        // Pre-fault twice the size of all copies: the page cache allocates one large folio per block, and only half of
        // the pre-faulted memory is contiguous enough for that.
        crate::warm_memory(2 * size_bytes * (nodes as u64 + 1))?;
        let mut bed = Testbed::prepare(TestbedOptions {
            clients: 1 + nodes,
            link: Some(self.link_bits_per_s),
            balancer: None,
            ..Default::default()
        })
        .await?;
        let served = Served {
            path: self.file.into(),
            name: NAME.into(),
            size_bytes,
            sha256: sha256_file(self.file)?,
        };
        let origin = Origin::start(&mut bed, &source, vec![served]).await?;
        bed.cluster.clients.iter_mut().for_each(|node| origin.admit(node));
        bed.cluster.start_all().await?;
        bed.cluster.clients[0].terminate(Duration::from_secs(30)).await?;
        bed.network.shape(&source, Some(self.uplink_bits_per_s))?;
        let bound = stream::download(&mut bed, "c1", format!("{}/{NAME}", origin.url()), size_bytes).await?;

        for way in [Way::Mooncake, Way::HfDownload, Way::S5cmd, Way::Aria2] {
            let before = bed.network.traffic()?[&source].sent_bytes;
            let (took, copies) = self.carry(way, &mut bed, &origin).await?;
            let sent_bytes = bed.network.traffic()?[&source].sent_bytes - before;
            ensure!(copies.len() == nodes, "{way:?} made {} copies", copies.len());
            copies.iter().try_for_each(|copy| same(self.file, copy))?;
            bed.cluster.clients.iter_mut().for_each(|node| node.kill());
            copies.iter().try_for_each(fs::remove_file)?;
            rustix::fs::syncfs(File::open(bed.dir())?)?;
            let row = Row::new("cold start").label("tool", format!("{way:?}")).with([
                Measurement::new("took_s", took.as_secs_f64()),
                Measurement::new("ratio", took.div_duration_f64(bound)).target(Target::AtMost(TARGET)),
                Measurement::new("source_copies", sent_bytes as f64 / size_bytes as f64),
            ]);
            summary.rows.push(row.judged_if(way == Way::Mooncake));
        }
        summary
            .notes
            .push(format!("The ratio is to one download, which takes {bound:.2?}."));
        let holds = summary.print(false);
        drop(origin);
        bed.finish();
        Ok(holds)
    }

    /// Delivers the file with the given tool. Returns the time until every node's copy was synced, and the copies'
    /// paths.
    async fn carry(&self, way: Way, bed: &mut Testbed, origin: &Origin) -> Result<(Duration, Vec<PathBuf>)> {
        let (took, copies) = match way {
            Way::Mooncake => return distribute(bed).await,
            Way::HfDownload => {
                let command = ["hf", "download", REPOSITORY, "--quiet", "--local-dir"];
                run_everywhere(bed, origin, &command).await?
            }
            Way::S5cmd => run_everywhere(bed, origin, &["s5cmd", "cp", &format!("{BUCKET_URL}*")]).await?,
            Way::Aria2 => {
                let delivery = Delivery {
                    file: self.file,
                    is_weights: true,
                    base: None,
                    torrent: Some(&Torrent::of(self.file, NAME)?),
                    followers: bed.cluster.clients.len() - 1,
                };
                let delivered = deliver(Peer::Aria2, bed, &delivery).await?;
                let (times, copies): (Vec<_>, _) = delivered.into_iter().unzip();
                (times.into_iter().max().unwrap_or_default(), copies)
            }
        };
        let began = Instant::now();
        rustix::fs::syncfs(File::open(bed.dir())?)?;
        Ok((took + began.elapsed(), copies))
    }
}

async fn distribute(bed: &mut Testbed) -> Result<(Duration, Vec<PathBuf>)> {
    let (source, to) = (format!("hf://{REPOSITORY}"), bed.cluster.nodes[1..].join(","));
    let command = ["distribute", &source, "--job-id=cold", "--to", &to, "--watch"];
    let began = Instant::now();
    let (code, _, error) = bed.cluster.ctl(&[0, 1, 2], &command).await?;
    let took = began.elapsed();
    ensure!(code == 0, "{error}");
    let job = bed.cluster.job("cold").await?;
    let copy = |node| {
        let path = bed.cluster.placement(&job, node)["local_path"].as_str();
        Ok(Path::new(path.context("a node has no copy")?).join(NAME))
    };
    Ok((
        took,
        (1..bed.cluster.nodes.len()).map(copy).collect::<Result<_>>()?,
    ))
}

/// Runs a command on every node's host, with a new directory as its last argument.
async fn run_everywhere(
    bed: &Testbed,
    origin: &Origin,
    command: &[&str],
) -> Result<(Duration, Vec<PathBuf>)> {
    let (began, mut tools, mut copies) = (Instant::now(), Vec::new(), Vec::new());
    for (node, root) in bed.cluster.roots.iter().enumerate().skip(1) {
        let directory = root.join(command[0]);
        let mut args = Vec::from(
            origin
                .environment()
                .map(|(name, value)| format!("{name}={value}")),
        );
        args.push(format!("HF_HOME={}", root.join("home").display()));
        args.extend(command.iter().map(|word| word.to_string()));
        args.push(format!("{}/", directory.display()));
        tools.push(Tool::start(on_client(bed, node, command[0], "env", args)?)?);
        copies.push(directory.join(NAME));
    }
    for tool in &mut tools {
        tool.finished().await?;
    }
    Ok((began.elapsed(), copies))
}
