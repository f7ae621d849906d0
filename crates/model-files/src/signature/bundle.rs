//! Parses a Sigstore bundle and the statement in it.

use super::{Error, Signature};
use base64::{Engine, prelude::BASE64_STANDARD};
use mooncake_proto::{
    digest::{Algorithm, Digest},
    text::cut,
};
use serde::{
    Deserialize,
    de::{DeserializeOwned, IgnoredAny},
};
use std::collections::BTreeMap;

const BUNDLE_TYPE: &str = "application/vnd.dev.sigstore.bundle";
pub(super) const PAYLOAD_TYPE: &str = "application/vnd.in-toto+json";
const STATEMENT_TYPE: &str = "https://in-toto.io/Statement/v1";
const PREDICATE_TYPE: &str = "https://model_signing/signature/v1.0";
/// The maximum number of signatures in a bundle. Each is tried with each key.
const MAX_SIGNATURES: usize = 8;

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Bundle {
    media_type: String,
    #[serde(default)]
    verification_material: Material,
    dsse_envelope: Option<Envelope>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Material {
    public_key: Option<PublicKey>,
    certificate: Option<IgnoredAny>,
    x509_certificate_chain: Option<IgnoredAny>,
}

#[derive(Deserialize)]
struct PublicKey {
    hint: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Envelope {
    payload: String,
    payload_type: String,
    signatures: Vec<Signed>,
}

#[derive(Deserialize)]
struct Signed {
    sig: String,
}

/// The type fields of a statement. They are parsed first, because other kinds of statement have other fields.
#[derive(Deserialize)]
struct Kind {
    #[serde(rename = "_type")]
    statement: String,
    #[serde(rename = "predicateType")]
    predicate: String,
}

#[derive(Deserialize)]
struct Statement {
    subject: [Subject; 1],
    predicate: Predicate,
}

#[derive(Deserialize)]
struct Subject {
    #[serde(default)]
    name: String,
    digest: BTreeMap<String, String>,
}

#[derive(Deserialize)]
struct Predicate {
    serialization: Serialization,
    resources: Vec<Resource>,
}

#[derive(Deserialize)]
struct Serialization {
    method: String,
    #[serde(default)]
    ignore_paths: Vec<String>,
}

#[derive(Deserialize)]
struct Resource {
    name: String,
    algorithm: String,
    digest: String,
}

fn json<T: DeserializeOwned>(what: &str, bytes: &[u8]) -> Result<T, Error> {
    serde_json::from_slice(bytes)
        .map_err(|e| Error::Malformed(format!("cannot parse the {what} ({:?})", cut(&e.to_string()))))
}

fn base64(what: &str, text: &str) -> Result<Vec<u8>, Error> {
    let bytes = BASE64_STANDARD.decode(text);
    bytes.map_err(|_| Error::Malformed(format!("`{what}` is not base64")))
}

fn require(what: &str, found: &str, expected: &str) -> Result<(), Error> {
    match found == expected {
        true => Ok(()),
        false => Err(Error::Unsupported(format!("the {what} {:?}", cut(found)))),
    }
}

/// The bytes that a DSSE signature covers.
pub(super) fn message(payload: &[u8]) -> Vec<u8> {
    let head = format!("DSSEv1 {} {PAYLOAD_TYPE} {} ", PAYLOAD_TYPE.len(), payload.len());
    [head.as_bytes(), payload].concat()
}

pub(super) fn parse(bytes: &[u8]) -> Result<Signature, Error> {
    let bundle: Bundle = json("bundle", bytes)?;
    if !bundle.media_type.starts_with(BUNDLE_TYPE) {
        require("media type", &bundle.media_type, BUNDLE_TYPE)?;
    }
    let material = bundle.verification_material;
    let envelope = match (
        material.certificate,
        material.x509_certificate_chain,
        bundle.dsse_envelope,
    ) {
        (None, None, Some(envelope)) => envelope,
        (Some(_), ..) => return Err(Error::Unsupported("Sigstore's keyless mode".into())),
        (_, Some(_), _) => return Err(Error::Unsupported("certificate mode".into())),
        (.., None) => return Err(Error::Malformed("the bundle has no `dsseEnvelope`".into())),
    };
    require("payload type", &envelope.payload_type, PAYLOAD_TYPE)?;
    if !(1..=MAX_SIGNATURES).contains(&envelope.signatures.len()) {
        return Err(Error::Malformed(format!(
            "the envelope has {} signatures instead of 1 to {MAX_SIGNATURES}",
            envelope.signatures.len()
        )));
    }
    let payload = base64("payload", &envelope.payload)?;
    let kind: Kind = json("statement", &payload)?;
    require("statement type", &kind.statement, STATEMENT_TYPE)?;
    require("predicate type", &kind.predicate, PREDICATE_TYPE)?;
    let Statement {
        subject: [subject],
        predicate,
    } = json("statement", &payload)?;
    require("hashing method", &predicate.serialization.method, "files")?;
    let signatures = envelope
        .signatures
        .iter()
        .map(|signed| base64("sig", &signed.sig));
    let ignored = predicate.serialization.ignore_paths.into_iter();
    Ok(Signature {
        hint: material.public_key.and_then(|key| key.hint?.parse().ok()),
        message: message(&payload),
        signatures: signatures.collect::<Result<_, _>>()?,
        files: files(&subject, predicate.resources)?,
        ignored: ignored.filter(|path| !path.is_empty()).collect(),
    })
}

fn files(subject: &Subject, resources: Vec<Resource>) -> Result<BTreeMap<String, Digest>, Error> {
    let (mut files, mut root) = (BTreeMap::new(), Algorithm::Sha256.hasher());
    for resource in resources {
        require("hash algorithm", &resource.algorithm, "sha256")?;
        let malformed = |what: &str| Error::Malformed(format!("{:?} {what}", cut(&resource.name)));
        let digest: Digest = resource
            .digest
            .parse()
            .map_err(|_| malformed("has an invalid digest"))?;
        root.update(digest.as_bytes());
        // A model that is a single file has its name in the subject.
        let path = if resource.name == "." {
            &subject.name
        } else {
            &resource.name
        };
        if files.insert(path.clone(), digest).is_some() {
            return Err(malformed("is listed twice"));
        }
    }
    match subject.digest.get("sha256") == Some(&root.finish().to_string()) {
        true => Ok(files),
        false => Err(Error::Malformed(
            "the subject's digest is not that of its files".into(),
        )),
    }
}
