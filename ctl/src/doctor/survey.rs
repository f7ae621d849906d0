//! Collects the data that the checks examine.

use super::probe::{ProbeError, Scrape, Target};
use crate::{api::Api, error::Failure, options::Globals, output::name};
use mooncake_api_client::UNFINISHED;
use mooncake_proto::api::{
    CallerDetails, ClusterReport, ClusterStatus, CutOffNode, DeletionList, Fleet, JobEntry, JobList,
    MasterProblem, MemberView, NodeEntry, NodeList, NodeStatus, PinList, Role, TokenLimits, TokenList,
};
use mooncake_proto::dns;
use mooncake_runtime::task::spawn;
use serde::Deserialize;
use std::{collections::HashMap, io, sync::Arc, time::Duration};
use tokio::sync::Semaphore;
use url::Url;

const CONCURRENT_HOSTS: usize = 128;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// An address that the user gave, and its view of the cluster.
pub(super) struct Endpoint {
    pub(super) target: Target,
    pub(super) view: Result<ClusterReport, ProbeError>,
}

pub(super) async fn endpoints(cli: &Globals, api: &Api) -> Vec<Endpoint> {
    let mut endpoints = Vec::new();
    for target in Target::all(cli, api) {
        let view = target.read(api, "cluster").await;
        endpoints.push(Endpoint { target, view });
    }
    endpoints
}

/// A master or node, contacted at the HTTP address that it advertises.
pub(super) struct Host {
    pub(super) name: String,
    pub(super) address: String,
    pub(super) scrape: Result<Scrape, ProbeError>,
}

pub(super) struct Master {
    pub(super) view: MemberView,
    pub(super) host: Host,
}

pub(super) struct Node {
    pub(super) view: NodeEntry,
    pub(super) host: Host,
    pub(super) data_port: io::Result<()>,
    /// Why the masters refuse the node's session, according to the node.
    pub(super) refusal: Option<String>,
}

pub(super) struct Survey {
    pub(super) uses_tls: bool,
    /// The leader's view, confirmed by a quorum.
    pub(super) confirmed: Result<ClusterStatus, ProbeError>,
    /// The masters' problems, as the leader and the endpoints report them.
    pub(super) problems: Vec<MasterProblem>,
    pub(super) cut_off_nodes: Vec<CutOffNode>,
    pub(super) outbound_only_nodes: Vec<mooncake_proto::ids::NodeId>,
    /// The view of each endpoint that responded.
    pub(super) views: Vec<(Url, ClusterStatus)>,
    pub(super) masters: Vec<Master>,
    pub(super) digests: super::digests::Digests,
    pub(super) nodes: Result<Vec<Node>, ProbeError>,
    /// The most recent jobs.
    pub(super) jobs: Result<JobList, ProbeError>,
    /// Empty without a leader, because only the leader knows why jobs wait.
    pub(super) unfinished_jobs: Result<Vec<JobEntry>, ProbeError>,
    /// The caller's own token, or all tokens if the caller is an admin.
    pub(super) tokens: Result<Vec<(String, TokenLimits)>, ProbeError>,
    pub(super) pins: Result<PinList, ProbeError>,
    pub(super) fleet: Result<Fleet, ProbeError>,
    pub(super) deletions: Result<DeletionList, ProbeError>,
}

impl Survey {
    /// Collects the survey. Returns `None` if no endpoint is usable.
    pub(super) async fn collect(
        cli: &Globals,
        api: &Api,
        endpoints: &[Endpoint],
    ) -> Result<Option<Self>, Failure> {
        let mut chosen = None;
        for Endpoint { target, view } in endpoints {
            if let Ok(view) = view
                && !matches!(chosen, Some((_, _, Ok(_))))
            {
                chosen = Some((
                    target,
                    view,
                    target.read::<ClusterReport>(api, "cluster/members").await,
                ));
            }
        }
        let Some((target, local, confirmed)) = chosen else {
            return Ok(None);
        };
        let mut problems = Vec::<MasterProblem>::new();
        let own_views = endpoints
            .iter()
            .flat_map(|endpoint| &endpoint.view)
            .filter(|view| confirmed.is_err() || view.status.leader_id != Some(view.status.served_by));
        for problem in confirmed
            .iter()
            .chain(own_views)
            .flat_map(|report| &report.problems)
        {
            if !problems
                .iter()
                .any(|known| (known.id, known.code) == (problem.id, problem.code))
            {
                problems.push(problem.clone());
            }
        }
        let cut_off_nodes = Vec::from_iter(confirmed.iter().flat_map(|report| report.cut_off_nodes.clone()));
        let outbound_only_nodes = Vec::from_iter(
            confirmed
                .iter()
                .flat_map(|report| report.outbound_only_nodes.clone()),
        );
        let view = |endpoint: &Endpoint| {
            Some((
                endpoint.target.url.clone(),
                endpoint.view.as_ref().ok()?.status.clone(),
            ))
        };
        let views = Vec::from_iter(endpoints.iter().filter_map(view));
        let (local, confirmed) = (&local.status, confirmed.map(|report| report.status));
        let query = if confirmed.is_ok() {
            ""
        } else {
            "?consistency=stale"
        };
        let scheme = target.url.scheme();
        let members = confirmed.as_ref().unwrap_or(local).members.clone();
        // Ignore what a replaced master, which is no longer a member, still reports about itself.
        problems.retain(|problem| members.iter().any(|member| member.id == problem.id));
        let masters = visit(cli, scheme, members, |member| &member.http_address, probe_master).await?;
        let nodes = match target.read::<NodeList>(api, &format!("nodes{query}")).await {
            Ok(list) => Ok(visit(cli, scheme, list.nodes, |node| &node.http_address, probe_node).await?),
            Err(error) => Err(error),
        };
        let unfinished_jobs = match confirmed {
            Ok(_) => unfinished_jobs(api, target).await,
            Err(_) => Ok(Vec::new()),
        };
        let fleet = target
            .read(api, &format!("fleet?evictable=true{}", query.replace('?', "&")))
            .await;
        Ok(Some(Self {
            digests: match &confirmed {
                Ok(cluster) => super::digests::Digests::collect(api, target, endpoints, cluster).await,
                Err(_) => Default::default(),
            },
            fleet,
            unfinished_jobs,
            tokens: tokens(api, target, query).await,
            uses_tls: scheme == "https",
            confirmed,
            problems,
            cut_off_nodes,
            outbound_only_nodes,
            views,
            masters,
            nodes,
            jobs: target.read(api, &format!("model-distribution/jobs{query}")).await,
            deletions: target.read(api, "models/deletions").await,
            pins: target.read(api, &format!("pins{query}")).await,
        }))
    }

    /// The masters, and the nodes except those that have simply stopped.
    pub(super) fn hosts(&self) -> impl Iterator<Item = &Host> {
        let nodes = self.nodes.iter().flatten().filter(|node| {
            node.view.status == NodeStatus::Up
                || matches!(node.host.scrape, Ok(_) | Err(ProbeError::Certificate(_)))
        });
        self.masters
            .iter()
            .map(|master| &master.host)
            .chain(nodes.map(|node| &node.host))
    }
}

async fn unfinished_jobs(api: &Api, target: &Target) -> Result<Vec<JobEntry>, ProbeError> {
    let mut jobs = Vec::new();
    for status in UNFINISHED.map(name) {
        let mut page = JobList::default();
        loop {
            let mut query = url::form_urlencoded::Serializer::new(String::new());
            query.extend_pairs([("status", &*status), ("limit", "1000")]);
            query.extend_pairs(page.next_page_token.map(|token| ("page_token", token)));
            let path = format!("model-distribution/jobs?{}", query.finish());
            page = target.read(api, &path).await?;
            jobs.append(&mut page.jobs);
            if page.next_page_token.is_none() {
                break;
            }
        }
    }
    Ok(jobs)
}

async fn tokens(api: &Api, target: &Target, query: &str) -> Result<Vec<(String, TokenLimits)>, ProbeError> {
    let who: CallerDetails = target.read(api, "whoami").await?;
    if !who.tokens_enabled || who.role != Role::Admin {
        return Ok(Vec::from_iter(who.name.map(|name| (name, who.limits))));
    }
    let TokenList { tokens, .. } = target.read(api, &format!("tokens{query}")).await?;
    Ok(tokens
        .into_iter()
        .map(|token| (token.name, token.limits))
        .collect())
}

type Resolved = Result<Arc<Target>, ProbeError>;

/// Probes every item at its HTTP address, concurrently. The results are in the order of the items.
async fn visit<T, F: Future<Output: Send> + Send + 'static>(
    cli: &Globals,
    scheme: &str,
    items: Vec<T>,
    address: fn(&T) -> &String,
    probe: fn(T, Resolved) -> F,
) -> Result<Vec<F::Output>, Failure> {
    let url = |item: &T| {
        let url = Url::parse(&format!("{scheme}://{}", address(item))).ok()?;
        Url::parse(&url.origin().ascii_serialization()).ok()
    };
    let api = cli.api_at(&items.iter().filter_map(url).collect::<Vec<_>>())?;
    let targets = Target::all(cli, &api).into_iter();
    let targets: HashMap<_, _> = targets
        .map(|target| (target.url.clone(), Arc::new(target)))
        .collect();
    let slots = Arc::new(Semaphore::new(CONCURRENT_HOSTS));
    let mut tasks = Vec::new();
    for item in items {
        let target = url(&item).and_then(|url| targets.get(&url).cloned());
        let probe = probe(
            item,
            target.ok_or_else(|| ProbeError::Unreachable("invalid address".into())),
        );
        let slots = slots.clone();
        tasks.push(spawn(async move {
            let _slot = slots.acquire().await;
            probe.await
        }));
    }
    let mut results = Vec::new();
    for task in tasks {
        results.push(task.await.expect("probes do not panic"));
    }
    Ok(results)
}

/// The error for a response from an unexpected process. That happens when a host advertises a loopback address, or its
/// address has been reused.
fn other_process() -> ProbeError {
    ProbeError::Unexpected("another process responds there".into())
}

async fn probe_master(view: MemberView, target: Resolved) -> Master {
    let scrape = async {
        let scrape = target?.scrape().await?;
        (scrape.master_id == Some(view.id))
            .then_some(scrape)
            .ok_or_else(other_process)
    };
    let host = Host {
        name: format!("master {}", view.id),
        address: view.http_address.clone(),
        scrape: scrape.await,
    };
    Master { view, host }
}

#[derive(Deserialize)]
struct Readiness {
    node_id: String,
    session: Session,
}

#[derive(Deserialize)]
struct Session {
    message: Option<String>,
}

async fn probe_node(view: NodeEntry, target: Resolved) -> Node {
    let mut refusal = None;
    let scrape = async {
        let target = target?;
        let readiness: Readiness = target.readiness().await?;
        if readiness.node_id != view.node_id.as_str() {
            return Err(other_process());
        }
        refusal = readiness.session.message;
        target.scrape().await
    };
    let connect = async { dns::connect(&view.data_address, CONNECT_TIMEOUT).await.map(drop) };
    let (scrape, data_port) = tokio::join!(scrape, connect);
    let host = Host {
        name: format!("node {}", view.node_id),
        address: view.http_address.clone(),
        scrape,
    };
    Node {
        view,
        host,
        data_port,
        refusal,
    }
}
