//! Runs seeded random operations and outside damage on a real store, and compares the results with the disk.

use super::*;
use crate::store::{state::Place, version::Stamp};
use rand::{RngExt as _, SeedableRng, rngs::StdRng, seq::IndexedRandom};
use std::sync::atomic::AtomicU64;

const SEEDS: u64 = 40;
const STEPS: usize = 150;
const FILES: [(&str, u64); 4] = [
    ("a.bin", 600_000),
    ("sub/b.bin", 270_000),
    ("c.bin", 1000),
    ("empty", 0),
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Harm {
    /// Changes a byte and no metadata.
    Rot,
    Edit,
    Truncate,
    /// Truncates the file and extends it again.
    Zero,
    Remove,
    /// Replaces the file with a new one full of zeros.
    Replace,
    /// Replaces the file with a new one that has the same bytes.
    Copy,
}

const HARMS: [Harm; 9] = {
    use Harm::*;
    [Rot, Rot, Rot, Edit, Truncate, Zero, Remove, Replace, Copy]
};

type Outcome = Result<(), String>;

fn ensure(holds: bool, promise: &str) -> Outcome {
    holds.ok_or_else(|| promise.to_owned())
}

struct World {
    random: StdRng,
    direct_io: DirectIo,
    root: tempfile::TempDir,
    manifest: Arc<Manifest>,
    /// The correct content of each file.
    truth: Vec<Vec<u8>>,
    store: Option<Store>,
    /// The handle of the task that is running.
    task: Option<Arc<LocalCopy>>,
    /// An open reader, as the hub endpoint uses, and the index of its file.
    reader: Option<(PublishedFile, usize)>,
    /// Published files with silent corruption that the store has had no reason to look for.
    hidden: BTreeSet<usize>,
    /// Gives every edit its own modification time, however coarse the clock is.
    edits: AtomicU64,
}

impl World {
    fn new(seed: u64) -> Self {
        let mut world = Self {
            random: StdRng::seed_from_u64(seed),
            direct_io: [DirectIo::Off, DirectIo::On][seed as usize % 2],
            root: tempfile::tempdir().unwrap(),
            manifest: manifest("m", &FILES),
            truth: Vec::from_iter(
                (1..)
                    .zip(FILES)
                    .map(|(seed, (_, size))| content(seed, size as usize)),
            ),
            store: None,
            task: None,
            reader: None,
            hidden: BTreeSet::new(),
            edits: AtomicU64::new(1),
        };
        world.restart();
        world
    }

    fn store(&self) -> &Store {
        self.store.as_ref().unwrap()
    }

    fn published(&self) -> Option<Arc<LocalCopy>> {
        self.store()
            .find(&self.manifest.model)
            .filter(|copy| copy.is_published())
    }

    fn path(&self, place: Place, index: usize) -> PathBuf {
        let (root, name) = (self.root.path(), FILES[index].0);
        match place {
            Place::Staging => staging_file(root, &self.manifest, name),
            Place::Final => root.join(naming::final_path(&self.manifest.model)).join(name),
        }
    }

    /// Reopens the store without checker threads, so that only the random seed decides when blocks are checked.
    fn restart(&mut self) {
        (self.task, self.reader, self.store) = (None, None, None);
        self.store = Some(open_without_checkers(self.root.path(), self.direct_io));
        self.store()
            .copies()
            .iter()
            .for_each(|copy| copy.rescan(&|| false));
    }

    fn cancel(&mut self) {
        self.task.take().inspect(|task| task.abandon_repair());
    }

    fn begin(&mut self) {
        self.cancel();
        self.task = self.store().begin(new(&self.manifest)).ok();
        if let Some(damage) = self.task.as_ref().and_then(|task| task.damage().map(|_| task)) {
            damage.if_published(|copy| copy.set_repairs_in_place(self.random.random_ratio(1, 4)));
        }
    }

    fn write(&mut self, share: f64) {
        let Some(task) = &self.task else { return };
        for block in (0..task.blocks().len()).filter(|_| self.random.random_bool(share)) {
            let range = task.layout.block_range(block);
            let _ = task.write_own_block(
                block,
                &self.truth[range.file][range.offset as usize..][..range.len as usize],
            );
        }
    }

    /// Commits the running task. `meanwhile` is a block count, a file index and a harm: the harm is done to that staged
    /// file after the commit has copied or reread that many blocks.
    fn commit(&mut self, meanwhile: Option<(u64, usize, Harm)>) -> Outcome {
        let Some((task, seal)) = self
            .task
            .clone()
            .and_then(|task| Some((task.clone(), task.seal_if_whole()?)))
        else {
            return Ok(());
        };
        let files = if task.is_published() {
            task.damaged_files()
        } else {
            vec![0, 1, 2, 3]
        };
        let blocks = AtomicU64::new(0);
        let progress = |_| {
            let done = blocks.fetch_add(1, Ordering::Relaxed);
            if let Some((_, index, harm)) = meanwhile.filter(|(after, ..)| *after == done) {
                self.harm(Place::Staging, index, harm, 0);
            }
            true
        };
        if task.commit(&seal, &progress).is_ok() {
            self.hidden.retain(|index| !files.contains(index));
            return self.compare("a commit publishes only true bytes", &files);
        }
        Ok(())
    }

    /// Damages a file. Returns whether the file existed.
    fn harm(&self, place: Place, index: usize, harm: Harm, offset: u64) -> bool {
        let path = self.path(place, index);
        let Ok(before) = path.metadata() else { return false };
        fs::set_permissions(&path, PermissionsExt::from_mode(0o644)).unwrap();
        let open = || File::options().write(true).open(&path).unwrap();
        let replace = |bytes: &[u8]| {
            fs::write(path.with_extension("new"), bytes).unwrap();
            fs::rename(path.with_extension("new"), &path).unwrap();
        };
        match harm {
            Harm::Rot | Harm::Edit if offset >= before.len() => {}
            Harm::Rot | Harm::Edit => open()
                .write_all_at(&[!self.truth[index][offset as usize]], offset)
                .unwrap(),
            Harm::Truncate => open().set_len(offset).unwrap(),
            Harm::Zero => open()
                .set_len(0)
                .and_then(|()| open().set_len(before.len()))
                .unwrap(),
            Harm::Remove => return fs::remove_file(path).is_ok(),
            Harm::Replace => replace(&vec![0; before.len() as usize]),
            Harm::Copy => replace(&fs::read(&path).unwrap()),
        }
        let edited = SystemTime::UNIX_EPOCH + Duration::from_secs(self.edits.fetch_add(1, Ordering::Relaxed));
        open()
            .set_modified(if harm == Harm::Rot {
                before.modified().unwrap()
            } else {
                edited
            })
            .unwrap();
        // Real bit rot does not update the change time either, so hide that update from the store.
        let version = self
            .store()
            .find(&self.manifest.model)
            .and_then(|copy| copy.version(place, index));
        let now = Stamp::of(&path.metadata().unwrap()).unwrap();
        if let Some(version) = version.filter(|version| harm == Harm::Rot && now.is_renamed(version.stamp()))
        {
            version.restamp(now);
        }
        true
    }

    fn damage(&mut self, place: Place) {
        let (index, harm) = (
            self.random.random_range(0..FILES.len()),
            *HARMS.choose(&mut self.random).unwrap(),
        );
        let offset = self.random.random_range(0..FILES[index].1.max(1));
        match (self.harm(place, index, harm, offset) && harm == Harm::Rot, place) {
            (true, Place::Final) => _ = self.hidden.insert(index),
            // The store finds silent corruption in an unpublished copy only when it resumes that copy, so cancel the
            // task to force a resume.
            (true, Place::Staging) if self.published().is_none() => self.cancel(),
            _ => {}
        }
    }

    fn read(&mut self) -> Outcome {
        let index = self.random.random_range(0..3);
        if self.reader.is_none() || self.random.random() {
            self.reader = self
                .published()
                .and_then(|copy| Some((copy.open_published(index).ok()?, index)));
        }
        if let Some((file, index)) = &mut self.reader {
            let (truth, size) = (&self.truth[*index], FILES[*index].1);
            let offset = self.random.random_range(0..size);
            let is_true = file
                .read(offset..size)
                .map_or(true, |bytes| truth[offset as usize..].starts_with(bytes));
            ensure(is_true, "the hub port sends only true bytes")?;
        }
        let Some(copy) = self.store().find(&self.manifest.model) else {
            return Ok(());
        };
        let block = self.random.random_range(0..copy.blocks().len());
        let range = copy.layout.block_range(block);
        let is_true = |bytes: Vec<u8>| self.truth[range.file][range.offset as usize..].starts_with(&bytes);
        ensure(
            copy.read_verified(block).map_or(true, is_true),
            "the object port sends only true bytes",
        )?;
        let _ = copy.check_suspects();
        Ok(())
    }

    fn compare(&self, promise: &str, files: &[usize]) -> Outcome {
        let is_true = |&index: &usize| {
            fs::read(self.path(Place::Final, index)).is_ok_and(|bytes| bytes == self.truth[index])
        };
        ensure(
            files
                .iter()
                .filter(|index| !self.hidden.contains(index))
                .all(is_true),
            promise,
        )
    }

    /// Returns whether the copy is staged.
    fn check(&mut self, depth: Depth) -> Result<bool, String> {
        let copy = self
            .store()
            .check(&self.manifest.model, depth, &|_| true)
            .map_err(|error| error.to_string())?;
        if depth == Depth::Full {
            self.hidden.clear();
        }
        let is_staged = copy.is_some_and(|copy| matches!(copy.state(), CopyState::Staged { .. }));
        if is_staged {
            self.compare("a staged copy has the true bytes", &[0, 1, 2, 3])?;
        }
        Ok(is_staged)
    }

    /// Runs one undisturbed attempt of a job. Its second round refetches the blocks that the first commit found
    /// corrupt.
    fn heal(&mut self) -> Outcome {
        self.begin();
        for _ in 0..2 {
            self.write(1.0);
            self.commit(None)?;
        }
        ensure(self.check(Depth::Changed)?, "an undisturbed job stages the model")
    }

    fn delete(&mut self) -> Outcome {
        self.store()
            .delete(&self.manifest.model, Fence::default())
            .map_err(|error| error.to_string())?;
        self.hidden.clear();
        self.read()?;
        self.reader = None;
        let mut open = fs::read_dir("/proc/self/fd")
            .unwrap()
            .flatten()
            .filter_map(|fd| fs::read_link(fd.path()).ok());
        let is_data =
            |path: PathBuf| path.starts_with(self.root.path()) && path.to_string_lossy().contains(".bin");
        ensure(!open.any(is_data), "a deletion closes the files")
    }

    fn step(&mut self) -> Outcome {
        match self.random.random_range(0..40) {
            0..5 => self.begin(),
            5..8 => self.write(0.5),
            8..12 => self.write(1.0),
            12..15 => self.commit(None)?,
            15 => {
                let harm = *HARMS[3..].choose(&mut self.random).unwrap();
                let index = self.random.random_range(0..FILES.len());
                let after = self.random.random_range(0..5);
                self.begin();
                self.write(1.0);
                self.commit(Some((after, index, harm)))?;
            }
            16..21 => self.read()?,
            21..23 => _ = self.check(Depth::Changed)?,
            23..26 => _ = self.check(Depth::Full)?,
            26..31 => self.damage(Place::Final),
            31..34 => self.damage(Place::Staging),
            34 => self.cancel(),
            35..37 => self.restart(),
            37 => self.delete()?,
            _ => self.heal()?,
        }
        Ok(())
    }
}

fn first_violation() -> Option<String> {
    (0..SEEDS).find_map(|seed| {
        let mut world = World::new(seed);
        (0..STEPS).find_map(|step| {
            world
                .step()
                .err()
                .map(|promise| format!("seed {seed}, step {step}: not true that {promise}"))
        })
    })
}

#[test]
#[ignore = "a simulation"]
fn store_never_serves_a_wrong_byte_under_random_operations_and_file_damage() {
    assert_eq!(first_violation(), None);
}

#[test]
#[ignore = "a simulation"]
fn random_operations_detect_bugs_injected_into_the_store() {
    for (bug, promise) in [
        ("version::reuse_descriptors", ""),
        ("damage::forget", "a staged copy has the true bytes"),
        ("commit::skip_reread", "true bytes"),
        ("commit::skip_identity", "a commit publishes only true bytes"),
        ("read::skip_digest", "the hub port"),
    ] {
        crash::BROKEN.set(bug);
        let violation = first_violation();
        assert!(
            violation.as_ref().is_some_and(|text| text.contains(promise)),
            "{bug}: {violation:?}"
        );
    }
}
