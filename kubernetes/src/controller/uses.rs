//! Tells the masters on which nodes pods use each version of a Pin, so that those nodes fetch and keep it.

use super::{
    Masters,
    nodes::node_id,
    pin_plan::{owner, versions},
    tasks::{Limits, Tasks},
};
use crate::{
    pin::{self, Pin},
    reference::{self, ModelReference},
};
use kube::api::Object;
use mooncake_proto::{
    api::{Fleet, MAX_PIN_USES, PinDetails, PinUse, VersionUse},
    ids::{ModelRef, NodeId},
};
use serde::Deserialize;
use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
    time::Duration,
};

/// The field selector for the pods that have a node and have not ended.
pub(crate) const POD_FIELDS: &str = "spec.nodeName!=,status.phase!=Succeeded,status.phase!=Failed";

const WRITES: Limits = Limits {
    concurrency: 8,
    timeout: Duration::from_secs(60),
    max_retry: Duration::from_secs(30),
    rest: Duration::from_secs(2),
};

pub(crate) type Pod = Object<PodSpec, PodStatus>;

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct PodSpec {
    node_name: String,
    volumes: Vec<Volume>,
}

#[derive(Clone, Debug, Deserialize)]
struct Volume {
    csi: Option<CsiVolume>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct CsiVolume {
    driver: String,
    volume_attributes: BTreeMap<String, String>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct PodStatus {
    phase: String,
}

/// One volume of one pod.
#[derive(Clone)]
struct Claim<'a> {
    node: &'a NodeId,
    source: Option<Cow<'a, str>>,
    is_waiting: bool,
}

type InUse<'a> = BTreeMap<&'a ModelRef, BTreeSet<&'a NodeId>>;

/// The pods' volumes by namespace and Pin name. The name is `None` for volumes that give a registry reference instead.
type Claims<'a> = HashMap<(&'a str, Option<&'a str>), Vec<Claim<'a>>>;

/// The Pin and the source that each of the pod's volumes names. A volume with a reference names no Pin.
pub(crate) fn volumes<'a>(
    pod: &'a Pod,
    driver: &'a str,
) -> impl Iterator<Item = (Option<&'a str>, Option<&'a str>)> {
    pod.spec.volumes.iter().filter_map(move |volume| {
        let csi = volume.csi.as_ref().filter(|csi| csi.driver == driver)?;
        let attribute = |key: &str| csi.volume_attributes.get(key).map(String::as_str);
        match attribute("pin") {
            Some(name) => Some((Some(name), attribute("source"))),
            None => Some((None, Some(attribute(reference::ATTRIBUTE)?))),
        }
    })
}

/// Collects the volumes of the pods on `known` nodes. The masters would ignore any other node.
fn claims<'a>(pods: &'a [Arc<Pod>], driver: &'a str, known: impl Iterator<Item = &'a NodeId>) -> Claims<'a> {
    let known = HashMap::<_, _>::from_iter(known.map(|id| (id.as_str(), id)));
    let mut claims = HashMap::<_, Vec<_>>::new();
    for pod in pods
        .iter()
        .filter(|pod| pod.metadata.deletion_timestamp.is_none())
    {
        let Some(&node) = known.get(&*node_id(&pod.spec.node_name)) else {
            continue;
        };
        let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
        let is_waiting = pod.status.as_ref().is_none_or(|status| status.phase != "Running");
        for (name, source) in volumes(pod, driver) {
            claims.entry((namespace, name)).or_default().push(Claim {
                node,
                source: source.map(Cow::from),
                is_waiting,
            });
        }
    }
    claims
}

/// The volumes that name the Pin, and those whose reference is one of its sources.
fn claims_on<'a>(pin: &'a Pin, claims: &Claims<'a>) -> Vec<Claim<'a>> {
    let with = |name| {
        claims
            .get(&(pin::namespace(pin), name))
            .into_iter()
            .flatten()
            .cloned()
    };
    let referring = with(None).filter_map(|claim| {
        let source = ModelReference::parse(claim.source.as_deref()?)
            .ok()?
            .source_in(pin)?;
        Some(Claim {
            source: Some(source.into()),
            ..claim
        })
    });
    with(Some(pin.metadata.name.as_deref().unwrap_or_default()))
        .chain(referring)
        .collect()
}

/// Returns the nodes on which each version is in use. A volume whose source is not kept counts as using the current
/// version, so its node is already selected when that source arrives.
fn in_use<'a>(pin: &Pin, actual: &'a PinDetails, claims: &[Claim<'a>]) -> InUse<'a> {
    let kept = HashMap::<_, _>::from_iter(versions(actual).map(|model| (model.to_string(), model)));
    let named = |source: &str| kept.get(&pin.status.as_ref()?.model_of(source)?).copied();
    // If the pin has no `count`, a running pod's use of the current version need not be reported. The pin selects that
    // pod's node anyway, and stages the version there again if it is lost.
    let has_count = actual.pin.settings.count.is_some();
    let is_other = |model: &ModelRef| *model != actual.pin.current.model_ref;
    let needed = claims.iter().filter(|claim| {
        claim.is_waiting || has_count || claim.source.as_deref().and_then(named).is_some_and(is_other)
    });
    // Waiting pods come first, because they cannot start without their version.
    let ranked = BTreeSet::from_iter(needed.map(|claim| {
        let model = claim.source.as_deref().and_then(named);
        (
            !claim.is_waiting,
            claim.node,
            model.unwrap_or(&actual.pin.current.model_ref),
        )
    }));
    let mut in_use = InUse::new();
    for (_, node, model) in ranked.into_iter().take(MAX_PIN_USES) {
        in_use.entry(model).or_default().insert(node);
    }
    in_use
}

pub(crate) struct Work {
    posts: Tasks,
}

impl Work {
    pub(crate) fn new() -> Self {
        Self {
            posts: Tasks::new("tell the masters where pods use the pin", WRITES),
        }
    }

    pub(crate) fn round(
        &mut self,
        masters: &Arc<Masters>,
        fleet: &Fleet,
        pins: &[Arc<Pin>],
        pods: &[Arc<Pod>],
        driver: &str,
    ) {
        let claims = claims(pods, driver, fleet.nodes.iter().map(|node| &node.node_id));
        let by_owner = HashMap::<_, _>::from_iter(pins.iter().map(|pin| (owner(pin), pin)));
        for actual in &fleet.pins {
            let Some(pin) = actual.owner.as_ref().and_then(|owner| by_owner.get(owner)) else {
                continue;
            };
            let wanted = in_use(pin, actual, &claims_on(pin, &claims));
            let stored = actual.rollout.in_use.iter();
            if wanted != InUse::from_iter(stored.map(|used| (&used.model_ref, used.nodes.iter().collect()))) {
                let work = || post(masters.clone(), actual.pin.name.clone(), request(&wanted));
                self.posts.want(&actual.pin.name, &wanted, work);
            }
        }
        self.posts.sweep();
    }
}

fn request(in_use: &InUse<'_>) -> PinUse {
    let mut request = PinUse::default();
    for (&model, nodes) in in_use {
        let nodes = nodes.iter().copied().cloned().collect();
        request.versions.push(VersionUse {
            model_ref: model.clone(),
            nodes,
        });
    }
    request
}

async fn post(masters: Arc<Masters>, name: String, request: PinUse) -> anyhow::Result<()> {
    masters.set_pin_use(&name, &request).await?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::controller::pin_plan::tests::updating;
    use serde_json::{Value, json};

    fn pod(node: &str, phase: &str, attributes: Value) -> Pod {
        let volumes = json!([{"emptyDir": {}}, {"csi": {"driver": "d", "volumeAttributes": attributes}}]);
        let spec = json!({"nodeName": node, "volumes": volumes});
        serde_json::from_value(
            json!({"metadata": {"namespace": "team"}, "spec": spec, "status": {"phase": phase}}),
        )
        .unwrap()
    }

    /// Returns each use as `REVISION NODE`, for the Pin team/chat, which is updating from revision 1 to 2.
    fn used(pods: Vec<Pod>, count: Option<u32>) -> Vec<String> {
        let (pin, mut actual) = updating();
        actual.pin.settings.count = count;
        let pods = Vec::from_iter(pods.into_iter().map(Arc::new));
        let names = pods.iter().map(|pod| &pod.spec.node_name);
        let known = Vec::from_iter(
            names
                .filter(|name| *name != "unknown")
                .map(|name| NodeId(node_id(name))),
        );
        let claims = claims(&pods, "d", known.iter());
        let versions = request(&in_use(&pin, &actual, &claims_on(&pin, &claims))).versions;
        let pairs = versions.iter().flat_map(|used| {
            let revision = &used.model_ref.revision;
            used.nodes
                .iter()
                .map(move |node| format!("{revision} {node}").replace(":50052", ""))
        });
        pairs.collect()
    }

    #[test]
    fn a_pod_uses_the_version_that_its_volume_names() {
        let chat = || json!({"pin": "chat"});
        let (mut foreign, mut deleted) = (pod("x", "Pending", chat()), pod("y", "Pending", chat()));
        foreign.metadata.namespace = Some("other".into());
        deleted.metadata.deletion_timestamp = serde_json::from_value(json!("2026-01-01T00:00:00Z")).unwrap();
        let pods = vec![
            pod("a", "Pending", chat()),
            pod("b", "Pending", json!({"pin": "chat", "source": "hf://org/new"})),
            pod("c", "Pending", json!({"pin": "chat", "source": "hf://org/later"})),
            pod("d", "Running", json!({"pin": "chat", "source": "hf://org/m"})),
            pod("e", "Running", json!({"pin": "chat", "source": "hf://org/new"})),
            pod("z", "Pending", json!({"pin": "another"})),
            pod("unknown", "Pending", chat()),
            foreign,
            deleted,
        ];
        assert_eq!(used(pods.clone(), None), ["1 a", "1 c", "2 b", "2 e"]);
        assert_eq!(used(pods, Some(1)), ["1 a", "1 c", "1 d", "2 b", "2 e"]);
    }

    #[test]
    fn pod_with_an_oci_reference_uses_the_pins_of_its_namespace_with_that_source() {
        let pods = [Arc::new(pod(
            "a",
            "Pending",
            json!({reference::ATTRIBUTE: "host/m:v1"}),
        ))];
        let node = NodeId(node_id("a"));
        let claims = claims(&pods, "d", [&node].into_iter());
        for (namespace, source, expected) in [
            ("team", "oci://host/m:v1", 1),
            ("team", "oci://host/m:v2", 0),
            ("other", "oci://host/m:v1", 0),
        ] {
            let pin = pin::tests::pin(namespace, "chat", json!({"source": source}));
            assert_eq!(claims_on(&pin, &claims).len(), expected, "{namespace} {source}");
        }
    }

    #[test]
    fn pending_pod_is_still_reported_when_a_pin_has_more_pods_than_can_be_reported() {
        let running = (0..MAX_PIN_USES).map(|n| pod(&format!("n{n}"), "Running", json!({"pin": "chat"})));
        let used = used(
            running
                .chain([pod("z", "Pending", json!({"pin": "chat"}))])
                .collect(),
            Some(1),
        );
        assert_eq!((used.len(), used.last().unwrap().as_str()), (MAX_PIN_USES, "1 z"));
    }
}
