//! The `Pin` object. The chart's `crd.yaml` has its schema and describes each field.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use kube::{
    ResourceExt,
    api::{ApiResource, GroupVersionKind, Object},
};
use mooncake_proto::{
    api::{Labels, MaxReloading, MinReady},
    digest::Digest,
};
use serde::{Deserialize, Serialize};

/// The API group, and the default name of the driver.
pub(crate) const GROUP: &str = "mooncake.distribution";
pub(crate) const READY: &str = "Ready";
/// The reasons of the [`READY`] condition that do not indicate a problem.
pub(crate) const STAGED: &str = "Staged";
pub(crate) const STAGING: &str = "Staging";
pub(crate) const WAITING_FOR_NODES: &str = "WaitingForNodes";
/// The longest name of a pin, and the longest name part of a label key.
const MAX_NAME_BYTES: usize = 63;
const HASH_DIGITS: usize = 24;

/// The spec stays untyped, so that one malformed Pin cannot make listing all Pins fail.
pub(crate) type Pin = Object<serde_json::Value, Status>;

pub(crate) fn resource() -> ApiResource {
    ApiResource::from_gvk(&GroupVersionKind::gvk(GROUP, "v1", "Pin"))
}

pub(crate) fn api(client: &kube::Client, namespace: &str) -> kube::Api<Pin> {
    kube::Api::namespaced_with(client.clone(), namespace, &resource())
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct Spec {
    #[serde(rename = "driver")]
    _driver: Option<String>,
    pub source: String,
    pub refresh: Option<String>,
    pub node_selector: Labels,
    pub nodes: Vec<String>,
    pub count: Option<u32>,
    pub keep: Option<u32>,
    pub keep_last_copy: bool,
    pub min_ready: Option<MinReady>,
    pub max_reloading: Option<MaxReloading>,
    pub hold: bool,
    pub allow_incomplete: bool,
    pub seed: Option<String>,
    pub seeds: Option<u32>,
    pub max_attempts: Option<u32>,
    pub priority: Option<i64>,
    pub deadline: Option<String>,
    pub model_id: Option<String>,
    pub revision: Option<String>,
    pub format: Option<String>,
    pub provider: Option<String>,
    pub include: Vec<String>,
    pub exclude: Vec<String>,
    pub weights: Option<String>,
    pub signature: Option<String>,
    pub base: Option<String>,
    pub keep_metadata: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Status {
    pub observed_generation: i64,
    pub conditions: Vec<Condition>,
    pub pin: String,
    pub node_label: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub current_model: Option<String>,
    /// The good version, while nodes link it instead of the current one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fallback_model: Option<String>,
    pub nodes: u64,
    pub staged_nodes: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub applied: Option<Applied>,
    /// The versions that the masters keep, the most recently applied first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub versions: Vec<Kept>,
}

/// A version that the masters keep, and a source that resolved to it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Kept {
    pub source: String,
    pub model: String,
}

/// What the masters last accepted.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Applied {
    pub generation: i64,
    pub source: String,
    pub model: String,
    /// The hub commit or OCI digest that `source` resolved to.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub commit: Option<String>,
    /// While `model` is pending: the source of the version that pods still get.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub current_source: Option<String>,
    /// A digest of the fields that decide the version. The source is listed again only when they change.
    pub source_digest: String,
    /// A digest of the settings as the masters report them. It reveals that a restore has changed them.
    pub settings_digest: String,
}

impl Status {
    /// Returns `applied`, unless the masters no longer have the pin.
    pub(crate) fn in_effect(&self) -> Option<&Applied> {
        self.applied.as_ref().filter(|_| self.current_model.is_some())
    }

    /// Returns `versions`, plus the versions that a controller of an earlier release recorded in other fields.
    pub(crate) fn kept(&self) -> Vec<Kept> {
        let latest = self
            .applied
            .iter()
            .map(|applied| (&applied.source, &applied.model));
        let listed = self.versions.iter().map(|kept| (&kept.source, &kept.model));
        let current_source = self
            .applied
            .as_ref()
            .and_then(|applied| applied.current_source.as_ref());
        let mut all = Vec::new();
        for (source, model) in latest
            .chain(listed)
            .chain(current_source.zip(self.current_model.as_ref()))
        {
            let (source, model) = (source.clone(), model.clone());
            let kept = Kept { source, model };
            if !all.contains(&kept) {
                all.push(kept);
            }
        }
        all
    }

    /// The version that a volume with this source gets. If several match, as after a `refresh`, it is the fallback, the
    /// current one, or else the latest.
    pub(crate) fn model_of(&self, source: &str) -> Option<String> {
        let named = self.kept().into_iter().filter(|kept| kept.source == source);
        let models = named.map(|kept| kept.model);
        let preferred = [&self.fallback_model, &self.current_model];
        models.min_by_key(|model| preferred.map(|other| other.as_ref() != Some(model)))
    }

    pub(crate) fn condition(&self, kind: &str) -> Option<&Condition> {
        self.conditions.iter().find(|condition| condition.type_ == kind)
    }
}

/// The driver whose installation handles the Pin.
pub(crate) fn driver(pin: &Pin) -> &str {
    pin.spec["driver"].as_str().unwrap_or(GROUP)
}

pub(crate) fn is_ready(pin: &Pin) -> bool {
    let ready = pin.status.as_ref().and_then(|status| status.condition(READY));
    ready.is_some_and(|ready| ready.status == "True")
}

pub(crate) fn namespace(pin: &Pin) -> &str {
    pin.metadata.namespace.as_deref().unwrap_or_default()
}

/// The name of the Pin's counterpart on the masters. No two Pins share one: a namespace has no dot, and no object's name
/// has an underscore.
pub(crate) fn cluster_name(pin: &Pin) -> String {
    let name = format!("{}.{}", namespace(pin), pin.name_any());
    match name.len() {
        ..=MAX_NAME_BYTES => name,
        _ => format!("{name:.0$}_{1}", MAX_NAME_BYTES - HASH_DIGITS - 1, digest(&name)),
    }
}

/// The key of the label that Nodes with the Pin's current version get.
pub(crate) fn node_label(pin: &Pin) -> String {
    format!("{}/{}", driver(pin), cluster_name(pin))
}

/// A short digest that is the same in every release.
pub(crate) fn digest(value: &impl Serialize) -> String {
    let json = serde_json::to_vec(value).expect("plain data");
    Digest::sha256(&json).to_string()[..HASH_DIGITS].to_owned()
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use mooncake_proto::api::parse_pin_name;
    use serde_json::json;

    pub(crate) fn pin(namespace: &str, name: &str, spec: serde_json::Value) -> Pin {
        let metadata = json!({"namespace": namespace, "name": name, "generation": 1});
        serde_json::from_value(json!({"metadata": metadata, "spec": spec})).unwrap()
    }

    #[test]
    fn long_pin_object_names_map_to_distinct_valid_names_on_the_masters() {
        let name = |namespace: &str, name: &str| cluster_name(&pin(namespace, name, json!({})));
        assert_eq!(name("team", "chat.v2"), "team.chat.v2");
        let long = "n".repeat(252);
        let names = [name("a", &format!("{long}1")), name("a", &format!("{long}2"))];
        assert_ne!(names[0], names[1]);
        for name in names {
            assert_eq!(parse_pin_name(&name).unwrap().len(), MAX_NAME_BYTES);
        }
    }
}
