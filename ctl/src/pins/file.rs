//! Reads the file of `apply`. Its keys are the options of `pin create`.

use super::args::PinArgs;
use crate::{
    cli::{FilterArgs, ModelArgs, parse_label, parse_node, parse_prefix},
    error::Failure,
};
use mooncake_program::{input, units};
use mooncake_proto::{
    api::{PinSpec, parse_pin_name},
    text::cut,
};
use serde::Deserialize;
use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
};

const MAX_FILE_BYTES: u64 = 1 << 20;

pub struct Entry {
    pub name: String,
    pub source: PathBuf,
    pub args: PinArgs,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "`pins:` followed by a list")]
struct Document {
    pins: Vec<Fields>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a pin with `name` and `source`")]
struct Fields {
    name: Option<String>,
    source: Option<String>,
    to: Vec<String>,
    all: bool,
    selector: BTreeMap<String, String>,
    count: Option<u32>,
    keep: Option<u32>,
    keep_last_copy: bool,
    allow_incomplete: bool,
    seed: Option<String>,
    seeds: Option<u32>,
    max_attempts: Option<u32>,
    priority: Option<i64>,
    deadline: Option<String>,
    model_id: Option<String>,
    revision: Option<String>,
    format: Option<String>,
    provider: Option<String>,
    url_prefix: Option<String>,
    chunk_size: Option<String>,
    include: Vec<String>,
    exclude: Vec<String>,
    weights: Option<String>,
    base: Option<String>,
    signature: Option<String>,
    keep_metadata: bool,
}

/// Every pin in the file, or the first error.
pub fn read(path: &Path) -> Result<Vec<Entry>, Failure> {
    let file = if path == Path::new("-") {
        Path::new("/dev/stdin")
    } else {
        path
    };
    let entries =
        input::read_text(file, MAX_FILE_BYTES).and_then(|text| parse(&text, path.parent().unwrap_or(path)));
    entries.map_err(|why| Failure::usage(format!("cannot apply {}: {why}", path.display())))
}

fn parse(text: &str, directory: &Path) -> Result<Vec<Entry>, String> {
    let documents = || serde_yaml_ng::Deserializer::from_str(text);
    let (mut entries, mut names) = (Vec::new(), BTreeSet::new());
    // The untyped pass finds duplicate keys. The typed pass keeps a revision such as 1.10 as written.
    for (untyped, typed) in documents().zip(documents()) {
        if serde_yaml_ng::Value::deserialize(untyped)
            .map_err(|e| e.to_string())?
            .is_null()
        {
            continue;
        }
        for fields in Document::deserialize(typed).map_err(|e| e.to_string())?.pins {
            let label = fields
                .name
                .as_deref()
                .map_or_else(|| format!("number {}", entries.len() + 1).into(), cut)
                .into_owned();
            let entry = fields
                .check(directory)
                .map_err(|why| format!("pin {label}: {why}"))?;
            if !names.insert(entry.name.clone()) {
                return Err(format!("pin {label} is listed twice"));
            }
            entries.push(entry);
        }
    }
    if entries.is_empty() {
        return Err("it lists no pins. `mooncakectl apply --help` has an example".into());
    }
    Ok(entries)
}

fn optional<T>(
    key: &str,
    text: Option<String>,
    parse: fn(&str) -> Result<T, String>,
) -> Result<Option<T>, String> {
    text.map(|text| parse(&text).map_err(|why| format!("{key}: {why}")))
        .transpose()
}

impl Fields {
    fn check(self, directory: &Path) -> Result<Entry, String> {
        let name = parse_pin_name(self.name.ok_or("`name` is missing")?.trim())?;
        let source = match self.source.as_deref().map(str::trim) {
            None | Some("") => return Err("`source` is missing".into()),
            Some(url) if url.contains("://") => url.into(),
            Some(path) => directory.join(input::expand_home(path.into())?),
        };
        if self.to.is_empty() && self.selector.is_empty() && self.count.is_none() && !self.all {
            return Err("no target nodes. Set `selector`, `to`, `count` or `all: true`".into());
        }
        let label = |(key, value)| {
            parse_label(&format!("{key}={value}"))
                .map_err(|_| format!("selector: {key:?} needs a plain key and a value"))
        };
        let args = PinArgs {
            to: self
                .to
                .iter()
                .map(|node| parse_node(node))
                .collect::<Result<_, _>>()?,
            all: self.all,
            selector: self.selector.iter().map(label).collect::<Result<_, _>>()?,
            count: self.count,
            keep: self.keep,
            keep_last_copy: Some(self.keep_last_copy),
            allow_incomplete: self.allow_incomplete,
            seed: optional("seed", self.seed, parse_node)?,
            seeds: self.seeds,
            max_attempts: self.max_attempts,
            priority: self.priority,
            deadline: optional("deadline", self.deadline, units::positive_duration)?,
            model: ModelArgs {
                model_id: self.model_id,
                revision: self.revision,
                format: self.format,
                provider: self.provider,
                url_prefix: optional("url_prefix", self.url_prefix, parse_prefix)?,
                chunk_size: optional("chunk_size", self.chunk_size, units::positive_size)?,
            },
            weights: optional("weights", self.weights, str::parse)?,
            base: self.base,
            signature: optional("signature", self.signature, |path| {
                input::expand_home(path.trim().into())
            })?
            .map(|path| directory.join(path)),
            filter: FilterArgs {
                include: self.include,
                exclude: self.exclude,
                keep_metadata: self.keep_metadata,
            },
        };
        args.settings(PinSpec::default()).map_err(|e| e.to_string())?;
        Ok(Entry { name, source, args })
    }
}
