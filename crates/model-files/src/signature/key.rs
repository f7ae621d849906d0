//! Public keys.

use aws_lc_rs::signature::{
    ECDSA_P256_SHA256_ASN1, ECDSA_P384_SHA384_ASN1, EcdsaVerificationAlgorithm, UnparsedPublicKey,
};
use base64::{Engine, prelude::BASE64_STANDARD};
use mooncake_proto::{digest::Digest, text::escape};
use rustls_pki_types::{SubjectPublicKeyInfoDer, pem::PemObject};
use std::{fmt, path::Path};

/// The DER that precedes the uncompressed point in a SubjectPublicKeyInfo (RFC 5480). Its second byte is the length.
pub(super) static CURVES: [(&[u8], &EcdsaVerificationAlgorithm); 2] = [
    (
        b"\x30\x59\x30\x13\x06\x07\x2a\x86\x48\xce\x3d\x02\x01\x06\x08\x2a\x86\x48\xce\x3d\x03\x01\x07\x03\x42\x00",
        &ECDSA_P256_SHA256_ASN1,
    ),
    (
        b"\x30\x76\x30\x10\x06\x07\x2a\x86\x48\xce\x3d\x02\x01\x06\x05\x2b\x81\x04\x00\x22\x03\x62\x00",
        &ECDSA_P384_SHA384_ASN1,
    ),
];

/// An ECDSA public key on P-256 or P-384. It displays as its name and fingerprint.
#[derive(Clone, Debug)]
pub struct Key {
    name: String,
    id: Digest,
    key: UnparsedPublicKey<Vec<u8>>,
}

impl Key {
    /// Reads every public key in the text of a PEM file, and names them after the file.
    pub fn from_pem(file: &Path, text: &str) -> Result<Vec<Self>, String> {
        if text.contains("PRIVATE KEY-----") {
            return Err(
                "it holds a private key. Export the public one with `openssl ec -in FILE -pubout`".into(),
            );
        }
        let name = file.file_stem().unwrap_or_default().to_string_lossy();
        // Keys are often pasted with indentation.
        let text = Vec::from_iter(text.lines().map(str::trim)).join("\n");
        let mut keys = Vec::new();
        for der in SubjectPublicKeyInfoDer::pem_slice_iter(text.as_bytes()) {
            let der = der.map_err(|_| "its PEM text is damaged. Copy the file again")?;
            let key = CURVES.iter().find_map(|(prefix, algorithm)| {
                let point = der.strip_prefix(*prefix)?;
                (der.len() == usize::from(prefix[1]) + 2)
                    .then(|| UnparsedPublicKey::new(*algorithm, point.to_vec()))
            });
            keys.push(Self {
                name: escape(&name).into(),
                id: Digest::sha256(pem(&der).as_bytes()),
                key: key.ok_or(
                    "its kind of key is unsupported. Use ECDSA on P-256 or P-384, in uncompressed form",
                )?,
            });
        }
        match keys.is_empty() {
            true => Err("it has no PEM section `PUBLIC KEY`. Certificates are unsupported".into()),
            false => Ok(keys),
        }
    }

    /// What a bundle's `hint` calls the key: the SHA-256 of its PEM text.
    pub(super) fn id(&self) -> Digest {
        self.id
    }

    pub(super) fn verifies(&self, message: &[u8], signature: &[u8]) -> bool {
        self.key.verify(message, signature).is_ok()
    }
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", self.name, fingerprint(self.id))
    }
}

pub(super) fn fingerprint(id: Digest) -> String {
    format!("sha256:{}", &id.to_string()[..16])
}

/// The key as OpenSSL writes it, whatever line endings its file had.
pub(super) fn pem(der: &[u8]) -> String {
    let lines = der.chunks(48).map(|line| BASE64_STANDARD.encode(line) + "\n");
    format!(
        "-----BEGIN PUBLIC KEY-----\n{}-----END PUBLIC KEY-----\n",
        String::from_iter(lines)
    )
}
