//! Tests for parsing the request that creates a job.

use super::*;

#[test]
fn require_checksums_does_not_change_the_request_digest() {
    let read = |body: &str, require_checksums| {
        parse(
            body.as_bytes(),
            ValidateOptions { require_checksums },
            &Replicated::new(),
        )
    };
    let body = include_str!("../../../../proto/tests/data/rfc_example.json");
    let [Ok(Body::Manifest(lenient)), Ok(Body::Manifest(strict))] = [read(body, false), read(body, true)]
    else {
        panic!("it is valid")
    };
    assert!(lenient.request.violations.is_empty());
    assert_eq!(strict.request.violations.into_vec()[0].code, "checksum_required");
    assert_eq!(lenient.digests, strict.digests);
    let error = read(&body.replace("\"model.bin\"", "\"../model.bin\""), true)
        .err()
        .unwrap();
    let codes = Vec::from_iter(error.problem.errors.iter().map(|error| &*error.code));
    assert_eq!(codes[..3], ["path_escapes", "checksum_required", "unknown_node"]);
}

#[test]
fn spelling_of_a_sha256_does_not_change_the_request_digest() {
    let body = include_str!("../../../../proto/tests/data/rfc_example.json");
    let [lower, upper, other] =
        [("sha256:", "a"), ("SHA-256: ", "A"), ("sha256:", "b")].map(|(label, digit)| {
            let body = body.replace("dummy", &format!("{label}{}", digit.repeat(64)));
            match parse(body.as_bytes(), ValidateOptions::default(), &Replicated::new()) {
                Ok(Body::Manifest(job)) => job.digests.canonical,
                _ => panic!("it is valid"),
            }
        });
    assert!(lower == upper && lower != other);
}
