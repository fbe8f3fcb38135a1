//! Follows a machine through a change: finds it at its new address, confirms its trial, and waits for its health.

use std::cell::RefCell;
use std::time::Duration;

use anyhow::{anyhow, bail, ensure};
use futures_util::future::select_all;
use machine_api::v1::{ApplyMode, ConfigStatusRequest, EndTrialRequest, HealthRequest, HealthStatus, Transition};
use tokio::time::{sleep, timeout};

use crate::connect::{Client, Credentials, is_forwarded};
use crate::output::one_line;
use crate::{Global, names};

const POLL: Duration = Duration::from_millis(500);
/// Time before each look for a new address. That lists all Nodes, and most machines answer at their old one.
const DIRECTORY_DELAY: Duration = Duration::from_secs(3);
/// Ends an attempt whose connection has gone silent with the old network.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(20);
/// Time for a shutdown and a server's firmware.
const REBOOT: Duration = Duration::from_secs(15 * 60);
/// Healthy answers in a row. A service that keeps crashing can look well in one.
const ROUNDS: u32 = 3;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Goal {
    /// The change is in effect, and the machine knows that it can be reached.
    Reached,
    /// Also, no further health check fails, and the trial is confirmed.
    Confirmed,
    /// No health check fails. Excusing earlier failures would let a repeated command pass the machine that it broke.
    Healthy,
}

pub(super) struct Follower<'a> {
    pub(super) global: &'a Global,
    /// The address at which the machine took the change.
    pub(super) address: &'a str,
    pub(super) credentials: &'a Credentials,
    /// Empty if the machine is too old to send one.
    pub(super) transition: Transition,
}

/// The end of the wait for a machine that no longer has the change.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct Undone(String);

impl Follower<'_> {
    /// Tries all addresses that the machine may have, and returns the one at which it has met the goal.
    pub(super) async fn wait(&self, goal: Goal, limit: Duration) -> anyhow::Result<String> {
        // `None` stands for the address of its Node, which is the only way to learn one from DHCP.
        let mut addresses = vec![Some(self.address)];
        if !is_forwarded(self.address) {
            let others = self.transition.addresses.iter().map(String::as_str).filter(|other| *other != self.address);
            addresses.extend(others.map(Some).chain([None]));
        }
        let obstacle = RefCell::new("it does not answer".to_owned());
        let attempts = addresses.into_iter().map(|address| Box::pin(self.keep_trying(address, goal, &obstacle)));
        let limit = if self.transition.mode() == ApplyMode::Reboot { limit + REBOOT } else { limit };
        let outcome = timeout(limit, select_all(attempts)).await.map(|(first, ..)| first);
        outcome.map_err(|_| anyhow!("{}", obstacle.borrow()))?
    }

    async fn keep_trying(
        &self,
        address: Option<&str>,
        goal: Goal,
        obstacle: &RefCell<String>,
    ) -> anyhow::Result<String> {
        loop {
            if let Some((address, client)) = self.connect(address).await {
                match timeout(ATTEMPT_TIMEOUT, self.attempt(client, goal)).await {
                    Ok(Ok(())) => return Ok(address),
                    Ok(Err(error)) if error.is::<Undone>() => return Err(error),
                    Ok(Err(error)) => *obstacle.borrow_mut() = one_line(&error),
                    Err(_) => {}
                }
            }
            sleep(POLL).await;
        }
    }

    /// Verifies the host name, since another machine may have the address by now.
    async fn connect(&self, address: Option<&str>) -> Option<(String, Client)> {
        let name = self.transition.hostname.as_str();
        let address = match address {
            Some(address) => address.to_owned(),
            None => {
                sleep(DIRECTORY_DELAY).await;
                names::directory(self.global).await.ok()?.remove(name)?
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
            Goal::Healthy => require_health(&mut client, &[]).await,
            Goal::Confirmed => {
                require_health(&mut client, &self.transition.failed_checks).await?;
                client.end_trial(EndTrialRequest { confirm: true, revision: Some(self.transition.revision) }).await?;
                Ok(())
            }
        }
    }

    async fn require_in_effect(&self, client: &mut Client) -> anyhow::Result<()> {
        if self.transition.revision == 0 {
            return Ok(());
        }
        let status = client.config_status(ConfigStatusRequest {}).await?.into_inner();
        ensure!(status.revision != 0, "it has not answered with the new configuration in effect");
        match (self.transition.mode(), status.revision == self.transition.revision) {
            (ApplyMode::Reboot, true) => bail!("it has not come back from its reboot"),
            (_, true) => Ok(()),
            (ApplyMode::Try, false) => bail!(Undone("its trial has ended".to_owned())),
            (_, false) if status.fallback.is_empty() => Ok(()),
            (_, false) => bail!(Undone(status.fallback)),
        }
    }
}

async fn require_health(client: &mut Client, excused: &[String]) -> anyhow::Result<()> {
    for round in 0..ROUNDS {
        if round > 0 {
            sleep(POLL).await;
        }
        let checks = client.health(HealthRequest {}).await?.into_inner().checks;
        let mut failed = checks.iter().filter(|check| check.status() == HealthStatus::Failed);
        if let Some(check) = failed.find(|check| !excused.contains(&check.name)) {
            bail!("{}: {}", check.name, check.reason);
        }
    }
    Ok(())
}
