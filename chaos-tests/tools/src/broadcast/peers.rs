//! Runs other tools that deliver a file to many hosts, on the same hosts and links, and times each target.
//!
//! All tools start with the file on the seed. Prerequisites, such as a listening server or a connected chain, are set
//! up before the clock starts. Whatever a target starts itself is timed. Only rsync syncs what it wrote.

mod aria2;
mod nginx;
mod rsync;
mod socat;
mod torrent;
mod zstd;

pub use torrent::Torrent;

use super::Peer;
use crate::testbed::{
    Testbed, client_host,
    tool::{Start, Tool},
};
use anyhow::{Context, Result};
use std::{
    net::Ipv4Addr,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};
use tokio::task::JoinSet;

/// The file to deliver, and the number of targets.
pub struct Delivery<'a> {
    /// The file's path on the seed.
    pub file: &'a Path,
    /// Whether the file contains real weights, which a tool should compress.
    pub is_weights: bool,
    /// The directory of an earlier version, which every node has.
    pub base: Option<&'a Path>,
    /// The torrent of `file`, for BitTorrent.
    pub torrent: Option<&'a Torrent>,
    /// The number of targets, which are clients 1 and up.
    pub followers: usize,
}

/// For each target, in order: the time until it had the file, and the path of its copy.
pub type Delivered = Vec<(Duration, PathBuf)>;

/// Delivers the file to all targets with the tool `peer`.
pub async fn deliver(peer: Peer, bed: &mut Testbed, delivery: &Delivery<'_>) -> Result<Delivered> {
    match peer {
        Peer::Aria2 => aria2::deliver(bed, delivery).await,
        Peer::Nginx => nginx::deliver(bed, delivery).await,
        Peer::Rsync => rsync::deliver(bed, delivery).await,
        Peer::Zstd => zstd::deliver(bed, delivery).await,
        Peer::Socat => socat::deliver(bed, delivery).await,
    }
    .with_context(|| format!("the peer {}", peer.name()))
}

/// Describes how to start a tool on a client's host, with no standard input.
pub(super) fn on_client<'a>(
    bed: &'a Testbed,
    client: usize,
    what: &str,
    program: &'a str,
    args: Vec<String>,
) -> Result<Start<'a>> {
    let host = client_host(client);
    Ok(Start {
        namespace: &bed.network.host(&host)?.namespace,
        dir: bed.dir(),
        name: format!("{what}-{host}"),
        program,
        args,
        stdin: std::process::Stdio::null(),
        piped: false,
    })
}

fn address(bed: &Testbed, client: usize) -> Result<Ipv4Addr> {
    Ok(bed.network.host(&client_host(client))?.address)
}

/// The path of a target's copy. It is in the client's store directory, which is on the medium being measured.
fn target(bed: &Testbed, client: usize, what: &str) -> Result<PathBuf> {
    let directory = bed.cluster.roots[client].join(what);
    std::fs::create_dir_all(&directory)?;
    Ok(directory.join(FILE))
}

const FILE: &str = "file.bin";

/// Waits for all tasks. Each returns a target's index and the time at which that target had the file.
async fn all(
    mut waits: JoinSet<Result<(usize, Instant)>>,
    began: Instant,
    targets: Vec<PathBuf>,
) -> Result<Delivered> {
    let mut at = Vec::new();
    while let Some(done) = waits.join_next().await {
        at.push(done??);
    }
    at.sort_by_key(|(follower, _)| *follower);
    let took = at.into_iter().map(|(_, at)| at - began);
    Ok(took.zip(targets).collect())
}

fn strings(args: &[&str]) -> Vec<String> {
    args.iter().map(|s| (*s).to_owned()).collect()
}
