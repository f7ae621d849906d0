//! `nodes …`.

use crate::{
    api::Api,
    cli::{Format, NodesCommand},
    error::Failure,
    output::{self, names, note},
};
use mooncake_proto::{
    api::{DrainStatus, JobStatus, NodeList, ProblemCode},
    ids::NodeId,
};
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Each drain request replaces the replication jobs that failed, so waiting must stop at some point.
const MAX_FAILED_ROUNDS: u32 = 3;

pub async fn run(api: &Api, command: Option<&NodesCommand>, format: Format) -> Result<(), Failure> {
    match command {
        None | Some(NodesCommand::List) => output::print(format, &list(api).await?, output::node_list),
        Some(NodesCommand::Drain {
            node,
            wait,
            wait_timeout,
        }) => {
            let mut status = post(api, node, "drain").await?;
            if *wait {
                status = wait_for_jobs(api, status, *wait_timeout).await?;
            }
            output::print(format, &status, output::drain);
            if status.jobs.is_empty() && !status.only_copies.is_empty() {
                return Err(Failure::Job(format!(
                    "cannot replicate the only copies on {node}. Check that it is up and that another node in \
                     service has space, or delete those models"
                )));
            }
        }
        Some(NodesCommand::Undrain { node }) => {
            output::print(format, &post(api, node, "undrain").await?, output::drain)
        }
        Some(NodesCommand::Remove { node, force }) => {
            output::print(
                format,
                &remove(api, node, *force).await?,
                |status| match &*status.only_copies {
                    [] => format!("removed {node}"),
                    lost => format!("removed {node}, which had the only copy of {}", names(lost)),
                },
            );
        }
    }
    Ok(())
}

pub async fn list(api: &Api) -> Result<NodeList, Failure> {
    api.get(&["api", "v1", "nodes"], &[]).await
}

async fn post(api: &Api, node: &NodeId, action: &str) -> Result<DrainStatus, Failure> {
    api.post(&["api", "v1", "nodes", node.as_str(), action], None::<&()>)
        .await
}

async fn wait_for_jobs(
    api: &Api,
    mut status: DrainStatus,
    timeout: Duration,
) -> Result<DrainStatus, Failure> {
    let start = Instant::now();
    let mut shown = Vec::new();
    let mut failed_rounds = 0;
    while !status.jobs.is_empty() {
        if status.jobs != shown {
            note(format!("waiting for jobs {}", names(&status.jobs)));
            shown.clone_from(&status.jobs);
        }
        if start.elapsed() >= timeout {
            return Err(Failure::Job(format!(
                "the node is still draining after {timeout:?}. Rerun the command to keep waiting"
            )));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        status = post(api, &status.node_id, "drain").await?;
        let has_new_job = status.jobs.iter().any(|id| !shown.contains(id));
        if has_new_job && let Some(ended) = shown.iter().find(|id| !status.jobs.contains(id)) {
            let job = crate::watch::get(api, ended).await?;
            failed_rounds += u32::from(job.status == JobStatus::Failed);
            if failed_rounds == MAX_FAILED_ROUNDS {
                crate::watch::outcome(&job)?;
            }
        }
    }
    Ok(status)
}

async fn remove(api: &Api, node: &NodeId, force: bool) -> Result<DrainStatus, Failure> {
    let existed = list(api).await?.nodes.iter().any(|n| n.node_id == *node);
    let query = force.then(|| ("force", "true".to_owned()));
    match api
        .delete(&["api", "v1", "nodes", node.as_str()], query.as_slice())
        .await
    {
        // An attempt whose response was lost has removed it.
        Err(e) if existed && e.is(ProblemCode::NodeNotFound) => Ok(DrainStatus {
            node_id: node.clone(),
            draining: false,
            jobs: Vec::new(),
            only_copies: Vec::new(),
        }),
        other => other,
    }
}
