//! Finds out why a node does not have a model yet. This is advisory, so every error means that no reason is known.

use super::Source;
use crate::{
    api::Api,
    cli::{Cli, ModelName},
    jobs,
    output::waiting,
    watch,
};
use mooncake_proto::{
    api::{NodeTransfers, TRANSFERS_FILE},
    ids::ModelRef,
    names::Reading,
};
use std::{cell::RefCell, convert::Infallible, time::Duration};
use tokio::time::{Instant, sleep};

const NODE_INTERVAL: Duration = Duration::from_secs(1);
/// A whole fleet may be waiting.
const MASTER_INTERVAL: Duration = Duration::from_secs(5);
const MASTER_TIMEOUT: Duration = Duration::from_secs(5);

/// Keeps `reason` up to date.
pub(super) async fn track(
    cli: &Cli,
    source: &Source,
    name: &ModelName,
    reason: &RefCell<Option<String>>,
) -> Infallible {
    // A model that is already staged costs the masters no request.
    let mut ask_at = Instant::now() + NODE_INTERVAL;
    let (mut masters, mut from_masters) = (None, None);
    loop {
        let own = from_node(source, name).await;
        if own.is_some() {
            from_masters = None;
        } else if cli.has_endpoint() && Instant::now() >= ask_at {
            masters = masters.or_else(|| cli.api().ok());
            if let Some(api) = &masters {
                from_masters = tokio::time::timeout(MASTER_TIMEOUT, ask_masters(api, source, name))
                    .await
                    .ok()
                    .flatten();
            }
            ask_at = Instant::now() + MASTER_INTERVAL;
        }
        reason.replace(own.or(from_masters.clone()));
        sleep(NODE_INTERVAL).await;
    }
}

/// Which commit a branch or tag means is not known before it is staged, so only the id is compared.
fn is_meant(name: &ModelName, model: &ModelRef, pins: &[String]) -> bool {
    let has_id =
        |reading: &Reading<'_>| reading.id.eq_ignore_ascii_case(&model.model_id) && reading.fits(model);
    super::fits(name, model) && (pins.contains(&name.model) || Reading::all(&name.model).iter().any(has_id))
}

async fn from_node(source: &Source, name: &ModelName) -> Option<String> {
    let NodeTransfers { transfers, .. } = match source {
        Source::Root(root) => serde_json::from_slice(&std::fs::read(root.join(TRANSFERS_FILE)).ok()?).ok()?,
        Source::Node(_, api) => api.get(&["api", "v1", "transfers"], &[]).await.ok()?,
    };
    let transfers = transfers
        .iter()
        .filter(|transfer| is_meant(name, &transfer.model_ref, &transfer.pins));
    let transfer = transfers.min_by_key(|transfer| transfer.reason)?;
    Some(format!("{}: {}", transfer.model_ref, transfer.detail))
}

async fn ask_masters(api: &Api, source: &Source, name: &ModelName) -> Option<String> {
    let node = node_id(source).await;
    for entry in jobs::unfinished(api, node.as_deref()).await.ok()? {
        if !is_meant(name, &entry.job.model_ref, entry.origin.pin.as_slice()) {
            continue;
        }
        let (id, mut wait) = (&entry.job.job_id, entry.wait);
        if let Some(node) = &node
            && wait.as_ref().is_some_and(|wait| wait.node_id.as_str() != node)
        {
            let all = watch::details(api, id).await.ok()?.waiting;
            wait = all.into_iter().find(|wait| wait.node_id.as_str() == node);
        }
        if let Some(wait) = wait {
            return Some(format!("job {id} on {}", waiting::describe(&wait)));
        }
    }
    None
}

async fn node_id(source: &Source) -> Option<String> {
    let Source::Node(url, api) = source else {
        return None;
    };
    // The body names the node whether or not it is ready, so the retries of `Api::get` do not apply.
    let (_, client) = api.clients().next()?;
    let url = format!("{}/readyz", url.as_str().trim_end_matches('/'));
    let readiness: serde_json::Value = client.get(url).send().await.ok()?.json().await.ok()?;
    Some(readiness["node_id"].as_str()?.into())
}
