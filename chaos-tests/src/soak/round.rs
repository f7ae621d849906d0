//! Runs one round of a soak test.

use super::{
    report::{MET_NOTHING, RoundReport, summarise},
    schedule::{self, Means, Step},
};
use crate::{
    checks::{self, Convergence, Elected, Evidence, Served, downloads::most_covered, log},
    cluster::{NODE_DOWN, SNAPSHOT_INSTALLED},
    history::{Concern, History, Phase},
    nemesis::{Injected, Nemesis, Patient, Sickness, wait_settled},
    process::Process,
    source::HttpSource,
    testbed::{BalancerKind, Testbed, TestbedOptions},
    workload::{
        self, Auditor, Caller, Churn, Endpoint, Known, LAST_READER, Library, Observer, Pool, Scene,
        StandstillWatch, Workload, WorkloadOptions,
    },
};
use anyhow::{Context, Result, anyhow, ensure};
use mooncake_proto::{DEFAULT_CLUSTER_ID, api::NodeStatus};
use serde_json::json;
use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};
use tokio::task::JoinSet;

/// The number of models in a round. It exceeds what callers request, so that there is always one that no node has.
const MODELS: usize = 120;
/// The source's rate limit. A model takes about a second, so that faults hit running downloads, while all of a round's
/// models together take much less than the round.
const SOURCE_BYTES_PER_SECOND: u64 = 2 << 20;
/// The size of a master's disk, which is several times one round's log.
const MASTER_DISK_BYTES: u64 = 1 << 30;
/// The size of a client's disk, which fits all models of a round.
const CLIENT_DISK_BYTES: u64 = 1 << 30;
/// The grace period in rounds in which nodes should be declared down. Most faults last longer.
const SHORT_GRACE_S: u64 = 2;
/// The number of finished jobs that the masters keep in some rounds, which is fewer than a round creates.
const SHORT_RETENTION: u64 = 1000;
/// Waiting for recovery is abandoned after this many times the allowed time.
const GIVE_UP_FACTOR: u32 = 4;
const POLL: Duration = Duration::from_millis(100);
/// The number of concurrent reads in the final pass over all jobs.
const LAST_READS_AT_ONCE: usize = 16;

/// The options of one round.
#[derive(Clone, Debug)]
pub struct RoundOptions {
    /// The random seed of the fault schedule and the workload.
    pub seed: u64,
    /// How long faults are injected.
    pub length: Duration,
    /// The number of masters.
    pub masters: usize,
    /// The number of clients that callers use, at least two. The [`Pool`] has additional ones.
    pub clients: usize,
    /// Whether wall clocks also jump, and jobs expire during the round.
    pub clocks: bool,
    /// Whether the masters take snapshots and purge their logs. Only the remaining part of the log is then checked.
    pub snapshots: bool,
    /// Whether a disconnected node is `down` after [`SHORT_GRACE_S`], which most faults outlast, instead of after the
    /// default grace period.
    pub short_grace: bool,
    /// The time within which the cluster must recover after all faults are healed.
    pub converge_within: Duration,
    /// The output directory for `history.jsonl`, `schedule.json` and `report.json`.
    pub out: PathBuf,
    /// The callback for progress messages.
    pub progress: fn(&str),
}

/// Runs one round and checks it. An error means that the test or the machine failed. Violations are in the report.
pub async fn round(options: &RoundOptions) -> Result<RoundReport> {
    round_with(options, false).await
}

/// Like [`round`]; `secure` turns on TLS and tokens.
pub async fn round_with(options: &RoundOptions, secure: bool) -> Result<RoundReport> {
    fs::create_dir_all(&options.out)?;
    let history = Arc::new(History::new(Some(&options.out.join("history.jsonl")))?);
    let mut bed = Testbed::prepare(TestbedOptions {
        masters: options.masters,
        clients: options.clients + Pool::NODES,
        master_disk_bytes: Some(MASTER_DISK_BYTES),
        client_disk_bytes: Some(CLIENT_DISK_BYTES),
        clocks: options.clocks,
        master_args: {
            let mut args = match options.snapshots {
                true => log::TAKE_SNAPSHOTS.map(str::to_owned).to_vec(),
                false => log::KEEP_THE_LOG.map(str::to_owned).to_vec(),
            };
            args.extend(
                options
                    .short_grace
                    .then(|| format!("--node-grace-s={SHORT_GRACE_S}")),
            );
            args.extend(
                options
                    .clocks
                    .then(|| format!("--job-retention-count={SHORT_RETENTION}")),
            );
            // Pass this variable as a flag, because the masters do not inherit `MOONCAKE_` variables.
            let hold = std::env::var("MOONCAKE_MASTER_MAX_CLUSTER_VERSION");
            args.extend(hold.map(|version| format!("--max-cluster-version={version}")));
            args
        },
        ..Default::default()
    })
    .await?;
    bed.allow_sickness()?;
    bed.use_host_names();
    Pool::prepare(&mut bed.cluster);
    if secure {
        bed.cluster.secure()?;
    }
    let models = tempfile::Builder::new().prefix("mooncake-models-").tempdir()?;
    let source = bed.serve(models.path()).await?;
    source.limit_rate(Some(SOURCE_BYTES_PER_SECOND));
    let url = source.url.clone();
    let (directory, seed) = (models.path().to_owned(), options.seed);
    let library =
        tokio::task::spawn_blocking(move || Library::create(&directory, &url, MODELS, seed)).await??;
    if options.snapshots
        && let Some(last) = bed.cluster.masters.last_mut()
    {
        // A later flag overrides an earlier one.
        last.args_mut().extend(log::KEEP_LONGER.map(str::to_owned));
    }
    let churn_sources = [
        add_source(&mut bed, models.path()).await?,
        add_source(&mut bed, models.path()).await?,
    ];
    bed.cluster.start_all().await?;
    bed.start_balancer(BalancerKind::HaProxy).await?;
    let mut scene = scene(&bed, Arc::new(library))?;
    scene.nodes.truncate(options.clients);
    let pool = Arc::new(Pool::new(
        &bed.cluster,
        &scene,
        history.clone(),
        models.path(),
        &bed.source()?.url,
    ));
    let observer = Observer::with_security(&scene, history.clone(), bed.cluster.security())?;
    let standstills = StandstillWatch::start(&history, &options.out)?;

    (options.progress)(&format!("seed {}: running", options.seed));
    let workload_options = WorkloadOptions {
        seed: options.seed,
        ..Default::default()
    };
    let workload = Workload::start_with(&scene, &workload_options, &history, bed.cluster.security())?;
    let mut workers = JoinSet::new();
    for (source, checksums) in churn_sources.iter().cloned().zip([true, false]) {
        let mut churn = Churn::new(&scene, history.clone(), source, models.path(), checksums, seed).await?;
        workers.spawn(async move { churn.run().await });
    }
    pool.spawn(&mut workers, seed);
    let mut convergence = Vec::new();
    let injected = faults(
        options,
        &mut bed,
        &history,
        &pool,
        models.path(),
        &mut convergence,
    )
    .await;
    let worker_failed = workers.try_join_next();
    // A job, pin or drain that a worker is stuck on is reported by the convergence check.
    workers.shutdown().await;
    let stopped = workload.stop().await;
    injected?;
    worker_failed.transpose()?.transpose()?;
    let (known, auditor) = stopped?;

    (options.progress)(&format!(
        "seed {}: healed, waiting until all is well",
        options.seed
    ));
    convergence.push(converge(options, &mut bed, &observer, &pool).await);
    read_all(&scene, &history, &known, &auditor).await?;
    observer.look(true).await;
    drop(standstills);
    let evidence = evidence(&mut bed, &history, convergence).await?;
    let violations = checks::check(&evidence);

    let report = summarise(options, &evidence, violations, bed.source()?.bytes_served_again());
    fs::write(
        options.out.join("report.json"),
        serde_json::to_vec_pretty(&report)?,
    )?;
    if report.violations.is_empty() {
        bed.finish();
    }
    Ok(report)
}

/// Starts another source that clients may read once they are started.
async fn add_source(bed: &mut Testbed, directory: &Path) -> Result<Arc<HttpSource>> {
    let host = bed.network.host_mut("src")?;
    let (directory, address) = (directory.to_owned(), format!("{}:0", host.address));
    let listen = async move { HttpSource::listen(&directory, &address).await };
    let source = host.runtime()?.spawn(listen).await??;
    for client in &mut bed.cluster.clients {
        client.args_mut().push(format!("--allow-source={}", source.url));
    }
    Ok(Arc::new(source))
}

/// Collects the endpoints, nodes and secret that a workload needs from a testbed.
pub fn scene(bed: &Testbed, library: Arc<Library>) -> Result<Scene> {
    let mut endpoints = vec![Endpoint {
        name: "lb".into(),
        url: bed.url().to_owned(),
    }];
    for (i, url) in bed.cluster.endpoints.iter().enumerate() {
        endpoints.push(Endpoint {
            name: format!("m{}", i + 1),
            url: url.clone(),
        });
    }
    Ok(Scene {
        endpoints,
        rpc_addresses: bed.cluster.rpc_addresses.clone(),
        secret: Some(fs::read_to_string(bed.dir().join("secret"))?),
        nodes: bed.cluster.nodes.clone(),
        library,
        http: bed.cluster.http.clone(),
    })
}

/// Injects and heals faults, one step after the other, until the round's time is over. Each fault is written to
/// `schedule.json` before it is injected, so that even an aborted round has its schedule.
async fn faults(
    options: &RoundOptions,
    bed: &mut Testbed,
    history: &Arc<History>,
    pool: &Pool,
    models: &Path,
    convergence: &mut Vec<Convergence>,
) -> Result<()> {
    let until = Instant::now() + options.length;
    let means = Means {
        clients: bed.cluster.clients.len(),
        clocks: options.clocks,
        snapshots: options.snapshots,
    };
    let mut done = Vec::new();
    // The parameters needed to reproduce this schedule.
    let round = json!({
        "program": env!("CARGO_PKG_VERSION"),
        "seed": options.seed,
        "length_s": options.length.as_secs(),
        "masters": options.masters,
        "clients": options.clients,
        "secure": bed.cluster.security().is_some(),
        "clocks": options.clocks,
        "snapshots": options.snapshots,
        "short_grace": options.short_grace,
        "converge_within_s": options.converge_within.as_secs(),
    });
    let mut record = |what: &str, hold: Duration| {
        done.push(json!({"at_us": history.now_us(), "nemesis": what, "hold_ms": hold.as_millis() as u64}));
        fs::write(
            options.out.join("schedule.json"),
            serde_json::to_vec_pretty(&json!({"round": round, "faults": done}))?,
        )?;
        anyhow::Ok(())
    };
    let mut sicknesses = schedule::sicknesses(options.seed).peekable();
    for (step, Step { after, nemeses, hold }) in schedule::steps(options.seed, means).enumerate() {
        tokio::time::sleep(after).await;
        if Instant::now() + hold > until {
            break;
        }
        // Replace the node just before a fault, so that the fault hits the new node's first transfers.
        pool.replace_node(&mut bed.cluster).await?;
        let names: Vec<_> = nemeses.iter().map(Nemesis::name).collect();
        let mut active: Vec<Injected> = Vec::new();
        let mut befallen = BTreeSet::new();
        for nemesis in nemeses {
            let (name, what) = (nemesis.name(), format!("{nemesis:?}"));
            record(&what, hold)?;
            let concerns = nemesis.concerns(&bed.cluster.nodes);
            history.event(&name, Phase::Injected, concerns.clone(), what);
            befallen.extend(concerns);
            active.push(nemesis.inject(bed).await?);
            (options.progress)(&format!("seed {}: {name}", options.seed));
        }
        tokio::time::sleep(hold).await;
        for injected in active.into_iter().rev() {
            let name = injected.nemesis.name();
            let concerns = injected.nemesis.concerns(&bed.cluster.nodes);
            let met = if injected.met_nothing { MET_NOTHING } else { "" };
            injected.heal(bed).await?;
            history.event(&name, Phase::Healed, concerns, met);
        }
        if !recover(
            options,
            bed,
            history,
            &names.join(" and "),
            befallen.into_iter().collect(),
            convergence,
        )
        .await
        {
            break;
        }
        let Some((sickness, patient)) =
            sicknesses.next_if(|_| step % 2 == 1 && Instant::now() + hold < until)
        else {
            continue;
        };
        let (name, what) = (sickness.name(patient), format!("{sickness:?} of {patient:?}"));
        record(&what, hold)?;
        let concerns = vec![match patient {
            Patient::Node(client) => Concern::Node(bed.cluster.nodes[client].clone()),
            Patient::Leader | Patient::Follower => Concern::Masters,
        }];
        history.event(&name, Phase::Injected, concerns.clone(), what);
        let sick = sickness.inject(bed, patient).await?;
        (options.progress)(&format!("seed {}: {name}", options.seed));
        tokio::time::sleep(hold).await;
        let id = format!("liveness-{step}");
        let job = bed.complete_new_job(models, &id, 0);
        let onset = format!("the onset of {name}");
        let masters = async {
            match sickness {
                // Skip this check, because the master is effectively frozen: its request threads wait for the state's
                // lock.
                Sickness::Stuck("apply") => None,
                _ => Some(
                    timed(
                        options,
                        onset.clone(),
                        "settled masters",
                        wait_settled(&bed.cluster),
                    )
                    .await,
                ),
            }
        };
        let (job, masters) = tokio::join!(timed(options, onset.clone(), "a new job", job), masters);
        convergence.push(job);
        convergence.extend(masters);
        sick.heal(bed).await?;
        history.event(&name, Phase::Healed, concerns.clone(), "");
        if !recover(options, bed, history, &name, concerns, convergence).await {
            break;
        }
    }
    Ok(())
}

/// Waits for the cluster to become healthy, as the next fault requires. Returns whether it did.
async fn recover(
    options: &RoundOptions,
    bed: &mut Testbed,
    history: &History,
    faults: &str,
    concerns: Vec<Concern>,
    convergence: &mut Vec<Convergence>,
) -> bool {
    let ready = timed(
        options,
        faults.into(),
        "masters ready, nodes up",
        bed.cluster.wait_ready(),
    )
    .await;
    let is_well = ready.took_ms.is_some();
    if is_well {
        history.event(faults, Phase::Well, concerns, "");
    }
    convergence.push(ready);
    is_well
}

async fn timed(
    options: &RoundOptions,
    after: String,
    what: &str,
    wait: impl Future<Output = Result<()>>,
) -> Convergence {
    let (started, result) = (Instant::now(), wait.await);
    Convergence {
        after,
        took_ms: result.is_ok().then_some(started.elapsed().as_millis() as u64),
        limit_ms: options.converge_within.as_millis() as u64,
        waited_for: result.map_or_else(|error| format!("{error:#}"), |()| what.into()),
    }
}

/// Waits until the cluster has fully recovered. It waits beyond the limit, to tell a late recovery from none.
async fn converge(
    options: &RoundOptions,
    bed: &mut Testbed,
    observer: &Observer,
    pool: &Pool,
) -> Convergence {
    let began = Instant::now();
    let mut waited_for = String::new();
    let took_ms = loop {
        match all_well(bed, observer, pool).await {
            Ok(()) => break Some(began.elapsed().as_millis() as u64),
            Err(why) => waited_for = format!("{why:#}"),
        }
        if began.elapsed() > options.converge_within * GIVE_UP_FACTOR {
            break None;
        }
        tokio::time::sleep(POLL).await;
    };
    Convergence {
        after: "everything".into(),
        took_ms,
        limit_ms: options.converge_within.as_millis() as u64,
        waited_for,
    }
}

async fn all_well(bed: &Testbed, observer: &Observer, pool: &Pool) -> Result<()> {
    let cluster = &bed.cluster;
    for (i, url) in cluster.endpoints.iter().enumerate() {
        let answer = cluster
            .http
            .get(format!("{url}/readyz"))
            .timeout(POLL * 10)
            .send()
            .await;
        let status = answer.with_context(|| format!("master {}", i + 1))?.status();
        ensure!(status.is_success(), "master {} is not ready: {status}", i + 1);
    }
    let settled = tokio::time::timeout(workload::ANSWER_TIMEOUT, pool.settle()).await;
    settled.context("the pool's requests get no response")??;
    // Ignore the fake node (the ghost), which has stopped. Its last job ends only after the grace period, and it
    // confirms no deletion of a copy that a drain gave it.
    let api = cluster.api()?;
    for node in api.nodes().await?.nodes {
        let (id, status) = (node.node_id, node.status);
        ensure!(
            status == NodeStatus::Up || id.as_str() == workload::GHOST,
            "node {id} is {status:?}"
        );
    }
    for job in api.unfinished_jobs(None).await? {
        let (id, status) = (job.job_id, job.status);
        ensure!(
            id.as_str().starts_with(workload::GHOST_JOB),
            "job {id} is still {status:?}"
        );
    }
    for deletion in api.deletions().await?.deletions {
        ensure!(
            deletion.node_id.as_str() == workload::GHOST,
            "still pending: {deletion:?}"
        );
    }
    let seen = observer.look(true).await;
    ensure!(
        seen.len() == cluster.endpoints.len(),
        "only {} masters answer the observer",
        seen.len()
    );
    ensure!(
        seen.windows(2)
            .all(|w| (w[0].applied_index, &w[0].digest) == (w[1].applied_index, &w[1].digest)),
        "masters have applied different entries: {:?}",
        seen.iter().map(|s| (s.id, s.applied_index)).collect::<Vec<_>>()
    );
    Ok(())
}

/// Reads every job once more, linearizably, through the load balancer.
async fn read_all(
    scene: &Scene,
    history: &Arc<History>,
    known: &Known,
    auditor: &Arc<Auditor>,
) -> Result<()> {
    use futures_util::StreamExt as _;
    let reader = Caller::new(LAST_READER, scene, history.clone(), auditor.clone());
    let reads = known.jobs().into_iter().map(|job| {
        let mut reader = reader.clone();
        async move { reader.take(0, workload::Step::Read { job, stale: false }).await }
    });
    futures_util::stream::iter(reads)
        .buffer_unordered(LAST_READS_AT_ONCE)
        .for_each(|_| std::future::ready(()))
        .await;
    auditor.settle().await
}

/// Stops the masters, and collects the evidence for the checkers.
async fn evidence(bed: &mut Testbed, history: &History, convergence: Vec<Convergence>) -> Result<Evidence> {
    let mut evidence = Evidence::of(history.records()?);
    evidence.convergence = convergence;
    ignore_restored_masters(&mut evidence);
    evidence.served = served(bed)?;
    // SIGKILL is enough, because everything that was acknowledged must already be on the disk.
    bed.cluster.masters.iter_mut().for_each(Process::kill);
    let running = bed.cluster.ids.iter().zip(&bed.cluster.masters);
    let retired = bed.cluster.retired.iter().map(|(id, master)| (id, master));
    for (id, master) in running.chain(retired) {
        let log = master.log();
        evidence
            .elected
            .extend(Elected::in_log(*id, &log).map_err(|e| anyhow!(e))?);
        evidence.installed += log.matches(SNAPSHOT_INSTALLED).count() as u64;
        let lost = |line: &&str| line.contains(NODE_DOWN) && !line.contains(workload::GHOST);
        evidence.nodes_down += log.lines().filter(lost).count() as u64;
    }
    let disks = bed.cluster.ids.iter().copied();
    let disks: Vec<_> = disks.zip(bed.cluster.data_dirs.iter().cloned()).collect();
    evidence.replay(&disks, DEFAULT_CLUSTER_ID).await?;
    Ok(evidence)
}

/// Drops the probe results of a wrongly restored master, which has its own state and no leader until it exits.
fn ignore_restored_masters(evidence: &mut Evidence) {
    let names = [Patient::Leader, Patient::Follower].map(|patient| Sickness::WronglyRestored.name(patient));
    let events = Vec::from_iter(evidence.events.iter().filter(|event| names.contains(&event.name)));
    evidence.masters.retain(|seen| {
        let last = events.iter().rfind(|event| event.at_us <= seen.at_us);
        seen.leader.is_some() || last.is_none_or(|event| event.phase != Phase::Injected)
    });
}

fn served(bed: &Testbed) -> Result<Vec<Served>> {
    let whole: BTreeMap<String, Vec<(u64, u64)>> = bed.source()?.whole_requests();
    Ok(whole
        .into_iter()
        .map(|(path, mut ranges)| {
            // Before it evicts anything for a download, a node reads one byte to check its access to the source.
            ranges.retain(|range| *range != (0, 1));
            Served {
                model: path.split('/').next().unwrap_or_default().to_owned(),
                times: most_covered(&ranges),
                path,
            }
        })
        .collect())
}
