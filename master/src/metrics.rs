//! What `/metrics` shows: `master_…` is about this process, `mooncake_…` about what the cluster does. No metric
//! has a job or a model as a label, so their number does not grow with use.

use crate::{context::MasterContext, resources::Versions};
use axum::http::Method;
use mooncake_proto::api::{JobStatus, NodeStatus, WaitReason};
use prometheus_client::{
    encoding::{EncodeLabelSet, text},
    metrics::{
        counter::{ConstCounter, Counter},
        family::Family,
        gauge::{ConstGauge, Gauge},
        histogram::{Histogram, exponential_buckets},
        info::Info,
    },
    registry::Registry,
};
use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

/// The ready and wanted nodes of each pin, and until when scrapes reuse them.
pub(crate) type PinCounts = parking_lot::Mutex<(BTreeMap<String, (usize, usize)>, Option<Instant>)>;

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct RequestLabels {
    method: String,
    path: String,
    status: u16,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ProposalLabels {
    command: &'static str,
    outcome: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ReasonLabels {
    reason: &'static str,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct StatusLabels {
    status: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct FromLabels {
    from: &'static str,
}

/// Where fetched bytes came from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum From {
    /// Outside the cluster.
    Source,
    /// Another node.
    Peer,
}

/// The registry and every metric in it.
pub struct Metrics {
    registry: Registry,
    requests: Family<RequestLabels, Counter>,
    request_seconds: Histogram,
    proposals: Family<ProposalLabels, Counter>,
    fetched_bytes: Family<FromLabels, Counter>,
    term: Gauge,
    applied_index: Gauge,
    last_log_index: Gauge,
    snapshot_index: Gauge,
    purged_index: Gauge,
    is_leader: Gauge,
    has_quorum: Gauge,
    voters: Gauge,
    cluster_version: Gauge,
    ready: Gauge,
    sessions: Gauge,
    long_polls: Gauge,
    jobs: Family<StatusLabels, Gauge>,
    nodes: Family<StatusLabels, Gauge>,
    models: Gauge,
    lost_models: Gauge,
    waiting: Family<ReasonLabels, Gauge>,
    expiring_tokens: Gauge,
    /// Other masters came to lead.
    pub leader_changes: Counter,
    /// Requests answered by the leader for this master.
    pub forwarded: Counter,
    /// Sends to a leader that did not bring an answer.
    pub forward_failures: Counter,
    /// Jobs this master created.
    pub jobs_created: Counter,
    /// Orders handed to sessions.
    pub orders: Counter,
    /// Times this process noticed that it had been standing still.
    pub stalls: Counter,
    /// Bytes that nodes fetched again although they had fetched them before.
    pub refetched_bytes: Counter,
    /// Times a node reported a peer that sent wrong blocks or none.
    pub bad_sources: Counter,
}

impl Default for Metrics {
    fn default() -> Self {
        Self::new()
    }
}

impl Metrics {
    /// Registers everything.
    pub fn new() -> Self {
        Self::register(Versions::default())
    }

    pub(crate) fn register(versions: Versions) -> Self {
        let mut registry = Registry::default();
        let build = Info::new(vec![
            ("version", mooncake_program::version()),
            ("component", "master"),
        ]);
        registry.register("mooncake_build", "The software", build);
        registry.register(
            "master_supported_cluster_version",
            "Highest cluster version that this master supports",
            ConstGauge::new(i64::from(versions.supported)),
        );
        if let Some(version) = versions.hold {
            let help = "This master's --max-cluster-version, if it is set";
            registry.register(
                "master_max_cluster_version",
                help,
                ConstGauge::new(i64::from(version)),
            );
        }
        macro_rules! metric {
            ($name:literal, $help:literal, $metric:expr) => {{
                let metric = $metric;
                registry.register($name, $help, metric.clone());
                metric
            }};
        }
        // 1 ms to 65 s; long polls are left out.
        let request_seconds = Histogram::new(exponential_buckets(0.001, 2.0, 17));
        Self {
            requests: metric!(
                "master_http_requests",
                "HTTP requests answered",
                Family::default()
            ),
            request_seconds: metric!(
                "master_http_request_seconds",
                "Time to answer, long polls left out",
                request_seconds
            ),
            proposals: metric!(
                "master_proposals",
                "Commands proposed by the sessions and the reconciler",
                Family::default()
            ),
            fetched_bytes: metric!(
                "mooncake_fetched_bytes",
                "Bytes that nodes reported to have fetched",
                Family::default()
            ),
            term: metric!("master_raft_term", "Raft term", Gauge::default()),
            applied_index: metric!(
                "master_raft_applied_index",
                "Last log index applied",
                Gauge::default()
            ),
            last_log_index: metric!(
                "master_raft_last_log_index",
                "Last log index on disk",
                Gauge::default()
            ),
            snapshot_index: metric!(
                "master_raft_snapshot_index",
                "Log index up to which the newest snapshot on disk covers",
                Gauge::default()
            ),
            purged_index: metric!(
                "master_raft_purged_index",
                "Log index up to which the log is purged: who lacks an entry up to here is sent a snapshot",
                Gauge::default()
            ),
            is_leader: metric!(
                "master_is_leader",
                "1 on the leader while it has a quorum",
                Gauge::default()
            ),
            has_quorum: metric!(
                "master_has_quorum",
                "1 if this master knows that a quorum acknowledged a leader in the last 3 s",
                Gauge::default()
            ),
            voters: metric!("master_raft_voters", "Voting members", Gauge::default()),
            cluster_version: metric!(
                "master_cluster_version",
                "Cluster version in effect",
                Gauge::default()
            ),
            ready: metric!(
                "master_service_ready",
                "1 if this master is ready",
                Gauge::default()
            ),
            sessions: metric!(
                "master_node_sessions",
                "Nodes connected to this master",
                Gauge::default()
            ),
            long_polls: metric!("master_long_polls", "Long polls waiting", Gauge::default()),
            jobs: metric!("mooncake_jobs", "Jobs by status", Family::default()),
            nodes: metric!("mooncake_nodes", "Nodes by status", Family::default()),
            models: metric!("mooncake_models", "Model versions known", Gauge::default()),
            lost_models: metric!(
                "mooncake_lost_models",
                "Protected model versions with no intact copy left",
                Gauge::default()
            ),
            waiting: metric!(
                "mooncake_waiting_placements",
                "Unfinished placements by what they wait for; 0 on a follower",
                Family::default()
            ),
            expiring_tokens: metric!(
                "mooncake_expiring_tokens",
                "Tokens with less than a quarter of their lifetime left, and less than 7 days",
                Gauge::default()
            ),
            leader_changes: metric!("master_leader_changes", "Leaders seen", Counter::default()),
            forwarded: metric!(
                "master_forwarded_requests",
                "Requests passed on and answered",
                Counter::default()
            ),
            forward_failures: metric!(
                "master_forward_failures",
                "Sends to the leader without an answer",
                Counter::default()
            ),
            jobs_created: metric!(
                "mooncake_jobs_created",
                "Jobs created through this master",
                Counter::default()
            ),
            orders: metric!(
                "master_orders",
                "Orders handed to node sessions",
                Counter::default()
            ),
            stalls: metric!(
                "master_stalls",
                "Times this process stood still",
                Counter::default()
            ),
            refetched_bytes: metric!(
                "mooncake_refetched_bytes",
                "Bytes fetched again",
                Counter::default()
            ),
            bad_sources: metric!(
                "mooncake_bad_sources",
                "Reports of peers that served badly",
                Counter::default()
            ),
            registry,
        }
    }

    /// One request was answered.
    pub(crate) fn request(
        &self,
        path: &str,
        method: &Method,
        status: u16,
        elapsed: Duration,
        long_poll: bool,
    ) {
        // Callers choose the method: only those that HTTP knows become labels.
        let known = [
            Method::GET,
            Method::POST,
            Method::PUT,
            Method::DELETE,
            Method::HEAD,
            Method::OPTIONS,
            Method::PATCH,
        ];
        let method = if known.contains(method) {
            method.as_str()
        } else {
            "other"
        };
        let labels = RequestLabels {
            method: method.into(),
            path: path.into(),
            status,
        };
        self.requests.get_or_create(&labels).inc();
        if !long_poll {
            self.request_seconds.observe(elapsed.as_secs_f64());
        }
    }

    /// One command of the sessions or the reconciler went through the log, or did not.
    pub(crate) fn proposal(&self, command: &'static str, outcome: &'static str) {
        self.proposals
            .get_or_create(&ProposalLabels { command, outcome })
            .inc();
    }

    /// Nodes reported that they fetched bytes.
    pub(crate) fn fetched(&self, from: From, bytes: u64) {
        let from = match from {
            From::Source => "source",
            From::Peer => "peer",
        };
        self.fetched_bytes
            .get_or_create(&FromLabels { from })
            .inc_by(bytes);
    }

    /// The OpenMetrics text.
    pub(crate) fn encode(&self, ctx: &MasterContext) -> String {
        self.refresh(ctx);
        let mut text = String::new();
        // Writing into a string has no failure of its own.
        let _ = text::encode_registry(&mut text, &self.registry);
        // Absent without TLS: a zero would read as an expired certificate.
        let mut optional = Registry::default();
        if let Some(tls) = &ctx.tls {
            optional.register(
                "master_tls_certificate_expiry_timestamp_seconds",
                "When the TLS certificate in use, or one above it, first expires",
                ConstGauge::new(tls.expiry()),
            );
        }
        if let Some(cluster_ms) = ctx.consensus.clock().now_ms() {
            optional.register(
                "master_clock_offset_seconds",
                "How far this master's wall clock is ahead of cluster time",
                ConstGauge::new((crate::clock::wall_ms() as i64).saturating_sub(cluster_ms as i64) / 1000),
            );
        }
        optional.register(
            "master_log_dropped_lines",
            "Log lines that standard error did not accept",
            ConstCounter::new(mooncake_program::logging::dropped_lines()),
        );
        optional.register(
            "master_audit_log_lost_entries",
            "Entries that could not be written to the audit log",
            ConstCounter::new(mooncake_program::audit_log::lost_entries()),
        );
        ctx.consensus.stats().register(&mut optional);
        register_process(&mut optional);
        let report = crate::cluster_report::cluster_report(ctx, false);
        let gauges = [
            (
                "master_recovery_epoch",
                "Recovery epoch of this master's cluster",
                // An empty master has no cluster yet.
                Some(report.health.status.recovery_epoch)
                    .filter(|_| !report.health.status.members.is_empty()),
            ),
            (
                "master_failure_tolerance",
                "On the leader, how many more voters can stop without costing the quorum",
                report.failure_tolerance.map(u64::from),
            ),
            (
                "master_cut_off_nodes",
                "Nodes that reach another master but not this leader; 0 on a follower",
                Some(report.cut_off_nodes.len() as u64),
            ),
        ];
        for (name, help, value) in gauges {
            if let Some(value) = value {
                optional.register(name, help, ConstGauge::new(value));
            }
        }
        let problems = Family::<[(&str, String); 2], Gauge>::default();
        for problem in report.problems {
            let labels = [
                ("member", problem.id.to_string()),
                ("code", problem.code.as_str().into()),
            ];
            problems.get_or_create(&labels).set(1);
        }
        optional.register(
            "master_member_problem",
            "1 for each loss of redundancy that this master knows of",
            problems,
        );
        let _ = text::encode(&mut text, &optional);
        text
    }

    fn refresh_waiting(&self, ctx: &MasterContext) {
        /// Placements that are looked at before the node sessions get their lock back.
        const BATCH: usize = 4096;
        let (state, mut counts) = (ctx.consensus.state(), std::collections::HashMap::<_, i64>::new());
        let is_leader = ctx.consensus.leadership().borrow().is_serving;
        let mut jobs = state
            .wanted_models()
            .flat_map(|model| state.live_jobs_of(model))
            .peekable();
        while is_leader && jobs.peek().is_some() {
            let (facts, mut placements) = (ctx.sessions.facts(), 0);
            let mut waits = crate::leader::Waits::new(&state, Some(&facts), ctx.now_ms());
            while let Some((_, job)) = jobs.next_if(|_| placements < BATCH) {
                placements += job.views.len();
                waits
                    .reasons(job)
                    .into_iter()
                    .for_each(|reason| *counts.entry(reason).or_default() += 1);
            }
        }
        for reason in WaitReason::ALL {
            let labels = ReasonLabels {
                reason: reason.as_str(),
            };
            self.waiting
                .get_or_create(&labels)
                .set(counts.get(reason).copied().unwrap_or(0));
        }
    }

    fn refresh(&self, ctx: &MasterContext) {
        let cluster = ctx.consensus.cluster();
        self.term.set(cluster.term as i64);
        self.applied_index.set(cluster.applied_index as i64);
        self.last_log_index.set(cluster.last_log_index as i64);
        self.snapshot_index.set(cluster.snapshot_index as i64);
        self.purged_index.set(cluster.purged_index as i64);
        let has_quorum = ctx.consensus.has_quorum();
        self.has_quorum.set(has_quorum.into());
        self.is_leader
            .set((has_quorum && ctx.consensus.leadership().borrow().is_serving).into());
        self.voters
            .set(cluster.members.iter().filter(|member| member.is_voter).count() as i64);
        self.ready.set(ctx.is_ready().into());
        self.sessions.set(ctx.sessions.count() as i64);
        let polls = crate::context::MAX_LONG_POLLS - ctx.long_polls.available_permits();
        self.long_polls.set(polls as i64);
        self.refresh_waiting(ctx);
        let (jobs, nodes, models) = {
            let state = ctx.consensus.state();
            self.cluster_version.set(state.cluster_version().into());
            self.lost_models.set(state.lost_models().count() as i64);
            let now_ms = ctx.now_ms();
            let expiring = state.tokens().filter(|(name, token)| {
                state
                    .restriction(name)
                    .is_some_and(|restriction| restriction.expires_soon(token.created_ms, now_ms))
            });
            self.expiring_tokens.set(expiring.count() as i64);
            let mut nodes = [0i64; 3];
            for (_, node) in state.nodes() {
                nodes[node.status as usize] += 1;
            }
            (state.count_jobs(), nodes, state.artifacts().count())
        };
        for status in [
            JobStatus::Planned,
            JobStatus::Seeding,
            JobStatus::Replicating,
            JobStatus::Completed,
            JobStatus::Failed,
            JobStatus::Canceled,
        ] {
            let count = jobs.get(&status).copied().unwrap_or(0);
            self.jobs
                .get_or_create(&StatusLabels {
                    status: job_status(status),
                })
                .set(count as i64);
        }
        for (status, name) in [
            (NodeStatus::Up, "up"),
            (NodeStatus::Suspected, "suspected"),
            (NodeStatus::Down, "down"),
        ] {
            self.nodes
                .get_or_create(&StatusLabels { status: name })
                .set(nodes[status as usize]);
        }
        self.models.set(models as i64);
    }
}

/// The standard metrics of a process, as far as `/proc` shows them.
fn register_process(registry: &mut Registry) {
    let resident_bytes = || {
        let status = std::fs::read_to_string("/proc/self/status").ok()?;
        let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
        Some(line.split_whitespace().next()?.parse::<u64>().ok()? << 10)
    };
    let open_fds = std::fs::read_dir("/proc/self/fd")
        .ok()
        .map(|entries| entries.count() as u64);
    let max_fds = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
    for (name, help, value) in [
        (
            "process_resident_memory_bytes",
            "Resident memory",
            resident_bytes(),
        ),
        ("process_open_fds", "Open file descriptors", open_fds),
        ("process_max_fds", "Limit of open file descriptors", max_fds),
    ] {
        if let Some(value) = value {
            registry.register(name, help, ConstGauge::new(value));
        }
    }
}

fn job_status(status: JobStatus) -> &'static str {
    match status {
        JobStatus::Planned => "planned",
        JobStatus::Seeding => "seeding",
        JobStatus::Replicating => "replicating",
        JobStatus::Completed => "completed",
        JobStatus::Failed => "failed",
        JobStatus::Canceled => "canceled",
    }
}
