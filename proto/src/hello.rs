//! The versioned handshake that opens every connection between processes. `hello.proto` defines its messages.
//!
//! When [`connect`] and [`accept`] return `Ok`, both ends share a protocol version and name the same cluster. If a
//! secret is configured, each end has also proved that it knows the secret. The proof covers this connection's nonces
//! and both opening messages, so it cannot be replayed or used on another connection. Without TLS, the traffic that
//! follows is neither encrypted nor authenticated.
//!
//! [`open`] and [`admit`] put mutual TLS below the handshake where it is configured. The certificate then replaces
//! the secret, and must name the id and role that its holder claims.
//!
//! The proof is HMAC-SHA256 (RFC 2104) over `role || 0 || ClientHello || ServerHello`. Each message is included as it
//! was sent, with its length prefix. This binds the nonces as SCRAM does (RFC 5802).

mod credentials;
mod grpc;

pub use credentials::{Secret, check_listen};
pub use grpc::{HelloStream, channel, channel_over, channel_with, grpc_server, incoming};

use crate::{PROTOCOL_VERSION, pb::hello as pb};
use hmac::{Hmac, KeyInit, Mac};
use mooncake_tls::{Certificate, Identity, Stream, Tls, certificate_error, is_own_key_revoked};
use prost::Message;
use std::{io, ops::RangeInclusive, sync::Arc, time::Duration};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;

/// The first field of a `ClientHello`, which distinguishes an unrelated program from an old version of this one.
const MAGIC: &[u8] = b"MOONCAKE";
/// The maximum size of a handshake message. Real ones have a few hundred bytes, and an unauthenticated peer must not
/// cause large allocations.
const MAX_MESSAGE_BYTES: u32 = 4096;
/// The timeout of the whole handshake, on a connection that is already open.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// The oldest release that may join a cluster with this one. Earlier nodes publish some files without verifying them,
/// and ignore revoked keys.
const OLDEST_RELEASE: (u32, u32) = (0, 8);
const NONCE_BYTES: usize = 32;
/// The maximum number of characters of the other end's text that an error message quotes.
const MAX_SHOWN_CHARS: usize = 128;

/// The bit of [`HelloConfig::features`] which says that this end starts data connections by negotiating RDMA (see
/// `peer.proto`). Its value must never change.
pub const FEATURE_RDMA: u64 = 1;

/// The code of a refusal whose cause is that this process's own key is revoked.
pub const KEY_REVOKED: &str = "key_revoked";

/// The identity and credentials that this process presents in a handshake.
#[derive(Clone, Debug)]
pub struct HelloConfig {
    /// The cluster id, which must be the same at both ends.
    pub cluster_id: String,
    /// The credentials. They may be `None` only on loopback (see [`check_listen`]).
    pub secret: Option<Secret>,
    /// The process's id: `host:port` for a node, or the decimal Raft id for a master.
    pub node_id: String,
    /// The random id on this process's disk.
    pub instance_id: String,
    /// The program and its release, such as `mooncake_client 0.8.0`.
    pub software: String,
    /// Bit set of optional features; unknown bits are ignored.
    pub features: u64,
}

impl HelloConfig {
    /// This process's certificate, if it has one.
    pub fn tls(&self) -> Option<&Tls> {
        self.secret.as_ref()?.tls()
    }

    /// The shared secret, unless the peer has proved its membership with `certificate`.
    fn key(&self, certificate: Option<&Certificate>) -> Option<&[u8]> {
        self.secret
            .as_ref()?
            .key
            .as_deref()
            .filter(|_| certificate.is_none())
    }

    /// Refuses plaintext where TLS is required, and an id or role that the peer's certificate does not name.
    fn check_peer(
        &self,
        certificate: Option<&Certificate>,
        claimed: Option<&pb::Identity>,
        is_master: bool,
    ) -> Result<(), HelloError> {
        let id = claimed.map(|claimed| claimed.node_id.clone()).unwrap_or_default();
        let claimed = if is_master {
            Identity::Master(id)
        } else {
            Identity::Node(id)
        };
        match certificate {
            Some(certificate) => certificate
                .check(&claimed)
                .map_err(|why| refused("wrong_identity", why)),
            None if self.tls().is_some_and(Tls::is_required) => Err(refused(
                "tls_required",
                "this cluster requires TLS. Give the connecting process --tls-cert-file, --tls-key-file and \
                 --tls-ca-file, with --tls-mode prefer or require",
            )),
            None => Ok(()),
        }
    }
}

/// What a connection is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// Between masters.
    Raft,
    /// From a node to a master.
    Session,
    /// Between nodes.
    Data,
}

impl From<Purpose> for pb::Purpose {
    fn from(p: Purpose) -> Self {
        match p {
            Purpose::Raft => Self::Raft,
            Purpose::Session => Self::Session,
            Purpose::Data => Self::Data,
        }
    }
}

/// The verified identity of the other end, and what the handshake negotiated.
#[derive(Clone, Debug)]
pub struct PeerInfo {
    /// The peer's id: `host:port` for a node, or the decimal Raft id for a master.
    pub node_id: String,
    /// The random id on the peer's disk.
    pub instance_id: String,
    /// The peer's program and release, for log messages.
    pub software: String,
    /// What the connection is for.
    pub purpose: Purpose,
    /// Features both ends have.
    pub features: u64,
    /// The peer's verified certificate, or `None` if the connection is plaintext.
    pub certificate: Option<Arc<Certificate>>,
}

/// Why a handshake failed. A refusal has the same code and message at both ends.
#[derive(Debug, thiserror::Error)]
pub enum HelloError {
    /// One end refused the other. A retry cannot succeed until the configuration changes.
    #[error("refused ({code}): {message}")]
    Refused {
        /// A stable code: `not_mooncake`, `version_mismatch`, `wrong_cluster`, `secret_required`,
        /// `secret_not_configured`, `wrong_secret`, `wrong_purpose`, `tls_required`, `bad_certificate`,
        /// `wrong_identity` or `key_revoked`.
        code: String,
        /// A human-readable explanation.
        message: String,
    },
    /// The connection broke.
    #[error("the connection broke during the hello: {0}")]
    Io(#[from] io::Error),
    /// The handshake did not finish within [`HANDSHAKE_TIMEOUT`].
    #[error("no hello within {} s: is the other end a Mooncake process?", HANDSHAKE_TIMEOUT.as_secs())]
    TimedOut,
}

impl From<HelloError> for io::Error {
    fn from(e: HelloError) -> Self {
        match e {
            HelloError::Io(e) => e,
            HelloError::Refused { .. } => Self::new(io::ErrorKind::PermissionDenied, e),
            HelloError::TimedOut => Self::new(io::ErrorKind::TimedOut, e),
        }
    }
}

fn refused(code: &str, message: impl Into<String>) -> HelloError {
    HelloError::Refused {
        code: code.into(),
        message: message.into(),
    }
}

/// Opens a cluster connection on `socket`: TLS if configured, then the handshake.
pub async fn open(
    socket: TcpStream,
    config: &HelloConfig,
    purpose: Purpose,
) -> Result<(Stream, PeerInfo), HelloError> {
    socket.set_nodelay(true)?;
    timed(async {
        let mut stream = match config.tls() {
            Some(tls) => tls.connect(socket).await?,
            None => socket.into(),
        };
        let certificate = stream.peer_certificate();
        let peer = connect_inner(&mut stream, config, purpose, certificate.as_ref()).await?;
        Ok((stream, peer))
    })
    .await
}

/// The accepting side of [`open`]; `allowed` are the purposes this port serves.
pub async fn admit(
    socket: TcpStream,
    config: &HelloConfig,
    allowed: &[Purpose],
) -> Result<(Stream, PeerInfo), HelloError> {
    socket.set_nodelay(true)?;
    timed(async {
        let mut stream = match config.tls() {
            Some(tls) => tls.accept_member(socket).await?,
            None => socket.into(),
        };
        let certificate = stream.peer_certificate();
        let peer = accept_inner(&mut stream, config, allowed, certificate.as_ref()).await?;
        Ok((stream, peer))
    })
    .await
}

/// Performs the connecting end's side of the handshake. Afterwards, the stream is ready for its protocol.
pub async fn connect<S>(
    stream: &mut S,
    config: &HelloConfig,
    purpose: Purpose,
) -> Result<PeerInfo, HelloError>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    timed(connect_inner(stream, config, purpose, None)).await
}

/// Performs the accepting end's side of the handshake. `allowed` lists the purposes that this port serves.
pub async fn accept<S>(
    stream: &mut S,
    config: &HelloConfig,
    allowed: &[Purpose],
) -> Result<PeerInfo, HelloError>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    timed(accept_inner(stream, config, allowed, None)).await
}

async fn timed<T>(exchange: impl Future<Output = Result<T, HelloError>>) -> Result<T, HelloError> {
    match tokio::time::timeout(HANDSHAKE_TIMEOUT, exchange).await {
        Ok(Err(HelloError::Io(e))) => {
            let code = if is_own_key_revoked(&e) {
                KEY_REVOKED
            } else {
                "bad_certificate"
            };
            Err(certificate_error(&e).map_or(e.into(), |why| refused(code, why)))
        }
        Ok(result) => result,
        Err(_) => Err(HelloError::TimedOut),
    }
}

async fn connect_inner<S>(
    stream: &mut S,
    config: &HelloConfig,
    purpose: Purpose,
    certificate: Option<&Certificate>,
) -> Result<PeerInfo, HelloError>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let hello = pb::ClientHello {
        magic: MAGIC.into(),
        version_min: PROTOCOL_VERSION,
        version_max: PROTOCOL_VERSION,
        features: config.features,
        cluster_id: config.cluster_id.clone(),
        purpose: pb::Purpose::from(purpose) as i32,
        identity: Some(identity(config)),
        nonce: nonce(),
        has_secret: config.key(certificate).is_some(),
    };
    let sent = write(stream, &hello).await?;
    let (reply, received): (pb::ServerHello, _) = read(stream).await?;
    if let Some(r) = reply.refusal {
        return Err(refused(&r.code, r.message));
    }
    check_version(reply.version..=reply.version, reply.identity.as_ref())?;
    if reply.cluster_id != config.cluster_id {
        return Err(wrong_cluster(&reply.cluster_id, &config.cluster_id));
    }
    config.check_peer(certificate, reply.identity.as_ref(), purpose != Purpose::Data)?;
    let transcript = [sent, received].concat();
    let (theirs, _): (pb::Proof, _) = read(stream).await?;
    let mut own = pb::Proof::default();
    if let Some(secret) = config.key(certificate) {
        verify(secret, b"server", &transcript, &theirs.proof)?;
        own = prove(secret, b"client", &transcript);
    }
    write(stream, &own).await?;
    let (verdict, _): (pb::Verdict, _) = read(stream).await?;
    if let Some(r) = verdict.refusal {
        return Err(refused(&r.code, r.message));
    }
    let features = reply.features & config.features;
    Ok(peer(reply.identity, purpose, features, certificate))
}

async fn accept_inner<S>(
    stream: &mut S,
    config: &HelloConfig,
    allowed: &[Purpose],
    certificate: Option<&Certificate>,
) -> Result<PeerInfo, HelloError>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let (hello, received): (pb::ClientHello, _) = read(stream).await?;
    let purpose = match judge(&hello, config, allowed, certificate) {
        Ok(accepted) => accepted,
        Err(e) => {
            let refusal = pb::ServerHello {
                refusal: wire_refusal(&e),
                ..Default::default()
            };
            let _ = write(stream, &refusal).await;
            return Err(e);
        }
    };
    let reply = pb::ServerHello {
        version: PROTOCOL_VERSION,
        features: config.features,
        cluster_id: config.cluster_id.clone(),
        identity: Some(identity(config)),
        nonce: nonce(),
        refusal: None,
    };
    let sent = write(stream, &reply).await?;
    let transcript = [received, sent].concat();
    let own = config
        .key(certificate)
        .map(|secret| prove(secret, b"server", &transcript));
    write(stream, &own.unwrap_or_default()).await?;
    let (theirs, _): (pb::Proof, _) = read(stream).await?;
    if let Some(secret) = config.key(certificate)
        && let Err(e) = verify(secret, b"client", &transcript, &theirs.proof)
    {
        let refusal = wire_refusal(&e);
        let _ = write(stream, &pb::Verdict { refusal }).await;
        return Err(e);
    }
    write(stream, &pb::Verdict { refusal: None }).await?;
    Ok(peer(
        hello.identity,
        purpose,
        hello.features & config.features,
        certificate,
    ))
}

/// The refusal to send to the other end, if the error is a refusal.
fn wire_refusal(error: &HelloError) -> Option<pb::Refusal> {
    match error {
        HelloError::Refused { code, message } => Some(pb::Refusal {
            code: code.clone(),
            message: message.clone(),
        }),
        HelloError::Io(_) | HelloError::TimedOut => None,
    }
}

fn judge(
    hello: &pb::ClientHello,
    config: &HelloConfig,
    allowed: &[Purpose],
    certificate: Option<&Certificate>,
) -> Result<Purpose, HelloError> {
    if hello.magic != MAGIC {
        return Err(refused(
            "not_mooncake",
            "this port speaks Mooncake's own protocol",
        ));
    }
    check_version(hello.version_min..=hello.version_max, hello.identity.as_ref())?;
    if hello.cluster_id != config.cluster_id {
        return Err(wrong_cluster(&hello.cluster_id, &config.cluster_id));
    }
    let purpose = match hello.purpose() {
        pb::Purpose::Raft => Purpose::Raft,
        pb::Purpose::Session => Purpose::Session,
        pb::Purpose::Data => Purpose::Data,
        pb::Purpose::Unspecified => return Err(refused("wrong_purpose", "the hello names no purpose")),
    };
    if !allowed.contains(&purpose) {
        return Err(refused(
            "wrong_purpose",
            format!("this port does not serve {purpose:?} connections: check the address"),
        ));
    }
    if hello.nonce.len() != NONCE_BYTES {
        return Err(refused("not_mooncake", "the hello's nonce is not 32 bytes"));
    }
    config.check_peer(certificate, hello.identity.as_ref(), purpose == Purpose::Raft)?;
    match (config.key(certificate), hello.has_secret) {
        (Some(_), false) => Err(refused(
            "secret_required",
            format!(
                "cluster '{}' requires its secret: start this process with --cluster-secret-file",
                config.cluster_id
            ),
        )),
        (None, true) => Err(refused(
            "secret_not_configured",
            format!(
                "the process at this address has no secret for cluster '{}': start it with --cluster-secret-file",
                config.cluster_id
            ),
        )),
        _ => Ok(purpose),
    }
}

/// The major and minor release of a text such as `mooncake_client 0.8.0`. Other programs, such as test tools, name none.
fn release(software: &str) -> Option<(u32, u32)> {
    let mut numbers = software
        .split_once(' ')?
        .1
        .split('.')
        .map(|number| number.parse().ok());
    numbers.next()?.zip(numbers.next()?)
}

/// Refuses a program that does not speak this protocol version, or is older than [`OLDEST_RELEASE`].
fn check_version(offered: RangeInclusive<u32>, identity: Option<&pb::Identity>) -> Result<(), HelloError> {
    let software = cut(identity.map_or("", |identity| &identity.software));
    if offered.contains(&PROTOCOL_VERSION) && release(software).is_none_or(|it| it >= OLDEST_RELEASE) {
        return Ok(());
    }
    let (major, minor) = OLDEST_RELEASE;
    let message = format!(
        "one end is '{software}' with protocol version {}, and the other needs release {major}.{minor} or later with \
         version {PROTOCOL_VERSION}. Upgrade the whole cluster one release at a time, or stop all masters and nodes, \
         upgrade them and start them again",
        offered.end()
    );
    Err(refused("version_mismatch", message))
}

fn wrong_cluster(a: &str, b: &str) -> HelloError {
    let message = format!(
        "one end belongs to cluster '{}', the other to '{}': check --cluster-id and the address",
        cut(a),
        cut(b)
    );
    refused("wrong_cluster", message)
}

/// Truncates text from an unauthenticated peer, so that it cannot inflate a response or a log line.
fn cut(text: &str) -> &str {
    match text.char_indices().nth(MAX_SHOWN_CHARS) {
        Some((end, _)) => &text[..end],
        None => text,
    }
}

fn identity(config: &HelloConfig) -> pb::Identity {
    pb::Identity {
        node_id: config.node_id.clone(),
        instance_id: config.instance_id.clone(),
        software: config.software.clone(),
    }
}

fn peer(
    identity: Option<pb::Identity>,
    purpose: Purpose,
    features: u64,
    certificate: Option<&Certificate>,
) -> PeerInfo {
    let i = identity.unwrap_or_default();
    PeerInfo {
        node_id: i.node_id,
        instance_id: i.instance_id,
        software: i.software,
        purpose,
        features,
        certificate: certificate.cloned().map(Arc::new),
    }
}

fn nonce() -> prost::bytes::Bytes {
    let nonce: [u8; NONCE_BYTES] = rand::random();
    nonce.to_vec().into()
}

fn mac(secret: &[u8], role: &[u8], transcript: &[u8]) -> Hmac<sha2::Sha256> {
    let mut mac = Hmac::<sha2::Sha256>::new_from_slice(secret).expect("HMAC takes a key of any length");
    mac.update(role);
    mac.update(&[0]);
    mac.update(transcript);
    mac
}

fn prove(secret: &[u8], role: &[u8], transcript: &[u8]) -> pb::Proof {
    let proof = mac(secret, role, transcript).finalize().into_bytes();
    pb::Proof {
        proof: proof.to_vec().into(),
    }
}

fn verify(secret: &[u8], role: &[u8], transcript: &[u8], proof: &[u8]) -> Result<(), HelloError> {
    mac(secret, role, transcript).verify_slice(proof).map_err(|_| {
        refused(
            "wrong_secret",
            "the two ends have different cluster secrets: compare their --cluster-secret-file, including its encoding and line ends",
        )
    })
}

/// Sends a message, and returns the bytes of its frame for the transcript.
async fn write<S: AsyncWrite + Unpin>(stream: &mut S, message: &impl Message) -> Result<Vec<u8>, HelloError> {
    let body = message.encode_to_vec();
    if body.len() > MAX_MESSAGE_BYTES as usize {
        let what = format!(
            "a hello of {} bytes: the cluster id or the node id is too long",
            body.len()
        );
        return Err(io::Error::new(io::ErrorKind::InvalidInput, what).into());
    }
    let mut frame = (body.len() as u32).to_be_bytes().to_vec();
    frame.extend(body);
    stream.write_all(&frame).await?;
    stream.flush().await?;
    Ok(frame)
}

/// Receives a message, and returns it with the bytes of its frame for the transcript.
async fn read<M: Message + Default>(
    stream: &mut (impl AsyncRead + Unpin),
) -> Result<(M, Vec<u8>), HelloError> {
    let stranger = || {
        let message = "what arrived is not a Mooncake hello: check the address and the port";
        refused("not_mooncake", message)
    };
    let len = stream.read_u32().await?;
    if len > MAX_MESSAGE_BYTES {
        return Err(stranger());
    }
    let mut frame = len.to_be_bytes().to_vec();
    frame.resize(4 + len as usize, 0);
    stream.read_exact(&mut frame[4..]).await?;
    let message = M::decode(&frame[4..]).map_err(|_| stranger())?;
    Ok((message, frame))
}

#[cfg(test)]
mod tests;
