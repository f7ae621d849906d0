//! The prefix rule that is shared by a node's `--allow-source`, a token's sources, and a Kubernetes namespace's
//! sources.
//!
//! A prefix covers a source if the source's components start with the prefix's components. No prefix covers a source
//! whose path a server could interpret as containing `..`.

use super::{Invalid, Scheme, Source, is_name, registry};
use percent_encoding::percent_decode_str;
use std::{fmt, path::PathBuf};

/// The maximum number of times that a path is percent-decoded, since each proxy may decode it once more. A path with
/// more layers of encoding is refused.
const MAX_DECODINGS: usize = 8;

/// A scheme, and the leading components of a source.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Prefix(Vec<String>);

impl Prefix {
    pub fn parse(text: &str) -> Result<Self, Invalid> {
        let (scheme, rest) = text.split_once("://").unwrap_or_default();
        let names = Vec::from_iter(rest.split_terminator('/').map(str::to_ascii_lowercase));
        // Handle the prefixes that are too short to parse as a source, such as `s3://` or `hf://org`.
        let names = match Scheme::of(text) {
            Some(Scheme::File) if text.starts_with('/') => None,
            _ if text.contains(['?', '#']) => {
                return Err(Invalid::new("a prefix has no query and no fragment"));
            }
            Some(_) if text.strip_suffix("://") == Some(scheme) => Some(names),
            Some(Scheme::Hub) => Some(names)
                .filter(|names| (1..=2).contains(&names.len()) && names.iter().all(|name| is_name(name))),
            Some(Scheme::Registry) => registry::prefix(rest),
            _ => None,
        };
        match names {
            Some(names) => Ok(Self([vec![scheme.to_ascii_lowercase()], names].concat())),
            None => {
                Self::of(&Source::parse(text)?).ok_or(Invalid::new("a prefix has no '..' and no data: URL"))
            }
        }
    }

    /// The longest prefix that covers the source, if any does.
    pub fn of(source: &Source) -> Option<Self> {
        components(source).map(Self)
    }

    /// Whether this prefix covers every source that `other` does.
    pub fn covers(&self, other: &Self) -> bool {
        other.0.starts_with(&self.0)
    }

    /// Whether it names a revision or a path in a hub's repository, or a tag or digest in a registry's.
    pub fn is_below_repository(&self) -> bool {
        match &*self.0[0] {
            "hf" => self.0.len() > 3,
            "oci" => self.0.iter().any(|part| part.starts_with([':', '@'])),
            _ => false,
        }
    }

    /// Removes the tag from a registry prefix, so that it covers the whole repository.
    #[must_use]
    pub fn without_tag(mut self) -> Self {
        let is_registry = self.0[0] == "oci";
        self.0.pop_if(|part| is_registry && part.starts_with(':'));
        self
    }
}

impl fmt::Display for Prefix {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}://{}", self.0[0], self.0[1..].join("/"))
    }
}

/// Splits a source into the components that prefixes are compared with. `None` if no prefix may cover the source.
fn components(source: &Source) -> Option<Vec<String>> {
    let list = |start: &[&str], path: &str| {
        let all = start.iter().copied().chain(path.split_terminator('/'));
        (!may_climb(path)).then(|| Vec::from_iter(all.map(str::to_owned)))
    };
    match source {
        Source::Path(path) => {
            let normal = PathBuf::from_iter(path.components());
            list(&["file"], normal.to_str()?.strip_prefix('/')?)
        }
        Source::Web(url) => list(&[url.scheme(), url.authority()], &url.path()[1..]),
        Source::Hub(hub) => {
            // The hub ignores letter case in a repository's id.
            let [org, name] = [&hub.org, &hub.name].map(|part| part.to_ascii_lowercase());
            // Split a revision only if it starts with `refs/`, so that `refs/pr/` works as a prefix. Any other slash in
            // a revision must not be mistaken for a path separator.
            let revision = hub
                .revision
                .splitn(if hub.revision.starts_with("refs/") { 3 } else { 1 }, '/');
            list(
                &Vec::from_iter(["hf", &org, &name].into_iter().chain(revision)),
                &hub.path,
            )
        }
        Source::Registry(reference) => Some(reference.components()),
        Source::Bucket(object) => list(&[object.cloud.scheme(), object.bucket()], &object.key),
        Source::Inline(_) => None,
        Source::Push => list(&["push"], ""),
        Source::Staged(text) => text
            .split_once("://")
            .and_then(|(scheme, name)| list(&[scheme], name)),
    }
}

/// Whether some server could find `..` in this text. Servers differ in what they decode, trim and take for a separator.
pub fn may_climb(path: &str) -> bool {
    let mut decoded = path.to_owned();
    for _ in 0..MAX_DECODINGS {
        decoded = percent_decode_str(&decoded).decode_utf8_lossy().into_owned();
    }
    let mut parts = decoded.split(['/', '\\', ';', '@', '?', '#']);
    percent_decode_str(&decoded).ne(decoded.bytes())
        || parts.any(|part| part.trim().replace(char::is_control, "") == "..")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each prefix, with sources inside it and outside it, separated by `|`.
    const CASES: &[(&str, &str, &str)] = &[
        (
            "https://host/a/",
            "https://host/a/b/c|https://HOST:443/a/w?sig=a%2Fb&name=x%2520y|https://host/a|https://host/a/x..y|\
             https://host/a/get?next=/../b",
            "https://host/a-other/w|https://host/|http://host/a/w|https://host:444/a/w|https://host.evil/a/w|\
             https://host@evil/a/w|https://user@host/a/w|https://user:secret@host/a/w|https://host/a/../secret|\
             https://host/a/%2e%2e/secret|https://host/a/%2e%2e%2fsecret|https://host/a/x%2F..%2F..%2Fsecret|\
             https://host/a/..%5Csecret|https://host/a/..;/secret|https://host/a/%25252e%25252e/secret",
        ),
        ("http://[::1]:8080", "http://[::1]:8080/x", "http://[::1]/x"),
        ("https://", "https://any/w", "http://any/w|data:,x"),
        (
            "/srv/a/",
            "/srv/a|/srv//a/./m|file:///srv/a/m",
            "/srv/ab|srv/a|/srv/a/../b|/srv/a/.. |file:///srv/a/%2E%2e/b|file:///srv/a/..%2fb|file:///srv/a/.\t./b|\
             file:///srv/a/..\\b",
        ),
        (
            "hf://Org/",
            "hf://org/x|hf://models/org/x",
            "hf://org2/x|hf://models/other/org",
        ),
        ("hf://models/", "hf://models/x@v1/w", "hf://models/org/x"),
        (
            "hf://a/m",
            "hf://A/m|hf://a/m@v1/w.bin|hf://a/m@refs%2Fpr%2F1/onnx",
            "hf://a/m2|hf://a/m@v1/../../b|hf://a/m@../../other",
        ),
        (
            "hf://a/m@refs/pr/",
            "hf://a/m@refs/pr/1/w",
            "hf://a/m|hf://a/m@refs/convert/1",
        ),
        ("hf://a/m@v1", "hf://a/m@v1/w.bin", "hf://a/m|hf://a/m@v10"),
        (
            "hf://a/m/onnx",
            "hf://a/m/onnx/w",
            "hf://a/m|hf://a/m@v1/onnx|hf://a/m@main%2Fonnx",
        ),
        (
            "oci://Reg:5000/team/",
            "oci://REG:5000/team/m|oci://reg:5000/team/m:v1@sha256:HEX|oci://reg:5000/team/@blobs/sha256:HEX",
            "oci://reg:5000/team2/m:v1|oci://reg:5000/team/../other|oci://reg/team/m",
        ),
        ("oci://own", "oci://own/m", "oci://own:5000/m"),
        (
            "oci://reg/m:v1",
            "oci://reg/m:v1",
            "oci://reg/m|oci://reg/m:v10|oci://reg/m@sha256:HEX",
        ),
        (
            "oci://index.docker.io/library",
            "oci://docker.io/m:1",
            "oci://docker.io/ai/m",
        ),
        ("oci://", "oci://[::1]:80/m", "hf://a/m"),
        (
            "s3://a",
            "s3://a|s3://a/m/",
            "s3://ab/m|s3://b/a|s3:///a|gs://a/m",
        ),
        (
            "gs://b/my models/",
            "gs://b/my%20models/f",
            "gs://b|gs://b/my models2|gs://b/my models/../c|gs://b/my models/%2e%2e/c|gs://b/my models/..%2Fc|\
             gs://b/my models/..%5Cc",
        ),
        ("az://", "az://any/m", "s3://any/m"),
        ("push://", "push://", "push://x"),
        (
            "model://team/",
            "model://team/m@v1",
            "model://team2/m@v1|pin://team/m",
        ),
    ];

    #[test]
    fn prefix_covers_only_sources_inside_it_despite_encoding_and_dot_segments() {
        for (prefix, inside, outside) in CASES {
            let prefix = Prefix::parse(prefix).unwrap();
            for (sources, expected) in [(inside, true), (outside, false)] {
                for text in sources.split('|') {
                    let source = Source::parse(&text.replace("HEX", &"a".repeat(64)));
                    let is_covered =
                        source.is_ok_and(|source| Prefix::of(&source).is_some_and(|own| prefix.covers(&own)));
                    assert_eq!(is_covered, expected, "{prefix}: {text}");
                }
            }
        }
    }

    #[test]
    fn malformed_prefix_is_refused() {
        let all = "|team-a|ftp://h/|https://h/x?q=1|https://u:p@h/|/a/../b|s3://host:9000/b|s3:///b|hf:x|oci:x|oci://reg/M";
        for text in all.split('|') {
            assert!(Prefix::parse(text).is_err(), "{text}");
        }
    }
}
