//! The seed makes a patch with `zstd --patch-from`, or compresses the file if there is no base. The patch goes down a
//! socat chain, and then every target applies it. Nothing is synced.

use super::{Delivered, Delivery, Tool, all, on_client, socat, strings, target};
use crate::{testbed::Testbed, weights::weight_files};
use anyhow::Result;
use std::{path::Path, time::Instant};
use tokio::task::JoinSet;

pub(super) async fn deliver(bed: &mut Testbed, delivery: &Delivery<'_>) -> Result<Delivered> {
    let mut options = strings(&["--quiet", "--long=31"]);
    if let Some(base) = delivery.base {
        options.push(format!(
            "--patch-from={}",
            base.join(&weight_files(base)?[0]).display()
        ));
    }
    let zstd = |bed: &Testbed, client, mode: &str, from: &Path, to: &Path| {
        let rest = strings(&[mode, &from.to_string_lossy(), "-o", &to.to_string_lossy()]);
        Tool::start(on_client(
            bed,
            client,
            "zstd",
            "zstd",
            [options.clone(), rest].concat(),
        )?)
    };
    let (began, patch) = (Instant::now(), target(bed, 0, "zstd")?);
    zstd(bed, 0, "-T0", delivery.file, &patch)?.finished().await?;
    let patches = socat::deliver(
        bed,
        &Delivery {
            file: &patch,
            ..*delivery
        },
    )
    .await?;
    let (mut waits, mut targets) = (JoinSet::new(), Vec::new());
    for (client, (_, patch)) in (1..).zip(patches) {
        let file = target(bed, client, "zstd")?;
        let mut tool = zstd(bed, client, "--decompress", &patch, &file)?;
        waits.spawn(async move { tool.finished().await.map(|()| (client, Instant::now())) });
        targets.push(file);
    }
    all(waits, began, targets).await
}
