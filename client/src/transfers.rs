//! Tells programs on this node, such as `mooncakectl wait`, what its transfers are waiting for.

use crate::{catalog::replace_via, executor::Reports, policy::Policy};
use mooncake_proto::{
    api::{NodeTransfers, TRANSFERS_FILE},
    ids::ModelRef,
};
use mooncake_runtime::task::spawn_blocking;
use std::{path::PathBuf, sync::Arc, time::Duration};

const INTERVAL: Duration = Duration::from_secs(1);

pub(crate) fn current(reports: &Reports, policy: &Policy) -> NodeTransfers {
    let (mut all, policy) = (reports.transfers(), policy.current());
    for transfer in &mut all.transfers {
        let pins = policy.iter().flat_map(|policy| &policy.pins);
        let pins =
            pins.filter(|pin| pin.model.clone().map(ModelRef::from).as_ref() == Some(&transfer.model_ref));
        transfer.pins.extend(pins.map(|pin| pin.name.clone()));
    }
    all
}

/// Keeps the store's transfer status file up to date. Never returns.
pub(crate) async fn publish(root: PathBuf, reports: Arc<Reports>, policy: Policy) {
    let file = root.join(TRANSFERS_FILE);
    // Do not create the file until there is a transfer to list.
    let mut written = (!tokio::fs::try_exists(&file).await.unwrap_or(true)).then(NodeTransfers::default);
    loop {
        let transfers = current(&reports, &policy);
        if written.as_ref() != Some(&transfers) {
            let (file, json) = (file.clone(), serde_json::to_vec(&transfers).expect("plain data"));
            let result =
                spawn_blocking(move || replace_via(".transfers-new", &file, |new| std::fs::write(new, json)))
                    .await;
            written = matches!(result, Ok(Ok(()))).then_some(transfers);
        }
        tokio::time::sleep(INTERVAL).await;
    }
}
