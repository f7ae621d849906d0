//! One rsync daemon on the seed. Every node copies the directory and syncs it. That includes the seed, which comes
//! first in the result, so there are as many durable copies as Mooncake makes. Real weights are compressed,
//! and are written over the old version if there is one.

use super::{Delivered, Delivery, Tool, address, all, on_client, strings};
use crate::testbed::Testbed;
use anyhow::{Context, Result};
use std::time::Instant;
use tokio::task::JoinSet;

const PORT: u16 = 873;
const COPY: &str = r#"rsync --recursive $3 "$1" "$2" && sync --file-system "$2""#;

pub(super) async fn deliver(bed: &mut Testbed, delivery: &Delivery<'_>) -> Result<Delivered> {
    let source = delivery.file.parent().context("the model has no directory")?;
    let config = bed.dir().join("rsyncd.conf");
    let module = format!(
        "reverse lookup = no\n[model]\nuid = 0\npath = {}\n",
        source.display()
    );
    std::fs::write(&config, module)?;
    let args = strings(&["--daemon", "--no-detach", "--config", &config.to_string_lossy()]);
    let mut daemon = Tool::start(on_client(bed, 0, "rsyncd", "rsync", args)?)?;
    daemon.listens(PORT).await?;

    let url = format!("rsync://{}/model/", address(bed, 0)?);
    if let Some(base) = delivery.base {
        for root in &bed.cluster.roots[..=delivery.followers] {
            crate::broadcast::weights::copy(base, &root.join("rsync"))?;
        }
    }
    let options = if delivery.is_weights {
        "--compress --ignore-times --inplace --fuzzy"
    } else {
        ""
    };
    let (began, mut copies, mut targets) = (Instant::now(), JoinSet::new(), Vec::new());
    for client in 0..=delivery.followers {
        let target = bed.cluster.roots[client].join("rsync");
        let args = strings(&["-c", COPY, "sh", &url, &target.to_string_lossy(), options]);
        let mut copy = Tool::start(on_client(bed, client, "rsync", "sh", args)?)?;
        copies.spawn(async move { copy.finished().await.map(|()| (client, Instant::now())) });
        targets.push(target);
    }
    let delivered = all(copies, began, targets).await?;
    daemon.stop().await?;
    Ok(delivered)
}
