//! Shows that the checkers detect bugs: each test injects one bug into the product, and a checker must report it.
//!
//! These tests need binaries built with the features `mooncake-master/sabotage` and `mooncake-client/failpoints`, which
//! no release build has. Each test first runs its script without the bug, because a checker that always fails proves
//! nothing.

mod check;
mod drill;
mod fake_node;
mod fence;
mod log_sync;
mod publish;
mod read_index;
mod stuck;

use anyhow::Result;
use mooncake_proto::DEFAULT_CLUSTER_ID;
use mooncake_testbed::{
    Cluster,
    checks::{self, Evidence, Violation},
    history::History,
    process::Process,
    workload::{Auditor, Caller, Endpoint, Library, Observer, Scene},
};
use std::{sync::Arc, time::Duration};

/// The timeout that turns a hang into a failure. It suffices for any step on a busy 2-core machine.
const LONG: Duration = Duration::from_secs(60);
/// The environment variable that selects a master's injected bugs (see `mooncake_raft_store::sabotage`).
const SWITCHES: &str = "MOONCAKE_SABOTAGE";
/// The environment variable with which the `fail` crate selects a client's failpoints.
const FAILPOINTS: &str = "FAILPOINTS";

/// A recorded history of operations, and the caller that performs them.
struct Bench {
    history: Arc<History>,
    auditor: Arc<Auditor>,
    caller: Caller,
    observer: Observer,
    scene: Scene,
}

impl Bench {
    /// Requests go directly to the masters: endpoint `i` is master `i`.
    fn new(cluster: &Cluster, library: Library, secret: Option<String>) -> Result<Self> {
        let history = Arc::new(History::new(None)?);
        let library = Arc::new(library);
        let endpoints = cluster.endpoints.iter().enumerate();
        let scene = Scene {
            endpoints: endpoints
                .map(|(i, url)| Endpoint {
                    name: format!("m{}", i + 1),
                    url: url.clone(),
                })
                .collect(),
            rpc_addresses: cluster.rpc_addresses.clone(),
            secret,
            nodes: cluster.nodes.clone(),
            library: library.clone(),
            http: cluster.http.clone(),
        };
        let auditor = Arc::new(Auditor::new(library, history.clone()));
        Ok(Self {
            caller: Caller::new(1, &scene, history.clone(), auditor.clone()),
            observer: Observer::new(&scene, history.clone())?,
            history,
            auditor,
            scene,
        })
    }

    /// Returns the violations found by every checker that does not need the Raft log.
    async fn judge(self) -> Result<Vec<Violation>> {
        self.auditor.settle().await?;
        Ok(checks::check(&Evidence::of(self.history.records()?)))
    }

    /// Like [`Self::judge`], but also checks the committed Raft log. Stops the masters.
    async fn judge_with_log(self, cluster: &mut Cluster) -> Result<Vec<Violation>> {
        self.auditor.settle().await?;
        let mut evidence = Evidence::of(self.history.records()?);
        cluster.masters.iter_mut().for_each(Process::kill);
        let disks = (1..).zip(cluster.data_dirs.iter().cloned()).collect::<Vec<_>>();
        evidence.replay(&disks, DEFAULT_CLUSTER_ID).await?;
        Ok(checks::check(&evidence))
    }
}

/// Returns the names of the violated invariants.
fn names(violations: &[Violation]) -> Vec<&'static str> {
    violations.iter().map(|v| v.invariant).collect()
}
