//! Builds one audit entry for each request that requires more than the read role.
//!
//! The master that produces the response writes the entry: the leader, or a follower that refuses the request or
//! gets no response. No request header can suppress it. Only the fields in [`TARGET_FIELDS`] are copied from a
//! body, and error details are omitted, because both can contain signed URLs. A drill's test traffic gets no entry.

use super::forwarded_for::forwarded_for;
use crate::{
    caller::{Access, Caller},
    context::MasterContext,
    request::json::read_json,
};
use axum::{
    http::{header, request::Parts},
    response::Response,
};
use bytes::Bytes;
use mooncake_proto::{
    api::{DRILL_JOB_PREFIX, DRILL_TEAMS, HEADER_SERVED_BY, ProblemCode, Role, looks_like_token},
    digest::Digest,
    http::Connection,
    ids::JobId,
    text::cut,
};
use mooncake_runtime::audit_log::AuditLog;
use percent_encoding::percent_decode_str;
use serde_json::{Map, Value, json};
use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};
use tokio::sync::oneshot;

/// Body fields that say what a request acts on.
const TARGET_FIELDS: &[&str] = &[
    "all",
    "assigned",
    "count",
    "dry_run",
    "expires_in_s",
    "force",
    "from",
    "generation",
    "http_address",
    "id",
    "job_id",
    "keep",
    "key",
    "master",
    "model",
    "model_id",
    "models",
    "name",
    "node",
    "nodes",
    "owner",
    "pin",
    "quota_bytes",
    "role",
    "rpc_address",
    "selector",
    "shared_models",
    "target_nodes",
    "team",
    "to",
    "unused_for_s",
];
/// Larger bodies are manifests. They are not parsed again; the response identifies their job.
const MAX_BODY_BYTES: usize = 512 << 10;
/// The maximum number of items that are copied from a list or object.
const MAX_ITEMS: usize = 16;
/// How long a response waits for its entry to be written.
const WRITE_TIMEOUT: Duration = Duration::from_secs(1);

/// A response extension that adds a field to the entry's target, for what the request has named only indirectly.
#[derive(Clone)]
pub(super) struct ActedOn(pub &'static str, pub String);

/// A request extension that receives the body once it has been read.
#[derive(Clone, Default)]
struct BodySlot(Arc<OnceLock<Bytes>>);

/// Makes the body available to the request's entry, if it has one.
pub(super) fn attach_body(parts: &Parts, body: &Bytes) {
    if let Some(BodySlot(slot)) = parts.extensions.get()
        && body.len() <= MAX_BODY_BYTES
    {
        slot.get_or_init(|| body.clone());
    }
}

/// The entry of a request in progress. Dropping it records an unknown result: a caller that disconnects may still
/// have changed something.
pub(super) struct Entry<'a> {
    ctx: &'a MasterContext,
    log: &'a AuditLog,
    /// The entry's fields, or null once the entry is finished.
    fields: Value,
    body: BodySlot,
    access: Access,
}

impl<'a> Entry<'a> {
    pub fn begin(ctx: &'a MasterContext, required: Role, access: Access, parts: &mut Parts) -> Option<Self> {
        let log = ctx.audit.get().filter(|_| required > Role::Read)?;
        let caller = parts.extensions.get::<Caller>();
        let segments = parts.uri.path().split('/');
        let path: Vec<_> = segments
            .map(|part| redact(ctx, &percent_decode_str(part).decode_utf8_lossy()))
            .collect();
        let mut fields = json!({
            "master": ctx.consensus.identity().node_id,
            "caller": caller.map(|caller| &caller.name),
            "role": caller.map(|caller| caller.role),
            "peer": parts.extensions.get().map(|Connection { peer, .. }| peer),
            "forwarded_for": forwarded_for(&parts.headers),
            "method": parts.method.as_str(),
            "path": path.join("/"),
            "target": {},
        });
        for (name, value) in url::form_urlencoded::parse(parts.uri.query().unwrap_or_default().as_bytes()) {
            if matches!(&*name, "force" | "dry_run") && value == "true" {
                fields["target"][&*name] = true.into();
            }
        }
        let body = BodySlot::default();
        parts.extensions.insert(body.clone());
        Some(Self {
            ctx,
            log,
            fields,
            body,
            access,
        })
    }

    pub fn finish(mut self, response: &Response) -> impl Future<Output = ()> + use<> {
        let from_leader = response.headers().contains_key(HEADER_SERVED_BY);
        let written = (!from_leader).then(|| self.write(Some(response))).flatten();
        self.fields = Value::Null;
        async move {
            if let Some(written) = written {
                let _ = tokio::time::timeout(WRITE_TIMEOUT, written).await;
            }
        }
    }

    fn write(&mut self, response: Option<&Response>) -> Option<oneshot::Receiver<()>> {
        let status = response.map(|response| response.status().as_u16());
        let mut fields = self.fields.take();
        if is_drill_traffic(fields["method"].as_str()?, fields["path"].as_str()?)
            && !matches!(status, Some(401 | 403))
        {
            return None;
        }
        fields["status"] = status.into();
        fields["code"] = json!(response.and_then(|response| response.extensions().get::<ProblemCode>()));
        fields["result"] = json!(match status {
            Some(200..=299) => "ok",
            Some(401 | 403) => "denied",
            Some(500 | 504) | None => "unknown",
            Some(_) => "failed",
        });
        for (name, value) in self.target(response) {
            fields["target"][name] = summarize(self.ctx, &value);
        }
        let has_tokens = !self.ctx.sessions.admin_tokens().is_empty();
        let is_anonymous = fields["caller"].is_null() && (has_tokens || fields["result"] == "denied");
        Some(self.log.append(fields, is_anonymous))
    }

    fn target(&self, response: Option<&Response>) -> Map<String, Value> {
        let body = self.body.0.get().and_then(|body| Some(read_json(body).ok()?.0));
        let mut target: Map<String, Value> = body.unwrap_or_default();
        // A pin request has its targets under `settings`.
        if let Some(Value::Object(settings)) = target.remove("settings") {
            target.extend(settings);
        }
        target.retain(|name, value| TARGET_FIELDS.contains(&name.as_str()) && !value.is_null());
        target.extend(self.access.subject().map(|model| ("model".into(), json!(model))));
        target.extend(self.access.is_dry_run().then(|| ("dry_run".into(), true.into())));
        if let Some(ActedOn(name, value)) = response.and_then(|response| response.extensions().get()) {
            target.insert((*name).into(), json!(value));
        }
        if let Some(id) = response.and_then(created_job)
            && let Some(job) = self.ctx.consensus.state().job(&id)
        {
            target.insert("job_id".into(), json!(id));
            target.insert("model".into(), json!(job.model));
            target.insert("target_nodes".into(), json!(job.targets));
        }
        target
    }
}

impl Drop for Entry<'_> {
    fn drop(&mut self) {
        if !self.fields.is_null() {
            drop(self.write(None));
        }
    }
}

/// Whether the request polls a drill's push, or sets the quota of one of a drill's teams, which own nothing.
fn is_drill_traffic(method: &str, path: &str) -> bool {
    let team = path.strip_circumfix("/api/v1/teams/", "/quota");
    let push = path.strip_prefix("/api/v1/pushes/").filter(|_| method == "GET");
    team.is_some_and(|team| DRILL_TEAMS.contains(&team))
        || push.is_some_and(|id| id.starts_with(DRILL_JOB_PREFIX))
}

fn created_job(response: &Response) -> Option<JobId> {
    let location = response.headers().get(header::LOCATION)?.to_str().ok()?;
    JobId::parse(location.rsplit_once("/jobs/")?.1).ok()
}

/// A redacted copy of bounded size.
fn summarize(ctx: &MasterContext, value: &Value) -> Value {
    let scalar = |value: &Value| match value {
        Value::String(text) => redact(ctx, text).into(),
        Value::Array(_) | Value::Object(_) => Value::Null,
        other => other.clone(),
    };
    match value {
        Value::Array(items) => {
            let more = (items.len() > MAX_ITEMS).then(|| json!(format!("{} more", items.len() - MAX_ITEMS)));
            items.iter().take(MAX_ITEMS).map(scalar).chain(more).collect()
        }
        Value::Object(fields) => fields
            .iter()
            .take(MAX_ITEMS)
            .map(|(name, value)| (redact(ctx, name), scalar(value)))
            .collect(),
        other => scalar(other),
    }
}

/// Hides a token or URL that was pasted where a name belongs.
fn redact(ctx: &MasterContext, text: &str) -> String {
    let is_token =
        looks_like_token(text) || Caller::identify(ctx, Digest::sha256(text.trim().as_bytes())).is_some();
    match is_token || text.contains("://") || text.contains('?') {
        true => "[redacted]".into(),
        false => cut(text).into(),
    }
}
