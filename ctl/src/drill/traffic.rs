//! The drill's reads and writes. They use the quotas of teams that own nothing as registers: such a write goes through
//! the Raft log like any other, but affects no node or model.

use super::{
    Limits,
    history::{History, Outcome, Position, Read, Seen, Write},
};
use crate::{api::Api, error::Failure, options::Globals};
use futures_util::{FutureExt, StreamExt, future::join_all, stream::FuturesUnordered};
use mooncake_api_client::http;
use mooncake_proto::{
    api::{
        CreateToken, DRILL_TEAMS, HEADER_APPLIED_INDEX, HEADER_SERVED_BY, HEADER_TERM, Problem, ProblemCode,
        Role, SetQuota, TeamList,
    },
    digest::Digest,
    text::cut,
};
use reqwest::{Method, RequestBuilder, Response, StatusCode};
use std::{
    cell::{Cell, RefCell},
    collections::BTreeSet,
    time::{Duration, Instant},
};
use tokio::time::MissedTickBehavior;

/// The name of a token that serves as a lock while a drill runs, so that two drills never inject faults at the same
/// time.
pub(super) const LOCK: &str = "mooncake-drill";
/// One read is sent every tick, and one write every other tick.
const TICK: Duration = Duration::from_millis(50);
/// The most requests in flight.
const MAX_REQUESTS: usize = 256;
/// The number of requests that are sent to find out which masters are behind the endpoints.
const PROBES: usize = 24;

/// Creates and removes the teams whose quotas serve as registers.
pub(super) struct Registers<'a> {
    api: &'a Api,
    has_lock: Cell<bool>,
}

impl<'a> Registers<'a> {
    pub(super) fn new(api: &'a Api) -> Self {
        let has_lock = Cell::new(false);
        Self { api, has_lock }
    }

    pub(super) async fn create(&self) -> Result<(), Failure> {
        match self.take_lock().await {
            Err(error) if error.is(ProblemCode::TokenConflict) => {
                return Err(Failure::usage(format!(
                    "another drill is running. If it was killed, run `mooncakectl token revoke {LOCK}`"
                )));
            }
            created => created?,
        }
        self.has_lock.set(true);
        for team in DRILL_TEAMS {
            self.api.set_quota(team, &quota(Some(1))).await?;
        }
        Ok(())
    }

    /// Creates the token [`LOCK`], with a random secret that is discarded.
    async fn take_lock(&self) -> Result<(), Failure> {
        let sha256 = Some(Digest::sha256(uuid::Uuid::new_v4().as_bytes()).to_string());
        let request = CreateToken {
            name: LOCK.into(),
            role: Role::Read,
            sha256,
            models: None,
            sources: None,
            expires_in_s: None,
            team: Some(DRILL_TEAMS[0].into()),
            shared_models: Vec::new(),
        };
        self.api.create_token(&request).await?;
        Ok(())
    }

    pub(super) async fn remove(&self) -> Result<(), Failure> {
        if !self.has_lock.get() {
            return Ok(());
        }
        for team in DRILL_TEAMS {
            if let Err(error) = self.api.set_quota(team, &quota(None)).await
                && !error.is(ProblemCode::NotFound)
            {
                return Err(error.into());
            }
        }
        self.api.revoke_token(LOCK).await?;
        Ok(())
    }
}

fn quota(bytes: Option<u64>) -> SetQuota {
    SetQuota { quota_bytes: bytes }
}

/// Sends each request once, without the retries of [`Api`], which would hide faults.
pub(super) struct Traffic {
    kept_alive: Api,
    /// The client for requests that close their connection afterwards.
    one_shot: Api,
    limits: Limits,
    last_value: Cell<u64>,
    history: RefCell<History>,
}

impl Traffic {
    pub(super) fn new(cli: &Globals, limits: Limits) -> Result<Self, Failure> {
        Ok(Self {
            kept_alive: cli.api()?,
            one_shot: cli.api()?,
            limits,
            last_value: Cell::new(1),
            history: RefCell::default(),
        })
    }

    /// The ids of the masters that respond at the endpoints.
    pub(super) async fn masters_reached(&self) -> Vec<u64> {
        let probe = async |n| {
            let response = self
                .request(Method::GET, "livez", true, n)
                .timeout(self.limits.max_hang)
                .send()
                .await;
            header(&response.ok()?, HEADER_SERVED_BY)
        };
        let ids = join_all((0..PROBES).map(probe)).await;
        Vec::from_iter(BTreeSet::from_iter(ids.into_iter().flatten()))
    }

    /// Fails unless reads and writes have succeeded in this round.
    pub(super) fn check_works(&self) -> Result<(), String> {
        let summary = self.history.borrow().summary();
        match summary.acknowledged_writes.min(summary.successful_reads) {
            0 => Err(summary.last_error.unwrap_or_else(|| "no response".into())),
            _ => Ok(()),
        }
    }

    /// Sends requests at a steady rate until `is_over`, and waits for the last ones.
    pub(super) async fn run(&self, is_over: &Cell<bool>) -> History {
        join_all(self.kept_alive.clients().map(|(url, _)| http::resolve(url))).await;
        let (began, mut ticks) = (Instant::now(), tokio::time::interval(TICK));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        // A write that hangs occupies its register. There are enough registers for other writes to continue.
        let (mut requests, mut idle) = (FuturesUnordered::new(), Vec::from_iter(0..DRILL_TEAMS.len()));
        let (mut reads, mut writes) = (0, 0);
        while !is_over.get() {
            tokio::select! {
                Some(register) = requests.next() => idle.splice(..0, register).for_each(drop),
                _ = ticks.tick(), if requests.len() < MAX_REQUESTS => {
                    reads += 1;
                    requests.push(self.read(began, reads).map(|()| None).boxed_local());
                    if let Some(register) = idle.pop_if(|_| reads % 2 == 0) {
                        writes += 1;
                        requests.push(self.write(began, writes, register).map(move |()| Some(register)).boxed_local());
                    }
                }
            }
        }
        self.history.borrow_mut().ended = began.elapsed();
        while requests.next().await.is_some() {}
        self.read(began, 0).await;
        let history = self.history.take();
        self.history.borrow_mut().earlier_unknown = history.unknown_values();
        history
    }

    pub(super) fn endpoints(&self) -> usize {
        self.kept_alive.clients().count()
    }

    /// Builds a request to the endpoint with index `endpoint`, modulo the number of endpoints.
    pub(super) fn request(
        &self,
        method: Method,
        path: &str,
        is_new_connection: bool,
        endpoint: usize,
    ) -> RequestBuilder {
        let api = if is_new_connection {
            &self.one_shot
        } else {
            &self.kept_alive
        };
        let (url, client) = api
            .clients()
            .nth(endpoint % self.endpoints())
            .expect("there is an endpoint");
        let request =
            api.authorize(client.request(method, format!("{}/{path}", url.as_str().trim_end_matches('/'))));
        match is_new_connection {
            true => request.header("connection", "close"),
            false => request,
        }
    }

    /// Writes a new value as the manual tells callers to: if the outcome is unknown, it resends the request once, and
    /// then moves on.
    async fn write(&self, began: Instant, number: usize, register: usize) {
        let value = self.last_value.replace(self.last_value.get() + 1) + 1;
        if let Outcome::Unknown = self.send_write(began, number, register, value).await {
            // `number / 2` selects the endpoint, so adding 2 moves on to the next one.
            self.send_write(began, number + 2, register, value).await;
        }
    }

    async fn send_write(&self, began: Instant, number: usize, register: usize, value: u64) -> Outcome {
        let path = format!("api/v1/teams/{}/quota", DRILL_TEAMS[register]);
        let request = self.request(Method::POST, &path, number.is_multiple_of(2), number / 2);
        // No load balancer may resend a write, so its caller has to give up on a silent master.
        let outcome = match request
            .json(&quota(Some(value)))
            .timeout(self.limits.max_gap / 2)
            .send()
            .await
        {
            Ok(response) if response.status().is_success() => {
                let at = position(&response);
                let _ = response.bytes().await;
                Outcome::Acknowledged(at)
            }
            Ok(response) => match (response.status(), self.record_refusal(response).await) {
                (StatusCode::SERVICE_UNAVAILABLE | StatusCode::TOO_MANY_REQUESTS, true) => Outcome::Refused,
                _ => Outcome::Unknown,
            },
            Err(error) => {
                let outcome = if error.is_connect() {
                    Outcome::Refused
                } else {
                    Outcome::Unknown
                };
                self.record_error(http::describe(error));
                outcome
            }
        };
        let ended = began.elapsed();
        let write = Write {
            register,
            value,
            ended,
            outcome,
        };
        self.history.borrow_mut().writes.push(write);
        outcome
    }

    /// Reads all registers. With several endpoints, it moves on from a silent one, as `mooncakectl` does.
    async fn read(&self, round_began: Instant, number: usize) {
        let (began, endpoints) = (round_began.elapsed(), self.endpoints().min(2));
        let mut seen = Seen::Hung;
        for attempt in 0..endpoints {
            let request = self.request(
                Method::GET,
                "api/v1/teams",
                number.is_multiple_of(2),
                number / 2 + attempt,
            );
            let timeout = self.limits.max_hang / endpoints as u32;
            seen = tokio::time::timeout(timeout, self.receive(request))
                .await
                .unwrap_or(Seen::Hung);
            if let Seen::Values(..) = seen {
                break;
            }
        }
        let ended = round_began.elapsed();
        self.history.borrow_mut().reads.push(Read { began, ended, seen });
    }

    async fn receive(&self, request: RequestBuilder) -> Seen {
        let values = async {
            let response = request.send().await?;
            if !response.status().is_success() {
                self.record_refusal(response).await;
                return Ok(Seen::Error);
            }
            let (at, list) = (position(&response), response.json::<TeamList>().await?);
            let value = |name| list.teams.iter().find(|team| team.name == name)?.quota_bytes;
            Ok(Seen::Values(
                DRILL_TEAMS.map(|team| value(team).unwrap_or(0)).into(),
                at,
            ))
        };
        values.await.unwrap_or_else(|error| {
            self.record_error(http::describe(error));
            Seen::Error
        })
    }

    /// Records an error response. Returns whether it came from a master rather than from a load balancer.
    async fn record_refusal(&self, response: Response) -> bool {
        let (status, problem) = (response.status(), response.json::<Problem>().await.ok());
        self.record_error(match &problem {
            Some(problem) => format!("{status}: {}", cut(&problem.detail)),
            None => format!("{status}, not from a master"),
        });
        problem.is_some()
    }

    fn record_error(&self, error: String) {
        self.history.borrow_mut().last_error = Some(error);
    }
}

fn header(response: &Response, name: &str) -> Option<u64> {
    response.headers().get(name)?.to_str().ok()?.parse().ok()
}

pub(super) fn position(response: &Response) -> Position {
    Position {
        term: header(response, HEADER_TERM).unwrap_or(0),
        index: header(response, HEADER_APPLIED_INDEX).unwrap_or(0),
    }
}
