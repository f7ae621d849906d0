//! Authenticated requests to one repository.

use super::{archive, credentials};
use crate::source::{
    authorization::{basic, bearer},
    failure::RequestError,
    file::SourceFile,
    http::{Fetcher, Refused, Target, is_content, protocol, read_all},
};
use docker_credential::DockerCredential;
use mooncake_proto::{
    digest::Digest,
    failure::Code,
    source::registry::{DOCKER_HUB, Reference},
};
use reqwest::{
    Response, StatusCode,
    header::{AUTHORIZATION, HeaderMap, HeaderValue, IF_MATCH, IF_UNMODIFIED_SINCE, WWW_AUTHENTICATE},
};
use serde::Deserialize;
use serde_json::Value;
use std::{collections::HashMap, sync::Arc, time::Duration};
use tokio::{sync::OnceCell, time::Instant};
use url::{Host, Url, form_urlencoded};

/// The lifetime of a token that states none, and of a password, which is then read again.
const DEFAULT_LIFETIME_S: u64 = 60;
const MAX_LIFETIME_S: u64 = 3600;
const MAX_BODY_BYTES: usize = 1 << 20;
/// How often one request may be sent. A token that another request has fetched may have expired already.
const MAX_SENDS: usize = 4;

/// The sessions of one download or listing, by registry and repository.
type Sessions = parking_lot::Mutex<HashMap<(String, String), Arc<Session>>>;

#[derive(Default)]
pub(in crate::source) struct Session {
    registry: String,
    repository: String,
    base: OnceCell<Url>,
    /// The current authorization. The lock is held while it is renewed, so that concurrent requests share one token.
    grant: tokio::sync::Mutex<Option<Grant>>,
    /// The archive layer that was read last. Held while one of its files is written, so only one is in memory.
    pub(super) archive: tokio::sync::Mutex<Option<(Digest, archive::Files)>>,
}

#[derive(Clone)]
struct Grant {
    challenge: Challenge,
    header: Option<HeaderValue>,
    is_anonymous: bool,
    renew_at: Instant,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Challenge {
    Basic,
    Bearer {
        realm: String,
        service: Option<String>,
        scope: Option<String>,
    },
}

#[derive(Deserialize)]
struct Token {
    token: Option<String>,
    access_token: Option<String>,
    #[serde(default)]
    expires_in: Value,
}

impl Challenge {
    /// Parses the `WWW-Authenticate` headers, and prefers Bearer to Basic.
    fn of(headers: &HeaderMap) -> Option<Self> {
        let values = headers
            .get_all(WWW_AUTHENTICATE)
            .iter()
            .filter_map(|value| value.to_str().ok());
        let offered =
            Vec::from_iter(values.flat_map(|value| http_auth::ChallengeParser::new(value).flatten()));
        let find = |scheme: &str| offered.iter().find(|it| it.scheme.eq_ignore_ascii_case(scheme));
        let Some(bearer) = find("bearer") else {
            return find("basic").map(|_| Self::Basic);
        };
        let parameter = |name: &str| {
            let found = bearer
                .params
                .iter()
                .find(|(key, _)| key.eq_ignore_ascii_case(name));
            found.map(|(_, value)| value.to_unescaped())
        };
        Some(Self::Bearer {
            realm: parameter("realm")?,
            service: parameter("service"),
            scope: parameter("scope").filter(|scope| !scope.is_empty()),
        })
    }
}

fn password(credential: Option<&DockerCredential>) -> Option<HeaderValue> {
    match credential? {
        DockerCredential::UsernamePassword(user, password) => basic(user, password),
        DockerCredential::IdentityToken(_) => None,
    }
}

impl Session {
    pub(super) fn of(fetcher: &Fetcher, reference: &Reference) -> Arc<Self> {
        let new = |(registry, repository): &(String, String)| {
            Arc::new(Self {
                registry: registry.clone(),
                repository: repository.clone(),
                ..Self::default()
            })
        };
        let key = (reference.registry.clone(), reference.repository.clone());
        fetcher
            .state::<Sessions>()
            .lock()
            .entry(key)
            .or_insert_with_key(new)
            .clone()
    }

    /// The registry's URL. On loopback it is whichever of HTTP and HTTPS the server speaks.
    pub(super) async fn base(&self, fetcher: &Fetcher, file: &SourceFile) -> Result<&Url, RequestError> {
        let host = if self.registry == DOCKER_HUB {
            "registry-1.docker.io"
        } else {
            &self.registry
        };
        let url = |scheme: &str| Url::parse(&format!("{scheme}://{host}/v2/")).expect("a checked host");
        let probe = async |scheme| {
            fetcher
                .get(file, &Target::registry(url(scheme), None), &HeaderMap::new())
                .await
        };
        let choose = async || {
            let is_loopback = match url("http").host() {
                Some(Host::Ipv4(ip)) => ip.is_loopback(),
                Some(Host::Ipv6(ip)) => ip.is_loopback(),
                host => host == Some(Host::Domain("localhost")),
            };
            match (fetcher.allow.is_plain_http(&self.registry), is_loopback) {
                (true, _) => return Ok(url("http")),
                (_, false) => return Ok(url("https")),
                _ => {}
            }
            match probe("http").await {
                // A TLS server responds to plain HTTP with 400, or closes the connection.
                Ok(response) if response.status() != StatusCode::BAD_REQUEST => Ok(url("http")),
                Err(busy @ RequestError::Transient { refusal: Some(_), .. }) => Err(busy),
                _ => probe("https").await.map(|_| url("https")),
            }
        };
        self.base.get_or_try_init(choose).await
    }

    /// [`Fetcher::get`], which also responds to challenges and explains refusals.
    pub(super) async fn get(
        &self,
        fetcher: &Fetcher,
        file: &SourceFile,
        target: &Target,
        headers: HeaderMap,
    ) -> Result<Response, RequestError> {
        let mut refused: Option<(Challenge, Option<Instant>)> = None;
        for _ in 0..MAX_SENDS {
            let mut current = self.grant.lock().await;
            let renew_at = current.as_ref().map(|grant| grant.renew_at);
            let challenge = match refused.take() {
                Some((challenge, of_refused)) if of_refused == renew_at => Some(challenge),
                _ => current
                    .as_ref()
                    .filter(|grant| grant.renew_at <= Instant::now())
                    .map(|grant| grant.challenge.clone()),
            };
            let is_new = challenge.is_some();
            if let Some(challenge) = challenge {
                *current = Some(self.renew(fetcher, file, challenge).await?);
            }
            let grant = current.clone();
            drop(current);

            let mut headers = headers.clone();
            headers.extend(
                grant
                    .as_ref()
                    .and_then(|grant| Some((AUTHORIZATION, grant.header.clone()?))),
            );
            let response = fetcher.get(file, target, &headers).await?;
            // Status 412 means a changed file only if the request had a precondition. Otherwise a registry policy has
            // blocked it.
            let is_policy = |status| {
                status == 412 && !headers.contains_key(IF_MATCH) && !headers.contains_key(IF_UNMODIFIED_SINCE)
            };
            match (response.status().as_u16(), Challenge::of(response.headers())) {
                (status, _) if is_content(response.status()) && !is_policy(status) => return Ok(response),
                (401, Some(challenge)) if !is_new => {
                    refused = Some((challenge, grant.map(|grant| grant.renew_at)))
                }
                _ => {
                    let is_anonymous = grant.is_none_or(|grant| grant.is_anonymous);
                    let refused = Refused::read(response, "the registry").await;
                    return Err(self.explain(file, &refused, is_anonymous));
                }
            }
        }
        Err(RequestError::transient(
            "each token had expired when the registry received it",
        ))
    }

    async fn renew(
        &self,
        fetcher: &Fetcher,
        file: &SourceFile,
        challenge: Challenge,
    ) -> Result<Grant, RequestError> {
        let credential = credentials::find(&self.registry, &self.repository).await?;
        let (began, is_anonymous) = (Instant::now(), credential.is_none());
        let (header, lifetime_s) = match &challenge {
            Challenge::Basic => (password(credential.as_ref()), DEFAULT_LIFETIME_S),
            Challenge::Bearer {
                realm,
                service,
                scope,
            } => {
                let own_scope = format!("repository:{}:pull", self.repository);
                let scopes = scope.as_ref().unwrap_or(&own_scope).split(' ');
                let mut parameters = Vec::from_iter(service.as_deref().map(|name| ("service", name)));
                parameters.extend(scopes.map(|scope| ("scope", scope)));
                self.token(fetcher, file, realm, &parameters, credential).await?
            }
        };
        // Some registries refuse an expired token without a new challenge, so it is renewed early.
        let renew_at = began + Duration::from_secs(lifetime_s.clamp(1, MAX_LIFETIME_S)) * 4 / 5;
        Ok(Grant {
            challenge,
            header,
            is_anonymous,
            renew_at,
        })
    }

    /// The header with a new token, and its lifetime in seconds.
    async fn token(
        &self,
        fetcher: &Fetcher,
        file: &SourceFile,
        realm: &str,
        parameters: &[(&str, &str)],
        credential: Option<DockerCredential>,
    ) -> Result<(Option<HeaderValue>, u64), RequestError> {
        let base = self.base(fetcher, file).await?;
        let mut url = base
            .join(realm)
            .map_err(|_| protocol(file, "names an invalid token realm"))?;
        fetcher
            .may_lead(file, base, base, &url, "has its token realm at")
            .await?;
        let form = match &credential {
            Some(DockerCredential::IdentityToken(token)) => {
                let grant = [
                    ("grant_type", "refresh_token"),
                    ("refresh_token", token),
                    ("client_id", "mooncake"),
                ];
                Some(
                    form_urlencoded::Serializer::new(String::new())
                        .extend_pairs(parameters)
                        .extend_pairs(grant)
                        .finish(),
                )
            }
            _ => {
                url.query_pairs_mut().extend_pairs(parameters);
                None
            }
        };
        let headers =
            HeaderMap::from_iter(password(credential.as_ref()).map(|header| (AUTHORIZATION, header)));
        let response = fetcher.get(file, &Target::registry(url, form), &headers).await?;
        if response.status() != StatusCode::OK {
            let refused = Refused::read(response, "the registry's token service").await;
            return Err(self.explain(file, &refused, credential.is_none()));
        }
        let body = read_all(response, MAX_BODY_BYTES, fetcher.head_timeout)
            .await
            .map_err(RequestError::transient)?;
        let parsed = serde_json::from_slice(&body).ok().and_then(|token: Token| {
            let text = [token.token, token.access_token]
                .into_iter()
                .flatten()
                .find(|text| !text.is_empty())?;
            let lifetime_s = token.expires_in.as_u64().filter(|seconds| *seconds > 0);
            Some((Some(bearer(&text)?), lifetime_s.unwrap_or(DEFAULT_LIFETIME_S)))
        });
        Ok(parsed.ok_or_else(|| protocol(file, "has a token service that sends no token"))?)
    }

    fn explain(&self, file: &SourceFile, refused: &Refused, is_anonymous: bool) -> RequestError {
        let registry = &self.registry;
        let (code, advice) = match refused.refusal.status {
            401 | 403 if is_anonymous => (
                Code::SourceForbidden,
                format!(
                    "this node has no credentials for {registry}. Check the repository's name, or add them to \
                     config.json in $DOCKER_CONFIG (default: ~/.docker)"
                ),
            ),
            401 | 403 => (
                Code::SourceForbidden,
                format!(
                    "check that this node's credentials for {registry} are valid and may pull the repository"
                ),
            ),
            404 => (
                Code::SourceNotFound,
                "check the repository, and the tag or digest".into(),
            ),
            412 => (
                Code::SourceRefused,
                "a policy of the registry blocks the artifact".into(),
            ),
            _ => (Code::SourceRefused, String::new()),
        };
        refused.request_error(file, code, &advice)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn challenge_parser_prefers_bearer_to_basic_and_accepts_commas_in_quoted_values() {
        let of = |values: &[&str]| {
            let headers = values
                .iter()
                .map(|value| (WWW_AUTHENTICATE, value.parse().unwrap()));
            Challenge::of(&HeaderMap::from_iter(headers))
        };
        let bearer = Challenge::Bearer {
            realm: "https://a/t".into(),
            service: None,
            scope: Some("repository:m:pull,push".into()),
        };
        let both = [
            r#"Basic realm="r""#,
            r#"bearer Realm="https://a/t",scope="repository:m:pull,push""#,
        ];
        assert_eq!(of(&both), Some(bearer));
        assert_eq!(of(&both[..1]), Some(Challenge::Basic));
        assert_eq!(
            [of(&["Bearer"]), of(&["Negotiate"]), of(&["\""])],
            [None, None, None]
        );
    }
}
