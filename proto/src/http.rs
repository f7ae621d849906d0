//! The accept loop of an HTTP/1.1 port. It limits the number of connections, and closes idle and slow ones.
//!
//! # Guaranteed
//! - At most [`Limits::connections`] are open. More wait in the kernel's queue.
//! - A connection is closed unless it sends a complete request head within [`Limits::head`] of its start or its last
//!   response.
//! - A connection is closed, and its request dropped, once it falls [`Limits::write`] behind reading its responses at
//!   [`LEAST_BYTES_PER_S`].
//!
//! # Not guaranteed
//! - A time limit for a request's body, or for producing a response. Handlers must set these.

use hyper::{
    Request, Response,
    body::{Body, Incoming},
    server::conn::http1,
};
use hyper_util::{
    rt::{TokioIo, TokioTimer},
    service::TowerToHyperService,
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
    sync::{Semaphore, watch},
    time::{Instant, Sleep},
};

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
    /// How long writes to a client may be blocked in total. Reading faster than [`LEAST_BYTES_PER_S`] earns that time
    /// back.
    pub write: Duration,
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
        let (service, tls, mut ending) = (service.clone(), tls.clone(), ending.clone());
        tasks.spawn(async move {
            let _slot = slot;
            let secured = tokio::select! {
                biased;
                secured = tokio::time::timeout(limits.head, secure(stream, tls)) => secured,
                _ = ending.changed() => return,
            };
            let secured = secured.unwrap_or_else(|late| Err(late.into()));
            let (connection, stream) = match secured.and_then(|stream| Ok((Connection::of(&stream)?, stream)))
            {
                Ok(both) => both,
                Err(error) => return tracing::debug!(%from, %error, "refused an HTTP connection"),
            };
            let service = tower::ServiceExt::map_request(service, move |mut request: Request<Incoming>| {
                request.extensions_mut().insert(connection);
                request
            });
            let connection = http1::Builder::new()
                .timer(TokioTimer::new())
                .header_read_timeout(limits.head)
                .max_buf_size(MAX_HEAD_BYTES)
                .serve_connection(
                    TokioIo::new(TimedStream::new(stream, limits.write)),
                    TowerToHyperService::new(service),
                );
            let mut connection = pin!(connection);
            let served = tokio::select! {
                served = connection.as_mut() => served,
                _ = ending.changed() => {
                    connection.as_mut().graceful_shutdown();
                    connection.await
                }
            };
            if let Err(error) = served {
                // Callers often disconnect, so this is no warning.
                tracing::debug!(%error, "an HTTP connection ended");
            }
        });
    }
    drop(running);
    while tasks.join_next().await.is_some() {}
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

/// A stream whose writes time out when its [`WriteBudget`] is spent.
struct TimedStream {
    stream: Stream,
    budget: WriteBudget,
    /// When the current write became blocked. `timer` runs while this is set.
    waiting: Option<Instant>,
    timer: Pin<Box<Sleep>>,
}

impl TimedStream {
    fn new(stream: Stream, max: Duration) -> Self {
        Self {
            stream,
            budget: WriteBudget::new(max),
            waiting: None,
            timer: Box::pin(tokio::time::sleep(max)),
        }
    }

    /// TLS buffers writes, so a flush can wait for the client too.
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
            self.budget.wrote(*taken.as_ref().unwrap_or(&0));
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
        Pin::new(&mut self.stream).poll_read(cx, buf)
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
            let rest = if request.uri().path() == "/endless" {
                u64::MAX
            } else {
                2
            };
            let gone = gone_tx.clone();
            async move { Ok::<_, !>(Response::new(TestBody { rest, gone })) }
        });
        let limits = Limits {
            connections,
            head,
            write,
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
    fn write_budget_runs_out_below_the_minimum_rate() {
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
