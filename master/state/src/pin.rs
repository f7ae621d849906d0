//! Pins: models that the leader keeps staged on a set of nodes.

use crate::{
    Author, RefName, Reloads, Rollout, State, StoredRequest,
    bytes::{Shared, map},
};
use imbl::OrdMap;
use mooncake_proto::{
    api::{NodeStatus, PinAction, PinEvent, SourceOptions, VersionKind, VersionOrigin},
    digest::Digest,
    ids::{JobId, ModelRef, NodeId},
    scope::Scope,
    time::rfc3339,
};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The maximum number of pins in a cluster.
pub const MAX_PINS: usize = 512;

record! {
    /// All that is stored about a pin.
    pub(crate) struct PinRecord {
        1 => pin: Pin as "crate::format::pin_with_queued_update",
        default {
            2 => versions: BTreeMap<ModelRef, VersionRecord>,
            3 => rollout: Rollout,
            /// Whether the pin's old versions never become expendable.
            4 => keep_last_copy: bool,
            /// The program that manages the pin.
            5 => owner: Option<String>,
            6 => team: Option<String>,
            /// The name and scope of the token that created the pin, if that token was scoped and had no team.
            7 => creator: Option<(String, Scope)>,
            /// The pin's events, oldest first.
            8 => history: Shared<Vec<Event>>,
            /// The pin's old versions whose records were removed, oldest first, in case a forgotten node returns with
            /// one.
            9 => forgotten: Option<Vec<Fingerprint>>,
            10 => reloads: Reloads,
            /// The log index of the pin's last rollback, or at which its last update began, whichever is later.
            11 => order: u64,
            /// The training step of each version that the pin keeps or has in its history.
            12 => steps: Shared<BTreeMap<ModelRef, u64>>,
            /// After a restore: the nodes that linked the pin according to the backup, for as long as their links may
            /// still confirm a version.
            13 => witnesses: Shared<BTreeSet<NodeId>>,
        }
    }
}

record! {
    /// How one of a pin's versions was requested.
    #[derive(Default)]
    pub(crate) struct VersionRecord {
        default {
            /// The requested branch or tag. `None` if the version predates cluster version 5.
            1 => name: Option<RefName>,
            2 => options: SourceOptions,
            /// When the version was added to the pin. `None` if it predates cluster version 7.
            3 => created_ms: Option<u64>,
            4 => author: Option<Author>,
            /// See [`VersionOrigin::source`].
            5 => source: Option<String>,
            /// The whole request for the version. `None` if the version predates cluster version 22, was pushed, or its
            /// request is unknown or too large.
            6 => request: Option<Box<StoredRequest>>,
            /// Whether the version comes from a backup, and so may have been withdrawn since.
            7 => is_unconfirmed: bool,
        }
    }
}

impl PinRecord {
    /// Appends to the history, and drops the oldest events beyond its limit.
    pub(crate) fn add_event(&mut self, event: Event) {
        const MAX_EVENTS: usize = 100;
        let events = self.history.make_mut();
        events.drain(..events.len().saturating_sub(MAX_EVENTS - 1));
        events.push(event);
        let named = BTreeSet::from_iter(events.iter().map(|event| &event.model));
        self.steps
            .make_mut()
            .retain(|model, _| named.contains(model) || self.pin.version(model).is_some());
    }
}

/// One entry of a pin's history.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Event {
    pub(crate) at_ms: u64,
    pub(crate) action: PinAction,
    pub(crate) model: ModelRef,
    pub(crate) by: Option<String>,
}

/// The first bytes of a manifest's digest.
pub(crate) type Fingerprint = [u8; 8];

/// A model that the leader keeps staged on a set of nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pin {
    /// Grows with every change of the settings or versions, and is never reused under this name.
    pub generation: u64,
    /// When the generation last changed.
    pub updated_ms: u64,
    /// Targets and job options.
    pub settings: PinSettings,
    /// The chosen nodes, if the settings have a count.
    pub chosen: BTreeSet<NodeId>,
    /// The version that the nodes link to.
    pub current: PinVersion,
    /// An update that is being staged.
    pub pending: Option<PinVersion>,
    /// Versions kept for rollback, most recently current first. A [rejected](Reloads::rejected) one goes last when a new version
    /// becomes current. See [`Pin::rollback_versions`].
    pub previous: Vec<PinVersion>,
}

/// Where a pin applies, and the options of its jobs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PinSettings {
    /// If not empty, only these nodes match.
    pub nodes: BTreeSet<NodeId>,
    /// Labels that a node must have.
    pub selector: BTreeMap<String, String>,
    /// Selects this many of the matching nodes instead of all.
    pub count: Option<u32>,
    /// Versions to keep, including the current one.
    pub keep: u32,
    /// The node that must download from the source.
    pub seed: Option<NodeId>,
    /// See [`crate::JobOptions::extra_seeds`].
    pub extra_seeds: u32,
    /// Job priority.
    pub priority: i8,
    /// Attempts per placement in each job.
    pub max_attempts: u32,
    /// Time limit of each job.
    pub deadline_s: Option<u64>,
}

/// Everything needed to download a version again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PinContent {
    /// The model version's name.
    pub model: ModelRef,
    /// The digest of the manifest blob.
    pub manifest: Digest,
    /// The digest of the blob that lists each file's source.
    pub sources: Digest,
    /// Sum of the file sizes.
    pub total_size_bytes: u64,
    /// The node that listed the source, which is the first choice as seed.
    pub listed_by: Option<NodeId>,
}

/// One version of a pin.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PinVersion {
    /// What is staged.
    pub content: PinContent,
    /// The pin's latest job for each node.
    #[serde(with = "map")]
    pub(crate) jobs: OrdMap<NodeId, PinJob>,
    /// The queued update, which only a pending version has. Snapshots store it separately from the pin.
    #[serde(skip)]
    pub(crate) next: Option<Box<PinVersion>>,
}

/// A pin's job, as seen from one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PinJob {
    /// The job, which may have been pruned.
    pub id: JobId,
    /// The node's index in [`crate::Job::views`].
    pub view: u32,
    /// Consecutive jobs before this one that failed on the node.
    pub failures: u32,
    /// The pin's generation when the job was created.
    pub generation: u64,
}

impl PinSettings {
    /// Whether a node with these labels is eligible.
    pub fn matches(&self, node: &NodeId, labels: &BTreeMap<String, String>) -> bool {
        (self.nodes.is_empty() || self.nodes.contains(node))
            && self
                .selector
                .iter()
                .all(|(key, value)| labels.get(key) == Some(value))
    }
}

impl PinVersion {
    /// The pin's latest job for this version on the node.
    pub fn job_on(&self, node: &NodeId) -> Option<&PinJob> {
        self.jobs.get(node)
    }
}

impl Pin {
    /// The version of the newest unfinished update, or else the current one.
    pub fn latest(&self) -> &PinVersion {
        self.queued().or(self.pending.as_ref()).unwrap_or(&self.current)
    }

    /// The update that waits for the pending one.
    pub fn queued(&self) -> Option<&PinVersion> {
        self.pending.as_ref()?.next.as_deref()
    }

    /// Whether the model is the current version or a previous one.
    pub(crate) fn has_had(&self, model: &ModelRef) -> bool {
        self.previous
            .iter()
            .chain([&self.current])
            .any(|version| version.content.model == *model)
    }

    /// Whether the pin applies to the node, whatever its status.
    pub fn selects(&self, node: &NodeId, labels: &BTreeMap<String, String>) -> bool {
        self.settings.matches(node, labels) && (self.settings.count.is_none() || self.chosen.contains(node))
    }

    /// The current, pending, queued and previous versions, in this order.
    pub fn versions(&self) -> impl Iterator<Item = &PinVersion> {
        [&self.current]
            .into_iter()
            .chain(&self.pending)
            .chain(self.queued())
            .chain(self.rollback_versions())
    }

    /// The previous versions, except one that is pending again. That one stays in `previous` in case the update is
    /// abandoned.
    pub fn rollback_versions(&self) -> impl Iterator<Item = &PinVersion> {
        let pending = self.pending.as_ref().map(|pending| &pending.content.model);
        self.previous
            .iter()
            .filter(move |old| Some(&old.content.model) != pending)
    }

    /// The version with this name.
    pub fn version(&self, model: &ModelRef) -> Option<&PinVersion> {
        self.versions().find(|version| version.content.model == *model)
    }

    /// Whether a request with these settings and content would change nothing.
    pub fn is_unchanged_by(&self, settings: &PinSettings, content: Option<&PinContent>) -> bool {
        let wanted = &self.latest().content;
        self.settings == *settings
            && content.is_none_or(|new| {
                (&new.model, new.manifest, new.sources) == (&wanted.model, wanted.manifest, wanted.sources)
            })
    }

    /// Whether all of its versions are in scope.
    pub fn is_in_scope(&self, scope: &Scope) -> bool {
        self.versions()
            .all(|version| scope.has_model(&version.content.model.model_id))
    }

    pub(crate) fn blobs(&self) -> impl Iterator<Item = Digest> {
        self.versions()
            .flat_map(|version| [version.content.manifest, version.content.sources])
    }
}

impl State {
    /// All pins, by name.
    pub fn pins(&self) -> impl Iterator<Item = (&String, &Pin)> {
        self.data.pins.iter().map(|(name, record)| (name, &record.pin))
    }

    /// The pin with this name.
    pub fn pin(&self, name: &str) -> Option<&Pin> {
        self.data.pins.get(name).map(|record| &record.pin)
    }

    /// The pins that have the model as their current, pending or a previous version.
    pub fn pins_of<'a>(&'a self, model: &'a ModelRef) -> impl Iterator<Item = (&'a String, &'a Pin)> {
        self.pins().filter(|(_, pin)| pin.version(model).is_some())
    }

    /// Whether the node is registered and the pin applies to it.
    pub fn is_selected(&self, pin: &Pin, node: &NodeId) -> bool {
        self.node(node)
            .is_some_and(|record| pin.selects(node, &record.about.labels))
    }

    /// Why the name cannot get this manifest, if a pin other than `except` keeps different content under it.
    pub(crate) fn pin_conflict(
        &self,
        model: &ModelRef,
        manifest: Digest,
        except: Option<&str>,
    ) -> Option<String> {
        let (name, _) = self.pins().find(|(name, pin)| {
            except != Some(name.as_str())
                && pin.version(model).is_some_and(|v| v.content.manifest != manifest)
        })?;
        Some(format!(
            "pin {name} keeps {model} with other content. Use another revision"
        ))
    }

    /// Whether the last copies of the pin's old versions stay protected.
    pub fn keeps_last_copy(&self, pin: &str) -> bool {
        self.data
            .pins
            .get(pin)
            .is_some_and(|record| record.keep_last_copy)
    }

    /// Whether the node had the pin before its last change, and has not been down, drained or replaced since.
    pub fn predates_change(&self, pin: &Pin, node: &NodeId) -> bool {
        let joined = self
            .data
            .nodes
            .get(node)
            .and_then(|record| record.joined_revision);
        joined.is_none_or(|revision| revision < pin.generation) && self.had_pin(pin, node)
    }

    /// Whether the node had the pin before the pin's last change: an earlier generation started a job on the node for
    /// the current version, or for a previous version that is still staged there.
    pub fn had_pin(&self, pin: &Pin, node: &NodeId) -> bool {
        let is_earlier = |version: &PinVersion| {
            version
                .job_on(node)
                .is_some_and(|job| job.generation < pin.generation)
        };
        is_earlier(&pin.current)
            || pin
                .previous
                .iter()
                .any(|old| is_earlier(old) && self.is_staged(&old.content.model, node))
    }

    /// Whether every node that these settings match is down or draining.
    pub fn is_scaled_to_zero(&self, settings: &PinSettings) -> bool {
        !self.nodes().any(|(id, node)| {
            node.status != NodeStatus::Down
                && settings.matches(id, &node.about.labels)
                && !self.is_draining(id)
        })
    }

    /// The program that manages the pin, if any.
    pub fn pin_owner(&self, name: &str) -> Option<&str> {
        self.data.pins.get(name)?.owner.as_deref()
    }

    /// Why a request on behalf of `owner` may not change the pin.
    pub fn owner_conflict(&self, name: &str, owner: Option<&str>) -> Option<String> {
        self.pin(name)?;
        match self.pin_owner(name) {
            actual if actual == owner => None,
            Some(actual) => Some(format!("pin {name} is managed by {actual}. Change it there")),
            None => Some(format!(
                "pin {name} already exists and has no owner. Delete it, or use another name"
            )),
        }
    }

    pub(crate) fn version_record(&self, pin: &str, model: &ModelRef) -> Option<&VersionRecord> {
        self.data.pins.get(pin)?.versions.get(model)
    }

    /// The name and options by which a pin's version was requested. `None` if it predates cluster version 5.
    pub fn pin_request(&self, pin: &str, model: &ModelRef) -> Option<(&RefName, &SourceOptions)> {
        let record = self.version_record(pin, model)?;
        Some((record.name.as_ref()?, &record.options))
    }

    /// Whether an update to `model` that began at the log index `began` is out of date: a rollback or another update
    /// has come at or after that index, and the pin's latest version is not `model`.
    pub fn is_superseded(&self, pin: &str, model: &ModelRef, began: u64) -> bool {
        let record = self.data.pins.get(pin);
        record.is_some_and(|record| record.order >= began && record.pin.latest().content.model != *model)
    }

    /// The training step of a pin's version.
    pub fn pin_step(&self, pin: &str, model: &ModelRef) -> Option<u64> {
        self.data.pins.get(pin)?.steps.get(model).copied()
    }

    /// The source of a pin's version, as it was typed.
    pub fn pin_source(&self, pin: &str, model: &ModelRef) -> Option<&str> {
        self.version_record(pin, model)?.source.as_deref()
    }

    /// Who added each of the pin's versions.
    pub fn version_origins(&self, name: &str, pin: &Pin) -> Vec<VersionOrigin> {
        let origins = pin.versions().map(|version| {
            let kind = match version.content.listed_by {
                Some(_) => VersionKind::Source,
                None => VersionKind::Manifest,
            };
            let mut origin = VersionOrigin::new(version.content.model.clone(), kind);
            origin.checksum_mismatch = self.checksum_mismatch(&origin.model_ref);
            if let Some(record) = self.version_record(name, &version.content.model) {
                origin.created_by = record.author.as_ref().map(|author| author.name.clone());
                origin.created_at = record.created_ms.map(rfc3339);
                origin.source.clone_from(&record.source);
                origin.step = self.pin_step(name, &origin.model_ref);
            }
            origin
        });
        origins.collect()
    }

    /// The name and scope of the token that created the pin, if it was scoped.
    pub fn pin_creator(&self, name: &str) -> Option<&(String, Scope)> {
        self.data.pins.get(name)?.creator.as_ref()
    }

    /// The scoped tokens that created the pin or added one of its versions.
    pub fn pin_scopes<'a>(&'a self, name: &'a str) -> impl Iterator<Item = (&'a str, &'a Scope)> {
        let versions = self.pin(name).into_iter().flat_map(Pin::versions);
        let authors = versions
            .filter_map(move |version| self.version_record(name, &version.content.model)?.author.as_ref())
            .filter_map(|author| Some((author.name.as_str(), author.scope.as_ref()?)));
        let creator = self
            .pin_creator(name)
            .map(|(token, scope)| (token.as_str(), scope));
        creator.into_iter().chain(authors)
    }

    /// The pin's changes, newest first.
    pub fn pin_history(&self, name: &str) -> impl Iterator<Item = PinEvent> {
        let events = self
            .data
            .pins
            .get(name)
            .into_iter()
            .flat_map(|record| record.history.iter().rev());
        events.map(|event| {
            PinEvent::new(
                rfc3339(event.at_ms),
                event.action,
                event.model.clone(),
                event.by.clone(),
            )
        })
    }
}
