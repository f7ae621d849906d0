//! API tokens.

use crate::{Membership, State};
use mooncake_proto::{digest::Digest, scope::Scope};
use serde::{Deserialize, Serialize};

pub use mooncake_proto::api::Role;

/// The maximum number of tokens. All tokens and pins together must fit into one session frame.
pub const MAX_TOKENS: usize = 1024;
/// The longest that a token counts as expiring soon.
const EXPIRY_WARNING_MS: u64 = 7 * 24 * 3_600_000;

record! {
    /// All that is stored about a token.
    pub(crate) struct TokenRecord {
        1 => token: Token,
        default {
            2 => restriction: Option<Restriction>,
            3 => membership: Option<Membership>,
        }
    }
}

impl TokenRecord {
    pub(crate) fn scope(&self) -> Option<&Scope> {
        self.restriction.as_ref()?.scope.as_ref()
    }
}

/// An API token. The secret is not stored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Token {
    /// What the token may do.
    pub role: Role,
    /// SHA-256 of the secret.
    pub sha256: Digest,
    /// When the token was created.
    pub created_ms: u64,
}

/// What a token is limited to. The default is no limit.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Restriction {
    /// The models and sources that the token may use.
    pub scope: Option<Scope>,
    /// When the token expires.
    pub expires_ms: Option<u64>,
}

impl Restriction {
    /// Whether the token no longer works.
    pub fn is_expired(&self, now_ms: u64) -> bool {
        self.expires_ms.is_some_and(|at| at <= now_ms)
    }

    /// Whether it is time to replace a token that still works.
    pub fn expires_soon(&self, created_ms: u64, now_ms: u64) -> bool {
        self.expires_ms.is_some_and(|at| {
            now_ms < at && at - now_ms < (at.saturating_sub(created_ms) / 4).min(EXPIRY_WARNING_MS)
        })
    }
}

/// A caller's token. It is copied, so that it outlives a revocation.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Author {
    /// The token's name.
    pub name: String,
    /// The token's scope.
    pub scope: Option<Scope>,
}

impl State {
    /// All tokens, by name.
    pub fn tokens(&self) -> impl Iterator<Item = (&String, &Token)> {
        self.data
            .tokens
            .iter()
            .map(|(name, record)| (name, &record.token))
    }

    /// The token with this name.
    pub fn token(&self, name: &str) -> Option<&Token> {
        self.data.tokens.get(name).map(|record| &record.token)
    }

    /// The token whose secret has this hash.
    pub fn token_by_hash(&self, sha256: &Digest) -> Option<(&String, &Token)> {
        self.tokens().find(|(_, token)| token.sha256 == *sha256)
    }

    /// The limits of the token with this name, if it has any.
    pub fn restriction(&self, token: &str) -> Option<&Restriction> {
        self.data.tokens.get(token)?.restriction.as_ref()
    }

    /// The team of the token with this name, if it has one.
    pub fn membership(&self, token: &str) -> Option<&Membership> {
        self.data.tokens.get(token)?.membership.as_ref()
    }
}
