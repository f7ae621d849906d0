//! What the masters must do while a fault persists that leaves a connected majority.

use crate::{Cluster, cluster::READY_DEADLINE};
use anyhow::{Result, bail};
use futures_util::future::try_join_all;
use mooncake_proto::api::HEADER_TERM;
use mooncake_testing::Deadline;
use std::time::{Duration, Instant};

/// A `POST` to this path needs both a linearizable read and a commit, and changes nothing.
pub const PROBE_PATH: &str = "/api/v1/pins/probe/begin";
/// A running master responds to a probe within this time, whatever has happened to the other masters.
pub const RESPONSE_LIMIT: Duration = Duration::from_secs(12);
/// How long the term must stay the same, which is several election timeouts.
const STABLE_FOR: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Probe {
    /// A write succeeded in this term.
    Served(u64),
    NotReady,
    ReadyButFailed,
}

/// Waits until every ready master serves writes under one lasting leader. Fails as soon as a master holds a request
/// beyond [`RESPONSE_LIMIT`], so no master may be frozen.
pub async fn wait_settled(cluster: &Cluster) -> Result<()> {
    let deadline = Deadline::after(READY_DEADLINE);
    let (mut term, mut since) = (None, Instant::now());
    loop {
        let probes = try_join_all(cluster.endpoints.iter().map(|url| probe(&cluster.http, url))).await?;
        match serving_term(&probes) {
            now if now != term => (term, since) = (now, Instant::now()),
            Some(_) if since.elapsed() >= STABLE_FOR => return Ok(()),
            _ => {}
        }
        deadline
            .pause(|| format!("the ready masters serve under one leader: {probes:?}"))
            .await?;
    }
}

async fn probe(http: &reqwest::Client, url: &str) -> Result<Probe> {
    match http
        .post(format!("{url}{PROBE_PATH}"))
        .timeout(RESPONSE_LIMIT)
        .send()
        .await
    {
        Ok(response) if response.status().is_success() => {
            return Ok(Probe::Served(response.headers()[HEADER_TERM].to_str()?.parse()?));
        }
        Err(error) if error.is_timeout() => bail!("{url} has held a request for {RESPONSE_LIMIT:?}"),
        _ => {}
    }
    let readiness = http
        .get(format!("{url}/readyz"))
        .timeout(RESPONSE_LIMIT)
        .send()
        .await;
    Ok(match readiness {
        Ok(response) if response.status().is_success() => Probe::ReadyButFailed,
        _ => Probe::NotReady,
    })
}

/// The term in which all ready masters served the probe. `None` if there are none, or they disagree, or one failed.
fn serving_term(probes: &[Probe]) -> Option<u64> {
    let mut ready = probes.iter().filter(|probe| **probe != Probe::NotReady);
    match ready.next()? {
        first @ Probe::Served(term) => ready.all(|probe| probe == first).then_some(*term),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::{Probe::*, *};

    #[test]
    fn serving_term_requires_all_ready_masters_to_serve_in_one_term() {
        for (probes, expected) in [
            ([NotReady, Served(4), Served(4)], Some(4)),
            ([NotReady, Served(4), Served(5)], None),
            ([Served(4), Served(4), ReadyButFailed], None),
            ([NotReady, NotReady, NotReady], None),
        ] {
            assert_eq!(serving_term(&probes), expected, "{probes:?}");
        }
    }
}
