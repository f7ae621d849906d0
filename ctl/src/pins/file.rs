//! Reads the file of `apply`. Its keys are the options of `pin create`.

use super::{args::PinArgs, values};
use crate::{error::Failure, options::parse_node};
use clap::{Arg, ArgAction, Args, Command, FromArgMatches};
use mooncake_proto::{
    api::{PinSpec, parse_pin_name},
    text::cut,
};
use mooncake_runtime::{
    input,
    yaml::{self, Kind, Node},
};
use std::{
    any::TypeId,
    collections::{BTreeMap, BTreeSet},
    error::Error,
    ffi::OsString,
    path::{Path, PathBuf},
    sync::LazyLock,
};

const MAX_FILE_BYTES: u64 = 1 << 20;
pub(super) const MAX_PINS: usize = 512;
const EXAMPLE: &str = "`mooncakectl apply --help` has an example";

/// The options of `pin create`, whose ids are the file's keys. Lists are split before they reach this parser.
static OPTIONS: LazyLock<Command> = LazyLock::new(|| {
    let command = PinArgs::augment_args(Command::default()).no_binary_name(true);
    command.mut_args(|arg| arg.value_delimiter(None))
});

#[derive(Default)]
pub(crate) struct Entry {
    pub name: String,
    pub source: PathBuf,
    /// The commit or digest that the source must resolve to.
    pub lock: Option<String>,
    pub args: PinArgs,
}

/// Reads every pin in the file, or fails with the first error.
pub(crate) fn read(path: &Path) -> Result<Vec<Entry>, Failure> {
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
    let (mut entries, mut names) = (Vec::new(), BTreeSet::new());
    for document in yaml::documents(text)? {
        for pin in pins(&document)? {
            if entries.len() == MAX_PINS {
                return Err(format!(
                    "it lists more than {MAX_PINS} pins, which is a cluster's limit"
                ));
            }
            let entry = entry(pin, directory, entries.len() + 1)?;
            if !names.insert(entry.name.clone()) {
                return Err(format!("pin {} is listed twice", entry.name));
            }
            entries.push(entry);
        }
    }
    if entries.is_empty() {
        return Err(format!("it lists no pins. {EXAMPLE}"));
    }
    Ok(entries)
}

fn pins(document: &Node) -> Result<&[Node], String> {
    let expected = |node: &Node| {
        format!(
            "line {}: expected `pins:` followed by a list. {EXAMPLE}",
            node.line
        )
    };
    let fields = values::entries(document)?.unwrap_or_default();
    if let Some((key, value)) = fields.iter().find(|(key, _)| *key != "pins") {
        return Err(format!("unknown field `{}`: {}", cut(key), expected(value)));
    }
    let (_, list) = fields.first().ok_or_else(|| expected(document))?;
    match &list.kind {
        Kind::List(pins) => Ok(pins),
        _ if list.is_null() => Ok(&[]),
        _ => Err(expected(list)),
    }
}

const EMPTY_LOCK: &str = "it is empty. Remove the key to follow the source";

/// The key that `given` spells, in any case and with or without separators.
fn known_key(given: &str) -> Result<&'static str, String> {
    let letters = |key: &'_ str| key.replace(['_', '-', ' '], "");
    let wanted = letters(given);
    let options = OPTIONS.get_arguments().map(|arg| arg.get_id().as_str());
    let keys = Vec::from_iter(["name", "source", "lock"].into_iter().chain(options));
    let known = keys
        .iter()
        .copied()
        .find(|key| letters(key).eq_ignore_ascii_case(&wanted));
    known.ok_or_else(|| {
        let advice = match input::closest(given, keys.iter().copied()) {
            Some(key) => format!("Did you mean `{key}`?"),
            None => format!("The fields are: {}", keys.join(" ")),
        };
        format!("unknown field `{}`. {advice}", cut(given))
    })
}

fn entry(pin: &Node, directory: &Path, number: usize) -> Result<Entry, String> {
    let fields = values::entries(pin)?.ok_or_else(|| {
        format!(
            "line {}: expected a pin with `name` and `source`. {EXAMPLE}",
            pin.line
        )
    })?;
    let name = fields
        .iter()
        .find(|(key, _)| *key == "name")
        .and_then(|(_, name)| values::text(name).ok());
    let label = name.map_or_else(|| format!("number {number}").into(), cut);
    let at = |node: &Node, why: String| format!("pin {label}, line {}: {why}", node.line);
    let (mut entry, mut keys, mut words) = (Entry::default(), BTreeMap::new(), Vec::new());
    for &(key, value) in &fields {
        let key = known_key(key).map_err(|why| at(value, why))?;
        if keys.insert(key, value).is_some() {
            return Err(at(value, format!("duplicate key `{key}`")));
        }
        // An unset variable in a template must not unlock a pin.
        if value.is_null() && key == "lock" {
            return Err(at(value, format!("lock: {EMPTY_LOCK}")));
        }
        if !value.is_null() {
            let set = entry.set(key, value, directory);
            words.extend(set.map_err(|why| at(value, format!("{key}: {why}")))?);
        }
    }
    entry.args = parse_options(&words).map_err(|why| at(pin, why))?;
    let args = &mut entry.args;
    args.keep_last_copy.get_or_insert(false);
    args.min_ready.get_or_insert_default();
    // `{}` means every node, as in the API. Other empty values come from unset variables or deleted lines.
    let selector = keys.get("selector").filter(|it| !matches!(it.kind, Kind::Map(_)));
    if let Some(selector) = selector.filter(|_| args.selector.is_empty() && args.to.is_empty()) {
        let why = "`selector` is empty. Give labels, such as pool=a. To choose among all nodes, remove it and set `all: true` or `count`";
        return Err(at(selector, why.into()));
    }
    entry.check().map_err(|why| at(pin, why))?;
    Ok(entry)
}

fn parse_options(words: &[OsString]) -> Result<PinArgs, String> {
    let matches = OPTIONS.clone().try_get_matches_from(words);
    let args = matches.and_then(|matches| PinArgs::from_arg_matches(&matches));
    args.map_err(|error| {
        error
            .source()
            .map_or(error.kind().to_string(), ToString::to_string)
    })
}

/// Converts an option and its value to command-line arguments.
fn typed(option: &Arg, value: &Node, directory: &Path) -> Result<Vec<OsString>, String> {
    let flag = format!("--{}", option.get_long().unwrap_or_default());
    let has_type = |id: TypeId| option.get_value_parser().type_id() == id;
    let texts: Vec<OsString> = match option.get_id().as_str() {
        _ if matches!(option.get_action(), ArgAction::SetTrue) => {
            return Ok(Vec::from_iter(values::boolean(value)?.then(|| flag.into())));
        }
        "to" => Vec::from_iter(
            values::list(value, parse_node)?
                .into_iter()
                .map(|node| node.0.into()),
        ),
        "selector" => Vec::from_iter(
            values::labels(value)?
                .iter()
                .map(|(k, v)| format!("{k}={v}").into()),
        ),
        "include" | "exclude" => Vec::from_iter(values::patterns(value)?.into_iter().map(Into::into)),
        _ if has_type(TypeId::of::<PathBuf>()) => vec![path(value, directory)?.into()],
        _ if has_type(TypeId::of::<bool>()) => vec![values::boolean(value)?.to_string().into()],
        _ if option.get_value_names().is_some_and(|names| names == ["N"]) => {
            let number = values::number(value)?;
            if number < 0 && !option.is_allow_negative_numbers_set() {
                return Err(format!("{number} is out of range"));
            }
            vec![number.to_string().into()]
        }
        _ => vec![values::text(value)?.into()],
    };
    let word = |text: OsString| OsString::from_iter([OsString::from(format!("{flag}=")), text]);
    Ok(texts.into_iter().map(word).collect())
}

fn path(value: &Node, directory: &Path) -> Result<PathBuf, String> {
    Ok(directory.join(input::expand_home(values::text(value)?.trim().into())?))
}

impl Entry {
    /// Handles one key. It stores the name, the source or the lock. Any other key is checked as an option, and returned
    /// as command-line arguments.
    fn set(&mut self, key: &str, value: &Node, directory: &Path) -> Result<Vec<OsString>, String> {
        if let Some(option) = OPTIONS.get_arguments().find(|arg| arg.get_id() == key) {
            let words = typed(option, value, directory)?;
            return parse_options(&words).map(|_| words);
        }
        match values::text(value)?.trim() {
            name if key == "name" => self.name = parse_pin_name(name)?,
            "" if key == "lock" => return Err(EMPTY_LOCK.into()),
            lock if key == "lock" => self.lock = Some(lock.into()),
            url if url.is_empty() || url.contains("://") => self.source = url.into(),
            _ => self.source = path(value, directory)?,
        }
        Ok(Vec::new())
    }

    fn check(&self) -> Result<(), String> {
        let args = &self.args;
        if self.name.is_empty() {
            return Err("`name` is missing".into());
        }
        if self.source.as_os_str().is_empty() {
            return Err("`source` is missing".into());
        }
        if args.to.is_empty() && args.selector.is_empty() && args.count.is_none() && !args.all {
            return Err("no target nodes. Set `selector`, `to`, `count` or `all: true`".into());
        }
        args.settings(PinSpec::default())
            .map(drop)
            .map_err(|e| e.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pin_file_accepts_a_negative_priority_but_not_a_negative_step() {
        let error = |key: &str| {
            let text = format!("pins: [{{name: a, source: 'hf://a/b', all: true, {key}: -1}}]");
            parse(&text, Path::new("/")).err().unwrap_or_default()
        };
        assert_eq!(error("priority"), "");
        assert_eq!(error("step"), "pin a, line 1: step: -1 is out of range");
    }

    #[test]
    fn file_with_more_items_than_a_cluster_accepts_is_refused() {
        let error = |pins: usize, nodes: usize| {
            let pin = |n| {
                format!(
                    "- {{name: p{n}, source: 'hf://a/b', to: '{}'}}\n",
                    "a:1,".repeat(nodes)
                )
            };
            let text = "pins:\n".to_owned() + &String::from_iter((0..pins).map(pin));
            parse(&text, Path::new("/")).err().unwrap_or_default()
        };
        assert_eq!(error(512, 1) + &error(1, 1024), "");
        assert!(error(513, 1).contains("more than 512 pins"));
        assert!(error(1, 1025).contains("more than 1024 items"));
    }
}
