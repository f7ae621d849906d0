//! What an engine has loaded, as far as that is known.

use super::{
    profile::{Check, Profile},
    reload::Weights,
    server::Observation,
    version::{Identity, Store, Version},
};
use mooncake_proto::ids::ModelRef;
use std::path::PathBuf;

#[derive(Default)]
pub(super) struct Loaded {
    /// What the engine last said about its model. If that changes, all other fields are determined again.
    seen: Option<Observation>,
    /// The directories that the engine may have loaded. `None` if it has nothing that a new version must be compatible
    /// with.
    candidates: Option<Vec<PathBuf>>,
    /// The version that the engine has, or had before its weights became unknown.
    pub(super) version: Option<Version>,
    pub(super) is_unknown: bool,
    /// This process has replaced the weights that the engine had.
    was_replaced: bool,
    /// The engine was found with unknown weights, and no reload has been tried since.
    pub(super) needs_recovery: bool,
    /// The profile of `version`, with the tokenizer of the last version that had one.
    pub(super) profile: Option<Profile>,
    /// The engine may unload the adapter in favor of others, and then loads it again on demand.
    pub(super) may_be_paged_out: bool,
    /// The engine has been asleep since its weights were last loaded.
    pub(super) has_slept: bool,
    /// A warning about a side effect of a reload, which lasts until the engine restarts.
    pub(super) warning: String,
}

impl Loaded {
    /// Determines the loaded version anew from what the engine says. `steady` is the pin's version, if that has not
    /// changed since the engine was down.
    pub(super) async fn identify(&mut self, store: &Store, seen: Observation, steady: Option<&ModelRef>) {
        let (version, candidates) = match store.identify(&seen, steady) {
            Identity::Nothing => (None, None),
            Identity::Version(entry) => (
                Some(store.hold(entry).await),
                Some(vec![store.root.join(&entry.path)]),
            ),
            Identity::OneOf(directories) => (None, Some(directories)),
        };
        *self = Self {
            has_slept: self.has_slept,
            version,
            candidates,
            is_unknown: seen.is_marked,
            needs_recovery: seen.is_marked,
            seen: Some(seen),
            ..Self::default()
        };
    }

    /// Returns the warning to show with the status `loaded`. A sleep only causes a warning, because vLLM does not say
    /// whether it discarded the weights, and a reload after every sleep would interrupt the engines that have kept
    /// them.
    pub(super) fn caveat(&self) -> &str {
        match self.has_slept {
            true => {
                "warning: the engine has been asleep or paused since it was given its weights. Sleep level 2 discards \
                 them: call vLLM's reload_weights when you wake it from that"
            }
            false => &self.warning,
        }
    }

    /// Whether the engine has no weights of the pin, so that a load interrupts nothing.
    pub(super) fn is_empty(&self) -> bool {
        self.candidates.is_none()
    }

    pub(super) fn has(&self, model: &ModelRef) -> bool {
        !self.is_unknown
            && self
                .version
                .as_ref()
                .is_some_and(|version| version.model == *model)
    }

    /// Whether this record is still valid for an engine that now reports `seen`.
    pub(super) fn is_as_seen(&self, seen: &Observation) -> bool {
        let is_paged_out = seen.has_other_adapters && self.may_be_paged_out;
        // A request brings a paged-out adapter back from the path that it was last loaded from.
        let is_paged_in = self.may_be_paged_out
            && self
                .version
                .as_ref()
                .is_some_and(|version| seen.path.as_deref() == version.path.to_str());
        self.seen.as_ref() == Some(seen) || is_paged_out || is_paged_in
    }

    pub(super) fn was_marked(&self) -> bool {
        self.is_unknown && self.seen.as_ref().is_none_or(|seen| seen.is_marked)
    }

    pub(super) fn is_reloaded(&self) -> Option<bool> {
        let said = self.seen.as_ref().and_then(|seen| seen.is_reloaded);
        said.or(self.was_replaced.then_some(true))
    }

    /// The engine's own name for its weights.
    pub(super) fn label(&self) -> Option<String> {
        self.seen.as_ref()?.label.clone()
    }

    /// The path or hub name that the engine has its weights from, unless they are those of a known version.
    pub(super) fn origin(&self) -> Option<&str> {
        let seen = self
            .seen
            .as_ref()
            .filter(|seen| self.version.is_none() && !seen.is_relabeled)?;
        seen.path.as_deref()
    }

    /// Records the result of a reload of `new`, and what the engine said afterwards.
    pub(super) fn record(&mut self, weights: Weights, new: &Version, seen: Option<Observation>) {
        (self.seen, self.is_unknown, self.needs_recovery) = (seen, weights == Weights::Unknown, false);
        if weights == Weights::Changed {
            self.was_replaced = !self.is_empty();
            (self.version, self.candidates) = (Some(new.clone()), Some(vec![new.path.clone()]));
        }
    }

    /// Returns why `new` cannot replace what the engine has loaded, if it cannot.
    pub(super) async fn difference(&self, new: &mut Profile, ignored: &[Check]) -> Option<String> {
        if let Some(loaded) = &self.profile {
            return new.replace(loaded, ignored).err();
        }
        let candidates = self.candidates.as_ref()?;
        let advice = "Start the engine with the directory that `mooncakectl wait` prints";
        let name = self
            .seen
            .as_ref()
            .and_then(|seen| seen.path.as_deref())
            .unwrap_or_default();
        if candidates.is_empty() && !Check::OF_FILES.iter().all(|check| ignored.contains(check)) {
            return Some(format!(
                "the engine has loaded {name:?}, whose files are not here to compare. {advice}"
            ));
        }
        for directory in candidates {
            match Profile::read(directory)
                .await
                .and_then(|loaded| new.replace(&loaded, ignored))
            {
                Ok(()) => {}
                Err(why) if candidates.len() == 1 => return Some(why),
                Err(why) => {
                    return Some(format!(
                        "{name:?} may have meant {}, and {why}. {advice}",
                        directory.display()
                    ));
                }
            }
        }
        None
    }
}
