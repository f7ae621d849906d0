//! Detects signs that a set of files is not a usable model. A layout that is not recognized causes no warnings.

use super::{
    Alternative, Layout,
    declarations::{Declarations, Fault, Need, POINTER_BYTES, is_document, is_shard_index},
    names::{self, Series, is_trainer_file, join, split},
    pull::may_be_weights,
    unused::{Unopened, is_supplied_component},
};
use crate::{Sample, spec};
use mooncake_proto::api::{Warning, WarningCode};
use std::collections::{BTreeMap, BTreeSet};

const PARTIAL_SUFFIXES: [&str; 6] = [
    ".incomplete",
    ".part",
    ".partial",
    ".crdownload",
    ".aria2",
    ".gstmp",
];
/// Extensions of weight formats that are otherwise not recognized. Large files count as weights regardless of their
/// names.
const OTHER_WEIGHTS: [&str; 10] = [
    ".joblib",
    ".mnn",
    ".nemo",
    ".npz",
    ".pb",
    ".pdparams",
    ".pkl",
    ".pte",
    ".tensors",
    ".weights",
];

/// Whether this warning means that an engine cannot load the model.
pub fn is_incomplete(warning: &Warning) -> bool {
    use WarningCode::{LfsPointer, MissingFile, MissingShard, MissingTensor, TruncatedFile, WebPage};
    [
        MissingShard,
        MissingFile,
        TruncatedFile,
        MissingTensor,
        LfsPointer,
        WebPage,
    ]
    .into_iter()
    .any(|code| warning.is(code))
}

/// Whether this warning is about a missing shard or a damaged file. Unlike a missing component, those are never
/// intentional.
pub fn is_broken(warning: &Warning) -> bool {
    is_incomplete(warning) && !warning.is(WarningCode::MissingFile)
}

/// Whether the file holds weights, judged by its name.
pub fn is_weights(path: &str) -> bool {
    let name = split(path).1;
    spec::format_of(name).is_some() && !is_trainer_file(name)
}

/// Whether the file holds weights, and not those of a companion such as a projector or an adapter.
pub(super) fn is_main_weights(path: &str) -> bool {
    names::Name::of(path).is_some_and(|name| !name.is_companion)
}

/// Whether any of the files has main weights. Next to a projector, `MTP` in a name means a main model that includes a
/// draft head, not a separate draft head.
pub(super) fn has_main_weights<'a>(mut paths: impl Iterator<Item = &'a str> + Clone) -> bool {
    let has_role = |word| {
        paths
            .clone()
            .filter_map(names::Name::of)
            .any(|name| name.role.contains(word))
    };
    (has_role(names::PROJECTOR) && has_role("mtp")) || paths.any(is_main_weights)
}

/// Warns of missing shards, Git LFS pointers and partial downloads among `files` (path and size).
///
/// `read` is called for the content of shard indexes and of files under 1 KiB. If it returns `None`, the file is judged
/// by its name and size.
pub fn check_model<'a>(
    files: impl IntoIterator<Item = (&'a str, u64)>,
    mut read: impl FnMut(&str) -> Option<Vec<u8>>,
) -> Vec<Warning> {
    let (files, mut declared) = (Vec::from_iter(files), Declarations::default());
    for wanted in [declared.documents(&files), declared.headers(&files)].concat() {
        let (path, size_bytes) = files[wanted.file];
        if let Some(bytes) = (size_bytes < 1024 || is_shard_index(path, size_bytes))
            .then(|| read(path))
            .flatten()
        {
            declared.record(wanted, &bytes);
        }
    }
    declared.unread = Sample::default();
    warnings(&files, &declared, |_| true)
}

/// Whether a checkpoint among `files` (path and size) lacks one of its shards.
pub fn lacks_shards(files: &[(&str, u64)], declared: &Declarations) -> bool {
    let (sizes, mut missing) = (BTreeMap::from_iter(files.iter().copied()), Sample::default());
    missing_shards(&Layout::new(files, declared), &sizes, declared, &mut missing);
    missing.count > 0
}

/// Describes the first defect in the content of `files` (path and size), as far as `declared` has read them.
pub fn broken_file(files: &[(&str, u64)], declared: &Declarations) -> Option<String> {
    let is_blank = declared
        .faults
        .values()
        .any(|fault| matches!(fault, Fault::Blank));
    let is_inside = |warning: &Warning| match warning.is(WarningCode::MissingShard) {
        true => is_blank,
        false => is_broken(warning),
    };
    let found = warnings(files, declared, |_| true).into_iter().find(is_inside);
    found.map(|warning| warning.detail)
}

/// Returns all warnings about an incomplete model. `is_wanted` tells whether the caller's patterns would select a
/// directory's weights. A file that they exclude does not count as missing, unless it is a shard.
pub(crate) fn warnings(
    files: &[(&str, u64)],
    declared: &Declarations,
    is_wanted: impl Fn(&str) -> bool,
) -> Vec<Warning> {
    let (layout, sizes) = (
        Layout::new(files, declared),
        BTreeMap::from_iter(files.iter().copied()),
    );
    let [
        mut shards,
        mut weights,
        mut cut,
        mut tensors,
        mut pointers,
        mut pages,
        mut partial,
        mut unstored,
        mut unused,
        mut supplied,
    ] = <[Sample; 10]>::default();
    let is_pointer = |path: &str, size: u64| match declared.faults.get(path) {
        Some(fault) => matches!(fault, Fault::LfsPointer),
        None => {
            spec::format_of(path).is_some() && POINTER_BYTES.contains(&size) && !declared.read.contains(path)
        }
    };
    let is_faulty =
        |path: &str, size| size == 0 || is_pointer(path, size) || declared.faults.contains_key(path);
    let unopened = Unopened::new(files, &layout, is_faulty);
    let is_absent = |dir: &str| {
        let prefix = join(dir, "");
        sizes
            .range(&*prefix..)
            .next()
            .is_none_or(|(path, _)| !path.starts_with(&prefix))
    };
    // A conversion keeps the list of modules, but may have their weights in its main file.
    let is_converted =
        declared.is_mlx || (layout.at("").next().is_some() && layout.at("").all(|it| it.name.is_export));
    for (&path, &size) in &sizes {
        let format = spec::format_of(path);
        if is_partial(path) || (size == 0 && format.is_some()) {
            partial.add(path);
        }
        if (is_faulty(path, size) && unopened.may_be_damaged(path))
            || (is_pointer(path, size) && unopened.may_be_pointer(path))
        {
            unused.add(path);
            continue;
        }
        // MLX renames tensors, and loads without the index that it copies.
        if let Some(tensor) = declared.unstored.get(path).filter(|_| !declared.is_mlx) {
            let lacking = match declared.faults.get(path) {
                Some(Fault::Lacks(tensors)) => &tensors[..],
                _ => &[],
            };
            match lacking
                .iter()
                .find(|name| !declared.moved.contains(&join(split(path).0, name)))
            {
                Some(tensor) => tensors.add(&format!("{path} ({tensor})")),
                None => unstored.add(&format!("{path} ({tensor})")),
            }
        }
        if size == 0
            && (matches!(format, Some("safetensors" | "gguf")) || format.and(Series::parse(path)).is_some())
        {
            shards.add(&format!("{path} (empty)"));
        }
        match declared.faults.get(path) {
            Some(Fault::LfsPointer) => pointers.add(path),
            Some(Fault::WebPage) => pages.add(path),
            Some(Fault::Blank) => shards.add(&format!("{path} (only zeros)")),
            Some(Fault::Hollow) => weights.add(&format!(
                "the weights in {path}, whose tensors are empty or were not gathered"
            )),
            Some(Fault::Cut(Some(declared))) => cut.add(&format!("{path} ({size} of {declared} bytes)")),
            Some(Fault::Cut(None)) => cut.add(path),
            Some(Fault::Lacks(_)) => {}
            None if is_pointer(path, size) => pointers.add(path),
            None if size == 0 && (is_document(path, size) || path == "tokenizer.json") => {
                cut.add(&format!("{path} (empty)"))
            }
            None => {}
        }
        for need in declared.needs.get(path).into_iter().flatten() {
            if let Need::File(file, least) = need {
                match sizes.get(&**file) {
                    None => weights.add(&format!("{file}, which {path} declares")),
                    Some(size) if size < least => cut.add(&format!("{file} ({size} of {least} bytes)")),
                    Some(_) => {}
                }
            } else if let Need::Config(dir) = need {
                let file = join(dir, "config.json");
                if !sizes.contains_key(&*file) && is_wanted(dir) && !is_converted {
                    weights.add(&format!("{file}, which {path} declares"));
                }
            } else if let Some(dir) = lacking(need, &layout, &sizes).filter(|dir| {
                is_wanted(dir) && !(is_converted && matches!(need, Need::Weights(_)) && *dir != split(path).0)
            }) {
                if matches!(need, Need::Component(_))
                    && is_absent(dir)
                    && is_supplied_component(dir, is_absent)
                {
                    supplied.add(dir);
                    continue;
                }
                weights.add(&format!(
                    "the weights in {}/ that {path} declares",
                    if dir.is_empty() { "." } else { dir }
                ));
            }
        }
    }
    missing_shards(&layout, &sizes, declared, &mut shards);
    let mut state = Sample::default();
    if is_wanted("") && is_only_training_state(&sizes) {
        sizes
            .keys()
            .filter(|path| names::resumes(path).is_some())
            .for_each(|path| state.add(path));
    }
    let check = "Check the download and the include and exclude patterns";
    let warnings = [
        shards.warning(WarningCode::MissingShard, "missing shards", check),
        weights.warning(WarningCode::MissingFile, "missing weights or components", check),
        state.warning(
            WarningCode::MissingFile,
            "no weights, only a trainer's state",
            "Merge its shards, or have the trainer save the whole model",
        ),
        cut.warning(
            WarningCode::TruncatedFile,
            "files that are not as long as they declare",
            "Write or copy them again",
        ),
        tensors.warning(
            WarningCode::MissingTensor,
            "shards that lack a tensor of their index",
            "Save the checkpoint again",
        ),
        pointers.warning(
            WarningCode::LfsPointer,
            "Git LFS or Xet pointers instead of content",
            "Run `git lfs pull`, or use the hf:// source",
        ),
        pages.warning(
            WarningCode::WebPage,
            "web pages instead of weights",
            "Check the address and the login, and download them again",
        ),
        unstored.warning(
            WarningCode::TensorNotStored,
            "shards without a tensor of their index that looks tied, renamed or unused",
            "Check that the loader reports no newly initialized weights",
        ),
        supplied.warning(
            WarningCode::ComponentNotIncluded,
            "components that the pipeline declares but does not include",
            "Pass them to the loader, or add them",
        ),
        unused.warning(
            WarningCode::UnusedFileIncomplete,
            "pointers or damaged files that the model loads without",
            "Fetch them if you need them, or exclude them",
        ),
        partial.warning(
            WarningCode::PartialDownload,
            "partial downloads",
            "Finish the download or exclude them",
        ),
        declared.unread.warning(
            WarningCode::FilesUnchecked,
            "not checked for completeness",
            "Select fewer files, or use a server that supports ranges",
        ),
    ];
    warnings.into_iter().flatten().collect()
}

/// Whether the files are training state without weights, as FSDP and DeepSpeed leave a checkpoint unless they are told
/// to gather the weights.
fn is_only_training_state(sizes: &BTreeMap<&str, u64>) -> bool {
    const STATE: &str = "trainer_state.json";
    let is_state = |path: &str| names::resumes(path).is_some();
    let is_other_weights =
        |(path, size): (&&str, &u64)| *path != STATE && !is_state(path) && may_be_weights(path, *size);
    sizes.contains_key(STATE)
        && sizes.keys().any(|path| is_state(path))
        && !sizes.iter().any(is_other_weights)
}

fn is_partial(path: &str) -> bool {
    PARTIAL_SUFFIXES.iter().any(|suffix| path.ends_with(suffix))
}

/// Returns the directory that lacks what `need` requires, or `None` if the need is met.
fn lacking<'a>(need: &'a Need, layout: &Layout, sizes: &BTreeMap<&str, u64>) -> Option<&'a str> {
    let (Need::Weights(dir) | Need::Component(dir)) = need else {
        let is_weights = |(path, size): (&&str, &u64)| {
            may_be_weights(path, *size) || OTHER_WEIGHTS.iter().any(|end| path.ends_with(end))
        };
        return (!sizes.iter().any(is_weights)).then_some("");
    };
    let prefix = join(dir, "");
    let mut below = sizes
        .range(&*prefix..)
        .take_while(|(path, _)| path.starts_with(&prefix))
        .peekable();
    let is_met = match need {
        // Exporters split a VAE into an encoder and a decoder directory.
        Need::Component(_) if layout.at(&format!("{dir}_decoder")).next().is_some() => true,
        Need::Component(_) if !sizes.contains_key(&*join(dir, "config.json")) => below.peek().is_some(),
        // A large file may be weights in a format that is not known.
        _ => {
            layout.at(dir).next().is_some()
                || below.any(|(path, size)| split(path).0 == dir && may_be_weights(path, *size))
        }
    };
    (!is_met).then_some(dir)
}

/// Adds the missing shards to `missing`. An index defines which shards must exist. Without one, the numbers in their
/// names do.
fn missing_shards<'a>(
    layout: &Layout,
    sizes: &BTreeMap<&'a str, u64>,
    declared: &'a Declarations,
    missing: &mut Sample,
) {
    let mut series = BTreeMap::<Series, (usize, BTreeSet<usize>)>::new();
    for (of, number, digits) in sizes
        .keys()
        .filter(|path| !is_partial(path) && !split(path).1.starts_with('.'))
        .filter_map(|path| Series::parse(path))
    {
        let (width, present) = series.entry(of).or_insert((digits, BTreeSet::new()));
        *width = digits.min(*width);
        present.insert(number);
    }
    let mut models = BTreeMap::<_, [BTreeSet<&str>; 2]>::new();
    for Alternative { name, .. } in layout.all().filter(|it| !it.name.is_companion) {
        let [formats, roles] = models.entry(&name.home).or_default();
        formats.insert(name.format);
        roles.insert(&name.role);
    }
    for index in layout
        .0
        .values()
        .flatten()
        .filter(|it| names::indexed(&it.label).is_some())
    {
        let shards = declared.indexes.get(&index.label);
        // A conversion or a filter often leaves the index of other weights behind.
        let is_replaced = models.get(&index.name.home).is_some_and(|[formats, roles]| {
            shards.is_none()
                || roles.contains(&*index.name.role)
                // ExLlama and vLLM give their conversions these names.
                || roles.iter().any(|role| *role == "output" || role.starts_with("model-rank-"))
                || formats.iter().any(|format| *format != index.name.format)
        });
        // Shards of another series do not replace this index, because a loader finds shards only through their index.
        let is_opened = shards.is_some() && !declared.is_mlx && {
            let mut rivals = layout
                .at(&index.name.home)
                .filter(|it| !it.name.is_companion && !it.name.is_export)
                .peekable();
            let is_unindexed_series = |it: &Alternative| it.name == index.name && it.label.contains("*-of-");
            rivals.peek().is_some() && rivals.all(is_unindexed_series)
        };
        if index.size_bytes.is_none() && is_replaced && !is_opened {
            continue;
        }
        if shards.is_none() {
            missing.add(&format!("the shards of {}", index.label));
        }
        let shards = || shards.into_iter().flat_map(BTreeMap::keys);
        let is_understood = shards().any(|shard| declared.safetensors.contains(shard));
        for shard in shards() {
            let is_other = || !declared.safetensors.contains(shard) && !declared.faults.contains_key(shard);
            if is_understood && shard.ends_with(".safetensors") && declared.read.contains(shard) && is_other()
            {
                missing.add(&format!("{shard} (not safetensors, unlike the others)"));
            }
            if let Some((of, ..)) = Series::parse(shard) {
                series.retain(|other, _| !other.is_like(&of));
            }
            if !sizes.contains_key(&**shard) {
                missing.add(shard);
            }
        }
    }
    for (of, (width, present)) in &series {
        of.add_gaps(*width, present, missing);
    }
}
