//! How a process proves that it belongs to the cluster.

use mooncake_tls::Tls;
use std::{fmt, net::SocketAddr, path::Path, sync::Arc};

/// Shortest secret that is accepted, in bytes.
const MIN_SECRET_BYTES: usize = 16;
const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();

/// The shared secret for plaintext connections, the certificate for TLS connections, or both. Never printed.
#[derive(Clone)]
pub struct Secret {
    pub(super) key: Option<Arc<[u8]>>,
    tls: Option<Tls>,
}

impl Secret {
    /// Reads a secret file; white space around the secret is ignored.
    pub fn read_file(path: impl AsRef<Path>) -> Result<Self, String> {
        let path = path.as_ref();
        let text = std::fs::read(path)
            .map_err(|e| format!("cannot read the cluster secret file {}: {e}", path.display()))?;
        Self::new(text.trim_ascii()).map_err(|e| {
            format!(
                "the cluster secret file {}: {e}; make one with: head -c 32 /dev/urandom | base64",
                path.display()
            )
        })
    }

    /// Creates a shared secret from its bytes, without the byte order mark that some editors add. Fails if it is too short.
    pub fn new(bytes: &[u8]) -> Result<Self, String> {
        if bytes.len() < MIN_SECRET_BYTES {
            return Err(format!(
                "the secret has {} bytes, at least {MIN_SECRET_BYTES} are needed",
                bytes.len()
            ));
        }
        Ok(Self {
            key: Some(bytes.strip_prefix(BYTE_ORDER_MARK).unwrap_or(bytes).into()),
            tls: None,
        })
    }

    /// Creates credentials from a certificate, and keeps the shared secret if there is one.
    pub fn with_tls(shared: Option<Self>, tls: Tls) -> Self {
        Self {
            key: shared.and_then(|shared| shared.key),
            tls: Some(tls),
        }
    }

    /// The certificate.
    pub fn tls(&self) -> Option<&Tls> {
        self.tls.as_ref()
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(…)")
    }
}

/// Refuses a non-loopback listen address unless there is a secret or TLS is required. The error gives the remedy.
pub fn check_listen(what: &str, address: &SocketAddr, secret: Option<&Secret>) -> Result<(), String> {
    let closed =
        secret.is_some_and(|secret| secret.key.is_some() || secret.tls().is_some_and(Tls::is_required));
    if address.ip().is_loopback() || closed {
        return Ok(());
    }
    Err(format!(
        "refusing to listen on {address} ({what}): beyond loopback a cluster secret is required; \
         give --cluster-secret-file FILE to every master and client, or use TLS with --tls-mode require"
    ))
}
