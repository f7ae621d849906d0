//! Names of OCI artifacts and blobs in a registry.

use super::Invalid;
use crate::digest::Digest;
use std::fmt;
use url::{Position, Url};

const FORM: Invalid =
    Invalid::new("expected oci://REGISTRY/REPOSITORY[:TAG|@sha256:HEX], with a repository in lowercase");
pub const DOCKER_HUB: &str = "docker.io";

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reference {
    /// `host[:port]`, in lowercase.
    pub registry: String,
    pub repository: String,
    /// The tag as it was written, even if a digest overrides it.
    pub tag: Option<String>,
    pub object: Object,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Object {
    Tag(String),
    Manifest(Digest),
    /// `/@blobs/sha256:HEX`: the source of one file.
    Blob(Digest),
    /// `/@blobs/sha256:HEX/sha256:HEX`: an archive layer, and the file in it that has this content.
    Member(Digest, Digest),
}

impl Object {
    fn blob(text: &str) -> Option<Self> {
        Some(match text.split_once('/') {
            Some((layer, file)) => Self::Member(parse_digest(layer)?, parse_digest(file)?),
            None => Self::Blob(parse_digest(text)?),
        })
    }
}

pub fn parse_digest(text: &str) -> Option<Digest> {
    text.strip_prefix("sha256:")?.parse().ok()
}

/// Normalizes a registry's `HOST[:PORT]`. `None` if the text has any other form.
pub fn registry(text: &str) -> Option<String> {
    // Parse with the `oci` scheme, because a scheme with a default port would drop that port.
    let url = Url::parse(&format!("oci://{text}")).ok()?;
    let host = url::Host::parse(url.host_str()?).ok()?.to_string();
    let is_bare =
        url[Position::BeforeHost..Position::AfterPort].len() == url[Position::BeforeUsername..].len();
    is_bare.then(|| match (host.as_str(), url.port()) {
        ("index.docker.io" | "registry-1.docker.io", None) => DOCKER_HUB.into(),
        (_, None) => host,
        (_, Some(port)) => format!("{host}:{port}"),
    })
}

/// The components of `REGISTRY[/REPOSITORY]`.
pub(super) fn prefix(text: &str) -> Option<Vec<String>> {
    let mut parts = text.split_terminator('/');
    let host = parts.next()?;
    let names = parts.map(|part| is_component(part).then(|| part.to_owned()));
    [registry(host)].into_iter().chain(names).collect()
}

fn is_component(text: &str) -> bool {
    let is_plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    text.starts_with(is_plain) && text.chars().all(|c| is_plain(c) || "._-".contains(c))
}

fn is_tag(text: &str) -> bool {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || c == '_';
    text.len() <= 128 && text.starts_with(is_plain) && text.chars().all(|c| is_plain(c) || ".-".contains(c))
}

impl Reference {
    pub(super) fn parse(url: &Url) -> Result<Self, Invalid> {
        let (host, path) = url[Position::BeforeHost..].split_once('/').ok_or(FORM)?;
        let path = path.trim_suffix('/');
        let (name, object) = match (path.split_once("/@blobs/"), path.split_once('@')) {
            (Some((name, blob)), _) => (name, Some(Object::blob(blob).ok_or(FORM)?)),
            (_, Some((name, digest))) => (name, Some(Object::Manifest(parse_digest(digest).ok_or(FORM)?))),
            _ => (path, None),
        };
        // A digest overrides a tag.
        let (repository, tag) = name.split_once(':').unwrap_or((name, "latest"));
        if !is_tag(tag) || !repository.split('/').all(is_component) {
            return Err(FORM);
        }
        let registry = registry(host).ok_or(FORM)?;
        let is_official = registry == DOCKER_HUB && !repository.contains('/');
        Ok(Self {
            registry,
            repository: format!("{}{repository}", if is_official { "library/" } else { "" }),
            tag: name.contains(':').then(|| tag.into()),
            object: object.unwrap_or(Object::Tag(tag.into())),
        })
    }

    /// The components that a prefix is compared with.
    pub(super) fn components(&self) -> Vec<String> {
        let names = ["oci", &*self.registry]
            .into_iter()
            .chain(self.repository.split('/'));
        let (tag, digest) = match &self.object {
            Object::Tag(tag) => (Some(tag), None),
            Object::Manifest(digest) | Object::Blob(digest) | Object::Member(digest, _) => {
                (self.tag.as_ref(), Some(format!("@{digest}")))
            }
        };
        let version = tag.map(|tag| format!(":{tag}")).into_iter().chain(digest);
        names.map(str::to_owned).chain(version).collect()
    }

    #[must_use]
    pub fn with(&self, object: Object) -> Self {
        Self {
            object,
            ..self.clone()
        }
    }

    /// The path of the object in the registry's API.
    pub fn api_path(&self) -> String {
        let repository = &self.repository;
        match &self.object {
            Object::Tag(tag) => format!("/v2/{repository}/manifests/{tag}"),
            Object::Manifest(digest) => format!("/v2/{repository}/manifests/sha256:{digest}"),
            Object::Blob(digest) | Object::Member(digest, _) => {
                format!("/v2/{repository}/blobs/sha256:{digest}")
            }
        }
    }
}

impl fmt::Display for Reference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "oci://{}/{}", self.registry, self.repository)?;
        match &self.object {
            Object::Tag(tag) => write!(f, ":{tag}"),
            Object::Manifest(digest) => write!(f, "@sha256:{digest}"),
            Object::Blob(digest) => write!(f, "/@blobs/sha256:{digest}"),
            Object::Member(layer, file) => write!(f, "/@blobs/sha256:{layer}/sha256:{file}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn references_are_normalized_and_malformed_ones_are_rejected() {
        let url = |text: &str| Url::parse(&text.replace("HEX", &"a".repeat(64))).unwrap();
        for (text, usual) in [
            ("oci://REG:5000/team/m", "oci://reg:5000/team/m:latest"),
            ("oci://reg/m:v1@sha256:HEX", "oci://reg/m@sha256:HEX"),
            ("oci://reg/m/@blobs/sha256:HEX", "oci://reg/m/@blobs/sha256:HEX"),
            ("oci://reg/m:V_1.0/", "oci://reg/m:V_1.0"),
            ("oci://reg/team/../other", "oci://reg/other:latest"),
            ("oci://docker.io/m:1", "oci://docker.io/library/m:1"),
            ("oci://[::1]:80/m", "oci://[::1]:80/m:latest"),
        ] {
            assert_eq!(
                Reference::parse(&url(text)).unwrap().to_string(),
                url(usual).as_str()
            );
        }
        for path in [
            "",
            "/",
            "/M",
            "/a//b",
            "/a%2f..",
            "/m:",
            "/m:../x",
            "/m@v1",
            "/m@sha512:HEX",
            "/m?x",
            "/m#x",
        ] {
            assert!(
                Reference::parse(&url(&format!("oci://reg{path}"))).is_err(),
                "{path}"
            );
        }
        assert_eq!(
            ["http://reg", "reg/x", "u@reg", ""].map(registry),
            [const { None }; 4]
        );
    }
}
