//! The accept loop of an HTTP port. It limits the number of connections, and closes idle and slow ones.
//!
//! A port speaks HTTP/1.1. With [`Limits::http2_streams`] it also serves a caller that opens with HTTP/2's preface. TLS
//! never offers HTTP/2, so only a caller that was configured for it uses it.
//!
//! # Guaranteed
//! - At most [`Limits::connections`] are open, and each HTTP/2 request counts as one more. Further connections wait in
//!   the kernel's queue, and further HTTP/2 requests are reset.
//! - An HTTP/1.1 connection is closed unless it sends a complete request head within [`Limits::head`] of its start or its
//!   last response. An HTTP/2 connection takes no more requests after that long without one, and is closed after twice as long.
//! - A connection is closed, and its requests dropped, once it falls [`Limits::write`] behind reading its responses at
//!   [`LEAST_BYTES_PER_S`].
//!
//! # Not guaranteed
//! - A time limit for a request's body, or for producing a response. Handlers must set these.

mod arrival;

pub use arrival::Arrival;

use arrival::ArrivalClock;
use hyper::{
    Request, Response, Version,
    body::{Body, Incoming},
    service::service_fn,
};
use hyper_util::{
    rt::{TokioExecutor, TokioIo, TokioTimer},
    server::conn::auto,
};
use mooncake_tls::{Stream, Tls};
use std::{
    error::Error,
    io::{self, IoSlice},
    net::SocketAddr,
    pin::{Pin, pin},
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf},
    net::{TcpListener, TcpStream},
    sync::{Semaphore, TryAcquireError, watch},
    time::{Instant, Sleep, timeout},
};
use tower::{BoxError, ServiceExt as _};

/// The maximum size of a request's head.
const MAX_HEAD_BYTES: usize = 64 << 10;
/// The minimum rate at which a caller must send a body or read a response: about 1 Mbit/s, a poor link between sites. A
/// slower caller would occupy a connection that others need.
pub const LEAST_BYTES_PER_S: u64 = 128 << 10;
/// The pause after a failed accept, which usually means that no file descriptor is left.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// A request extension that describes the request's connection.
#[derive(Clone, Copy, Debug)]
pub struct Connection {
    /// The caller's address.
    pub peer: SocketAddr,
    /// The address that the caller connected to.
    pub local: SocketAddr,
    /// Whether the connection is encrypted.
    pub is_tls: bool,
}

impl Connection {
    /// Fails if the caller has already reset the connection.
    pub fn of(stream: &Stream) -> io::Result<Self> {
        Ok(Self {
            peer: stream.socket().peer_addr()?,
            local: stream.socket().local_addr()?,
            is_tls: stream.is_tls(),
        })
    }
}

/// The limits of one HTTP port.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// The maximum number of open connections.
    pub connections: usize,
    /// The timeout for a request's head, and so for an idle connection.
    pub head: Duration,
    /// How long writes to a client may be blocked in total. A client that reads faster than [`LEAST_BYTES_PER_S`] earns
    /// that time back.
    pub write: Duration,
    /// The maximum number of concurrent requests on one HTTP/2 connection. `None` serves only HTTP/1.1.
    pub http2_streams: Option<u32>,
}

/// Serves on `listener` until `stop` completes, and then finishes the requests in progress. Dropping this future closes
/// their connections, so the caller can limit that wait.
pub async fn serve<S, B>(listener: TcpListener, service: S, limits: Limits, stop: impl Future<Output = ()>)
where
    S: tower::Service<Request<Incoming>, Response = Response<B>, Error = !> + Clone + Send + 'static,
    S::Future: Send,
    B: Body + Send + 'static,
    B::Data: Send,
    B::Error: Into<Box<dyn Error + Send + Sync>>,
{
    serve_with(listener, None, service, limits, stop).await;
}

/// [`serve`], with HTTPS if `tls` is set.
pub async fn serve_with<S, B>(
    listener: TcpListener,
    tls: Option<Tls>,
    service: S,
    limits: Limits,
    stop: impl Future<Output = ()>,
) where
    S: tower::Service<Request<Incoming>, Response = Response<B>, Error = !> + Clone + Send + 'static,
    S::Future: Send,
    B: Body + Send + 'static,
    B::Data: Send,
    B::Error: Into<Box<dyn Error + Send + Sync>>,
{
    let open = Arc::new(Semaphore::new(limits.connections));
    let mut tasks = tokio::task::JoinSet::new();
    // Dropping `running` tells the connections to shut down.
    let (running, ending) = watch::channel(());
    let mut stop = pin!(stop);
    loop {
        while tasks.try_join_next().is_some() {}
        let slot = tokio::select! {
            slot = open.clone().acquire_owned() => slot.expect("never closed"),
            () = &mut stop => break,
        };
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            () = &mut stop => break,
        };
        let (stream, from) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::warn!(%error, "cannot accept an HTTP connection");
                tokio::time::sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        // Responses are small, so send them immediately. A failure here only adds latency.
        let _ = stream.set_nodelay(true);
        let (service, tls, open, mut ending) = (service.clone(), tls.clone(), open.clone(), ending.clone());
        tasks.spawn(async move {
            let _slot = slot;
            let opened = tokio::select! {
                biased;
                opened = timeout(limits.head, TimedStream::open(stream, tls, limits.write)) => opened,
                _ = ending.changed() => return,
            };
            let served = async {
                let stream = opened.map_err(BoxError::from)??;
                serve_connection(stream, service, limits, open, ending).await
            };
            if let Err(error) = served.await {
                // Callers often disconnect, so log this only at debug level.
                tracing::debug!(%from, %error, "an HTTP connection ended");
            }
        });
    }
    drop(running);
    while tasks.join_next().await.is_some() {}
}

/// Serves one connection until it closes. `open` has the port's free connection slots, and `ending` signals shutdown.
async fn serve_connection<S, B>(
    stream: TimedStream,
    service: S,
    limits: Limits,
    open: Arc<Semaphore>,
    mut ending: watch::Receiver<()>,
) -> Result<(), BoxError>
where
    S: tower::Service<Request<Incoming>, Response = Response<B>, Error = !> + Clone + Send + 'static,
    S::Future: Send,
    B: Body + Send + 'static,
    B::Data: Send,
    B::Error: Into<Box<dyn Error + Send + Sync>>,
{
    let (connection, arrival) = (Connection::of(&stream.stream)?, stream.arrivals.subscribe());
    let (begun, requests) = watch::channel(Version::default());
    let service = service_fn(move |mut request: Request<Incoming>| {
        begun.send_replace(request.version());
        request.extensions_mut().insert(connection);
        request.extensions_mut().insert(*arrival.borrow());
        let slot = (request.version() == Version::HTTP_2).then(|| open.clone().try_acquire_owned());
        let response = service.clone().oneshot(request);
        async move {
            let _slot = slot.transpose()?;
            let Ok(response) = response.await;
            Ok::<_, TryAcquireError>(response)
        }
    });
    let mut builder = auto::Builder::new(TokioExecutor::new());
    builder
        .http1()
        .timer(TokioTimer::new())
        .header_read_timeout(limits.head)
        .max_buf_size(MAX_HEAD_BYTES);
    match limits.http2_streams {
        Some(streams) => {
            builder
                .http2()
                .max_concurrent_streams(streams)
                // Allow many resets, because a load balancer cancels all the requests that it has sent to a stalled
                // process.
                .max_pending_accept_reset_streams(streams as usize)
                .max_header_list_size(MAX_HEAD_BYTES as u32)
                .initial_connection_window_size(MAX_HEAD_BYTES as u32);
        }
        None => builder = builder.http1_only(),
    }
    let mut served = pin!(builder.serve_connection(TokioIo::new(stream), service));
    let grace = tokio::select! {
        result = served.as_mut() => return result,
        () = idle(requests, limits.head) => limits.head,
        _ = ending.changed() => Duration::MAX,
    };
    served.as_mut().graceful_shutdown();
    timeout(grace, served).await?
}

/// Returns once no request has begun for `time`. Never returns after an HTTP/1 request, because hyper then has its own timer.
async fn idle(mut requests: watch::Receiver<Version>, time: Duration) {
    while let Ok(Ok(())) = timeout(time, requests.changed()).await {
        if *requests.borrow() != Version::HTTP_2 {
            std::future::pending().await
        }
    }
}

/// Completes the TLS handshake. A plaintext caller is told to use HTTPS if that is required.
pub async fn secure(socket: TcpStream, tls: Option<Tls>) -> io::Result<Stream> {
    let Some(tls) = tls else { return Ok(socket.into()) };
    let mut stream = tls.accept_http(socket).await?;
    if stream.is_tls() || !tls.is_required() {
        return Ok(stream);
    }
    const DETAIL: &str = "this port requires TLS. Use https:// and the cluster's ca.crt";
    let body = serde_json::json!({"status": 400, "code": "tls_required", "detail": DETAIL}).to_string();
    let response = format!(
        "HTTP/1.1 400 Bad Request\r\ncontent-type: {}\r\ncontent-length: {}\r\nconnection: close\r\n\r\n{body}",
        crate::api::PROBLEM_JSON,
        body.len()
    );
    stream.write_all(response.as_bytes()).await?;
    stream.shutdown().await?;
    // Closing with unread input would reset the connection and could discard the response.
    tokio::io::copy(&mut stream.take(MAX_HEAD_BYTES as u64), &mut tokio::io::sink()).await?;
    Err(io::Error::other(DETAIL))
}

/// How much longer writes to a client may be blocked. Each byte written earns the time that it takes at the minimum
/// rate. The budget never exceeds `max`, so a fast start does not allow hours of slow reading.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct WriteBudget {
    max: Duration,
    left: Duration,
}

impl WriteBudget {
    fn new(max: Duration) -> Self {
        Self { max, left: max }
    }

    fn waited(&mut self, time: Duration) {
        self.left = self.left.saturating_sub(time);
    }

    fn wrote(&mut self, bytes: usize) {
        let earned = Duration::from_secs_f64(bytes as f64 / LEAST_BYTES_PER_S as f64);
        self.left = (self.left + earned).min(self.max);
    }
}

/// A stream that notes when its requests arrive, and whose writes time out when its [`WriteBudget`] is spent.
struct TimedStream {
    stream: Stream,
    arrivals: ArrivalClock,
    budget: WriteBudget,
    /// When the current write became blocked. `timer` runs while this is set.
    waiting: Option<Instant>,
    timer: Pin<Box<Sleep>>,
}

impl TimedStream {
    /// Waits for the caller's first bytes, and completes the TLS handshake if there is one.
    async fn open(socket: TcpStream, tls: Option<Tls>, max_blocked: Duration) -> io::Result<Self> {
        socket.readable().await?;
        let first_bytes = Arrival::of_latest_data(&socket);
        let stream = secure(socket, tls).await?;
        let handshake = if stream.is_tls() {
            first_bytes.0.elapsed()
        } else {
            Duration::ZERO
        };
        Ok(Self {
            stream,
            arrivals: ArrivalClock::new(handshake),
            budget: WriteBudget::new(max_blocked),
            waiting: None,
            timer: Box::pin(tokio::time::sleep(max_blocked)),
        })
    }

    /// Applies the write timeout to a flush. TLS buffers writes, so a flush can also wait for the client.
    fn flushed(&mut self, cx: &mut Context<'_>, step: Poll<io::Result<()>>) -> Poll<io::Result<()>> {
        if !self.stream.is_tls() {
            return step;
        }
        self.written(cx, step.map_ok(|()| 0)).map_ok(drop)
    }

    fn written(&mut self, cx: &mut Context<'_>, step: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        if let Poll::Ready(taken) = &step {
            if let Some(since) = self.waiting.take() {
                self.budget.waited(since.elapsed());
            }
            let bytes = *taken.as_ref().unwrap_or(&0);
            self.budget.wrote(bytes);
            self.arrivals.wrote(bytes);
            return step;
        }
        if self.waiting.is_none() {
            let now = Instant::now();
            self.waiting = Some(now);
            self.timer.as_mut().reset(now + self.budget.left);
        }
        ready!(self.timer.as_mut().poll(cx));
        Poll::Ready(Err(io::ErrorKind::TimedOut.into()))
    }
}

impl AsyncRead for TimedStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let (waiting, filled) = (
            self.arrivals.before_read(self.stream.socket()),
            buf.filled().len(),
        );
        ready!(Pin::new(&mut self.stream).poll_read(cx, buf))?;
        if let Some(arrival) = waiting.filter(|_| buf.filled().len() > filled) {
            self.arrivals.begin_request(arrival);
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for TimedStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let step = Pin::new(&mut self.stream).poll_write(cx, buf);
        self.written(cx, step)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let step = Pin::new(&mut self.stream).poll_write_vectored(cx, bufs);
        self.written(cx, step)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let step = Pin::new(&mut self.stream).poll_flush(cx);
        self.flushed(cx, step)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let step = Pin::new(&mut self.stream).poll_shutdown(cx);
        self.flushed(cx, step)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hyper::body::Frame;
    use prost::bytes::Bytes;
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        sync::{mpsc, oneshot},
        task::JoinHandle,
    };

    const SHORT: Duration = Duration::from_millis(50);
    /// Only a failing test waits this long.
    const LONG: Duration = Duration::from_secs(60);

    /// A response body of `rest` bytes, which reports when it is dropped.
    struct TestBody {
        rest: u64,
        gone: mpsc::UnboundedSender<()>,
    }

    impl Body for TestBody {
        type Data = Bytes;
        type Error = !;
        fn poll_frame(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
        ) -> Poll<Option<Result<Frame<Bytes>, !>>> {
            if self.rest == 0 {
                return Poll::Ready(None);
            }
            let len = self.rest.min(1 << 20);
            self.rest -= len;
            Poll::Ready(Some(Ok(Frame::data(vec![b'o'; len as usize].into()))))
        }
    }

    impl Drop for TestBody {
        fn drop(&mut self) {
            let _ = self.gone.send(());
        }
    }

    struct Port {
        address: SocketAddr,
        gone: mpsc::UnboundedReceiver<()>,
        stop: oneshot::Sender<()>,
        ended: JoinHandle<()>,
    }

    async fn start(connections: usize, head: Duration, write: Duration) -> Port {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (gone_tx, gone) = mpsc::unbounded_channel();
        let service = tower::service_fn(move |request: Request<Incoming>| {
            let gone = gone_tx.clone();
            async move {
                let rest = match request.uri().path() {
                    "/endless" => u64::MAX,
                    "/never" => std::future::pending().await,
                    _ => 2,
                };
                Ok::<_, !>(Response::new(TestBody { rest, gone }))
            }
        });
        let limits = Limits {
            connections,
            head,
            write,
            http2_streams: Some(8),
        };
        let (stop, stopped) = oneshot::channel::<()>();
        let ended = tokio::spawn(serve(listener, service, limits, async {
            let _ = stopped.await;
        }));
        Port {
            address,
            gone,
            stop,
            ended,
        }
    }

    async fn within<T>(what: impl Future<Output = T>) -> T {
        tokio::time::timeout(LONG, what).await.expect("in time")
    }

    /// Sends `request` and reads until the port closes the connection.
    async fn exchange(address: SocketAddr, request: &str) -> String {
        let mut stream = TcpStream::connect(address).await.unwrap();
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut answer = Vec::new();
        // The port may close or reset the connection.
        let _ = stream.read_to_end(&mut answer).await;
        String::from_utf8(answer).unwrap()
    }

    const LAST: &str = "GET / HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n";

    #[tokio::test]
    async fn response_is_dropped_when_client_stops_reading() {
        let mut port = start(4, LONG, SHORT).await;
        let mut client = TcpStream::connect(port.address).await.unwrap();
        client
            .write_all(b"GET /endless HTTP/1.1\r\nHost: x\r\n\r\n")
            .await
            .unwrap();
        assert_eq!(within(port.gone.recv()).await, Some(()));
        drop(client);
    }

    #[test]
    fn write_timeout_expires_only_if_the_client_reads_below_the_minimum_rate() {
        let max = Duration::from_secs(30);
        let second = Duration::from_secs(1);
        // Seconds until a client that reads `bytes_per_s` once a second times out, if it ever does.
        let lasts = |bytes_per_s: u64| {
            let mut budget = WriteBudget::new(max);
            (1..100_000).find(|_| {
                budget.waited(second);
                let over = budget.left.is_zero();
                budget.wrote(bytes_per_s as usize);
                over
            })
        };
        assert_eq!(lasts(0), Some(30));
        // Reading a byte every second gains almost nothing.
        assert_eq!(lasts(1), Some(31));
        std::assert_matches!(lasts(LEAST_BYTES_PER_S / 2), Some(58..=60));
        assert_eq!(lasts(LEAST_BYTES_PER_S), None);
        let mut budget = WriteBudget::new(max);
        budget.wrote(1 << 40);
        assert_eq!(budget.left, max, "no credit for later");
    }

    #[tokio::test]
    async fn slow_request_head_times_out_and_frees_its_connection() {
        let port = start(1, SHORT, LONG).await;
        let mut slow = TcpStream::connect(port.address).await.unwrap();
        slow.write_all(b"GET / HTTP/1.1\r\nX: ").await.unwrap();
        // This client sends continuously, but never completes the head.
        let trickle = async {
            while slow.write_all(b"y").await.is_ok() {
                tokio::time::sleep(SHORT / 10).await;
            }
        };
        let waits = exchange(port.address, LAST);
        let ((), answer) = within(async { tokio::join!(trickle, waits) }).await;
        assert!(answer.contains("\r\noo\r\n"), "{answer}");
    }

    #[tokio::test]
    async fn idle_connections_are_closed_before_and_after_a_request() {
        let port = start(1, SHORT, LONG).await;
        let silent = TcpStream::connect(port.address).await.unwrap();
        let kept = within(exchange(port.address, "GET / HTTP/1.1\r\nHost: x\r\n\r\n")).await;
        assert!(kept.contains("200 OK"), "{kept}");
        let answer = within(exchange(port.address, LAST)).await;
        assert!(answer.contains("\r\noo\r\n"), "{answer}");
        drop(silent);
    }

    type Http2Sender = hyper::client::conn::http2::SendRequest<String>;

    /// Opens an HTTP/2 connection. The task ends when the connection closes.
    async fn connect_http2(address: SocketAddr) -> (Http2Sender, JoinHandle<hyper::Result<()>>) {
        let stream = TokioIo::new(TcpStream::connect(address).await.unwrap());
        let handshake = hyper::client::conn::http2::handshake(TokioExecutor::new(), stream);
        let (sender, connection) = handshake.await.unwrap();
        (sender, tokio::spawn(connection))
    }

    fn get(path: &str) -> Request<String> {
        Request::get(format!("http://x{path}"))
            .body(String::new())
            .unwrap()
    }

    #[tokio::test]
    async fn http2_requests_count_against_the_connection_limit() {
        // The accept loop holds one slot, and the connection another.
        let port = start(4, LONG, LONG).await;
        let (mut sender, _connection) = connect_http2(port.address).await;
        let _first = sender.send_request(get("/never"));
        assert_eq!(within(sender.send_request(get("/"))).await.unwrap().status(), 200);
        let _second = sender.send_request(get("/never"));
        within(sender.send_request(get("/"))).await.unwrap_err();
    }

    #[tokio::test]
    async fn http2_connection_without_new_requests_is_closed_despite_an_unread_response() {
        let mut port = start(4, 10 * SHORT, LONG).await;
        let (mut sender, _connection) = connect_http2(port.address).await;
        let _unread = within(sender.send_request(get("/endless"))).await.unwrap();
        assert_eq!(within(port.gone.recv()).await, Some(()));
    }

    #[tokio::test]
    async fn shutdown_waits_for_responses_in_progress() {
        let mut port = start(4, LONG, LONG).await;
        let _idle = TcpStream::connect(port.address).await.unwrap();
        let mut busy = TcpStream::connect(port.address).await.unwrap();
        busy.write_all(b"GET /endless HTTP/1.1\r\nHost: x\r\n\r\n")
            .await
            .unwrap();
        let mut first = [0; 8];
        busy.read_exact(&mut first).await.unwrap();
        port.stop.send(()).unwrap();
        // The response in progress continues.
        let mut more = vec![0; 64 << 20];
        within(busy.read_exact(&mut more)).await.unwrap();
        assert!(!port.ended.is_finished());
        drop(busy);
        within(port.gone.recv()).await.unwrap();
        within(port.ended).await.unwrap();
    }
}
