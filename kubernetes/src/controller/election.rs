//! Leader election with a Lease. Every write names the resource version that it read, and no process compares two
//! clocks.

use crate::health::Health;
use k8s_openapi::{
    api::coordination::v1::{Lease, LeaseSpec},
    apimachinery::pkg::apis::meta::v1::MicroTime,
    jiff::Timestamp,
};
use kube::{Api, Client, api::PostParams};
use std::{sync::Arc, time::Duration};
use tokio::time::{Instant, sleep, timeout, timeout_at};

/// A standby takes over a lease that it has seen unchanged for this long.
const LEASE_DURATION: Duration = Duration::from_secs(15);
/// The leader stops when its last successful renewal began this long ago.
const RENEW_DEADLINE: Duration = Duration::from_secs(10);
const INTERVAL: Duration = Duration::from_secs(2);

pub(crate) struct Election {
    api: Api<Lease>,
    name: String,
    identity: String,
    /// The lease as last read, and since when it has been unchanged.
    seen: (LeaseSpec, Instant),
    /// The process's probes. A standby is ready too, as long as it can read the lease.
    health: Arc<Health>,
}

impl Election {
    pub(crate) fn new(client: Client, name: String, identity: String, health: Arc<Health>) -> Self {
        Self {
            api: Api::default_namespaced(client),
            name,
            identity,
            health,
            seen: (LeaseSpec::default(), Instant::now()),
        }
    }

    /// Waits for the lease, and returns when the successful attempt began.
    pub(crate) async fn win(&mut self) -> Instant {
        loop {
            let started = Instant::now();
            if timeout(RENEW_DEADLINE, self.claim()).await == Ok(Some(true)) {
                return started;
            }
            sleep(INTERVAL).await;
        }
    }

    /// Renews the lease, and returns as soon as another process might take it.
    pub(crate) async fn keep(&mut self, mut renewed: Instant) {
        loop {
            let attempt = async {
                sleep(INTERVAL).await;
                (Instant::now(), self.claim().await)
            };
            match timeout_at(renewed + RENEW_DEADLINE, attempt).await {
                Ok((started, Some(true))) => renewed = started,
                Ok((_, None)) => {}
                Ok((_, Some(false))) | Err(_) => return,
            }
        }
    }

    /// Lets a standby take over without waiting. Best effort.
    pub(crate) async fn resign(&self) {
        let release = async {
            let mut lease = self.api.get(&self.name).await.ok()?;
            let holder = &mut lease.spec.as_mut()?.holder_identity;
            holder.take_if(|holder| *holder == self.identity)?;
            self.api
                .replace(&self.name, &PostParams::default(), &lease)
                .await
                .ok()
        };
        let _ = timeout(INTERVAL, release).await;
    }

    /// Tries to take or renew the lease. Returns whether this process holds it now, or `None` if that is unknown.
    async fn claim(&mut self) -> Option<bool> {
        self.health.beat();
        let result = self.try_claim().await;
        self.health.set_ready(result.is_ok());
        result
            .inspect_err(|error| tracing::warn!(lease = self.name, "cannot update the lease: {error}"))
            .ok()
    }

    async fn try_claim(&mut self) -> kube::Result<bool> {
        let stored = self.api.get_opt(&self.name).await?;
        let (exists, mut lease) = (stored.is_some(), stored.unwrap_or_default());
        let spec = lease.spec.get_or_insert_default();
        if *spec != self.seen.0 {
            self.seen = (spec.clone(), Instant::now());
        }
        if !may_claim(
            spec.holder_identity.as_deref(),
            &self.identity,
            self.seen.1.elapsed(),
        ) {
            return Ok(false);
        }
        spec.holder_identity = Some(self.identity.clone());
        spec.lease_duration_seconds = Some(LEASE_DURATION.as_secs() as i32);
        spec.renew_time = Some(MicroTime(Timestamp::now()));
        lease.metadata.name = Some(self.name.clone());
        match exists {
            true => {
                self.api
                    .replace(&self.name, &PostParams::default(), &lease)
                    .await?
            }
            false => self.api.create(&PostParams::default(), &lease).await?,
        };
        Ok(true)
    }
}

fn may_claim(holder: Option<&str>, identity: &str, unchanged_for: Duration) -> bool {
    holder.is_none_or(|holder| holder.is_empty() || holder == identity) || unchanged_for >= LEASE_DURATION
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn standby_claims_the_lease_only_after_the_leaders_renew_deadline_has_passed() {
        assert!(!may_claim(Some("other"), "me", RENEW_DEADLINE + INTERVAL));
        assert!(may_claim(Some("other"), "me", LEASE_DURATION));
        assert!(may_claim(Some("me"), "me", Duration::ZERO));
        assert!(may_claim(None, "me", Duration::ZERO));
    }
}
