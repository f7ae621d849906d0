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

#[test]
fn peek_job_id_finds_only_a_valid_top_level_id() {
    assert_eq!(
        peek(br#"{"manifest":{"job_id":"inner"},"job_id":"outer"}"#).as_deref(),
        Some("outer")
    );
    assert_eq!(peek(br#"{"manifest":{"job_id":"inner"}}"#), None);
    assert_eq!(peek(br#"{"job_id":"not/valid"}"#), None);
    assert_eq!(peek(b"nonsense"), None);
}

#[tokio::test]
async fn peek_job_id_in_a_large_body_waits_for_a_parse_slot() {
    let text = format!(r#"{{"x": "{}", "job_id": "late"}}"#, " ".repeat(1 << 20));
    let body = HeldBody::for_tests(text.into_bytes().into());
    let slots = WorkSlots::default();
    let busy = slots.large_parses.acquire().await.unwrap();
    let mut peeked = Box::pin(peek_job_id(&slots, &body));
    assert!(futures_util::poll!(peeked.as_mut()).is_pending());
    drop(busy);
    assert_eq!(peeked.await.as_deref(), Some("late"));
}
