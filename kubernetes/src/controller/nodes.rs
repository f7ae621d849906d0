//! Copies Node labels to the masters, labels each Node with its ready pins, and removes the nodes of deleted Nodes.

use super::{
    Args, Context, Masters,
    tasks::{Limits, Tasks},
};
use crate::pin::{self, GROUP, Pin};
use k8s_openapi::api::core::v1::{self, ObjectReference};
use kube::{
    Api, ResourceExt,
    api::{NotUsed, Object, Patch, PatchParams},
    core::PartialObjectMeta,
    runtime::events::EventType,
};
use mooncake_proto::{
    api::{
        Fleet, LabelNode, Labels, MAX_LABELS_BYTES, MAX_NODE_LABELS, NodeStatus, ProblemCode, STILL_CHECKING,
    },
    ids::NodeId,
    labels::CORDONED,
};
use serde::Deserialize;
use serde_json::{Value, json};
use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
    time::Duration,
};

pub(crate) const ZONE_LABEL: &str = "topology.kubernetes.io/zone";
/// The label that distinguishes the nodes of this Kubernetes cluster from others that joined the same masters. The
/// chart sets it too.
const MARKER: &str = "mooncake.distribution/kubernetes";
/// The chart makes a node's id from the Node's name and this suffix.
const ID_SUFFIX: &str = ":50052";

const WRITES: Limits = Limits {
    concurrency: 16,
    timeout: Duration::from_secs(60),
    max_retry: Duration::from_secs(10),
    rest: Duration::from_secs(2),
};

/// The value of the label that a Node gets for each ready pin.
pub(crate) const READY_LABEL: &str = "ready";

pub(crate) type Node = Object<NodeSpec, NotUsed>;

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct NodeSpec {
    unschedulable: bool,
}

/// Whether the masters would match the selector with any of these Nodes, once it runs a client.
pub(crate) fn any_matches(nodes: &[Arc<Node>], selector: &Labels, args: &Args) -> bool {
    let selected = selector.keys().map(String::as_str).collect();
    nodes.iter().any(|node| {
        let labels = managed_labels(node, &args.driver, &args.rack_label, &selected);
        selector.iter().all(|(key, value)| labels.get(key) == Some(value))
    })
}

pub(crate) fn node_id(name: &str) -> String {
    format!("{name}{ID_SUFFIX}")
}

pub(crate) struct Work {
    ctx: Context,
    copies: Tasks,
    marks: Tasks,
    removals: Tasks,
}

impl Work {
    pub(crate) fn new(ctx: &Context) -> Self {
        // Label copies and removals are requested again after they have succeeded, and then change nothing, so repeat
        // them only rarely.
        let resting = |seconds| Limits {
            rest: Duration::from_secs(seconds),
            ..WRITES
        };
        Self {
            ctx: ctx.clone(),
            copies: Tasks::new("copy the Node's labels", resting(3600)),
            marks: Tasks::new("label the Node", WRITES),
            removals: Tasks::new("remove the node yet", resting(600)),
        }
    }

    pub(crate) fn round(
        &mut self,
        masters: &Arc<Masters>,
        fleet: &Fleet,
        pins: &[Arc<Pin>],
        objects: &[Arc<Node>],
    ) {
        let (ctx, args) = (&self.ctx, &self.ctx.args);
        let named = fleet
            .nodes
            .iter()
            .filter_map(|node| Some((node.node_id.as_str().strip_suffix(ID_SUFFIX)?, node)));
        let mut nodes = HashMap::<_, _>::from_iter(named);
        let selectors = fleet.pins.iter().flat_map(|pin| &pin.pin.settings.selector);
        let selected = BTreeSet::from_iter(selectors.flat_map(Labels::keys).map(String::as_str));
        let on_masters = fleet.pins.iter().map(|actual| actual.pin.name.clone());
        let known = BTreeSet::from_iter(on_masters.chain(pins.iter().map(|pin| pin::cluster_name(pin))));
        for object in objects {
            let (name, labels) = (object.name_any(), object.labels());
            let node = nodes.remove(&*name);
            let ready = node.map_or(&[][..], |node| &node.ready_pins);
            if let Some(patch) = pin_labels(object, &args.driver, ready, &known) {
                self.marks.want(&name, patch.to_string(), || {
                    mark(ctx.clone(), name.clone(), patch)
                });
            }
            if let Some(node) = node {
                self.copies.want(
                    &name,
                    (labels, object.spec.unschedulable, node.labels_version, &selected),
                    || {
                        let managed = managed_labels(object, &args.driver, &args.rack_label, &selected);
                        copy(masters.clone(), node_id(&name), managed)
                    },
                );
            }
        }
        for (name, node) in nodes
            .into_iter()
            .filter(|(_, node)| node.status != NodeStatus::Up)
        {
            let input = (node.status == NodeStatus::Down, node.labels_version);
            self.removals.want(name, input, || {
                remove(ctx.clone(), masters.clone(), name.to_owned())
            });
        }
        for tasks in [&mut self.copies, &mut self.marks, &mut self.removals] {
            tasks.sweep();
        }
    }
}

/// The patch that gives a Node one label for each ready pin. A pin whose name is no valid label gets none.
///
/// An annotation lists the labels that the controller set, and it changes no others. An earlier release kept no list, so the
/// label of a `known` pin counts too.
fn pin_labels(node: &Node, driver: &str, ready: &[String], known: &BTreeSet<String>) -> Option<Value> {
    let (prefix, annotation) = (format!("{driver}/"), format!("{driver}/labels"));
    let old_list = node.annotations().get(&annotation).map_or("", String::as_str);
    let listed = BTreeSet::from_iter(old_list.split(','));
    let labels = node.labels().iter();
    let present =
        BTreeMap::from_iter(labels.filter_map(|(key, value)| Some((key.strip_prefix(&prefix)?, value))));
    let is_own =
        |pin: &str, value: &str| listed.contains(pin) || (value == READY_LABEL && known.contains(pin));
    let wanted = BTreeSet::from_iter(ready.iter().map(String::as_str).filter(|pin| {
        pin.ends_with(|c: char| c.is_ascii_alphanumeric())
            && present.get(pin).is_none_or(|value| is_own(pin, value))
    }));
    let stale = present
        .iter()
        .filter(|(pin, value)| is_own(pin, value) && !wanted.contains(*pin));
    let missing = wanted
        .iter()
        .filter(|pin| present.get(*pin).is_none_or(|value| *value != READY_LABEL));
    let changes = stale
        .map(|(pin, _)| (pin, None))
        .chain(missing.map(|pin| (pin, Some(READY_LABEL))));
    let changes = BTreeMap::from_iter(changes.map(|(pin, value)| (format!("{prefix}{pin}"), value)));
    let list = Vec::from_iter(wanted).join(",");
    (!changes.is_empty() || list != old_list).then(|| {
        let list = Some(list).filter(|list| !list.is_empty());
        // Send the resource version, so that the patch cannot overwrite a list that this process has not seen yet.
        let version = node.resource_version();
        json!({"metadata": {"resourceVersion": version, "labels": changes, "annotations": {annotation: list}}})
    })
}

/// Returns the Node's labels to copy to the masters. If there are too many, those that pins select by come first, and
/// then short keys.
fn managed_labels(node: &Node, driver: &str, rack_label: &str, selected: &BTreeSet<&str>) -> Labels {
    // Do not copy the pins' own labels. A pin that selected by another pin's label could make both flap.
    let is_pin_label = |key: &str| {
        key.split_once('/')
            .is_some_and(|(prefix, _)| prefix == driver || prefix.ends_with(GROUP))
    };
    let labels = node.labels();
    let mut all = labels.clone();
    all.retain(|key, value| !(is_pin_label(key) && value == READY_LABEL));
    if node.spec.unschedulable {
        all.insert(CORDONED.into(), "true".into());
    }
    all.insert(MARKER.into(), "true".into());
    for (alias, key) in [("zone", ZONE_LABEL), ("rack", rack_label)] {
        if let Some(value) = labels.get(key) {
            all.entry(alias.into()).or_insert_with(|| value.clone());
        }
    }
    let mut all = Vec::from_iter(all);
    all.sort_by_key(|(key, _)| {
        (
            ![MARKER, CORDONED, "zone", "rack"].contains(&&**key),
            !selected.contains(&**key),
            key.len(),
        )
    });
    let mut bytes = 0;
    let fitting = all.into_iter().take(MAX_NODE_LABELS).take_while(|(key, value)| {
        bytes += key.len() + value.len();
        bytes <= MAX_LABELS_BYTES
    });
    fitting.collect()
}

async fn mark(ctx: Context, name: String, patch: Value) -> anyhow::Result<()> {
    Api::<PartialObjectMeta<v1::Node>>::all(ctx.client)
        .patch(&name, &PatchParams::default(), &Patch::Merge(patch))
        .await?;
    Ok(())
}

async fn copy(masters: Arc<Masters>, id: String, managed: Labels) -> anyhow::Result<()> {
    let node = NodeId(id.clone());
    if masters.labels(&node).await?.managed != managed {
        let request = LabelNode {
            managed: Some(managed),
            ..Default::default()
        };
        masters.label_node(&node, &request).await?;
        tracing::info!(node = id, "copied the Node's labels");
    }
    Ok(())
}

/// Removes a deleted Node's node from the masters. Its disk is gone, so a last copy does not block the removal, but is
/// reported first.
async fn remove(ctx: Context, masters: Arc<Masters>, name: String) -> anyhow::Result<()> {
    let id = node_id(&name);
    let node = NodeId(id.clone());
    let labels = masters.labels(&node).await?;
    if !labels.labels.contains_key(MARKER) {
        return Ok(());
    }
    match masters.remove_node(&node, false, false).await {
        Err(error) if error.is(ProblemCode::NodeInUse) && !error.has_fault(STILL_CHECKING) => {
            let lost = masters.remove_node(&node, true, true).await?.only_copies;
            if !lost.is_empty() {
                let models = Vec::from_iter(lost.iter().map(ToString::to_string)).join(", ");
                let text = format!(
                    "The deleted Node had the only copy in service of these models. Pins download theirs again: {models}"
                );
                tracing::warn!(
                    node = id,
                    models,
                    "a deleted Node had the only copy of some models"
                );
                ctx.event(&reference(name), EventType::Warning, "OnlyCopyLost", &text)
                    .await;
            }
            masters.remove_node(&node, true, false).await?;
        }
        other => drop(other?),
    }
    tracing::info!(node = id, "removed, because its Node was deleted");
    Ok(())
}

fn reference(name: String) -> ObjectReference {
    ObjectReference {
        api_version: Some("v1".into()),
        kind: Some("Node".into()),
        name: Some(name),
        ..ObjectReference::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn labels(text: &str) -> Labels {
        let pairs = text.split_whitespace().map(|pair| pair.split_once('=').unwrap());
        pairs.map(|(key, value)| (key.into(), value.into())).collect()
    }

    fn node(text: &str) -> Node {
        serde_json::from_value(
            json!({"metadata": {"labels": labels(text)}, "spec": {}, "status": {"phase": ""}}),
        )
        .unwrap()
    }

    #[test]
    fn node_gets_labels_for_its_ready_pins_and_loses_only_the_controllers_labels() {
        let patch = |text: &str, list: &str, ready: &[&str]| {
            let mut node = node(text);
            node.annotations_mut().insert("d/labels".into(), list.into());
            let ready = Vec::from_iter(ready.iter().map(|pin| pin.to_string()));
            let known = ready.iter().cloned().chain(["unlisted".into()]).collect();
            let patch = pin_labels(&node, "d", &ready, &known)?;
            Some(json!([
                patch["metadata"]["labels"],
                patch["metadata"]["annotations"]["d/labels"]
            ]))
        };
        let theirs = "d/enabled=true d/gpu=ready d/taken=x d.other/pin=ready pool=a";
        assert_eq!(
            patch(
                &format!("{theirs} d/kept=ready d/stale=ready d/edited=x d/unlisted=ready"),
                "edited,kept,stale",
                &["kept", "edited", "new", "taken", "invalid-"]
            ),
            Some(
                json!([{"d/stale": null, "d/unlisted": null, "d/edited": "ready", "d/new": "ready"}, "edited,kept,new"])
            )
        );
        assert_eq!(patch(&format!("{theirs} d/kept=ready"), "kept", &["kept"]), None);
        assert_eq!(patch("d/kept=ready", "", &["kept"]), Some(json!([{}, "kept"])));
        assert_eq!(
            patch("d/kept=ready", "kept", &[]),
            Some(json!([{"d/kept": null}, null]))
        );
    }

    #[test]
    fn zone_label_is_used_as_the_rack_unless_the_node_has_a_rack_label() {
        let managed = |text: &str| managed_labels(&node(text), "d", ZONE_LABEL, &BTreeSet::new());
        let zoned = format!("{ZONE_LABEL}=z {MARKER}=true");
        assert_eq!(
            managed(&format!("{zoned} d/pin=ready d/pool=a")),
            labels(&format!("{zoned} d/pool=a zone=z rack=z"))
        );
        assert_eq!(
            managed(&format!("{zoned} rack=r")),
            labels(&format!("{zoned} zone=z rack=r"))
        );
    }

    #[test]
    fn labels_that_pins_select_by_are_kept_when_there_are_too_many() {
        let long = "k".repeat(300);
        for value in ["v".into(), "v".repeat(63)] {
            let many = String::from_iter((0..400).map(|key| format!("feature/{key}={value} ")));
            let mut all = node(&format!("{many} {long}=v {ZONE_LABEL}=z"));
            all.spec.unschedulable = true;
            let managed = managed_labels(&all, "d", ZONE_LABEL, &[&*long].into());
            let bytes: usize = managed.iter().map(|(key, value)| key.len() + value.len()).sum();
            assert!((200..=MAX_NODE_LABELS).contains(&managed.len()) && bytes <= MAX_LABELS_BYTES);
            assert!(
                [&*long, "rack", MARKER, CORDONED]
                    .iter()
                    .all(|key| managed.contains_key(*key))
            );
        }
    }
}
