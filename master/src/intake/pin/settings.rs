//! Validates a pin's settings and owner.

use crate::{
    intake::{self, MAX_SEEDS},
    problem::ApiError,
};
use mooncake_proto::{
    api::PinSpec,
    ids::NodeId,
    manifest::{DEFAULT_MAX_ATTEMPTS, Faults, MAX_ATTEMPTS, MAX_DEADLINE_S, PRIORITY_RANGE},
    text::cut,
};
use mooncake_state::PinSettings;
use std::collections::BTreeMap;

const DEFAULT_KEEP: u32 = 2;
const MAX_KEEP: u32 = 10;
/// The maximum number of nodes that a pin names or counts, because their ids must fit into a log entry.
const MAX_NODES: u32 = 1024;
const MAX_OWNER_BYTES: usize = 512;
const MAX_SELECTOR_BYTES: usize = 4096;

/// Fills in the defaults, or reports every invalid field.
pub(super) fn settings(spec: PinSpec) -> Result<PinSettings, ApiError> {
    let mut faults = Faults::default();
    let mut reject =
        |field: &str, detail: String| faults.push(format!("/settings/{field}"), "invalid", detail);
    let policy = spec.policy.unwrap_or_default();
    for (field, value, max) in [
        ("count", spec.count.map(u64::from), MAX_NODES.into()),
        ("keep", spec.keep.map(u64::from), MAX_KEEP.into()),
        ("seeds", spec.seeds.map(u64::from), MAX_SEEDS.into()),
        (
            "policy/max_attempts",
            policy.max_attempts.map(u64::from),
            MAX_ATTEMPTS.into(),
        ),
        ("policy/deadline_s", policy.deadline_s, MAX_DEADLINE_S),
    ] {
        if let Some(value) = value.filter(|value| !(1..=max).contains(value)) {
            reject(field, format!("{value} is not between 1 and {max}"));
        }
    }
    let priority = i8::try_from(spec.priority.unwrap_or(0)).unwrap_or(i8::MAX);
    if !PRIORITY_RANGE.contains(&priority) {
        reject(
            "priority",
            format!("must be {} to {}", PRIORITY_RANGE.start(), PRIORITY_RANGE.end()),
        );
    }
    if spec.target_nodes.is_some() == (spec.selector.is_some() || spec.count.is_some()) {
        reject("target_nodes", intake::TARGETS_ADVICE.into());
    }
    if spec
        .target_nodes
        .as_ref()
        .is_some_and(|nodes| !(1..=MAX_NODES as usize).contains(&nodes.len()))
    {
        reject(
            "target_nodes",
            format!("name 1 to {MAX_NODES} nodes, or use a selector"),
        );
    }
    let selector = spec.selector.unwrap_or_default();
    if let Err(why) = check_selector(&selector) {
        reject("selector", why);
    }
    let mut node = |field: &str, text: &str| {
        NodeId::parse(text)
            .map_err(|why| reject(field, cut(&why).into()))
            .ok()
    };
    let named = spec
        .target_nodes
        .iter()
        .flatten()
        .take(MAX_NODES as usize)
        .enumerate();
    let settings = PinSettings {
        nodes: named
            .filter_map(|(at, text)| node(&format!("target_nodes/{at}"), text))
            .collect(),
        selector,
        count: spec.count,
        keep: spec.keep.unwrap_or(DEFAULT_KEEP),
        seed: spec.seed_node_id.and_then(|text| node("seed_node_id", &text)),
        extra_seeds: spec.seeds.unwrap_or(1).saturating_sub(1),
        priority,
        max_attempts: policy.max_attempts.unwrap_or(DEFAULT_MAX_ATTEMPTS),
        deadline_s: policy.deadline_s,
    };
    match faults.is_empty() {
        true => Ok(settings),
        false => Err(ApiError::faults(faults)),
    }
}

pub(super) fn check_owner(owner: String) -> Result<String, ApiError> {
    if (1..=MAX_OWNER_BYTES).contains(&owner.len()) && owner.bytes().all(|b| b.is_ascii_graphic()) {
        return Ok(owner);
    }
    let detail = format!("use 1 to {MAX_OWNER_BYTES} printable ASCII characters without spaces");
    Err(ApiError::invalid("/owner", detail))
}

pub(crate) fn check_selector(selector: &BTreeMap<String, String>) -> Result<(), String> {
    let bytes: usize = selector.iter().map(|(key, value)| key.len() + value.len()).sum();
    match bytes > MAX_SELECTOR_BYTES {
        true => Err(format!("the labels exceed {MAX_SELECTOR_BYTES} bytes")),
        false => Ok(()),
    }
}
