//! Bodies of requests: what is refused, and how it is said.

use super::*;
use crate::request::json::MAX_UNKNOWN_MEMBERS;
use mooncake_proto::api::ProblemCode;

fn json_error(body: &[u8]) -> String {
    let error = JobRequest::parse(body).unwrap_err();
    assert_eq!(error.problem().code, ProblemCode::InvalidJson);
    error.problem().detail.clone()
}

#[test]
fn errors_name_place_and_position() {
    let detail = json_error(br#"{"manifest": {"files": [{"path": 7}]}}"#);
    assert!(
        detail.contains("/manifest/files/0/path") && detail.contains("line 1 column"),
        "{detail}"
    );
    for (body, words) in [
        (&b""[..], "EOF"),
        (b"{\"job_id\": ", "EOF"),
        (b"[]", "line 1"),
        (b"{} x", "trailing"),
        (b"{\"job_id\": \"a\", \"job_id\": \"b\"}", "duplicate"),
        (b"{\"job_id\": \"\xff\"}", "unicode"),
    ] {
        let detail = json_error(body);
        assert!(detail.contains(words), "{detail}");
    }
    // Syntax has no pointer of its own; a wrong type has, escaped, and what it repeats is bounded.
    assert!(
        JobRequest::parse(b"{} x")
            .unwrap_err()
            .problem()
            .errors
            .is_empty()
    );
    let long = "x".repeat(1 << 20);
    for (body, pointer, code) in [
        (
            r#"{"manifest": {"files": [{"size_bytes": -1}]}}"#,
            "/manifest/files/0/size_bytes",
            "wrong_type",
        ),
        (
            r#"{"manifest": {"files": [{"size_bytes": 1.5}]}}"#,
            "/manifest/files/0/size_bytes",
            "wrong_type",
        ),
        (
            &format!(r#"{{"manifest": {{"files": [{{"size_bytes": "{long}"}}]}}}}"#),
            "/manifest/files/0/size_bytes",
            "wrong_type",
        ),
        (r#"{"manifest": {"files": 7}}"#, "/manifest/files", "wrong_type"),
        (r#"[]"#, "", "wrong_type"),
        (r#"{"job_id": "a", "job_id": "b"}"#, "/job_id", "duplicate_member"),
    ] {
        let error = JobRequest::parse(body.as_bytes()).unwrap_err();
        let problem = error.problem();
        let [fault] = &problem.errors[..] else {
            panic!("{problem:?}")
        };
        assert_eq!((&*fault.pointer, &*fault.code), (pointer, code));
        assert!(fault.detail.contains("line 1 column"), "{fault:?}");
        assert!(problem.detail.len() + fault.detail.len() < 1000, "{problem:?}");
    }
    // What is not known is skipped without recursion, however deep it is.
    let deep = [b"{\"x\":".as_slice(), &b"[".repeat(100_000)].concat();
    assert!(json_error(&deep).contains("EOF"));
}

#[test]
fn unknown_members_are_warnings_with_pointers() {
    let (_, warnings) = JobRequest::parse(
        br#"{"extra/a": 1, "manifest": {"files": [{"x~y": null}]}, "policy": {"retries": 2}}"#,
    )
    .unwrap();
    let pointers: Vec<_> = warnings.iter().map(|w| w.pointer.as_deref().unwrap()).collect();
    assert_eq!(
        pointers,
        ["/extra~1a", "/manifest/files/0/x~0y", "/policy/retries"]
    );
    let many = format!(
        "{{{}}}",
        (0..50)
            .map(|i| format!("\"m{i}\":0"))
            .collect::<Vec<_>>()
            .join(",")
    );
    let (_, warnings) = JobRequest::parse(many.as_bytes()).unwrap();
    assert_eq!(warnings.len(), MAX_UNKNOWN_MEMBERS + 1);
    assert!(warnings.last().unwrap().detail.starts_with("30 more"));
    // They are kept in the log and in every snapshot: their size is bounded too.
    let long = format!("{{\"{}\": 1}}", "~".repeat(1 << 20));
    let (_, warnings) = JobRequest::parse(long.as_bytes()).unwrap();
    let pointer = warnings[0].pointer.as_deref().unwrap();
    assert!(
        pointer.chars().count() <= 201 && pointer.ends_with('…'),
        "{}",
        pointer.len()
    );
}

#[test]
fn a_policy_is_no_part_of_what_a_request_means() {
    let body = include_bytes!("../../../../proto/tests/data/rfc_example.json");
    let parsed = |require_checksums| match parse(body, ValidateOptions { require_checksums }) {
        Ok(Body::Manifest(parsed)) => parsed,
        _ => panic!("it has no fault of its own"),
    };
    let (lenient, strict) = (parsed(false), parsed(true));
    assert!(lenient.policy_faults.is_empty());
    assert_eq!(strict.policy_faults.into_vec()[0].code, "checksum_required");
    assert_eq!(lenient.request_digest, strict.request_digest);
    // With faults of its own, all of them come at once.
    let body = String::from_utf8_lossy(body).replace("\"model.bin\"", "\"../model.bin\"");
    let options = ValidateOptions {
        require_checksums: true,
    };
    let Err(ParseError::Refused(refused)) = parse(body.as_bytes(), options) else {
        panic!("it has a fault")
    };
    let codes: Vec<_> = refused.faults.into_vec().into_iter().map(|f| f.code).collect();
    assert_eq!(codes, ["path_escapes", "checksum_required"]);
}

#[test]
fn peeking_finds_only_the_outer_id() {
    assert_eq!(
        peek(br#"{"manifest":{"job_id":"inner"},"job_id":"outer"}"#).as_deref(),
        Some("outer")
    );
    assert_eq!(peek(br#"{"manifest":{"job_id":"inner"}}"#), None);
    assert_eq!(peek(br#"{"job_id":"not/valid"}"#), None);
    assert_eq!(peek(b"nonsense"), None);
}

/// Where the one parser of large bodies is busy, it has to wait: so it does not work on the runtime's thread.
#[tokio::test]
async fn a_large_body_is_not_peeked_into_on_the_spot() {
    let text = format!(
        r#"{{"x": "{}", "job_id": "late"}}"#,
        " ".repeat(PARSE_ALONE_BYTES)
    );
    let body = HeldBody::for_tests(text.into_bytes().into());
    let slots = Slots::default();
    let busy = slots.large_parses.acquire().await.unwrap();
    let mut peeked = Box::pin(peek_job_id(&slots, &body));
    assert!(futures_util::poll!(peeked.as_mut()).is_pending());
    drop(busy);
    assert_eq!(peeked.await.as_deref(), Some("late"));
}
