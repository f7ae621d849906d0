//! Summarizes what kind of model a set of files is, for display.

use super::{
    Alternative, Layout, complete,
    declarations::Declarations,
    headers::{self, Numbers},
    names::join,
};
use mooncake_proto::{
    api::{ModelComponent, ModelSummary},
    text::cut,
};
use std::{cmp::Reverse, collections::BTreeSet};

const MAX_COMPONENTS: usize = 16;
/// Quantizers pack an unknown number of parameters into each element of these types.
const PACKED_TYPES: [&str; 3] = ["U8", "I32", "U32"];

/// Describes `files` (path and size), whose documents and headers are in `declared`.
pub fn summarize(files: &[(&str, u64)], declared: &Declarations) -> ModelSummary {
    let layout = Layout::new(files, declared);
    let has_own = BTreeSet::from_iter(
        layout
            .all()
            .filter(|it| !it.name.is_export && it.name.role.is_empty())
            .map(|it| &it.name.home),
    );
    let mut parts = Vec::from_iter(
        layout
            .all()
            .filter(|it| !(it.name.is_export && has_own.contains(&it.name.home))),
    );
    let place = |it: &Alternative| {
        join(&it.name.home, &it.name.role)
            .trim_end_matches('/')
            .to_owned()
    };
    parts.sort_by_cached_key(|it| {
        (
            place(it),
            it.name.is_original,
            it.name.format != "safetensors",
            it.name.variant.clone(),
        )
    });
    parts.dedup_by_key(|it| place(it));
    parts.sort_by_cached_key(|it| {
        (
            !place(it).is_empty(),
            it.name.is_companion,
            Reverse(it.size_bytes),
        )
    });

    let mut summary = ModelSummary::default();
    let main_files = parts
        .iter()
        .take(1)
        .flat_map(|it| &it.files)
        .map(|&at| files[at].0);
    let mut naming = ["model_index.json", "config.json", "adapter_config.json"]
        .into_iter()
        .chain(main_files);
    summary.architecture = naming.find_map(|path| declared.architectures.get(path).cloned());
    for part in parts.into_iter().take(MAX_COMPONENTS) {
        let mut component = ModelComponent {
            name: Some(cut(&place(part)).into_owned())
                .filter(|name| !name.is_empty())
                .unwrap_or("model".into()),
            ..Default::default()
        };
        (component.format, component.size_bytes) = (part.name.format.into(), part.size_bytes.unwrap_or(0));
        if let Some(numbers) = numbers(part, files, declared) {
            let all = numbers.values().copied().fold(0, u64::saturating_add);
            let is_packed = PACKED_TYPES
                .iter()
                .any(|dtype| numbers.get(*dtype).is_some_and(|count| *count > all / 10));
            let commonest = numbers
                .into_iter()
                .max_by_key(|(_, count)| *count)
                .map(|(dtype, _)| dtype);
            component.parameters = (!is_packed).then_some(all);
            component.precision = if is_packed {
                Some("quantized".into())
            } else {
                commonest.filter(|dtype| !dtype.is_empty())
            };
        }
        summary.components.push(component);
    }
    let faults = complete::warnings(files, declared, |_| true).into_iter();
    summary.incomplete = faults
        .filter(complete::is_incomplete)
        .map(|warning| warning.detail)
        .collect();
    if !summary.incomplete.is_empty() {
        summary
            .components
            .iter_mut()
            .for_each(|component| component.parameters = None);
    }
    summary
}

/// Counts an alternative's tensor elements by data type. `None` unless the header of each of its files is known.
fn numbers(part: &Alternative, files: &[(&str, u64)], declared: &Declarations) -> Option<Numbers> {
    let mut all = Numbers::new();
    for path in part
        .files
        .iter()
        .map(|&at| files[at].0)
        .filter(|path| !path.ends_with(".json"))
    {
        for (dtype, count) in declared.numbers.get(path)? {
            headers::count(&mut all, dtype, *count);
        }
    }
    Some(all)
}
