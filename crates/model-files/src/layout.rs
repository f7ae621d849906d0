//! What a model consists of: its components, and the alternatives of each. It does no I/O.
//!
//! The model's own [`Declarations`] come first, and [`names`] are the fallback. [`select`] chooses among the
//! alternatives, [`complete`] finds what is missing, [`update`] what was lost, [`pull`] divides a commit, and [`summary`]
//! describes it.

pub(crate) mod complete;
pub(crate) mod declarations;
mod headers;
pub(crate) mod names;
pub(crate) mod pull;
pub(crate) mod select;
pub(crate) mod summary;
mod unused;
pub(crate) mod update;

use declarations::Declarations;
use names::{Name, split, weight_set};
use std::collections::BTreeMap;

/// One form of one component: files that are loaded together.
#[derive(Debug)]
struct Alternative {
    /// The path of its index, or its [`weight_set`].
    label: String,
    name: Name,
    /// Positions in the list of files.
    files: Vec<usize>,
    /// The total size of its weights. `None` for an index without any of its shards.
    size_bytes: Option<u64>,
}

impl Alternative {
    fn add(&mut self, at: usize, size_bytes: u64) {
        self.files.push(at);
        self.size_bytes = Some(self.size_bytes.unwrap_or(0).saturating_add(size_bytes));
    }
}

/// The alternatives by [`Name::home`]. Each file is in at most one.
struct Layout(BTreeMap<String, Vec<Alternative>>);

impl Layout {
    fn new(files: &[(&str, u64)], declared: &Declarations) -> Self {
        let mut rest = BTreeMap::from_iter(files.iter().enumerate().map(|(at, (path, _))| (*path, at)));
        let (mut all, mut unread) = (BTreeMap::<String, Alternative>::new(), Vec::new());
        let new = |label: &str, name, files| Alternative {
            label: label.into(),
            name,
            files,
            size_bytes: None,
        };
        for (path, at) in rest.clone() {
            let Some(name) = names::indexed(path).as_deref().and_then(Name::of) else {
                continue;
            };
            let mut index = new(path, name, vec![at]);
            for shard in declared.indexes.get(path).into_iter().flat_map(BTreeMap::keys) {
                if let Some(at) = rest.remove(&**shard) {
                    index.add(at, files[at].1);
                }
            }
            match declared.indexes.contains_key(path) {
                true => drop(all.insert(path.into(), index)),
                false => unread.push(index),
            }
        }
        for (path, at) in rest {
            if let Some(name) = Name::of(path) {
                let label = weight_set(path);
                all.entry(label.clone())
                    .or_insert_with(|| new(&label, name, Vec::new()))
                    .add(at, files[at].1);
            }
        }
        let place = |it: &Alternative| (split(&it.label).0.to_owned(), it.name.clone());
        let labels = BTreeMap::from_iter(
            all.values()
                .filter(|_| !unread.is_empty())
                .map(|it| (place(it), it.label.clone())),
        );
        for index in unread {
            match labels.get(&place(&index)).and_then(|label| all.get_mut(label)) {
                Some(shards) => shards.files.extend(index.files),
                None => drop(all.insert(index.label.clone(), index)),
            }
        }
        let mut homes = BTreeMap::<_, Vec<Alternative>>::new();
        for alternative in all.into_values() {
            homes
                .entry(alternative.name.home.clone())
                .or_default()
                .push(alternative);
        }
        Self(homes)
    }

    /// The alternatives of this directory that have weights.
    fn at(&self, home: &str) -> impl Iterator<Item = &Alternative> {
        self.0
            .get(home)
            .into_iter()
            .flatten()
            .filter(|it| it.size_bytes.is_some())
    }

    fn all(&self) -> impl Iterator<Item = &Alternative> {
        self.0.keys().flat_map(|home| self.at(home))
    }
}

fn total_bytes<'a>(files: impl Iterator<Item = &'a (&'a str, u64)>) -> u64 {
    files.fold(0, |sum, (_, size_bytes)| sum.saturating_add(*size_bytes))
}
