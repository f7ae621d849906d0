//! Sends requests, with retries and failover.

use crate::{
    Credentials, Error, Result,
    http::{clients, describe, is_loopback, is_untrusted, resolve},
};
use mooncake_proto::{
    LISTING_TIMEOUT,
    api::{Problem, ProblemCode, STILL_LISTING},
    text::{chain, escape},
};
use mooncake_runtime::backoff;
use reqwest::{Method, StatusCode};
use serde::{Serialize, de::DeserializeOwned};
use std::{
    any::Any,
    sync::atomic::{AtomicBool, AtomicUsize, Ordering},
    time::{Duration, Instant},
};
use url::Url;

/// The number of passes over the endpoints: enough to outlast an election.
const ROUNDS: u32 = 5;
/// The pause after the first pass over the endpoints. It doubles after each further pass.
const ROUND_PAUSE: Duration = Duration::from_millis(200);
/// The longest pause that a master may ask for.
const PAUSE_MAX: Duration = Duration::from_secs(5);
/// While a response is outstanding, the endpoint is probed this often, and has this long to respond to the probe.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// How long a response may be overdue before its request is hedged, and the timeout of each hedge.
const HEDGE_INTERVAL: Duration = Duration::from_secs(3);
/// The largest response body, far above any page of results.
const MAX_RESPONSE_BYTES: usize = 256 << 20;

/// A client for the masters of one cluster, or for one node.
pub struct Client {
    endpoints: Vec<Endpoint>,
    /// The index of the endpoint that last responded successfully.
    preferred: AtomicUsize,
    timeout: Duration,
}

struct Endpoint {
    base: Url,
    client: reqwest::Client,
    /// The header with the token, if there is one.
    headers: reqwest::header::HeaderMap,
    /// The last request failed because the endpoint's certificate is not trusted.
    is_untrusted: AtomicBool,
}

/// The result of a request to one endpoint.
enum Attempt<T = Parsed> {
    Success(T),
    Refused(Error),
    /// The request can be retried. Holds the error, and the delay that the server asked for.
    Retry(String, Option<Duration>),
}

/// A response of any type. Retries work on this, so that their code is not compiled again for each route.
type Parsed = Box<dyn Any + Send>;
type Parser = fn(&[u8]) -> serde_json::Result<Parsed>;

/// What every attempt of a call sends, and how it reads the response.
#[derive(Clone, Copy)]
struct Call<'a> {
    method: &'a Method,
    path: &'a [&'a str],
    query: &'a [(&'a str, String)],
    body: Option<&'a [u8]>,
    parse: Parser,
}

impl Client {
    /// A client that tries these endpoints in order, each for `timeout`.
    pub fn new(endpoints: &[Url], timeout: Duration, credentials: &Credentials) -> Result<Self> {
        let (direct, proxied) = clients(credentials, endpoints.iter().any(|e| e.scheme() == "https"))?;
        let endpoints = endpoints
            .iter()
            .map(|base| {
                // A proxy never reaches this machine's loopback.
                let client = if is_loopback(base) { &direct } else { &proxied };
                Endpoint {
                    base: base.clone(),
                    client: client.clone(),
                    headers: credentials.headers.clone(),
                    is_untrusted: AtomicBool::new(false),
                }
            })
            .collect();
        Ok(Self {
            endpoints,
            preferred: AtomicUsize::new(0),
            timeout,
        })
    }

    /// Each endpoint's URL and HTTP client, for requests without retries. These clients do not send the token.
    pub fn clients(&self) -> impl Iterator<Item = (&Url, &reqwest::Client)> {
        self.endpoints
            .iter()
            .map(|endpoint| (&endpoint.base, &endpoint.client))
    }

    /// Whether the last request to every endpoint failed because its certificate is not trusted.
    pub fn is_untrusted(&self) -> bool {
        self.endpoints
            .iter()
            .all(|endpoint| endpoint.is_untrusted.load(Ordering::Relaxed))
    }

    /// Whether an endpoint's certificate was rejected at the last attempt.
    pub fn distrusts_any(&self) -> bool {
        self.endpoints
            .iter()
            .any(|endpoint| endpoint.is_untrusted.load(Ordering::Relaxed))
    }

    /// Adds the token to a request.
    pub fn authorize(&self, request: reqwest::RequestBuilder) -> reqwest::RequestBuilder {
        match self.endpoints.first() {
            Some(endpoint) => request.headers(endpoint.headers.clone()),
            None => request,
        }
    }

    /// Like [`Self::call`] for a POST that lists a source. It is retried for as long as the listing continues.
    pub(crate) async fn post_listing<T: DeserializeOwned + Send + 'static>(
        &self,
        path: &[&str],
        body: &impl Serialize,
        extra: Duration,
    ) -> Result<T> {
        let began = Instant::now();
        loop {
            match self.call(Method::POST, path, &[], Some(body), extra).await {
                // The leader's own listing timeout ends this loop first, unless leadership changes.
                Err(error) if error.has_fault(STILL_LISTING) && began.elapsed() < 2 * LISTING_TIMEOUT => {}
                other => return other,
            }
        }
    }

    /// GETs `path` and passes the body to `take` in pieces. `begin` is called before each attempt.
    pub async fn download<W, E: From<Error>>(
        &self,
        path: &[&str],
        query: &[(&str, String)],
        mut begin: impl FnMut() -> Result<W, E>,
        mut take: impl FnMut(&mut W, &[u8]) -> Result<(), E>,
    ) -> Result<W, E> {
        let mut errors = vec![String::new(); self.endpoints.len()];
        for round in 0..ROUNDS {
            for (endpoint, error) in self.endpoints.iter().zip(&mut errors) {
                let mut into = begin()?;
                match endpoint
                    .receive(path, query, self.timeout, &mut |piece| take(&mut into, piece))
                    .await?
                {
                    Attempt::Success(()) => return Ok(into),
                    Attempt::Refused(error) => return Err(error.into()),
                    Attempt::Retry(why, _) => *error = why,
                }
            }
            if round + 1 < ROUNDS {
                tokio::time::sleep(backoff::delay(round + 1, ROUND_PAUSE, PAUSE_MAX)).await;
            }
        }
        Err(self.unreachable(&errors).into())
    }

    fn unreachable(&self, errors: &[String]) -> Error {
        let endpoints = self.endpoints.iter().zip(errors);
        Error::Unreachable(Vec::from_iter(
            endpoints.map(|(endpoint, why)| format!("{}: {}", endpoint.base, escape(why))),
        ))
    }

    /// Sends a request to any route. It may take `extra` longer than the client's timeout. An overdue GET is hedged.
    pub async fn call<T: DeserializeOwned + Send + 'static>(
        &self,
        method: Method,
        path: &[&str],
        query: &[(&str, String)],
        body: Option<&impl Serialize>,
        extra: Duration,
    ) -> Result<T> {
        let is_hedged = method == Method::GET;
        self.exchange(method, path, query, body, extra, is_hedged).await
    }

    /// [`Self::call`] with a choice of hedging, which is safe only if copies of the request may run concurrently.
    pub(crate) async fn exchange<T: DeserializeOwned + Send + 'static>(
        &self,
        method: Method,
        path: &[&str],
        query: &[(&str, String)],
        body: Option<&impl Serialize>,
        extra: Duration,
        is_hedged: bool,
    ) -> Result<T> {
        let body = body.map(|b| serde_json::to_vec(b).expect("plain data always encodes"));
        let call = Call {
            method: &method,
            path,
            query,
            body: body.as_deref(),
            parse: |bytes| Ok(Box::new(serde_json::from_slice::<T>(bytes)?)),
        };
        let parsed = self.retry(call, extra, is_hedged).await?;
        Ok(*parsed.downcast().expect("the call's parser returns this type"))
    }

    /// Tries the endpoints in turn until one gives a final response.
    async fn retry(&self, call: Call<'_>, extra: Duration, is_hedged: bool) -> Result<Parsed> {
        let timeout = self.timeout + extra;
        let mut why = vec![String::new(); self.endpoints.len()];
        let begin = Instant::now();
        for round in 0..ROUNDS {
            let first = self.preferred.load(Ordering::Relaxed);
            let mut pause = backoff::delay(round + 1, ROUND_PAUSE, PAUSE_MAX);
            for n in 0..self.endpoints.len() {
                let index = (first + n) % self.endpoints.len();
                // Abandon a frozen master only in the first round, while others are untried. After that, a master that
                // is merely very slow gets its whole timeout.
                let has_alternative = round == 0 && n + 1 < self.endpoints.len();
                let endpoint = &self.endpoints[index];
                let tried = tokio::select! {
                    tried = endpoint.send(call, timeout) => tried,
                    tried = endpoint.hedge(call, extra), if is_hedged => tried,
                    () = endpoint.frozen(), if has_alternative => {
                        Attempt::Retry("it does not respond, not even to /livez".into(), None)
                    }
                };
                match tried {
                    Attempt::Success(answer) => {
                        self.preferred.store(index, Ordering::Relaxed);
                        return Ok(answer);
                    }
                    Attempt::Refused(failure) => return Err(failure),
                    Attempt::Retry(reason, after) => {
                        why[index] = reason;
                        pause = pause.max(after.unwrap_or_default());
                    }
                }
            }
            if begin.elapsed() >= timeout {
                break;
            }
            if round + 1 < ROUNDS {
                tokio::time::sleep(pause.min(PAUSE_MAX)).await;
            }
        }
        Err(self.unreachable(&why))
    }
}

impl Endpoint {
    fn url(&self, path: &[&str]) -> Url {
        let mut url = self.base.clone();
        // This cannot fail: an endpoint's URL has a host, so it can have path segments.
        if let Ok(mut segments) = url.path_segments_mut() {
            segments.pop_if_empty().extend(path);
        }
        url
    }

    async fn resolve(&self, timeout: Duration) -> Result<(), String> {
        match tokio::time::timeout(timeout, resolve(&self.base)).await {
            Ok(resolved) => resolved.map_err(|error| error.to_string()),
            Err(_) => Err("its name was not resolved in time. Check the name servers".into()),
        }
    }

    /// Returns once a probe times out. Connecting proves nothing: the kernel accepts connections for a frozen process.
    async fn frozen(&self) {
        let _ = resolve(&self.base).await;
        loop {
            tokio::time::sleep(PROBE_INTERVAL).await;
            let probe = self.client.get(self.url(&["livez"])).timeout(PROBE_INTERVAL);
            if probe.send().await.is_err_and(|error| error.is_timeout()) {
                return;
            }
        }
    }

    /// Hedges a request: once its response, expected after `due`, is late, sends duplicates until one gets a final
    /// response.
    ///
    /// A load balancer may have sent the original to a frozen master, which no probe can reveal. The original still
    /// occupies its connection, so a duplicate is balanced anew. A duplicate of a long poll omits `wait`, because that
    /// time has already passed.
    async fn hedge(&self, call: Call<'_>, due: Duration) -> Attempt {
        let mut next = tokio::time::Instant::now() + due + HEDGE_INTERVAL;
        let query = Vec::from_iter(call.query.iter().filter(|(name, _)| *name != "wait").cloned());
        let duplicate = Call {
            query: &query,
            ..call
        };
        loop {
            tokio::time::sleep_until(next).await;
            next = tokio::time::Instant::now() + HEDGE_INTERVAL;
            match self.send(duplicate, HEDGE_INTERVAL).await {
                Attempt::Retry(..) => {}
                settled => return settled,
            }
        }
    }

    async fn send(&self, call: Call<'_>, timeout: Duration) -> Attempt {
        let mut request = self
            .client
            .request(call.method.clone(), self.url(call.path))
            .query(call.query)
            .headers(self.headers.clone())
            .timeout(timeout);
        if let Some(body) = call.body {
            request = request
                .header("content-type", "application/json")
                .body(body.to_vec());
        }
        if let Err(why) = self.resolve(timeout).await {
            return Attempt::Retry(why, None);
        }
        let sent = request.send().await;
        self.is_untrusted
            .store(sent.as_ref().is_err_and(is_untrusted), Ordering::Relaxed);
        let mut response = match sent {
            Ok(response) => response,
            Err(e) => return Attempt::Retry(describe(e), None),
        };
        let status = response.status();
        let after = response
            .headers()
            .get("retry-after")
            .and_then(|v| v.to_str().ok()?.parse().ok());
        let after = after.map(Duration::from_secs);
        let mut bytes = Vec::new();
        loop {
            match response.chunk().await {
                Ok(Some(chunk)) if bytes.len() + chunk.len() <= MAX_RESPONSE_BYTES => {
                    bytes.extend_from_slice(&chunk)
                }
                Ok(Some(_)) => {
                    return Attempt::Retry(format!("its response exceeds {MAX_RESPONSE_BYTES} bytes"), None);
                }
                Ok(None) => break,
                Err(e) => {
                    return Attempt::Retry(
                        format!("its response broke off: {}", chain(&e.without_url())),
                        None,
                    );
                }
            }
        }
        if !status.is_success() {
            return classify(status, &bytes, after);
        }
        match (call.parse)(&bytes) {
            Ok(parsed) => Attempt::Success(parsed),
            Err(e) => Attempt::Retry(
                format!("responded {status} with an unexpected body ({e}): is it a master?"),
                None,
            ),
        }
    }

    /// Streams a GET's body to `take`. `timeout` applies to the response headers and to each piece of the body.
    async fn receive<E>(
        &self,
        path: &[&str],
        query: &[(&str, String)],
        timeout: Duration,
        take: &mut impl FnMut(&[u8]) -> Result<(), E>,
    ) -> Result<Attempt<()>, E> {
        let late = || Attempt::Retry(format!("no data arrived for {} s", timeout.as_secs()), None);
        let request = self
            .client
            .get(self.url(path))
            .query(query)
            .headers(self.headers.clone());
        if let Err(why) = self.resolve(timeout).await {
            return Ok(Attempt::Retry(why, None));
        }
        let mut response = match tokio::time::timeout(timeout, request.send()).await {
            Ok(Ok(response)) => response,
            Ok(Err(e)) => return Ok(Attempt::Retry(describe(e), None)),
            Err(_) => return Ok(late()),
        };
        let status = response.status();
        if !status.is_success() {
            let body = tokio::time::timeout(timeout, response.bytes()).await;
            return Ok(classify(
                status,
                &body.ok().and_then(Result::ok).unwrap_or_default(),
                None,
            ));
        }
        loop {
            return Ok(match tokio::time::timeout(timeout, response.chunk()).await {
                Ok(Ok(Some(piece))) => {
                    take(&piece)?;
                    continue;
                }
                Ok(Ok(None)) => Attempt::Success(()),
                Ok(Err(e)) => Attempt::Retry(
                    format!("its response broke off: {}", chain(&e.without_url())),
                    None,
                ),
                Err(_) => late(),
            });
        }
    }
}

/// Decides whether an error response is final.
fn classify<T>(status: StatusCode, body: &[u8], after: Option<Duration>) -> Attempt<T> {
    let problem: Option<Problem> = serde_json::from_slice(body).ok();
    let code = problem.as_ref().map(|p| p.code);
    let elsewhere = status.is_server_error()
        || status == StatusCode::TOO_MANY_REQUESTS
        || status == StatusCode::REQUEST_TIMEOUT;
    match problem {
        Some(problem) if is_still_listing(&problem) => Attempt::Refused(Error::Refused(Box::new(problem))),
        // Also retry if the outcome is unknown, because every request is safe to repeat.
        _ if elsewhere || code == Some(ProblemCode::OutcomeUnknown) => {
            let detail = problem.map_or_default(|p| format!(": {}", p.detail));
            Attempt::Retry(format!("responded {status}{detail}"), after)
        }
        Some(problem) => Attempt::Refused(Error::Refused(Box::new(problem))),
        None => match detail_of(body) {
            // A newer master may have codes that this program does not know.
            Some(detail) => {
                Attempt::Refused(Error::invalid(format!("the master responded {status}: {detail}")))
            }
            None => Attempt::Retry(
                format!("responded {status} with an unexpected body: is it a master?"),
                None,
            ),
        },
    }
}

fn is_still_listing(problem: &Problem) -> bool {
    problem.errors.iter().any(|error| error.code == STILL_LISTING)
}

/// The `detail` field of a problem document, even if the other fields are unknown.
fn detail_of(body: &[u8]) -> Option<String> {
    let value: serde_json::Value = serde_json::from_slice(body).ok()?;
    Some(value.get("detail")?.as_str()?.to_owned())
}
