//! Certificates, identities and the stream type of every connection.
//!
//! [`Tls`] holds a process's certificate and reloads it when its files change. Connections inside the cluster verify
//! the certificate chain here and the [`Identity`] in the handshake above, but no host name: a process keeps its
//! certificate when its address changes. An established connection outlives the expiry of its certificates, but not the
//! [revocation](Tls::set_revoked) of a key.

#[cfg(feature = "authority")]
pub mod authority;
mod identity;
mod material;
mod revocation;
mod stream;
mod verifiers;

pub use identity::{ANY_NODE, Certificate, Identity, KeyFingerprint};
pub use material::{Files, read_certificates, read_pem};
pub use stream::{ReadHalf, Stream, WriteHalf};
pub use verifiers::node_caller;

use material::{Material, Pem};
use parking_lot::RwLock;
use revocation::{Revocations, Socket};
use rustls::{AlertDescription, CertificateError, ServerConfig};
use std::{
    collections::BTreeSet,
    fmt, io,
    sync::{Arc, OnceLock, Weak},
    time::Duration,
};
use tokio::{io::BufReader, net::TcpStream};
use tokio_rustls::{TlsAcceptor, TlsConnector};

const RELOAD_INTERVAL: Duration = Duration::from_secs(1);
/// The first byte of a TLS connection. The cluster handshake starts with 0, and HTTP with a letter.
const HANDSHAKE_RECORD: u8 = 22;
/// The read buffer of an accepted connection. Without one, rustls reads only a few KiB per system call.
const ACCEPTOR_BUFFER_BYTES: usize = 64 << 10;
/// The read buffer of an outgoing connection, which is larger because blocks flow to the end that connected. Its pages
/// take no memory until a read reaches them.
const DIALER_BUFFER_BYTES: usize = 256 << 10;

/// The stage of a cluster's migration to TLS. Processes in adjacent modes can communicate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// Accept TLS and plaintext; connect in plaintext.
    Accept,
    /// Accept TLS and plaintext; connect with TLS.
    Prefer,
    /// TLS only.
    Require,
}

/// A process's certificate, key and trusted authorities. A reload applies to all clones.
#[derive(Clone)]
pub struct Tls(Arc<Shared>);

struct Shared {
    files: Files,
    mode: Mode,
    identity: OnceLock<Identity>,
    material: RwLock<Material>,
    revocations: Arc<Revocations>,
}

impl fmt::Debug for Tls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Tls({:?}, {:?})", self.0.files, self.0.mode)
    }
}

impl Tls {
    /// Reads the files. A certificate outside its validity period is only logged, so that the process recovers
    /// once it is renewed or the clock is set.
    pub fn load(files: Files, mode: Mode) -> Result<Self, String> {
        let revocations = Arc::default();
        let material = Material::parse(&files, Pem::read(&files)?, &revocations)?;
        if let Some(error) = &material.validity_error {
            tracing::error!("{error}");
        }
        Ok(Self(Arc::new(Shared {
            files,
            mode,
            identity: OnceLock::new(),
            material: RwLock::new(material),
            revocations,
        })))
    }

    /// Checks that the certificate names `identity`, and from now on loads every replacement that does.
    pub fn watch(&self, identity: Identity) -> Result<(), String> {
        self.0.check_identity(&self.0.material.read(), &identity)?;
        if self.0.identity.set(identity).is_ok() {
            let shared = Arc::downgrade(&self.0);
            std::thread::Builder::new()
                .name("tls-reload".into())
                .spawn(move || reload_until_dropped(&shared))
                .map_err(|e| format!("cannot start the certificate reload thread: {e}"))?;
        }
        Ok(())
    }

    /// Rereads the files now. On an error, the previous ones stay in use. Blocking.
    pub fn reload(&self) -> Result<(), String> {
        self.0.reload()
    }

    /// The trusted authorities, as PEM certificates.
    pub fn authorities(&self) -> String {
        self.0.material.read().pem.authorities()
    }

    /// Whether plaintext connections must be refused.
    pub fn is_required(&self) -> bool {
        self.0.mode == Mode::Require
    }

    /// The earliest expiry of the certificate in use, its intermediates and its authority, in seconds since the Unix
    /// epoch.
    pub fn expiry(&self) -> i64 {
        self.0.material.read().expiry
    }

    /// The certificate in use.
    pub fn certificate(&self) -> Certificate {
        self.0.material.read().certificate.clone()
    }

    /// Refuses these keys from now on, and no others. Their open connections are closed.
    pub fn set_revoked(&self, keys: BTreeSet<KeyFingerprint>) {
        self.0.revocations.set(keys);
    }

    /// Starts TLS on an outgoing connection if the mode says so. The caller sets a timeout and checks the identity.
    pub async fn connect(&self, socket: TcpStream) -> io::Result<Stream> {
        if self.0.mode == Mode::Accept {
            return Ok(socket.into());
        }
        let connector = TlsConnector::from(self.0.material.read().client.clone());
        let name = socket.peer_addr()?.ip().into();
        let socket = BufReader::with_capacity(DIALER_BUFFER_BYTES, Socket::new(socket));
        match connector.connect(name, socket).await {
            Ok(stream) => Ok(self.track(Stream::Tls(Box::new(stream.into())))),
            Err(e) if certificate_error(&e).is_some() => Err(e),
            Err(e) => Err(io::Error::new(
                e.kind(),
                format!("TLS handshake failed: {e}. Check that the other end has --tls-cert-file"),
            )),
        }
    }

    /// Accepts mutual TLS. A plaintext connection is returned unread in every mode, so that the caller can refuse it
    /// in its own protocol; see [`Tls::is_required`]. The caller sets a timeout.
    pub async fn accept_member(&self, socket: TcpStream) -> io::Result<Stream> {
        let config = self.0.material.read().mutual.clone();
        Ok(self.track(accept(socket, config, ACCEPTOR_BUFFER_BYTES).await?))
    }

    fn track(&self, stream: Stream) -> Stream {
        if let (Stream::Tls(tls), Some(peer)) = (&stream, stream.peer_certificate()) {
            self.0.revocations.track(peer, &tls.get_ref().0.get_ref().cutoff);
        }
        stream
    }

    /// Like [`Tls::accept_member`], without asking for a client certificate.
    pub async fn accept_http(&self, socket: TcpStream) -> io::Result<Stream> {
        let config = self.0.material.read().http.clone();
        // HTTP ports hold thousands of idle connections, so use a one-byte buffer, which larger reads bypass.
        accept(socket, config, 1).await
    }
}

async fn accept(socket: TcpStream, config: Arc<ServerConfig>, buffer_bytes: usize) -> io::Result<Stream> {
    let mut first = [0];
    socket.peek(&mut first).await?;
    if first != [HANDSHAKE_RECORD] {
        return Ok(socket.into());
    }
    let socket = BufReader::with_capacity(buffer_bytes, Socket::new(socket));
    let stream = TlsAcceptor::from(config).accept(socket).await?;
    Ok(Stream::Tls(Box::new(stream.into())))
}

impl Shared {
    fn check_identity(&self, material: &Material, identity: &Identity) -> Result<(), String> {
        let checked = material.certificate.check(identity);
        checked.map_err(|why| format!("{}: {why}", self.files.cert.display()))
    }

    fn reload(&self) -> Result<(), String> {
        let pem = Pem::read(&self.files)?;
        if pem == self.material.read().pem {
            return Ok(());
        }
        let material = Material::parse(&self.files, pem, &self.revocations)?;
        if let Some(error) = material.validity_error {
            return Err(error);
        }
        if let Some(identity) = self.identity.get() {
            self.check_identity(&material, identity)?;
        }
        let certificate = material.certificate.clone();
        if certificate.key != self.material.read().certificate.key
            && self.revocations.contains(&certificate.key)
        {
            return Err(format!(
                "the key in {} is revoked. Install another",
                self.files.key.display()
            ));
        }
        let previous = std::mem::replace(&mut *self.material.write(), material).certificate;
        tracing::info!(file = %self.files.cert.display(), "reloaded the TLS certificate");
        // Make a node reconnect, because the leader learns its key and expiry only from the handshake of its session.
        if previous != certificate && matches!(self.identity.get(), Some(Identity::Node(_))) {
            self.revocations
                .disconnect_masters("this node has a new certificate");
        }
        Ok(())
    }
}

/// Polls the files, and reloads them when they change. It compares their content, because Kubernetes replaces mounted
/// secrets by switching a parent link.
fn reload_until_dropped(shared: &Weak<Shared>) {
    let mut logged = None;
    loop {
        std::thread::sleep(RELOAD_INTERVAL);
        let Some(shared) = shared.upgrade() else { return };
        let error = shared.reload().err();
        if let Some(why) = error.as_ref().filter(|_| error != logged) {
            tracing::warn!("keeping the previous TLS certificate: {why}");
        }
        logged = error;
    }
}

/// Cause and remedy, if a connection failed because one end rejected the other's certificate.
pub fn certificate_error(error: &io::Error) -> Option<String> {
    use rustls::Error::{AlertReceived, InvalidCertificate, NoCertificatesPresented};
    const RENEW: &str = "Renew it with `mooncakectl certs issue`, or correct the clock";
    const REPLACE: &str = "It needs a new key and certificate. See `mooncakectl certs list`";
    const COMPARE: &str = "Compare --tls-ca-file on both ends";
    Some(match error.get_ref()?.downcast_ref()? {
        NoCertificatesPresented => "the other end sent no certificate. Give it --tls-cert-file".into(),
        InvalidCertificate(why) if is_validity_error(why) => {
            format!("the other end's certificate is not valid now ({why}). {RENEW}")
        }
        InvalidCertificate(CertificateError::Revoked) => {
            format!("the other end's key was revoked. {REPLACE}")
        }
        AlertReceived(AlertDescription::CertificateRevoked) => {
            format!(
                "the other end has locked this process out, because its --tls-key-file was revoked. {REPLACE}"
            )
        }
        InvalidCertificate(why) => format!("the other end's certificate is not trusted ({why}). {COMPARE}"),
        AlertReceived(AlertDescription::CertificateExpired) => {
            format!("the other end rejected this certificate as expired. {RENEW}")
        }
        AlertReceived(alert) => format!("the other end rejected this certificate ({alert:?}). {COMPARE}"),
        _ => return None,
    })
}

/// Whether a connection failed because the other end considers this process's key revoked.
pub fn is_own_key_revoked(error: &io::Error) -> bool {
    let cause = error.get_ref().and_then(|cause| cause.downcast_ref());
    cause
        == Some(&rustls::Error::AlertReceived(
            AlertDescription::CertificateRevoked,
        ))
}

fn is_validity_error(error: &CertificateError) -> bool {
    use CertificateError::{Expired, ExpiredContext, NotValidYet, NotValidYetContext};
    matches!(
        error,
        Expired | ExpiredContext { .. } | NotValidYet | NotValidYetContext { .. }
    )
}
