//! The metrics that are read when they are scraped.

use crate::{
    cluster_report::cluster_report,
    context::{MAX_LONG_POLLS, MasterContext},
    leader::Waits,
};
use mooncake_proto::api::{JobStatus, NodeStatus, WaitReason};
use prometheus_client::{
    metrics::{
        counter::ConstCounter,
        family::Family,
        gauge::{ConstGauge, Gauge},
    },
    registry::Registry,
};
use std::collections::HashMap;

pub(crate) fn read(ctx: &MasterContext) -> Registry {
    let mut metrics = Scrape::default();
    metrics.add_consensus(ctx);
    metrics.add_state(ctx);
    metrics.add_process(ctx);
    metrics.0
}

#[derive(Default)]
struct Scrape(Registry);

impl Scrape {
    fn gauge(&mut self, name: &str, help: &str, value: impl TryInto<i64>) {
        self.0
            .register(name, help, ConstGauge::new(value.try_into().unwrap_or(i64::MAX)));
    }

    /// Leaves the gauge out if it has no value, since a zero would mean something else.
    fn optional(&mut self, name: &str, help: &str, value: Option<impl TryInto<i64>>) {
        value.into_iter().for_each(|value| self.gauge(name, help, value));
    }

    fn by_label(
        &mut self,
        name: &str,
        help: &str,
        label: &'static str,
        counts: impl IntoIterator<Item = (&'static str, usize)>,
    ) {
        let family = Family::<[(&str, &str); 1], Gauge>::default();
        for (value, count) in counts {
            family.get_or_create(&[(label, value)]).set(count as i64);
        }
        self.0.register(name, help, family);
    }

    fn add_consensus(&mut self, ctx: &MasterContext) {
        let (cluster, has_quorum) = (ctx.consensus.cluster(), ctx.consensus.has_quorum());
        self.gauge("master_raft_term", "Raft term", cluster.term);
        self.gauge(
            "master_raft_applied_index",
            "Last log index applied",
            cluster.applied_index,
        );
        self.gauge(
            "master_raft_last_log_index",
            "Last log index on disk",
            cluster.last_log_index,
        );
        let help = "Last log index that the newest snapshot on disk covers";
        self.gauge("master_raft_snapshot_index", help, cluster.snapshot_index);
        let help = "Last purged log index. A follower that lacks it is sent a snapshot";
        self.gauge("master_raft_purged_index", help, cluster.purged_index);
        let is_leader = has_quorum && ctx.consensus.leadership().borrow().is_serving;
        self.gauge(
            "master_is_leader",
            "1 on the leader while it has a quorum",
            is_leader,
        );
        let help = "1 if this master knows that a quorum acknowledged a leader in the last 3 s";
        self.gauge("master_has_quorum", help, has_quorum);
        let voters = cluster.members.iter().filter(|member| member.is_voter);
        self.gauge("master_raft_voters", "Voting members", voters.count());
        self.gauge(
            "master_service_ready",
            "1 if this master is ready",
            ctx.is_ready(),
        );
        ctx.consensus.stats().register(&mut self.0);

        let report = cluster_report(ctx, false);
        let status = &report.status;
        // A master without members belongs to no cluster yet, and so has no recovery epoch.
        let epoch = (!status.members.is_empty()).then_some(status.recovery_epoch);
        let help = "Recovery epoch of this master's cluster";
        self.optional("master_recovery_epoch", help, epoch);
        let help = "On the leader, how many more voters can stop without costing the quorum";
        self.optional("master_failure_tolerance", help, report.failure_tolerance);
        let help = "Nodes that reach another master but not this leader; 0 on a follower";
        self.gauge("master_cut_off_nodes", help, report.cut_off_nodes.len());
        let problems = Family::<[(&str, String); 2], Gauge>::default();
        for problem in report.problems {
            let (member, code) = (problem.id.to_string(), problem.code.as_str().into());
            problems
                .get_or_create(&[("member", member), ("code", code)])
                .set(1);
        }
        let help = "1 for each loss of redundancy that this master knows of";
        self.0.register("master_member_problem", help, problems);
    }

    fn add_state(&mut self, ctx: &MasterContext) {
        let (state, now_ms) = (ctx.consensus.state(), ctx.now_ms());
        let help = "Cluster version in effect";
        self.gauge("master_cluster_version", help, state.cluster_version());
        let jobs = state.count_jobs();
        let jobs =
            JOB_STATUSES.map(|(status, name)| (name, jobs.get(&status).map_or(0, |count| *count as usize)));
        self.by_label("mooncake_jobs", "Jobs by status", "status", jobs);
        let count = |status| state.nodes().filter(|(_, node)| node.status == status).count();
        let nodes = NODE_STATUSES.map(|(status, name)| (name, count(status)));
        self.by_label("mooncake_nodes", "Nodes by status", "status", nodes);
        self.gauge(
            "mooncake_models",
            "Model versions known",
            state.model_versions().count(),
        );
        let help = "Protected model versions with no intact copy left";
        self.gauge("mooncake_lost_models", help, state.lost_models().count());
        let expiring = state.tokens().filter(|(name, token)| {
            let restriction = state.restriction(name);
            restriction.is_some_and(|it| it.expires_soon(token.created_ms, now_ms))
        });
        let help = "Tokens with less than a quarter of their lifetime left, and less than 7 days";
        self.gauge("mooncake_expiring_tokens", help, expiring.count());
        let waiting = count_waiting(ctx);
        let waiting = WaitReason::ALL
            .iter()
            .map(|it| (it.as_str(), waiting.get(it).copied().unwrap_or(0)));
        let help = "Unfinished placements by what they wait for; 0 on a follower";
        self.by_label("mooncake_waiting_placements", help, "reason", waiting);
    }

    fn add_process(&mut self, ctx: &MasterContext) {
        let help = "Nodes connected to this master";
        self.gauge("master_node_sessions", help, ctx.sessions.count());
        let polls = MAX_LONG_POLLS - ctx.long_polls.available_permits();
        self.gauge("master_long_polls", "Long polls waiting", polls);
        let expiry = ctx.tls.as_ref().map(|tls| tls.expiry());
        let help = "When the TLS certificate in use, or one above it, first expires";
        self.optional("master_tls_certificate_expiry_timestamp_seconds", help, expiry);
        let offset = |cluster_ms| (crate::clock::wall_ms() as i64).saturating_sub(cluster_ms as i64) / 1000;
        let offset = ctx.consensus.clock().now_ms().map(offset);
        let help = "How far this master's wall clock is ahead of cluster time";
        self.optional("master_clock_offset_seconds", help, offset);
        let dropped = ConstCounter::new(mooncake_runtime::logging::dropped_lines());
        let help = "Log lines that standard error did not accept";
        self.0.register("master_log_dropped_lines", help, dropped);
        let lost = ConstCounter::new(mooncake_runtime::audit_log::lost_entries());
        let help = "Entries that could not be written to the audit log";
        self.0.register("master_audit_log_lost_entries", help, lost);
        self.optional(
            "process_resident_memory_bytes",
            "Resident memory",
            resident_bytes(),
        );
        let open = std::fs::read_dir("/proc/self/fd").ok().map(Iterator::count);
        self.optional("process_open_fds", "Open file descriptors", open);
        let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
        self.optional("process_max_fds", "Limit of open file descriptors", limit);
    }
}

const JOB_STATUSES: [(JobStatus, &str); 6] = [
    (JobStatus::Planned, "planned"),
    (JobStatus::Seeding, "seeding"),
    (JobStatus::Replicating, "replicating"),
    (JobStatus::Completed, "completed"),
    (JobStatus::Failed, "failed"),
    (JobStatus::Canceled, "canceled"),
];
const NODE_STATUSES: [(NodeStatus, &str); 3] = [
    (NodeStatus::Up, "up"),
    (NodeStatus::Suspected, "suspected"),
    (NodeStatus::Down, "down"),
];

fn count_waiting(ctx: &MasterContext) -> HashMap<WaitReason, usize> {
    /// The number of placements that are examined before the lock is released for the node sessions.
    const BATCH: usize = 4096;
    let (state, mut counts) = (ctx.consensus.state(), HashMap::new());
    let is_leader = ctx.consensus.leadership().borrow().is_serving;
    let models = state.wanted_models();
    let mut jobs = models.flat_map(|model| state.live_jobs_of(model)).peekable();
    while is_leader && jobs.peek().is_some() {
        let (facts, mut placements) = (ctx.sessions.facts(), 0);
        let mut waits = Waits::new(&state, Some(&facts), ctx.now_ms());
        while let Some((_, job)) = jobs.next_if(|_| placements < BATCH) {
            placements += job.views.len();
            for reason in waits.reasons(job) {
                *counts.entry(reason).or_default() += 1;
            }
        }
    }
    counts
}

fn resident_bytes() -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
    Some(line.split_whitespace().next()?.parse::<u64>().ok()? << 10)
}
