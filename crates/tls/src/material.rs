//! Builds rustls configurations from PEM files.

use crate::{
    Certificate, is_validity_error,
    revocation::Revocations,
    verifiers::{ChainVerifier, MemberVerifier},
};
use rustls::{
    CipherSuite, ClientConfig, Error, RootCertStore, ServerConfig,
    client::Resumption,
    crypto,
    pki_types::{CertificateDer, PrivateKeyDer, UnixTime, pem::PemObject},
    server::WebPkiClientVerifier,
    sign::{CertifiedKey, SingleCertAndKey},
    version::TLS13,
};
use std::{
    fs::File,
    io::Read,
    path::{Path, PathBuf},
    sync::Arc,
};

const MAX_PEM_BYTES: u64 = 1 << 20;

/// The PEM files of one process.
#[derive(Clone, Debug)]
pub struct Files {
    /// The process's certificate, followed by any intermediates.
    pub cert: PathBuf,
    /// The process's private key.
    pub key: PathBuf,
    /// The authorities that sign the cluster's certificates.
    pub ca: PathBuf,
}

/// Reads a PEM file, dropping byte order marks and the indentation that pasting adds.
pub fn read_pem(path: &Path) -> Result<String, String> {
    let cannot = |why: &dyn std::fmt::Display| format!("cannot read {}: {why}", path.display());
    let mut bytes = Vec::new();
    File::open(path)
        .and_then(|file| file.take(MAX_PEM_BYTES + 1).read_to_end(&mut bytes))
        .map_err(|e| cannot(&e))?;
    if bytes.len() as u64 > MAX_PEM_BYTES {
        return Err(cannot(&"it is larger than 1 MiB. Pass a PEM file"));
    }
    let text = String::from_utf8_lossy(&bytes).replace('\u{feff}', "");
    Ok(text.lines().flat_map(|line| [line.trim(), "\n"]).collect())
}

/// Reads the certificates in a PEM file; there is at least one.
pub fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    certificates(path, &read_pem(path)?)
}

fn certificates(path: &Path, pem: &str) -> Result<Vec<CertificateDer<'static>>, String> {
    let parsed: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem.as_bytes()).collect();
    parsed.ok().filter(|list| !list.is_empty()).ok_or_else(|| {
        format!(
            "{} holds no complete certificate. Pass a UTF-8 PEM file with BEGIN CERTIFICATE sections",
            path.display()
        )
    })
}

#[derive(PartialEq, Eq)]
pub(crate) struct Pem {
    cert: String,
    key: String,
    ca: String,
}

impl Pem {
    pub fn read(files: &Files) -> Result<Self, String> {
        Ok(Self {
            cert: read_pem(&files.cert)?,
            key: read_pem(&files.key)?,
            ca: read_pem(&files.ca)?,
        })
    }

    /// Only the certificates of the CA file, which may also hold a key.
    pub fn authorities(&self) -> String {
        const BEGIN: &str = "-----BEGIN CERTIFICATE-----";
        const END: &str = "-----END CERTIFICATE-----";
        let bodies = self
            .ca
            .split(BEGIN)
            .skip(1)
            .filter_map(|rest| rest.split_once(END));
        bodies.map(|(body, _)| format!("{BEGIN}{body}{END}\n")).collect()
    }
}

/// One consistent version of the three files.
pub(crate) struct Material {
    pub pem: Pem,
    pub certificate: Certificate,
    /// The earliest expiry in the chain from this certificate to its authority, in seconds since the Unix epoch.
    pub expiry: i64,
    /// Set if the certificate was expired or not yet valid when it was read.
    pub validity_error: Option<String>,
    pub client: Arc<ClientConfig>,
    pub mutual: Arc<ServerConfig>,
    pub http: Arc<ServerConfig>,
}

impl Material {
    pub fn parse(files: &Files, pem: Pem, revocations: &Arc<Revocations>) -> Result<Self, String> {
        let (cert_file, key_file, ca_file) = (files.cert.display(), files.key.display(), files.ca.display());
        let mut provider = crypto::aws_lc_rs::default_provider();
        // The fastest suite on server processors goes first.
        provider
            .cipher_suites
            .sort_by_key(|suite| suite.suite() != CipherSuite::TLS13_AES_128_GCM_SHA256);
        let provider = Arc::new(provider);

        let chain = certificates(&files.cert, &pem.cert)?;
        let certificate =
            Certificate::parse(&chain[0]).map_err(|e| format!("{cert_file} is damaged: {e}"))?;
        let key = PrivateKeyDer::from_pem_slice(pem.key.as_bytes()).map_err(|_| {
            format!("{key_file} holds no private key. Pass a UTF-8 PEM key without a passphrase")
        })?;
        let signer = CertifiedKey::from_der(chain.clone(), key, &provider).map_err(|e| {
            format!("{key_file} cannot be used with {cert_file} ({e}). Pass the key that belongs to this certificate. It must be ECDSA, Ed25519, or RSA with at least 2048 bits")
        })?;
        let signer = Arc::new(SingleCertAndKey::from(signer));

        let mut roots = RootCertStore::empty();
        let authorities = certificates(&files.ca, &pem.ca)?;
        let expiry = chain_expiry(&chain, &authorities).unwrap_or(certificate.not_after);
        for authority in authorities {
            roots
                .add(authority)
                .map_err(|e| format!("{ca_file} is damaged: {e}"))?;
        }
        let roots = Arc::new(roots);
        let clients = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider.clone())
            .build()
            .map_err(|e| format!("cannot use {ca_file}: {e}"))?;
        let servers = ChainVerifier {
            roots,
            algorithms: provider.signature_verification_algorithms,
            needs_node_or_name: false,
            revocations: revocations.clone(),
        };

        // Verify this process's own certificate as its peers will, because a mistake is easier to diagnose here.
        let now = UnixTime::now();
        let verified = clients
            .verify_client_cert(&chain[0], &chain[1..], now)
            .and_then(|_| servers.verify(&chain[0], &chain[1..], now));
        let validity_error = match verified {
            Ok(()) => None,
            Err(Error::InvalidCertificate(why)) if is_validity_error(&why) => Some(format!(
                "{cert_file} is expired or not yet valid. Renew it with `mooncakectl certs issue`, or correct the clock"
            )),
            Err(e) => {
                return Err(format!(
                    "{cert_file} does not verify against {ca_file} ({e}). It must be signed by that authority and \
                     allow both client and server authentication"
                ));
            }
        };

        let mut client = ClientConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(&[&TLS13])
            .map_err(|e| e.to_string())?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(servers))
            .with_client_cert_resolver(signer.clone());
        let mut mutual = ServerConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(&[&TLS13])
            .map_err(|e| e.to_string())?
            .with_client_cert_verifier(Arc::new(MemberVerifier {
                chain: clients,
                revocations: revocations.clone(),
            }))
            .with_cert_resolver(signer.clone());
        // A resumed session would skip the checks of expiry and revocation.
        client.resumption = Resumption::disabled();
        mutual.send_tls13_tickets = 0;
        let http = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .map_err(|e| e.to_string())?
            .with_no_client_auth()
            .with_cert_resolver(signer);
        Ok(Self {
            pem,
            certificate,
            expiry,
            validity_error,
            client: Arc::new(client),
            mutual: Arc::new(mutual),
            http: Arc::new(http),
        })
    }
}

/// The earliest expiry along the chain of issuer names from `chain[0]` to a root. Other certificates in the files, such
/// as a retired authority, are ignored. If several have an issuer's name, the one that expires last is used.
fn chain_expiry(chain: &[CertificateDer<'_>], authorities: &[CertificateDer<'_>]) -> Option<i64> {
    let parse = |der| Some(x509_parser::parse_x509_certificate(der).ok()?.1);
    let mut current = parse(chain.first()?)?;
    let mut issuers = Vec::from_iter(chain[1..].iter().chain(authorities).filter_map(|der| parse(der)));
    issuers.sort_by_key(|issuer| issuer.validity().not_after);
    let mut expiry = current.validity().not_after;
    while current.issuer() != current.subject()
        && let Some(next) = issuers
            .iter()
            .rposition(|issuer| issuer.subject() == current.issuer())
    {
        current = issuers.remove(next);
        expiry = expiry.min(current.validity().not_after);
    }
    Some(expiry.timestamp())
}
