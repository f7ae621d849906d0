//! Bearer tokens and their roles.

use crate::digest::Digest;
use serde::{Deserialize, Serialize};
use std::{fmt, str::FromStr};
use utoipa::ToSchema;

/// The prefix of generated tokens, by which secret scanners and the audit log recognize them.
const TOKEN_PREFIX: &str = "mct_";
/// Replaces `TOKEN_PREFIX` in a token's alternative spelling. llama.cpp sends only tokens that consist of `hf_` and
/// letters or digits.
const HUB_TOKEN_PREFIX: &str = "hf_mct";

/// The end of an error message about a token that was restored from a backup and is not confirmed yet.
pub const CONFIRM_TOKENS_ADVICE: &str =
    "was restored from a backup, and is not accepted until an admin runs `mooncakectl token confirm`";

/// Rewrites a generated token to look like a Hugging Face token. Every port accepts both spellings.
pub fn hub_spelling(token: &str) -> String {
    token.replacen(TOKEN_PREFIX, HUB_TOKEN_PREFIX, 1)
}

/// A new token with 244 bits from the operating system's random source.
pub fn generate_token() -> String {
    let random = || uuid::Uuid::new_v4().simple();
    format!("{TOKEN_PREFIX}{}{}", random(), random())
}

/// The SHA-256 of the token in an `Authorization` header value, if its scheme is `Bearer`.
pub fn bearer_hash(authorization: &str) -> Option<Digest> {
    let (scheme, token) = authorization.split_once(' ')?;
    let token = match token.trim().strip_prefix(HUB_TOKEN_PREFIX) {
        Some(secret) if secret.parse::<Digest>().is_ok() => &format!("{TOKEN_PREFIX}{secret}"),
        _ => token.trim(),
    };
    scheme
        .eq_ignore_ascii_case("bearer")
        .then(|| Digest::sha256(token.as_bytes()))
}

/// Whether the text contains at least the first half of a generated token.
pub fn looks_like_token(text: &str) -> bool {
    text.replace(HUB_TOKEN_PREFIX, TOKEN_PREFIX)
        .split(TOKEN_PREFIX)
        .skip(1)
        .any(|rest| rest.bytes().take_while(u8::is_ascii_hexdigit).count() >= 32)
}

/// What a token allows. Each role includes the ones before it.
// The order of the variants is part of the stored format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// Read status and model files.
    Read,
    /// Change jobs, models, pins and nodes.
    Operate,
    /// Manage masters, backups and tokens.
    Admin,
}

impl Role {
    /// The name used in JSON and on the command line.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Operate => "operate",
            Self::Admin => "admin",
        }
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl FromStr for Role {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        [Self::Read, Self::Operate, Self::Admin]
            .into_iter()
            .find(|role| role.as_str() == text)
            .ok_or("expected read, operate or admin")
    }
}
