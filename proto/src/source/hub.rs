//! Names of repositories and files on a Hugging Face hub.

use super::{Invalid, append, decode};
use url::Url;

const FORM: Invalid = Invalid::new("expected hf://ORG/NAME[@REVISION][/PATH]");

/// `hf://[models/]org/name[@revision][/path]`, decoded. No part is `.` or `..`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HubPath {
    pub org: String,
    pub name: String,
    pub revision: String,
    /// A file or directory; empty for the whole repository.
    pub path: String,
}

impl HubPath {
    pub(super) fn parse(url: &Url) -> Result<Self, Invalid> {
        if url.fragment().is_some() {
            return Err(Invalid::new(
                "expected hf://ORG/NAME[@REVISION][/PATH]. In a revision or path, write # as %23",
            ));
        }
        if url.query().is_some() || url.port().is_some() {
            return Err(FORM);
        }
        let (org, rest) = hub_name(url.as_str())
            .and_then(|name| name.split_once('/'))
            .ok_or(FORM)?;
        let mut rest = Vec::from_iter(rest.trim_matches('/').split('/'));
        let (name, revision) = rest[0].split_once('@').unwrap_or((rest[0], "main"));
        rest[0] = revision;
        Self::from_parts(org, name, &rest)
    }

    /// Reads a URL of the public hub's website.
    pub fn from_website(url: &Url) -> Option<Self> {
        let is_hub = matches!(
            url.host_str(),
            Some("huggingface.co" | "www.huggingface.co" | "hf.co")
        );
        Self::from_web(url.path()).filter(|_| is_hub)
    }

    /// Reads a web URL's path: `org/name`, optionally followed by `/tree|blob|resolve|commit/revision/path`.
    pub fn from_web(path: &str) -> Option<Self> {
        match &path.trim_matches('/').split('/').collect::<Vec<_>>()[..] {
            [org, name] => Self::from_parts(org, name.trim_end_matches(".git"), &["main"]).ok(),
            [org, name, "tree" | "blob" | "resolve" | "commit", rest @ ..] => {
                Self::from_parts(org, name, rest).ok()
            }
            _ => None,
        }
    }

    /// `rest` is the revision followed by the path, still percent-encoded.
    fn from_parts(org: &str, name: &str, rest: &[&str]) -> Result<Self, Invalid> {
        let length = if matches!(rest, ["refs", "pr" | "convert", _, ..]) {
            3
        } else {
            1
        };
        let (revision, path) = rest.split_at_checked(length).ok_or(FORM)?;
        Self::new(org, name, decode(&revision.join("/"))?, decode(&path.join("/"))?)
    }

    pub fn new(org: &str, name: &str, revision: String, path: String) -> Result<Self, Invalid> {
        if matches!(org, "datasets" | "spaces") {
            return Err(Invalid::new(
                "only model repositories are supported, not datasets or spaces",
            ));
        }
        if org == "buckets" {
            return Err(Invalid::new(
                "Hugging Face buckets are not supported, only model repositories. Copy the files to a repository or a directory",
            ));
        }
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

    /// A path in the same repository, at this commit.
    #[must_use]
    pub fn file(&self, commit: &str, path: &str) -> Self {
        Self {
            revision: commit.into(),
            path: path.into(),
            ..self.clone()
        }
    }

    pub fn url(&self) -> Url {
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

/// `ORG/NAME` and what follows it, if the text is in the hub's short form.
pub fn hub_name(text: &str) -> Option<&str> {
    let rest = text.strip_prefix("hf://")?;
    // The hub's Python library puts the repository type first, as in `hf://models/ORG/NAME`.
    let has_two_parts = |name: &&str| {
        name.split('@')
            .next()
            .is_some_and(|id| id.trim_matches('/').contains('/'))
    };
    Some(rest.strip_prefix("models/").filter(has_two_parts).unwrap_or(rest))
}

/// Whether this can be the name of an organization or repository.
pub fn is_name(text: &str) -> bool {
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
    fn hf_urls_and_website_paths_parse_to_the_same_value() {
        let parse = |text: &str| HubPath::parse(&text.parse().unwrap()).ok();
        for (short, web, revision, path) in [
            ("hf://Org/m/", "/Org/m.git", "main", ""),
            ("hf://models/Org/m", "/Org/m", "main", ""),
            (
                "hf://models/Org/m@step=1000/w",
                "/Org/m/blob/step%3D1000/w",
                "step=1000",
                "w",
            ),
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
        assert_eq!(hub_name("hf://models/m@refs/pr/1"), Some("models/m@refs/pr/1"));
        for bad in [
            "hf://gpt2",
            "hf://o/m@",
            "hf://o/m@..",
            "hf://o/m/..%2Fx",
            "hf://o/m/%0A",
            "hf://datasets/o/m",
            "hf://buckets/o/m",
        ] {
            assert_eq!(parse(bad), None, "{bad}");
        }
    }
}
