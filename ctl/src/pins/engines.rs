//! `--until-loaded`: waits until every engine that follows a pin has a version.

use super::output::label;
use crate::{
    api::Api,
    error::Failure,
    output::{meter::Meter, names},
};
use mooncake_proto::{
    api::{ENGINE_REPORT_INTERVAL, EngineGroup, EngineStatus, PinDetails},
    ids::{ModelRef, NodeId},
    text::escape,
};
use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

/// The pause between two looks is this part of the time so far, within these bounds.
const POLL_DIVISOR: u32 = 20;
const MIN_POLL: Duration = Duration::from_millis(25);
const MAX_POLL: Duration = Duration::from_millis(200);
/// Engines are missing for less than this when the leader changes or a node restarts.
const GRACE: Duration = ENGINE_REPORT_INTERVAL.saturating_add(Duration::from_secs(3));

/// The engines that have been seen to follow a pin.
#[derive(Default)]
pub struct Engines {
    count: u64,
    /// As far as the masters name them.
    nodes: BTreeSet<NodeId>,
}

#[derive(Debug, PartialEq)]
enum Verdict {
    Loaded,
    Waiting(String),
    /// A failure, if it lasts.
    Doubtful(String),
    Failed(String),
}

impl Engines {
    /// Call it before the change, so that an engine which disappears meanwhile is missed.
    pub async fn if_awaited(api: &Api, pin: &str, is_awaited: bool) -> Result<Option<Self>, Failure> {
        let mut engines = Self::default();
        if is_awaited && let Some(details) = api.find_pin(pin).await? {
            engines.add(&details.engines);
        }
        Ok(is_awaited.then_some(engines))
    }

    /// Returns how many the groups have.
    fn add(&mut self, groups: &[EngineGroup]) -> u64 {
        let count = groups.iter().map(|group| group.count).sum();
        self.count = self.count.max(count);
        self.nodes
            .extend(groups.iter().flat_map(|group| group.nodes.clone()));
        count
    }

    /// `model` is the pin's current version.
    fn judge(&mut self, model: &ModelRef, groups: &[EngineGroup], stopped: Option<&str>) -> Verdict {
        let present = self.add(groups);
        let has_it = |group: &&EngineGroup| {
            group.status == EngineStatus::Loaded && group.model_ref.as_ref() == Some(model)
        };
        let loaded: u64 = groups.iter().filter(has_it).map(|group| group.count).sum();
        let describe = |group: &EngineGroup| {
            format!(
                "engine {} on {}: {}",
                group.name,
                names(&group.nodes),
                group.detail
            )
        };
        let is_doubtful = |group: &&EngineGroup| {
            // An older `follow` does not say which version it has failed with.
            group.status == EngineStatus::Unreachable || (group.has_failed() && group.wanted.is_none())
        };
        if loaded > 0 && loaded == self.count {
            Verdict::Loaded
        } else if let Some(group) = groups
            .iter()
            .find(|group| group.has_failed() && group.wanted.as_ref() == Some(model))
        {
            Verdict::Failed(describe(group))
        } else if let Some(failure) = stopped {
            Verdict::Failed(format!(
                "reloads have stopped after a failure of {failure}. Roll back, or run `mooncakectl pin update --resume-reloads`"
            ))
        } else if let Some(group) = groups.iter().find(is_doubtful) {
            Verdict::Doubtful(describe(group))
        } else if self.count == 0 {
            Verdict::Doubtful("no engine follows the pin. Run `mooncakectl follow` beside each".into())
        } else if present < self.count {
            let is_named = groups.iter().all(|group| group.count == group.nodes.len() as u64);
            let is_gone = |node: &&NodeId| is_named && groups.iter().all(|group| !group.nodes.contains(node));
            let gone = Vec::from_iter(self.nodes.iter().filter(is_gone));
            let place = if gone.is_empty() {
                String::new()
            } else {
                format!(" from {}", names(gone))
            };
            Verdict::Doubtful(format!(
                "{} of {} engines have disappeared{place}",
                self.count - present,
                self.count
            ))
        } else {
            Verdict::Waiting(format!("loaded by {loaded} of {present} engines"))
        }
    }

    pub async fn wait_until_loaded(mut self, api: &Api, name: &str, model: &ModelRef) -> Result<(), Failure> {
        let (started, mut doubted_since) = (Instant::now(), None);
        let mut meter = Meter::new(format!("mooncakectl: pin {name}"));
        loop {
            let PinDetails {
                pin,
                rollout,
                engines,
                versions,
                ..
            } = api.pin(name).await?;
            let mut coming = pin.pending.iter().chain(&rollout.ahead);
            let verdict = if pin.current.model_ref == *model {
                self.judge(model, &engines, rollout.reloads_stopped.as_deref())
            } else if !coming.any(|version| version.model_ref == *model) {
                Verdict::Failed(format!(
                    "it was superseded by {}",
                    label(&versions, &pin.wanted().model_ref)
                ))
            } else if rollout.held {
                Verdict::Failed("it is held until `mooncakectl pin promote`".into())
            } else {
                Verdict::Waiting(super::output::progress(&pin))
            };
            match verdict {
                Verdict::Loaded => return Ok(()),
                Verdict::Waiting(status) => {
                    doubted_since = None;
                    meter.set_status(status);
                }
                Verdict::Doubtful(_) if doubted_since.get_or_insert_with(Instant::now).elapsed() < GRACE => {}
                Verdict::Doubtful(why) | Verdict::Failed(why) => {
                    let why = format!("{} of pin {name} is not loaded: {why}", label(&versions, model));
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
    fn only_the_awaited_version_decides_and_a_missing_engine_is_missed() {
        let version = |revision: u8| json!({"model_id": "m", "revision": revision.to_string(), "format": "f", "provider": "p"});
        let group = |node: &str, status: &str, has: u8, wanted: u8| -> EngineGroup {
            let (has, wanted) = (version(has), version(wanted));
            let group = json!({"status": status, "model_ref": has, "wanted": wanted, "count": 1, "nodes": [node], "name": "e", "detail": "why"});
            serde_json::from_value(group).unwrap()
        };
        let (model, mut engines) = (serde_json::from_value(version(2)).unwrap(), Engines::default());
        let done = group("a", "loaded", 2, 2);
        for (groups, expected) in [
            (vec![], "Doubtful(\"no engine"),
            (
                vec![done.clone(), group("b", "failed", 0, 1)],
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
            (vec![done.clone(), group("b", "loaded", 2, 2)], "Loaded"),
        ] {
            let verdict = format!("{:?}", engines.judge(&model, &groups, None));
            assert!(verdict.starts_with(expected), "{verdict}");
        }
    }
}
