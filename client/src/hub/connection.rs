//! HTTP/1.1 for the hub port. It does not use hyper, which offers no interim responses.

use super::{
    Hub,
    reply::{Body, Reply},
};
use axum::http::{Method, Request, StatusCode, Version, header};
use bytes::{Buf, Bytes, BytesMut};
use futures_util::FutureExt;
use mooncake_proto::http::{Connection, secure};
use mooncake_tls::{Stream, Tls};
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    io,
    sync::Arc,
    time::{Duration, Instant},
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    sync::oneshot,
    task::JoinSet,
    time::{sleep, timeout},
};

const MAX_CONNECTIONS: usize = 1024;
/// At the connection limit, a new connection replaces one that has had no request for this long.
const MIN_IDLE: Duration = Duration::from_millis(500);
/// The maximum size of a request, head and body together.
const MAX_REQUEST_BYTES: usize = 256 << 10;
const MAX_HEADERS: usize = 100;
/// The timeout for a TLS handshake, for a whole request including the idle time before it, and for each write.
pub(super) const TIMEOUT: Duration = Duration::from_secs(60);
/// The interval between keepalive responses. `huggingface_hub` gives up after 10 s of silence.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
/// The interim response that keeps a client waiting. It is 100 instead of 102, because Python's `http.client` skips
/// only that status.
const KEEPALIVE: &[u8] = b"HTTP/1.1 100 Continue\r\n\r\n";
/// Substrings of the user agents that are known to accept interim responses. Python's own client sends no user agent.
const PATIENT_AGENTS: [&str; 4] = ["hf_hub/", "python", "curl/", "llama-cpp"];
/// `huggingface_hub` 0.x uses `http.client`, which accepts 100 interim responses. A redirect restarts its count.
/// Its limit on redirects ends the wait after almost 4 hours.
const LEGACY_KEEPALIVES: usize = 90;
/// How long a Node.js client is kept waiting. It rejects interim responses, and waits 300 s for a final one.
/// It is then redirected, and its limit on redirects ends the wait after about 90 minutes.
const FETCH_WAIT: Duration = Duration::from_secs(280);
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// The connections that wait for a request, oldest first.
#[derive(Default)]
struct Idle(Mutex<BTreeMap<(Instant, u64), oneshot::Sender<()>>>);

impl Idle {
    /// Runs `wait` while the connection counts as idle. Fails if it is closed meanwhile to admit a new connection.
    async fn during<T>(&self, wait: impl Future<Output = io::Result<T>>) -> io::Result<T> {
        let (key, (close, closed)) = ((Instant::now(), rand::random()), oneshot::channel());
        self.0.lock().insert(key, close);
        let result = tokio::select! {
            biased;
            result = timeout(TIMEOUT, wait) => result.unwrap_or_else(|late| Err(late.into())),
            _ = closed => Err(io::Error::other("closed for a new connection")),
        };
        self.0.lock().remove(&key);
        result
    }

    fn close_oldest(&self) {
        let mut idle = self.0.lock();
        let oldest = idle
            .first_entry()
            .filter(|entry| entry.key().0.elapsed() >= MIN_IDLE);
        drop(oldest.map(|entry| entry.remove()));
    }
}

pub(super) fn agent(request: &Request<Bytes>) -> String {
    let agent = request.headers().get(header::USER_AGENT);
    agent
        .and_then(|agent| agent.to_str().ok())
        .unwrap_or_default()
        .to_ascii_lowercase()
}

/// How to keep a client waiting: whether it gets interim responses, and after how long it is redirected so that it
/// retries.
fn patience(request: &Request<Bytes>) -> (bool, Duration) {
    let agent = agent(request);
    let is_patient = agent.is_empty() || PATIENT_AGENTS.iter().any(|known| agent.contains(known));
    let preference = request
        .headers()
        .get("prefer")
        .and_then(|value| value.to_str().ok());
    if let Some(wait_s) = preference.and_then(|text| text.strip_prefix("wait=")?.parse().ok()) {
        (false, Duration::from_secs(wait_s).max(KEEPALIVE_INTERVAL))
    } else if request.headers().contains_key("sec-fetch-mode") {
        (false, FETCH_WAIT)
    } else if agent.contains("hf_hub/0.") {
        (true, KEEPALIVE_INTERVAL * LEGACY_KEEPALIVES as u32)
    } else {
        (is_patient && request.version() == Version::HTTP_11, Duration::MAX)
    }
}

impl Hub {
    /// Dropping the future closes all connections; clients resume with a range request.
    pub(crate) async fn serve(self: Arc<Self>, listener: TcpListener, tls: Option<Tls>) {
        let (mut connections, idle) = (JoinSet::new(), Arc::new(Idle::default()));
        let log = |ended| {
            if let Some(Ok(Err::<(), io::Error>(error))) = ended {
                tracing::debug!(%error, "a hub connection ended");
            }
        };
        loop {
            let socket = tokio::select! {
                ended @ Some(_) = connections.join_next() => {
                    log(ended);
                    continue;
                }
                accepted = listener.accept() => match accepted {
                    Ok((socket, _)) => socket,
                    Err(error) => {
                        tracing::warn!(%error, "cannot accept a hub connection");
                        idle.close_oldest();
                        sleep(ACCEPT_PAUSE).await;
                        continue;
                    }
                },
            };
            while connections.len() >= MAX_CONNECTIONS {
                idle.close_oldest();
                log(timeout(ACCEPT_PAUSE, connections.join_next())
                    .await
                    .unwrap_or(None));
            }
            connections.spawn(self.clone().connection(socket, tls.clone(), idle.clone()).boxed());
        }
    }

    /// Handles a request, and keeps the client waiting until the response is ready. Data that it sends meanwhile goes
    /// into `buffer`.
    async fn respond(
        self: &Arc<Self>,
        connection: &Connection,
        request: &Request<Bytes>,
        stream: &mut Stream,
        buffer: &mut BytesMut,
    ) -> io::Result<Reply> {
        let (started, (takes_keepalives, limit)) = (Instant::now(), patience(request));
        let mut reply = std::pin::pin!(self.handle(connection, request));
        while started.elapsed() < limit {
            if let Ok(Ok(reply) | Err(reply)) = timeout(KEEPALIVE_INTERVAL, &mut reply).await {
                return Ok(reply);
            }
            if takes_keepalives {
                write(stream, KEEPALIVE).await?;
            } else if buffer.len() < MAX_REQUEST_BYTES
                && let Some(Ok(0) | Err(_)) = stream.read_buf(buffer).now_or_never()
            {
                return Err(io::ErrorKind::ConnectionAborted.into());
            }
        }
        let target = request
            .uri()
            .path_and_query()
            .map_or("", |target| target.as_str());
        let location = match request.headers().contains_key("prefer") {
            // A relative URL also works below a proxy's path prefix, but `huggingface_hub` cannot resolve one.
            true => format!(
                "./{}",
                target
                    .get(request.uri().path().rfind('/').map_or(0, |at| at + 1)..)
                    .unwrap_or_default()
            ),
            false => format!("/{}", target.trim_start_matches('/')),
        };
        let reply = Reply::new(StatusCode::TEMPORARY_REDIRECT, Body::Bytes(Vec::new()));
        Ok(reply.header("location", location).header("retry-after", "0"))
    }

    async fn connection(
        self: Arc<Self>,
        socket: TcpStream,
        tls: Option<Tls>,
        idle: Arc<Idle>,
    ) -> io::Result<()> {
        socket.set_nodelay(true)?;
        let mut stream = idle.during(secure(socket, tls)).await?;
        let connection = Connection::of(&stream)?;
        let mut buffer = BytesMut::new();
        let mut close = false;
        while !close {
            let (reply, head_only) = match idle.during(read(&mut stream, &mut buffer)).await? {
                Ok(request) => {
                    close = request.version() == Version::HTTP_10
                        || request
                            .headers()
                            .get(header::CONNECTION)
                            .is_some_and(|v| v.as_bytes().eq_ignore_ascii_case(b"close"));
                    (
                        self.respond(&connection, &request, &mut stream, &mut buffer)
                            .await?,
                        request.method() == Method::HEAD,
                    )
                }
                Err(refusal) => {
                    close = true;
                    (refusal, false)
                }
            };
            write(&mut stream, reply.head(close).as_bytes()).await?;
            match reply.body {
                _ if head_only => {}
                Body::Omitted(_) => {}
                Body::Bytes(bytes) => write(&mut stream, &bytes).await?,
                Body::File(file) => file.send(&self, &mut stream).await?,
            }
        }
        idle.during(async {
            stream.shutdown().await?;
            // Unread input would reset the connection before the client has the response.
            tokio::io::copy(&mut stream, &mut tokio::io::sink())
                .await
                .map(drop)
        })
        .await
    }
}

pub(super) async fn write(stream: &mut Stream, bytes: &[u8]) -> io::Result<()> {
    timeout(TIMEOUT, stream.write_all(bytes)).await??;
    timeout(TIMEOUT, stream.flush()).await?
}

async fn read(stream: &mut Stream, buffer: &mut BytesMut) -> io::Result<Result<Request<Bytes>, Reply>> {
    loop {
        if let Some(request) = parse(buffer).transpose() {
            return Ok(request);
        }
        buffer.reserve(4096);
        if stream.read_buf(buffer).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
}

/// Takes one request from `buffer`, if it is complete.
fn parse(buffer: &mut BytesMut) -> Result<Option<Request<Bytes>>, Reply> {
    let too_large = || {
        Reply::error(
            StatusCode::PAYLOAD_TOO_LARGE,
            format!("a request is limited to {MAX_REQUEST_BYTES} bytes"),
        )
    };
    let mut headers = [httparse::EMPTY_HEADER; MAX_HEADERS];
    let mut head = httparse::Request::new(&mut headers);
    let head_bytes = match head.parse(buffer).map_err(Reply::malformed)? {
        httparse::Status::Complete(bytes) => bytes,
        httparse::Status::Partial if buffer.len() > MAX_REQUEST_BYTES => return Err(too_large()),
        httparse::Status::Partial => return Ok(None),
    };
    let builder = Request::builder()
        .method(head.method.unwrap_or_default())
        .uri(head.path.unwrap_or_default())
        .version(if head.version == Some(0) {
            Version::HTTP_10
        } else {
            Version::HTTP_11
        });
    let builder = head.headers.iter().fold(builder, |builder, header| {
        builder.header(header.name, header.value)
    });
    let request = builder.body(()).map_err(Reply::malformed)?;
    if request.headers().contains_key(header::TRANSFER_ENCODING) {
        return Err(Reply::error(
            StatusCode::LENGTH_REQUIRED,
            "send Content-Length instead of Transfer-Encoding",
        ));
    }
    let body_bytes: usize = match Vec::from_iter(request.headers().get_all(header::CONTENT_LENGTH))[..] {
        [] => 0,
        [length] if length.as_bytes().iter().all(u8::is_ascii_digit) => length
            .to_str()
            .unwrap_or_default()
            .parse()
            .map_err(Reply::malformed)?,
        _ => return Err(Reply::malformed("invalid Content-Length")),
    };
    match head_bytes.saturating_add(body_bytes) {
        total if total > MAX_REQUEST_BYTES => Err(too_large()),
        total if total > buffer.len() => Ok(None),
        _ => {
            buffer.advance(head_bytes);
            Ok(Some(request.map(|()| buffer.split_to(body_bytes).freeze())))
        }
    }
}

/// Fuzz target: parses every request in the data, with its route and range.
pub(crate) fn fuzz(data: &[u8]) {
    let mut buffer = BytesMut::from(data);
    while let Ok(Some(request)) = parse(&mut buffer) {
        let _ = (super::Route::parse(&request), patience(&request));
        let header = request
            .headers()
            .get(header::RANGE)
            .and_then(|range| range.to_str().ok());
        for size in [0, 100, u64::MAX] {
            let range = header.and_then(|header| super::file::parse_range(header, size));
            assert!(range.is_none_or(|range| range.is_empty() || range.end <= size));
        }
    }
}
