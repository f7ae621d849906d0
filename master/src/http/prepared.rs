//! What the forwarding middleware knows about a route, and what it prepares for the route's handler.

use super::body::HeldBody;
use crate::{request::json::read_json, work::WorkSlots};
use mooncake_proto::ids::JobId;

/// How a route is forwarded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// Changes nothing, and may be served from stale state if the caller asks for that.
    Read,
    /// Creates a job or applies a pin, with a body that can be large.
    Create,
    /// Cancels a job.
    Cancel,
    /// Changes the membership, the leader or the revoked keys. Idempotent, with a small body.
    Membership,
    /// Creates a job for a known model. Safe to send again, like [`Kind::Create`].
    DerivedJob,
    /// Deletes copies, or drains or removes a node.
    Lifecycle,
    /// Prunes models. Like [`Kind::Lifecycle`], but its body can list every version.
    Prune,
    /// Creates or revokes a token. Never sent again once it may have committed.
    Token,
    /// A read whose response is too large to buffer, and is streamed.
    Download,
}

impl Kind {
    pub(super) fn is_read(self) -> bool {
        matches!(self, Self::Read | Self::Download)
    }
}

/// A request extension that the forwarding middleware prepares for the handler.
#[derive(Clone, Debug)]
pub(super) struct Prepared {
    /// The request's body, which is empty for a read or a cancellation.
    pub body: HeldBody,
    /// The job id to use if the body has none.
    pub generated_job_id: JobId,
}

/// The job id in a body that is not otherwise parsed.
pub(super) async fn peek_job_id(slots: &WorkSlots, body: &HeldBody) -> Option<String> {
    let held = body.clone();
    slots
        .parse(body.bytes.len(), move || peek(&held.bytes))
        .await
        .ok()?
}

fn peek(bytes: &[u8]) -> Option<String> {
    #[derive(serde::Deserialize)]
    struct Peek {
        job_id: Option<String>,
    }
    let (Peek { job_id }, _) = read_json(bytes).ok()?;
    job_id.filter(|id| JobId::parse(id).is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;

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
}
