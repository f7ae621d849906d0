//! Decides which version a volume gets.

use crate::{
    pin::{self, Pin, READY, STAGED, WAITING_FOR_NODES},
    reference::{self, ModelReference},
};
use mooncake_proto::{
    names::{Entry, NodeCatalog},
    text::cut,
};
use std::collections::BTreeMap;

/// The kubelet sets the volume attributes with this prefix, and a pod cannot override them.
const KUBELET_PREFIX: &str = "csi.storage.k8s.io/";

/// What a pod asks for.
#[derive(Debug, PartialEq)]
pub(crate) enum Wanted {
    Pin(PinVolume),
    Reference(ReferenceVolume),
    /// Any model or pin of the node, as for `mooncakectl wait`.
    Model(String),
}

#[derive(Debug, PartialEq)]
pub(crate) struct PinVolume {
    pub namespace: String,
    pub name: String,
    /// The source that selects one of the versions that the Pin keeps.
    source: Option<String>,
    /// Whether the volume also gets the Pin's later versions.
    pub follows: bool,
}

/// A volume that gets whichever Pin of its namespace has this source.
#[derive(Debug, PartialEq)]
pub(crate) struct ReferenceVolume {
    pub namespace: String,
    reference: ModelReference,
}

impl Wanted {
    /// Parses a volume's attributes. Only pods of `own_namespace`, which could mount the store anyway, may name a
    /// model.
    pub(crate) fn parse(
        mut attributes: BTreeMap<String, String>,
        own_namespace: &str,
    ) -> Result<Self, String> {
        let namespace = attributes.remove(&format!("{KUBELET_PREFIX}pod.namespace"));
        let namespace =
            namespace.ok_or("the request names no pod. Set podInfoOnMount in the CSIDriver object")?;
        if let Some(text) = attributes.remove(reference::ATTRIBUTE) {
            attributes.retain(|key, value| {
                !(key.starts_with(KUBELET_PREFIX) || (key == reference::TYPE_ATTRIBUTE && value == "image"))
            });
            if let Some(key) = attributes.keys().next() {
                return Err(format!(
                    "remove the volume attribute {:?}. With {}, the Pin decides the rest",
                    cut(key),
                    reference::ATTRIBUTE
                ));
            }
            let reference = ModelReference::parse(&text)?;
            return Ok(Self::Reference(ReferenceVolume { namespace, reference }));
        }
        let [pin, source, model, follow] =
            ["pin", "source", "model", "follow"].map(|key| attributes.remove(key));
        if let Some(key) = attributes.keys().find(|key| !key.starts_with(KUBELET_PREFIX)) {
            return Err(format!(
                "unknown volume attribute {:?}. Use pin, and optionally source or follow",
                cut(key)
            ));
        }
        let follows = match follow.as_deref() {
            None | Some("false") => false,
            Some("true") if pin.is_some() && source.is_none() => true,
            Some(_) => {
                return Err("follow must be \"true\" or \"false\". It needs pin, and excludes source".into());
            }
        };
        let is_name = |text: &str| {
            (1..=253).contains(&text.len())
                && text
                    .bytes()
                    .all(|b| matches!(b, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'.'))
        };
        match (pin, model) {
            (Some(name), None) if is_name(&name) => Ok(Self::Pin(PinVolume {
                namespace,
                name,
                source,
                follows,
            })),
            (Some(name), None) => Err(format!(
                "{:?} is not the name of a Pin. A pod can mount only a Pin of its own namespace, {namespace}",
                cut(&name)
            )),
            (None, Some(model)) if namespace == own_namespace && source.is_none() => Ok(Self::Model(model)),
            _ => Err(format!(
                "set volumeAttributes.pin to the name of a Pin in namespace {namespace}"
            )),
        }
    }
}

/// The version that `mooncakectl wait` would print, or the reason to keep waiting.
pub(crate) fn of_model<'a>(name: &str, catalog: &'a NodeCatalog) -> Result<&'a Entry, String> {
    let versions = catalog.locate_all(name).unwrap_or_default();
    let found = versions.first().copied();
    if found.is_some_and(|version| version.needs_others && (version.is_pulled() || versions.len() > 1)) {
        return Err(format!(
            "waiting for {:?}: it was staged in parts, which a volume cannot join. Distribute or pin all of it",
            cut(name)
        ));
    }
    intact(found.ok_or_else(|| {
        format!(
            "waiting for {:?}: no job or pin has staged it on this node",
            cut(name)
        )
    })?)
}

fn intact(version: &Entry) -> Result<&Entry, String> {
    match version.intact {
        true => Ok(version),
        false => Err(format!(
            "waiting for the repair of this node's copy of {}",
            version.model
        )),
    }
}

fn not_kept(source: &str, latest: &str) -> String {
    // Omit the queries from the message, because they may hold signatures.
    let [wanted, actual] = [source, latest].map(|url| cut(url.split('?').next().unwrap_or_default()));
    let actual = if wanted == actual {
        "another query".into()
    } else {
        actual
    };
    format!(
        "the volume names the source {wanted}, but {actual} is in effect and no kept version has that source. \
         Set it in the Pin, or use one of its status.versions"
    )
}

impl ReferenceVolume {
    /// The version of the first of the namespace's `pins` that has the source and is on this node, or the reason to keep waiting.
    pub(crate) fn choose<'a, 'b>(
        &self,
        pins: impl Iterator<Item = &'b Pin>,
        driver: &str,
        catalog: &'a NodeCatalog,
    ) -> Result<&'a Entry, String> {
        let choices = pins.filter_map(|pin| {
            let volume = PinVolume {
                namespace: self.namespace.clone(),
                name: pin.metadata.name.clone()?,
                source: Some(self.reference.source_in(pin)?),
                follows: false,
            };
            Some(volume.choose(Some(pin), driver, catalog))
        });
        choices.min_by_key(Result::is_err).unwrap_or_else(|| {
            Err(format!(
                "waiting for a Pin of this model. Create one in namespace {} with spec.source: {}",
                self.namespace, self.reference.source
            ))
        })
    }
}

impl PinVolume {
    pub(crate) fn following(namespace: String, name: String) -> Self {
        Self {
            namespace,
            name,
            source: None,
            follows: true,
        }
    }

    /// Returns the kept version that the volume's source names, or else the one that the node links for the Pin. An
    /// error is the reason to keep waiting. The link must agree with the Pin's status, because it may lag behind an
    /// update or be left from an earlier pin of this name.
    pub(crate) fn choose<'a>(
        &self,
        pin: Option<&Pin>,
        driver: &str,
        catalog: &'a NodeCatalog,
    ) -> Result<&'a Entry, String> {
        let waiting = |why: &str| Err(format!("waiting for Pin {}/{}: {why}", self.namespace, self.name));
        let Some(pin) = pin else {
            return waiting("it does not exist. A pod can mount only a Pin of its own namespace");
        };
        if pin.metadata.deletion_timestamp.is_some() {
            return waiting("it is being deleted");
        }
        if pin::driver(pin) != driver {
            return waiting(&format!(
                "it belongs to the driver {}. Use that in the volume",
                pin::driver(pin)
            ));
        }
        let Some((status, ready)) = pin
            .status
            .as_ref()
            .and_then(|status| Some((status, status.condition(READY)?)))
        else {
            return waiting("the controller has not handled it yet");
        };
        let state = format!("{}: {}", ready.reason, ready.message);
        let Some(applied) = status.in_effect() else {
            return waiting(&state);
        };
        let found = match &self.source {
            Some(source) => {
                let Some(model) = status.model_of(source) else {
                    return waiting(&format!("{}. {state}", not_kept(source, &applied.source)));
                };
                catalog
                    .versions
                    .iter()
                    .find(|version| version.model.to_string() == model)
            }
            None => catalog.pin(&pin::cluster_name(pin)).filter(|version| {
                let model = version.model.to_string();
                model == applied.model
                    || [&status.current_model, &status.fallback_model].contains(&&Some(model))
            }),
        };
        match found {
            Some(version) => intact(version),
            None if [STAGED, WAITING_FOR_NODES].contains(&&*ready.reason) => waiting(&format!(
                "this node does not have it. Check that the Pin selects the node, and that it is not draining. {state}"
            )),
            None => waiting(&state),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn parse(namespace: &str, attributes: &[(&str, &str)]) -> Result<Wanted, String> {
        let all = attributes
            .iter()
            .copied()
            .chain([("csi.storage.k8s.io/pod.namespace", namespace)]);
        Wanted::parse(
            all.map(|(key, value)| (key.into(), value.into())).collect(),
            "ops",
        )
    }

    #[test]
    fn volume_with_an_oci_reference_mounts_the_matching_pin_or_says_which_to_create() {
        let attributes = [
            (reference::ATTRIBUTE, "host/org/m:v1"),
            (reference::TYPE_ATTRIBUTE, "image"),
        ];
        let Ok(Wanted::Reference(volume)) = parse("team", &attributes) else {
            panic!("the attributes were refused");
        };
        assert!(parse("team", &[attributes[0], ("pin", "chat")]).is_err());
        let model = json!({"model_id": "org/m", "revision": "1", "format": "gguf", "provider": "oci"});
        let version =
            json!({"model": model, "path": "m", "intact": true, "commit": "", "pins": [], "pulled_as": []});
        let catalog: NodeCatalog =
            serde_json::from_value(json!({"root": "/", "versions": [version]})).unwrap();
        let staged = |name: &str, source: &str| {
            let (mut pin, model) = (
                pin::tests::pin("team", name, json!({"source": source})),
                catalog.versions[0].model.to_string(),
            );
            let ready = json!({"type": READY, "status": "True", "reason": STAGED, "message": "", "lastTransitionTime": "2026-01-01T00:00:00Z"});
            let status = json!({"conditions": [ready], "currentModel": model, "applied": {"source": source, "model": model}});
            pin.status = Some(serde_json::from_value(status).unwrap());
            pin
        };
        let other = staged("a", "oci://host/org/m:v2");
        let new = pin::tests::pin("team", "b", json!({"source": "oci://host/org/m:v1"}));
        let choose = |pins: &[&Pin]| volume.choose(pins.iter().copied(), pin::GROUP, &catalog);
        assert!(
            choose(&[&other])
                .unwrap_err()
                .contains("namespace team with spec.source: oci://host/org/m:v1")
        );
        assert!(
            choose(&[&other, &new])
                .unwrap_err()
                .contains("waiting for Pin team/b")
        );
        assert_eq!(
            choose(&[&other, &new, &staged("c", "oci://host/org/m:v1")]),
            Ok(&catalog.versions[0])
        );
    }

    #[test]
    fn a_pod_can_name_nothing_outside_its_namespace() {
        assert_eq!(
            parse("ops", &[("model", "org/m")]),
            Ok(Wanted::Model("org/m".into()))
        );
        for attributes in [
            &[("model", "other.chat")][..],
            &[("pin", "other/chat")],
            &[("pin", "chat,metadata.name=x")],
            &[("pin", "chat"), ("namespace", "other")],
            &[("pin", "chat"), ("model", "m")],
            &[],
        ] {
            assert!(parse("team", attributes).is_err(), "{attributes:?}");
        }
    }

    #[test]
    fn model_name_mounts_a_complete_subset_and_never_an_incomplete_part() {
        let mounted = |parts: [bool; 2]| {
            let commit = "c".repeat(40);
            let versions = [0, 1].map(|at| {
                let model = json!({"model_id": "o/m", "revision": format!("{commit}-{at:012}"), "format": "f", "provider": "huggingface"});
                json!({"model": model, "path": at.to_string(), "intact": true, "commit": "", "pins": [], "pulled_as": [], "needs_others": parts[at]})
            });
            let catalog = serde_json::from_value(json!({"root": "/", "versions": versions})).unwrap();
            of_model(&format!("o/m@{commit}"), &catalog).map(|entry| entry.path.clone())
        };
        assert_eq!(mounted([true, false]), Ok("1".into()));
        assert!(mounted([true, true]).unwrap_err().contains("in parts"));
    }

    #[test]
    fn volume_with_a_source_mounts_a_retained_version_of_that_source_on_the_node() {
        let model = |revision: u8| format!("p/m@{revision} (f)");
        let kept = [("main", 5), ("s4", 4), ("main", 3), ("old", 2), ("old", 1)]
            .map(|(source, revision)| json!({"source": source, "model": model(revision)}));
        let ready = json!({"type": READY, "status": "False", "reason": "Staging", "message": "", "lastTransitionTime": "2026-01-01T00:00:00Z"});
        let mut pin = pin::tests::pin("team", "chat", json!({}));
        let status =
            json!({"conditions": [ready], "currentModel": model(3), "applied": kept[0], "versions": kept});
        pin.status = serde_json::from_value(status).unwrap();
        let versions = ["0", "1", "2", "3", "5"].map(|revision| {
            let model = json!({"model_id": "m", "revision": revision, "format": "f", "provider": "p"});
            json!({"model": model, "path": "x", "intact": true, "commit": "", "pins": [], "pulled_as": []})
        });
        let catalog = serde_json::from_value(json!({"root": "/", "versions": versions})).unwrap();
        let mounted = |source: &str| {
            let (namespace, name, source) = ("team".into(), "chat".into(), Some(source.into()));
            let volume = PinVolume {
                follows: false,
                namespace,
                name,
                source,
            };
            volume
                .choose(Some(&pin), pin::GROUP, &catalog)
                .map(|entry| &*entry.model.revision)
        };
        assert_eq!([mounted("old"), mounted("main")], [Ok("2"), Ok("3")]);
        assert!(mounted("s4").unwrap_err().contains("Staging"));
        assert!(mounted("s0").unwrap_err().contains("no kept version"));
    }

    #[test]
    fn version_symlinked_on_the_node_is_mounted_only_if_intact_and_in_the_pins_status() {
        let model = |revision: &str| format!("p/m@{revision} (f)");
        let mut pin = pin::tests::pin("team", "chat", json!({}));
        let ready = json!({"type": READY, "status": "False", "reason": "Staging", "message": "", "lastTransitionTime": "2026-01-01T00:00:00Z"});
        let status = json!({"conditions": [ready], "currentModel": model("2"), "fallbackModel": model("0"), "applied": {"source": "s3", "model": model("3")}});
        pin.status = serde_json::from_value(status).unwrap();
        for (linked, intact, source, is_mounted) in [
            ("0", true, None, true),
            ("0", true, Some("s3"), false),
            ("1", true, None, false),
            ("2", true, None, true),
            ("2", false, None, false),
            ("3", true, None, true),
            ("2", true, Some("s3"), false),
            ("3", true, Some("s3"), true),
            ("3", true, Some("s4"), false),
            ("3", false, Some("s3"), false),
        ] {
            let model = json!({"model_id": "m", "revision": linked, "format": "f", "provider": "p"});
            let version = json!({"model": model, "path": "x", "intact": intact, "commit": "", "pins": ["team.chat"], "pulled_as": []});
            let catalog = serde_json::from_value(json!({"root": "/", "versions": [version]})).unwrap();
            let volume = PinVolume {
                follows: false,
                namespace: "team".into(),
                name: "chat".into(),
                source: source.map(Into::into),
            };
            let chosen = volume.choose(Some(&pin), pin::GROUP, &catalog);
            assert_eq!(chosen.is_ok(), is_mounted, "{linked} {source:?}: {chosen:?}");
            assert!(volume.choose(None, pin::GROUP, &catalog).is_err());
            assert!(volume.choose(Some(&pin), "another", &catalog).is_err());
        }
    }
}
