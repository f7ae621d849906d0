//! The node's HTTP port. It serves health checks, metrics, the local inventory and objects, and accepts pushes and
//! engine reports.
//!
//! An object is served only if this node has verified every byte of it. Each block is checked again when it is read, so
//! a block found corrupt meanwhile ends the response early (short of `Content-Length`) instead of being sent. The
//! number of connections is bounded, and one that stops reading or sending is closed, which releases its resources
//! ([`mooncake_proto::http`]).

mod uploads;

use crate::{
    access_log::{AccessLog, Download},
    engines::{Engines, ReceivedReport},
    metrics::{self, state_name},
    policy::{Caller, Denial, Policy},
    session::Status,
    source::AllowList,
    store::{CopyState, LocalCopy, Store},
};
use axum::{
    Extension, Json, Router,
    body::Body,
    extract::{Query, Request, State},
    http::{HeaderValue, StatusCode, Uri, header},
    middleware::{self, Next},
    response::{IntoResponse, Response},
    routing::{MethodRouter, get, post},
};
use bytes::Bytes;
use mooncake_proto::{
    MAX_ACQUISITIONS,
    api::{EngineReport, Problem, ProblemCode, UPLOAD_PATH},
    http::{Connection, Limits as PortLimits},
    ids::ModelRef,
    names::NodeCatalog,
    text::cut,
};
use mooncake_runtime::task::spawn_blocking;
use mooncake_tls::Tls;
use serde::Deserialize;
use serde_json::json;
use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use tokio::{
    net::TcpListener,
    sync::{OwnedSemaphorePermit, Semaphore, watch},
};
use tokio_util::sync::CancellationToken;

/// The limit on concurrent requests that query the disk, such as those for the inventory and metrics.
const MAX_LOOKS: usize = 4;
/// The size limit of an engine's report. `MAX_DETAIL_CHARS` limits the reason in it. All reports of a node must fit
/// into one session frame.
const MAX_REPORT_BYTES: usize = 16 << 10;
const MAX_DETAIL_CHARS: usize = 600;
/// How long a request waits for the catalog to change.
const CATALOG_WAIT: Duration = Duration::from_secs(1);
/// The port's limits, sized for probes, metrics scrapers and a few readers of objects. Connections for pushes are added
/// on top.
const LIMITS: PortLimits = PortLimits {
    connections: 256,
    head: Duration::from_secs(60),
    write: Duration::from_secs(30),
    http2_streams: None,
};
/// How long responses in progress may take to finish when the process stops.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// The state that the HTTP handlers share.
#[derive(Clone)]
pub(crate) struct Http {
    pub(crate) node_id: String,
    pub(crate) store: Store,
    pub(crate) metrics: metrics::Sources,
    /// Set when the process begins to stop.
    pub(crate) draining: Arc<AtomicBool>,
    pub(crate) limits: Arc<Limits>,
    /// If this is set, the port serves HTTPS.
    pub(crate) tls: Option<Tls>,
    pub(crate) policy: Policy,
    pub(crate) catalog: watch::Receiver<Arc<NodeCatalog>>,
    pub(crate) allow: Arc<AllowList>,
    pub(crate) access_log: AccessLog,
    pub(crate) engines: Engines,
    pub(crate) awaited: crate::awaited::Awaited,
    pub(crate) push_secret: Bytes,
    pub(crate) inboxes: crate::source::push::Inboxes,
}

/// The limits on concurrent requests of each kind.
pub(crate) struct Limits {
    objects: Arc<Semaphore>,
    looks: Arc<Semaphore>,
    uploads: Semaphore,
}

/// The maximum number of blocking calls that the port makes concurrently.
pub(crate) fn blocking_calls(node: &crate::budget::Limits) -> usize {
    node.object_reads() + MAX_LOOKS
}

impl Limits {
    pub(crate) fn new(node: &crate::budget::Limits) -> Self {
        Self {
            objects: Arc::new(Semaphore::new(node.object_reads())),
            looks: Arc::new(Semaphore::new(MAX_LOOKS)),
            uploads: Semaphore::new(2 * node.push_requests()),
        }
    }
}

impl Http {
    /// Serves until `stop`. Responses in progress then get [`DRAIN_TIMEOUT`] to finish.
    pub(crate) async fn serve(self, listener: TcpListener, stop: CancellationToken) {
        let mut limits = LIMITS;
        limits.connections += MAX_ACQUISITIONS * self.store.resources().limits.push_requests();
        let server = mooncake_proto::http::serve_with(
            listener,
            self.tls.clone(),
            self.router(),
            limits,
            stop.clone().cancelled_owned(),
        );
        let late = async {
            stop.cancelled().await;
            tokio::time::sleep(DRAIN_TIMEOUT).await;
        };
        tokio::select! {
            () = server => {}
            () = late => {}
        }
    }

    fn router(self) -> Router {
        // These routes require authentication, and each handler applies the caller's scope.
        let guarded: [(_, MethodRouter<Self>); _] = [
            ("/api/v1/catalog", get(catalog)),
            ("/api/v1/engines", get(engine_version).post(engine)),
            ("/api/v1/holdings", get(holdings)),
            ("/api/v1/object", get(object)),
            ("/api/v1/transfers", get(transfers)),
        ];
        let upload = format!("{UPLOAD_PATH}/{{key}}");
        let open = [
            (&*upload, post(uploads::plan).put(uploads::blocks)),
            ("/livez", get(async || "ok\n")),
            ("/readyz", get(readyz)),
            ("/metrics", get(show_metrics)),
        ];
        let paths = Vec::from_iter(open.iter().chain(&guarded).map(|(path, _)| *path)).join(", ");
        let add = |router: Router<Self>, (path, handler)| router.route(path, handler);
        let guard = middleware::from_fn_with_state(self.policy.clone(), authenticate);
        let router = guarded.into_iter().fold(Router::new(), add).route_layer(guard);
        open.into_iter()
            .fold(router, add)
            .fallback(async move || {
                problem(
                    ProblemCode::NotFound,
                    format!("the client serves {paths}; send job requests to a master"),
                )
            })
            .method_not_allowed_fallback(async || {
                problem(
                    ProblemCode::MethodNotAllowed,
                    "this path does not take that method",
                )
            })
            .with_state(self)
    }
}

fn problem(code: ProblemCode, detail: impl Into<String>) -> Response {
    let problem = Problem::new(code, detail);
    let status = StatusCode::from_u16(problem.status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    let mut response = (status, Json(problem)).into_response();
    response.headers_mut().insert(
        header::CONTENT_TYPE,
        HeaderValue::from_static("application/problem+json"),
    );
    response
}

async fn authenticate(
    State(policy): State<Policy>,
    Extension(connection): Extension<Connection>,
    mut request: Request,
    next: Next,
) -> Response {
    match policy.authenticate(&connection, request.headers()) {
        Ok(caller) => {
            request.extensions_mut().insert(caller);
            next.run(request).await
        }
        Err(Denial::Forbidden(cause)) => problem(ProblemCode::Forbidden, cause),
        Err(Denial::Unauthenticated(cause)) => (
            [(header::WWW_AUTHENTICATE, "Bearer")],
            problem(ProblemCode::Unauthenticated, cause),
        )
            .into_response(),
    }
}

async fn catalog(State(mut http): State<Http>, Extension(caller): Extension<Caller>, uri: Uri) -> Response {
    let mut query = url::form_urlencoded::parse(uri.query().unwrap_or_default().as_bytes());
    if let Some(since) = query
        .find(|(name, _)| name == "since")
        .and_then(|(_, value)| value.parse().ok())
    {
        let changed = http.catalog.wait_for(|catalog| catalog.version != Some(since));
        let _ = tokio::time::timeout(CATALOG_WAIT, changed).await;
    }
    let mut catalog = http.catalog.borrow().clone();
    if caller.scope.is_some() {
        let catalog = Arc::make_mut(&mut catalog);
        catalog
            .versions
            .retain(|version| caller.sees(&version.model.model_id));
        catalog
            .repositories
            .retain(|repository| caller.sees(&repository.id));
        catalog
            .unlinked_pins
            .retain(|_, model| caller.sees(&model.model_id));
        let is_linked = |pin| catalog.versions.iter().any(|version| version.pins.contains(pin));
        catalog.reload_gates = Vec::from_iter(
            catalog
                .reload_gates
                .iter()
                .filter(|gate| is_linked(&gate.pin))
                .cloned(),
        );
        for repository in &mut catalog.repositories {
            // Hide former model ids outside the caller's scope. Also hide the revisions that would reveal them: the
            // target of a version that is not a hub commit contains its model id.
            let foreign = Vec::from_iter(repository.former_ids.extract_if(.., |id| !caller.sees(id)));
            let foreign = Vec::from_iter(foreign.iter().map(|id| format!("/{}@", id.to_ascii_lowercase())));
            repository.revisions.retain(|revision| {
                let target = revision.target.to_ascii_lowercase();
                !foreign.iter().any(|id| target.contains(id))
            });
        }
    }
    Json(&*catalog).into_response()
}

/// The version that the caller's engine with this `pin` and `name` last reported, or null.
async fn engine_version(
    State(http): State<Http>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
) -> Response {
    let [pin, name] = ["pin", "name"].map(|wanted| {
        let mut query = url::form_urlencoded::parse(uri.query().unwrap_or_default().as_bytes());
        query
            .find(|(key, _)| key == wanted)
            .unwrap_or_default()
            .1
            .into_owned()
    });
    let (engines, token) = (
        http.engines.clone(),
        caller.token.clone().map_or_default(|(name, _)| name),
    );
    let leased = match look(&http.limits.looks, move || {
        engines.leased(&token, &pin, &cut(&name))
    })
    .await
    {
        Ok(leased) => leased,
        Err(response) => return response,
    };
    let catalog = http.catalog.borrow().clone();
    let version = catalog
        .versions
        .iter()
        .find(|version| Some(&version.path) == leased.as_ref());
    Json(
        version
            .map(|version| &version.model)
            .filter(|model| caller.sees(&model.model_id)),
    )
    .into_response()
}

async fn engine(State(http): State<Http>, Extension(caller): Extension<Caller>, body: Body) -> Response {
    let json = tokio::time::timeout(LIMITS.write, axum::body::to_bytes(body, MAX_REPORT_BYTES)).await;
    let report = json
        .ok()
        .and_then(|json| serde_json::from_slice::<EngineReport>(&json.ok()?).ok());
    let Some(mut report) = report else {
        let detail = format!(
            "expected an engine's pin, name, status and model_ref in at most {MAX_REPORT_BYTES} bytes"
        );
        return problem(ProblemCode::InvalidJson, detail);
    };
    if report
        .model_ref
        .as_ref()
        .is_some_and(|model| !caller.sees(&model.model_id))
    {
        return problem(
            ProblemCode::ModelNotFound,
            "this model's id is outside the token's scope",
        );
    }
    let catalog = http.catalog.borrow().clone();
    let version = catalog
        .versions
        .iter()
        .find(|version| Some(&version.model) == report.model_ref.as_ref());
    report.model_ref.take_if(|_| version.is_none());
    report.wanted.take_if(|wanted| {
        !caller.sees(&wanted.model_id) || catalog.versions.iter().all(|version| version.model != *wanted)
    });
    (report.name, report.detail) = (
        cut(&report.name).into(),
        report.detail.chars().take(MAX_DETAIL_CHARS).collect(),
    );
    report.caller = caller.token.clone().map_or_default(|(name, _)| name);
    let received = ReceivedReport {
        version: version.map(|version| version.path.clone()),
        is_shown: catalog
            .pin(&report.pin)
            .is_some_and(|linked| caller.sees(&linked.model.model_id)),
        report,
    };
    let (engines, root) = (http.engines.clone(), http.store.root().to_owned());
    match look(&http.limits.looks, move || {
        engines.report(&root, received, std::time::Instant::now())
    })
    .await
    {
        Ok(Ok(())) => Json(json!({})).into_response(),
        Ok(Err(why)) => problem(ProblemCode::LimitReached, why),
        Err(response) => response,
    }
}

/// Lists the running transfers, not the queued ones. `?awaited=NAME` counts as waiting for that pin or model for a few
/// seconds, and `?used=PATH` as a use of the version that has that path in the catalog.
async fn transfers(State(http): State<Http>, Extension(caller): Extension<Caller>, uri: Uri) -> Response {
    let query = url::form_urlencoded::parse(uri.query().unwrap_or_default().as_bytes());
    let parameter = |name: &str| {
        query
            .into_iter()
            .find(|(key, _)| key == name)
            .map(|(_, value)| value)
    };
    if let Some(name) = parameter("awaited") {
        http.awaited.renew_name(&name, &caller, &http.policy);
    }
    if let Some(path) = parameter("used") {
        let (catalog, store) = (http.catalog.borrow().clone(), http.store.clone());
        let used = catalog
            .versions
            .iter()
            .find(|version| version.path.as_os_str() == &*path);
        if let Some(model) = used
            .map(|version| version.model.clone())
            .filter(|model| caller.sees(&model.model_id))
        {
            let _ = look(&http.limits.looks, move || {
                store.find(&model).map(|copy| copy.note_use())
            })
            .await;
        }
    }
    let mut all = crate::transfers::current(&http.metrics.reports, &http.policy);
    all.transfers
        .retain(|transfer| caller.sees(&transfer.model_ref.model_id));
    Json(all).into_response()
}

async fn readyz(State(http): State<Http>) -> Response {
    let session = http.metrics.status.borrow().clone();
    let draining = http.draining.load(Ordering::Relaxed);
    let ready = matches!(session, Status::Registered { .. }) && !draining;
    let status = if ready {
        StatusCode::OK
    } else {
        StatusCode::SERVICE_UNAVAILABLE
    };
    (
        status,
        Json(json!({ "ready": ready, "draining": draining, "node_id": http.node_id, "session": session })),
    )
        .into_response()
}

/// Runs `work`, which queries the disk, on a blocking thread under a permit from `turns`. The permit is held until
/// `work` ends, even if the caller is dropped.
async fn look<T: Send + 'static>(
    turns: &Arc<Semaphore>,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Response> {
    let turn = turns.clone().acquire_owned().await.expect("never closed");
    let work = spawn_blocking(move || {
        let done = work();
        drop(turn);
        done
    });
    work.await
        .map_err(|e| problem(ProblemCode::Internal, e.to_string()))
}

async fn show_metrics(State(http): State<Http>, headers: axum::http::HeaderMap) -> Response {
    // This route needs no token, so model names are included only for callers that may see all models.
    let (sources, names_models) = (http.metrics.clone(), http.policy.may_see_all(&headers));
    let mut gauges = vec![(
        "allowed_sources",
        "Number of --allow-source prefixes",
        http.allow.len() as u64,
    )];
    gauges.push(("store_evicts", "1 with --evict", http.store.evicts().into()));
    gauges.extend(http.tls.as_ref().map(|tls| {
        (
            "tls_certificate_expiry_timestamp_seconds",
            "When the TLS certificate, or one above it, first expires, in Unix time",
            tls.expiry().max(0) as u64,
        )
    }));
    let policy = http.policy.current().unwrap_or_default();
    let allow = http.allow.clone();
    match look(&http.limits.looks, move || {
        gauges.push((
            "broken_source_credentials",
            "Files of --source-credentials that are unreadable or have no complete login",
            allow.credentials().count_broken() as _,
        ));
        let inherited = policy
            .inherited_pins
            .iter()
            .filter(|pin| sources.store.root().join("pins").join(pin).exists());
        gauges.push((
            "inherited_links",
            "Links of pins that the current masters do not maintain on this node",
            inherited.count() as _,
        ));
        metrics::render(&sources, &gauges, names_models)
    })
    .await
    {
        Ok(Ok(text)) => (
            [(
                header::CONTENT_TYPE,
                "application/openmetrics-text; version=1.0.0; charset=utf-8",
            )],
            // Set `Date` explicitly, because `mooncakectl doctor` reads the node's clock from it, and hyper's cached
            // value stays in the future after the clock is set back.
            [(
                header::DATE,
                httpdate::fmt_http_date(std::time::SystemTime::now()),
            )],
            text,
        )
            .into_response(),
        Ok(Err(e)) => problem(
            ProblemCode::Internal,
            format!("the metrics cannot be written: {e}"),
        ),
        Err(response) => response,
    }
}

async fn holdings(State(http): State<Http>, Extension(caller): Extension<Caller>) -> Response {
    let store = http.store.clone();
    let read = look(&http.limits.looks, move || {
        let holdings: Vec<_> = store
            .holdings()
            .into_iter()
            .filter(|h| caller.sees(&h.model.model_id))
            .map(|h| {
                let local_path = match &h.state {
                    CopyState::Staged { local_path } => Some(local_path.to_string_lossy().into_owned()),
                    _ => None,
                };
                json!({
                    "model": h.model,
                    "generation": h.generation,
                    "manifest_digest": h.manifest_digest.to_string(),
                    "state": state_name(&h.state),
                    "verified_bytes": h.verified_bytes,
                    "verified_blocks": h.verified_blocks,
                    "root": h.seal.map(|s| s.root.to_string()),
                    "local_path": local_path,
                    "fence": { "recovery_epoch": h.fence.recovery_epoch, "attempt": h.fence.attempt },
                })
            })
            .collect();
        (holdings, store.free_bytes().ok(), store.capacity_bytes().ok())
    });
    match read.await {
        Ok((holdings, free_bytes, capacity_bytes)) => Json(json!({
            "node_id": http.node_id,
            "store_id": http.store.store_id(),
            "session": *http.metrics.status.borrow(),
            "free_bytes": free_bytes,
            "capacity_bytes": capacity_bytes,
            "holdings": holdings,
        }))
        .into_response(),
        Err(response) => response,
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ObjectQuery {
    model_id: String,
    revision: String,
    format: String,
    provider: String,
    key: String,
}

async fn object(
    State(http): State<Http>,
    Extension(caller): Extension<Caller>,
    Extension(connection): Extension<Connection>,
    query: Result<Query<ObjectQuery>, axum::extract::rejection::QueryRejection>,
) -> Response {
    let query = match query {
        Ok(Query(query)) => query,
        Err(e) => {
            let detail = format!(
                "{}; give model_id, revision, format, provider and key",
                e.body_text()
            );
            return problem(ProblemCode::InvalidParameter, detail);
        }
    };
    let key = query.key;
    let model = ModelRef {
        model_id: query.model_id,
        revision: query.revision,
        format: query.format,
        provider: query.provider,
    };
    if !caller.sees(&model.model_id) {
        return problem(
            ProblemCode::ModelNotFound,
            "this model's id is outside the token's scope",
        );
    }
    let Some(local_copy) = http.store.find(&model) else {
        return problem(
            ProblemCode::ModelNotFound,
            format!("this node has no copy of {model}"),
        );
    };
    let Ok(permit) = http.limits.objects.clone().try_acquire_owned() else {
        let mut busy = problem(
            ProblemCode::Overloaded,
            format!(
                "{} objects are being served; try again",
                http.store.resources().limits.object_reads()
            ),
        );
        busy.headers_mut()
            .insert(header::RETRY_AFTER, HeaderValue::from_static("1"));
        return busy;
    };
    let (copy, id) = (local_copy.clone(), key.clone());
    let find = move || {
        copy.note_use();
        (copy.object(&id), permit)
    };
    let (object, permit) = match spawn_blocking(find).await {
        Ok((Ok(Some(object)), permit)) => (object, permit),
        Ok((Ok(None), _)) => {
            return problem(
                ProblemCode::ObjectNotFound,
                format!("{model} has no object '{key}'"),
            );
        }
        Ok((Err(error), _)) => return problem(ProblemCode::Internal, error.to_string()),
        Err(error) => return problem(ProblemCode::Internal, error.to_string()),
    };
    // Scoped tokens get only published objects, because until the seal the bytes may come from a source that the token
    // must not read.
    if !object.held || (caller.scope.is_some() && !local_copy.is_published()) {
        return problem(
            ProblemCode::ObjectNotFound,
            format!(
                "this node does not hold all of object '{key}' of {model} yet; ask the masters at /api/v1/objects?key= for nodes that do"
            ),
        );
    }
    let download = Download {
        port: "http",
        model: &model,
        name: &key,
        range: object.range.clone(),
    };
    http.access_log.record(&caller, connection.peer, download);
    let len = object.range.end - object.range.start;
    let reader = Reader {
        copy: local_copy,
        blocks: object.blocks,
        range: object.range,
        _permit: permit,
    };
    let stream = futures_util::stream::try_unfold(reader, |mut reader| async move {
        let (reader, piece) = spawn_blocking(move || {
            let piece = reader.next();
            (reader, piece)
        })
        .await
        .map_err(io::Error::other)?;
        Ok::<_, io::Error>(piece?.map(|bytes| (bytes, reader)))
    });
    (
        [
            (header::CONTENT_TYPE, "application/octet-stream".to_owned()),
            (header::CONTENT_LENGTH, len.to_string()),
        ],
        Body::from_stream(stream),
    )
        .into_response()
}

/// Reads an object block by block.
struct Reader {
    copy: Arc<LocalCopy>,
    blocks: std::ops::Range<u32>,
    /// The object's byte range within its file.
    range: std::ops::Range<u64>,
    _permit: OwnedSemaphorePermit,
}

impl Reader {
    fn next(&mut self) -> io::Result<Option<Bytes>> {
        let Some(block) = self.blocks.next() else {
            return Ok(None);
        };
        let bytes = Bytes::from(self.copy.read_verified(block)?);
        let offset = self.copy.blocks().locate(block).map_or(0, |range| range.offset);
        let within = |at: u64| at.saturating_sub(offset).min(bytes.len() as u64) as usize;
        Ok(Some(
            bytes.slice(within(self.range.start)..within(self.range.end)),
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn hung_disk_call_keeps_its_permit_after_its_caller_is_dropped() {
        let turns = Arc::new(Semaphore::new(MAX_LOOKS));
        let (begun, begins) = tokio::sync::oneshot::channel();
        let (release, gate) = std::sync::mpsc::channel::<()>();
        let hung = look(&turns, move || {
            begun.send(()).unwrap();
            let _ = gate.recv();
        });
        tokio::select! {
            _ = hung => panic!("the gate is closed"),
            begun = begins => begun.unwrap(),
        }
        assert_eq!(turns.available_permits(), MAX_LOOKS - 1);
        drop(release);
        let all = turns.acquire_many(MAX_LOOKS as u32);
        let all = tokio::time::timeout(Duration::from_secs(60), all).await;
        assert!(all.expect("it ends with the look").is_ok());
    }
}
