//! Decides what a Pin's status says.

use super::{
    message,
    pin_plan::{INVALID, NOT_ALLOWED, Policy, Refusal, UNAVAILABLE, applied, generation, owner, versions},
};
use crate::pin::{self, Applied, Kept, Pin, READY, STAGED, STAGING, Status, WAITING_FOR_NODES};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use mooncake_proto::api::{Labels, PinDetails, PinStatus, PinVersionView};
use serde_json::json;

const FAILING: &str = "Failing";
const SERVING: &str = "Serving";
const DEGRADED: &str = "Degraded";

/// The status of a Pin whose spec is either in effect or refused. `has_node` says whether any Node matches a selector.
pub(crate) fn status(
    pin: &Pin,
    actual: Option<&PinDetails>,
    refusal: Option<&Refusal>,
    has_node: impl Fn(&Labels) -> bool,
    now: &Time,
) -> Status {
    let actual = actual.filter(|actual| actual.owner == Some(owner(pin)));
    let (reason, text) = match (refusal, actual) {
        (Some(refusal), _) => (refusal.reason, refusal.message.clone()),
        (None, Some(actual)) => progress(actual, earlier_failure(pin, actual)),
        (None, None) => (UNAVAILABLE, "the masters do not have the pin yet".into()),
    };
    // A pool that is scaled to zero gets a node only once its pods exist. So the Pin must count as ready, or nothing
    // that waits for it would create them.
    let is_pool_at_zero = || {
        let selector = serde_json::from_value(pin.spec["nodeSelector"].clone());
        actual.is_none_or(|actual| actual.pin.nodes + actual.pin.unavailable_nodes == 0)
            && selector.is_ok_and(|selector| !has_node(&selector))
    };
    let is_ready = reason == STAGED || (reason == WAITING_FOR_NODES && is_pool_at_zero());
    let current_model = actual.map(|actual| actual.pin.current.model_ref.to_string());
    let mut kept = pin.status.iter().flat_map(Status::kept);
    let current = kept.find(|kept| Some(&kept.model) == current_model.as_ref());
    let is_updating = actual.is_some_and(|actual| actual.pin.pending.is_some());
    Status {
        current_model,
        nodes: actual.map_or(0, |actual| actual.pin.nodes),
        staged_nodes: actual.map_or(0, |actual| actual.pin.wanted().staged_nodes),
        applied: applied(pin).map(|applied| Applied {
            current_source: current.filter(|_| is_updating).map(|kept| kept.source),
            ..applied.clone()
        }),
        ..with_conditions(pin, is_ready, reason, &text, now)
    }
}

/// The versions that pods may mount: those that the masters keep, except those whose source is no longer allowed. If
/// that applies to the current or the latest version, the whole pin is withdrawn instead.
pub(crate) fn mountable(policy: Policy<'_>, pin: &Pin, actual: Option<&PinDetails>) -> Vec<Kept> {
    let Some((status, actual)) = pin
        .status
        .as_ref()
        .zip(actual.filter(|actual| actual.owner == Some(owner(pin))))
    else {
        return Vec::new();
    };
    let mut all = status.kept();
    all.retain(|kept| {
        let is_it = |version: &PinVersionView| version.model_ref.to_string() == kept.model;
        versions(actual).any(|model| model.to_string() == kept.model)
            && (is_it(&actual.pin.current)
                || is_it(actual.pin.wanted())
                || policy.check_source(pin, &kept.source).is_ok())
    });
    all
}

/// The status's message about a failure that is being retried. The masters do not report it while the retry runs.
fn earlier_failure<'a>(pin: &'a Pin, actual: &PinDetails) -> Option<&'a str> {
    let status = pin.status.as_ref()?;
    let ready = status.condition(READY)?;
    let is_unchanged = ready.observed_generation == pin.metadata.generation
        && (status.nodes, status.staged_nodes) == (actual.pin.nodes, actual.pin.wanted().staged_nodes);
    (is_unchanged && ready.reason == FAILING).then_some(&ready.message)
}

fn progress(actual: &PinDetails, earlier_failure: Option<&str>) -> (&'static str, String) {
    let (pin, version) = (&actual.pin, actual.pin.wanted());
    let settings = &pin.settings;
    let mut staged = format!(
        "{} is on {} of {} nodes",
        version.model_ref, version.staged_nodes, pin.nodes
    );
    let named = settings
        .target_nodes
        .as_ref()
        .map_or(0, |nodes| nodes.len() as u64);
    if let missing @ 1.. = named.saturating_sub(pin.nodes + pin.unavailable_nodes) {
        staged += &format!(". {missing} of the named Nodes do not exist or run no client");
    }
    if actual.rollout.held {
        staged += ". It is held: set hold to false to switch to it";
    }
    let wanted_nodes = pin.nodes.max(settings.count.unwrap_or(1).into());
    let has_enough =
        pin.pending.is_none() && version.staged_nodes >= actual.rollout.min_ready.of(wanted_nodes);
    match (pin.status, version.failures.first()) {
        (PinStatus::Ready, _) => (STAGED, staged),
        (PinStatus::WaitingForNodes, _) => (
            WAITING_FOR_NODES,
            format!(
                "{} nodes in service match {}, and {} more are down, draining or cordoned. It needs {}. Nodes that join get the model",
                pin.nodes,
                settings
                    .selector
                    .as_ref()
                    .map_or("the names".into(), |selector| json!(selector).to_string()),
                pin.unavailable_nodes,
                settings.count.unwrap_or(1)
            ),
        ),
        _ if has_enough => (STAGED, staged),
        (_, Some(failure)) => (
            FAILING,
            format!("{staged}. Retrying on {}: {}", failure.node_id, failure.error),
        ),
        (_, None) => earlier_failure.map_or((STAGING, staged), |message| (FAILING, message.into())),
    }
}

/// The Pin's status with new conditions about staging. Helm and Flux wait until `Ready` is the only one of them that is
/// true.
pub(crate) fn with_conditions(pin: &Pin, is_ready: bool, reason: &str, text: &str, now: &Time) -> Status {
    let old = pin.status.clone().unwrap_or_default();
    let is_stalled = [INVALID, NOT_ALLOWED].contains(&reason);
    let is_busy = !is_ready && !is_stalled && reason != WAITING_FOR_NODES;
    let conditions = [
        (READY, is_ready),
        ("Reconciling", is_busy),
        ("Stalled", is_stalled),
    ]
    .map(|(kind, holds)| {
        let text = if holds || kind == READY { text } else { "" };
        condition(pin, kind, holds, reason, text, now)
    });
    let of_engines = old.conditions.into_iter().filter(is_about_engines);
    Status {
        observed_generation: generation(pin),
        conditions: conditions.into_iter().chain(of_engines).collect(),
        node_label: pin::node_label(pin),
        pin: pin::cluster_name(pin),
        ..old
    }
}

/// Updates what `status` says about engines. Separate from [`status`], because the response to an apply omits them.
pub(crate) fn with_engines(pin: &Pin, mut status: Status, actual: Option<&PinDetails>, now: &Time) -> Status {
    status.conditions.retain(|condition| !is_about_engines(condition));
    status.fallback_model = None;
    let Some(actual) = actual.filter(|actual| actual.owner == Some(owner(pin))) else {
        return status;
    };
    let rollout = &actual.rollout;
    let linked = rollout
        .good_version
        .as_ref()
        .filter(|_| rollout.links_good_version);
    // A version whose source is no longer allowed is not listed, and must not be mounted.
    status.fallback_model = linked
        .map(ToString::to_string)
        .filter(|model| status.versions.iter().any(|kept| kept.model == *model));
    let Some(health) = actual.engine_health else {
        return status;
    };
    let (reason, cause) = match &rollout.reloads_stopped {
        Some(failure) => (
            "RolloutStopped",
            format!(
                "change the source, or retry with `mooncakectl pin update {} --resume-reloads`. \
                 Reloads have stopped after a failure of {failure}",
                actual.pin.name
            ),
        ),
        None if health.budget_spent => (
            "BudgetSpent",
            format!(
                "the engines that reloads have made unavailable use all of maxReloading. Return to the good version's source, \
                 or go on without them: `mooncakectl pin update {} --resume-reloads`",
                actual.pin.name
            ),
        ),
        None if health.degraded => ("EnginesDown", "all engines are down".into()),
        None => ("Following", String::new()),
    };
    let counts = format!("{} of {} engines", health.serving, health.following);
    status.conditions.extend([
        condition(pin, SERVING, health.serving > 0, reason, &counts, now),
        condition(pin, DEGRADED, health.degraded, reason, &cause, now),
    ]);
    status
}

fn is_about_engines(condition: &Condition) -> bool {
    [SERVING, DEGRADED].contains(&&*condition.type_)
}

fn condition(pin: &Pin, kind: &str, holds: bool, reason: &str, text: &str, now: &Time) -> Condition {
    let status = if holds { "True" } else { "False" };
    let old = pin.status.as_ref().and_then(|old| old.condition(kind));
    let unchanged = old.filter(|old| old.status == status);
    Condition {
        type_: kind.into(),
        status: status.into(),
        reason: reason.into(),
        message: message(text),
        observed_generation: pin.metadata.generation,
        last_transition_time: unchanged.map_or(now, |old| &old.last_transition_time).clone(),
    }
}
