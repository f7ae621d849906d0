//! The TLS flags of the master and the client.

use crate::input;
use clap::{Args, ValueEnum};
use mooncake_proto::hello::Secret;
use mooncake_tls::{Files, Mode, Tls};
use std::path::{Path, PathBuf};

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum ModeFlag {
    /// Accept TLS and plaintext; connect in plaintext
    Accept,
    /// Accept TLS and plaintext; connect with TLS
    Prefer,
    /// Use TLS only
    Require,
}

// No doc comment: clap would show it as the program's description.
#[allow(missing_docs)]
#[derive(Args, Clone, Debug, Default, PartialEq, Eq)]
pub struct TlsFlags {
    /// PEM certificate of this process, e.g. from `mooncakectl certs init`. Turns on TLS for all ports. The three
    /// files are reloaded when they change
    #[arg(long, value_name = "FILE", value_parser = input::path(), help_heading = "TLS")]
    tls_cert_file: Option<PathBuf>,
    /// PEM private key of --tls-cert-file
    #[arg(long, value_name = "FILE", value_parser = input::path(), help_heading = "TLS")]
    tls_key_file: Option<PathBuf>,
    /// PEM certificates of the authorities that sign this cluster's certificates
    #[arg(long, value_name = "FILE", value_parser = input::path(), help_heading = "TLS")]
    tls_ca_file: Option<PathBuf>,
    /// To move a running cluster to TLS, restart every process with each mode in turn [default: require]
    #[arg(
        long,
        value_name = "MODE",
        value_enum,
        ignore_case = true,
        help_heading = "TLS"
    )]
    tls_mode: Option<ModeFlag>,
}

impl TlsFlags {
    /// Reads the certificate and the shared secret, where configured, and warns if plaintext is allowed.
    pub fn credentials(&self, secret_file: Option<&Path>) -> Result<Option<Secret>, String> {
        let secret = secret_file.map(Secret::read_file).transpose()?;
        if *self == Self::default() {
            tracing::warn!(
                "TLS is off: traffic is not encrypted. Run `mooncakectl certs init`, then set --tls-cert-file, \
                 --tls-key-file and --tls-ca-file"
            );
            return Ok(secret);
        }
        let required = |path: &Option<PathBuf>, flag| {
            path.clone().ok_or_else(|| {
                format!("{flag} is missing. TLS needs --tls-cert-file, --tls-key-file and --tls-ca-file")
            })
        };
        let files = Files {
            cert: required(&self.tls_cert_file, "--tls-cert-file")?,
            key: required(&self.tls_key_file, "--tls-key-file")?,
            ca: required(&self.tls_ca_file, "--tls-ca-file")?,
        };
        let mode = match self.tls_mode {
            Some(ModeFlag::Accept) => Mode::Accept,
            Some(ModeFlag::Prefer) => Mode::Prefer,
            Some(ModeFlag::Require) | None => Mode::Require,
        };
        if mode != Mode::Require {
            tracing::warn!(
                "plaintext connections are still accepted. Finish the migration with --tls-mode require"
            );
        } else if secret.is_some() {
            tracing::info!("--cluster-secret-file is not used with --tls-mode require and can be removed");
        }
        Ok(Some(Secret::with_tls(secret, Tls::load(files, mode)?)))
    }

    /// Whether [`Self::credentials`] fails because of the files that it reads, and not because of a missing option.
    pub fn has_unusable_files(&self, secret_file: Option<&Path>) -> bool {
        let paths = self
            .tls_cert_file
            .clone()
            .zip(self.tls_key_file.clone())
            .zip(self.tls_ca_file.clone());
        paths.is_some_and(|((cert, key), ca)| Tls::load(Files { cert, key, ca }, Mode::Require).is_err())
            || secret_file.is_some_and(|path| Secret::read_file(path).is_err())
    }
}

/// Rereads the certificate files, if there are any, and logs a failure. Blocking.
pub fn reload(tls: Option<&Tls>) {
    if let Some(Err(why)) = tls.map(Tls::reload) {
        tracing::warn!("keeping the previous TLS certificate: {why}");
    }
}
