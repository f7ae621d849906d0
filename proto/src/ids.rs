//! The identifiers of nodes, jobs and model versions.

use serde::{Deserialize, Serialize};
use std::fmt;
use utoipa::ToSchema;

/// Longest node id, in bytes.
pub const MAX_NODE_ID_BYTES: usize = 261;
/// Longest job id, in bytes.
pub(crate) const MAX_JOB_ID_BYTES: usize = 128;
/// Longest component of a [`ModelRef`], in bytes.
pub const MAX_MODEL_COMPONENT_BYTES: usize = 256;

/// A node's id: `host:port`, e.g. `127.0.0.1:25001` or `[::1]:25001`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, ToSchema)]
#[serde(transparent)]
pub struct NodeId(pub String);

impl NodeId {
    /// Finds the id in `known` whose host is `host`. Fails if there is none, or more than one.
    pub fn with_host<'a>(host: &str, known: impl IntoIterator<Item = &'a Self>) -> Result<Self, String> {
        let has_host = |id: &&Self| {
            id.0.rsplit_once(':')
                .is_some_and(|(own, _)| own.eq_ignore_ascii_case(host))
        };
        let (found, host) = (
            Vec::from_iter(known.into_iter().filter(has_host)),
            crate::text::cut(host),
        );
        match found[..] {
            [only] => Ok(only.clone()),
            [] => Err(format!("no node has the host '{host}'")),
            [first, second, ..] => Err(format!(
                "{} nodes have the host '{host}', such as {first} and {second}. Add the port",
                found.len()
            )),
        }
    }

    /// Whether `text` is the host of a node id, without a port.
    pub fn is_host(text: &str) -> bool {
        Self::parse(&format!("{text}:1")).is_ok()
    }

    /// Parses `host:port`; the host is a name, an IPv4 literal or a bracketed IPv6 literal; the port is
    /// 1–65535. The error says what is wrong.
    pub fn parse(text: &str) -> Result<Self, String> {
        if text.len() > MAX_NODE_ID_BYTES {
            return Err(format!(
                "node id is {} bytes long, the limit is {MAX_NODE_ID_BYTES}",
                text.len()
            ));
        }
        let (host, port) = match text.strip_prefix('[') {
            Some(rest) => {
                let (host, tail) = rest
                    .split_once(']')
                    .ok_or("the '[' of an IPv6 address is not closed")?;
                host.parse::<std::net::Ipv6Addr>()
                    .map_err(|_| format!("'{host}' is not an IPv6 address"))?;
                let port = tail.strip_prefix(':').ok_or("':port' is missing after ']'")?;
                (host, port)
            }
            None => {
                let (host, port) = text
                    .rsplit_once(':')
                    .ok_or_else(|| format!("'{text}' is not host:port"))?;
                if host.contains(':') {
                    return Err(format!("write an IPv6 address in brackets: [{host}]:{port}"));
                }
                if let Some(bad) = host
                    .chars()
                    .find(|c| !(c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_')))
                {
                    return Err(format!("host '{host}' holds the character {bad:?}"));
                }
                (host, port)
            }
        };
        if host.is_empty() {
            return Err(format!("'{text}' has no host"));
        }
        match port.parse::<u16>() {
            Ok(p) if p > 0 && port.bytes().all(|b| b.is_ascii_digit()) => Ok(Self(text.to_owned())),
            _ => Err(format!("'{port}' is not a port (1-65535)")),
        }
    }

    /// The id as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// A job's id: 1 to 128 characters of `A-Z a-z 0-9 . _ -`; usually a UUID.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, ToSchema)]
#[serde(transparent)]
pub struct JobId(pub String);

impl JobId {
    /// Checks the alphabet and the length; the error says what is wrong.
    pub fn parse(text: &str) -> Result<Self, String> {
        if text.is_empty() || text.len() > MAX_JOB_ID_BYTES {
            return Err(format!(
                "a job id has 1 to {MAX_JOB_ID_BYTES} characters, this one has {}",
                text.len()
            ));
        }
        match text
            .chars()
            .find(|c| !(c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-')))
        {
            Some(bad) => Err(format!(
                "a job id holds only A-Z a-z 0-9 . _ -, this one holds {bad:?}"
            )),
            None => Ok(Self(text.to_owned())),
        }
    }

    /// A fresh id (UUIDv7: sorts by creation time).
    pub fn generate() -> Self {
        Self(uuid::Uuid::now_v7().to_string())
    }

    /// Whether the id is a UUID, as a generated one is.
    pub fn is_uuid(&self) -> bool {
        uuid::Uuid::try_parse(self.0.trim_prefix("push-")).is_ok()
    }

    /// The id as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for JobId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// The name of one model version; the key of its artifact.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, ToSchema)]
pub struct ModelRef {
    /// E.g. `org/name`; may hold `/`.
    pub model_id: String,
    /// E.g. a commit or `r1`.
    pub revision: String,
    /// E.g. `safetensors`.
    pub format: String,
    /// Where it comes from, e.g. `local`, `hf`.
    pub provider: String,
}

impl ModelRef {
    /// The four components with their JSON names, in the order of the manifest.
    pub fn components(&self) -> [(&'static str, &str); 4] {
        [
            ("model_id", &self.model_id),
            ("revision", &self.revision),
            ("format", &self.format),
            ("provider", &self.provider),
        ]
    }
}

impl fmt::Display for ModelRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}/{}@{} ({})",
            self.provider, self.model_id, self.revision, self.format
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_id_parses_only_as_a_valid_host_and_port() {
        for good in ["127.0.0.1:25001", "node-1.rack_2:1", "[::1]:65535"] {
            assert_eq!(NodeId::parse(good).unwrap().as_str(), good);
        }
        for bad in [
            "",
            "host",
            ":1",
            "host:",
            "host:0",
            "host:65536",
            "host:+1",
            "::1:25001",
            "[::1]25001",
            "[::1",
            "a b:1",
            "h/x:1",
        ] {
            assert!(NodeId::parse(bad).is_err(), "{bad:?} must be refused");
        }
    }

    #[test]
    fn job_id_with_invalid_characters_or_length_is_rejected() {
        assert!(JobId::parse(JobId::generate().as_str()).is_ok());
        for bad in ["", "a/b", "a b", "ä", &"x".repeat(129)] {
            assert!(JobId::parse(bad).is_err(), "{bad:?} must be refused");
        }
    }
}
