use super::*;
use aws_lc_rs::{
    rand::SystemRandom,
    signature::{ECDSA_P256_SHA256_ASN1_SIGNING, EcdsaKeyPair, KeyPair},
};
use serde_json::{Value, json};

fn key_pair(name: &str) -> (EcdsaKeyPair, Key) {
    let pair = EcdsaKeyPair::generate(&ECDSA_P256_SHA256_ASN1_SIGNING).unwrap();
    let text = key::pem(&[key::CURVES[0].0, pair.public_key().as_ref()].concat());
    let key = Key::from_pem(Path::new(name), &text.replace('\n', "\r\n  ")).unwrap();
    assert_eq!(key[0].id(), Digest::sha256(text.as_bytes()));
    (pair, key[0].clone())
}

/// Builds a statement for files whose content is their own name.
fn statement(names: &[&str]) -> Value {
    let digest = |name: &str| Digest::sha256(name.as_bytes());
    let root = Vec::from_iter(names.iter().flat_map(|name| *digest(name).as_bytes()));
    let resource =
        |name: &&str| json!({"name": name, "algorithm": "sha256", "digest": digest(name).to_string()});
    json!({
        "_type": "https://in-toto.io/Statement/v1",
        "predicateType": "https://model_signing/signature/v1.0",
        "subject": [{"name": "m.gguf", "digest": {"sha256": Digest::sha256(&root).to_string()}}],
        "predicate": {
            "serialization": {"method": "files", "ignore_paths": ["docs", "model.sig", ""]},
            "resources": Vec::from_iter(names.iter().map(resource)),
        },
    })
}

fn sign((pair, key): &(EcdsaKeyPair, Key), statement: &Value) -> Value {
    let payload = statement.to_string();
    let signature = pair.sign(&SystemRandom::new(), &bundle::message(payload.as_bytes()));
    json!({
        "mediaType": "application/vnd.dev.sigstore.bundle.v0.3+json",
        "verificationMaterial": {"publicKey": {"hint": key.id().to_string()}},
        "dsseEnvelope": {
            "payload": BASE64_STANDARD.encode(payload),
            "payloadType": bundle::PAYLOAD_TYPE,
            "signatures": [{"sig": BASE64_STANDARD.encode(signature.unwrap())}],
        },
    })
}

fn parse(bundle: &Value) -> Result<Signature, Error> {
    Signature::parse(bundle.to_string().as_bytes())
}

#[test]
fn only_the_signing_key_verifies_regardless_of_the_key_hint() {
    let (own, other) = (key_pair("own.pub"), key_pair("other.pub"));
    let mut bundle = sign(&own, &statement(&["a"]));
    let signer = |bundle: &Value, keys: &[&Key]| parse(bundle).unwrap().signer(keys).map(Key::to_string);
    assert!(
        signer(&bundle, &[&other.1, &own.1])
            .unwrap()
            .starts_with("own (sha256:")
    );
    std::assert_matches!(signer(&bundle, &[&other.1]), Err(Error::Untrusted { .. }));
    bundle["verificationMaterial"]["publicKey"]["hint"] = other.1.id().to_string().into();
    std::assert_matches!(signer(&bundle, &[&other.1]), Err(Error::Modified(_)));
    bundle["verificationMaterial"] = json!({"publicKey": {}});
    assert!(signer(&bundle, &[&own.1]).is_ok());
    bundle["dsseEnvelope"]["payload"] = BASE64_STANDARD.encode(statement(&["b"]).to_string()).into();
    assert!(signer(&bundle, &[&own.1]).is_err());
}

#[test]
fn signature_drops_ignored_files_from_a_listing_and_adds_checksums() {
    let signature = parse(&sign(&key_pair("k"), &statement(&["a", "b", "c", "docs/signed"]))).unwrap();
    let entry = |(path, checksum): (&str, &str)| Entry {
        path: path.into(),
        size_bytes: 1,
        checksum: Some(checksum.into()),
        url: String::new(),
    };
    let blob = format!("git-blob-sha1:{}", "1".repeat(40));
    let listed = [
        ("a", "source-version:1"),
        ("b", &blob),
        ("docs/signed", ""),
        ("model.sig", ""),
    ];
    let ignored = [(".gitattributes", ""), (".github/x", ""), ("docs/x", "")];
    let mut entries = Vec::from_iter(listed.into_iter().chain(ignored).map(entry));
    assert!(
        signature
            .drop_ignored(&mut entries, |entry| &entry.path)
            .is_some()
    );
    signature.apply(&mut entries).unwrap();
    let [a, signed] = ["a", "docs/signed"].map(|name| format!("sha256:{}", Digest::sha256(name.as_bytes())));
    let expected = [
        ("a", &*a),
        ("b", &blob),
        ("docs/signed", &signed),
        ("model.sig", ""),
    ];
    assert_eq!(entries, expected.map(entry));

    for path in ["A", "docs2", "sub/.gitignore", "sub/model.sig"] {
        assert!(!signature.ignores(path), "{path}");
        std::assert_matches!(signature.apply(&mut [entry((path, ""))]), Err(Error::Unsigned(_)));
    }
    let emptied = Entry {
        size_bytes: 0,
        ..entry(("b", ""))
    };
    for changed in [entry(("b", &a)), emptied] {
        std::assert_matches!(signature.apply(&mut [changed]), Err(Error::Changed { .. }));
    }
    let single = parse(&sign(&key_pair("k"), &statement(&["."]))).unwrap();
    assert_eq!(Vec::from_iter(single.files().keys()), ["m.gguf"]);
}

#[test]
fn errors_name_the_unsupported_mode_or_the_malformed_part() {
    let key = key_pair("k");
    for (pointer, value, cause) in [
        (
            "/verificationMaterial",
            json!({"certificate": {}}),
            "keyless mode, which is unsupported",
        ),
        (
            "/verificationMaterial",
            json!({"x509CertificateChain": {}}),
            "certificate mode, which is unsupported",
        ),
        ("/mediaType", json!("text/plain"), "media type"),
        ("/dsseEnvelope", Value::Null, "no `dsseEnvelope`"),
        ("/dsseEnvelope/payload", json!("*"), "not base64"),
        ("/dsseEnvelope/payloadType", json!("x"), "payload type"),
        ("/dsseEnvelope/signatures", json!([]), "0 signatures"),
        (
            "/predicateType",
            json!("https://model_signing/Digests/v0.1"),
            "predicate type",
        ),
        (
            "/predicate/serialization/method",
            json!("shards"),
            "\"shards\", which is unsupported",
        ),
        (
            "/predicate/resources/0/algorithm",
            json!("blake3"),
            "\"blake3\", which is unsupported",
        ),
        ("/predicate/resources/0/digest", json!("00"), "invalid digest"),
        ("/predicate/resources/0/name", json!("b"), "listed twice"),
        ("/subject/0/digest", json!({}), "subject's digest"),
    ] {
        let mut statement = statement(&["a", "b"]);
        let replace =
            |document: &mut Value| document.pointer_mut(pointer).map(|field| *field = value.clone());
        replace(&mut statement);
        let mut bundle = sign(&key, &statement);
        replace(&mut bundle);
        let error = parse(&bundle).unwrap_err().to_string();
        assert!(error.contains(cause), "{pointer}: {error}");
    }
    for (text, cause) in [
        ("-----BEGIN EC PRIVATE KEY-----", "private key"),
        ("ssh-ed25519 AAAA", "no PEM section"),
        (&key::pem(key::CURVES[1].0), "unsupported"),
    ] {
        assert!(
            Key::from_pem(Path::new("k"), text).unwrap_err().contains(cause),
            "{text}"
        );
    }
}

#[test]
fn a_signed_file_is_missing_only_if_it_would_have_been_selected() {
    let signature = parse(&sign(&key_pair("k"), &statement(&["a.json", "b.jinja", "c.bin"]))).unwrap();
    let missing = |exclude: &[String], weights: &str| {
        let filter = Filter::new(&[], exclude, false).unwrap();
        let warning = signature.missing(&filter.with_weights(weights.parse().ok()), ["a.json"]);
        warning.filter(crate::is_incomplete).map(|warning| warning.detail)
    };
    assert!(missing(&[], "").unwrap().contains(r#": "b.jinja", "c.bin". "#));
    assert!(missing(&[], "auto").unwrap().contains(r#": "b.jinja". "#));
    assert_eq!(missing(&["*.jinja".into()], "auto"), None);
}
