//! Routes that manage the masters themselves: membership, leadership and backups.

use super::{
    ReadAt,
    auth::scoped,
    error::ApiError,
    json::JsonBody,
    json_at,
    params::{Params, Segment},
    prepared::Kind,
    routes::{Context, Routes},
};
use crate::{
    address::MemberAddress,
    backup,
    cluster_report::{cluster_report, cluster_status},
    consensus::{ChangeError, Changed, TransferError},
    context::MasterContext,
    work::{MAX_BACKUPS, at_most},
};
use axum::{
    Json,
    body::Body,
    extract::State,
    http::{HeaderValue, header},
    response::{IntoResponse, Response},
};
use bytes::Bytes;
use mooncake_proto::{
    api::{
        AddMember, ClusterReport, MemberId, MembershipAnswer, ProblemCode, Recorded, Role, SetAddress,
        TransferLeadership,
    },
    http::LEAST_BYTES_PER_S,
    text::cut,
};
use mooncake_runtime::task::spawn;
use std::time::Duration;
use tokio::{sync::mpsc, time::Instant};
use tokio_stream::wrappers::ReceiverStream;
use utoipa_axum::routes;

/// How long a caller may take to accept one piece of a backup. After that it counts as gone, and the backup's copy of
/// the state is dropped.
const PIECE_PATIENCE: Duration = Duration::from_secs(60);
/// A caller may take this long to download a backup, plus the time that its size takes at [`LEAST_BYTES_PER_S`]. Only
/// two backups run concurrently, so two very slow callers must not block all others for hours.
const DOWNLOAD_GRACE: Duration = Duration::from_secs(60);

pub(super) fn register(api: &mut Routes) {
    api.local(scoped(Role::Read), routes!(cluster));
    api.leader(scoped(Role::Read), Kind::Read, routes!(members));
    api.leader(Role::Admin, Kind::Membership, routes!(add));
    api.leader(Role::Admin, Kind::Membership, routes!(promote));
    api.leader(Role::Admin, Kind::Membership, routes!(remove));
    api.leader(Role::Admin, Kind::Membership, routes!(set_address));
    api.leader(Role::Admin, Kind::Membership, routes!(transfer));
    api.leader(Role::Admin, Kind::Download, routes!(snapshot));
    // These two routes are served by the receiving master, because they must also work without a quorum.
    api.local(Role::Admin, routes!(snapshot_saved));
    api.local(Role::Admin, routes!(heal_failed));
}

/// Get this master's view of the cluster.
#[utoipa::path(
    get, path = "/api/v1/cluster", operation_id = "get_cluster",
    params(("digest" = Option<bool>, Query, description = "Hash the whole state for `state_digest`")),
    responses((status = 200, description = "The cluster status", body = ClusterReport))
)]
async fn cluster(State(ctx): Context, params: Params) -> Result<Response, ApiError> {
    let with_digest = params.flag("digest")?;
    let slots = ctx.slots.statuses.clone();
    let work = move || cluster_report(&ctx, with_digest);
    let report = at_most(slots, "cluster status", work).await?;
    Ok(json_at(report.status.applied_index, &report))
}

/// Get the leader's view of the cluster, with each master's lag.
#[utoipa::path(
    get, path = "/api/v1/cluster/members", operation_id = "list_members",
    params(("digest" = Option<bool>, Query, description = "Have every member hash its state for `member_digests`")),
    responses((status = 200, description = "The cluster status", body = ClusterReport))
)]
async fn members(State(ctx): Context, params: Params) -> Result<Response, ApiError> {
    let mut report = cluster_report(&ctx, false);
    if params.flag("digest")? {
        let _slot = ctx.slots.member_digests.acquire().await;
        report.member_digests = crate::consensus::digests::member_digests(&ctx.consensus).await;
    }
    Ok(json_at(report.status.applied_index, &report))
}

/// Add an empty master as a learner.
#[utoipa::path(
    post, path = "/api/v1/cluster/add", operation_id = "add_member",
    request_body = AddMember,
    responses((status = 200, description = "The change is in effect", body = MembershipAnswer))
)]
async fn add(
    State(ctx): Context,
    JsonBody(AddMember { rpc_address, id }, _): JsonBody<AddMember>,
) -> Result<Response, ApiError> {
    answer(&ctx, ctx.consensus.add_learner(&rpc_address, id).await)
}

/// Make a learner a voter.
#[utoipa::path(
    post, path = "/api/v1/cluster/promote", operation_id = "promote_member",
    request_body = MemberId,
    responses((status = 200, description = "The change is in effect", body = MembershipAnswer))
)]
async fn promote(
    State(ctx): Context,
    JsonBody(MemberId { id }, _): JsonBody<MemberId>,
) -> Result<Response, ApiError> {
    answer(&ctx, ctx.consensus.promote(id).await)
}

/// Remove a master.
#[utoipa::path(
    post, path = "/api/v1/cluster/remove", operation_id = "remove_member",
    request_body = MemberId,
    responses((status = 200, description = "The change is in effect", body = MembershipAnswer))
)]
async fn remove(
    State(ctx): Context,
    JsonBody(MemberId { id }, _): JsonBody<MemberId>,
) -> Result<Response, ApiError> {
    answer(&ctx, ctx.consensus.remove(id).await)
}

/// Transfer leadership.
#[utoipa::path(
    post, path = "/api/v1/cluster/transfer", operation_id = "transfer_leadership",
    request_body = TransferLeadership,
    responses((status = 200, description = "The change is in effect", body = MembershipAnswer))
)]
async fn transfer(
    State(ctx): Context,
    JsonBody(wish, _): JsonBody<TransferLeadership>,
) -> Result<Response, ApiError> {
    if wish.to.is_none() && wish.from.is_none() {
        let detail = "give `to` (the next leader) or `from` (the master that must stop leading): without either, a \
             retry would transfer leadership twice";
        return Err(ApiError::new(ProblemCode::InvalidRequest, detail));
    }
    // This handler runs on the leader, so `me` is the current leader.
    let me = ctx.consensus.identity().node_id;
    let done = match (wish.to, wish.from) {
        (Some(to), _) => to == me,
        (None, from) => from != Some(me),
    };
    let (id, detail) = match done {
        true => (me, format!("master {me} is the leader")),
        false => {
            let leader = ctx.consensus.transfer_leader(wish.to).await;
            let id = leader.map_err(transfer_error)?.id;
            (id, format!("leadership moved from master {me} to master {id}"))
        }
    };
    let changed = !done;
    answer(&ctx, Ok(Changed { id, changed, detail }))
}

fn transfer_error(error: TransferError) -> ApiError {
    let refusal = format!("leadership was not transferred: {error}");
    match error {
        TransferError::NotLeader { .. } | TransferError::Stopped => ApiError::not_leader(),
        TransferError::BadTarget(_) => ApiError::new(ProblemCode::MemberNotFound, error.to_string()),
        TransferError::Unreachable { .. } => ApiError::new(ProblemCode::MemberUnreachable, refusal),
        TransferError::NoCandidate | TransferError::Behind { .. } => {
            ApiError::new(ProblemCode::MemberBehind, refusal)
        }
        // Another master won the leadership. On a retry, that master transfers it to the requested one.
        TransferError::Elsewhere { .. } => {
            ApiError::outcome_unknown_with(format!("{error}; retry the request"))
        }
        TransferError::TimedOut(_) => ApiError::new(
            ProblemCode::MemberUnreachable,
            format!("{error}: is the other master up and caught up with the log? See the cluster's status"),
        ),
    }
}

/// Change a master's stored addresses.
#[utoipa::path(
    post, path = "/api/v1/cluster/set-address", operation_id = "set_member_address",
    request_body = SetAddress,
    responses((status = 200, description = "The change is in effect", body = MembershipAnswer))
)]
async fn set_address(
    State(ctx): Context,
    JsonBody(request, _): JsonBody<SetAddress>,
) -> Result<Response, ApiError> {
    let address = MemberAddress {
        rpc: request.rpc_address,
        http: request.http_address,
    };
    answer(&ctx, ctx.consensus.set_address(request.id, &address).await)
}

fn answer(ctx: &MasterContext, changed: Result<Changed, ChangeError>) -> Result<Response, ApiError> {
    let Changed { id, changed, detail } = changed.map_err(change_error)?;
    if changed {
        tracing::info!(member = id, "{detail}");
    }
    let cluster = cluster_status(ctx, false);
    let index = cluster.applied_index;
    let body = MembershipAnswer {
        changed,
        id,
        detail,
        cluster,
    };
    Ok(json_at(index, &body))
}

fn change_error(error: ChangeError) -> ApiError {
    let code = match &error {
        ChangeError::NotLeader { .. } | ChangeError::Stopped => return ApiError::not_leader(),
        ChangeError::OutcomeUnknown(why) => {
            return ApiError::outcome_unknown_with(format!(
                "{why}; check the cluster's status, or retry the request, which is idempotent"
            ));
        }
        ChangeError::InProgress => ProblemCode::ChangeInProgress,
        ChangeError::NotFound(_) => ProblemCode::MemberNotFound,
        ChangeError::Conflict(_) => ProblemCode::MemberConflict,
        ChangeError::Unreachable(_) => ProblemCode::MemberUnreachable,
        ChangeError::Behind(_) => ProblemCode::MemberBehind,
        ChangeError::QuorumAtRisk(_) => ProblemCode::QuorumAtRisk,
    };
    ApiError::new(code, error.to_string())
}

/// Download a backup.
///
/// It contains every acknowledged write, or this master's state with `consistency=stale`.
#[utoipa::path(
    get, path = "/api/v1/cluster/snapshot", operation_id = "get_backup",
    responses((status = 200, description = "The backup", content_type = "application/octet-stream"))
)]
async fn snapshot(State(ctx): Context) -> Result<Response, ApiError> {
    let permit = ctx.slots.backups.clone().try_acquire_owned().map_err(|_| {
        let detail = format!("{MAX_BACKUPS} backups are being taken already; retry the request later");
        ApiError::new(ProblemCode::Overloaded, detail)
    })?;
    let made = at_most(ctx.slots.backup_encodings.clone(), "backup", move || {
        backup::take(&ctx.consensus)
    })
    .await?;
    let (index, size_bytes) = (made.index, made.size_bytes);
    tracing::info!(index, size_bytes, "sending a backup");
    let (pieces, stream) = mpsc::channel::<Result<Bytes, !>>(2);
    spawn(async move {
        let _permit = permit;
        if let Err(why) = send(made.pieces(), size_bytes, pieces).await {
            // The caller notices the failure, because the body is shorter than its `Content-Length`.
            tracing::warn!(index, why, "a backup did not reach its caller");
        }
    });
    let mut response = Body::from_stream(ReceiverStream::new(stream)).into_response();
    let headers = response.headers_mut();
    headers.insert(
        header::CONTENT_TYPE,
        HeaderValue::from_static("application/octet-stream"),
    );
    headers.insert(header::CONTENT_LENGTH, HeaderValue::from(size_bytes));
    response.extensions_mut().insert(ReadAt(index));
    Ok(response)
}

/// Report that a backup has reached its file.
///
/// It sets this master's `master_last_backup_timestamp_seconds`, which the download alone does not.
#[utoipa::path(
    post, path = "/api/v1/cluster/snapshot/saved", operation_id = "report_backup_saved",
    responses((status = 200, description = "The backup is counted", body = Recorded))
)]
async fn snapshot_saved(State(ctx): Context) -> Result<Json<Recorded>, ApiError> {
    let slots = ctx.slots.backup_records.clone();
    at_most(slots, "backup record", move || {
        ctx.consensus.stats().record_backup()
    })
    .await?;
    Ok(Json(Recorded {}))
}

/// Report that a drill could not heal its fault on a master.
///
/// It changes nothing, but appears in the audit log and in this master's log.
#[utoipa::path(
    post, path = "/api/v1/cluster/drill/heal-failed/{id}", operation_id = "report_heal_failed",
    params(("id" = u64, Path)),
    responses((status = 200, description = "The failure is recorded", body = Recorded))
)]
async fn heal_failed(Segment(id): Segment) -> Result<Json<Recorded>, ApiError> {
    let not_an_id =
        |_| ApiError::parameter(format!("'{}' is not a master's id, which is a number", cut(&id)));
    let master: u64 = id.parse().map_err(not_an_id)?;
    tracing::error!(
        master,
        "a drill's --heal command has failed, so its fault may still be in effect"
    );
    Ok(Json(Recorded {}))
}

async fn send(
    mut file: mpsc::Receiver<Bytes>,
    size_bytes: u64,
    pieces: mpsc::Sender<Result<Bytes, !>>,
) -> Result<(), &'static str> {
    let pace = Duration::from_secs(size_bytes / LEAST_BYTES_PER_S);
    let until = Instant::now() + DOWNLOAD_GRACE + pace;
    let mut left_bytes = size_bytes;
    while left_bytes > 0 {
        let piece = file.recv().await.ok_or("its encoding failed")?;
        left_bytes = left_bytes.saturating_sub(piece.len() as u64);
        let patience = until.min(Instant::now() + PIECE_PATIENCE);
        match tokio::time::timeout_at(patience, pieces.send(Ok(piece))).await {
            Ok(Ok(())) => {}
            Ok(Err(_)) => return Err("the caller went away"),
            Err(_) if patience == until => return Err("the caller is too slow"),
            Err(_) => return Err("the caller stopped reading"),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Receives one piece of a backup every `pause`. Returns the sender's result, how long it ran, and how many bytes
    /// arrived.
    async fn taken_every(pause: Duration, size_bytes: usize) -> (Result<(), &'static str>, Duration, usize) {
        let (pieces, mut taken) = mpsc::channel(2);
        let begin = Instant::now();
        let sending = tokio::spawn(async move {
            let (encoder, file) = mpsc::channel(size_bytes / backup::PIECE_BYTES);
            while encoder.try_send(vec![7; backup::PIECE_BYTES].into()).is_ok() {}
            drop(encoder);
            (send(file, size_bytes as u64, pieces).await, begin.elapsed())
        });
        let mut bytes = 0;
        while let Some(Ok(piece)) = taken.recv().await {
            bytes += piece.len();
            tokio::time::sleep(pause).await;
        }
        let (ended, after) = sending.await.unwrap();
        (ended, after, bytes)
    }

    #[tokio::test(start_paused = true)]
    async fn backup_download_is_aborted_if_the_caller_stalls_or_reads_below_the_minimum_rate() {
        let size_bytes = 30 * LEAST_BYTES_PER_S as usize;
        let limit = DOWNLOAD_GRACE + Duration::from_secs(30);
        // The caller is slow overall, but accepts each piece within the timeout for one piece.
        let (ended, after, bytes) = taken_every(PIECE_PATIENCE / 2, size_bytes).await;
        assert_eq!(ended, Err("the caller is too slow"));
        assert_eq!(after, limit);
        assert!(bytes < size_bytes);
        let (ended, after, _) = taken_every(PIECE_PATIENCE * 2, size_bytes).await;
        assert_eq!(
            (ended, after),
            (Err("the caller stopped reading"), PIECE_PATIENCE)
        );
        // The caller reads slightly faster than the minimum rate.
        let (ended, _, bytes) = taken_every(Duration::from_millis(1900), size_bytes).await;
        assert_eq!((ended, bytes), (Ok(()), size_bytes));
    }
}
