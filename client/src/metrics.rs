//! Renders `/metrics`. Every value is read from its owner at the time of the request, so this module keeps no counters
//! of its own.

use crate::{
    executor::{Reports, TaskKind, Totals},
    session::{RoundTrips, Status},
    store::{CopyState, Store},
    swarm::Swarm,
    transport::{RDMA, TCP, rdma::Fabric},
};
use prometheus_client::{
    encoding::{EncodeLabelSet, EncodeLabelValue, LabelValueEncoder, text::encode},
    metrics::{
        counter::{ConstCounter, Counter},
        family::Family,
        gauge::Gauge,
        info::Info,
    },
    registry::{Registry, Unit},
};
use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};
use tokio::sync::watch;

/// The components from which the metrics are read.
#[derive(Clone)]
pub(crate) struct Sources {
    /// Provides the local inventory and the disk space.
    pub store: Store,
    /// Provides the task counts and the fetched bytes.
    pub reports: Arc<Reports>,
    /// The state of the session with the leader.
    pub status: watch::Receiver<Status>,
    /// The round-trip times of the session's heartbeats.
    pub round_trips: RoundTrips,
    /// Provides the bytes sent to and received from peers.
    pub swarm: Swarm,
    /// The RDMA state, if blocks may use RDMA.
    pub rdma: Option<Arc<Fabric>>,
}

impl EncodeLabelValue for TaskKind {
    fn encode(&self, encoder: &mut LabelValueEncoder<'_>) -> fmt::Result {
        self.name().encode(encoder)
    }
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct KindLabel {
    kind: TaskKind,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct OutcomeLabel {
    kind: TaskKind,
    outcome: &'static str,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct TransportLabel {
    transport: &'static str,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct StateLabel {
    state: &'static str,
}

/// The OpenMetrics text, with further `gauges` as name, help and value. Labels name models only if `names_models` is set.
/// Blocking: it asks the disk for its free space.
pub(crate) fn render(
    sources: &Sources,
    gauges: &[(&str, &str, u64)],
    names_models: bool,
) -> Result<String, fmt::Error> {
    let mut registry = Registry::with_prefix("mooncake_client");
    registry.register(
        "build",
        "The running program",
        Info::new(vec![("version", mooncake_runtime::version().to_owned())]),
    );
    registry.register(
        "log_dropped_lines",
        "Log lines that standard error did not accept",
        ConstCounter::new(mooncake_runtime::logging::dropped_lines()),
    );
    registry.register(
        "access_log_lost_entries",
        "Entries that could not be written to the access log",
        ConstCounter::new(mooncake_runtime::audit_log::lost_entries()),
    );
    let Totals {
        moved,
        outcomes,
        running,
    } = sources.reports.totals();
    let mut bytes = |name: &str, help: &str, value: u64| {
        let counter = Counter::<u64>::default();
        counter.inc_by(value);
        registry.register_with_unit(name, help, Unit::Bytes, counter);
    };
    bytes(
        "fetched",
        "Payload read from sources and peers, repeats included",
        moved.fetched_bytes,
    );
    bytes(
        "refetched",
        "Payload read again although it was read and taken before",
        moved.refetched_bytes,
    );
    bytes(
        "duplicate",
        "Payload that arrived and was not taken: a second copy of a block, or an answer that came too late",
        moved.duplicate_bytes,
    );
    let (reread_bytes, damaged_files) = sources.store.check_totals();
    bytes(
        "reread",
        "Bytes of published models reread by checks and the scrub",
        reread_bytes,
    );
    let load = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
    let (stats, received) = (sources.swarm.stats(), sources.swarm.received());
    let sent = load(&stats.uploaded_bytes);
    bytes("served", "Payload sent to other nodes", sent);
    let sent_by_rdma = load(&stats.uploaded_by_rdma_bytes);
    for (name, help, by_tcp, by_rdma) in [
        (
            "sent",
            "Payload sent to other nodes, by transport; by RDMA: given to them to read",
            sent.saturating_sub(sent_by_rdma),
            sent_by_rdma,
        ),
        (
            "received",
            "Payload received from other nodes, by transport",
            load(&received.tcp_bytes),
            load(&received.rdma_bytes),
        ),
    ] {
        let family = Family::<TransportLabel, Counter>::default();
        for (transport, value) in [(TCP, by_tcp), (RDMA, by_rdma)] {
            family.get_or_create(&TransportLabel { transport }).inc_by(value);
        }
        registry.register_with_unit(name, help, Unit::Bytes, family);
    }
    let by_distance = Family::<[(&str, &str); 1], Counter>::default();
    for (distance, name) in mooncake_proto::labels::Distance::NAMED {
        by_distance
            .get_or_create(&[("distance", name)])
            .inc_by(load(sources.swarm.received_from(distance)));
    }
    let help = "Payload received from other nodes, by their distance";
    registry.register_with_unit("peer", help, Unit::Bytes, by_distance);
    compression(&mut registry, sources.swarm.coding(), names_models);
    if let Some(fabric) = &sources.rdma {
        rdma(&mut registry, fabric);
    }

    let tasks = Family::<OutcomeLabel, Counter>::default();
    for ((kind, outcome), count) in outcomes {
        tasks.get_or_create(&OutcomeLabel { kind, outcome }).inc_by(count);
    }
    registry.register(
        "tasks",
        "Tasks that reached an outcome; `running` counts starts",
        tasks,
    );
    let now = Family::<KindLabel, Gauge>::default();
    for kind in [TaskKind::Acquire, TaskKind::Replicate] {
        now.get_or_create(&KindLabel { kind })
            .set(gauge(running.get(&kind).copied().unwrap_or(0)));
    }
    registry.register("tasks_running", "Tasks that have not ended", now);

    let checked = Counter::<u64>::default();
    checked.inc_by(sources.store.checked_files());
    registry.register(
        "checked_files",
        "Published files whose metadata or content was checked",
        checked,
    );
    let damaged = Counter::<u64>::default();
    damaged.inc_by(damaged_files);
    registry.register(
        "damaged_files",
        "Published files that were found damaged",
        damaged,
    );

    let copies = Family::<StateLabel, Gauge>::default();
    let mut verified = 0;
    let count = |state| copies.get_or_create(&StateLabel { state }).inc();
    for state in ["partial", "whole", "staged"] {
        copies.get_or_create(&StateLabel { state }).set(0);
    }
    for holding in sources.store.holdings() {
        verified += holding.verified_bytes;
        count(state_name(&holding.state));
    }
    registry.register(
        "artifacts",
        "Model versions on this node, by state",
        copies.clone(),
    );
    let plain = |registry: &mut Registry, name: &str, help: &str, unit: Option<Unit>, value: u64| {
        let gauge_metric = Gauge::<i64>::default();
        gauge_metric.set(gauge(value));
        match unit {
            Some(unit) => registry.register_with_unit(name, help, unit, gauge_metric),
            None => registry.register(name, help, gauge_metric),
        }
    };
    plain(
        &mut registry,
        "verified",
        "Bytes held whose digest was checked",
        Some(Unit::Bytes),
        verified,
    );
    for (name, help, value) in [
        (
            "store_used",
            "Models, staging and quarantine, as counted for --max-store-size",
            Ok(sources.store.used_bytes(None)),
        ),
        (
            "store_available",
            "Space for new models, within --max-store-size and --min-free",
            sources.store.available_bytes(),
        ),
        (
            "store_deficit",
            "What must be freed to get back within --max-store-size and --min-free",
            Ok(sources.store.deficit_bytes()),
        ),
        (
            "disk_free",
            "Free on the filesystem of the models",
            sources.store.free_bytes(),
        ),
        (
            "disk_capacity",
            "Size of the filesystem of the models",
            sources.store.capacity_bytes(),
        ),
    ] {
        // If the disk query fails, omit the metric instead of reporting zero.
        if let Ok(value) = value {
            plain(&mut registry, name, help, Some(Unit::Bytes), value);
        }
    }
    let writable = (
        "store_writable",
        "1 if the store's directory is writable",
        sources.store.is_writable().into(),
    );
    for &(name, help, value) in gauges.iter().chain([&writable]) {
        plain(&mut registry, name, help, None, value);
    }
    let registered = matches!(*sources.status.borrow(), Status::Registered { .. });
    plain(
        &mut registry,
        "session_registered",
        "Whether the leading master has this node",
        None,
        registered.into(),
    );

    registry.register_with_unit(
        "heartbeat",
        "From a heartbeat to the master's answer to it, since this process started",
        Unit::Seconds,
        sources.round_trips.seconds(),
    );

    let mut text = String::new();
    encode(&mut text, &registry)?;
    Ok(text)
}

fn compression(registry: &mut Registry, coding: &crate::swarm::coding::Coding, names_models: bool) {
    let saved = Family::<[(&str, &str); 1], Counter>::default();
    for (direction, bytes) in [
        ("sent", &coding.sent_saved_bytes),
        ("received", &coding.received_saved_bytes),
    ] {
        saved
            .get_or_create(&[("direction", direction)])
            .inc_by(bytes.load(Ordering::Relaxed));
    }
    let help = "How much shorter compression and deltas made the payload on the wire";
    registry.register_with_unit("compression_saved", help, Unit::Bytes, saved);
    let failures = Counter::<u64>::default();
    failures.inc_by(coding.failures.load(Ordering::Relaxed));
    let help = "Compressed blocks that did not decode to their digest, and were requested again";
    registry.register("decode_failures", help, failures);
    let bases = Family::<[(&str, String); 2], Gauge>::default();
    for (model, base) in coding.recent_bases.lock().iter().filter(|_| names_models) {
        bases
            .get_or_create(&[("model", model.to_string()), ("base", base.to_string())])
            .set(1);
    }
    registry.register(
        "delta_base",
        "The base of each of the latest transfers that received deltas",
        bases,
    );
}

fn rdma(registry: &mut Registry, fabric: &Fabric) {
    let (serving, receiving) = (fabric.rdma().serving(), fabric.rdma().receiving());
    let fallbacks = Counter::<u64>::default();
    fallbacks.inc_by(fabric.fallbacks());
    let help = "How often RDMA failed, in set-up or in use, so that blocks went over TCP";
    registry.register("rdma_fallbacks", help, fallbacks);
    for (name, help, unit, value) in [
        (
            "rdma_registered",
            "Memory registered with RDMA devices",
            Some(Unit::Bytes),
            serving.bytes() + receiving.bytes(),
        ),
        (
            "rdma_registered_peak",
            "The most memory that was registered with RDMA devices since this process started, at most",
            Some(Unit::Bytes),
            serving.peak_bytes() + receiving.peak_bytes(),
        ),
        (
            "rdma_registered_limit",
            "Bound of the memory registered with RDMA devices",
            Some(Unit::Bytes),
            serving.max_bytes() + receiving.max_bytes(),
        ),
        (
            "rdma_ports",
            "Ports of RDMA devices that can be used",
            None,
            fabric.rdma().report().ways.len(),
        ),
    ] {
        let metric = Gauge::<i64>::default();
        metric.set(gauge(value as u64));
        match unit {
            Some(unit) => registry.register_with_unit(name, help, unit, metric),
            None => registry.register(name, help, metric),
        }
    }
}

/// The name of a copy's state in JSON and metric labels.
pub(crate) fn state_name(state: &CopyState) -> &'static str {
    match state {
        CopyState::Partial => "partial",
        CopyState::Whole => "whole",
        CopyState::Staged { .. } => "staged",
    }
}

fn gauge(value: u64) -> i64 {
    i64::try_from(value).unwrap_or(i64::MAX)
}
