//! Handles the errors that earlier releases stored as plain text. They stay in the state for as long as their jobs do.

use axum::{body::to_bytes, http::header, response::Response};
use mooncake_model_files::signature;
use mooncake_proto::{failure::Code, scope};
use mooncake_state::Cause;
use serde_json::Value;

/// Whether a node's trusted keys refused the model. Errors from before cluster version 8 have only their text.
pub(crate) fn is_signature_refusal(cause: Option<&Cause>, error: &str) -> bool {
    cause.map_or_else(
        || error.contains(signature::REFUSAL),
        |cause| cause.is(Code::SignatureRefused),
    )
}

/// Hides the details of other teams from a caller with a scope. Nodes up to release 0.2.0 put the private detail of an
/// error into its message, which appears in many responses.
pub(crate) async fn without_foreign_details(response: Response) -> Response {
    fn shorten(value: &mut Value) {
        match value {
            Value::String(text) => text.truncate(scope::without_foreign_details(text).len()),
            Value::Array(items) => items.iter_mut().for_each(shorten),
            Value::Object(fields) => fields.values_mut().for_each(shorten),
            _ => {}
        }
    }
    let (parts, body) = response.into_parts();
    // No route for scoped tokens streams its response.
    let mut bytes = to_bytes(body, usize::MAX).await.unwrap_or_default();
    if str::from_utf8(&bytes).is_ok_and(|text| scope::without_foreign_details(text).len() < text.len()) {
        let mut value = serde_json::from_slice(&bytes).unwrap_or_default();
        shorten(&mut value);
        bytes = value.to_string().into();
    }
    let mut response = Response::from_parts(parts, bytes.into());
    response.headers_mut().remove(header::CONTENT_LENGTH);
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signature_refusal_is_detected_by_error_code_or_by_message_text_if_there_is_no_code() {
        let cause = |code: Code| Cause::new(code.name(), "");
        assert!(is_signature_refusal(
            Some(&cause(Code::SignatureRefused)),
            "reworded"
        ));
        assert!(!is_signature_refusal(
            Some(&cause(Code::SourceNotFound)),
            signature::REFUSAL
        ));
        assert!(is_signature_refusal(None, signature::REFUSAL));
        assert!(!is_signature_refusal(None, "canceled"));
    }
}
