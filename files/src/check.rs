//! Signs that a set of files is not a usable model.

use crate::Sample;
use mooncake_proto::api::Warning;
use std::collections::{BTreeMap, BTreeSet};

const MAX_INDEX_BYTES: u64 = 16 << 20;
const LFS_POINTER_BYTES: std::ops::Range<u64> = 120..1024;
/// The sizes of plain pointers to files of 1 kB to 10 TB.
const LIKELY_POINTER_BYTES: std::ops::RangeInclusive<u64> = 129..=138;
const LFS_POINTER_START: &[u8] = b"version https://git-lfs.github.com/spec/";
const PARTIAL_SUFFIXES: [&str; 6] = [
    ".incomplete",
    ".part",
    ".partial",
    ".crdownload",
    ".aria2",
    ".gstmp",
];

/// Whether [`check_model`] reads this file as the index of a sharded checkpoint. Remote sources can fetch these
/// files beforehand.
pub fn is_shard_index(path: &str, size_bytes: u64) -> bool {
    path.contains(".index.") && path.ends_with(".json") && size_bytes <= MAX_INDEX_BYTES
}

/// Whether this warning of [`check_model`] means that an engine cannot load the model.
pub fn is_incomplete(warning: &Warning) -> bool {
    matches!(&*warning.code, "missing_shard" | "lfs_pointer")
}

/// Warns of missing shards, Git LFS pointers and partial downloads among `files` (path and size).
///
/// `read` is asked for the content of shard indexes and of files under 1 KiB. For `None`, the file is judged by
/// its name and size.
pub fn check_model<'a>(
    files: impl IntoIterator<Item = (&'a str, u64)>,
    mut read: impl FnMut(&str) -> Option<Vec<u8>>,
) -> Vec<Warning> {
    let files: BTreeMap<&str, u64> = files.into_iter().collect();
    let [mut missing, mut pointers, mut partial] = <[Sample; 3]>::default();
    let mut series = BTreeMap::<Series, (usize, BTreeSet<usize>)>::new();
    for (path, &size) in &files {
        if PARTIAL_SUFFIXES.iter().any(|suffix| path.ends_with(suffix)) {
            partial.add(path);
            continue;
        }
        if size == 0 && crate::spec::format_of(path).is_some() {
            partial.add(path);
            if Series::parse(path).is_some()
                || matches!(crate::spec::format_of(path), Some("safetensors" | "gguf"))
            {
                missing.add(&format!("{path} (empty)"));
            }
        }
        if let Some((of, number, digits)) = Series::parse(path) {
            let (width, present) = series.entry(of).or_insert((digits, BTreeSet::new()));
            *width = digits.min(*width);
            present.insert(number);
        }
        let looks_like_pointer =
            LIKELY_POINTER_BYTES.contains(&size) && crate::spec::format_of(path).is_some();
        if LFS_POINTER_BYTES.contains(&size)
            && read(path).map_or(looks_like_pointer, |content| {
                content.starts_with(LFS_POINTER_START)
            })
        {
            pointers.add(path);
        }
    }
    for (of, (width, present)) in &series {
        of.add_gaps(*width, present, &mut missing);
    }
    for (path, _) in files.iter().filter(|(path, size)| is_shard_index(path, **size)) {
        let directory = &path[..path.rfind('/').map_or(0, |slash| slash + 1)];
        // The index of `model.safetensors` is `model.safetensors.index.json`.
        let weights = path.split(".index.").next().unwrap_or_default();
        let siblings = || {
            let below = files
                .range(directory..)
                .map_while(|(path, _)| path.strip_prefix(directory));
            below.filter(|name| !name.contains('/'))
        };
        let format = crate::spec::format_of(weights);
        let has_own =
            siblings().any(|name| crate::spec::format_of(name) == format && !is_trainer_state(name));
        if format.is_some() && !has_own {
            // A filter that keeps one format and every JSON file leaves the other format's index behind.
            if siblings().any(is_whole_model) {
                continue;
            }
            if read(path).is_none() {
                missing.add(&format!("the shards of {path}"));
            }
        }
        for shard in read(path).map(|index| shards_in(&index)).unwrap_or_default() {
            let shard = format!("{directory}{}", shard.trim_start_matches("./"));
            let counted = Series::parse(&shard).is_some_and(|(of, ..)| series.contains_key(&of));
            if !counted && !files.contains_key(shard.as_str()) {
                missing.add(&shard);
            }
        }
    }
    let warnings = [
        missing.warning(
            "missing_shard",
            "missing shards",
            "Check the download and the include and exclude patterns",
        ),
        pointers.warning(
            "lfs_pointer",
            "Git LFS pointers instead of content",
            "Run `git lfs pull`",
        ),
        partial.warning(
            "partial_download",
            "partial downloads",
            "Finish the download or exclude them",
        ),
    ];
    warnings.into_iter().flatten().collect()
}

/// Whether the file holds weights, judged by its name.
pub fn is_weights(path: &str) -> bool {
    let name = path.rsplit('/').next().unwrap_or(path);
    crate::spec::format_of(name).is_some() && !is_trainer_state(name)
}

/// Whether the file is a model's main weights or one of their shards, rather than an addition to them.
fn is_whole_model(name: &str) -> bool {
    let additions = ["projector", "mmproj", "adapter", "lora"];
    is_weights(name) && !additions.iter().any(|word| name.contains(word))
}

/// Files that a trainer saves beside the weights, with the same extensions.
pub(crate) fn is_trainer_state(name: &str) -> bool {
    let prefixes = ["training_args", "optimizer", "scheduler", "rng_state", "scaler"];
    prefixes.iter().any(|prefix| name.starts_with(prefix))
}

fn shards_in(index: &[u8]) -> BTreeSet<String> {
    #[derive(serde::Deserialize)]
    struct Index<'a> {
        #[serde(borrow)]
        weight_map: BTreeMap<&'a str, String>,
    }
    let index = serde_json::from_slice::<Index>(index);
    index
        .map(|index| index.weight_map.into_values().collect())
        .unwrap_or_default()
}

/// What the shards of one series have in common. `None` if the file is no shard.
pub(crate) fn series_of(path: &str) -> Option<String> {
    Series::parse(path).map(|(series, ..)| format!("{}*-of-{}", series.prefix, series.rest))
}

/// Files named like `model-00001-of-00004.safetensors`.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Series<'a> {
    prefix: &'a str,
    total: usize,
    /// Everything after `-of-`.
    rest: &'a str,
}

impl<'a> Series<'a> {
    /// The series that `path` belongs to, its number in it, and how many digits that has.
    fn parse(path: &'a str) -> Option<(Self, usize, usize)> {
        let (head, rest) = path.rsplit_once("-of-")?;
        let prefix = head.trim_end_matches(|c: char| c.is_ascii_digit());
        let width = head.len() - prefix.len();
        let number = head[prefix.len()..].parse().ok()?;
        let total = rest.split('.').next()?.parse::<u32>().ok()? as usize;
        let least_width = if is_weights(path) { 1 } else { 3 };
        let is_shard = (least_width..10).contains(&width) && number <= total;
        is_shard.then_some((Self { prefix, total, rest }, number, width))
    }

    fn add_gaps(&self, width: usize, present: &BTreeSet<usize>, missing: &mut Sample) {
        let Self { prefix, total, rest } = *self;
        // TensorFlow counts from 0.
        let first = usize::from(!present.contains(&0));
        let expected = first..first + total;
        let count = missing.count + total - present.range(expected.clone()).count();
        for n in expected.filter(|n| !present.contains(n)).take(Sample::SIZE) {
            missing.add(&format!("{prefix}{n:0width$}-of-{rest}"));
        }
        missing.count = count;
    }
}
