//! TLS to sources. It verifies servers against the system's certificate authorities, and names the authority if that is unknown.

use mooncake_proto::text::cut;
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, NamedGroup, OtherError, SignatureScheme,
    client::{
        KeyShareSelection, KeyShareSelector, Resumption,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    },
    crypto::SupportedKxGroup,
    pki_types::{CertificateDer, ServerName, UnixTime},
};
use std::sync::Arc;

/// The issuer of the last certificate that the server sent.
#[derive(Debug, thiserror::Error)]
#[error("its authority {:?} is unknown", cut(.0))]
pub(super) struct UnknownAuthority(String);

#[derive(Debug)]
struct Verifier(rustls_platform_verifier::Verifier);

/// Sends a TLS key share for the first group only. A post-quantum share does not fit into one packet, and some
/// firewalls drop such a ClientHello. A server can still ask for any other group.
#[derive(Debug)]
struct OneKeyShare;

impl KeyShareSelector for OneKeyShare {
    fn select_key_shares(&self, _: Option<usize>, _: &[&'static dyn SupportedKxGroup]) -> KeyShareSelection {
        KeyShareSelection::new().with(0)
    }
}

/// Fails if an extra authority is invalid, or if there is no authority at all.
pub(super) fn tls_config(extra_authorities: Vec<CertificateDer<'static>>) -> Result<ClientConfig, Error> {
    let mut provider = rustls::crypto::aws_lc_rs::default_provider();
    // Prefer X25519, so that a server that follows our preference needs no second ClientHello.
    provider
        .kx_groups
        .sort_by_key(|group| group.name() != NamedGroup::X25519);
    let provider = Arc::new(provider);
    let system =
        rustls_platform_verifier::Verifier::new_with_extra_roots(extra_authorities, provider.clone())?;
    let mut config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(Verifier(system)))
        .with_no_client_auth();
    // Disable resumption, because it adds a ticket of unbounded size to the ClientHello.
    (config.kx_selector, config.resumption) = (&OneKeyShare, Resumption::disabled());
    config.alpn_protocols = vec![b"http/1.1".into()];
    Ok(config)
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let result = self.0.verify_server_cert(leaf, intermediates, name, ocsp, now);
        if let Err(Error::InvalidCertificate(CertificateError::UnknownIssuer)) = result
            && let Ok((_, last)) = x509_parser::parse_x509_certificate(intermediates.last().unwrap_or(leaf))
        {
            let unknown = UnknownAuthority(last.issuer().to_string());
            return Err(CertificateError::Other(OtherError(Arc::new(unknown))).into());
        }
        result
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.0.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.0.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_verify_schemes()
    }
}
