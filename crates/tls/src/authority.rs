//! A certificate authority for one cluster.

use crate::{Certificate, Identity};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PublicKeyData, SanType, SerialNumber, SubjectPublicKeyInfo,
};
use rustls::{
    RootCertStore,
    client::verify_server_cert_signed_by_trust_anchor,
    crypto::aws_lc_rs::default_provider,
    pki_types::{CertificateDer, UnixTime, pem::PemObject},
    server::ParsedCertificate,
};
use std::{
    collections::BTreeSet,
    net::IpAddr,
    time::{Duration, SystemTime},
};
use x509_parser::{extensions::GeneralName, parse_x509_certificate};

/// The lifetime of a new authority.
pub const CA_LIFETIME: Duration = Duration::from_secs(3650 * 86_400);
/// Certificates are backdated for hosts whose clocks are behind.
const BACKDATE: Duration = Duration::from_secs(3600);
const LOOPBACK: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

/// Signs the certificates of masters, nodes and load balancers. Certificates and keys in strings are PEM text.
pub struct Authority {
    issuer: Issuer<'static, KeyPair>,
    certificate: CertificateDer<'static>,
}

/// A new private key on the curve P-256, whose handshakes are faster than those of the library's default.
pub fn generate_key() -> anyhow::Result<String> {
    Ok(KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?.serialize_pem())
}

impl Authority {
    /// Creates the self-signed certificate of a new authority with this key.
    pub fn create(key: &str) -> anyhow::Result<String> {
        // Distinct names let old and new authorities share a file during a rotation.
        let name = format!("Mooncake CA {}", uuid::Uuid::new_v4());
        let mut params = parameters(&name, Vec::new(), CA_LIFETIME)?;
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        Ok(params.self_signed(&KeyPair::from_pem(key)?)?.pem())
    }

    /// Opens the authority whose certificate in `bundle` belongs to this key.
    pub fn open(bundle: &str, key: &str) -> anyhow::Result<Self> {
        let key = KeyPair::from_pem(key)?;
        let public = key.der_bytes();
        let own = CertificateDer::pem_slice_iter(bundle.as_bytes())
            .flatten()
            .find(|der| der.windows(public.len()).any(|bytes| bytes == public));
        let own = own.ok_or_else(|| anyhow::anyhow!("ca.key does not belong to ca.crt"))?;
        Ok(Self {
            issuer: Issuer::from_ca_cert_der(&own, key)?,
            certificate: own,
        })
    }

    /// When the authority's own certificate expires, in seconds since the Unix epoch.
    pub fn expiry(&self) -> anyhow::Result<i64> {
        Ok(Certificate::parse(&self.certificate)
            .map_err(anyhow::Error::msg)?
            .not_after)
    }

    /// Issues a certificate for `key` with the common name `name`, valid for `hosts` and for loopback. Without an
    /// `identity`, the certificate works only for a server, and its holder cannot join the cluster.
    pub fn issue(
        &self,
        name: &str,
        identity: Option<&Identity>,
        hosts: impl IntoIterator<Item = String>,
        lifetime: Duration,
        key: &str,
    ) -> anyhow::Result<String> {
        let key = KeyPair::from_pem(key)?;
        anyhow::ensure!(
            key.der_bytes() != self.issuer.key().der_bytes(),
            "{name}.key is the authority's own key, whose holder can issue any certificate. Delete that file to get a new key"
        );
        let hosts = BTreeSet::from_iter(hosts.into_iter().chain(LOOPBACK.map(String::from)));
        let params = parameters(name, Vec::from_iter(hosts), lifetime)?;
        self.sign(params, &Vec::from_iter(identity.cloned()), &key)
    }

    /// Issues a new certificate with the key and names of `old`, which this authority must have signed. The holder's
    /// private key is not needed.
    pub fn renew(&self, name: &str, old: &CertificateDer<'_>, lifetime: Duration) -> anyhow::Result<String> {
        let Certificate {
            identities,
            not_after,
            ..
        } = Certificate::parse(old).map_err(anyhow::Error::msg)?;
        let mut roots = RootCertStore::empty();
        roots.add(self.certificate.clone())?;
        // An expired certificate can be renewed too, so it is verified as of its last second.
        verify_server_cert_signed_by_trust_anchor(
            &ParsedCertificate::try_from(old)?,
            &roots,
            &[],
            UnixTime::since_unix_epoch(Duration::from_secs(not_after.try_into()?)),
            default_provider().signature_verification_algorithms.all,
        )
        .map_err(|error| anyhow::anyhow!("the authority of ca.key did not issue it ({error})"))?;
        let key = SubjectPublicKeyInfo::from_der(parse_x509_certificate(old)?.1.public_key().raw)?;
        self.sign(parameters(name, host_names(old)?, lifetime)?, &identities, &key)
    }

    fn sign(
        &self,
        mut params: CertificateParams,
        identities: &[Identity],
        key: &impl PublicKeyData,
    ) -> anyhow::Result<String> {
        for identity in identities {
            let uri = identity.to_string().try_into()?;
            params.subject_alt_names.push(SanType::URI(uri));
        }
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        if !identities.is_empty() {
            params
                .extended_key_usages
                .push(ExtendedKeyUsagePurpose::ClientAuth);
        }
        params.use_authority_key_identifier_extension = true;
        Ok(params.signed_by(key, &self.issuer)?.pem())
    }
}

/// The host names and IP addresses for which a certificate is valid.
pub fn host_names(certificate: &CertificateDer<'_>) -> anyhow::Result<Vec<String>> {
    let (_, certificate) = parse_x509_certificate(certificate)?;
    let names = certificate.subject_alternative_name()?;
    let names = names.iter().flat_map(|names| &names.value.general_names);
    let hosts = names.filter_map(|name| match *name {
        GeneralName::DNSName(host) => Some(host.into()),
        GeneralName::IPAddress(&[a, b, c, d]) => Some(IpAddr::from([a, b, c, d]).to_string()),
        GeneralName::IPAddress(bytes) => Some(IpAddr::from(<[u8; 16]>::try_from(bytes).ok()?).to_string()),
        _ => None,
    });
    Ok(hosts.collect())
}

fn parameters(name: &str, hosts: Vec<String>, lifetime: Duration) -> anyhow::Result<CertificateParams> {
    let mut params = CertificateParams::new(hosts)?;
    // X.509 limits a common name to 64 characters.
    params
        .distinguished_name
        .push(DnType::CommonName, format!("{name:.64}"));
    // Use a random serial number. The default is derived from the key, so a renewal would repeat it.
    params.serial_number = Some(SerialNumber::from_slice(uuid::Uuid::new_v4().as_bytes()));
    params.not_before = (SystemTime::now() - BACKDATE).into();
    params.not_after = (SystemTime::now() + lifetime).into();
    Ok(params)
}
