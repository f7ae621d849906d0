//! The files beside `config.json` and the tokenizer that an engine reads only at its start.

use super::{differences, digest, parse};
use mooncake_proto::{digest::Digest, text::cut};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};

/// The file that lists the modules of a sentence-transformers model, such as its pooling and its Dense head, each with
/// its directory.
const MODULES: &str = "modules.json";
const GENERATION: &str = "generation_config.json";
/// The settings that engines take from [`GENERATION`] as request defaults, each with the value that applies if it is
/// absent.
const SAMPLING_DEFAULTS: [(&str, Option<f64>); 9] = [
    ("temperature", Some(1.0)),
    ("top_k", Some(0.0)),
    ("top_p", Some(1.0)),
    ("min_p", Some(0.0)),
    ("repetition_penalty", Some(1.0)),
    ("presence_penalty", Some(0.0)),
    ("frequency_penalty", Some(0.0)),
    ("max_new_tokens", None),
    ("skip_special_tokens", None),
];
/// The files that say how inputs are prepared. Each release of their libraries writes other defaults, so only the
/// settings that both versions have are compared.
const INPUT_SETTINGS: [&str; 5] = [
    "sentence_bert_config.json",
    "config_sentence_transformers.json",
    "preprocessor_config.json",
    "video_preprocessor_config.json",
    "processor_config.json",
];

#[derive(Debug, Default)]
pub(super) struct StartupFiles {
    /// The digests of [`MODULES`] and of each file in the modules' directories, by path.
    modules: BTreeMap<String, Digest>,
    /// The sampling defaults, or `None` if the version has no [`GENERATION`] file.
    sampling: Option<BTreeMap<&'static str, Value>>,
    /// The values in the [`INPUT_SETTINGS`] files, by file name and JSON pointer.
    inputs: BTreeMap<(&'static str, String), Value>,
}

/// Converts numbers to floats, so that 1 equals 1.0.
fn normalized(value: &Value) -> Value {
    value.as_f64().map_or_else(|| value.clone(), Value::from)
}

impl StartupFiles {
    /// Reads the startup files among a version's `files`. `bytes` returns the content of one file.
    pub(super) fn read(files: &BTreeSet<&str>, bytes: impl Fn(&str) -> Option<Vec<u8>>) -> Self {
        let document = |name: &str| bytes(name).map(|bytes| parse(&bytes));
        let list = document(MODULES).unwrap_or_default();
        let list = list
            .get("modules")
            .unwrap_or(&list)
            .as_array()
            .into_iter()
            .flatten();
        let directories = list.filter_map(|module| module["path"].as_str());
        let directories = Vec::from_iter(directories.map(|path| format!("{}/", path.trim_end_matches('/'))));
        let modules = files.iter().filter(|name| {
            **name == MODULES || directories.iter().any(|directory| name.starts_with(directory))
        });
        let modules = modules.filter_map(|name| {
            let content = match name.ends_with(".json") {
                true => digest(&document(name)?),
                false => Digest::sha256(&bytes(name)?),
            };
            Some((name.to_string(), content))
        });
        let sampling = document(GENERATION).map(|config| {
            let stated = SAMPLING_DEFAULTS.into_iter().filter(|(name, neutral)| {
                !config[name].is_null()
                    && neutral.is_none_or(|neutral| config[name].as_f64() != Some(neutral))
            });
            stated
                .map(|(name, _)| (name, normalized(&config[name])))
                .collect()
        });
        let mut inputs = BTreeMap::new();
        let mut rest = Vec::from_iter(
            INPUT_SETTINGS
                .into_iter()
                .filter_map(|file| Some((file, String::new(), document(file)?))),
        );
        while let Some((file, pointer, value)) = rest.pop() {
            match value {
                // Skip the class names and library releases that wrote the file, which are not settings.
                _ if ["/__version__", "_class", "_processor_type"]
                    .iter()
                    .any(|end| pointer.ends_with(end)) => {}
                Value::Object(fields) => rest.extend(
                    fields
                        .into_iter()
                        .map(|(key, value)| (file, format!("{pointer}/{key}"), value)),
                ),
                value => drop(inputs.insert((file, pointer), normalized(&value))),
            }
        }
        Self {
            modules: modules.collect(),
            sampling,
            inputs,
        }
    }

    /// Copies the files that this version lacks from `loaded`.
    pub(super) fn inherit(&mut self, loaded: &Self) {
        if self.modules.is_empty() {
            self.modules.clone_from(&loaded.modules);
        }
        if self.sampling.is_none() {
            self.sampling.clone_from(&loaded.sampling);
        }
        if self.inputs.is_empty() {
            self.inputs.clone_from(&loaded.inputs);
        }
    }

    /// Compares with the `loaded` version's files, and fails with the first difference.
    pub(super) fn compare(&self, loaded: &Self) -> Result<(), String> {
        let describe = |file: &str, name: &str, old: Option<&Value>, new: Option<&Value>| {
            let [old, new] = [old, new].map(|value| {
                value.map_or("absent".into(), |value| {
                    value.to_string().trim_end_matches(".0").to_owned()
                })
            });
            format!("{} in {file} was {}, and is {}", cut(name), cut(&old), cut(&new))
        };
        let [old, new] = [loaded, self].map(|files| files.sampling.clone().unwrap_or_default());
        let modules = differences(&loaded.modules, &self.modules)
            .map(|(file, ..)| format!("{} has changed", cut(file)));
        let sampling = differences(&old, &new).map(|(name, old, new)| describe(GENERATION, name, old, new));
        let inputs = differences(&loaded.inputs, &self.inputs)
            .filter(|(_, old, new)| old.and(*new).is_some())
            .map(|((file, pointer), old, new)| describe(file, pointer.trim_start_matches('/'), old, new));
        match modules.chain(sampling).chain(inputs).next() {
            Some(change) => Err(format!("{change}. The engine reads that file only at its start")),
            None => Ok(()),
        }
    }
}
