//! The pool: extra nodes with small stores, on which pins are updated, models are evicted and nodes come and go.
//!
//! Callers never target these nodes, so their copies stay where [`super::Auditor`] expects them. The product may still
//! use any node as a seed or as the target of a drain. Requests and waits continue through faults; the round bounds
//! them by dropping the workers, and [`Pool::settle`] then requires their operations to finish.

mod audit;
mod nodes;
mod pins;

use super::{Scene, Template};
use crate::{
    Cluster, Model,
    history::{History, PoolEvent, PoolOperation, Record},
    weights::Weights,
};
use anyhow::Result;
use nodes::Replacement;
use parking_lot::Mutex;
use pins::PINS;
use rand::{SeedableRng, rngs::StdRng};
use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};
use tokio::task::JoinSet;

const FILE: &str = "weights.bin";
/// The size of a model, which is two blocks.
const MODEL_BYTES: u64 = 300 << 10;
/// The size of a store, which fits eight models. Pins hold at most five and jobs three, so every pin can converge, but
/// only by eviction.
const STORE_BYTES: u64 = 8 * MODEL_BYTES + MODEL_BYTES / 2;
const LABEL: (&str, &str) = ("pool", "pins");
const POLL: Duration = Duration::from_millis(200);

/// The pool's nodes, and the state that its workers share.
pub struct Pool {
    scene: Scene,
    history: Arc<History>,
    /// The directory that the source serves, and its URL.
    source: (PathBuf, String),
    /// The store directory of every client, including those outside the pool.
    roots: Vec<PathBuf>,
    /// The clients that form the pool.
    members: Range<usize>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The current id of every client.
    nodes: Vec<String>,
    models: BTreeMap<String, Template>,
    /// Models that a job has staged, and that have not been deleted since.
    requested: BTreeSet<String>,
    /// Versions that a pin has shown as staged.
    staged: BTreeSet<String>,
    /// Models whose last copy the test itself may have destroyed.
    excused: BTreeSet<String>,
    /// For each pin, the last acknowledged version, followed by any that is still being requested.
    wanted: BTreeMap<&'static str, Vec<String>>,
    /// For each pin, the weights of its latest version.
    weights: BTreeMap<&'static str, Weights>,
    /// The large model that is filling a store. Pins cannot converge until it is deleted.
    filler: Option<String>,
    draining: Option<String>,
    /// Nodes with a drain request that got no response, and can take effect after the operator has moved on.
    drains_in_doubt: BTreeSet<String>,
    replacement: Option<Replacement>,
    /// Ids of replaced nodes that the cluster still knows.
    retired: BTreeSet<String>,
}

impl Pool {
    /// The number of nodes in the pool.
    pub const NODES: usize = 3;

    /// Makes the cluster's last clients the pool. Call it before they start.
    pub fn prepare(cluster: &mut Cluster) {
        for client in cluster.clients.iter_mut().rev().take(Self::NODES) {
            client.args_mut().extend([
                format!("--label={}={}", LABEL.0, LABEL.1),
                format!("--max-store-size={STORE_BYTES}"),
                "--evict".into(),
            ]);
        }
    }

    /// Creates the pool. It writes its models into `directory`, which the source serves at `url`.
    pub fn new(cluster: &Cluster, scene: &Scene, history: Arc<History>, directory: &Path, url: &str) -> Self {
        Self {
            scene: scene.clone(),
            history,
            source: (directory.to_owned(), url.to_owned()),
            roots: cluster.roots.clone(),
            members: cluster.nodes.len() - Self::NODES..cluster.nodes.len(),
            state: Mutex::new(State {
                nodes: cluster.nodes.clone(),
                ..State::default()
            }),
        }
    }

    /// Spawns the pool's workers, which return only on an error.
    pub fn spawn(self: &Arc<Self>, workers: &mut JoinSet<Result<()>>, seed: u64) {
        let mut seeds = StdRng::seed_from_u64(seed);
        for pin in &PINS {
            let (pool, rng) = (self.clone(), StdRng::from_rng(&mut seeds));
            workers.spawn(async move { pool.update_pin(pin, rng).await });
        }
        let (pool, rng) = (self.clone(), StdRng::from_rng(&mut seeds));
        workers.spawn(async move { pool.operate(rng).await });
        let pool = self.clone();
        workers.spawn(async move { pool.watch().await });
    }

    /// Finishes the operations that the stopped workers had begun. The error says what has not converged yet.
    pub async fn settle(&self) -> Result<()> {
        self.settle_nodes().await?;
        for pin in &PINS {
            self.retry_wrong_content(pin).await?;
            self.check_pin(pin, true).await?;
        }
        self.audit(None).await
    }

    /// Writes a new model to the source. Each has its own `model_id`, by which downloads are counted.
    fn new_model(&self, prefix: &str, bytes: u64) -> Result<Template> {
        self.add_model(prefix, |directory| {
            Model::create(directory, "", &[(FILE, bytes)]).map(drop)
        })
    }

    fn add_model(&self, prefix: &str, write: impl FnOnce(&Path) -> Result<()>) -> Result<Template> {
        let ((directory, url), models) = (&self.source, &mut self.state.lock().models);
        let id = format!("{prefix}-{}", models.len());
        write(&directory.join(&id))?;
        let model = Model::existing(&directory.join(&id), &id);
        let template = Template::of(&model, &format!("{url}/{id}"))?;
        models.insert(id, template.clone());
        Ok(template)
    }

    /// Where a client publishes a model.
    fn copy(&self, client: usize, model: &str) -> PathBuf {
        self.roots[client].join(format!("test/{model}/r1/bin"))
    }

    fn node(&self, client: usize) -> String {
        self.state.lock().nodes[client].clone()
    }

    fn record(&self, operation: PoolOperation, subject: &str) {
        self.history.record(Record::Pool(PoolEvent {
            at_us: self.history.now_us(),
            operation,
            subject: subject.into(),
        }));
    }
}
