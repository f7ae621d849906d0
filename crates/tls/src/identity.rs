//! Who a certificate belongs to: URIs among its subject alternative names.

use sha2::{Digest, Sha256};
use std::fmt;
use x509_parser::extensions::GeneralName;

const MASTER_PREFIX: &str = "urn:mooncake:master:";
const NODE_PREFIX: &str = "urn:mooncake:node:";

/// The node id of a certificate that every node may use. There is no such id for masters.
pub const ANY_NODE: &str = "*";

/// The SHA-256 of a public key, in the DER encoding that a certificate has it in (`SubjectPublicKeyInfo`).
pub type KeyFingerprint = [u8; 32];

/// A member of the cluster. It is displayed as its URI.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Identity {
    /// A master, by its decimal Raft id.
    Master(String),
    /// A node, by its id or [`ANY_NODE`].
    Node(String),
}

impl Identity {
    fn parse(uri: &str) -> Option<Self> {
        let master = uri.strip_prefix(MASTER_PREFIX).map(|id| Self::Master(id.into()));
        master.or_else(|| Some(Self::Node(uri.strip_prefix(NODE_PREFIX)?.into())))
    }

    fn covers(&self, claimed: &Self) -> bool {
        self == claimed || matches!((self, claimed), (Self::Node(id), Self::Node(_)) if id == ANY_NODE)
    }
}

impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Master(id) => write!(f, "{MASTER_PREFIX}{id}"),
            Self::Node(id) => write!(f, "{NODE_PREFIX}{id}"),
        }
    }
}

/// The parts of an X.509 certificate that the cluster uses.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Certificate {
    /// The cluster members that may use the certificate.
    pub identities: Vec<Identity>,
    /// Expiry, in seconds since the Unix epoch.
    pub not_after: i64,
    /// The fingerprint of the certified key. A renewal keeps it.
    pub key: KeyFingerprint,
}

impl Certificate {
    /// Parses DER without verifying it.
    pub fn parse(der: &[u8]) -> Result<Self, String> {
        let (_, certificate) = x509_parser::parse_x509_certificate(der).map_err(|e| e.to_string())?;
        let names = certificate
            .subject_alternative_name()
            .map_err(|e| e.to_string())?;
        let identities = names
            .iter()
            .flat_map(|names| &names.value.general_names)
            .filter_map(|name| match name {
                GeneralName::URI(uri) => Identity::parse(uri),
                _ => None,
            });
        Ok(Self {
            identities: identities.collect(),
            not_after: certificate.validity().not_after.timestamp(),
            key: Sha256::digest(certificate.public_key().raw).into(),
        })
    }

    /// Whether the certificate belongs to a master.
    pub fn is_master(&self) -> bool {
        self.identities.iter().any(|id| matches!(id, Identity::Master(_)))
    }

    /// Whether several cluster members may use the certificate.
    pub fn is_shared(&self) -> bool {
        self.identities.len() > 1 || self.identities.contains(&Identity::Node(ANY_NODE.into()))
    }

    /// Fails unless the certificate's holder may act as `claimed`.
    pub fn check(&self, claimed: &Identity) -> Result<(), String> {
        if self.identities.iter().any(|id| id.covers(claimed)) {
            return Ok(());
        }
        let named = self
            .identities
            .first()
            .map_or("no cluster member".into(), Identity::to_string);
        Err(format!(
            "the certificate names {named:.300}, not {:.300}. Correct --node-id, or create a certificate with \
             `mooncakectl certs issue`",
            claimed.to_string()
        ))
    }
}
