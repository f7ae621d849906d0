//! Makes one request to a source, follows its redirects, and classifies its failure.

use super::{
    Client, ConnectionError,
    head::retry_after,
    refusal::{PROXY_LOGIN, Refused, is_passing},
    scope::{Resolver, Scope},
    target::{Service, Target},
};
use crate::{
    source::{
        AllowList, Shared, SourceConfig,
        connections::{ConnectionSlot, Connections},
        failure::RequestError,
        file::SourceFile,
        limits, redact,
    },
    task::TaskFailure,
};
use axum::http::Extensions;
use mooncake_proto::{LISTING_TIMEOUT, failure::Code};
use parking_lot::Mutex;
use reqwest::{
    Method, Response, StatusCode,
    header::{ACCEPT_ENCODING, AUTHORIZATION, HeaderMap, HeaderValue, LOCATION, RANGE},
};
use std::{
    collections::HashMap,
    sync::Arc,
    time::{Duration, SystemTime},
};
use tokio::{sync::OnceCell, time::Instant};
use url::Url;

/// The shortest pause before a request that a hub has asked the client to repeat.
const MIN_REPEAT_PAUSE: Duration = Duration::from_millis(100);

/// Makes the requests of one download or listing.
///
/// It sends credentials only to the origin that they are for, and refuses a redirect to a URL that holds credentials. A
/// proxy resolves names itself, so behind one, the proxy's rules decide which addresses are reachable.
pub(in crate::source) struct Fetcher {
    pub(in crate::source) client: Client,
    /// See [`Self::state`]. A leaf lock.
    states: Mutex<Extensions>,
    resolver: Resolver,
    /// The address scope of each origin that has redirected, cached so that hundreds of files cost one name lookup. A
    /// leaf lock.
    scopes: Mutex<HashMap<String, Arc<OnceCell<Scope>>>>,
    pub(in crate::source) allow: AllowList,
    /// Where the task that uses this fetcher, if any, records what it is waiting for.
    pub(in crate::source) activity: std::sync::Arc<crate::activity::Activity>,
    /// The timeout for a response's headers.
    pub(in crate::source) head_timeout: Duration,
    retry_after_max: Duration,
    /// The end of a pause that a server has asked for. A leaf lock.
    not_before: Mutex<Instant>,
}

impl Fetcher {
    pub(in crate::source) fn new(
        allow: AllowList,
        config: &SourceConfig,
        shared: &Shared,
    ) -> Result<Self, TaskFailure> {
        let resolver = Resolver::default();
        Ok(Self {
            client: Client::new(
                resolver.clone(),
                config.connect_timeout,
                shared.connections.max,
                allow.is_scoped(),
            )?,
            states: Mutex::default(),
            resolver,
            scopes: Mutex::default(),
            allow,
            activity: crate::activity::BEFORE_FILES
                .try_with(Clone::clone)
                .unwrap_or_default(),
            head_timeout: config.connect_timeout + config.no_progress_timeout,
            retry_after_max: config.retry_after_max,
            not_before: Mutex::new(Instant::now()),
        })
    }

    /// The state that a kind of source keeps between its requests, such as a login. It lasts for this download or
    /// listing.
    pub(in crate::source) fn state<T: Default + Send + Sync + 'static>(&self) -> Arc<T> {
        self.states.lock().get_or_insert_default::<Arc<T>>().clone()
    }

    /// Waits for a connection, without occupying one while a server has asked for a pause.
    pub(in crate::source) async fn slot(&self, connections: &Connections) -> ConnectionSlot {
        loop {
            self.turn().await;
            let slot = connections.take().await;
            if !self.is_paused() {
                return slot;
            }
        }
    }

    pub(in crate::source) fn is_paused(&self) -> bool {
        *self.not_before.lock() > Instant::now()
    }

    /// Waits while a server has asked for a pause.
    pub(super) async fn turn(&self) {
        loop {
            let until = *self.not_before.lock();
            if until <= Instant::now() {
                return;
            }
            tokio::time::sleep_until(until).await;
        }
    }

    /// Delays all requests by `pause`. Fails if that is too long.
    pub(super) fn pause(&self, file: &SourceFile, why: &str, pause: Duration) -> Result<(), TaskFailure> {
        self.activity.paused(pause);
        if pause > self.retry_after_max {
            return Err(rate_limited(file, why, &format!("in {} s", pause.as_secs())));
        }
        let mut not_before = self.not_before.lock();
        *not_before = (*not_before).max(Instant::now() + pause);
        Ok(())
    }

    /// GETs the file. Responses with status 200, 206, 412 and 416 are returned, and so are a registry's own refusals.
    /// Everything else is [`RequestError`].
    pub(in crate::source) async fn get(
        &self,
        file: &SourceFile,
        target: &Target,
        headers: &HeaderMap,
    ) -> Result<Response, RequestError> {
        let whole = format!("bytes=0-{}", file.size_bytes.wrapping_sub(1));
        // The hub's link may be valid only for the `Range` that it was requested with, so get one that serves any
        // range.
        let needs_link =
            target.service == Service::Hub && headers.get(RANGE).is_some_and(|range| *range != whole);
        let link = match needs_link {
            true => Some(self.resolve(file, target).await?),
            false => target.link(),
        };
        if let Some(link) = link {
            match self.follow(file, target, link.clone(), headers).await {
                // A link on the registry's own host can expire too.
                Ok(response) if !is_content(response.status()) => target.forget(&link),
                Ok(response) => {
                    target.remember(response.url());
                    return Ok(response);
                }
                Err(error) => {
                    target.forget(&link);
                    // A signed link may have expired, and the origin can issue another.
                    let is_refusal =
                        matches!(&error, RequestError::Final(failure) if failure.is_any(&REFUSALS));
                    if !is_refusal {
                        return Err(error);
                    }
                }
            }
        }
        let response = self.follow(file, target, target.origin.clone(), headers).await?;
        if !needs_link && is_content(response.status()) {
            target.remember(response.url());
        }
        Ok(response)
    }

    /// Asks the hub for a link that serves any range. Concurrent requests share one.
    pub(in crate::source) async fn resolve(
        &self,
        file: &SourceFile,
        target: &Target,
    ) -> Result<Url, RequestError> {
        let _alone = target.resolving.lock().await;
        if let Some(link) = target.link() {
            return Ok(link);
        }
        let (mut url, mut method, headers) = (target.origin.clone(), Method::HEAD, HeaderMap::new());
        for _ in 0..=limits::MAX_REDIRECTS {
            let response = self.send(file, target, method.clone(), &url, &headers).await?;
            if method == Method::HEAD && matches!(response.status().as_u16(), 405 | 501) {
                method = Method::GET;
                continue;
            }
            match self.redirect(file, target, &response).await? {
                Some(next) if target.is_origin(&next) => url = next,
                Some(next) => return Ok(target.remember(&next)),
                None => return judge(file, target, response).await.map(|_| target.remember(&url)),
            }
        }
        Err(too_many_redirects(file).into())
    }

    async fn follow(
        &self,
        file: &SourceFile,
        target: &Target,
        mut url: Url,
        headers: &HeaderMap,
    ) -> Result<Response, RequestError> {
        for _ in 0..=limits::MAX_REDIRECTS {
            let response = self.send(file, target, Method::GET, &url, headers).await?;
            match self.redirect(file, target, &response).await? {
                Some(next) => url = next,
                None => return judge(file, target, response).await,
            }
        }
        Err(too_many_redirects(file).into())
    }

    async fn send(
        &self,
        file: &SourceFile,
        target: &Target,
        method: Method,
        url: &Url,
        headers: &HeaderMap,
    ) -> Result<Response, RequestError> {
        let (started, is_hub) = (
            Instant::now(),
            target.service == Service::Hub && target.is_origin(url),
        );
        let mut headers = headers.clone();
        headers.insert(ACCEPT_ENCODING, HeaderValue::from_static("identity"));
        if is_hub {
            // Another cluster's hub endpoint may be busy hashing or pulling. This header makes it ask for a retry
            // before our timeout (RFC 7240).
            let wait = format!("wait={}", self.head_timeout.as_secs() / 2);
            headers.insert("prefer", wait.parse().expect("digits"));
        }
        loop {
            let had_token = target.has_token();
            let request = target.request(&self.client.http, method.clone(), url, headers.clone());
            let request = request
                .await?
                .build()
                .map_err(|e| broken(file, target, &e.into()))?;
            let is_token_empty = is_hub
                && request.headers().get(AUTHORIZATION) == crate::source::authorization::bearer("").as_ref();
            let response = self.client.send(request, self.head_timeout).await;
            let response = response.map_err(|error| broken(file, target, &error))?;
            // The token file may be empty because it is being rewritten.
            if is_token_empty && response.status() == StatusCode::UNAUTHORIZED {
                return Err(RequestError::transient(
                    "it needs a token, and the file in HF_TOKEN_PATH is empty",
                ));
            }
            if let Some(pause) = repeat_after(&response).filter(|_| is_hub) {
                if started.elapsed() >= LISTING_TIMEOUT {
                    let message = format!(
                        "{file} is still not ready after {LISTING_TIMEOUT:?}. Check the hub endpoint's node"
                    );
                    return Err(TaskFailure::transient(Code::SourceUnavailable, message).into());
                }
                self.pause(file, "the hub asks for a pause", pause.max(MIN_REPEAT_PAUSE))?;
                self.turn().await;
                continue;
            }
            // The hub refuses an expired login even for a public repository.
            let is_refused =
                had_token && response.status() == StatusCode::UNAUTHORIZED && target.is_origin(url);
            if !(is_refused && target.drop_saved_login()) {
                return Ok(response);
            }
        }
    }

    /// Where the response redirects to, if it is a redirect.
    async fn redirect(
        &self,
        file: &SourceFile,
        target: &Target,
        response: &Response,
    ) -> Result<Option<Url>, TaskFailure> {
        if !matches!(response.status().as_u16(), 301 | 302 | 303 | 307 | 308) {
            return Ok(None);
        }
        let (from, location) = (response.url(), response.headers().get(LOCATION));
        let next = location.and_then(|location| from.join(location.to_str().ok()?).ok());
        let mut next = next.ok_or_else(|| protocol(file, "redirects without saying where to"))?;
        next.set_fragment(None);
        tracing::debug!(file = %file.path, from = %redact(from), to = %redact(&next), "redirected");
        // A URL on the allow list can belong to any team, so check the token's scope. Other URLs follow the rules
        // below.
        if target.service == Service::Web && self.allow.allows_url(&next) {
            self.allow.check_scope(&file.path, next.as_str())?;
        }
        // The hub redirects to a repository that has moved. The node's token may have access to that one too, so check
        // the scope again.
        if target.service == Service::Hub
            && target.is_origin(&next)
            && let Some((start, _)) = next.path().split_once("/resolve/")
        {
            let mut parts = start.rsplit('/').filter(|part| !part.is_empty());
            let (name, org) = (
                parts.next().unwrap_or_default(),
                parts.next().unwrap_or(mooncake_proto::api::NO_ORGANIZATION),
            );
            if !from.path().starts_with(&format!("{start}/resolve/")) {
                self.allow
                    .check_scope(&file.path, &format!("hf://{org}/{name}"))?;
            }
        }
        self.may_lead(file, &target.origin, from, &next, "redirects to")
            .await?;
        Ok(Some(next))
    }

    /// Fails unless a request that began at `origin` may continue from `from` to `to`. `how` describes that step for
    /// the error message.
    pub(in crate::source) async fn may_lead(
        &self,
        file: &SourceFile,
        origin: &Url,
        from: &Url,
        to: &Url,
        how: &str,
    ) -> Result<(), TaskFailure> {
        // A URL with credentials is never on the list.
        if matches!(to.scheme(), "http" | "https") && self.allow.allows_url(to) {
            return Ok(());
        }
        let host = origin.host_str().unwrap_or_default();
        let known = self.scopes.lock().entry(host.into()).or_default().clone();
        let scope = *known.get_or_init(|| Scope::of_host(host)).await;
        self.check_redirect(from, to, scope).map_err(|why| {
            let message = format!(
                "{file} {how} {}, which is refused: {why}. If you trust that URL, allow it with {}",
                redact(to),
                crate::source::prefixes::ALLOW_FLAG
            );
            TaskFailure::fatal(Code::RedirectRefused, message)
        })
    }

    /// Checks a redirect to a URL that is not on the allow list. The host may differ, because redirects to signed URLs
    /// on other hosts are common.
    fn check_redirect(&self, from: &Url, to: &Url, origin: Scope) -> Result<(), &'static str> {
        match (from.scheme(), to.scheme()) {
            (_, "https") | ("http", "http") => {}
            ("https", "http") => return Err("it leaves https"),
            _ => return Err("only http and https are followed"),
        }
        if !to.username().is_empty() || to.password().is_some() {
            return Err("it holds a user name or password");
        }
        let narrower = "it leads from outside to an address of this machine or of its network";
        match to.host() {
            Some(url::Host::Ipv4(ip)) if !origin.may_lead_to(ip.into()) => Err(narrower),
            Some(url::Host::Ipv6(ip)) if !origin.may_lead_to(ip.into()) => Err(narrower),
            Some(url::Host::Domain(name)) if !self.resolver.restrict(name, origin) => {
                Err("redirects led to too many different hosts already")
            }
            Some(_) => Ok(()),
            None => Err("it names no host"),
        }
    }
}

/// Codes with which a signed URL that has expired may be refused. GCS responds with 400.
const REFUSALS: [Code; 3] = [Code::SourceRefused, Code::SourceForbidden, Code::SourceNotFound];

/// Whether the response is about the file's content, rather than a refusal.
pub(in crate::source) fn is_content(status: StatusCode) -> bool {
    matches!(status.as_u16(), 200 | 206 | 412 | 416)
}

fn too_many_redirects(file: &SourceFile) -> TaskFailure {
    let message = format!(
        "{file} redirects more than {} times: probably a redirect loop",
        limits::MAX_REDIRECTS
    );
    TaskFailure::fatal(Code::TooManyRedirects, message)
}

pub(super) fn rate_limited(file: &SourceFile, why: &str, when: &str) -> TaskFailure {
    let message = format!(
        "cannot read {file}: {why}; its rate limit is used up. {} {when}",
        file.retry_advice()
    );
    TaskFailure::transient(Code::SourceRateLimited, message)
}

/// The failure for a server that has violated the protocol.
pub(in crate::source) fn protocol(file: &SourceFile, what: impl std::fmt::Display) -> TaskFailure {
    let message = format!("{file} {what}: it cannot be read from this server or through this proxy");
    TaskFailure::fatal(Code::SourceProtocol, message)
}

/// Turns an error status into a failure.
async fn judge(file: &SourceFile, target: &Target, response: Response) -> Result<Response, RequestError> {
    let status = response.status();
    let service = target.is_origin(response.url()).then_some(target.service);
    let role = match service {
        _ if is_content(status) => return Ok(response),
        Some(Service::Registry) if status.is_client_error() && !is_passing(status) => return Ok(response),
        Some(Service::Registry) => "the registry",
        Some(Service::Hub) => "the hub",
        Some(Service::Web) | None => "the server",
    };
    let refused = Refused::read(response, role).await;
    let of_hub =
        super::refusal::explain_hub(&refused, target.login()).filter(|_| service == Some(Service::Hub));
    let (code, advice) = of_hub.unwrap_or(match status.as_u16() {
        401 | 403 => (
            Code::SourceForbidden,
            "the URL has expired, or needs other credentials. Sign it again, or set --source-credentials on the node",
        ),
        407 => (Code::SourceRefused, PROXY_LOGIN),
        404 | 410 => (Code::SourceNotFound, "correct the download_url"),
        ..=399 | 501 => (Code::SourceProtocol, "it cannot be read from this server or through this proxy"),
        _ => (Code::SourceRefused, ""),
    });
    let error = refused.request_error(file, code, advice);
    Err(match &target.credentials {
        Some(file) => file.explain(error),
        None => error,
    })
}

/// The pause that a redirect to the same URL asks for.
fn repeat_after(response: &Response) -> Option<Duration> {
    let location = response.headers().get(LOCATION)?.to_str().ok()?;
    let is_same = response.status() == StatusCode::TEMPORARY_REDIRECT
        && response.url().join(location).ok()? == *response.url();
    retry_after(response.headers(), SystemTime::now()).filter(|_| is_same)
}

fn broken(file: &SourceFile, target: &Target, error: &ConnectionError) -> RequestError {
    if !(error.is_not_tls() && target.service == Service::Registry) {
        return error.request_error(file);
    }
    let message = format!(
        "cannot read {}: the server does not use TLS ({error}). If that is intended, start the client with \
         --plain-http-registry",
        file.location
    );
    TaskFailure::fatal(Code::SourceConfig, message).into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::source::Location;

    /// The resolver's refusal must be recognized through all layers of the HTTP client.
    #[tokio::test]
    async fn redirect_from_a_public_server_to_a_local_address_is_refused() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = Url::parse(&format!(
            "http://localhost:{}/f",
            listener.local_addr().unwrap().port()
        ))
        .unwrap();
        let file = SourceFile::named("f", Location::Url(url.clone()));
        let fetcher = Fetcher::new(
            AllowList::default(),
            &SourceConfig::default(),
            &crate::source::tests::source_limits(),
        )
        .unwrap();
        let public = Url::parse("https://1.1.1.1/x").unwrap();
        assert_eq!(
            fetcher.check_redirect(&public, &url, Scope::Public),
            Err("it leaves https")
        );
        let from = Url::parse("http://1.1.1.1/x").unwrap();
        for link_local in ["http://169.254.0.1/", "http://[fe80::1]/"] {
            let to = Url::parse(link_local).unwrap();
            assert!(
                fetcher.check_redirect(&from, &to, Scope::Loopback).is_err(),
                "{link_local}"
            );
        }
        for literal in [
            "http://127.0.0.1/",
            "http://10.0.0.1/",
            "http://[::1]/",
            "http://2130706433/",
        ] {
            let to = Url::parse(literal).unwrap();
            assert!(
                fetcher.check_redirect(&from, &to, Scope::Public).is_err(),
                "{literal}"
            );
        }
        assert_eq!(
            fetcher.check_redirect(&from, &url, Scope::Public),
            Ok(()),
            "a name is judged when it is resolved"
        );
        let refused = fetcher.get(&file, &Target::new(url), &HeaderMap::new()).await;
        match refused {
            Err(RequestError::Final(failure)) => {
                assert_eq!(failure.code, "redirect_refused");
                assert!(failure.message.contains("localhost"), "{failure}");
            }
            other => panic!("must be refused for good: {other:?}"),
        }
    }
}
