//! Names of repositories and files on a Hugging Face hub.

use crate::source::{
    allow::{append, decode},
    backend::SourceError,
};
use url::Url;

const FORM: SourceError = SourceError::Invalid("expected hf://ORG/NAME[@REVISION][/PATH]");

/// `hf://org/name[@revision][/path]`, decoded. No part is `.` or `..`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::source) struct HubPath {
    pub(in crate::source) org: String,
    pub(in crate::source) name: String,
    pub(super) revision: String,
    /// A file or directory; empty for the whole repository.
    pub(super) path: String,
}

impl HubPath {
    pub(in crate::source) fn parse(url: &Url) -> Result<Self, SourceError> {
        if url.fragment().is_some() {
            return Err(SourceError::Invalid(
                "expected hf://ORG/NAME[@REVISION][/PATH]. In a revision or path, write # as %23",
            ));
        }
        if url.query().is_some() || url.port().is_some() {
            return Err(FORM);
        }
        let mut rest: Vec<_> = url.path().trim_matches('/').split('/').collect();
        let (name, revision) = rest[0].split_once('@').unwrap_or((rest[0], "main"));
        rest[0] = revision;
        Self::new(url.host_str().ok_or(FORM)?, name, &rest)
    }

    /// Reads a web URL's path: `org/name`, optionally followed by `/tree|blob|resolve|commit/revision/path`.
    pub(super) fn from_web(path: &str) -> Option<Self> {
        match &path.trim_matches('/').split('/').collect::<Vec<_>>()[..] {
            [org, name] => Self::new(org, name.trim_end_matches(".git"), &["main"]).ok(),
            [org, name, "tree" | "blob" | "resolve" | "commit", rest @ ..] => Self::new(org, name, rest).ok(),
            _ => None,
        }
    }

    /// `rest` is the revision followed by the path, still percent-encoded.
    fn new(org: &str, name: &str, rest: &[&str]) -> Result<Self, SourceError> {
        if matches!(org, "datasets" | "spaces") {
            return Err(SourceError::Invalid(
                "only model repositories are supported, not datasets or spaces",
            ));
        }
        let length = if matches!(rest, ["refs", "pr" | "convert", _, ..]) {
            3
        } else {
            1
        };
        let (revision, path) = rest.split_at_checked(length).ok_or(FORM)?;
        let (revision, path) = (decode(&revision.join("/"))?, decode(&path.join("/"))?);
        if !(is_name(org)
            && is_name(name)
            && is_relative(&revision)
            && (path.is_empty() || is_relative(&path)))
        {
            return Err(FORM);
        }
        Ok(Self {
            org: org.into(),
            name: name.into(),
            revision,
            path,
        })
    }

    pub(super) fn url(&self) -> Url {
        let base = Url::parse(&format!("hf://{}/", self.org)).expect("a checked name");
        let repository = format!("{}@{}", self.name, self.revision);
        append(
            &base,
            [repository.as_str()]
                .into_iter()
                .chain(self.path.split_terminator('/')),
        )
    }
}

/// Whether this can be the name of an organization or repository.
pub(in crate::source) fn is_name(text: &str) -> bool {
    is_relative(text)
        && text
            .bytes()
            .all(|b| b.is_ascii_alphanumeric() || b"-_.".contains(&b))
}

fn is_relative(path: &str) -> bool {
    !path.contains(char::is_control)
        && path
            .split(['/', '\\'])
            .all(|part| !matches!(part, "" | "." | ".."))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_and_web_forms_agree() {
        let parse = |text: &str| HubPath::parse(&text.parse().unwrap()).ok();
        for (short, web, revision, path) in [
            ("hf://Org/m/", "/Org/m.git", "main", ""),
            (
                "hf://Org/m@v1/a b/%23%25.bin",
                "/Org/m/blob/v1/a%20b/%23%25.bin",
                "v1",
                "a b/#%.bin",
            ),
            (
                "hf://Org/m@refs/pr/1/onnx",
                "/Org/m/tree/refs%2Fpr%2F1/onnx",
                "refs/pr/1",
                "onnx",
            ),
        ] {
            let hub = parse(short).unwrap();
            assert_eq!((&*hub.org, &*hub.revision, &*hub.path), ("Org", revision, path));
            assert_eq!(parse(hub.url().as_str()).as_ref(), Some(&hub));
            assert_eq!(HubPath::from_web(web), Some(hub));
        }
        for bad in [
            "hf://gpt2",
            "hf://o/m@",
            "hf://o/m@..",
            "hf://o/m/..%2Fx",
            "hf://o/m/%0A",
            "hf://datasets/o/m",
        ] {
            assert_eq!(parse(bad), None, "{bad}");
        }
    }
}
