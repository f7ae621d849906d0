//! Chooses the files that a periodic check looks at, so that its cost does not depend on how many there are.

use super::LocalCopy;
use parking_lot::Mutex;
use std::{collections::HashMap, ops::Range, sync::Arc};

#[derive(Debug, Default)]
pub(crate) struct Sampler {
    /// For each copy id, the file index at which its last range ended.
    cursors: Mutex<HashMap<u64, usize>>,
}

impl Sampler {
    /// Gives each published copy a range of its files, `budget` files in all. Small models are covered on every call.
    /// Large ones share the rest of the budget, and continue where their last range ended.
    pub(crate) fn next(
        &self,
        mut copies: Vec<Arc<LocalCopy>>,
        budget: usize,
    ) -> Vec<(Arc<LocalCopy>, Range<usize>)> {
        copies.retain(|copy| copy.is_published());
        let counts = copies.iter().map(|a| a.layout.files().len()).collect();
        let limit = limit_per_model(counts, budget);
        let mut cursors = self.cursors.lock();
        let previous = std::mem::take(&mut *cursors);
        let sample = |copy: Arc<LocalCopy>| {
            let cursor = previous.get(&copy.id).copied().unwrap_or(0);
            let files = window(cursor, limit, copy.layout.files().len());
            cursors.insert(copy.id, files.end);
            (copy, files)
        };
        copies.into_iter().map(sample).collect()
    }
}

/// The largest number of files per model that keeps the total within `budget`, but at least 1.
fn limit_per_model(mut file_counts: Vec<usize>, mut budget: usize) -> usize {
    file_counts.sort_unstable();
    for (index, &count) in file_counts.iter().enumerate() {
        let share = budget / (file_counts.len() - index);
        if count > share {
            return share.max(1);
        }
        budget -= count;
    }
    usize::MAX
}

fn window(cursor: usize, limit: usize, count: usize) -> Range<usize> {
    let start = if limit >= count || cursor >= count {
        0
    } else {
        cursor
    };
    start..count.min(start + limit)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_models_share_the_sampling_budget_that_small_ones_leave() {
        assert_eq!(limit_per_model(vec![262_144], 256), 256);
        assert_eq!(limit_per_model(vec![9000, 6, 50, 262_144], 256), 100);
        assert_eq!(limit_per_model(vec![262_144; 100], 256), 2);
        assert_eq!(limit_per_model(vec![10; 512], 256), 1);
        assert_eq!(limit_per_model(vec![0, 56, 200], 256), usize::MAX);
    }

    #[test]
    fn sampling_windows_cover_every_file() {
        let windows = std::iter::successors(Some(window(0, 4, 10)), |last| Some(window(last.end, 4, 10)));
        assert_eq!(Vec::from_iter(windows.take(4)), [0..4, 4..8, 8..10, 0..4]);
        assert_eq!(window(7, usize::MAX, 10), 0..10);
    }
}
