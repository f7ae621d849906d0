//! Brings one engine to its pin's version, and says how it stands.

use super::{
    engine::{Engine, Fault, Observation},
    profile::Profile,
    version::{Identity, Store, Version},
};
use crate::output::note;
use mooncake_program::backoff;
use mooncake_proto::{
    api::{EngineReport, EngineStatus},
    ids::ModelRef,
};
use std::{
    path::PathBuf,
    time::{Duration, Instant},
};
use tokio::sync::watch;

/// How often an engine is asked what it has, while the pin stays as it is.
const LOOK_INTERVAL: Duration = Duration::from_secs(2);
/// The delay after a failed load doubles, because each try interrupts the engine.
const FIRST_RETRY: Duration = Duration::from_secs(5);
const MAX_RETRY: Duration = Duration::from_secs(600);

/// What the engine has.
#[derive(Default)]
struct Loaded {
    /// What it said. If that changes, everything else is found out again.
    seen: Option<Observation>,
    version: Option<Version>,
    /// The directories that it may have loaded. `None` if it has nothing to be compatible with.
    candidates: Option<Vec<PathBuf>>,
    /// Of `version`, with the tokenizer of the last version that had one.
    profile: Option<Profile>,
}

/// Why the wanted version is not loaded.
struct Setback {
    status: EngineStatus,
    detail: String,
    failures: u32,
    retry_at: Instant,
}

pub(super) struct Follower {
    engine: Engine,
    report: EngineReport,
    reports: watch::Sender<Option<EngineReport>>,
    as_json: bool,
    wanted: Option<ModelRef>,
    next_look: Instant,
    loaded: Loaded,
    /// The pin's version when the engine was first found down, which it may be starting with.
    starting: Option<Version>,
    setback: Option<Setback>,
}

impl Follower {
    pub(super) fn new(engine: Engine, report: EngineReport, as_json: bool) -> Self {
        Self {
            engine,
            report,
            reports: watch::Sender::default(),
            as_json,
            wanted: None,
            next_look: Instant::now(),
            loaded: Loaded::default(),
            starting: None,
            setback: None,
        }
    }

    pub(super) fn reports(&self) -> watch::Receiver<Option<EngineReport>> {
        self.reports.subscribe()
    }

    pub(super) async fn step(&mut self, store: &Store) {
        let linked = store.linked(&self.report.pin);
        let model = linked.as_ref().ok().map(|entry| entry.model.clone());
        if model != self.wanted {
            (self.wanted, self.setback) = (model, None);
        } else if Instant::now() < self.next_look {
            return;
        }
        let wanted = match linked {
            Ok(entry) => Ok(store.hold(entry).await),
            Err(why) => Err(why),
        };
        let (status, detail) = match (self.look(store).await, wanted) {
            (Err(fault), wanted) => {
                if fault.is_down {
                    (self.loaded, self.setback) = (Loaded::default(), None);
                    self.starting = self.starting.take().or(wanted.ok());
                }
                (EngineStatus::Unreachable, fault.detail)
            }
            (Ok(()), Err(why)) => (EngineStatus::Waiting, why),
            (Ok(()), Ok(wanted)) => self.converge(store, wanted).await,
        };
        self.set(status, detail);
        self.next_look = Instant::now() + LOOK_INTERVAL;
    }

    /// Asks the engine what it has.
    async fn look(&mut self, store: &Store) -> Result<(), Fault> {
        let Some(seen) = self.engine.observe().await? else {
            return Ok(());
        };
        let starting = self.starting.take().map(|version| version.model);
        if self.loaded.seen.as_ref() == Some(&seen) {
            return Ok(());
        }
        let steady = starting.filter(|model| Some(model) == self.wanted.as_ref());
        let (version, candidates) = match store.identify(&seen, steady.as_ref()) {
            Identity::Nothing => (None, None),
            Identity::Version(entry) => (
                Some(store.hold(entry).await),
                Some(vec![store.root.join(&entry.path)]),
            ),
            Identity::OneOf(directories) => (None, Some(directories)),
        };
        self.setback
            .take_if(|setback| setback.status == EngineStatus::NeedsRestart);
        self.loaded = Loaded {
            seen: Some(seen),
            version,
            candidates,
            profile: None,
        };
        Ok(())
    }

    async fn converge(&mut self, store: &Store, wanted: Version) -> (EngineStatus, String) {
        if self
            .loaded
            .version
            .as_ref()
            .is_some_and(|loaded| loaded.model == wanted.model)
        {
            return (EngineStatus::Loaded, String::new());
        }
        let waiting = self
            .setback
            .as_ref()
            .filter(|setback| Instant::now() < setback.retry_at);
        if let Some(setback) = waiting {
            return (setback.status, setback.detail.clone());
        }
        let Err((status, why)) = self.switch(store, &wanted).await else {
            self.setback = None;
            return (EngineStatus::Loaded, String::new());
        };
        let failures = self.setback.as_ref().map_or(0, |setback| setback.failures) + 1;
        let detail = match status {
            EngineStatus::NeedsRestart => format!("{} needs a restart: {why}", wanted.model),
            _ => format!("cannot load {}: {why}", wanted.model),
        };
        let retry_at = Instant::now() + backoff::delay(failures, FIRST_RETRY, MAX_RETRY);
        self.setback = Some(Setback {
            status,
            detail: detail.clone(),
            failures,
            retry_at,
        });
        (status, detail)
    }

    async fn switch(&mut self, store: &Store, wanted: &Version) -> Result<(), (EngineStatus, String)> {
        let failed = |why| (EngineStatus::Failed, why);
        let mut profile = Profile::read(&wanted.path).await.map_err(failed)?;
        let difference = self.difference(&mut profile).await;
        if let Some(why) = difference.clone().filter(|_| self.engine.reloads_in_place()) {
            return Err((EngineStatus::NeedsRestart, why));
        }
        self.set(EngineStatus::Loading, format!("loading {}", wanted.model));
        let previous = self.loaded.version.clone();
        match self
            .engine
            .load(&self.report.pin, wanted, previous.as_ref(), difference.as_deref())
            .await
        {
            Ok(seen) => {
                let (version, candidates) = (Some(wanted.clone()), Some(vec![wanted.path.clone()]));
                self.loaded = Loaded {
                    seen,
                    version,
                    candidates,
                    profile: Some(profile),
                };
                wanted.print(self.as_json);
                Ok(())
            }
            Err(fault) if fault.changed_nothing => Err(failed(fault.detail)),
            Err(fault) => {
                let outcome = self.restore(store, wanted, difference.as_deref()).await;
                Err(failed(format!("{}. {outcome}", fault.detail)))
            }
        }
    }

    /// Why the version cannot replace what the engine has, if it cannot.
    async fn difference(&self, new: &mut Profile) -> Option<String> {
        if let Some(loaded) = &self.loaded.profile {
            return new.replace(loaded).err();
        }
        let candidates = self.loaded.candidates.as_ref()?;
        let advice = "Start the engine with the directory that `mooncakectl wait` prints";
        let name = self
            .loaded
            .seen
            .as_ref()
            .and_then(|seen| seen.path.as_deref())
            .unwrap_or_default();
        if candidates.is_empty() {
            return Some(format!(
                "the engine has loaded {name:?}, whose files are not here to compare. {advice}"
            ));
        }
        for directory in candidates {
            match Profile::read(directory)
                .await
                .and_then(|loaded| new.replace(&loaded))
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

    /// A load that fails can leave a mixture of two versions. Says what the engine has afterwards.
    async fn restore(&mut self, store: &Store, failed: &Version, difference: Option<&str>) -> String {
        let Some(previous) = self
            .loaded
            .version
            .take()
            .filter(|version| store.is_intact(&version.model))
        else {
            return "There is no previous version to return to".into();
        };
        match self
            .engine
            .load(&self.report.pin, &previous, Some(failed), difference)
            .await
        {
            Ok(seen) => {
                let outcome = format!("The engine is back on {}", previous.model);
                (self.loaded.seen, self.loaded.version) = (seen, Some(previous));
                outcome
            }
            Err(fault) => format!(
                "Returning to {} failed too: {}. Restart the engine",
                previous.model, fault.detail
            ),
        }
    }

    fn set(&mut self, status: EngineStatus, detail: String) {
        if !detail.is_empty() && detail != self.report.detail {
            note(&detail);
        }
        self.report.model_ref = self.loaded.version.as_ref().map(|version| version.model.clone());
        (self.report.status, self.report.detail) = (status, detail);
        let report = Some(self.report.clone());
        self.reports
            .send_if_modified(|old| std::mem::replace(old, report) != *old);
    }
}
