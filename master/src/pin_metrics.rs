//! The metrics of pins. Only the leader has them, because they take time in proportion to pins and nodes.

use crate::{caller::Access, metrics::PinCounts, placement::availability, reloads::PinEngines};
use mooncake_state::State;
use prometheus_client::{
    encoding::text,
    metrics::{family::Family, gauge::Gauge},
    registry::Registry,
};
use std::{collections::BTreeMap, time::Instant};

/// The counts are cached for this multiple of the time that computing them took, which bounds the cost of scrapes.
const REUSE_FACTOR: u32 = 20;

/// Encodes the metrics of pins, and may block. Without `access`, all pins are summed under an empty name, so that no
/// pin name is revealed.
pub(crate) fn encode(
    cache: &PinCounts,
    state: &State,
    engines: &BTreeMap<String, PinEngines>,
    access: Option<&Access>,
    now_ms: u64,
) -> String {
    let ((counts, expiry), started) = (&mut *cache.lock(), Instant::now());
    if expiry.is_none_or(|expiry| expiry <= started) {
        *counts = state
            .pins()
            .map(|(name, pin)| (name.clone(), availability(state, name, pin)))
            .collect();
        *expiry = Some(started + started.elapsed() * REUSE_FACTOR);
    }
    let [ready, wanted, age, following, serving, down, degraded] =
        std::array::from_fn(|_| Family::<[(&str, String); 1], Gauge>::default());
    let loaded = Family::<[(&str, String); 3], Gauge>::default();
    for (name, pin) in state
        .pins()
        .filter(|(name, _)| access.is_none_or(|access| access.sees_pin(state, name)))
    {
        let (rollout, (has, wants)) = (state.rollout(name), counts.get(name).copied().unwrap_or_default());
        let labels = [("pin", access.map_or_default(|_| name.clone()))];
        if let Some(health) = engines.get(name).and_then(|engines| engines.health) {
            following.get_or_create(&labels).inc_by(health.following as i64);
            serving.get_or_create(&labels).inc_by(health.serving as i64);
            down.get_or_create(&labels).inc_by(health.down as i64);
            degraded.get_or_create(&labels).inc_by(health.degraded.into());
        }
        for group in engines.get(name).into_iter().flat_map(|engines| &engines.groups) {
            let model = group
                .model_ref
                .as_ref()
                .filter(|model| access.is_some_and(|access| access.sees(model)));
            // Replace special characters, because the encoder does not escape label values.
            let revision = model.map_or_default(|model| model.revision.replace(['\\', '"', '\n'], "_"));
            let status = serde_json::json!(group.status)
                .as_str()
                .unwrap_or_default()
                .to_owned();
            let labels = [labels[0].clone(), ("revision", revision), ("status", status)];
            loaded.get_or_create(&labels).inc_by(group.count as i64);
        }
        ready.get_or_create(&labels).inc_by(has.min(wants) as i64);
        wanted.get_or_create(&labels).inc_by(wants as i64);
        let is_due = pin.pending.is_some() && !rollout.terms.holds(pin) && wants > 0;
        let since_ms = rollout.pending_since_ms.unwrap_or(pin.updated_ms);
        let age_s = if is_due {
            now_ms.saturating_sub(since_ms) / 1000
        } else {
            0
        };
        let oldest = age.get_or_create(&labels);
        oldest.set(oldest.get().max(age_s as i64));
    }
    let (mut registry, mut encoded) = (Registry::default(), String::new());
    registry.register(
        "mooncake_pin_ready_nodes",
        "Wanted nodes that link the pin's current version",
        ready,
    );
    registry.register(
        "mooncake_pin_wanted_nodes",
        "Nodes that should link the pin",
        wanted,
    );
    registry.register(
        "mooncake_pin_update_age_seconds",
        "How long an update that is not held has been pending",
        age,
    );
    registry.register(
        "mooncake_pin_engines",
        "Engines that follow the pin, by the revision that they have loaded",
        loaded,
    );
    registry.register(
        "mooncake_pin_following_engines",
        "The pin's own engines",
        following,
    );
    registry.register(
        "mooncake_pin_serving_engines",
        "Engines that take requests",
        serving,
    );
    registry.register(
        "mooncake_pin_down_engines",
        "Engines that do not respond, are unhealthy, hang or have no usable weights",
        down,
    );
    registry.register(
        "mooncake_pin_degraded",
        "The rollout has stopped, its budget is spent, or all engines are down",
        degraded,
    );
    let _ = text::encode_registry(&mut encoded, &registry);
    encoded
}
