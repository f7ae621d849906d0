//! What `/metrics` shows: `master_…` is about this process, `mooncake_…` about what the cluster does. No metric
//! has a job or a model as a label, so their number does not grow with use.

use crate::resources::Versions;
use axum::http::Method;
use mooncake_proto::api::JobStatus;
use prometheus_client::{
    encoding::{EncodeLabelSet, text},
    metrics::{
        counter::Counter,
        family::Family,
        gauge::ConstGauge,
        histogram::{Histogram, exponential_buckets},
        info::Info,
    },
    registry::Registry,
};
use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

/// By pin: the numbers of ready and of wanted nodes. Scrapes reuse them until the given instant.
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
struct FromLabels {
    from: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct StatusLabels {
    status: &'static str,
}

/// The statuses in which a job can end, with their labels.
const FINAL_STATUSES: [(JobStatus, &str); 3] = [
    (JobStatus::Completed, "completed"),
    (JobStatus::Failed, "failed"),
    (JobStatus::Canceled, "canceled"),
];

/// Where fetched bytes came from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum From {
    /// Outside the cluster.
    Source,
    /// Another node.
    Peer,
}

/// The registry and every metric in it.
pub(crate) struct Metrics {
    registry: Registry,
    requests: Family<RequestLabels, Counter>,
    request_seconds: Histogram,
    job_seconds: Family<StatusLabels, Histogram>,
    proposals: Family<ProposalLabels, Counter>,
    fetched_bytes: Family<FromLabels, Counter>,
    /// The number of leader changes that this master has seen.
    pub leader_changes: Counter,
    /// Requests that this master forwarded, and to which the leader responded.
    pub forwarded: Counter,
    /// Attempts to forward a request to the leader that got no response.
    pub forward_failures: Counter,
    /// Jobs this master created.
    pub jobs_created: Counter,
    /// Task messages that were handed to node sessions.
    pub orders: Counter,
    /// The number of times that this process noticed that it had been frozen.
    pub stalls: Counter,
    /// Bytes that nodes fetched again although they had fetched them before.
    pub refetched_bytes: Counter,
    /// Times a node reported a peer that sent wrong blocks or none.
    pub bad_sources: Counter,
}

impl Metrics {
    pub(crate) fn register(versions: Versions) -> Self {
        let mut registry = Registry::default();
        let build = Info::new(vec![
            ("version", mooncake_runtime::version()),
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
        // 250 ms to 9 hours.
        let job_seconds = Family::<StatusLabels, Histogram>::new_with_constructor(|| {
            Histogram::new(exponential_buckets(0.25, 2.0, 18))
        });
        // Create each series now, because a rate query misses the first job of a series that did not exist before.
        for (_, status) in FINAL_STATUSES {
            drop(job_seconds.get_or_create(&StatusLabels { status }));
        }
        Self {
            job_seconds: metric!(
                "mooncake_job_duration_seconds",
                "Time from creation to end, of the jobs that ended while this master led",
                job_seconds
            ),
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

    /// Records one served HTTP request.
    pub(crate) fn request(
        &self,
        path: &str,
        method: &Method,
        status: u16,
        elapsed: Duration,
        long_poll: bool,
    ) {
        // Callers choose the method, so only these standard methods become labels.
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

    /// Counts one command that the sessions or the reconciler proposed, with its outcome.
    pub(crate) fn proposal(&self, command: &'static str, outcome: &'static str) {
        self.proposals
            .get_or_create(&ProposalLabels { command, outcome })
            .inc();
    }

    /// Records that a job ended `took` after its creation.
    pub(crate) fn job_ended(&self, status: JobStatus, took: Duration) {
        if let Some((_, status)) = FINAL_STATUSES.into_iter().find(|(other, _)| *other == status) {
            let labels = StatusLabels { status };
            self.job_seconds
                .get_or_create(&labels)
                .observe(took.as_secs_f64());
        }
    }

    /// Counts bytes that nodes reported as fetched.
    pub(crate) fn fetched(&self, from: From, bytes: u64) {
        let from = match from {
            From::Source => "source",
            From::Peer => "peer",
        };
        self.fetched_bytes
            .get_or_create(&FromLabels { from })
            .inc_by(bytes);
    }

    /// Encodes these metrics and those of `scraped` as OpenMetrics text.
    pub(crate) fn encode(&self, scraped: &Registry) -> String {
        let mut text = String::new();
        // Writing into a string cannot fail.
        let _ = text::encode_registry(&mut text, &self.registry);
        let _ = text::encode(&mut text, scraped);
        text
    }
}
