//! Carries out the plans for Pins.

use super::{
    Context, Masters, REQUEST_TIMEOUT,
    nodes::{self, Node, READY_LABEL},
    pin_plan::{self, Policy, Refusal, Request, UNAVAILABLE, owner},
    pin_status,
    tasks::{Limits, Tasks},
};
use crate::pin::{self, Pin, READY, STAGED, STAGING, Status, WAITING_FOR_NODES};
use k8s_openapi::{apimachinery::pkg::apis::meta::v1::Time, jiff::Timestamp};
use kube::{
    Resource, ResourceExt,
    api::{Patch, PatchParams, PostParams},
    runtime::events::EventType,
};
use mooncake_api_client::Error;
use mooncake_proto::api::{Fleet, Labels, NodeStatus, PinApplied, PinDetails, ProblemCode, WarningCode};
use mooncake_runtime::task::spawn;
use serde_json::json;
use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
    time::Duration,
};

const WRITES: Limits = Limits {
    concurrency: 8,
    timeout: Duration::from_secs(60),
    max_retry: Duration::from_secs(30),
    rest: Duration::from_secs(2),
};
/// The limits for applying Pins. Retries back off far, because each one contacts the source again.
const APPLIES: Limits = Limits {
    // The leader runs 8 listings at a time, so leave some for its other callers.
    concurrency: 6,
    timeout: mooncake_proto::LISTING_TIMEOUT.saturating_add(REQUEST_TIMEOUT.saturating_mul(6)),
    max_retry: Duration::from_secs(300),
    ..WRITES
};

pub(crate) struct Work {
    ctx: Context,
    applies: Tasks,
    reports: Tasks,
    deletions: Tasks,
}

fn finalizer(pin: &Pin) -> String {
    format!("{}/pin", pin::driver(pin))
}

impl Work {
    pub(crate) fn new(ctx: &Context) -> Self {
        Self {
            ctx: ctx.clone(),
            applies: Tasks::new("apply the Pin", APPLIES),
            reports: Tasks::new("update the Pin object", WRITES),
            deletions: Tasks::new("delete the pin", WRITES),
        }
    }

    pub(crate) fn round(
        &mut self,
        masters: &Arc<Masters>,
        fleet: &Fleet,
        pins: &[Arc<Pin>],
        nodes: &[Arc<Node>],
    ) {
        let ctx = self.ctx.clone();
        let policy = Policy {
            sources: &ctx.args.sources,
            namespace: ctx.client.default_namespace(),
        };
        let by_name = HashMap::<_, _>::from_iter(fleet.pins.iter().map(|actual| (&actual.pin.name, actual)));
        let has_client = fleet.nodes.iter().any(|node| node.status == NodeStatus::Up);
        for pin in pins {
            let name = pin::cluster_name(pin);
            let actual = by_name.get(&name).copied();
            if pin.metadata.deletion_timestamp.is_some() {
                self.finalize(pin, actual, nodes);
                continue;
            }
            let refusal = match policy.plan(pin, actual) {
                Ok(None) => None,
                Err(refusal) => Some(refusal),
                // The masters have lost the pin. Report that in the status first, because listing the source again can
                // take minutes.
                Ok(Some(_)) if actual.is_none() && pin_plan::in_effect(pin).is_some() => None,
                Ok(Some(request)) if request.needs_node() && !has_client => Some(Refusal::new(
                    WAITING_FOR_NODES,
                    "no client is running, so the source has not been read yet. The first node that joins reads it",
                )),
                Ok(Some(request)) => {
                    let input = (pin.uid(), pin.metadata.generation);
                    let work = || apply(ctx.clone(), masters.clone(), Pin::clone(pin), request);
                    match self.applies.want(&name, input, work).and_then(refusal) {
                        None => continue,
                        refusal => refusal,
                    }
                }
            };
            let has_node = |selector: &Labels| nodes::any_matches(nodes, selector, &ctx.args);
            let status = Status {
                versions: pin_status::mountable(policy, pin, actual),
                ..pin_status::status(pin, actual, refusal.as_ref(), has_node, &now())
            };
            self.report(pin, pin_status::with_engines(pin, status, actual, &now()));
        }

        let wanted = HashSet::<_>::from_iter(
            pins.iter()
                .filter(|pin| !policy.is_withdrawn(pin))
                .map(|pin| owner(pin)),
        );
        let prefix = format!("{}/", ctx.args.driver);
        for PinDetails { pin, owner, .. } in &fleet.pins {
            if let Some(owner) = owner
                .as_ref()
                .filter(|owner| owner.starts_with(&prefix) && !wanted.contains(*owner))
            {
                let work = || delete(masters.clone(), pin.name.clone(), owner.clone(), pin.generation);
                self.deletions.want(&pin.name, pin.generation, work);
            }
        }
        self.sweep();
    }

    /// While the masters are unreachable, reports that in the status of new and edited Pins. The others keep their
    /// status, because their volumes still work.
    pub(crate) fn round_without_masters(&mut self, pins: &[Arc<Pin>], error: &str) {
        for pin in pins {
            if pin.status.as_ref().map(|status| status.observed_generation) != pin.metadata.generation {
                self.report(
                    pin,
                    pin_status::with_conditions(pin, false, UNAVAILABLE, error, &now()),
                );
            }
        }
        self.sweep();
    }

    fn sweep(&mut self) {
        for tasks in [&mut self.applies, &mut self.reports, &mut self.deletions] {
            tasks.sweep();
        }
    }

    fn report(&mut self, pin: &Pin, status: Status) {
        if pin.status.as_ref() != Some(&status) {
            let work = || report(self.ctx.clone(), pin.clone(), status);
            self.reports
                .want(&pin::cluster_name(pin), pin.resource_version(), work);
        }
    }

    /// Removes the Pin's finalizer once its pin on the masters and its Node labels are gone.
    fn finalize(&mut self, pin: &Pin, actual: Option<&PinDetails>, nodes: &[Arc<Node>]) {
        let name = pin::cluster_name(pin);
        let label = pin::node_label(pin);
        let is_gone = match actual {
            Some(actual) => actual.owner != Some(owner(pin)),
            None => !nodes.iter().any(|node| {
                node.labels()
                    .get(&label)
                    .is_some_and(|value| value == READY_LABEL)
            }),
        };
        let mut others = pin.finalizers().to_vec();
        others.retain(|other| *other != finalizer(pin));
        if is_gone && others.len() < pin.finalizers().len() {
            let (ctx, object) = (self.ctx.clone(), pin.clone());
            let work = || async move { set_finalizers(&ctx, &object, others).await.map(drop) };
            self.reports.want(&name, pin.resource_version(), work);
        }
    }
}

/// Converts a failed apply to the refusal that the status shows. A conflict gives none, because it only means that the
/// cache was stale.
fn refusal(error: &anyhow::Error) -> Option<Refusal> {
    match (error.downcast_ref::<Refusal>(), error.downcast_ref()) {
        (Some(refusal), _) => Some(refusal.clone()),
        (_, Some(kube::Error::Api(status))) if status.is_conflict() => None,
        _ => Some(Refusal::new(UNAVAILABLE, format!("{error:#}"))),
    }
}

fn now() -> Time {
    Time(Timestamp::now())
}

async fn apply(
    ctx: Context,
    masters: Arc<Masters>,
    mut pin: Pin,
    mut request: Request,
) -> anyhow::Result<()> {
    if !pin.finalizers().contains(&finalizer(&pin)) {
        pin = set_finalizers(&ctx, &pin, [pin.finalizers(), &[finalizer(&pin)]].concat()).await?;
    }
    let mut ignored_base = None;
    let send = async {
        if let Some(base) = request.base.take() {
            match &masters.find_bases(&base).await?[..] {
                [] => ignored_base = Some(base),
                [only] => request.body.base = Some(only.clone()),
                several => {
                    let versions = Vec::from_iter(several.iter().map(ToString::to_string)).join(", ");
                    return Err(Error::Invalid(format!(
                        "base {base:?} is ambiguous. Name one of {versions}"
                    )));
                }
            }
        }
        // Fall back to the commit only if the source no longer resolves to the lost version. A request by commit would
        // leave the masters without the name of the branch or tag.
        if let Some((model, at_commit)) = request.lost.take() {
            let mut trial = request.body.clone();
            trial.dry_run = true;
            let is_same = |trial: PinApplied| trial.pin.wanted().model_ref.to_string() == model;
            if !masters.apply_pin(&trial).await.is_ok_and(is_same) {
                request.body.source = Some(at_commit);
            }
        }
        let applied = masters.apply_pin(&request.body).await?;
        if let Some(version) = request.confirms.take() {
            let confirmation = mooncake_proto::api::ConfirmPin {
                version: Some(version),
                if_generation: Some(applied.pin.generation),
            };
            masters.confirm_pin(&applied.pin.name, &confirmation).await?;
        }
        Ok(applied)
    };
    let applied = send.await.map_err(|error| match error {
        // The pin changed after this round read it.
        _ if error.is(ProblemCode::PinConflict) => Refusal::new("Conflict", error),
        Error::Unreachable(_) => Refusal::new(UNAVAILABLE, error),
        _ => Refusal::new("Refused", error),
    })?;
    tracing::info!(pin = applied.pin.name, outcome = ?applied.outcome, "applied");
    // Missing nodes need no event, because the status reports them for as long as they are missing.
    for warning in applied
        .warnings
        .iter()
        .filter(|warning| !warning.is(WarningCode::MissingNodes))
    {
        notify(&ctx, &pin, EventType::Warning, "SourceWarning", &warning.detail).await;
    }
    if let Some(base) = ignored_base {
        let text = format!("the base {base:?} is ignored: there is no such model");
        notify(&ctx, &pin, EventType::Warning, "SourceWarning", &text).await;
    }
    let mut actual = PinDetails::new(applied.pin, request.body.keep_last_copy == Some(true));
    actual.owner = Some(owner(&pin));
    if let Some(change) = request.record(&mut pin, &actual) {
        notify(&ctx, &pin, EventType::Warning, "VersionChanged", &change).await;
    }
    // This status is provisional. The next round also knows whether the pool is scaled to zero, and which versions are
    // gone.
    let status = pin_status::status(&pin, Some(&actual), None, |_| true, &now());
    report(ctx, pin, status).await
}

/// Writes the Pin's status. Fails if the object has changed since it was read.
async fn report(ctx: Context, mut pin: Pin, status: Status) -> anyhow::Result<()> {
    let earlier = pin.status.as_ref().and_then(|earlier| earlier.condition(READY));
    let change = status.condition(READY).cloned().filter(|ready| {
        earlier.is_none_or(|old| {
            (&old.reason, old.observed_generation) != (&ready.reason, ready.observed_generation)
        })
    });
    pin.status = Some(status);
    let write = async move {
        let api = pin::api(&ctx.client, pin::namespace(&pin));
        api.replace_status(&pin.name_any(), &PostParams::default(), &pin)
            .await?;
        if let Some(ready) = change {
            let kind = match &*ready.reason {
                STAGED | STAGING | WAITING_FOR_NODES => EventType::Normal,
                _ => EventType::Warning,
            };
            notify(&ctx, &pin, kind, &ready.reason, &ready.message).await;
        }
        anyhow::Ok(())
    };
    // Use a separate task, because the round that sees the new status cancels this function, and the event must not be
    // lost.
    spawn(tokio::time::timeout(WRITES.timeout, write)).await??
}

async fn notify(ctx: &Context, pin: &Pin, kind: EventType, reason: &str, text: &str) {
    ctx.event(&pin.object_ref(&pin::resource()), kind, reason, text)
        .await;
}

/// Replaces the Pin's finalizers. Fails if the object has changed since it was read.
async fn set_finalizers(ctx: &Context, pin: &Pin, finalizers: Vec<String>) -> anyhow::Result<Pin> {
    let patch = json!({"metadata": {"resourceVersion": pin.resource_version(), "finalizers": finalizers}});
    let api = pin::api(&ctx.client, pin::namespace(pin));
    Ok(api
        .patch(&pin.name_any(), &PatchParams::default(), &Patch::Merge(patch))
        .await?)
}

async fn delete(masters: Arc<Masters>, name: String, owner: String, generation: u64) -> anyhow::Result<()> {
    masters.delete_pin(&name, Some((&owner, generation))).await?;
    tracing::info!(pin = name, "deleted");
    Ok(())
}
