//! Waits until a configuration change has taken effect on a machine.
//!
//! The change may give the machine another address or reboot it, so all its possible addresses are polled. A risky
//! change is applied "on trial": the machine reverts it unless a client reaches the machine and confirms it in time.

use std::cell::RefCell;
use std::time::Duration;

use anyhow::{anyhow, bail, ensure};
use futures_util::future::select_all;
use machine_api::v1::{ApplyMode, ConfigStatusRequest, EndTrialRequest, HealthCheck, HealthRequest, Transition};
use tokio::time::{sleep, timeout};

use crate::causes::{self, LastError};
use crate::connect::{Client, Credentials, is_forwarded};
use crate::output::one_line;
use crate::progress::Wait;
use crate::{Global, names};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The delay before each lookup of the machine's Node address. A lookup lists all Nodes, and is seldom needed.
const LOOKUP_DELAY: Duration = Duration::from_secs(3);
/// Bounds one attempt, whose connection may hang when the machine's network changes.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(20);
/// The extra time for a change that reboots the machine. It allows for the slow start of a server's firmware.
const REBOOT_TIMEOUT: Duration = Duration::from_secs(15 * 60);
/// How many health checks in a row must pass. A crash-looping service can look healthy in a single check.
const HEALTHY_ROUNDS: u32 = 3;

/// What to wait for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Goal {
    /// The change is in effect, and the machine has seen that a client can reach it.
    Reached,
    /// The change is in effect, every health check that passed before the change still passes, and the trial has been
    /// confirmed.
    Confirmed,
    /// The change is in effect, and no health check fails, not even one that already failed before the change. If
    /// earlier failures were ignored, a second run of the command would accept a machine that the first run has broken.
    Healthy,
}

pub(super) struct Follower<'a> {
    pub(super) global: &'a Global,
    /// The address at which the machine took the change.
    pub(super) address: &'a str,
    pub(super) credentials: &'a Credentials,
    /// The machine's description of the change. It is empty if the machine's version is too old to send one.
    pub(super) transition: Transition,
}

/// The machine has reverted the change, so waiting is pointless.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct Reverted(String);

impl Follower<'_> {
    /// Tries all addresses that the machine may have, and returns the address at which the goal was met.
    pub(super) async fn wait(&self, goal: Goal, limit: Duration) -> anyhow::Result<String> {
        let mut addresses = vec![Some(self.address)];
        // Behind a port forward, the machine's own addresses are not reachable.
        if !is_forwarded(self.address) {
            for other in &self.transition.addresses {
                if other != self.address {
                    addresses.push(Some(other.as_str()));
                }
            }
            // `None` stands for the address of the machine's Node. Looking that address up is the only way to learn a
            // new DHCP address.
            addresses.push(None);
        }
        let last_error = RefCell::new(LastError::default());
        let wait = Wait::new(&format!("{}: waiting", self.credentials.display_name(self.address)));
        let record = |error: anyhow::Error| {
            wait.reason(&one_line(&error));
            last_error.borrow_mut().record(&error);
        };
        let attempts = addresses.into_iter().map(|address| Box::pin(self.keep_trying(address, goal, &record)));
        let limit = if self.transition.mode() == ApplyMode::Reboot { limit + REBOOT_TIMEOUT } else { limit };
        match timeout(limit, select_all(attempts)).await {
            Ok((first_outcome, ..)) => first_outcome,
            Err(_) => Err(anyhow!("{}", last_error.borrow())),
        }
    }

    /// Polls one address, or the Node's address if `address` is `None`, until the goal is met there. `record` gets the
    /// error of each failed attempt.
    async fn keep_trying(
        &self,
        address: Option<&str>,
        goal: Goal,
        record: &impl Fn(anyhow::Error),
    ) -> anyhow::Result<String> {
        loop {
            if let Some((address, client)) = self.connect(address).await {
                match timeout(ATTEMPT_TIMEOUT, self.attempt(client, goal)).await {
                    Ok(Ok(())) => return Ok(address),
                    Ok(Err(error)) if error.is::<Reverted>() => return Err(error),
                    Ok(Err(error)) => record(error),
                    // The attempt has timed out. Keep the previous error, which says more.
                    Err(_) => {}
                }
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Connects and verifies the host name, since another machine may have the address by now.
    async fn connect(&self, address: Option<&str>) -> Option<(String, Client)> {
        let name = self.transition.hostname.as_str();
        let address = match address {
            Some(address) => address.to_owned(),
            None => {
                sleep(LOOKUP_DELAY).await;
                names::addresses_by_name(self.global).await.ok()?.remove(name)?
            }
        };
        let client = match name {
            "" => self.credentials.open(&address).await,
            name => self.credentials.open_as(&address, name).await,
        };
        Some((address, client.ok()?))
    }

    async fn attempt(&self, mut client: Client, goal: Goal) -> anyhow::Result<()> {
        self.require_in_effect(&mut client).await?;
        match goal {
            Goal::Reached => Ok(()),
            Goal::Healthy => require_health(&mut client, causes::stops_rollout).await,
            Goal::Confirmed => {
                let failed_before = &self.transition.failed_checks;
                require_health(&mut client, |it| causes::has_failed(it) && !failed_before.contains(&it.name)).await?;
                client.end_trial(EndTrialRequest { confirm: true, revision: Some(self.transition.revision) }).await?;
                Ok(())
            }
        }
    }

    /// Fails unless the change is in effect. A *revision* is a random number that changes with the configuration and
    /// whenever machined starts. The machine reports 0 while a change is taking effect.
    async fn require_in_effect(&self, client: &mut Client) -> anyhow::Result<()> {
        // The machine's version is too old to report a revision, so there is nothing to compare.
        if self.transition.revision == 0 {
            return Ok(());
        }
        let status = client.config_status(ConfigStatusRequest {}).await?.into_inner();
        ensure!(status.revision != 0, "it has not answered with the new configuration in effect");
        let mode = self.transition.mode();
        if status.revision == self.transition.revision {
            // For a change that reboots, the transition has the revision from before the reboot. An equal revision
            // therefore means that the machine has not rebooted yet.
            ensure!(mode != ApplyMode::Reboot, "it has not come back from its reboot");
        } else if mode == ApplyMode::Try {
            // In try mode, any other revision means that the tried configuration is no longer running.
            bail!(Reverted("the change was not confirmed in time, or was reverted".to_owned()));
        } else if !status.fallback.is_empty() {
            // `fallback` says why the machine has undone the change. If `fallback` is empty, the revision differs only
            // because of a restart or a later change, which is not an error.
            bail!(Reverted(status.fallback));
        }
        Ok(())
    }
}

async fn require_health(client: &mut Client, is_blocking: impl Fn(&HealthCheck) -> bool) -> anyhow::Result<()> {
    for round in 0..HEALTHY_ROUNDS {
        if round > 0 {
            sleep(POLL_INTERVAL).await;
        }
        let checks = client.health(HealthRequest {}).await?.into_inner().checks;
        causes::require(&checks, &is_blocking)?;
    }
    Ok(())
}
