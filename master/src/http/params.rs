//! Parses query parameters strictly, so that a misspelled filter is an error instead of giving a different result.

use super::error::ApiError;
use axum::{
    extract::{FromRequestParts, Path, Request, State},
    http::request::Parts,
};
use mooncake_proto::{
    api::JobStatus,
    ids::{JobId, ModelRef, NodeId},
    text::cut,
};
use std::{sync::Arc, time::Duration};

/// The default number of entries in a page.
const DEFAULT_LIMIT: usize = 100;
/// The maximum number of entries in a page, which bounds a response to about a megabyte.
const MAX_LIMIT: usize = 1000;
/// The longest long poll. A longer `wait` is reduced to this.
pub(super) const MAX_WAIT: Duration = Duration::from_secs(60);
/// The maximum number of parameters in a query string.
const MAX_PARAMETERS: usize = 32;

/// The parameters that every read accepts.
const COMMON: [&str; 2] = ["consistency", "min_index"];

/// A parsed query string.
#[derive(Debug, Default)]
pub(super) struct Params(Vec<(String, String)>);

impl<S: Sync> FromRequestParts<S> for Params {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, ApiError> {
        Self::parse(parts.uri.query())
    }
}

/// The middleware of every read. It refuses parameters that the route does not declare, and an invalid `consistency`.
pub(super) async fn check_declared(
    State(declared): State<Arc<[String]>>,
    params: Params,
    request: Request,
) -> Result<Request, ApiError> {
    params.only(&declared)?;
    params.consistency().map(|_| request)
}

/// The one variable segment of a path. If it is not UTF-8 after percent-decoding, the response is a problem document.
pub(super) struct Segment(pub String);

impl<S: Send + Sync> FromRequestParts<S> for Segment {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, ApiError> {
        match Path::from_request_parts(parts, state).await {
            Ok(Path(segment)) => Ok(Self(segment)),
            Err(why) => Err(ApiError::parameter(format!(
                "the path {} cannot be read: {}",
                cut(parts.uri.path()),
                cut(&why.body_text())
            ))),
        }
    }
}

/// How fresh a read must be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Consistency {
    /// Reflects every write acknowledged before the request.
    Linearizable,
    /// Reflects what this master has applied, which must be at least `min_index`.
    Stale { min_index: u64 },
}

impl Params {
    /// Splits and decodes the query string. Refuses a parameter that is given twice.
    pub fn parse(query: Option<&str>) -> Result<Self, ApiError> {
        let mut out: Vec<(String, String)> = Vec::new();
        for (name, value) in url::form_urlencoded::parse(query.unwrap_or_default().as_bytes()) {
            if out.iter().any(|(n, _)| *n == name) {
                return Err(ApiError::parameter(format!(
                    "the parameter '{}' is given twice",
                    cut(&name)
                )));
            }
            if out.len() == MAX_PARAMETERS {
                return Err(ApiError::parameter(format!(
                    "more than {MAX_PARAMETERS} parameters are given"
                )));
            }
            out.push((name.into_owned(), value.into_owned()));
        }
        Ok(Self(out))
    }

    /// Refuses any parameter but these and the [`COMMON`] ones.
    pub fn only(&self, known: &[impl AsRef<str>]) -> Result<(), ApiError> {
        self.refuse_others(known.iter().map(AsRef::as_ref).chain(COMMON))
    }

    /// Refuses every parameter, as writes do.
    pub fn none(&self) -> Result<(), ApiError> {
        self.refuse_others([].into_iter())
    }

    fn refuse_others<'a>(&self, known: impl Iterator<Item = &'a str> + Clone) -> Result<(), ApiError> {
        let Some((name, _)) = self
            .0
            .iter()
            .find(|(name, _)| known.clone().all(|known| known != name))
        else {
            return Ok(());
        };
        let (name, known) = (cut(name), Vec::from_iter(known).join(", "));
        Err(ApiError::parameter(match known.is_empty() {
            true => format!("the parameter '{name}' is not known here: this request has none"),
            false => format!("the parameter '{name}' is not known here; known are: {known}"),
        }))
    }

    pub fn get(&self, name: &str) -> Option<&str> {
        self.0.iter().find(|(n, _)| n == name).map(|(_, v)| v.as_str())
    }

    pub fn number(&self, name: &str) -> Result<Option<u64>, ApiError> {
        let Some(text) = self.get(name) else {
            return Ok(None);
        };
        let number = text
            .parse()
            .map_err(|_| ApiError::parameter(format!("{name}: '{}' is not a whole number", cut(text))))?;
        Ok(Some(number))
    }

    pub fn consistency(&self) -> Result<Consistency, ApiError> {
        let min_index = self.number("min_index")?;
        match self.get("consistency") {
            // Refuse `min_index` here instead of silently ignoring it.
            None | Some("linearizable") if min_index.is_some() => Err(ApiError::parameter(
                "min_index: only with consistency=stale; a linearizable read is never behind",
            )),
            None | Some("linearizable") => Ok(Consistency::Linearizable),
            Some("stale") => Ok(Consistency::Stale {
                min_index: min_index.unwrap_or(0),
            }),
            Some(other) => Err(ApiError::parameter(format!(
                "consistency: '{}' is neither 'linearizable' nor 'stale'",
                cut(other)
            ))),
        }
    }

    /// `wait`: `20s`, `1500ms`, `1m`, or a number of seconds.
    pub fn wait(&self) -> Result<Option<Duration>, ApiError> {
        let Some(text) = self.get("wait") else {
            return Ok(None);
        };
        match mooncake_runtime::units::duration(text) {
            Ok(wait) => Ok(Some(wait.min(MAX_WAIT))),
            _ => Err(ApiError::parameter(format!(
                "wait: '{}' is not a duration such as 20s, 1500ms or 20",
                cut(text)
            ))),
        }
    }

    /// Whether the request is a long poll: it has a `wait` other than zero.
    pub fn is_long_poll(&self) -> bool {
        self.wait()
            .is_ok_and(|wait| wait.is_some_and(|wait| !wait.is_zero()))
    }

    /// A boolean parameter. Default: false.
    pub fn flag(&self, name: &str) -> Result<bool, ApiError> {
        let text = self.get(name).unwrap_or("false");
        text.parse()
            .map_err(|_| ApiError::parameter(format!("{name}: '{}' is neither true nor false", cut(text))))
    }

    pub fn limit(&self) -> Result<usize, ApiError> {
        match self.number("limit")? {
            None => Ok(DEFAULT_LIMIT),
            Some(n) if (1..=MAX_LIMIT as u64).contains(&n) => Ok(n as usize),
            Some(n) => Err(ApiError::parameter(format!(
                "limit: {n} is not in 1 to {MAX_LIMIT}"
            ))),
        }
    }

    pub fn node_status(&self) -> Result<Option<&str>, ApiError> {
        let known = mooncake_proto::api::NodeEntry::STATUSES;
        match self.get("status") {
            Some(text) if !known.contains(&text) => Err(ApiError::parameter(format!(
                "status: '{}' is none of {}",
                cut(text),
                known.join(", ")
            ))),
            status => Ok(status),
        }
    }

    pub fn selector(&self) -> Result<std::collections::BTreeMap<String, String>, ApiError> {
        let pairs = self.get("selector").into_iter().flat_map(|text| text.split(','));
        let parse = |pair: &str| match pair.split_once('=') {
            Some((key, value)) => Ok((key.into(), value.into())),
            None => Err(ApiError::parameter(format!(
                "selector: '{}' is not KEY=VALUE",
                cut(pair)
            ))),
        };
        pairs.map(parse).collect()
    }

    /// Parses the parameter as an RFC 3339 time, and returns it in milliseconds since the epoch.
    pub fn time_ms(&self, name: &str) -> Result<Option<u64>, ApiError> {
        let parse = |text: &str| {
            let detail = || {
                format!(
                    "{name}: '{}' is not a time such as 2027-01-08T06:00:00Z",
                    cut(text)
                )
            };
            mooncake_proto::time::parse_rfc3339(text).ok_or_else(|| ApiError::parameter(detail()))
        };
        self.get(name).map(parse).transpose()
    }

    pub fn status(&self) -> Result<Option<JobStatus>, ApiError> {
        let Some(text) = self.get("status") else {
            return Ok(None);
        };
        let status = serde_json::from_value(serde_json::Value::String(text.to_owned())).map_err(|_| {
            ApiError::parameter(format!(
                "status: '{}' is none of planned, seeding, replicating, completed, failed, canceled",
                cut(text)
            ))
        })?;
        Ok(Some(status))
    }

    pub fn node(&self) -> Result<Option<NodeId>, ApiError> {
        self.get("node")
            .map(|t| NodeId::parse(t).map_err(|e| ApiError::parameter(format!("node: {}", cut(&e)))))
            .transpose()
    }

    /// The model version that four required parameters name.
    pub fn model(&self) -> Result<ModelRef, ApiError> {
        let part = |name| {
            let missing = || {
                ApiError::parameter(format!(
                    "{name} is missing. GET /api/v1/models lists the full names"
                ))
            };
            self.get(name).map(str::to_owned).ok_or_else(missing)
        };
        Ok(ModelRef {
            model_id: part("model_id")?,
            revision: part("revision")?,
            format: part("format")?,
            provider: part("provider")?,
        })
    }

    pub fn job_token(&self) -> Result<Option<(u64, JobId)>, ApiError> {
        let Some(token) = self.get("page_token") else {
            return Ok(None);
        };
        let parsed = token.strip_prefix("j1.").and_then(|rest| {
            let (at, id) = rest.split_once('.')?;
            Some((at.parse().ok()?, JobId::parse(id).ok()?))
        });
        parsed.map(Some).ok_or_else(bad_token)
    }

    pub fn model_token(&self) -> Result<Option<ModelRef>, ApiError> {
        let Some(token) = self.get("page_token") else {
            return Ok(None);
        };
        let parsed = token.strip_prefix("m1.").and_then(|hex| {
            let bytes: Option<Vec<u8>> = (0..hex.len())
                .step_by(2)
                .map(|i| u8::from_str_radix(hex.get(i..i + 2)?, 16).ok())
                .collect();
            serde_json::from_slice(&bytes?).ok()
        });
        parsed.map(Some).ok_or_else(bad_token)
    }
}

pub(super) fn bad_token() -> ApiError {
    ApiError::parameter(
        "page_token is not one that this API gave: pass `next_page_token` of the last page unchanged",
    )
}

/// The page token that continues a list after this job.
pub(super) fn job_token(created_ms: u64, id: &JobId) -> String {
    format!("j1.{created_ms}.{id}")
}

/// The page token that continues a list after this model.
pub(super) fn model_token(model: &ModelRef) -> String {
    let json = serde_json::to_vec(model).expect("four strings encode");
    json.iter().fold("m1.".to_owned(), |mut token, byte| {
        use std::fmt::Write;
        let _ = write!(token, "{byte:02x}");
        token
    })
}

/// The query string of a retried long poll: `wait` is reduced to the remaining time, and `since` is added if the caller
/// gave none.
pub(super) fn again(query: &str, left: Duration, since: Option<u64>) -> String {
    let mut out = url::form_urlencoded::Serializer::new(String::new());
    let mut has_since = false;
    for (name, value) in url::form_urlencoded::parse(query.as_bytes()) {
        has_since |= name == "since";
        match &*name {
            "wait" => out.append_pair(&name, &format!("{}ms", left.as_millis())),
            _ => out.append_pair(&name, &value),
        };
    }
    if let Some(since) = since.filter(|_| !has_since) {
        out.append_pair("since", &since.to_string());
    }
    out.finish()
}

#[cfg(test)]
mod tests {
    use super::*;
    use mooncake_proto::api::ProblemCode;

    fn params(query: &str) -> Params {
        Params::parse(Some(query)).unwrap()
    }

    #[test]
    fn wait_parameter_parses_as_a_duration_capped_at_one_minute() {
        for (text, ms) in [
            ("20s", 20_000),
            ("20", 20_000),
            ("1500ms", 1500),
            ("1m", 60_000),
            ("0", 0),
            ("1.5s", 1500),
            ("1h", 60_000),
            ("99999999999999", 60_000),
        ] {
            assert_eq!(
                params(&format!("wait={text}")).wait().unwrap(),
                Some(Duration::from_millis(ms)),
                "{text}"
            );
        }
        for text in ["", "s", "-1", "soon"] {
            assert!(
                params(&format!("wait={text}")).wait().is_err(),
                "{text:?} must be refused"
            );
        }
        assert_eq!(params("").wait().unwrap(), None);
    }

    #[test]
    fn consistency_defaults_to_linearizable_and_min_index_requires_stale() {
        assert_eq!(params("").consistency().unwrap(), Consistency::Linearizable);
        assert_eq!(
            params("consistency=stale&min_index=7").consistency().unwrap(),
            Consistency::Stale { min_index: 7 }
        );
        assert!(params("consistency=eventual").consistency().is_err());
        assert!(params("consistency=stale&min_index=x").consistency().is_err());
        // `min_index` is never silently ignored.
        assert!(params("min_index=7").consistency().is_err());
        assert!(
            params("consistency=linearizable&min_index=7")
                .consistency()
                .is_err()
        );
    }

    #[test]
    fn misspelt_and_repeated_parameters_are_errors() {
        let error = params("state=failed").only(&["status"]).unwrap_err();
        assert_eq!(error.problem().code, ProblemCode::InvalidParameter);
        assert!(
            error.problem().detail.contains("status"),
            "{}",
            error.problem().detail
        );
        assert!(
            params("status=failed&consistency=stale")
                .only(&["status"])
                .is_ok()
        );
        assert!(Params::parse(Some("a=1&a=2")).is_err());
        assert!(params("").none().is_ok());
        assert!(params("consistency=stale").none().is_err());
        let long = format!("{}=1", "x".repeat(50_000));
        let error = params(&long).only(&["status"]).unwrap_err();
        assert!(error.problem().detail.len() < 400, "{}", error.problem().detail);
    }

    #[test]
    fn page_tokens_round_trip_and_malformed_ones_are_refused() {
        let id = JobId::parse("a.b_c-1").unwrap();
        let token = job_token(12, &id);
        assert_eq!(
            params(&format!("page_token={token}")).job_token().unwrap(),
            Some((12, id))
        );
        let model = ModelRef {
            model_id: "org/ü".into(),
            revision: "r&1".into(),
            format: "f".into(),
            provider: "p".into(),
        };
        assert_eq!(
            params(&format!("page_token={}", model_token(&model)))
                .model_token()
                .unwrap(),
            Some(model)
        );
        for bad in ["", "x", "j1.", "j1.1", "j1.a.b", "m1.zz", "m1.7", "m1.é"] {
            assert!(
                params(&format!("page_token={bad}")).job_token().is_err(),
                "{bad:?}"
            );
            assert!(
                params(&format!("page_token={bad}")).model_token().is_err(),
                "{bad:?}"
            );
        }
    }

    #[test]
    fn limit_parameter_defaults_to_100_and_must_be_between_1_and_1000() {
        assert_eq!(params("").limit().unwrap(), 100);
        assert_eq!(params("limit=1000").limit().unwrap(), 1000);
        for bad in ["0", "1001", "-1", "x"] {
            assert!(params(&format!("limit={bad}")).limit().is_err());
        }
    }

    #[test]
    fn retried_long_poll_waits_only_for_the_remaining_time() {
        let left = Duration::from_millis(1234);
        let query = again("since=4&w%61it=60s&x=a%26b", left, Some(7));
        assert_eq!(query, "since=4&wait=1234ms&x=a%26b");
        assert_eq!(again("wait=60s", left, Some(7)), "wait=1234ms&since=7");
        assert_eq!(again("wait=60s", left, None), "wait=1234ms");
    }
}
