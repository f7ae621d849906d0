//! Gives a master's pod its own key only. The pods of a StatefulSet share their volumes, so a mount cannot do that.

use crate::secrets::{self, text};
use anyhow::Context;
use k8s_openapi::api::core::v1::Secret;
use kube::Client;
use mooncake_runtime::atomic_file;
use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};
use tokio::time::{sleep, timeout};

const FIRST_COPY_INTERVAL: Duration = Duration::from_secs(1);
const REFRESH_INTERVAL: Duration = Duration::from_secs(20);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(clap::Args)]
pub(crate) struct Args {
    /// File with the master's id
    #[arg(long, value_name = "FILE")]
    id_file: PathBuf,
    /// A Secret to look in, with ID standing for the id; repeatable. The first that has the key is used
    #[arg(long = "secret", value_name = "NAME", required = true)]
    secrets: Vec<String>,
    /// Where to write ca.crt, master-ID.crt and master-ID.key
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// Exit after the first copy instead of following renewals
    #[arg(long)]
    once: bool,
}

pub(crate) async fn run(client: Client, args: Args) -> anyhow::Result<()> {
    let copy = async || {
        // Read the id each time, because a master that restarts reads its id again too.
        let id =
            fs::read_to_string(&args.id_file).with_context(|| format!("cannot read {:?}", args.id_file))?;
        let id: u64 = id.trim().parse().context("--id-file holds no master id")?;
        let names = Vec::from_iter(
            args.secrets
                .iter()
                .map(|name| name.replace("ID", &id.to_string())),
        );
        let wanted = format!("ca.crt with tls.crt and tls.key, or with master-{id}.crt and master-{id}.key,");
        let read = secrets::first(&client, &names, &wanted, |secret| files(secret, id));
        for (name, content) in timeout(REQUEST_TIMEOUT, read).await?? {
            write(&args.dir, &name, &content)?;
        }
        anyhow::Ok(())
    };
    let mut logged = None;
    loop {
        let error = copy().await.err().map(|error| format!("{error:#}"));
        match &error {
            None if args.once => return Ok(()),
            Some(text) if error != logged => tracing::warn!("{text}"),
            _ => {}
        }
        logged = error;
        sleep(if args.once {
            FIRST_COPY_INTERVAL
        } else {
            REFRESH_INTERVAL
        })
        .await;
    }
}

/// Returns the names and contents of this master's TLS files in the Secret.
fn files(secret: &Secret, id: u64) -> Option<[(String, String); 3]> {
    let own = |extension: &str| {
        let name = format!("master-{id}.{extension}");
        let content = text(secret, &name).or_else(|| text(secret, &format!("tls.{extension}")))?;
        Some((name, content.to_owned()))
    };
    let authority = ("ca.crt".to_owned(), text(secret, "ca.crt")?.to_owned());
    Some([authority, own("key")?, own("crt")?])
}

/// Writes one file if its content has changed. The master reloads the files when they change, and ignores a key that
/// does not match its certificate yet.
fn write(dir: &Path, name: &str, content: &str) -> anyhow::Result<()> {
    if fs::read_to_string(dir.join(name)).is_ok_and(|old| old == content) {
        return Ok(());
    }
    atomic_file::write(&dir.join(name), content, Some(0o600)).map_err(anyhow::Error::msg)?;
    tracing::info!(file = name, "copied from the Secret");
    Ok(())
}
