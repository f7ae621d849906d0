//! The highest fencing token that the node has accepted for each model version, and the highest recovery epoch of any
//! master that it has had a session with. Both are durable before a task assignment is executed, and assignments with
//! lower values are rejected.
//!
//! The main file has all entries, and the recent file, in the same format, has the newer ones. An assignment rewrites
//! only the recent file, until that reaches a fixed fraction of the main file. So the cost of an assignment hardly
//! depends on the number of versions.

use super::{
    durable::{self, ANY_POINTS, Kind},
    error::{EpochError, FenceError, StoreError},
    types::Fence,
};
use mooncake_proto::{codec, ids::ModelRef};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
};

const KIND: Kind = Kind {
    magic: b"MCFENCES",
    version: 1,
    points: ANY_POINTS,
};
/// Version byte of the encoding. It is stored on disk, so it must not change.
const ENCODING: u8 = 1;
/// The maximum number of model versions whose token is kept, which limits the file to a few MiB. The least recently
/// updated entry is dropped first. An assignment that old is not expected to arrive, and the master would ignore its
/// result, because it compares attempts itself.
const MAX_FENCES: usize = 16_384;
/// The recent file holds at most the total number of entries divided by this.
const RECENT_DIVISOR: usize = 32;
const RECENT_EXTENSION: &str = "recent";

#[derive(Debug, Serialize, Deserialize)]
struct Content<M> {
    /// The highest token of any model version, including those whose entries were dropped.
    highest: Fence,
    /// A logical clock that counts changes. It orders the entries by their last update.
    clock: u64,
    entries: Vec<(M, Fence, u64)>,
}

/// The stored fencing tokens, and their copy in memory.
#[derive(Debug)]
pub(crate) struct Fences {
    path: PathBuf,
    /// Held while a file is written, so that tokens become durable one at a time. Taken before `known`.
    writing: Mutex<()>,
    /// The tokens that are durable. Held briefly and never across I/O, because every report reads it.
    known: Mutex<Known>,
}

#[derive(Debug, Default)]
struct Known {
    highest: Fence,
    clock: u64,
    entries: BTreeMap<ModelRef, (Fence, u64)>,
    /// The entries of the recent file.
    recent: BTreeSet<ModelRef>,
}

/// Which file must be rewritten to record a token.
#[derive(Debug, PartialEq, Eq)]
enum Write {
    Recent,
    All { forgotten: Vec<ModelRef> },
}

fn read(path: &Path) -> Result<Option<Content<ModelRef>>, StoreError> {
    let content = durable::read(path, KIND)?.map(|bytes| codec::decode(ENCODING, &bytes));
    content.transpose().map_err(|e| StoreError::Damaged {
        path: path.to_owned(),
        why: e.to_string(),
    })
}

impl Fences {
    pub(crate) fn open(path: PathBuf) -> Result<Self, StoreError> {
        let (all, recent) = (read(&path)?, read(&path.with_extension(RECENT_EXTENSION))?);
        let mut known = Known::default();
        let recent_entries = recent.iter().flat_map(|content| &content.entries);
        known
            .recent
            .extend(recent_entries.map(|(model, ..)| model.clone()));
        // Either file can be the newer one, and all values only increase.
        for content in all.into_iter().chain(recent) {
            known.highest = known.highest.max(content.highest);
            known.clock = known.clock.max(content.clock);
            for (model, fence, at) in content.entries {
                let entry = known.entries.entry(model).or_default();
                *entry = (fence, at).max(*entry);
            }
        }
        Ok(Self {
            path,
            writing: Mutex::default(),
            known: Mutex::new(known),
        })
    }

    pub(crate) fn highest(&self) -> Fence {
        self.known.lock().highest
    }

    pub(crate) fn of(&self, model: &ModelRef) -> Fence {
        self.known.lock().of(model).unwrap_or_default()
    }

    /// See [`Store::enter_epoch`](super::Store::enter_epoch).
    pub(crate) fn enter_epoch(&self, epoch: u64) -> Result<(), EpochError> {
        let _writing = self.writing.lock();
        let (bytes, highest) = {
            let known = self.known.lock();
            let highest = known.highest.recovery_epoch;
            if epoch < highest {
                return Err(EpochError::Old {
                    given: epoch,
                    highest,
                });
            }
            if epoch == highest {
                return Ok(());
            }
            let highest = Fence {
                recovery_epoch: epoch,
                attempt: 0,
            };
            let content = Content {
                highest,
                clock: known.clock,
                entries: known.entries.iter().map(|(m, (f, at))| (m, *f, *at)).collect(),
            };
            (codec::encode(ENCODING, &content), highest)
        };
        match durable::write(&self.path, KIND, &bytes) {
            // A read-only store accepts no task, so an old master can do it no harm.
            Err(StoreError::Io { source, .. }) if source.kind() == std::io::ErrorKind::ReadOnlyFilesystem => {
            }
            written => written?,
        }
        self.known.lock().highest = highest;
        Ok(())
    }

    /// See [`Store::obey`](super::Store::obey). A token that cannot be written is not accepted. If the assignment is
    /// sent again, the write is retried.
    pub(crate) fn obey(&self, model: &ModelRef, fence: Fence) -> Result<(), FenceError> {
        let _writing = self.writing.lock();
        let (bytes, highest, clock, write) = {
            let known = self.known.lock();
            if fence.recovery_epoch < known.highest.recovery_epoch {
                return Err(FenceError::Stale {
                    model: Box::new(model.clone()),
                    given: fence,
                    // The caller treats this as the model's lowest acceptable token, so it must not include another
                    // model's attempt.
                    highest: known.of(model).unwrap_or_default().max(Fence {
                        recovery_epoch: known.highest.recovery_epoch,
                        attempt: 0,
                    }),
                });
            }
            match known.of(model) {
                Some(highest) if fence < highest => {
                    return Err(FenceError::Stale {
                        model: Box::new(model.clone()),
                        given: fence,
                        highest,
                    });
                }
                Some(highest) if fence == highest => return Ok(()),
                _ => {}
            }
            let (content, write) = known.with(model, fence);
            (
                codec::encode(ENCODING, &content),
                content.highest,
                content.clock,
                write,
            )
        };
        let path = match write {
            Write::Recent => &self.path.with_extension(RECENT_EXTENSION),
            Write::All { .. } => &self.path,
        };
        durable::write(path, KIND, &bytes).map_err(FenceError::Store)?;
        let mut known = self.known.lock();
        known.highest = highest;
        known.clock = clock;
        known.entries.insert(model.clone(), (fence, clock));
        match write {
            Write::Recent => drop(known.recent.insert(model.clone())),
            Write::All { forgotten } => {
                known.recent.clear();
                for model in &forgotten {
                    known.entries.remove(model);
                }
            }
        }
        Ok(())
    }
}

impl Known {
    fn of(&self, model: &ModelRef) -> Option<Fence> {
        self.entries.get(model).map(|(fence, _)| *fence)
    }

    /// Returns the content that records `fence` for `model`, and the file to write it to.
    fn with<'a>(&'a self, model: &'a ModelRef, fence: Fence) -> (Content<&'a ModelRef>, Write) {
        let (clock, highest) = (self.clock + 1, self.highest.max(fence));
        let is_recent = (self.recent.len() + 1) * RECENT_DIVISOR <= self.entries.len();
        let mut entries = match is_recent {
            true => Vec::from_iter(
                self.recent
                    .iter()
                    .map(|m| (m, self.entries[m].0, self.entries[m].1)),
            ),
            false => Vec::from_iter(self.entries.iter().map(|(m, (f, at))| (m, *f, *at))),
        };
        entries.retain(|(other, ..)| *other != model);
        entries.push((model, fence, clock));
        entries.sort_unstable_by_key(|(.., at)| Reverse(*at));
        let oldest = entries.drain(MAX_FENCES.min(entries.len())..);
        let forgotten = Vec::from_iter(oldest.map(|(model, ..)| model.clone()));
        let content = Content {
            highest,
            clock,
            entries,
        };
        (
            content,
            if is_recent {
                Write::Recent
            } else {
                Write::All { forgotten }
            },
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn model(n: u32) -> ModelRef {
        ModelRef {
            model_id: format!("m{n}"),
            revision: "r".into(),
            format: "f".into(),
            provider: "p".into(),
        }
    }

    fn fence(recovery_epoch: u64, attempt: u64) -> Fence {
        Fence {
            recovery_epoch,
            attempt,
        }
    }

    #[test]
    fn tokens_only_increase_per_model_version_and_across_restarts() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("fences");
        let fences = Fences::open(path.clone()).unwrap();
        assert_eq!(fences.highest(), Fence::default());
        fences.obey(&model(1), fence(0, 5)).unwrap();
        fences.obey(&model(1), fence(0, 5)).unwrap();
        fences.obey(&model(2), fence(0, 1)).unwrap();
        let fences = Fences::open(path.clone()).unwrap();
        std::assert_matches!(fences.obey(&model(1), fence(0, 4)), Err(FenceError::Stale { .. }));
        fences.obey(&model(1), fence(1, 0)).unwrap();
        std::assert_matches!(
            fences.obey(&model(1), fence(0, 99)),
            Err(FenceError::Stale { .. })
        );
        let fences = Fences::open(path).unwrap();
        assert_eq!(fences.highest(), fence(1, 0));
        assert_eq!(fences.of(&model(2)), fence(0, 1));
        assert_eq!(fences.of(&model(3)), Fence::default());
    }

    #[test]
    fn previous_recovery_epoch_is_rejected_permanently() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("fences");
        let fences = Fences::open(path.clone()).unwrap();
        fences.enter_epoch(0).unwrap();
        fences.obey(&model(1), fence(0, 5)).unwrap();
        fences.enter_epoch(7).unwrap();
        fences.enter_epoch(7).unwrap();
        // The old epoch is rejected after a restart, even before any assignment from the new epoch.
        let fences = Fences::open(path).unwrap();
        std::assert_matches!(
            fences.enter_epoch(6),
            Err(EpochError::Old { given: 6, highest: 7 })
        );
        for (number, attempt) in [(1, 9), (2, 1)] {
            let order = fences.obey(&model(number), fence(6, attempt));
            assert!(matches!(order, Err(FenceError::Stale { .. })), "model {number}");
        }
        assert_eq!(
            fences.of(&model(1)),
            fence(0, 5),
            "what was obeyed is not forgotten"
        );
        fences.obey(&model(1), fence(7, 6)).unwrap();
        assert_eq!(fences.highest(), fence(7, 6));
    }

    #[test]
    fn reading_does_not_wait_for_the_disk() {
        let dir = tempfile::tempdir().unwrap();
        let fences = Fences::open(dir.path().join("fences")).unwrap();
        fences.obey(&model(1), fence(0, 5)).unwrap();
        // Hold the lock as a thread that is writing a token would.
        let _writing = fences.writing.lock();
        assert_eq!(
            (fences.highest(), fences.of(&model(1))),
            (fence(0, 5), fence(0, 5))
        );
    }

    #[test]
    fn least_recently_used_token_is_dropped() {
        let entries = (0..MAX_FENCES as u32).map(|n| (model(n), (fence(0, 1), u64::from(n) + 1)));
        let known = Known {
            highest: fence(0, 1),
            clock: MAX_FENCES as u64,
            entries: entries.collect(),
            recent: (0..(MAX_FENCES / RECENT_DIVISOR) as u32).map(model).collect(),
        };
        for (ordered, forgotten) in [(MAX_FENCES as u32, vec![model(0)]), (7, vec![])] {
            let ordered = model(ordered);
            let (content, write) = known.with(&ordered, fence(0, 2));
            assert_eq!(
                (content.entries.len(), write),
                (MAX_FENCES, Write::All { forgotten })
            );
        }
    }

    #[test]
    fn fencing_tokens_survive_a_restart_although_the_main_file_is_rarely_rewritten() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("fences");
        let (mut fences, mut rewrites) = (Fences::open(path.clone()).unwrap(), 0);
        let mut expected = BTreeMap::new();
        for attempt in 1..=600 {
            // Every third assignment repeats a model, so that the two files disagree about it.
            let ordered = model(if attempt % 3 == 0 { attempt % 7 } else { attempt });
            let before = std::fs::read(&path).ok();
            fences.obey(&ordered, fence(0, attempt.into())).unwrap();
            expected.insert(ordered, fence(0, attempt.into()));
            rewrites += usize::from(attempt > 500 && std::fs::read(&path).ok() != before);
            let restarted = Fences::open(path.clone()).unwrap();
            assert!(
                expected
                    .iter()
                    .all(|(model, fence)| restarted.of(model) == *fence)
            );
            assert_eq!(restarted.highest(), fence(0, attempt.into()));
            if attempt % 50 == 0 {
                fences = restarted;
            }
        }
        assert!((1..=15).contains(&rewrites), "{rewrites}");
    }

    #[test]
    fn token_is_rejected_if_it_cannot_be_stored() {
        let dir = tempfile::tempdir().unwrap();
        let fences = Fences::open(dir.path().join("gone/fences")).unwrap();
        std::assert_matches!(fences.obey(&model(1), fence(0, 1)), Err(FenceError::Store(_)));
        assert_eq!(fences.highest(), Fence::default());
        assert_eq!(fences.of(&model(1)), Fence::default());
    }
}
