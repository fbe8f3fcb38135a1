//! The upgrade or rollback of one machine.

use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use machine_api::v1::{
    DrainRequest, UncordonRequest, UpgradeStartRequest, UpgradeState, UpgradeStatusRequest, UpgradeStatusResponse,
    VersionRequest,
};
use release::Level;
use tokio::time::{Instant, sleep, timeout};

use super::plan::{self, Outage};
use super::{Image, Options};
use crate::connect::{self, Client, Credentials};
use crate::progress::{self, Progress};
use crate::{Global, output};

const POLL: Duration = Duration::from_secs(1);
/// Ends a call that a reboot has left without an answer.
const CALL_TIMEOUT: Duration = Duration::from_secs(15);
/// Time for the store and the API server to settle after a machine has come back.
const SETTLE: Duration = Duration::from_secs(60);
/// Time for two shutdowns and two runs of a server's firmware.
const REBOOTS: Duration = Duration::from_secs(20 * 60);

pub(super) struct Step<'a> {
    pub(super) address: String,
    pub(super) credentials: Credentials,
    pub(super) image: Option<&'a Image>,
    pub(super) options: &'a Options,
    pub(super) outage: Outage,
    pub(super) global: &'a Global,
}

pub(super) struct Plan {
    pub(super) status: UpgradeStatusResponse,
    /// The version to go to; `None` if the machine runs the image already.
    pub(super) version: Option<String>,
    pub(super) level: Level,
    pub(super) next_level: Level,
}

impl Plan {
    pub(super) fn print(&self) {
        match &self.version {
            Some(version) => {
                self.say(&format!("from version {} in slot {} to {version}", self.status.version, self.status.slot))
            }
            None => self.say("runs this image already"),
        }
        if self.next_level != self.level {
            self.say(&format!("from Kubernetes {} to {}", self.level, self.next_level));
        }
    }

    fn say(&self, text: &str) {
        say(&self.status.hostname, text);
    }
}

fn say(hostname: &str, text: &str) {
    progress::println(&format!("{hostname}: {text}"));
}

impl Step<'_> {
    /// Lets the machine check the request without changing anything.
    pub(super) async fn check(&self) -> anyhow::Result<Plan> {
        // A trial that an earlier run has left behind. A rollback must not wait, or it might undo an automatic one.
        let state = self.status(false).await?.state();
        if matches!(state, UpgradeState::Rebooting | UpgradeState::Trial) && self.image.is_some() {
            self.outcome().await?;
        }
        let status = self.status(true).await?;
        let mut client = self.connect().await?;
        // The Node of this name will be drained, so the machine's word is not enough.
        if !self.options.no_drain {
            let proved = self.credentials.open_as(&self.address, &status.hostname).await;
            proved.with_context(|| format!("checking that it is {:?} (--no-drain skips this)", status.hostname))?;
        }
        let level = client.version(VersionRequest {}).await?.into_inner().kubernetes.parse()?;
        let (version, next_level) = match self.image {
            Some(image) => {
                let requests = tokio_stream::iter(image.requests(&status.hostname, true));
                let staged = client.upgrade_stage(requests).await?.into_inner();
                let next = if staged.is_running { level } else { image.level(&staged.version, &staged.kubernetes)? };
                ((!staged.is_running).then_some(staged.version), next)
            }
            None => {
                let previous = client.upgrade_start(self.start(None, true)).await?.into_inner();
                (Some(previous.version), previous.kubernetes.parse().unwrap_or(level))
            }
        };
        if version.is_some() {
            plan::check_quorum(&status, self.outage)?;
        }
        Ok(Plan { status, version, level, next_level })
    }

    pub(super) async fn perform(&self, plan: &Plan) -> anyhow::Result<()> {
        if plan.version.is_none() {
            return self.uncordon(plan).await;
        }
        let _progress = Progress::spinner(&plan.status.hostname);
        let mut sha256 = None;
        if let Some(image) = self.image {
            plan.say("writing and verifying the image");
            let requests = tokio_stream::iter(image.requests(&plan.status.hostname, false));
            let staged = self.connect().await?.upgrade_stage(requests).await?;
            sha256 = Some(staged.into_inner().sha256);
        }
        if let Err(error) = self.reboot(plan, sha256).await {
            return self.finish(plan, Err(error)).await;
        }
        // A machine that stays away keeps its cordon.
        let status = self.outcome().await?;
        let has_passed = status.state() == UpgradeState::Passed;
        self.finish(plan, if has_passed { Ok(()) } else { Err(anyhow::anyhow!("{}", status.message)) }).await
    }

    async fn reboot(&self, plan: &Plan, sha256: Option<String>) -> anyhow::Result<()> {
        if !self.options.no_drain {
            let timeout_seconds = self.options.drain_timeout.as_secs().try_into().unwrap_or(u32::MAX);
            let request = DrainRequest { node: plan.status.hostname.clone(), timeout_seconds };
            // The store may have changed since the check, and a refusal after the drain has moved pods for nothing.
            self.quorum().await?;
            plan.say("draining");
            let drained = async { anyhow::Ok(self.control_plane().await?.drain(request).await?) }.await;
            plan.say(&drained.context("not drained (--no-drain skips this)")?.into_inner().message);
        }
        self.quorum().await?;
        self.connect().await?.upgrade_start(self.start(sha256, false)).await?;
        Ok(())
    }

    async fn quorum(&self) -> anyhow::Result<()> {
        retry(async || plan::check_quorum(&self.status(true).await?, self.outage)).await
    }

    /// Uncordons the Node, whatever the outcome was.
    async fn finish(&self, plan: &Plan, outcome: anyhow::Result<()>) -> anyhow::Result<()> {
        let uncordoned = self.uncordon(plan).await;
        if let (Err(_), Err(error)) = (&outcome, &uncordoned) {
            plan.say(&output::one_line(error));
        }
        outcome.and(uncordoned)
    }

    async fn uncordon(&self, plan: &Plan) -> anyhow::Result<()> {
        if self.options.no_drain {
            return Ok(());
        }
        let uncordon = async || {
            let mut client = self.control_plane().await?;
            let node = plan.status.hostname.clone();
            Ok(timeout(CALL_TIMEOUT, client.uncordon(UncordonRequest { node })).await??.into_inner().lifted)
        };
        if retry(uncordon).await.context("its Node may still be cordoned")? {
            plan.say("uncordoned");
        }
        Ok(())
    }

    /// Follows the machine through its reboots until its trial has ended, and prints each change.
    async fn outcome(&self) -> anyhow::Result<UpgradeStatusResponse> {
        let deadline = Instant::now() + self.options.health_timeout * 2 + REBOOTS;
        let mut last = String::new();
        loop {
            match self.status(false).await {
                Ok(status) => {
                    if status.message != last {
                        last.clone_from(&status.message);
                        say(&status.hostname, &last);
                    }
                    ensure!(status.state() != UpgradeState::Unspecified, "the machine has no record of the upgrade");
                    if matches!(status.state(), UpgradeState::Passed | UpgradeState::RolledBack) {
                        return Ok(status);
                    }
                    if Instant::now() > deadline {
                        bail!("timed out: {last}");
                    }
                }
                Err(error) if Instant::now() > deadline => return Err(error.context("it has not come back")),
                Err(_) => {}
            }
            sleep(POLL).await;
        }
    }

    async fn status(&self, with_quorum: bool) -> anyhow::Result<UpgradeStatusResponse> {
        // With an outage accepted, a machine whose store is broken can still be repaired by an upgrade.
        let request = UpgradeStatusRequest { with_quorum: with_quorum && self.outage != Outage::Accepted };
        let call = async { anyhow::Ok(self.connect().await?.upgrade_status(request).await?.into_inner()) };
        timeout(CALL_TIMEOUT, call).await.context("no answer")?
    }

    fn start(&self, sha256: Option<String>, dry_run: bool) -> UpgradeStartRequest {
        UpgradeStartRequest { sha256, trial_seconds: self.options.health_timeout.as_secs(), dry_run }
    }

    async fn connect(&self) -> anyhow::Result<Client> {
        Ok(self.credentials.open(&self.address).await?)
    }

    async fn control_plane(&self) -> anyhow::Result<Client> {
        connect::control_plane(&Global { nodes: Vec::new(), ..self.global.clone() }).await
    }
}

async fn retry<T>(work: impl AsyncFn() -> anyhow::Result<T>) -> anyhow::Result<T> {
    let deadline = Instant::now() + SETTLE;
    loop {
        match work().await {
            Err(_) if Instant::now() < deadline => sleep(POLL).await,
            outcome => return outcome,
        }
    }
}
