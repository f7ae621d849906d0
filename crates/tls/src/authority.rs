//! A certificate authority for one cluster.

use crate::Identity;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PublicKeyData, SanType, SerialNumber,
};
use rustls::pki_types::{CertificateDer, pem::PemObject};
use std::{
    collections::BTreeSet,
    time::{Duration, SystemTime},
};

/// The lifetime of a new authority.
pub const CA_LIFETIME: Duration = Duration::from_secs(3650 * 86_400);
/// Certificates are backdated for hosts whose clocks are behind.
const BACKDATE: Duration = Duration::from_secs(3600);
const LOOPBACK: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

/// Signs the certificates of masters and nodes. Certificates and keys are PEM text.
pub struct Authority(Issuer<'static, KeyPair>);

/// A new private key on the curve P-256, whose handshakes are faster than those of the library's default.
pub fn generate_key() -> anyhow::Result<String> {
    Ok(KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?.serialize_pem())
}

impl Authority {
    /// The certificate of a new authority with this key.
    pub fn create(key: &str) -> anyhow::Result<String> {
        // Distinct names let old and new authorities share a file during a rotation.
        let name = format!("Mooncake CA {}", uuid::Uuid::new_v4());
        let mut params = parameters(&name, Vec::new(), CA_LIFETIME)?;
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        Ok(params.self_signed(&KeyPair::from_pem(key)?)?.pem())
    }

    /// The authority in `bundle` that has this key.
    pub fn open(bundle: &str, key: &str) -> anyhow::Result<Self> {
        let key = KeyPair::from_pem(key)?;
        let public = key.der_bytes();
        let own = CertificateDer::pem_slice_iter(bundle.as_bytes())
            .flatten()
            .find(|der| der.windows(public.len()).any(|bytes| bytes == public));
        let own = own.ok_or_else(|| anyhow::anyhow!("ca.key does not belong to ca.crt"))?;
        Ok(Self(Issuer::from_ca_cert_der(&own, key)?))
    }

    /// A certificate for `key` with the common name `name`. It is valid for `hosts` and for loopback.
    pub fn issue(
        &self,
        name: &str,
        identity: &Identity,
        hosts: impl IntoIterator<Item = String>,
        lifetime: Duration,
        key: &str,
    ) -> anyhow::Result<String> {
        let hosts = BTreeSet::from_iter(hosts.into_iter().chain(LOOPBACK.map(String::from)));
        let mut params = parameters(name, Vec::from_iter(hosts), lifetime)?;
        params
            .subject_alt_names
            .push(SanType::URI(identity.to_string().try_into()?));
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![
            ExtendedKeyUsagePurpose::ServerAuth,
            ExtendedKeyUsagePurpose::ClientAuth,
        ];
        params.use_authority_key_identifier_extension = true;
        Ok(params.signed_by(&KeyPair::from_pem(key)?, &self.0)?.pem())
    }
}

fn parameters(name: &str, hosts: Vec<String>, lifetime: Duration) -> anyhow::Result<CertificateParams> {
    let mut params = CertificateParams::new(hosts)?;
    // X.509 limits a common name to 64 characters.
    params
        .distinguished_name
        .push(DnType::CommonName, format!("{name:.64}"));
    // The default derives from the key, so a renewal would repeat it.
    params.serial_number = Some(SerialNumber::from_slice(uuid::Uuid::new_v4().as_bytes()));
    params.not_before = (SystemTime::now() - BACKDATE).into();
    params.not_after = (SystemTime::now() + lifetime).into();
    Ok(params)
}
