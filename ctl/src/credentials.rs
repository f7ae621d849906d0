//! The certificate authority that `mooncakectl` trusts and the token that it sends.

use crate::error::Failure;
use mooncake_api_client::Credentials;
use mooncake_runtime::input;
use std::{path::PathBuf, sync::OnceLock};

const TOKEN_VARIABLE: &str = "MOONCAKE_TOKEN";
const MAX_TOKEN_FILE_BYTES: u64 = 4096;

#[derive(Clone, Debug, Default, clap::Args)]
pub(crate) struct CredentialFlags {
    /// PEM certificate authority for https:// endpoints [default: the system's] [env: MOONCAKE_CA_FILE]
    #[arg(long, value_name = "FILE", value_parser = input::path(), global = true, display_order = 100)]
    ca_file: Option<PathBuf>,
    /// File with a bearer token [env: MOONCAKE_TOKEN_FILE, or the token itself in MOONCAKE_TOKEN]
    #[arg(long, value_name = "FILE", value_parser = input::path(), global = true, display_order = 100)]
    token_file: Option<PathBuf>,
    #[arg(skip)]
    loaded: OnceLock<Credentials>,
}

/// Reads an environment variable. An empty one counts as unset.
fn variable(name: &str) -> Option<std::ffi::OsString> {
    std::env::var_os(name).filter(|value| !value.is_empty())
}

impl CredentialFlags {
    pub(crate) fn ca_file(&self) -> Option<PathBuf> {
        self.ca_file
            .clone()
            .or_else(|| variable("MOONCAKE_CA_FILE").map(Into::into))
    }

    /// Returns the credentials. Their files are read only once, because they may be pipes.
    pub(crate) fn get(&self) -> Result<&Credentials, Failure> {
        if let Some(loaded) = self.loaded.get() {
            return Ok(loaded);
        }
        let mut credentials = Credentials::default();
        if let Some(path) = self.ca_file() {
            credentials.authorities = mooncake_tls::read_certificates(&path).map_err(Failure::usage)?;
        }
        if let Some((token, origin)) = self.token()? {
            credentials.set_token(&token, &origin)?;
        }
        Ok(self.loaded.get_or_init(|| credentials))
    }

    /// Returns the credentials with the token file's current content, or `None` unless the token comes from a regular
    /// file.
    pub(crate) fn renewed(&self) -> Option<Credentials> {
        let path = self
            .token_file
            .clone()
            .or_else(|| variable("MOONCAKE_TOKEN_FILE").map(Into::into));
        let (token, origin) = path
            .filter(|path| path.is_file())
            .and_then(|_| self.token().ok()?)?;
        let mut credentials = self.loaded.get()?.clone();
        credentials.set_token(&token, &origin).ok()?;
        Some(credentials)
    }

    /// The token and where it came from.
    fn token(&self) -> Result<Option<(String, String)>, Failure> {
        let path = match (
            &self.token_file,
            variable(TOKEN_VARIABLE),
            variable("MOONCAKE_TOKEN_FILE"),
        ) {
            (Some(path), ..) => path.clone(),
            (None, Some(token), _) => {
                return Ok(Some((token.to_string_lossy().into(), TOKEN_VARIABLE.into())));
            }
            (None, None, Some(path)) => path.into(),
            (None, None, None) => return Ok(None),
        };
        let origin = format!("the token file {}", path.display());
        let token = input::read_text(&path, MAX_TOKEN_FILE_BYTES)
            .map_err(|e| Failure::usage(format!("cannot read {origin}: {e}")))?;
        Ok(Some((token, origin)))
    }
}
