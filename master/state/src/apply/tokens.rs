//! Creates and revokes tokens.

use super::Apply;
use crate::{MAX_TOKENS, Membership, Reply, Restriction, Role, Token, bytes::Shared, token::TokenRecord};
use mooncake_proto::{digest::Digest, scope::Scope};

/// The limit on the total size of all tokens' scopes, which every node gets in one session frame.
const MAX_SCOPES_BYTES: usize = 128 << 10;

impl Apply<'_> {
    pub(super) fn create_token(
        &mut self,
        name: &str,
        role: Role,
        sha256: Digest,
        restriction: &Restriction,
        membership: Option<&Membership>,
    ) -> Result<(), Reply> {
        let record = TokenRecord {
            token: Token {
                role,
                sha256,
                created_ms: self.now,
            },
            restriction: Some(restriction.clone()).filter(|it| *it != Restriction::default()),
            membership: membership.cloned(),
        };
        let tokens = &mut self.state.data.tokens;
        let others = tokens.iter().filter(|(other, _)| *other != name);
        let scopes = others
            .filter_map(|(_, other)| other.scope())
            .chain(record.scope());
        let scope_bytes: usize = scopes.map(Scope::size_bytes).sum();
        let detail = match tokens.get(name) {
            _ if scope_bytes > MAX_SCOPES_BYTES => format!(
                "the scopes of all tokens would take {scope_bytes} bytes, and the limit is {MAX_SCOPES_BYTES}. Revoke unused tokens"
            ),
            Some(old)
                if (old.token.sha256, old.token.role, &old.restriction)
                    == (sha256, role, &record.restriction) =>
            {
                return Ok(());
            }
            Some(_) => format!("token {name} already exists. Revoke it, or use another name"),
            None if tokens.values().any(|other| other.token.sha256 == sha256) => {
                "another token has the same secret. Generate a new one".into()
            }
            None if tokens.len() >= MAX_TOKENS => {
                format!("the cluster has {MAX_TOKENS} tokens, which is the limit. Revoke unused ones")
            }
            None => {
                tokens.insert(name.to_owned(), Shared::new(record));
                self.state.data.policy_revision += 1;
                return Ok(());
            }
        };
        Err(Reply::Conflict { detail })
    }

    pub(super) fn revoke_token(&mut self, name: &str) -> Result<(), Reply> {
        self.state.data.tokens.remove(name).ok_or(Reply::NotFound)?;
        self.state.data.policy_revision += 1;
        Ok(())
    }
}
