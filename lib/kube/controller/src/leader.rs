//! Leader election through a coordination/v1 Lease, compatible with client-go's.
//!
//! [`decide`] is the pure rule. Its inputs are the Lease and the time for which this process has seen it unchanged.

use std::time::{Duration, Instant};

use daemon::backoff::{Backoff, jitter};
use daemon::task;
use serde_json::{Value, json};
use tokio::sync::{oneshot, watch};
use tracing::{info, warn};

use client::Client;
use client::Error;
use client::resource::LEASES;

/// The durations of leader election. The defaults are client-go's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ElectionConfig {
    /// Time after which an unchanged Lease can be taken over, in whole seconds.
    pub lease_duration: Duration,
    /// Time without a successful renewal after which the leader steps down.
    pub renew_deadline: Duration,
    /// Interval between attempts to acquire or renew.
    pub retry_period: Duration,
}

impl Default for ElectionConfig {
    fn default() -> Self {
        let [lease_duration, renew_deadline, retry_period] = [15, 10, 2].map(Duration::from_secs);
        ElectionConfig { lease_duration, renew_deadline, retry_period }
    }
}

/// Jitter factor of the retry period, as in client-go.
const JITTER: f64 = 1.2;
/// Delays after a failed request. They are short because at boot the API server starts at the same time.
const RETRY: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_millis(400));
/// Time for which a process that is stopping tries to release its Lease.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(1);

/// Proof of leadership while it lasts. Dropping it releases the Lease in the background.
#[derive(Debug)]
pub struct Leadership {
    /// Closed when the Lease is lost or released.
    held: watch::Receiver<()>,
    resign: oneshot::Sender<()>,
}

impl Leadership {
    /// Resolves when leadership is lost; the process must then stop acting.
    pub async fn lost(&self) {
        let _ = self.held.clone().changed().await;
    }

    /// Gives up the Lease, so that another candidate need not wait for it to expire. The process must have stopped
    /// acting.
    pub async fn release(self) {
        let Leadership { mut held, resign } = self;
        drop(resign);
        let _ = held.changed().await;
    }
}

/// Returns a holder identity. It is stable per machine where possible, so that a restarted process need not wait for
/// its own Lease to expire. A lock file, held until exit, ensures that only one process uses it.
pub fn identity(component: &str) -> String {
    let read = |path: &str| std::fs::read_to_string(path).map(|text| text.trim().to_owned()).unwrap_or_default();
    let host = read("/proc/sys/kernel/hostname");
    let machine = read("/etc/machine-id");
    let lock = std::fs::File::create(format!("/run/{component}.lock")).ok().filter(|file| file.try_lock().is_ok());
    match lock {
        Some(lock) if !machine.is_empty() => {
            // Dropping the file would free the lock.
            std::mem::forget(lock);
            format!("{host}_{machine}")
        }
        _ => format!("{host}_{:032x}", rand::random::<u128>()),
    }
}

#[derive(Debug, PartialEq, Eq)]
enum Decision {
    /// Acquire or renew the Lease.
    Acquire,
    /// Another candidate holds the Lease.
    Wait,
}

/// Respects another holder until its record has been unchanged for the lease duration. As in client-go, only the local
/// clock is used, so clock skew does not matter.
fn decide(lease: Option<&Value>, identity: &str, unchanged_for: Duration) -> Decision {
    let holder = lease.and_then(|l| l["spec"]["holderIdentity"].as_str()).unwrap_or_default();
    let seconds = lease.and_then(|l| l["spec"]["leaseDurationSeconds"].as_u64());
    let lease_duration = seconds.map_or(ElectionConfig::default().lease_duration, Duration::from_secs);
    if holder.is_empty() || holder == identity || unchanged_for >= lease_duration {
        Decision::Acquire
    } else {
        Decision::Wait
    }
}

/// Waits until this process leads, then keeps the Lease renewed in the background.
pub async fn acquire(client: &Client, namespace: &str, name: &str, identity: &str) -> Leadership {
    acquire_with(client, namespace, name, identity, ElectionConfig::default()).await
}

/// Like [`acquire`], with custom durations.
pub async fn acquire_with(
    client: &Client,
    namespace: &str,
    name: &str,
    identity: &str,
    config: ElectionConfig,
) -> Leadership {
    let mut candidate = Candidate {
        client: client.clone(),
        namespace: namespace.to_owned(),
        name: name.to_owned(),
        identity: identity.to_owned(),
        seen: (String::new(), Instant::now()),
        held: None,
        config,
    };
    while !candidate.attempt_until_answered().await {
        tokio::time::sleep(jitter(config.retry_period, JITTER)).await;
    }
    info!(lease = name, identity, "acquired lease");
    let (holding, held) = watch::channel(());
    let (resign, resigned) = oneshot::channel();
    tokio::spawn(task::finite("leader lease", async move {
        tokio::select! {
            () = candidate.renew_until_lost() => {}
            _ = resigned => match tokio::time::timeout(RELEASE_TIMEOUT, candidate.release()).await {
                Ok(Ok(())) => info!(lease = %candidate.name, "released lease"),
                Ok(Err(error)) => warn!(lease = %candidate.name, %error, "failed to release lease"),
                Err(_) => warn!(lease = %candidate.name, "timed out releasing lease"),
            },
        }
        drop(holding);
    }));
    Leadership { held, resign }
}

struct Candidate {
    client: Client,
    namespace: String,
    name: String,
    identity: String,
    /// The last observed record and the time when it first appeared.
    seen: (String, Instant),
    /// The Lease returned by our last write.
    held: Option<Value>,
    config: ElectionConfig,
}

impl Candidate {
    /// As in client-go, each renewal has the whole deadline, and none outlasts it.
    async fn renew_until_lost(&mut self) {
        loop {
            tokio::time::sleep(self.config.retry_period).await;
            match tokio::time::timeout(self.config.renew_deadline, self.attempt_until_answered()).await {
                Ok(true) => {}
                Ok(false) => return,
                Err(_) => return warn!(lease = %self.name, "timed out renewing lease"),
            }
        }
    }

    /// Repeats an attempt after errors. That includes conflicts, after which only a fresh read tells who leads.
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

    /// Writes the record that client-go leaves behind: no holder, and a duration of one second.
    async fn release(&mut self) -> Result<(), Error> {
        let ours = self.read().await?.filter(|lease| lease["spec"]["holderIdentity"] == self.identity.as_str());
        let Some(mut lease) = ours else { return Ok(()) };
        lease["spec"]["holderIdentity"] = "".into();
        lease["spec"]["leaseDurationSeconds"] = 1.into();
        self.client.update(LEASES, Some(&self.namespace), &self.name, &lease).await.map(drop)
    }

    /// Acquires or renews the Lease if allowed, and returns whether we hold it. Without contention the result of the
    /// last write is still current, so a renewal takes one request.
    async fn attempt(&mut self) -> Result<bool, Error> {
        let lease = match self.held.take() {
            Some(lease) => Some(lease),
            None => self.read().await?,
        };
        if decide(lease.as_ref(), &self.identity, self.seen.1.elapsed()) == Decision::Wait {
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

    async fn read(&mut self) -> Result<Option<Value>, Error> {
        let lease = match self.client.get(LEASES, Some(&self.namespace), &self.name).await {
            Ok(lease) => Some(lease),
            Err(error) if error.is_not_found() => None,
            Err(error) => return Err(error),
        };
        let record = lease.as_ref().map(|l| l["spec"].to_string()).unwrap_or_default();
        if record != self.seen.0 {
            self.seen = (record, Instant::now());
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
