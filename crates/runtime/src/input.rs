//! Paths, text files and names as people write them.

use clap::builder::{PathBufValueParser, TypedValueParser};
use std::{
    fs::File,
    io::Read,
    path::{Path, PathBuf},
};

/// Reads at most `max_bytes` of UTF-8, or of UTF-16 with a byte order mark. The mark is removed.
pub fn read_text(path: &Path, max_bytes: u64) -> Result<String, String> {
    let file = File::open(path).map_err(|e| e.to_string())?;
    // A pipe has no size until it is read.
    let size = file.metadata().map_or(0, |metadata| metadata.len());
    let mut bytes = Vec::new();
    if size > max_bytes
        || file
            .take(max_bytes + 1)
            .read_to_end(&mut bytes)
            .map_err(|e| e.to_string())? as u64
            > max_bytes
    {
        return Err(format!("it is larger than the limit of {max_bytes} bytes"));
    }
    let utf16 = |body: &[u8], unit: fn([u8; 2]) -> u16| {
        let (pairs, rest) = body.as_chunks();
        let text: Result<String, _> = char::decode_utf16(pairs.iter().copied().map(unit)).collect();
        text.ok().filter(|_| rest.is_empty())
    };
    let text = match bytes.as_slice() {
        [0xff, 0xfe, body @ ..] => utf16(body, u16::from_le_bytes),
        [0xfe, 0xff, body @ ..] => utf16(body, u16::from_be_bytes),
        [0xef, 0xbb, 0xbf, body @ ..] => str::from_utf8(body).ok().map(String::from),
        _ => String::from_utf8(bytes).ok(),
    };
    text.ok_or_else(|| "unsupported text encoding. Save it as UTF-8".into())
}

/// What a program writes at a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PathKind {
    /// A directory, which is created together with its parents.
    Directory,
    /// A file, which is created in an existing directory.
    File,
}

/// Fails unless this process could open or create `path` for writing. It changes nothing.
pub fn check_writable(path: &Path, kind: PathKind) -> Result<(), String> {
    use rustix::fs::{Access, CWD, accessat};
    let path = std::path::absolute(path).map_err(|error| error.to_string())?;
    let depth = if kind == PathKind::File { 2 } else { usize::MAX };
    let exists = |path: &&Path| path.try_exists().unwrap_or(true);
    let Some(nearest) = path.ancestors().take(depth).find(exists) else {
        return Err(format!("the directory of {} does not exist", path.display()));
    };
    let is_directory = kind == PathKind::Directory || nearest != path;
    let access = Access::WRITE_OK
        | if is_directory {
            Access::EXEC_OK
        } else {
            Access::empty()
        };
    let why = match nearest.metadata().map(|meta| meta.is_dir()) {
        Ok(false) if is_directory => "it is not a directory".into(),
        Ok(true) if !is_directory => "it is a directory".into(),
        _ => match as_effective_user(|flags| accessat(CWD, nearest, access, flags)) {
            Ok(()) => return Ok(()),
            Err(error) => error.to_string(),
        },
    };
    Err(format!(
        "cannot write to {}: {why}. Check the path and its owner",
        nearest.display()
    ))
}

/// Runs an access check as the effective user. It falls back to the real user on EPERM, with which the system call
/// filter of an old systemd rejects `faccessat2`.
fn as_effective_user(
    check: impl Fn(rustix::fs::AtFlags) -> rustix::io::Result<()>,
) -> rustix::io::Result<()> {
    use rustix::fs::AtFlags;
    match check(AtFlags::EACCESS) {
        Err(rustix::io::Errno::PERM) => check(AtFlags::empty()),
        other => other,
    }
}

/// Expands a leading `~` or `$HOME`, which no shell does in a configuration file.
///
/// A path that exists as written is kept: an earlier release may have put its data there.
pub fn expand_home(path: PathBuf) -> Result<PathBuf, String> {
    let mut parts = path.iter();
    let first = parts.next().and_then(|part| part.to_str()).unwrap_or_default();
    if !first.starts_with(['~', '$']) || path.exists() {
        return Ok(path);
    }
    match (first, std::env::home_dir()) {
        ("~" | "$HOME" | "${HOME}", Some(home)) => Ok(home.join(parts.as_path())),
        _ => Err(format!("cannot expand {first:?}. Write the full path")),
    }
}

/// A clap parser for paths that applies [`expand_home`].
pub fn path() -> impl TypedValueParser<Value = PathBuf> {
    PathBufValueParser::new().try_map(expand_home)
}

/// The known name that `given` is probably a misspelling of.
pub fn closest<'a>(given: &str, known: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let given = mooncake_proto::text::cut(given).to_lowercase();
    let scored = known.into_iter().map(|name| (strsim::jaro(&given, name), name));
    scored
        .filter(|(score, _)| *score > 0.8)
        .max_by(|a, b| a.0.total_cmp(&b.0))
        .map(|(_, name)| name)
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::{fs::AtFlags, io::Errno};

    #[test]
    fn access_check_falls_back_to_the_real_user_only_on_eperm() {
        for (error, expected) in [(Errno::PERM, Ok(())), (Errno::ACCESS, Err(Errno::ACCESS))] {
            let check = |flags: AtFlags| if flags.is_empty() { Ok(()) } else { Err(error) };
            assert_eq!(as_effective_user(check), expected);
        }
    }
}
