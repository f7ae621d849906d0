//! What is known about a copy in its final directory.

use mooncake_proto::manifest::ManifestFile;
use std::{
    collections::BTreeSet,
    ops::Range,
    path::PathBuf,
    time::{Duration, Instant, SystemTime},
};

/// The maximum number of suspect blocks kept per model. One confirmed report already rereads the whole copy.
pub(crate) const MAX_SUSPECTS: usize = 16;
/// The interval between attempts to write a record after a failure.
const RECORD_RETRY: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(crate) struct Published {
    pub(crate) record: RecordState,
    /// A directory of links to this copy's files. Locking that directory leases the copy.
    pub(crate) commit_dir: Option<PathBuf>,
    /// See `Holding.refused_pins`.
    pub(crate) refused_pins: BTreeSet<String>,
    /// The latest sample of the copy's use.
    pub(crate) usage: Option<mooncake_proto::pb::session::Usage>,
    /// Set while the copy needs repair.
    damage: Option<Damage>,
    /// Blocks that a reader has reported, and that the checker has not yet found intact.
    suspects: BTreeSet<u32>,
    /// Blocks that became corrupt on disk. Clones of their files may share the damage.
    rotten: BTreeSet<u32>,
    /// The final directory is not the one that was published, and is not yet known to hold the model.
    is_foreign: bool,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Damage {
    pub(crate) reason: String,
    /// Identifies this occurrence.
    pub(crate) id: u64,
    /// The files that are not verified.
    pub(crate) files: BTreeSet<usize>,
    /// The subset of `files` that is known to be wrong, rather than just unread.
    pub(crate) wrong: BTreeSet<usize>,
    /// Whether files are repaired in place, because there is no space for replacement files.
    pub(crate) repairs_in_place: bool,
}

/// Why a file is not verified.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Finding {
    /// It has not been read yet, and may be intact.
    Unread,
    Missing,
    Size,
    /// The block at this offset is corrupt or unreadable.
    Block(u64),
}

impl Finding {
    pub(crate) fn describe(self, file: &ManifestFile) -> String {
        let problem = match self {
            Self::Unread => "is not verified, and is being reread".into(),
            Self::Missing => "is missing, unreadable or not a regular file".into(),
            Self::Size => format!("no longer has {} bytes", file.size_bytes),
            Self::Block(offset) => format!("is corrupt or unreadable in the block at byte {offset}"),
        };
        format!("{:?} {problem}", file.path)
    }
}

impl Published {
    /// The state of a copy that was found on disk. `reread_at` is its record's modification time, or `None` if the
    /// record was voided by zeroing that time.
    pub(crate) fn recovered(is_foreign: bool, reread_at: Option<SystemTime>) -> Self {
        let record = RecordState {
            is_stale: reread_at.is_none(),
            is_void: reread_at.is_none(),
            failed_at: None,
            reread_at,
        };
        Self {
            record,
            is_foreign,
            ..Self::default()
        }
    }

    pub(crate) fn is_foreign(&self) -> bool {
        self.is_foreign
    }

    pub(crate) fn damage(&self) -> Option<&Damage> {
        self.damage.as_ref()
    }

    /// Adds a file to the damaged set. Returns whether the file was verified until now, and whether this is the first
    /// finding that proves it wrong.
    pub(crate) fn add_damage(&mut self, index: usize, finding: Finding, reason: &str) -> (bool, bool) {
        let damage = self.damage.get_or_insert_with(|| Damage {
            reason: reason.into(),
            id: rand::random(),
            ..Damage::default()
        });
        let is_newly_wrong = finding != Finding::Unread && damage.wrong.insert(index);
        if is_newly_wrong && damage.wrong.len() == 1 {
            damage.reason = reason.into();
        }
        self.record.mark_stale();
        (damage.files.insert(index), is_newly_wrong)
    }

    /// Removes a file from the damaged set. Returns whether it was the last damaged file.
    pub(crate) fn remove_damage(&mut self, index: usize) -> bool {
        if let Some(damage) = &mut self.damage {
            damage.files.remove(&index);
            damage.wrong.remove(&index);
            self.record.mark_stale();
        }
        self.damage.take_if(|damage| damage.files.is_empty()).is_some()
    }

    pub(crate) fn set_repairs_in_place(&mut self, in_place: bool) {
        if let Some(damage) = &mut self.damage {
            damage.repairs_in_place = in_place;
        }
    }

    pub(crate) fn add_suspect(&mut self, block: u32) {
        if self.suspects.len() < MAX_SUSPECTS {
            self.suspects.insert(block);
        }
    }

    pub(crate) fn is_suspect(&self, block: u32) -> bool {
        self.suspects.contains(&block)
    }

    pub(crate) fn clear_suspects(&mut self, blocks: Range<u32>) {
        self.suspects.retain(|block| !blocks.contains(block));
    }

    pub(crate) fn add_rotten(&mut self, block: u32) {
        if self.rotten.len() < MAX_SUSPECTS {
            self.rotten.insert(block);
        }
    }

    pub(crate) fn take_rotten(&mut self) -> BTreeSet<u32> {
        std::mem::take(&mut self.rotten)
    }

    /// Called when the checker has no reads left. Returns the update that the stored record needs now, if any.
    pub(crate) fn conclude_check(&mut self, now: Instant) -> Option<RecordUpdate> {
        self.is_foreign &= self.damage.is_some();
        let record = &mut self.record;
        if record.is_stale {
            let is_due = record.failed_at.is_none_or(|at| now - at > RECORD_RETRY);
            return is_due.then_some(RecordUpdate::Rewrite);
        }
        std::mem::take(&mut record.is_void).then_some(RecordUpdate::RestoreTime)
    }
}

pub(crate) enum RecordUpdate {
    Rewrite,
    /// The record was voided, but its content proved correct, so only its modification time must be restored.
    RestoreTime,
}

/// Whether the stored record is up to date with the state in memory.
#[derive(Debug, Default)]
pub(crate) struct RecordState {
    is_stale: bool,
    is_void: bool,
    failed_at: Option<Instant>,
    /// The record's modification time at startup, unless it was void.
    reread_at: Option<SystemTime>,
}

impl RecordState {
    pub(crate) fn reread_at(&self) -> Option<SystemTime> {
        self.reread_at
    }

    pub(crate) fn mark_stale(&mut self) {
        self.is_stale = true;
    }

    pub(crate) fn is_void(&self) -> bool {
        self.is_void
    }

    /// Returns whether the record was valid until now.
    pub(crate) fn mark_void(&mut self) -> bool {
        !std::mem::replace(&mut self.is_void, true)
    }

    pub(crate) fn has_failed(&self) -> bool {
        self.failed_at.is_some()
    }

    /// Notes that the record could not be written. Returns whether this is the first failure in a row.
    pub(crate) fn mark_failed(&mut self, now: Instant) -> bool {
        self.failed_at.replace(now).is_none()
    }

    /// Notes that the record was written. If a check is still running, it must be written again afterwards.
    pub(crate) fn mark_written(&mut self, is_checking: bool) {
        (self.is_stale, self.is_void, self.failed_at) = (is_checking, false, None);
    }
}
