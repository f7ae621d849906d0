//! `--until-loaded`: waits until every engine that follows a pin has a version.

use super::output::{BUDGET_SPENT, label, stop_advice};
use crate::{
    api::Api,
    error::Failure,
    output::{meter::Meter, names},
};
use mooncake_proto::{
    api::{
        ENGINE_REPORT_INTERVAL, EngineAvailability, EngineGroup, EngineIds, EngineStatus, PinDetails,
        PinFailure,
    },
    ids::{ModelRef, NodeId},
    text::escape,
};
use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

/// The pause between polls is the elapsed time divided by this, but between [`MIN_POLL`] and [`MAX_POLL`].
const POLL_DIVISOR: u32 = 20;
const MIN_POLL: Duration = Duration::from_millis(25);
const MAX_POLL: Duration = Duration::from_millis(200);
/// How long a possible failure must last to count. A change of leader or a node's restart hides engines for less than
/// this.
const GRACE: Duration = ENGINE_REPORT_INTERVAL.saturating_add(Duration::from_secs(3));
/// The longest wait for nodes to report their engines, so that one which keeps reconnecting holds up nothing.
const REPORT_GRACE: Duration = Duration::from_secs(15);
/// A possible failure is printed once it has lasted this long.
const SHOW_DOUBT_AFTER: Duration = Duration::from_secs(2);
/// How long a node may take to move its link after a switch. This suffices for a fleet of any size.
const LINK_GRACE: Duration = Duration::from_secs(30);

/// The engines that have been seen to follow a pin.
#[derive(Default)]
pub(crate) struct Engines {
    count: u64,
    /// The engines' nodes, as far as the masters name them.
    nodes: BTreeSet<NodeId>,
    /// The ids of the engines that have not been seen with the version. `finished` has those that have.
    unfinished: BTreeSet<u64>,
    finished: BTreeSet<u64>,
}

#[derive(Debug, PartialEq)]
enum Verdict {
    /// The engines have the version, except for this number that are still starting.
    Loaded(u64),
    Waiting(String),
    /// A problem that counts as a failure if it lasts for [`GRACE`].
    Doubtful(String),
    /// An engine has not been offered the version. That counts as a failure if it lasts for [`LINK_GRACE`].
    Unlinked(String),
    Failed(String),
}

impl Engines {
    /// Starts tracking the pin's engines, if `is_awaited`. Call it before the change, so that an engine which
    /// disappears meanwhile is noticed.
    pub(crate) async fn if_awaited(api: &Api, pin: &str, is_awaited: bool) -> Result<Option<Self>, Failure> {
        let mut engines = Self::default();
        if is_awaited && let Some(details) = api.find_pin(pin).await? {
            engines.add(&details.engines);
            engines
                .unfinished
                .extend(details.engine_ids.unwrap_or_default().following);
        }
        Ok(is_awaited.then_some(engines))
    }

    /// Records the engines in these groups, and returns their number.
    fn add(&mut self, groups: &[EngineGroup]) -> u64 {
        // An engine that vanished while loading is listed as failed until reloads resume, and must not be counted.
        let is_lost = |group: &&EngineGroup| group.has_failed() && group.model_ref.is_none();
        let count = groups
            .iter()
            .filter(|group| !is_lost(group))
            .map(|group| group.count)
            .sum();
        self.count = self.count.max(count);
        self.nodes
            .extend(groups.iter().flat_map(|group| group.nodes.clone()));
        count
    }

    /// Records the engines' ids, and returns how many engines have disappeared before they had the version.
    fn track(&mut self, ids: &EngineIds) -> u64 {
        let (following, loaded) = (
            BTreeSet::from_iter(&ids.following),
            BTreeSet::from_iter(&ids.loaded),
        );
        self.unfinished
            .extend(ids.following.iter().filter(|id| !self.finished.contains(id)));
        self.finished
            .extend(self.unfinished.extract_if(.., |id| loaded.contains(id)));
        self.unfinished
            .iter()
            .filter(|id| !following.contains(id))
            .count() as u64
    }

    fn judge(&mut self, details: &PinDetails) -> Verdict {
        let PinDetails {
            pin,
            rollout,
            engines: groups,
            ..
        } = details;
        let (current, ids) = (&pin.current, details.engine_ids.as_ref());
        let model = &current.model_ref;
        let present = self.add(groups);
        // Count no more engines as missing than the total has dropped by, so that a replaced engine does not count.
        let missing = ids
            .map_or(u64::MAX, |ids| self.track(ids))
            .min(self.count - present);
        let has_it = |group: &&EngineGroup| {
            group.status == EngineStatus::Loaded && group.model_ref.as_ref() == Some(model)
        };
        let loaded: u64 = groups.iter().filter(has_it).map(|group| group.count).sum();
        let is_starting = |group: &&EngineGroup| {
            group.availability == Some(EngineAvailability::Starting)
                && group.status == EngineStatus::Unreachable
        };
        let starting: u64 = groups.iter().filter(is_starting).map(|group| group.count).sum();
        let advice = stop_advice(&pin.name, model, rollout.good_version.as_ref());
        let describe = |group: &EngineGroup| {
            let others = if group.count > 1 {
                format!(" and {} more", group.count - 1)
            } else {
                String::new()
            };
            format!(
                "engine {}{others} on {}: {}",
                group.name,
                names(&group.nodes),
                group.detail
            )
        };
        let is_loading = groups.iter().any(|group| group.status == EngineStatus::Loading);
        let has_failed = |group: &&EngineGroup| group.has_failed() && group.wanted.as_ref() == Some(model);
        // Under a limit, the leader says when reloads have stopped. Until then, a failed engine gets another turn.
        let is_final = |group: &&EngineGroup| {
            !rollout.max_reloading.is_limited() || group.status == EngineStatus::NeedsRestart
        };
        let is_doubtful = |group: &&EngineGroup| {
            let is_unavailable = group
                .availability
                .is_none_or(|it| it == EngineAvailability::Unavailable);
            // An older `follow` does not say which version it has failed with.
            (group.status == EngineStatus::Unreachable && is_unavailable)
                || (group.has_failed() && group.wanted.is_none())
                || (has_failed(group) && !is_loading)
        };
        let is_unlinked = |group: &&EngineGroup| group.wanted.as_ref().is_some_and(|wanted| wanted != model);
        let holds_up = |failure: &&PinFailure| {
            let mut behind = groups.iter().filter(|group| !has_it(group));
            behind.any(|group| {
                group.nodes.contains(&failure.node_id)
                    || (group.status == EngineStatus::Waiting && !is_loading)
            })
        };
        let is_everywhere = groups.iter().all(|group| has_it(&group) || is_starting(&group));
        if loaded > 0 && missing == 0 && is_everywhere && rollout.reloads_stopped.is_none() {
            Verdict::Loaded(starting)
        } else if let Some(group) = groups.iter().filter(has_failed).find(is_final) {
            Verdict::Failed(describe(group))
        } else if let Some(failure) = &rollout.reloads_stopped {
            Verdict::Failed(format!(
                "reloads have stopped after a failure of {failure}. {advice}"
            ))
        } else if details.engine_health.is_some_and(|health| health.budget_spent) {
            let why = format!("{BUDGET_SPENT}. {advice}");
            if is_loading || starting > 0 {
                Verdict::Waiting(why)
            } else {
                Verdict::Doubtful(why)
            }
        } else if let Some(group) = groups.iter().find(is_doubtful) {
            Verdict::Doubtful(describe(group))
        } else if let Some(failure) = current.failures.iter().find(holds_up) {
            Verdict::Doubtful(format!(
                "node {} cannot stage it: {}",
                failure.node_id, failure.error
            ))
        } else if self.count == 0 {
            Verdict::Doubtful(
                "no engine follows the pin. Run `mooncakectl follow` beside each, or read its log".into(),
            )
        } else if missing > 0 {
            let is_named = groups.iter().all(|group| group.count == group.nodes.len() as u64);
            let is_gone = |node: &&NodeId| is_named && groups.iter().all(|group| !group.nodes.contains(node));
            let gone = Vec::from_iter(self.nodes.iter().filter(is_gone));
            let place = if gone.is_empty() {
                String::new()
            } else {
                format!(" from {}", names(gone))
            };
            Verdict::Doubtful(format!(
                "{missing} of {} engines have disappeared{place}",
                self.count
            ))
        } else if let Some(group) = groups
            .iter()
            .filter(|group| !is_starting(group))
            .find(is_unlinked)
            .filter(|_| current.staged_nodes >= pin.nodes)
        {
            let nodes = names(&group.nodes);
            Verdict::Unlinked(match group.status {
                EngineStatus::Loading => format!(
                    "an engine on {nodes} is still loading an earlier version. Restart it if it hangs"
                ),
                _ => format!(
                    "an engine on {nodes} has not been offered it. If that lasts, check whether its node is cordoned, draining or no longer selected"
                ),
            })
        } else {
            let is_busy = |group: &&EngineGroup| !has_it(group) && !group.detail.is_empty();
            let example = groups.iter().filter(is_busy).min_by_key(|group| group.status);
            let example = example.map_or_default(|group| format!("; {}", describe(group)));
            Verdict::Waiting(format!("loaded by {loaded} of {present} engines{example}"))
        }
    }

    pub(crate) async fn wait_until_loaded(
        mut self,
        api: &Api,
        name: &str,
        model: &ModelRef,
    ) -> Result<(), Failure> {
        let (started, mut since, mut last_kind) = (Instant::now(), Instant::now(), None);
        let mut unreported_since = None;
        let mut meter = Meter::new(format!("mooncakectl: pin {name}"));
        loop {
            let details = api.pin(name).await?;
            let (
                PinDetails {
                    pin,
                    rollout,
                    versions,
                    ..
                },
                unreported_nodes,
            ) = (&details, details.unreported_nodes);
            let mut coming = pin.pending.iter().chain(&rollout.ahead);
            let mut verdict = if rollout.unconfirmed.is_some() && rollout.reloads_stopped.is_none() {
                Verdict::Doubtful(crate::output::unconfirmed::explanation(name))
            } else if pin.current.model_ref == *model {
                self.judge(&details)
            } else if !coming.any(|version| version.model_ref == *model) {
                Verdict::Failed(format!(
                    "it was superseded by {}",
                    label(versions, &pin.wanted().model_ref)
                ))
            } else if rollout.held {
                Verdict::Failed("it is held until `mooncakectl pin promote`".into())
            } else {
                Verdict::Waiting(super::output::progress(pin))
            };
            if unreported_nodes == 0 {
                unreported_since = None;
            } else if matches!(verdict, Verdict::Loaded(_) | Verdict::Doubtful(_))
                && unreported_since.get_or_insert_with(Instant::now).elapsed() < REPORT_GRACE
            {
                verdict = Verdict::Waiting("waiting for reconnecting nodes to report their engines".into());
            }
            let uncounted = pin.unavailable_nodes + unreported_nodes;
            let kind = Some(std::mem::discriminant(&verdict));
            if std::mem::replace(&mut last_kind, kind) != kind {
                since = Instant::now();
            }
            match verdict {
                Verdict::Loaded(starting) => {
                    if uncounted > 0 {
                        meter.note(&format!("warning: {uncounted} nodes are out of service. Engines on those that are offline are not counted"));
                    }
                    if starting > 0 {
                        meter.note(&format!("warning: {starting} engines are still starting, and get the version once they are up"));
                    }
                    return Ok(());
                }
                Verdict::Waiting(status) => meter.set_status(status),
                Verdict::Doubtful(_) | Verdict::Unlinked(_) if since.elapsed() < SHOW_DOUBT_AFTER => {}
                Verdict::Doubtful(why) if since.elapsed() < GRACE => meter.set_status(why),
                Verdict::Unlinked(why) if since.elapsed() < LINK_GRACE => meter.set_status(why),
                Verdict::Doubtful(why) | Verdict::Unlinked(why) | Verdict::Failed(why) => {
                    let why = format!("{} of pin {name} is not loaded: {why}", label(versions, model));
                    return Err(Failure::Job(escape(&why).into()));
                }
            }
            tokio::time::sleep((started.elapsed() / POLL_DIVISOR).clamp(MIN_POLL, MAX_POLL)).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn wait_for_engines_depends_only_on_the_awaited_version_and_notices_missing_engines() {
        let version = |revision: u8| json!({"model_id": "m", "revision": revision.to_string(), "format": "f", "provider": "p"});
        let group = |node: &str, status: &str, has: u8, wanted: u8| -> EngineGroup {
            let (has, wanted) = (version(has), version(wanted));
            let group = json!({"status": status, "model_ref": has, "wanted": wanted, "count": 1, "nodes": [node], "name": "e", "detail": "why"});
            serde_json::from_value(group).unwrap()
        };
        let failure =
            json!({"node_id": "c", "job_id": "j", "error": "full", "failed_jobs": 1, "retry_at": ""});
        let current = json!({"model_ref": version(2), "total_size_bytes": 1, "staged_nodes": 2, "failed_nodes": 1, "jobs": [], "failures": [failure]});
        let pin = json!({"name": "chat", "generation": 1, "updated_at": "", "status": "ready", "settings": {}, "nodes": 2,
            "unavailable_nodes": 0, "current": current, "pending": null, "previous": []});
        let (mut details, mut engines) = (
            serde_json::from_value::<PinDetails>(pin).unwrap(),
            Engines::default(),
        );
        let mut starting = group("b", "unreachable", 0, 2);
        starting.availability = Some(EngineAvailability::Starting);
        let done = group("a", "loaded", 2, 2);
        for (groups, expected) in [
            (vec![], "Doubtful(\"no engine"),
            (
                vec![done.clone(), group("b", "failed", 0, 1)],
                "Unlinked(\"an engine on b",
            ),
            (
                vec![done.clone(), group("b", "loading", 1, 2)],
                "Waiting(\"loaded by 1 of 2",
            ),
            (
                vec![done.clone(), group("b", "needs_restart", 1, 2)],
                "Failed(\"engine e on b: why",
            ),
            (
                vec![done.clone()],
                "Doubtful(\"1 of 2 engines have disappeared from b",
            ),
            (vec![done.clone(), group("b", "loaded", 2, 2)], "Loaded(0)"),
            (vec![done.clone(), starting.clone()], "Loaded(1)"),
            (vec![starting.clone(), starting], "Waiting(\"loaded by 0 of 2"),
            (
                vec![done.clone(), group("c", "loaded", 1, 1)],
                "Doubtful(\"node c cannot stage it: full",
            ),
        ] {
            details.engines = groups;
            let verdict = format!("{:?}", engines.judge(&details));
            assert!(verdict.starts_with(expected), "{verdict}");
        }
    }
}
