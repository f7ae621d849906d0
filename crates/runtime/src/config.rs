//! Settings from flags, the environment and a TOML or YAML file, in this order of precedence.
//!
//! A program declares its settings once, as clap flags that all take a value, including `--config`. Values from the
//! environment and the file go through the same parsers.

use crate::{help, input, yaml};
use clap::{Arg, ArgAction, Command, Parser, error::ErrorKind, parser::ValueSource};
use mooncake_proto::text::{cut, escape, escape_lines};
use serde_json::{Map, Value};
use std::{
    collections::BTreeMap,
    ffi::OsString,
    path::{Path, PathBuf},
};
use toml::de::{DeTable, DeValue};

/// Longest cluster id. It is part of every handshake, whose size is bounded.
pub const MAX_CLUSTER_ID_BYTES: usize = 256;
const MAX_FILE_BYTES: u64 = 1 << 20;

/// Validates `--cluster-id`.
pub fn check_cluster_id(id: &str) -> Result<(), String> {
    match id.len() {
        1..=MAX_CLUSTER_ID_BYTES => Ok(()),
        _ => Err(format!(
            "--cluster-id must have 1 to {MAX_CLUSTER_ID_BYTES} bytes"
        )),
    }
}

/// Rewrites `--rpc_port=1` as `--rpc-port=1`. Values are left alone.
pub fn hyphens(argument: OsString) -> OsString {
    let Some(text) = argument.to_str().filter(|text| text.starts_with("--")) else {
        return argument;
    };
    let (name, value) = text.split_at(text.find('=').unwrap_or(text.len()));
    (name.replace('_', "-") + value).into()
}

/// The result of [`load`].
#[derive(Debug)]
pub struct Loaded<T> {
    /// The settings.
    pub flags: T,
    /// One message for each variable that has the program's prefix and names no setting.
    pub warnings: Vec<String>,
}

/// Parses `arguments` (program name first), the variables that start with `env_prefix`, and the `--config` file.
pub fn load<T: Parser>(
    arguments: impl IntoIterator<Item = OsString>,
    env_prefix: &str,
) -> Result<Loaded<T>, clap::Error> {
    let variables = std::env::vars_os().map(|(name, value)| (name.to_string_lossy().into(), value));
    load_from(arguments, env_prefix, &variables.collect())
}

fn load_from<T: Parser>(
    arguments: impl IntoIterator<Item = OsString>,
    env_prefix: &str,
    env: &BTreeMap<String, OsString>,
) -> Result<Loaded<T>, clap::Error> {
    let command = help::keep_examples(T::command());
    let mut line: Vec<OsString> = arguments.into_iter().map(hyphens).collect();
    if line.is_empty() {
        line.push(command.get_name().into());
    }
    let is_set = |matches: &clap::ArgMatches, arg: &Arg| {
        matches.value_source(arg.get_id().as_str()) == Some(ValueSource::CommandLine)
    };

    let matches = command.clone().try_get_matches_from(&line)?;
    for arg in command
        .get_arguments()
        .filter(|arg| is_setting(arg) && !is_set(&matches, arg))
    {
        if let Some((variable, value)) = variables(arg, env_prefix).find_map(|name| env.get_key_value(&name))
        {
            let values = match value.to_str().filter(|_| is_repeatable(arg)) {
                Some(list) => list
                    .split_terminator(',')
                    .map(|item| item.trim().into())
                    .collect(),
                None => vec![value.clone()],
            };
            insert(&mut line, &command, arg, values).map_err(|why| invalid(variable, &why))?;
        }
    }

    let matches = command.clone().try_get_matches_from(&line)?;
    if let Some(path) = matches.get_one::<PathBuf>("config") {
        let origin = format!("configuration file {}", path.display());
        let mut seen = BTreeMap::new();
        for (key, value) in read_file(path).map_err(|why| invalid(&origin, &why))? {
            let arg = find(&command, &key).map_err(|why| invalid(&origin, &why))?;
            let origin = format!("{origin}: {key}");
            if let Some((other, earlier)) = seen.insert(arg.get_id(), (key, value.clone()))
                && earlier != value
                && !is_repeatable(arg)
            {
                return Err(invalid(
                    &origin,
                    &format!("conflicts with {other}. Remove one of them"),
                ));
            }
            // Refuse a key without a value, because falling back to the default could disable a check or start a second
            // cluster.
            if value.is_null() {
                let default = arg
                    .get_default_values()
                    .first()
                    .map_or("none".into(), |d| d.to_string_lossy());
                let why = format!("it has no value (default: {default}). Set it or remove the key");
                return Err(invalid(&origin, &why));
            }
            if is_set(&matches, arg) {
                continue;
            }
            values(arg, &value)
                .and_then(|values| insert(&mut line, &command, arg, values))
                .map_err(|why| invalid(&origin, &why))?;
        }
    }
    Ok(Loaded {
        flags: T::try_parse_from(line)?,
        warnings: unknown_variables(&command, env_prefix, env),
    })
}

/// The names of the variables that set `arg`.
fn variables<'a>(arg: &'a Arg, env_prefix: &'a str) -> impl Iterator<Item = String> + 'a {
    let names = arg.get_long_and_visible_aliases().unwrap_or_default().into_iter();
    names.map(move |name| env_prefix.to_owned() + &name.replace('-', "_").to_uppercase())
}

fn unknown_variables(command: &Command, env_prefix: &str, env: &BTreeMap<String, OsString>) -> Vec<String> {
    let settings = command.get_arguments().filter(|arg| is_setting(arg));
    let known = Vec::from_iter(settings.flat_map(|arg| variables(arg, "")));
    let lowercase = Vec::from_iter(known.iter().map(|name| name.to_lowercase()));
    let given = env.keys().filter_map(|name| name.strip_prefix(env_prefix));
    // The systemd units pass PREFIX_ARGS as the command line.
    let unknown = given.filter(|name| *name != "ARGS" && !known.iter().any(|known| known == name));
    let warning = |name: &str| {
        let advice = match input::closest(name, lowercase.iter().map(String::as_str)) {
            Some(nearest) => format!("Did you mean {env_prefix}{}?", nearest.to_uppercase()),
            None => format!("See {} --help", command.get_name()),
        };
        format!(
            "the variable {env_prefix}{} names no setting, and is ignored. {advice}",
            escape(&cut(name))
        )
    };
    unknown.map(warning).collect()
}

fn invalid(origin: &str, why: &str) -> clap::Error {
    clap::Error::raw(
        ErrorKind::InvalidValue,
        format!("{}: {}\n", escape(origin), escape_lines(why)),
    )
}

/// Whether the environment or the file may set `arg`. `--check-config` is excluded, because the program would then exit
/// at every start.
fn is_setting(arg: &Arg) -> bool {
    arg.get_id() != "check_config"
}

fn is_repeatable(arg: &Arg) -> bool {
    matches!(arg.get_action(), ArgAction::Append)
}

/// Adds `values` to the command line. They are parsed alone first, so that an error can name their origin.
fn insert(
    line: &mut Vec<OsString>,
    command: &Command,
    arg: &Arg,
    values: Vec<OsString>,
) -> Result<(), String> {
    let prefix = OsString::from(format!("--{}=", arg.get_long().unwrap_or_default()));
    let flags: Vec<OsString> = values
        .into_iter()
        .map(|value| [prefix.clone(), value].into_iter().collect())
        .collect();
    if let Err(error) = command.clone().no_binary_name(true).try_get_matches_from(&flags) {
        let text = error.to_string();
        return Err(text
            .split("\n\n")
            .next()
            .unwrap_or_default()
            .trim_start_matches("error: ")
            .into());
    }
    line.splice(1..1, flags);
    Ok(())
}

fn find<'a>(command: &'a Command, key: &str) -> Result<&'a Arg, String> {
    let name = key.replace('_', "-");
    let settings = || {
        command
            .get_arguments()
            .filter(|arg| arg.get_id() != "config" && is_setting(arg))
    };
    let is_named = |arg: &&Arg| {
        arg.get_long() == Some(&name)
            || arg
                .get_all_aliases()
                .is_some_and(|all| all.contains(&name.as_str()))
    };
    settings().find(is_named).ok_or_else(|| {
        let advice = match input::closest(&name, settings().filter_map(Arg::get_long)) {
            Some(name) => format!("Did you mean '{}'?", name.replace('-', "_")),
            None => format!("See {} --help", command.get_name()),
        };
        format!("there is no setting '{}'. {advice}", escape(&cut(key)))
    })
}

fn read_file(path: &Path) -> Result<Map<String, Value>, String> {
    let text = input::read_text(path, MAX_FILE_BYTES)?;
    let extension = path.extension().unwrap_or_default().to_ascii_lowercase();
    let value = match extension.to_str() {
        Some("yaml" | "yml") => match &yaml::documents(&text)?[..] {
            [] => Value::Null,
            [document] => document.to_json(),
            [_, second, ..] => {
                let line = second.line;
                return Err(format!(
                    "a second document starts at line {line}. Remove the `---` before it"
                ));
            }
        },
        _ => read_toml(&text)?,
    };
    match value {
        Value::Object(settings) => Ok(settings),
        Value::Null => Ok(Map::new()),
        _ => Err("expected `name: value` lines".into()),
    }
}

fn read_toml(text: &str) -> Result<Value, String> {
    let invalid = |error: toml::de::Error| {
        // Truncate each line of the message, because it quotes a line of the file, which may be the whole file.
        let error = error.to_string();
        let lines = Vec::from_iter(error.lines().map(cut));
        format!("not TOML (YAML files end in .yaml or .yml): {}", lines.join("\n"))
    };
    // Check the total depth here. The parser limits brackets and dotted keys separately, and their product can overflow
    // the stack.
    let table = DeTable::parse(text).map_err(invalid)?;
    let mut level = Vec::from_iter(table.get_ref().values());
    for _ in 0..yaml::MAX_DEPTH {
        let children = level.into_iter().flat_map(|value| match value.get_ref() {
            DeValue::Table(table) => Vec::from_iter(table.values()),
            DeValue::Array(items) => Vec::from_iter(items.iter()),
            _ => Vec::new(),
        });
        level = children.collect();
    }
    if !level.is_empty() {
        return Err(format!(
            "lists and tables are nested deeper than the limit of {} levels",
            yaml::MAX_DEPTH
        ));
    }
    let mut settings: Value = toml::from_str(text).map_err(invalid)?;
    // Keep floats in tables as they were written, because tables hold labels, and the label `2.10` differs from `2.1`.
    for (name, setting) in table.get_ref() {
        for (key, value) in setting.get_ref().as_table().into_iter().flatten() {
            if value.get_ref().is_float() {
                settings[&**name.get_ref()][&**key.get_ref()] = text[value.span()].into();
            }
        }
    }
    Ok(settings)
}

/// Converts a setting in the file to flag values. A table becomes a list of `KEY=VALUE`. A list repeats the flag, or is
/// joined with commas if the flag's value name ends in `,...`.
fn values(arg: &Arg, value: &Value) -> Result<Vec<OsString>, String> {
    let scalar = |value: &Value| match value {
        Value::String(text) => Ok(text.clone()),
        Value::Number(_) | Value::Bool(_) => Ok(value.to_string()),
        _ => Err(format!(
            "expected a string, number or boolean, found {}",
            cut(&value.to_string())
        )),
    };
    let pair = |(key, value)| scalar(value).map(|value| format!("{key}={value}"));
    let mut items = Vec::new();
    for item in value
        .as_array()
        .map_or(std::slice::from_ref(value), Vec::as_slice)
    {
        match item {
            Value::Object(table) => items.extend(table.iter().map(pair)),
            other => items.push(scalar(other)),
        }
    }
    let items: Vec<String> = items.into_iter().collect::<Result<_, _>>()?;
    if is_repeatable(arg) || (items.len() <= 1 && !value.is_object()) {
        Ok(items.into_iter().map(Into::into).collect())
    } else if arg
        .get_value_names()
        .is_some_and(|names| names.iter().any(|name| name.ends_with(",...")))
    {
        Ok(vec![items.join(",").into()])
    } else {
        Err("expected one value, found a list or table".into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, Parser)]
    struct Flags {
        #[arg(long)]
        config: Option<PathBuf>,
        #[arg(long, visible_alias = "port")]
        rpc_port: Option<u16>,
        #[arg(long, default_value = "models", value_parser = input::path())]
        root: PathBuf,
        #[arg(long)]
        label: Vec<String>,
    }

    fn read(yaml: impl AsRef<[u8]>, env: &[(&str, &str)], args: &str) -> Result<Loaded<Flags>, String> {
        let file = tempfile::Builder::new().suffix(".YAML").tempfile().unwrap();
        std::fs::write(&file, yaml).unwrap();
        let mut env = BTreeMap::from_iter(env.iter().map(|(name, value)| (name.to_string(), value.into())));
        env.insert("X_CONFIG".into(), file.path().into());
        let line = ["x"].into_iter().chain(args.split_whitespace()).map(Into::into);
        load_from(line, "X_", &env).map_err(|e| e.to_string())
    }

    #[test]
    fn numeric_label_value_keeps_its_trailing_zero() {
        assert_eq!(
            read("label: {torch: 2.10}", &[], "").unwrap().flags.label,
            ["torch=2.10"]
        );
        assert_eq!(
            read_toml("label = {torch = 2.10}").unwrap()["label"]["torch"],
            "2.10"
        );
    }

    #[test]
    fn flags_override_the_environment_which_overrides_the_file() {
        let env = [("X_PORT", "2"), ("X_LABEL", "b=2, c=3")];
        for (env, args, port, labels) in [
            (&[][..], "", 1, "a=1"),
            (&env, "", 2, "b=2 c=3"),
            (&env, "--rpc_port 3 --label d=4", 3, "d=4"),
        ] {
            let flags = read("rpc_port: 1\nlabel: {a: 1}", env, args).unwrap().flags;
            assert_eq!((flags.rpc_port, &*flags.label.join(" ")), (Some(port), labels));
        }
        assert!(
            read("", &[("X_RPC_PORT", "x")], "")
                .unwrap_err()
                .contains("X_RPC_PORT: invalid value")
        );
    }

    #[test]
    fn windows_encodings_are_read_and_tilde_is_expanded() {
        let text = "\u{feff}root: ~/modèles\r\nport: 1\r\n";
        for bytes in [
            Vec::from(text),
            text.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        ] {
            assert_eq!(
                read(bytes, &[], "").unwrap().flags.root,
                std::env::home_dir().unwrap().join("modèles")
            );
        }
    }

    #[test]
    fn deeply_nested_files_are_refused() {
        assert!(
            read(format!("label: {}", "[".repeat(400_000)), &[], "")
                .unwrap_err()
                .contains("32 levels")
        );
        let level = format!("{}b = {{", "a.".repeat(78));
        // Programs read their configuration on the main thread, whose stack is larger than a test's.
        let like_main = std::thread::Builder::new().stack_size(8 << 20);
        let reader = like_main.spawn(move || read_toml(&(level.repeat(78) + &"}".repeat(78))).unwrap_err());
        let error = reader.unwrap().join().unwrap();
        assert!(error.contains("32 levels"), "{error}");
        assert!(
            read_toml(&format!("a = {}", "[".repeat(400_000)))
                .unwrap_err()
                .len()
                < 1000
        );
    }

    #[test]
    fn configuration_errors_name_the_key() {
        for (text, says) in [
            ("rpcPort: 1", "Did you mean 'rpc_port'?"),
            ("rpc_port: yes", "YAML: rpc_port: invalid value 'yes'"),
            ("port: 1\nrpc_port: 2", "rpc_port: conflicts with port"),
            ("root: [a, b]", "root: expected one value"),
            ("root: ''", "root: a value is required"),
            ("root: $DATA/m", "cannot expand \"$DATA\""),
            ("\"a\\n\\e\": 1", "'a\\n\\u{1b}'"),
        ] {
            let error = read(text, &[], "").unwrap_err();
            assert!(error.contains(says), "{error}");
        }
        for args in ["", "--root=a"] {
            let error = read("root:", &[], args).unwrap_err();
            assert!(
                error.contains("root: it has no value (default: models)"),
                "{error}"
            );
        }
    }

    #[test]
    fn an_unknown_variable_gets_a_warning_with_the_nearest_name() {
        let env = [("X_ROOT", "a"), ("X_ROOTS", "b"), ("X_ARGS", ""), ("Y_ROOTS", "")];
        assert_eq!(
            read("", &env, "").unwrap().warnings,
            ["the variable X_ROOTS names no setting, and is ignored. Did you mean X_ROOT?"]
        );
    }
}
