//! Long polls that watch the drill's job through the operator's endpoint, as a control plane does.

use super::traffic::{Traffic, position};
use futures_util::future::join_all;
use mooncake_proto::api::JobDetails;
use reqwest::Method;
use std::{
    cell::RefCell,
    time::{Duration, Instant},
};
use tokio::time::sleep;

/// With this many callers, a balancer that chooses at random leaves one of three masters without a caller in only one
/// round of 5,000.
const CALLERS_PER_MASTER: usize = 8;
/// The wait of a long poll behind a load balancer. It is the API's maximum, because the caller relies on the balancer
/// to move it off a silent master.
const LONG_WAIT: Duration = Duration::from_secs(60);
const LONG_TIMEOUT: Duration = Duration::from_secs(75);
/// The wait of a long poll with several endpoints. There is no balancer then, so a caller must notice a silent master
/// itself.
const SHORT_WAIT: Duration = Duration::from_secs(2);
/// How long a caller's long poll may take to reach a master after its first response.
const ARRIVAL_TIME: Duration = Duration::from_millis(200);
const RETRY_PAUSE: Duration = Duration::from_millis(100);

pub(super) struct Callers {
    pub(super) count: usize,
    max_hang: Duration,
    /// When each caller got its first response, earliest first.
    began: RefCell<Vec<Instant>>,
    /// When each caller learned of the job's end, earliest first, with the term of the master that responded.
    pub(super) informed: RefCell<Vec<(Instant, u64)>>,
}

impl Callers {
    pub(super) fn new(masters: usize, max_hang: Duration) -> Self {
        Self {
            count: CALLERS_PER_MASTER * masters,
            max_hang,
            began: RefCell::default(),
            informed: RefCell::default(),
        }
    }

    /// Whether every caller has a long poll at a master. A fault that is injected earlier would not affect any poll.
    pub(super) fn are_waiting(&self) -> bool {
        let began = self.began.borrow();
        began.len() == self.count && began.last().is_none_or(|last| last.elapsed() >= ARRIVAL_TIME)
    }

    pub(super) fn has_any_learned(&self) -> bool {
        !self.informed.borrow().is_empty()
    }

    /// Whether every caller knows that the job has ended, or the first one has known it for longer than `max_hang`.
    pub(super) fn is_settled(&self) -> bool {
        let informed = self.informed.borrow();
        informed.len() == self.count
            || informed
                .first()
                .is_some_and(|(first, _)| first.elapsed() > self.max_hang)
    }

    /// Runs the callers until all of them have learned of the job's end.
    pub(super) async fn run(&self, traffic: &Traffic, job: &JobDetails) {
        join_all((0..self.count).map(|number| self.watch(traffic, job, number))).await;
    }

    async fn watch(&self, traffic: &Traffic, job: &JobDetails, mut endpoint: usize) {
        let (wait, timeout) = match traffic.endpoints() {
            1 => (LONG_WAIT, LONG_TIMEOUT),
            _ => (SHORT_WAIT, SHORT_WAIT + self.max_hang / 2),
        };
        // The first poll returns immediately, even if the job has already ended.
        let mut since = 0;
        loop {
            let path = format!(
                "api/v1/model-distribution/jobs/{}?wait={}s&since={since}",
                job.job_id,
                wait.as_secs()
            );
            let poll = async {
                let request = traffic
                    .request(Method::GET, &path, true, endpoint)
                    .timeout(timeout);
                let response = request.send().await?.error_for_status()?;
                reqwest::Result::Ok((position(&response).term, response.json::<JobDetails>().await?))
            };
            let response = poll.await;
            if since == 0 && response.is_ok() {
                self.began.borrow_mut().push(Instant::now());
            }
            match response {
                Ok((term, job)) if job.status.is_terminal() => {
                    return self.informed.borrow_mut().push((Instant::now(), term));
                }
                Ok((_, job)) => since = job.version,
                Err(_) => {
                    endpoint += 1;
                    sleep(RETRY_PAUSE).await;
                }
            }
        }
    }
}
