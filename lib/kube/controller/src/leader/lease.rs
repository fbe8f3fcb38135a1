//! One candidate's requests for a Lease: acquiring, renewing and releasing it, in the format of client-go.
//!
//! [`decide`] determines, without I/O, whether the candidate may take the Lease. Its inputs are the Lease and the time
//! for which this process has seen the Lease unchanged.

use std::time::Duration;

use client::resource::LEASES;
use client::{Client, Error};
use daemon::backoff::{Backoff, jitter};
use serde_json::{Value, json};
use tokio::time::Instant;
use tracing::{info, warn};

use super::ElectionConfig;

/// Jitter factor of the retry period, as in client-go.
const JITTER: f64 = 1.2;
/// Delays after a failed request. They are short because at boot the API server starts at the same time.
const RETRY: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_millis(400));
/// Time for which a process that is stopping tries to release its Lease.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug, PartialEq, Eq)]
enum Decision {
    /// Acquire or renew the Lease.
    Acquire,
    /// Another candidate holds the Lease.
    Wait,
}

/// Allows taking the Lease if it is free, is already ours, or has been unchanged for the lease duration. As in
/// client-go, only the local clock is used, so clock skew does not matter.
fn decide(lease: Option<&Value>, identity: &str, unchanged_for: Duration) -> Decision {
    let holder = lease.and_then(|lease| lease["spec"]["holderIdentity"].as_str()).unwrap_or_default();
    let seconds = lease.and_then(|lease| lease["spec"]["leaseDurationSeconds"].as_u64());
    let lease_duration = seconds.map_or(ElectionConfig::default().lease_duration, Duration::from_secs);
    if holder.is_empty() || holder == identity || unchanged_for >= lease_duration {
        Decision::Acquire
    } else {
        Decision::Wait
    }
}

pub(super) struct Candidate {
    client: Client,
    namespace: String,
    name: String,
    identity: String,
    /// The spec of the Lease when it was last read, as JSON.
    observed_record: String,
    /// The time at which that spec was first read.
    observed_time: Instant,
    /// The Lease returned by our last write.
    held: Option<Value>,
    config: ElectionConfig,
}

impl Candidate {
    pub fn new(client: &Client, namespace: &str, name: &str, identity: &str, config: ElectionConfig) -> Self {
        Candidate {
            client: client.clone(),
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            identity: identity.to_owned(),
            observed_record: String::new(),
            observed_time: Instant::now(),
            held: None,
            config,
        }
    }

    /// Waits until this candidate holds the Lease.
    pub async fn acquire(&mut self) {
        while !self.attempt_until_answered().await {
            tokio::time::sleep(jitter(self.config.retry_period, JITTER)).await;
        }
        info!(lease = %self.name, identity = %self.identity, "acquired lease");
    }

    /// Gives up the Lease, so that another candidate need not wait for it to expire.
    pub async fn release(&mut self) {
        match tokio::time::timeout(RELEASE_TIMEOUT, self.clear_holder()).await {
            Ok(Ok(())) => info!(lease = %self.name, "released lease"),
            Ok(Err(error)) => warn!(lease = %self.name, %error, "failed to release lease"),
            Err(_) => warn!(lease = %self.name, "timed out releasing lease"),
        }
    }

    /// Returns when another candidate holds the Lease, or when a renewal has missed its deadline.
    pub async fn renew_until_lost(&mut self) {
        loop {
            tokio::time::sleep(self.config.retry_period).await;
            match tokio::time::timeout(self.config.renew_deadline, self.attempt_until_answered()).await {
                Ok(true) => {}
                Ok(false) => return,
                Err(_) => {
                    warn!(lease = %self.name, "timed out renewing lease");
                    return;
                }
            }
        }
    }

    /// Retries until an attempt has no error, and returns whether we hold the Lease. A conflict is retried like any
    /// other error, because only a fresh read shows who holds the Lease. An error that repeats is logged only the first
    /// time.
    async fn attempt_until_answered(&mut self) -> bool {
        let mut backoff = RETRY;
        let mut reported = String::new();
        loop {
            match self.attempt().await.map_err(|error| error.to_string()) {
                Ok(holds) => return holds,
                Err(error) if error == reported => {}
                Err(error) => {
                    warn!(lease = %self.name, %error, "failed to acquire or renew lease; retrying");
                    reported = error;
                }
            }
            tokio::time::sleep(backoff.next_delay()).await;
        }
    }

    /// Releases the Lease if we still hold it. As in client-go, a released Lease has no holder and a duration of one
    /// second.
    async fn clear_holder(&mut self) -> Result<(), Error> {
        let Some(mut lease) = self.read().await? else { return Ok(()) };
        if lease["spec"]["holderIdentity"] != self.identity.as_str() {
            return Ok(());
        }
        lease["spec"]["holderIdentity"] = "".into();
        lease["spec"]["leaseDurationSeconds"] = 1.into();
        self.client.update(LEASES, Some(&self.namespace), &self.name, &lease).await.map(drop)
    }

    /// Acquires or renews the Lease if allowed, and returns whether we hold it. A renewal starts from the Lease that
    /// our last write returned instead of reading it again, so it normally takes only one request.
    async fn attempt(&mut self) -> Result<bool, Error> {
        let lease = match self.held.take() {
            Some(lease) => Some(lease),
            None => self.read().await?,
        };
        if decide(lease.as_ref(), &self.identity, self.observed_time.elapsed()) == Decision::Wait {
            return Ok(false);
        }
        let now = jiff::Timestamp::now().strftime("%Y-%m-%dT%H:%M:%S.%6fZ").to_string();
        let written = match lease {
            None => {
                let fresh = json!({
                    "apiVersion": "coordination.k8s.io/v1", "kind": "Lease",
                    "metadata": {"name": self.name, "namespace": self.namespace},
                    "spec": {"holderIdentity": self.identity, "leaseDurationSeconds": self.config.lease_duration.as_secs(),
                             "acquireTime": now, "renewTime": now, "leaseTransitions": 0},
                });
                self.client.create(LEASES, Some(&self.namespace), &fresh).await
            }
            Some(mut lease) => {
                let spec = &mut lease["spec"];
                if spec["holderIdentity"].as_str() != Some(&self.identity) {
                    spec["acquireTime"] = now.as_str().into();
                    spec["leaseTransitions"] = (spec["leaseTransitions"].as_u64().unwrap_or(0) + 1).into();
                }
                spec["holderIdentity"] = self.identity.as_str().into();
                spec["leaseDurationSeconds"] = self.config.lease_duration.as_secs().into();
                spec["renewTime"] = now.as_str().into();
                self.client.update(LEASES, Some(&self.namespace), &self.name, &lease).await
            }
        };
        self.held = Some(written?);
        Ok(true)
    }

    /// Fetches the Lease, and resets `observed_time` if the spec has changed.
    async fn read(&mut self) -> Result<Option<Value>, Error> {
        let lease = match self.client.get(LEASES, Some(&self.namespace), &self.name).await {
            Ok(lease) => Some(lease),
            Err(error) if error.is_not_found() => None,
            Err(error) => return Err(error),
        };
        let record = lease.as_ref().map(|lease| lease["spec"].to_string()).unwrap_or_default();
        if record != self.observed_record {
            self.observed_record = record;
            self.observed_time = Instant::now();
        }
        Ok(lease)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lease_is_taken_when_free_ours_or_stale() {
        let held = json!({"spec": {"holderIdentity": "other", "leaseDurationSeconds": 15}});
        // Columns: the Lease, the seconds for which it has been unchanged, and the decision.
        let cases = [
            (None, 0, Decision::Acquire),
            (Some(json!({"spec": {"holderIdentity": ""}})), 0, Decision::Acquire),
            (Some(json!({"spec": {"holderIdentity": "me"}})), 0, Decision::Acquire),
            (Some(held.clone()), 14, Decision::Wait),
            (Some(held), 15, Decision::Acquire),
        ];
        for (lease, seconds, expected) in cases {
            assert_eq!(decide(lease.as_ref(), "me", Duration::from_secs(seconds)), expected, "{lease:?}");
        }
    }
}
