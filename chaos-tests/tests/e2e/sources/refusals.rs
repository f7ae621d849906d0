//! What a caller is told when a source, or a service on the way to it, refuses a request.

use super::*;
use axum::{Router, extract::State};
use parking_lot::Mutex;
use std::sync::Arc;

/// Mocks AWS STS at `/sts`, a hub, and a bucket with one object. STS refuses with the listed error codes, from last to
/// first.
async fn respond(State(sts_codes): State<Arc<Mutex<Vec<&'static str>>>>, request: Request) -> Response {
    let path = request.uri().path();
    if path.starts_with("/sts") {
        return match sts_codes.lock().pop() {
            Some(code) => {
                let body = format!("<Code>{code}</Code><Message>Not trusted: {SECRET} for role/team-b</Message>");
                (StatusCode::BAD_REQUEST, body).into_response()
            }
            None => "<AssumeRoleWithWebIdentityResponse><AssumeRoleWithWebIdentityResult><Credentials>\
                <AccessKeyId>a</AccessKeyId><SecretAccessKey>b</SecretAccessKey><SessionToken>c</SessionToken>\
                <Expiration>2099-01-01T00:00:00Z</Expiration></Credentials></AssumeRoleWithWebIdentityResult>\
                </AssumeRoleWithWebIdentityResponse>"
                .into_response(),
        };
    }
    let error = |text: &str| json!({"error": text}).to_string();
    if path.contains("/org/busy/") {
        let limit = [("ratelimit", "\"api\";r=0;t=45")];
        (StatusCode::TOO_MANY_REQUESTS, limit, error("Too many requests")).into_response()
    } else if path.contains("/org/unpaid/") {
        (
            StatusCode::PAYMENT_REQUIRED,
            error("The storage quota is used up"),
        )
            .into_response()
    } else {
        let headers = [
            ("etag", "\"0x8DC5A1B2C3D4E5F\""),
            ("last-modified", "Mon, 01 Jan 2024 00:00:00 GMT"),
        ];
        (headers, ranged(&request, b"abc")).into_response()
    }
}

#[tokio::test]
async fn source_refusal_is_reported_with_the_service_its_message_and_the_retry_time() -> Result<()> {
    let sts_codes = Arc::new(Mutex::new(Vec::new()));
    let (url, _server) = serve(Router::new().fallback(respond).with_state(sts_codes.clone())).await?;
    let token = directory(&[("token", SECRET.as_bytes())])?;
    let environment = [
        ("HF_ENDPOINT", &*url),
        ("AWS_ENDPOINT_URL", &url),
        ("AWS_ENDPOINT_URL_STS", &format!("{url}/sts")),
        ("AWS_ROLE_ARN", "role"),
        (
            "AWS_WEB_IDENTITY_TOKEN_FILE",
            &format!("{}/token", token.path().display()),
        ),
    ];
    let mut cluster = cluster_of(1, &["s3://", "hf://"], &environment).await?;
    let (follower, host) = ((cluster.leader().await? + 1) % 3, &url["http://".len()..]);
    let jobs = format!("{}/api/v1/model-distribution/jobs", cluster.endpoints[follower]);
    *sts_codes.lock() = vec!["AccessDenied"; 10];
    for (source, by, words, retry_after) in [
        (
            "hf://org/busy",
            "the hub",
            r#"429 Too Many Requests: "Too many requests""#,
            Some("45"),
        ),
        (
            "hf://models/org/unpaid",
            "the hub",
            r#"402 Payment Required: "The storage quota is used up""#,
            None,
        ),
        (
            "s3://b/w.dat",
            "the identity service",
            r#"400 Bad Request (AccessDenied): "Not trusted: … for …""#,
            None,
        ),
    ] {
        let response = cluster.http.post(&jobs).json(&request(source)).send().await?;
        let header = response
            .headers()
            .get("retry-after")
            .map(|value| value.to_str().unwrap());
        assert_eq!(
            (response.status().as_u16(), header),
            (422, retry_after),
            "{source}"
        );
        let problem: Value = response.json().await?;
        let found = ["by", "words", "will_pass"].map(|field| problem["refusal"][field].clone());
        assert_eq!(
            json!(found),
            json!([format!("{by} at {host}"), words, retry_after.is_some()])
        );
        let (_, _, errors) = cluster.ctl(&[0], &["distribute", source, "--all"]).await?;
        assert!(errors.contains(words), "{errors}");
    }

    *sts_codes.lock() = vec!["InvalidIdentityToken"];
    cluster.complete(&request("s3://b/w.dat"), JOB).await?;
    assert!(sts_codes.lock().is_empty());
    Ok(())
}

#[tokio::test]
async fn pin_never_links_a_file_that_contradicts_its_base64_checksum() -> Result<()> {
    let (url, _server) = serve(Router::new().fallback(respond).with_state(Arc::default())).await?;
    let mut cluster = cluster_of(1, &[&url], &[]).await?;
    let entry = mooncake_model_files::Entry {
        path: "w.dat".into(),
        size_bytes: 3,
        checksum: Some(format!("{}=", "A".repeat(43))),
        url: format!("{url}/w.dat"),
    };
    let name = json!({"model_id": "m", "revision": "r1", "format": "files", "provider": "test"});
    let manifest = mooncake_model_files::manifest(
        &serde_json::from_value(name)?,
        Default::default(),
        vec![entry],
        None,
    );
    let pin = json!({"name": "chat", "manifest": manifest, "settings": {"selector": {}}});
    let pins = format!("{}/api/v1/pins", cluster.endpoints[0]);
    cluster
        .http
        .post(pins)
        .json(&pin)
        .send()
        .await?
        .error_for_status()?;
    mooncake_testing::eventually("the pin fails", async || {
        let pin = cluster.get("/api/v1/pins/chat").await?;
        Ok(pin.to_string().contains("does not have the declared checksum"))
    })
    .await?;
    assert!(!cluster.roots[0].join("pins/chat/current").exists());
    Ok(())
}
