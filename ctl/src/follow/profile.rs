//! What must stay the same when an engine replaces its weights in place: tensors, configuration, tokenizer, and the
//! other files that it reads only at its start.
//!
//! Files are compared by their meaning, because a trainer writes them again in its own way.

mod kind;
mod startup;
#[cfg(test)]
mod tests;

use crate::safetensors::{Tensor, header};
use mooncake_model_files::{Filter, is_incomplete, walk};
use mooncake_proto::{digest::Digest, text::cut};
use mooncake_runtime::task::spawn_blocking;
use serde_json::{Value, json};
use startup::StartupFiles;
use std::{
    collections::{BTreeMap, BTreeSet},
    fs::File,
    io::{self, Read},
    path::Path,
};

/// The largest JSON document that is read.
const MAX_BYTES: u64 = 128 << 20;
/// Settings that only say how a model was saved or trained. That includes the data type, which is compared in the
/// tensors instead.
const IGNORED_SETTINGS: &str = "transformers_version transformers.js_config _name_or_path _attn_implementation_autoset \
    use_cache dtype torch_dtype pad_token_id bos_token_id gradient_checkpointing unsloth_version";
/// Settings that change the output if they are added or removed, whoever wrote the file.
const DECISIVE_SETTINGS: [&str; 5] = [
    "rope_theta",
    "rope_parameters",
    "quantization_config",
    "sliding_window",
    "architectures",
];
/// Parts of setting names that differ between releases of transformers, each with its replacement. They are applied in
/// this order.
const RENAMED_SETTINGS: [(&str, &str); 6] = [
    (".rope_scaling.", ".rope_parameters."),
    (".rope_parameters.full_attention.", ".rope_parameters."),
    (
        ".rope_parameters.sliding_attention.rope_theta",
        ".rope_local_base_freq",
    ),
    (".rope_parameters.type", ".rope_parameters.rope_type"),
    (".rope_parameters.rope_theta", ".rope_theta"),
    (".rope_parameters.partial_rotary_factor", ".partial_rotary_factor"),
];
/// The prefix of a multimodal model's language-model settings, which older releases put at the top level.
const TEXT_PREFIX: &str = "text_config.";
/// Vocabulary files that are compared byte by byte, unless both versions have a `tokenizer.json`.
const VOCABULARIES: [&str; 5] = [
    "tokenizer.model",
    "spiece.model",
    "vocab.json",
    "vocab.txt",
    "merges.txt",
];

/// Tensor types that are interchangeable, because engines cast them to the type that they run with.
const CASTABLE_TYPES: [&str; 3] = ["F32", "F16", "BF16"];

/// A reason not to reload in place, which `--ignore` overrides.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Check {
    Tensors,
    Config,
    Tokenizer,
    DraftModel,
    KvStorage,
    Workers,
    Quantized,
    Hybrid,
    /// The tensors of a model's own draft head, which trainers drop. Ignored unless the engine uses them.
    #[value(skip)]
    DraftHead,
    /// The part of `Config` that lies outside `config.json`. Ignored unless the engine reloads in place.
    #[value(skip)]
    StartupFiles,
}

impl Check {
    /// The checks that compare the files of two versions.
    pub(super) const OF_FILES: [Self; 3] = [Self::Tensors, Self::Config, Self::Tokenizer];
}

/// Explains a check that fails because of the kind of model. `check` is its name for `--ignore`.
pub(super) fn unreliable(cause: &str, check: &str) -> String {
    format!(
        "{cause}, and engines have reloaded such models wrongly without an error. Restart the engine with the directory that \
         `mooncakectl wait` prints, or check its answers after a reload with `follow --ignore {check}`"
    )
}

#[derive(Debug, Default)]
pub(super) struct Profile {
    /// The total size of the version's files.
    pub(super) size_bytes: u64,
    /// The tensors of the safetensors files at the top level of the directory, by name.
    tensors: BTreeMap<String, Tensor>,
    /// The settings in `config.json`, with nested names joined by dots.
    settings: BTreeMap<String, Value>,
    writer: Value,
    /// The end-of-sequence token ids of both `config.json` and `generation_config.json`, which engines combine.
    end_tokens: BTreeSet<u64>,
    generation_ends: BTreeSet<u64>,
    /// The tokenizer's own end token. Engines stop at it anyway, and a trainer may add it to the configured end tokens.
    tokenizer_end: Option<u64>,
    /// The digest of each part of the tokenizer that the version has.
    tokenizer: BTreeMap<&'static str, Digest>,
    startup: StartupFiles,
    /// The file that says that the weights are quantized.
    quantized_by: Option<&'static str>,
}

impl Profile {
    /// Reads a version's profile. Fails if the directory does not hold a complete model.
    pub(super) async fn read(directory: &Path) -> Result<Self, String> {
        let directory = directory.to_owned();
        let read = spawn_blocking(move || Self::read_now(&directory));
        read.await.map_err(|error| error.to_string())?
    }

    fn read_now(directory: &Path) -> Result<Self, String> {
        let tree = walk(directory, Filter::default(), |_| true).map_err(|error| error.to_string())?;
        if let Some(warning) = tree.warnings.iter().find(|warning| is_incomplete(warning)) {
            return Err(format!(
                "{} is incomplete: {}",
                directory.display(),
                warning.detail
            ));
        }
        let mut profile = Self {
            size_bytes: tree.files.iter().map(|file| file.size_bytes).sum(),
            ..Self::default()
        };
        let bytes = |name: &str| {
            let mut bytes = Vec::new();
            let read = File::open(directory.join(name))
                .and_then(|file| file.take(MAX_BYTES).read_to_end(&mut bytes));
            read.ok().map(|_| bytes)
        };
        let document = |name: &str| bytes(name).map(|bytes| parse(&bytes));
        // If there is an index, engines read only the files that it lists, and fail if one is missing.
        let names = tree.files.iter().map(|file| &*file.path);
        let index = document("model.safetensors.index.json").unwrap_or_default();
        let weights: BTreeSet<_> = match index["weight_map"].as_object() {
            Some(shards) => shards.values().filter_map(Value::as_str).collect(),
            None => names
                .clone()
                .filter(|name| name.ends_with(".safetensors") && !name.contains('/'))
                .collect(),
        };
        let present = BTreeSet::from_iter(names);
        if let Some(name) = weights.difference(&present).next() {
            return Err(format!(
                "{} is incomplete: its index names {}",
                directory.display(),
                cut(name)
            ));
        }
        // Skip weights that cannot be parsed. They cannot be compared, but an `--exec` command may know how to load
        // them.
        let headers: io::Result<Vec<_>> = weights.iter().map(|name| header(&directory.join(name))).collect();
        profile.tensors.extend(headers.into_iter().flatten().flatten());
        profile.set_settings(document("config.json").unwrap_or_default());
        profile.startup = StartupFiles::read(&present, bytes);
        profile.quantized_by = kind::quantized_by(&profile.settings, &present);
        // With tied embeddings, some tools also save the output head's copy, which engines skip.
        let tied = profile
            .settings
            .get("tie_word_embeddings")
            .or(profile.settings.get("text_config.tie_word_embeddings"));
        if tied == Some(&Value::Bool(true)) {
            profile.tensors.remove("lm_head.weight");
        }
        let ends = token_ids(&document("generation_config.json").unwrap_or_default()["eos_token_id"]);
        let configured = profile.settings.iter().filter(|(name, _)| is_end_token(name));
        profile.end_tokens = &ends | &configured.flat_map(|(_, ids)| token_ids(ids)).collect();
        let config = document("tokenizer_config.json").unwrap_or_default();
        let end = config["eos_token"]
            .as_str()
            .or(config["eos_token"]["content"].as_str());
        let parts = &mut profile.tokenizer;
        parts.extend(
            VOCABULARIES
                .into_iter()
                .filter_map(|name| Some((name, Digest::sha256(&bytes(name)?)))),
        );
        if let Some(tokenizer) = document("tokenizer.json") {
            let mut added = tokenizer["added_tokens"].as_array().into_iter().flatten();
            profile.tokenizer_end =
                end.and_then(|end| added.find(|token| token["content"] == end)?["id"].as_u64());
            parts.insert("the normalizer", normalizer(&tokenizer["normalizer"]));
            parts.insert("tokenizer.json", vocabulary(tokenizer));
        }
        let template = bytes("chat_template.jinja").map(|text| json!(String::from_utf8_lossy(&text)));
        if !parts.is_empty() {
            let template = template.unwrap_or_else(|| config["chat_template"].clone());
            parts.insert(
                "the chat template",
                digest(
                    &template
                        .as_str()
                        .map_or(template.clone(), |text| text.trim().into()),
                ),
            );
            parts.extend(end.map(|end| ("the end token", digest(&end.into()))));
        }
        profile.generation_ends = ends;
        Ok(profile)
    }

    fn set_settings(&mut self, config: Value) {
        self.writer = config["transformers_version"].clone();
        let mut rest = vec![(String::new(), config)];
        while let Some((name, value)) = rest.pop() {
            match value {
                Value::Object(mut fields) => {
                    if fields.get("use_sliding_window") == Some(&Value::Bool(false)) {
                        fields.remove("sliding_window");
                    }
                    let fields = fields
                        .into_iter()
                        .filter(|(key, _)| !IGNORED_SETTINGS.split(' ').any(|other| other == key));
                    rest.extend(fields.map(|(key, value)| (format!("{name}.{key}"), value)));
                }
                Value::Null => {}
                value => {
                    let name = RENAMED_SETTINGS
                        .iter()
                        .fold(name, |name, (old, new)| name.replace(old, new));
                    // Drop defaults, which only some releases write. `mrope` and `axial` count too, because they follow
                    // from the model's type.
                    let is_default = (name.ends_with(".rope_type")
                        && matches!(value.as_str(), Some("default" | "mrope" | "axial")))
                        || (name.ends_with(".rope_theta") && value.as_f64() == Some(10_000.0));
                    if !is_default {
                        let value = value.as_f64().map_or(value, Value::from);
                        self.settings
                            .insert(name.trim_start_matches('.').to_owned(), value);
                    }
                }
            }
        }
    }

    /// Returns why no engine can be trusted to reload this model in place, if so.
    pub(super) fn obstacle(&self, ignored: &[Check]) -> Option<String> {
        if let Some(file) = self.quantized_by.filter(|_| !ignored.contains(&Check::Quantized)) {
            return Some(unreliable(
                &format!("its weights are quantized, as {file} says"),
                "quantized",
            ));
        }
        let setting = kind::hybrid_by(&self.settings).filter(|_| !ignored.contains(&Check::Hybrid))?;
        let cause = format!(
            "it has state-space or linear-attention layers, as {} in config.json says",
            cut(setting)
        );
        Some(unreliable(&cause, "hybrid"))
    }

    /// Fails with the first reason why this version cannot replace `loaded` in a running engine. The engine keeps its
    /// tokenizer, so a version without one inherits it, along with the startup files that it lacks.
    pub(super) fn replace(&mut self, loaded: &Self, ignored: &[Check]) -> Result<(), String> {
        if self.tokenizer.is_empty() && !loaded.tokenizer.is_empty() {
            self.startup.inherit(&loaded.startup);
        }
        if self.tokenizer.is_empty() {
            (self.tokenizer, self.tokenizer_end) = (loaded.tokenizer.clone(), loaded.tokenizer_end);
            self.generation_ends.clone_from(&loaded.generation_ends);
        }
        let results = [
            self.compare_tensors(loaded, ignored),
            self.compare_settings(loaded)
                .and_then(|()| match ignored.contains(&Check::StartupFiles) {
                    true => Ok(()),
                    false => self.startup.compare(&loaded.startup),
                }),
            self.compare_tokenizer(loaded),
        ];
        let mut results = Check::OF_FILES
            .iter()
            .zip(results)
            .filter(|(check, _)| !ignored.contains(check));
        results.try_for_each(|(_, result)| result)
    }

    fn compare_tensors(&self, loaded: &Self, ignored: &[Check]) -> Result<(), String> {
        if self.tensors.is_empty() || loaded.tensors.is_empty() {
            return Err("only weights in safetensors files can be compared".into());
        }
        let is_cast = |(old, new): (&Tensor, &Tensor)| {
            old.shape == new.shape && [old, new].iter().all(|it| CASTABLE_TYPES.contains(&&*it.dtype))
        };
        let is_unused = |name: &str| name.starts_with("mtp.") && ignored.contains(&Check::DraftHead);
        let mut changed = differences(&loaded.tensors, &self.tensors).filter(|(name, ..)| !is_unused(name));
        if let Some((name, old, new)) = changed.find(|(_, old, new)| !old.zip(*new).is_some_and(is_cast)) {
            let [old, new] =
                [old, new].map(|it| it.map_or("absent".into(), |it| format!("{} {:?}", it.dtype, it.shape)));
            return Err(format!(
                "tensor {} was {}, and is {}",
                cut(name),
                cut(&old),
                cut(&new)
            ));
        }
        Ok(())
    }

    fn compare_settings(&self, loaded: &Self) -> Result<(), String> {
        // Each release of transformers writes other defaults, and may rename the types of a model's parts.
        let matters = |(name, old, new): &(&String, Option<_>, Option<_>)| {
            (old.and(*new).is_some() && !name.ends_with(".model_type"))
                || self.writer == loaded.writer
                || DECISIVE_SETTINGS
                    .iter()
                    .any(|part| name.split('.').any(|own| own == *part))
        };
        let has_moved = |name: &str, old: Option<&Value>, new: Option<&Value>| {
            let other = name
                .strip_prefix(TEXT_PREFIX)
                .map_or(format!("{TEXT_PREFIX}{name}"), Into::into);
            old.or(loaded.settings.get(&other)) == new.or(self.settings.get(&other))
        };
        let has_same_ends = loaded.stops_alike(&self.end_tokens, &loaded.end_tokens);
        let mut changed = differences(&loaded.settings, &self.settings).filter(|(name, old, new)| {
            !(has_moved(name, *old, *new) || (is_end_token(name) && has_same_ends))
        });
        if let Some((name, old, new)) = changed.find(matters) {
            let [old, new] = [old, new].map(|it| {
                it.map_or("absent".into(), |value| {
                    value.to_string().trim_end_matches(".0").to_owned()
                })
            });
            return Err(format!(
                "{} in config.json was {}, and is {}",
                cut(name),
                cut(&old),
                cut(&new)
            ));
        }
        Ok(())
    }

    /// Whether an engine with this tokenizer stops at the same tokens with either set.
    fn stops_alike(&self, one: &BTreeSet<u64>, other: &BTreeSet<u64>) -> bool {
        one.symmetric_difference(other)
            .all(|id| Some(*id) == self.tokenizer_end)
    }

    fn compare_tokenizer(&self, loaded: &Self) -> Result<(), String> {
        let shared = |part: &&str| self.tokenizer.contains_key(part) && loaded.tokenizer.contains_key(part);
        let has_vocabulary = VOCABULARIES.iter().chain(&["tokenizer.json"]).any(shared);
        let matters = |part: &&&str| match VOCABULARIES.contains(part) {
            true => shared(part) && !shared(&"tokenizer.json"),
            false => shared(part) || !has_vocabulary,
        };
        let changed = differences(&loaded.tokenizer, &self.tokenizer)
            .map(|(part, ..)| part)
            .find(matters);
        let ends = [&self.generation_ends, &loaded.generation_ends];
        let has_other_ends = ends.iter().all(|ids| !ids.is_empty()) && !loaded.stops_alike(ends[0], ends[1]);
        let changed = changed.or(has_other_ends.then_some(&"the end tokens in generation_config.json"));
        match changed.filter(|_| !loaded.tokenizer.is_empty()) {
            Some(part) => Err(format!("the tokenizer has changed: {part}")),
            None => Ok(()),
        }
    }
}

fn is_end_token(setting: &str) -> bool {
    setting.trim_start_matches(TEXT_PREFIX) == "eos_token_id"
}

/// Reads a setting that is either one token id or a list of them.
fn token_ids(ids: &Value) -> BTreeSet<u64> {
    let ids = ids.as_array().map_or(std::slice::from_ref(ids), Vec::as_slice);
    ids.iter().filter_map(Value::as_f64).map(|id| id as u64).collect()
}

fn differences<'a, K: Ord, V: PartialEq>(
    old: &'a BTreeMap<K, V>,
    new: &'a BTreeMap<K, V>,
) -> impl Iterator<Item = (&'a K, Option<&'a V>, Option<&'a V>)> {
    let keys = BTreeSet::from_iter(old.keys().chain(new.keys())).into_iter();
    keys.map(|key| (key, old.get(key), new.get(key)))
        .filter(|(_, old, new)| old != new)
}

/// Parses JSON as Python writes it. `NaN` and `Infinity` are converted to what transformers 5 writes for them. A file
/// that is still invalid gives a value that equals only that of the same bytes.
fn parse(bytes: &[u8]) -> Value {
    let respelled = || {
        let (mut rest, mut json, mut is_quoted) = (bytes, Vec::new(), false);
        while let [first, ..] = rest {
            let word = ["NaN", "Infinity", "-Infinity"]
                .into_iter()
                .find(|word| !is_quoted && rest.starts_with(word.as_bytes()));
            let len = word
                .map_or(1 + usize::from(*first == b'\\'), str::len)
                .min(rest.len());
            match word {
                Some(word) => json.extend(json!({ "__float__": word }).to_string().bytes()),
                None => json.extend(&rest[..len]),
            }
            (is_quoted, rest) = (is_quoted != (*first == b'"'), &rest[len..]);
        }
        serde_json::from_slice(&json)
    };
    let parsed = serde_json::from_slice(bytes).or_else(|_| respelled());
    parsed.unwrap_or_else(|_| json!({"model": {"vocab": Digest::sha256(bytes).to_string()}}))
}

/// Returns a digest of the text that each token stands for. Padding and truncation are omitted, because training sets
/// them.
fn vocabulary(mut tokenizer: Value) -> Digest {
    let mut take = |pointer| {
        tokenizer
            .pointer_mut(pointer)
            .map(Value::take)
            .unwrap_or_default()
    };
    let (vocab, merges, added) = (take("/model/vocab"), take("/model/merges"), take("/added_tokens"));
    // Older tokenizer files store a merge as one string, and newer ones as a pair.
    let merges = merges
        .as_array()
        .into_iter()
        .flatten()
        .map(|merge| match merge.as_array() {
            Some(pair) => Vec::from_iter(pair.iter().filter_map(Value::as_str)).join(" "),
            None => merge.as_str().unwrap_or_default().to_owned(),
        });
    let added = added
        .as_array()
        .into_iter()
        .flatten()
        .map(|token| (token["id"].as_u64(), token["content"].as_str()));
    digest(&json!([
        vocab,
        Vec::from_iter(merges),
        BTreeSet::from_iter(added)
    ]))
}

/// Returns a digest of the normalizer steps that change characters before text is split. Whenever transformers 5 saves
/// a tokenizer, it rebuilds the other steps and the pre-tokenizer from its class, so those cannot be compared.
fn normalizer(normalizer: &Value) -> Digest {
    let steps = normalizer["normalizers"].as_array();
    let steps = steps.map_or(std::slice::from_ref(normalizer), Vec::as_slice);
    let matters = |step: &&Value| {
        !matches!(
            step["type"].as_str(),
            None | Some("NFC" | "Prepend" | "Replace" | "Strip")
        )
    };
    digest(&steps.iter().filter(matters).cloned().collect())
}

fn digest(value: &Value) -> Digest {
    let mut value = value.clone();
    value.sort_all_objects();
    Digest::sha256(value.to_string().as_bytes())
}
