//! The HTTP routes that receive a pushed model. They need no token, because their URL contains a key that the leader
//! gives only to the job's owner.

use super::{Http, look, problem};
use crate::source::push::{Inbox, Refusal};
use axum::{
    Json,
    body::Body,
    extract::{Path, State},
    http::StatusCode,
    response::{IntoResponse, Response},
};
use mooncake_proto::api::{BlockHeader, MAX_BASE_FILES, ProblemCode, UploadOffer};
use std::{io, sync::Arc, time::Duration};
use tokio::{
    io::{AsyncRead, AsyncReadExt},
    time::timeout,
};
use tokio_stream::StreamExt;
use tokio_util::io::StreamReader;

/// How long a request waits for its job to reach this node and allocate disk space.
const OPEN_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout for each piece of a request body.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// The size limit of an upload offer. It lists one digest per base file, and a digest takes up to 130 bytes of JSON.
const MAX_OFFER_BYTES: usize = 160 * MAX_BASE_FILES;

fn refuse(refusal: Refusal) -> Response {
    match refusal {
        Refusal::Closed => problem(
            ProblemCode::JobNotFound,
            "this node expects no upload at this URL now",
        ),
        Refusal::Invalid => problem(ProblemCode::InvalidRequest, "the manifest has no such block"),
        Refusal::Undecodable => problem(
            ProblemCode::ArtifactConflict,
            "a block does not decode to its checksum. Send it without a base",
        ),
    }
}

fn broken(error: impl std::fmt::Display) -> Response {
    problem(ProblemCode::BodyTimeout, format!("cannot read the body: {error}"))
}

async fn visit(http: &Http, key: &str) -> Result<(Arc<Inbox>, impl Send + use<>), Response> {
    let key = key.parse().map_err(|_| refuse(Refusal::Closed))?;
    let visit = timeout(OPEN_TIMEOUT, http.inboxes.visit(&http.push_secret, key)).await;
    visit.map_err(|_| refuse(Refusal::Closed))
}

pub(super) async fn plan(
    State(http): State<Http>,
    Path(key): Path<String>,
    body: Body,
) -> Result<Response, Response> {
    let (inbox, _visit) = visit(&http, &key).await?;
    let json = timeout(IDLE_TIMEOUT, axum::body::to_bytes(body, MAX_OFFER_BYTES)).await;
    let offer: UploadOffer = serde_json::from_slice(&json.map_err(broken)?.map_err(broken)?)
        .map_err(|_| problem(ProblemCode::InvalidJson, "expected an object with base_files"))?;
    let store = http.store.clone();
    let plan = look(&http.limits.looks, move || inbox.plan(&store, &offer.base_files)).await?;
    Ok(Json(plan.map_err(refuse)?).into_response())
}

pub(super) async fn blocks(
    State(http): State<Http>,
    Path(key): Path<String>,
    body: Body,
) -> Result<StatusCode, Response> {
    let (inbox, _visit) = visit(&http, &key).await?;
    let _slot = http.limits.uploads.acquire().await;
    let pieces = body.into_data_stream().timeout(IDLE_TIMEOUT);
    let pieces = pieces.map(|piece| piece.map_err(io::Error::other)?.map_err(io::Error::other));
    let mut body = std::pin::pin!(StreamReader::new(pieces));
    let decoder = Arc::new(parking_lot::Mutex::default());
    while let Some(header) = next_header(&mut body).await.map_err(broken)? {
        let mut bytes = http
            .store
            .resources()
            .buffers
            .take(inbox.check(header).map_err(refuse)?);
        body.read_exact(bytes.grow_to(header.len as usize))
            .await
            .map_err(broken)?;
        inbox
            .deliver(header, bytes, decoder.clone())
            .await
            .map_err(refuse)?;
    }
    Ok(StatusCode::NO_CONTENT)
}

async fn next_header(body: &mut (impl AsyncRead + Unpin)) -> io::Result<Option<BlockHeader>> {
    let mut bytes = [0; BlockHeader::BYTES];
    if body.read(&mut bytes[..1]).await? == 0 {
        return Ok(None);
    }
    body.read_exact(&mut bytes[1..]).await?;
    Ok(Some(BlockHeader::decode(bytes)))
}
