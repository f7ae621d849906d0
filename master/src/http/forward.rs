//! Every master accepts every request. Followers forward those that need the leader.
//!
//! Guaranteed:
//! - One hop: a forwarded request is never forwarded again.
//! - A request is retried only if it had no effect or is idempotent. Reads are, and so are the retried writes: a create
//!   always has a job id (generated before forwarding if the caller gave none), a second cancel gets the first one's
//!   response, and a membership or leadership change that is already in effect does nothing.
//! - Without a leader, a request is held for at most one election ([`crate::config::Options::hold`]). It then gets 503
//!   `no_leader` if it cannot have taken effect, or else 504 `outcome_unknown` with the job id. A lost write also gets
//!   504 if its retry reports no effect, which is true of the retry only.
//! - A follower waits [`LEADER_WITHIN`] for a leader that has no quorum or is unreachable, and [`RESPONSE_TIMEOUT`] for all
//!   attempts together. Long polls and listings add their own wait to the latter.
//! - A write that arrived before the end of one of this process's [`stalls`] goes no further. It gets 503 if it had not
//!   begun, and otherwise 504.
//!
//! Forwarded requests are encrypted only if the cluster uses TLS.

mod connector;
mod forwarder;
pub(super) mod reachability;

use super::{
    audit,
    body::{self, BodyBudget, HeldBody},
    error::{ApiError, Elsewhere},
    params::{self, Consistency, Params},
    prepared::{Kind, Prepared, peek_job_id},
};
use crate::{
    caller::Caller,
    consensus::{Leadership, ReadError},
    context::{LEADER_WITHIN, MasterContext},
    stalls,
    work::WorkSlots,
};
use axum::{
    body::Body,
    extract::{FromRequestParts, Path, Request, State},
    http::{HeaderMap, HeaderValue, StatusCode, Uri, request::Parts},
    middleware::{Next, from_fn_with_state},
    response::{IntoResponse, Response},
    routing::get,
};
use forwarder::{Forwarder, Sent};
use mooncake_proto::{
    api::{HEADER_APPLIED_INDEX, HEADER_FORWARDED_BY, MasterProblem, ProblemCode},
    http::Arrival,
    ids::JobId,
    manifest::{MAX_BODY_BYTES, MAX_TARGETS_BYTES},
};
use std::{
    net::IpAddr,
    sync::Arc,
    time::{Duration, Instant},
};
use tower::ServiceExt;

/// The job id that a follower generated, used if the body has none. Ignored without [`HEADER_FORWARDED_BY`].
pub(super) const HEADER_GENERATED_JOB_ID: &str = "x-mooncake-generated-job-id";
/// The disk id of the master that a forwarded request is meant for, whose address another may have taken over.
const HEADER_FORWARDED_TO: &str = "x-mooncake-forwarded-to";

/// The response timeout, excluding a long poll's wait. Parsing and committing the largest body takes a few seconds.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a forwarded request still waits for the old leader after a leadership change. After a transfer, that
/// response may arrive later than the new leader's first heartbeat.
const TRANSFER_GRACE: Duration = Duration::from_millis(250);
/// After the leader was unreachable for this long, TCP's backoff may delay a request well beyond the outage.
const BRIEF_OUTAGE: Duration = Duration::from_secs(1);
/// Maximum sends per request, so that successive leader failures cannot hold it for ever.
const MAX_SENDS: u32 = 8;
/// The retry delay, unless a new leader appears first.
const PAUSE: Duration = Duration::from_millis(25);
/// Longest wait for a stale read's `min_index`.
const MIN_INDEX_WAIT: Duration = Duration::from_secs(2);
/// Largest body where the API expects none.
const MAX_EMPTY_BODY_BYTES: usize = 64 << 10;
const STALLED: &str =
    "this master has stalled for seconds since the request arrived, so its caller may have given up";

/// The largest body of a prune request, which is enough to name about 25,000 versions.
const MAX_PRUNE_BYTES: usize = 4 << 20;

/// What the routes that need the leader share.
pub(super) struct Forwarding {
    pub ctx: Arc<MasterContext>,
    bodies: BodyBudget,
    forwarder: Forwarder,
}

impl Forwarding {
    pub(super) fn new(ctx: Arc<MasterContext>) -> Self {
        Self {
            bodies: BodyBudget::default(),
            forwarder: Forwarder::new(ctx.tls.clone()),
            ctx,
        }
    }
}

/// What to do with a request now.
#[derive(Debug, PartialEq, Eq)]
enum Decision {
    Serve,
    Forward(String),
    /// No leader is known: retry.
    Wait,
    /// The request was already forwarded once, so refuse it. The master that forwarded it retries.
    Refuse,
}

fn decide(own_id: u64, view: &Leadership, forwarded: bool) -> Decision {
    if view.is_serving {
        return Decision::Serve;
    }
    if forwarded {
        return Decision::Refuse;
    }
    match &view.leader {
        Some(leader) if leader.id != own_id => Decision::Forward(leader.http_address.clone()),
        // There is no leader, or this master was elected but has not yet applied all that its predecessors
        // acknowledged.
        _ => Decision::Wait,
    }
}

/// The middleware of every route that needs the leader.
pub(super) async fn to_leader(
    State((forwarding, kind)): State<(Arc<Forwarding>, Kind)>,
    request: Request,
    next: Next,
) -> Response {
    match dispatch(&forwarding, kind, request, next).await {
        Ok(response) => response,
        Err(error) => error.into_response(),
    }
}

async fn dispatch(
    Forwarding {
        ctx,
        bodies,
        forwarder,
    }: &Forwarding,
    kind: Kind,
    request: Request,
    next: Next,
) -> Result<Response, ApiError> {
    let (mut parts, body) = request.into_parts();
    let prepared = prepare(bodies, kind, &parts, body).await?;
    audit::attach_body(&parts, &prepared.body.bytes);
    parts.extensions.insert(prepared.clone());
    let params = Params::parse(parts.uri.query())?;
    // A DELETE has no body, so its options are parameters.
    if !kind.is_read() && parts.method != axum::http::Method::DELETE {
        params.none()?;
    }
    let consistency = params.consistency()?;
    // An operator needs a superseded cluster's status and data, but a routine backup must come from its successor.
    let is_for_inspection = match kind {
        Kind::Read => parts.uri.path().starts_with("/api/v1/cluster"),
        Kind::Download => matches!(consistency, Consistency::Stale { .. }),
        _ => false,
    };
    if !is_for_inspection {
        refuse_if_superseded(ctx)?;
    }
    if let (true, Consistency::Stale { min_index }) = (kind.is_read(), consistency) {
        if ctx.consensus.may_have_rival() {
            let detail = "this master was restored or recovered, and is checking for its former cluster; ask another \
                 master, or retry later";
            return Err(ApiError::new(ProblemCode::NotCaughtUp, detail));
        }
        wait_applied(ctx, min_index).await?;
        recheck_caller(ctx, &parts)?;
        parts.extensions.insert(consistency);
        return Ok(next.run(Request::from_parts(parts, Body::empty())).await);
    }
    parts.extensions.insert(Consistency::Linearizable);

    let arrived = Instant::now();
    let wait = params.wait()?;
    let since = if params.is_long_poll() {
        Some(version_now(ctx, &mut parts, &params).await)
    } else {
        None
    };
    let forwarded = parts.headers.contains_key(HEADER_FORWARDED_BY);
    let own_id = ctx.consensus.identity().node_id;
    let own_wait = wait.or((kind == Kind::Create).then_some(crate::intake::REQUEST_WAIT));
    let deadline = arrived + RESPONSE_TIMEOUT + own_wait.unwrap_or_default();
    let mut watch = ctx.consensus.leadership();
    let mut hold_until = Instant::now() + ctx.options.hold;
    // A deletion that may have committed is not sent again: it could hit content that was distributed since.
    let is_sent_once = matches!(kind, Kind::Lifecycle | Kind::Prune | Kind::Token);
    let mut maybe_done = false;
    let mut sends = 0;
    let mut asked = false;
    let mut last = "no leader is known".to_owned();
    let write_arrival = parts.extensions.get().filter(|_| !kind.is_read()).copied();
    let is_late = || write_arrival.is_some_and(|Arrival(time)| ctx.stalls.ended_after(time));
    loop {
        if is_late() {
            return Err(given_up(&ctx.slots, kind, maybe_done, STALLED, &prepared, &parts).await);
        }
        let view = watch.borrow_and_update().clone();
        // A retried long poll keeps its remaining wait and the job version from its arrival.
        let left = wait.map(|w| w.saturating_sub(arrived.elapsed()));
        let uri = match (left, parts.uri.query()) {
            (Some(left), Some(query)) if asked => with_query(&parts.uri, &params::again(query, left, since)),
            _ => parts.uri.clone(),
        };
        match decide(own_id, &view, forwarded) {
            Decision::Serve => match ctx.consensus.read_index().await {
                Ok(_) if is_late() => continue,
                Ok(_) => {
                    sends += 1;
                    asked = true;
                    let mut again = parts.clone();
                    again.uri = uri;
                    let handled = async {
                        match recheck_caller(ctx, &parts) {
                            Ok(()) => next.clone().run(Request::from_parts(again, Body::empty())).await,
                            Err(error) => error.into_response(),
                        }
                    };
                    let Some(response) = stalls::unless(is_late, handled).await else {
                        maybe_done = true;
                        continue;
                    };
                    match response.extensions().get::<Elsewhere>() {
                        None if hides_outcome(kind, maybe_done, response.status()) => {
                            return Err(
                                given_up(&ctx.slots, kind, maybe_done, &last, &prepared, &parts).await
                            );
                        }
                        None => return Ok(response),
                        // The master that forwarded the request decides whether to retry it.
                        Some(_) if forwarded => return Ok(response),
                        Some(elsewhere) => {
                            maybe_done |= elsewhere.maybe_done;
                            last = "this master lost the leadership".into();
                            hold_until = Instant::now() + ctx.options.hold;
                        }
                    }
                }
                Err(ReadError::Overloaded) if !kind.is_read() && maybe_done => {
                    return Err(given_up(&ctx.slots, kind, maybe_done, &last, &prepared, &parts).await);
                }
                Err(ReadError::Overloaded) => {
                    let detail = "too many reads are waiting for a quorum; retry the request later";
                    return Err(ApiError::new(ProblemCode::Overloaded, detail));
                }
                // The master that forwarded the request holds it until there is a leader.
                Err(why) if forwarded => return Err(ApiError::new(ProblemCode::NoLeader, why.to_string())),
                Err(why) => last = why.to_string(),
            },
            Decision::Forward(address) => {
                let began = Instant::now();
                let timeout = deadline.saturating_duration_since(began);
                if let Some(disk_id) = leader_disk_id(ctx, &view) {
                    parts.headers.insert(HEADER_FORWARDED_TO, disk_id);
                }
                asked = true;
                // An old leader that died or was cut off never responds.
                let is_lost = async {
                    leader_changed(&mut watch, &view).await;
                    if is_sent_once {
                        tokio::time::sleep(TRANSFER_GRACE).await;
                    }
                };
                let is_stalled = async {
                    leaderless(ctx, BRIEF_OUTAGE).await;
                    tokio::time::sleep(LEADER_WITHIN).await;
                };
                let send = async {
                    let send = forwarder.send(ctx, kind, &address, &parts, uri, &prepared);
                    stalls::unless(is_late, send)
                        .await
                        .unwrap_or_else(|| Sent::Lost(STALLED.into()))
                };
                let sent = tokio::select! {
                    sent = tokio::time::timeout(timeout, send) => sent.unwrap_or_else(|_| {
                        Sent::Lost(format!("the leader at {address} did not respond within {} s", timeout.as_secs()))
                    }),
                    () = leaderless(ctx, LEADER_WITHIN) => {
                        ctx.metrics.forward_failures.inc();
                        let why = format!("the leader at {address} is unreachable or has no quorum");
                        return Err(given_up(&ctx.slots, kind, true, &why, &prepared, &parts).await);
                    }
                    () = is_lost => Sent::Lost(format!("the leader changed while {address} served it")),
                    () = is_stalled, if own_wait.is_none() => {
                        Sent::Lost(format!("the connection to the leader at {address} has stalled since an outage"))
                    }
                    () = ctx.stopping.cancelled(), if wait.is_some() => {
                        return Err(ApiError::new(ProblemCode::Draining, "this master is stopping; poll another one"));
                    }
                };
                match sent {
                    Sent::Response(response) if hides_outcome(kind, maybe_done, response.status()) => {
                        ctx.metrics.forward_failures.inc();
                        return Err(given_up(&ctx.slots, kind, maybe_done, &last, &prepared, &parts).await);
                    }
                    Sent::Response(response) => {
                        ctx.metrics.forwarded.inc();
                        return Ok(response);
                    }
                    Sent::NotDone(why) => last = why,
                    Sent::Declined(why) => {
                        // A long poll or a listing may have waited at the leader while that still had a quorum. Do not
                        // count that time against the wait for a new leader.
                        if own_wait.is_some() {
                            hold_until += began.elapsed().saturating_sub(ctx.consensus.leaderless_for());
                        }
                        last = why;
                    }
                    Sent::Lost(why) => {
                        sends += 1;
                        maybe_done = true;
                        last = why;
                        hold_until = Instant::now() + ctx.options.hold;
                    }
                }
                ctx.metrics.forward_failures.inc();
            }
            Decision::Wait => {}
            Decision::Refuse => {
                let detail = format!(
                    "master {own_id} is not the leader, and the request has already been forwarded once"
                );
                return Err(ApiError::new(ProblemCode::NoLeader, detail));
            }
        }
        if Instant::now() >= hold_until.min(deadline) || sends >= MAX_SENDS || (is_sent_once && maybe_done) {
            return Err(given_up(&ctx.slots, kind, maybe_done, &last, &prepared, &parts).await);
        }
        let pause = PAUSE.min(hold_until.saturating_duration_since(Instant::now()));
        tokio::select! {
            () = tokio::time::sleep(pause) => {}
            () = leader_changed(&mut watch, &view) => {}
        }
    }
}

fn leader_disk_id(ctx: &MasterContext, view: &Leadership) -> Option<HeaderValue> {
    let membership = ctx.consensus.stored_membership();
    membership
        .get_node(&view.leader.as_ref()?.id)?
        .disk_id
        .parse()
        .ok()
}

/// Refuses a forwarded request that is meant for another master.
pub(super) fn check_recipient(ctx: &MasterContext, headers: &HeaderMap) -> Result<(), ApiError> {
    match headers.get(HEADER_FORWARDED_TO) {
        Some(disk_id) if *disk_id != ctx.consensus.identity().disk_id => Err(ApiError::new(
            ProblemCode::NoLeader,
            "this address now belongs to another master",
        )),
        Some(_) => {
            ctx.consensus.health().record_http_reached();
            Ok(())
        }
        None => Ok(()),
    }
}

/// Whether another master has forwarded the request. Anyone can set a header, and the handshake reveals a disk id, so the
/// request must both name this master's disk and come from a master's address.
pub(super) async fn is_from_master(ctx: &MasterContext, peer: IpAddr, headers: &HeaderMap) -> bool {
    let recipient = headers.get(HEADER_FORWARDED_TO);
    recipient.is_some_and(|disk_id| *disk_id == ctx.consensus.identity().disk_id)
        && ctx.consensus.is_master_address(peer).await
}

pub(super) fn refuse_if_superseded(ctx: &MasterContext) -> Result<(), ApiError> {
    ctx.consensus.superseded().map(unavailable).map_or(Ok(()), Err)
}

/// The error with which a master responds while this problem keeps it from serving.
pub(super) fn unavailable(problem: MasterProblem) -> ApiError {
    ApiError::new(
        ProblemCode::NotCaughtUp,
        format!("{}. {}", problem.cause, problem.remedy),
    )
}

/// Returns once this follower has had no usable leader for `time`, counted from this call at the earliest.
async fn leaderless(ctx: &MasterContext, time: Duration) {
    let mut left = time;
    while !left.is_zero() {
        tokio::time::sleep(left).await;
        left = time.saturating_sub(ctx.consensus.leaderless_for());
    }
}

/// The locally applied version of a long poll's job on arrival, or 0 if unknown here. It is never newer than the
/// leader's, so a poll resumed from it at the next leader misses nothing. At worst it returns immediately with a
/// slightly earlier change.
async fn version_now(ctx: &MasterContext, parts: &mut Parts, params: &Params) -> u64 {
    let id = match params.get("job_id") {
        Some(id) => Some(id.to_owned()),
        None => Path::<String>::from_request_parts(parts, &())
            .await
            .ok()
            .map(|Path(id)| id),
    };
    let state = ctx.consensus.state();
    id.and_then(|id| JobId::parse(&id).ok())
        .and_then(|id| Some(state.job(&id)?.version))
        .unwrap_or(0)
}

/// Checks the caller's token again, because the request may have waited for its body or for a leader.
fn recheck_caller(ctx: &MasterContext, parts: &Parts) -> Result<(), ApiError> {
    let caller = parts.extensions.get::<Caller>();
    caller.map_or(Ok(()), |caller| caller.recheck(ctx))
}

/// Reads the body and does the checks that need no leader.
async fn prepare(bodies: &BodyBudget, kind: Kind, parts: &Parts, body: Body) -> Result<Prepared, ApiError> {
    if kind == Kind::Create
        && let Err(error) = body::check_content_type(&parts.headers)
    {
        body::refuse(&parts.headers, body).await;
        return Err(error);
    }
    let body = match kind {
        Kind::Create => bodies.read(&parts.headers, body, MAX_BODY_BYTES).await?,
        Kind::DerivedJob | Kind::Lifecycle => bodies.read(&parts.headers, body, MAX_TARGETS_BYTES).await?,
        Kind::Prune => bodies.read(&parts.headers, body, MAX_PRUNE_BYTES).await?,
        Kind::Membership | Kind::Token => bodies.read(&parts.headers, body, MAX_EMPTY_BODY_BYTES).await?,
        Kind::Read | Kind::Cancel | Kind::Download => {
            bodies.skip(&parts.headers, body, MAX_EMPTY_BODY_BYTES).await?;
            HeldBody::default()
        }
    };
    let forwarded_id = parts
        .headers
        .get(HEADER_GENERATED_JOB_ID)
        .filter(|_| parts.headers.contains_key(HEADER_FORWARDED_BY));
    let generated_job_id = forwarded_id
        .and_then(|v| JobId::parse(v.to_str().ok()?).ok())
        .unwrap_or_else(JobId::generate);
    Ok(Prepared {
        body,
        generated_job_id,
    })
}

/// Waits until this master has applied every write acknowledged so far. Returns false if it cannot.
pub(super) async fn catch_up(forwarding: &Arc<Forwarding>) -> bool {
    // The probe needs no token, and its response has the leader's applied index. On the leader itself,
    // `to_leader` has waited already and there is no such header.
    let probe = get(()).route_layer(from_fn_with_state((forwarding.clone(), Kind::Read), to_leader));
    let mut request = Request::new(Body::empty());
    *request.uri_mut() = Uri::from_static("/leaderz");
    let Ok(response) = probe.with_state::<()>(()).oneshot(request).await;
    let index = response
        .headers()
        .get(HEADER_APPLIED_INDEX)
        .and_then(|index| index.to_str().ok()?.parse().ok());
    response.status().is_success() && wait_applied(&forwarding.ctx, index.unwrap_or(0)).await.is_ok()
}

async fn wait_applied(ctx: &MasterContext, min_index: u64) -> Result<(), ApiError> {
    let mut applied = ctx.consensus.applied();
    match tokio::time::timeout(MIN_INDEX_WAIT, applied.reached(min_index)).await {
        Ok(true) => Ok(()),
        _ => {
            let applied = ctx.consensus.state().applied_index;
            let detail = format!(
                "this master has applied index {applied}, min_index is {min_index}; ask another master, or retry later"
            );
            Err(ApiError::new(ProblemCode::NotCaughtUp, detail))
        }
    }
}

/// Resolves when the leader differs from that in `from`, or this master becomes leader.
async fn leader_changed(watch: &mut tokio::sync::watch::Receiver<Leadership>, from: &Leadership) {
    let changed = watch.wait_for(|view| {
        (view.is_serving && !from.is_serving) || (view.leader.is_some() && view.leader != from.leader)
    });
    if changed.await.is_err() {
        // Consensus has stopped. Never resolve, so that the caller's other `select!` branches decide.
        std::future::pending::<()>().await;
    }
}

/// Whether a retry's response reports no effect, although an earlier, lost send of the same write may have committed.
fn hides_outcome(kind: Kind, maybe_done: bool, status: StatusCode) -> bool {
    let nothing_done = matches!(
        status,
        StatusCode::UNAUTHORIZED
            | StatusCode::REQUEST_TIMEOUT
            | StatusCode::TOO_MANY_REQUESTS
            | StatusCode::SERVICE_UNAVAILABLE
    );
    !kind.is_read() && maybe_done && nothing_done
}

async fn given_up(
    slots: &WorkSlots,
    kind: Kind,
    maybe_done: bool,
    last: &str,
    prepared: &Prepared,
    parts: &Parts,
) -> ApiError {
    if kind.is_read() || !maybe_done {
        return ApiError::new(
            ProblemCode::NoLeader,
            format!("{last}; nothing was done, retry the request"),
        );
    }
    if parts.uri.path().starts_with("/api/v1/pins") {
        return ApiError::outcome_unknown_with(format!("{last}. Check the pin, or retry the request"));
    }
    if matches!(kind, Kind::Lifecycle | Kind::Prune) {
        return ApiError::outcome_unknown_with(format!(
            "{last}. Check the model or node, then retry; send `generation` when retrying a deletion"
        ));
    }
    if kind == Kind::Token {
        return ApiError::outcome_unknown_with(format!(
            "{last}. Check GET /api/v1/tokens. If a new token's secret was lost, revoke it and create it again"
        ));
    }
    if kind == Kind::Membership {
        return ApiError::outcome_unknown_with(format!(
            "{last}; check the cluster's status, or retry the request, which is idempotent"
        ));
    }
    let job = match kind {
        Kind::Create | Kind::DerivedJob => Some(
            peek_job_id(slots, &prepared.body)
                .await
                .unwrap_or_else(|| prepared.generated_job_id.to_string()),
        ),
        // The job id is in the path: `…/jobs/{job_id}/cancel`.
        _ => {
            let id = parts.uri.path().rsplit('/').nth(1).unwrap_or_default();
            JobId::parse(id).ok().map(|id| id.to_string())
        }
    };
    let error = ApiError::outcome_unknown(last);
    match job {
        Some(job) => error.with_job(job),
        None => error,
    }
}

fn with_query(uri: &Uri, query: &str) -> Uri {
    format!("{}?{query}", uri.path())
        .parse()
        .unwrap_or_else(|_| uri.clone())
}

#[cfg(test)]
mod tests;
