//! A disk-to-disk comparison: `xrdcp` copies the model from an XRootD server on the seed, verifies a CRC32C, and syncs.

use super::{Cpu, RECEIVER, SEED, Sample, Sender, Setup, files::SenderFile};
use crate::{
    process::peak_memory_bytes,
    testbed::{
        Testbed, client_host, command,
        tool::{Start, Tool},
    },
};
use anyhow::{Context, Result, ensure};
use std::{
    fs,
    path::Path,
    process::Stdio,
    time::{Duration, Instant},
};

const PORT: u16 = 7021;
/// The server refuses to run as root.
const USER: &str = "nobody";
const MAX_STREAMS: usize = 15;
const MEMORY_INTERVAL: Duration = Duration::from_millis(50);

/// Returns an error that names the packages if a program is missing.
pub fn check_installed() -> Result<()> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    for program in ["xrootd", "xrdcp", "xrdfs", "xrdcrc32c"] {
        ensure!(
            std::env::split_paths(&path).any(|dir| dir.join(program).is_file()),
            "{program} is not on the PATH: run scripts/setup.sh xrootd-server xrootd-client"
        );
    }
    Ok(())
}

pub(super) async fn transfer(bed: &Testbed, setup: &Setup, model: &Path) -> Result<Sample> {
    let start = |client, name: &str, program, args: &[&str]| {
        Tool::start(Start {
            namespace: &bed.network.host(&client_host(client))?.namespace,
            dir: bed.dir(),
            name: name.to_owned(),
            program,
            args: args.iter().map(|&arg| arg.to_owned()).collect(),
            stdin: Stdio::null(),
            piped: false,
        })
    };
    let dir = bed.dir().join("xrootd");
    fs::create_dir(&dir)?;
    let source = SenderFile::create(model, dir.join("model.bin"))?;
    let dir = dir.display().to_string();
    command("chown", &[USER, &dir], "")?;
    // Like the product's seed, the sender has computed its checksum beforehand.
    let checksum = command("xrdcrc32c", &[&source.path().to_string_lossy()], "")?;
    let checksum = checksum
        .split_whitespace()
        .next()
        .context("xrdcrc32c printed nothing")?;
    let config = format!("{dir}/xrootd.cfg");
    fs::write(
        &config,
        format!(
            "xrd.port {PORT}\nxrd.network nodnr\nall.export / r/o\n\
             oss.localroot {dir}\nall.adminpath {dir}\nall.pidpath {dir}\n"
        ),
    )?;
    let mut server = start(SEED, "xrootd", "xrootd", &["-R", USER, "-I", "v4", "-c", &config])?;
    server.listens(PORT).await?;
    let url = format!("root://{}:{PORT}", bed.network.host(&client_host(SEED))?.address);
    // Wait for a successful request, because the port opens before the server has finished starting.
    start(RECEIVER, "xrdfs", "xrdfs", &[&url, "stat", "/model.bin"])?
        .finished()
        .await?;

    let copy = bed.cluster.roots[RECEIVER]
        .join("xrdcp.bin")
        .display()
        .to_string();
    let args = [
        // Turn off the additional per-page checksum, which would only slow xrdcp down.
        "XRD_CPUSEPGWRTRD=0",
        "xrdcp",
        "--nopbar",
        "--streams",
        &setup.streams.clamp(2, MAX_STREAMS).to_string(),
        "--cksum",
        &format!("crc32c:{checksum}"),
        &format!("{url}//model.bin"),
        &copy,
    ];
    let (server_before, before) = (Cpu::of(server.pid()?)?, Cpu::of_children()?);
    let began = Instant::now();
    let mut client = start(RECEIVER, "xrdcp", "env", &args)?;
    let (pid, mut peak_rss_bytes) = (client.pid()?, 0);
    loop {
        match tokio::time::timeout(MEMORY_INTERVAL, client.finished()).await {
            Ok(finished) => break finished?,
            Err(_) => peak_rss_bytes = peak_memory_bytes(pid).unwrap_or(peak_rss_bytes),
        }
    }
    // xrdcp has no option to sync.
    command("sync", &[&copy], "")?;
    let sample = Sample {
        took_s: began.elapsed().as_secs_f64(),
        cpu: Cpu::of_children()? - before,
        peak_rss_bytes,
        sender: Some(Sender::since(server_before, server.pid()?)?),
    };
    server.stop().await?;
    fs::remove_file(copy)?;
    Ok(sample)
}
