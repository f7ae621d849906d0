//! API tokens.
//!
//! A backup may contain tokens that have been revoked since, so after a restore all of them are **unconfirmed**. A restore
//! must keep the backup's cluster version, and therefore cannot add a field. It records its time as a token with a
//! reserved name instead, which every version can store and revoke.

use crate::{Membership, State, bytes::Shared, log::Mutation};
use mooncake_proto::{digest::Digest, scope::Scope};
use serde::{Deserialize, Serialize};

pub use mooncake_proto::api::Role;

/// The maximum number of tokens. All tokens and pins together must fit into one session frame.
pub const MAX_TOKENS: usize = 1024;
/// The longest that a token counts as expiring soon.
const EXPIRY_WARNING_MS: u64 = 7 * 24 * 3_600_000;
/// The name of the placeholder token that records a restore. No caller can give a token this name.
const RESTORE_MARK: &str = "(restored)";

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

/// The name and scope of a caller's token. They are copied, so that they outlive the token's revocation.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Author {
    /// The token's name.
    pub name: String,
    /// The token's scope.
    pub scope: Option<Scope>,
}

impl Mutation {
    /// Makes the unconfirmed tokens work again.
    pub fn confirm_tokens() -> Self {
        Self::RevokeToken {
            name: RESTORE_MARK.into(),
        }
    }
}

impl State {
    /// All tokens, by name.
    pub fn tokens(&self) -> impl Iterator<Item = (&String, &Token)> {
        let records = self.data.tokens.iter().filter(|(name, _)| *name != RESTORE_MARK);
        records.map(|(name, record)| (name, &record.token))
    }

    /// The token with this name.
    pub fn token(&self, name: &str) -> Option<&Token> {
        let record = self.data.tokens.get(name).filter(|_| name != RESTORE_MARK)?;
        Some(&record.token)
    }

    /// Whether the token comes from a backup, and awaits [`Mutation::confirm_tokens`].
    pub fn is_unconfirmed(&self, token: &Token) -> bool {
        let restore = self.data.tokens.get(RESTORE_MARK);
        restore.is_some_and(|restore| token.created_ms <= restore.token.created_ms)
    }

    /// Makes all tokens unconfirmed, and returns their number. Only a restore calls this, before the state has a log.
    pub fn distrust_tokens(&mut self) -> usize {
        let count = self.tokens().count();
        if count > 0 {
            let mark = Token {
                role: Role::Read,
                // No known secret has this hash, so nobody can authenticate with the placeholder.
                sha256: Digest::new([0; 32]),
                created_ms: self.data.time_ms,
            };
            self.data
                .tokens
                .insert(RESTORE_MARK.into(), Shared::new(TokenRecord::new(mark)));
            self.data.policy_revision += 1;
            // The state's time never goes back, so a new token is later than the mark, whatever the clocks say.
            self.data.time_ms += 1;
        }
        count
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
