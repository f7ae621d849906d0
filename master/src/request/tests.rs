//! Tests for what the request parser accepts, and how it reports what it does not.

use super::{json::read_json, *};
use mooncake_proto::{
    api::{LabelNode, PinUse, ProblemCode, SetQuota},
    digest::Digest,
};

fn json_error(body: &[u8]) -> String {
    let error = JobRequest::parse(body).unwrap_err();
    assert_eq!(error.problem().code, ProblemCode::InvalidJson);
    error.problem().detail.clone()
}

#[test]
fn json_errors_name_the_field_line_and_column() {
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
    // A syntax error has no JSON pointer. A wrong type has one, which is escaped, and the input that it quotes is
    // bounded.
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
    // An unknown field is skipped without recursion, however deeply it is nested.
    let deep = [b"{\"x\":".as_slice(), &b"[".repeat(100_000)].concat();
    assert!(json_error(&deep).contains("EOF"));
}

#[test]
fn unknown_fields_are_warnings_with_pointers() {
    let (_, warnings) = JobRequest::parse(
        br#"{"extra/a": 1, "manifest": {"files": [{"x~y": 0}]}, "policy": {"retries": 2}}"#,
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
    assert_eq!(warnings.len(), json::MAX_UNKNOWN_FIELDS + 1);
    assert!(warnings.last().unwrap().detail.starts_with("30 more"));
    // Warnings are kept in the log and in every snapshot, so their size is bounded too.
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
fn source_job_digest_is_stable_so_that_stored_digests_stay_valid() {
    let body = br#"{"weights": "auto", "source": "hf://a/b", "count": 2, "include": [], "job_id": "j", "dry_run": true,
            "base": {"model_id": "m", "revision": "r", "format": "f", "provider": "p"}}"#;
    assert_eq!(
        json::read_json::<SourceJob>(body).unwrap().0.digest(),
        Digest::sha256(br#"{"count":2,"source":"hf://a/b","weights":"auto"}"#)
    );
}

#[test]
fn an_error_has_its_position_in_the_body_as_sent() {
    let error =
        JobRequest::parse(b"{\"source\": \"/m\",\n\"weights\": \"auto\",\n\"count\": []}").unwrap_err();
    let detail = &error.problem().detail;
    assert!(detail.contains("/count") && detail.contains("line 3"), "{detail}");
}

#[test]
fn null_is_an_absent_field_except_where_it_clears_a_value_or_is_invalid() {
    assert_eq!(
        read_json::<SetQuota>(br#"{"quota_bytes": null, "x": null}"#)
            .unwrap()
            .0
            .quota_bytes,
        None
    );
    assert!(read_json::<SetQuota>(b"{}").is_err());
    let (labels, _) =
        read_json::<LabelNode>(br#"{"assigned": {"rack": null}, "man\u0061ged": null}"#).unwrap();
    assert_eq!(
        (labels.assigned, labels.managed),
        ([("rack".into(), None)].into(), None)
    );
    assert_eq!(
        read_json::<SourceJob>(br#"{"selector": null}"#)
            .unwrap()
            .0
            .selector,
        None
    );
    for body in [
        r#"{"selector": {"pool": null}}"#,
        r#"{"include": [null]}"#,
        r#"{"count": nullish}"#,
    ] {
        assert!(read_json::<SourceJob>(body.as_bytes()).is_err(), "{body}");
    }
    assert!(read_json::<PinUse>(br#"{"versions": null}"#).is_err());
}

#[test]
fn json_float_is_accepted_as_an_integer_only_if_it_is_whole_and_exactly_representable() {
    let read = |number| {
        read_json::<u64>(str::as_bytes(number))
            .ok()
            .map(|(value, _)| value)
    };
    assert_eq!(
        ["1000.0", "700000000001.000000", "1.099511627777E+12"].map(read),
        [1000, 700_000_000_001, (1 << 40) + 1].map(Some)
    );
    assert_eq!(
        ["1000.5", "-1.0", "9007199254740993.0", "1e30"].map(read),
        [None; 4]
    );
}

#[test]
fn error_for_a_non_utf8_body_names_the_detected_encoding() {
    for (body, name) in [
        (&b"\xff\xfe{\0}\0"[..], "UTF-16"),
        (b"\0{\0}", "UTF-16"),
        (b"{\0\0\0}\0\0\0", "UTF-32"),
        (b"\x1f\x8b\x08", "gzip"),
        (b"{\"job_id\": \"\xe9\"}", "Latin-1"),
    ] {
        assert!(json_error(body).contains(name), "{name}");
    }
}

#[test]
fn oversized_source_request_error_names_the_size_limit() {
    let include = vec!["x".repeat(100); MAX_SOURCE_REQUEST_BYTES / 100];
    let body = serde_json::json!({"source": "hf://a/b", "selector": {}, "include": include}).to_string();
    let error = JobRequest::parse(body.as_bytes()).unwrap_err();
    let problem = serde_json::to_string(error.problem()).unwrap();
    assert!(
        problem.contains("at most 524288 bytes") && !problem.contains("manifest"),
        "{problem}"
    );
}
