//! Parses an error response of any service: who refused, with which message, and whether the error is temporary.
//!
//! Servers echo keys, signed URLs and account names in their errors. So only words that look like prose are quoted, and
//! none that the request sent as a credential.

use super::{
    Login,
    head::{rate_limit_reset, retry_after},
    read_all,
};
use crate::{
    source::{failure::RequestError, file::SourceFile},
    task::{SourceFailure, TaskFailure},
};
use base64::{Engine, prelude::BASE64_STANDARD};
use mooncake_proto::{api::Refusal, failure::Code, text::cut};
use reqwest::{
    Response, StatusCode,
    header::{HeaderMap, HeaderValue},
};
use serde_json::Value;
use std::time::{Duration, SystemTime};
use url::Url;

/// The advice for status 407.
pub(in crate::source) const PROXY_LOGIN: &str =
    "put the proxy's login in the node's HTTP_PROXY, as in http://USER:PASSWORD@HOST:PORT";
const MAX_BODY_BYTES: usize = 64 << 10;
const BODY_TIMEOUT: Duration = Duration::from_secs(1);
const OMISSION: &str = "…";
/// The codes that AWS's SDKs retry, although they come with status 400 or 403.
const PASSING_CODES: [&str; 8] = [
    "IDPCommunicationError",
    "InvalidIdentityToken",
    "RequestLimitExceeded",
    "RequestThrottled",
    "RequestTimeout",
    "SlowDown",
    "Throttling",
    "ThrottlingException",
];

/// Details of the request, attached as an extension to every response except a successful range.
#[derive(Clone, Default)]
pub(super) struct Exchange {
    /// The host, and the proxy if there is one.
    pub(super) peer: String,
    pub(super) secrets: Vec<String>,
    /// Whether a scoped token made the request. The server's free text may be about another team, and is then left out.
    pub(super) is_scoped: bool,
}

/// Collects a request's credentials, so that they are redacted even if they look like ordinary words.
pub(super) fn secrets(url: &Url, authorization: Option<&HeaderValue>, proxy: Option<&Url>) -> Vec<String> {
    const MIN_QUERY_SECRET_BYTES: usize = 6;
    let token = authorization.and_then(|value| value.to_str().ok()?.rsplit(' ').next());
    let login = token.and_then(|token| String::from_utf8(BASE64_STANDARD.decode(token).ok()?).ok());
    let password = login.as_ref().and_then(|login| Some(login.split_once(':')?.1));
    let query = url
        .query_pairs()
        .filter(|(name, value)| name != "Action" && value.len() >= MIN_QUERY_SECRET_BYTES);
    let logins = [token, password, proxy.and_then(Url::password)]
        .into_iter()
        .flatten();
    let all = logins
        .map(str::to_owned)
        .chain(query.map(|(_, value)| value.into()));
    all.filter(|secret| !secret.is_empty()).collect()
}

/// An error response.
#[derive(Debug)]
pub(in crate::source) struct Refused {
    pub(in crate::source) headers: HeaderMap,
    /// The service's error code, such as `NoSuchBucket`, or empty. It is only for decisions, and must not be shown.
    pub(in crate::source) code: String,
    /// The region that S3 names for the bucket.
    pub(in crate::source) region: Option<String>,
    pub(in crate::source) refusal: Refusal,
}

impl Refused {
    /// Reads an error response. `role` names the server in messages, such as "the hub".
    pub(in crate::source) async fn read(mut response: Response, role: &str) -> Self {
        let exchange = response.extensions_mut().remove::<Exchange>().unwrap_or_default();
        let (status, headers) = (response.status(), response.headers().clone());
        let body = read_all(response, MAX_BODY_BYTES, BODY_TIMEOUT)
            .await
            .unwrap_or_default();
        Self::new(status, headers, &String::from_utf8_lossy(&body), role, &exchange)
    }

    fn new(status: StatusCode, headers: HeaderMap, body: &str, role: &str, exchange: &Exchange) -> Self {
        let json: Value = serde_json::from_str(body).unwrap_or_default();
        let field = |pointer: &str| json.pointer(pointer)?.as_str();
        let header = |name: &str| headers.get(name)?.to_str().ok();
        let element = |name: &str| Some(body.split_once(&format!("<{name}>"))?.1.split_once('<')?.0);
        let code = element("Code")
            .or_else(|| field("/errors/0/code"))
            .or_else(|| ["x-ms-error-code", "x-error-code"].into_iter().find_map(header));
        let code = code.unwrap_or_default().trim();
        let fields = [
            "/error_description",
            "/errors/0/message",
            "/error/message",
            "/message",
            "/error",
        ];
        let message = element("Message")
            .or_else(|| fields.into_iter().find_map(field))
            .or_else(|| header("x-error-message"))
            .or_else(|| Some(body).filter(|body| !body.trim_start().starts_with(['<', '{', '['])));
        let message = message.filter(|_| !exchange.is_scoped).unwrap_or_default();

        let mut words = status.to_string();
        words.extend(quote(code, &exchange.secrets).map(|code| format!(" ({code})")));
        words.extend(quote(message, &exchange.secrets).map(|message| format!(": \"{message}\"")));
        let mut refusal = Refusal::new(format!("{role} at {}", exchange.peer), status.as_u16(), words);
        refusal.will_pass = is_passing(status) || PASSING_CODES.contains(&code);
        let pause = retry_after(&headers, SystemTime::now()).or_else(|| rate_limit_reset(&headers));
        refusal.retry_after_s = pause
            .filter(|_| refusal.will_pass)
            .map(|pause| pause.as_secs_f64().ceil() as u64);
        let is_region = |text: &&str| {
            (1..=64).contains(&text.len()) && text.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-')
        };
        let region = header("x-amz-bucket-region").or_else(|| element("Region"));
        Self {
            code: code.into(),
            region: region.filter(is_region).map(Into::into),
            refusal,
            headers,
        }
    }

    /// Returns a transient error if the refusal is temporary, and otherwise a final failure with this code. `advice`
    /// may be empty.
    pub(in crate::source) fn request_error(
        &self,
        file: &SourceFile,
        code: Code,
        advice: &str,
    ) -> RequestError {
        let (why, refusal) = (self.refusal.to_string(), Some(Box::new(self.refusal.clone())));
        if self.refusal.will_pass {
            return RequestError::Transient { why, refusal };
        }
        let separator = if advice.is_empty() { "" } else { "; " };
        let failure = TaskFailure::fatal(code, format!("cannot read {file}: {why}{separator}{advice}"));
        RequestError::Final(SourceFailure { failure, refusal })
    }
}

/// Whether a request that got this status is worth retrying.
pub(super) fn is_passing(status: StatusCode) -> bool {
    matches!(status.as_u16(), 408 | 425 | 429 | 500 | 502..=504 | 506..=599)
}

/// The start of a server's text in one line, with an ellipsis for whatever could be a credential, a URL or an account.
/// `None` if no word is left.
fn quote(text: &str, secrets: &[String]) -> Option<String> {
    let text = secrets
        .iter()
        .fold(text.to_owned(), |text, secret| text.replace(secret, OMISSION));
    let words = text
        .split_whitespace()
        .map(|word| if is_prose(word) { word } else { OMISSION });
    let mut words = Vec::from_iter(words);
    words.dedup_by(|a, b| [*a, *b] == [OMISSION; 2]);
    (!matches!(words[..], [] | [OMISSION])).then(|| cut(&words.join(" ")).into())
}

/// Accepts words, identifiers such as `s3:GetObject` and `eu-west-1`, and short numbers and codes such as `AADSTS700213`.
fn is_prose(word: &str) -> bool {
    const MAX_WORD_BYTES: usize = 40;
    let is_plain = |part: &str| {
        let count = |test: fn(&u8) -> bool| part.bytes().filter(test).count();
        let counts = [u8::is_ascii_lowercase, u8::is_ascii_uppercase, u8::is_ascii_digit].map(count);
        match (counts, part.len()) {
            (counts, len) if counts.iter().sum::<usize>() != len => false,
            ([0, 0, _], len) => len <= 6,
            ([0, ..], len) => len <= 12,
            // Reject random keys, in which about half of the letters are capitals.
            ([_, capitals, 0], len) => capitals <= 3 + len / 8,
            (_, len) => len <= 3,
        }
    };
    word.len() <= MAX_WORD_BYTES && word.split(|c| "'.,:;!?()_-".contains(c)).all(is_plain)
}

/// The error code and advice for a refusal by the hub.
pub(super) fn explain_hub(refused: &Refused, login: Login) -> Option<(Code, &'static str)> {
    let status = refused.refusal.status;
    let forbidden = |advice| Some((Code::SourceForbidden, advice));
    let missing = |advice| Some((Code::SourceNotFound, advice));
    match (status, &*refused.code, login) {
        (401 | 403, _, Login::Refused) => forbidden(
            "the hub refuses the login that is saved on this node, and has no public repository of that name. Run \
             `hf auth login` there again, or set HF_TOKEN",
        ),
        (401 | 403, "GatedRepo", Login::Anonymous) => {
            forbidden("the repository is gated. Accept its terms on the hub, then set HF_TOKEN on this node")
        }
        (401 | 403, "GatedRepo", _) => forbidden(
            "the repository is gated and this node's HF_TOKEN has no access. Accept its terms on the hub with that account",
        ),
        (404, "RevisionNotFound", _) => {
            missing("no such branch, tag or commit. Check the revision, and write a slash in it as %2F")
        }
        (404, "EntryNotFound", _) => missing("this revision has no such file. Check the path"),
        // The hub does not tell anonymous callers whether a repository exists.
        (401, _, Login::Anonymous) | (404, ..) => {
            missing("the repository does not exist or is private. Check its name, and HF_TOKEN on this node")
        }
        (401 | 403, ..) => forbidden("check the repository's name, and HF_TOKEN on this node"),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refusal(status: u16, body: &str, is_scoped: bool) -> Refusal {
        let login =
            HeaderValue::from_str(&format!("Basic {}", BASE64_STANDARD.encode("me:open sesame"))).unwrap();
        let exchange = Exchange {
            peer: "host".into(),
            secrets: secrets(&"http://host/?key=letmein".parse().unwrap(), Some(&login), None),
            is_scoped,
        };
        let headers = HeaderMap::from_iter([(reqwest::header::RETRY_AFTER, 45.into())]);
        Refused::new(status.try_into().unwrap(), headers, body, "the hub", &exchange).refusal
    }

    #[test]
    fn error_message_is_quoted_from_text_json_and_xml_bodies() {
        for (body, expected) in [
            ("", ""),
            (
                "No s3:GetObject in 'eu-west-1'",
                r#": "No s3:GetObject in 'eu-west-1'""#,
            ),
            ("<html><h1>Forbidden</h1></html>", ""),
            (
                r#"{"error": "Storage quota exceeded."}"#,
                r#": "Storage quota exceeded.""#,
            ),
            (
                r#"{"errors": [{"code": "MANIFEST_UNKNOWN", "message": "manifest unknown"}]}"#,
                r#" (MANIFEST_UNKNOWN): "manifest unknown""#,
            ),
            (
                "<Code>AccessDenied</Code><Message>Not authorized to perform sts:AssumeRoleWithWebIdentity</Message>",
                r#" (AccessDenied): "Not authorized to perform sts:AssumeRoleWithWebIdentity""#,
            ),
            (
                r#"{"error": "invalid_client", "error_description": "AADSTS700213: No matching record"}"#,
                r#": "AADSTS700213: No matching record""#,
            ),
            (
                "Permission 'iam.getAccessToken' denied\r\n",
                r#": "Permission 'iam.getAccessToken' denied""#,
            ),
        ] {
            assert_eq!(
                refusal(403, body, false).to_string(),
                format!("the hub at host answered 403 Forbidden{expected}")
            );
        }
    }

    #[test]
    fn quoted_server_error_omits_credentials_urls_accounts_and_control_characters() {
        for secret in [
            "open sesame",
            "letmein",
            "AKIAIOSFODNN7EXAMPLE",
            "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",
            "https://cdn/w?sig=abc",
            "arn:aws:iam::123456789012:role/team-b",
            "123456789012",
            "team-b@project.iam.example",
            "team-b/model",
            "\x1b[2J",
            "\u{202e}evil",
        ] {
            let words = refusal(403, &format!("Denied for {secret} today"), false).words;
            assert_eq!(words, r#"403 Forbidden: "Denied for … today""#, "{secret}");
        }
        assert!(refusal(403, &"no ".repeat(10_000), false).words.len() < 250);
        let scoped = refusal(403, "<Code>Denied</Code><Message>owned by acme</Message>", true);
        assert_eq!(scoped.words, "403 Forbidden (Denied)");
    }

    #[test]
    fn error_code_containing_a_secret_is_hidden_but_still_decides_the_retry() {
        let exchange = Exchange {
            secrets: vec!["Down".into()],
            ..Exchange::default()
        };
        let refused = Refused::new(
            StatusCode::FORBIDDEN,
            HeaderMap::new(),
            "<Code>SlowDown</Code>",
            "",
            &exchange,
        );
        assert!(refused.refusal.will_pass);
        assert_eq!(refused.refusal.words, "403 Forbidden");
    }

    #[test]
    fn refusal_is_temporary_if_the_aws_sdk_would_retry_it() {
        for (status, code, expected) in [
            (429, "", Some(45)),
            (400, "InvalidIdentityToken", Some(45)),
            (400, "ExpiredToken", None),
            (404, "", None),
        ] {
            let refusal = refusal(status, &format!("<Code>{code}</Code>"), false);
            assert_eq!(
                (refusal.will_pass, refusal.retry_after_s),
                (expected.is_some(), expected),
                "{code}"
            );
        }
    }
}
