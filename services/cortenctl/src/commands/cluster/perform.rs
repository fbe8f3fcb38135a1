//! Executes the plan of `cortenctl cluster`. Each step is retried until it succeeds. Every attempt first checks whether
//! the step is already done, since the response to an earlier attempt may have been lost.

use std::cell::Cell;
use std::path::Path;

use anyhow::{Context as _, bail, ensure};
use futures_util::future::join_all;
use machine_api::v1::{BootstrapRequest, HealthRequest, LeaveRequest, TokenCreateRequest};
use serde_json::json;
use tonic::Code;

use super::plan::{InstallDisk, Plan, Step, is_upgrade};
use super::session::{Fatal, Session};
use super::target::{Role, Target};
use super::{members, observe};
use crate::commands::store;
use crate::machines::Results;
use crate::{causes, progress};

/// The lifetime of a worker's bootstrap token. The worker uses it at once, and a repeated run creates a new token.
const TOKEN_SECONDS: u64 = 3600;
/// The health checks that must pass. Other checks, such as the clock check, only cause a warning.
const READINESS: [&str; 3] = ["membership", "kube-apiserver", "node"];

/// Runs the stages one after the other, and the steps of each stage concurrently.
pub(super) async fn all(session: &Session<'_>, plan: &Plan<'_>) -> anyhow::Result<()> {
    const STOPPED: &str = "stopped (run the same command again to resume)";
    for stage in &plan.stages {
        // The machines of an upgrade are not taken concurrently, but in the order and the batches of `upgrade`.
        if is_upgrade(stage) {
            members::upgrade(session, stage, false).await.context(STOPPED)?;
            continue;
        }
        let steps = stage
            .iter()
            .map(|(target, step)| async move { (target.address.clone(), perform_step(session, target, step).await) });
        Results(join_all(steps).await).outcome().context(STOPPED)?;
    }
    Ok(())
}

async fn perform_step(session: &Session<'_>, target: &Target, step: &Step) -> anyhow::Result<()> {
    match step {
        Step::Install(disk) => {
            let is_written = Cell::new(false);
            session.retry(target, "installing", async || install(session, target, disk, &is_written).await).await
        }
        Step::Configure { .. } => session.retry(target, "configuring", async || configure(session, target).await).await,
        Step::Bootstrap => session.retry(target, "bootstrapping", async || bootstrap(session, target).await).await,
        Step::RestoreStore(file) => {
            session.retry(target, "restoring the store", async || restore_store(session, target, file).await).await
        }
        Step::ReleaseName => {
            session.retry(target, "releasing its name", async || release_name(session, target).await).await
        }
        Step::AwaitReady { .. } => {
            session.retry(target, "waiting", async || require_ready(session, target).await).await
        }
        Step::AwaitHealthy => members::await_healthy(session, target).await,
        Step::Uncordon => members::uncordon(session, target).await,
        Step::Reconfigure(change) => members::reconfigure(session, target, change).await,
        Step::Upgrade(_) => bail!("an upgrade needs a stage of its own"),
        Step::Reset => members::reset(session, target).await,
        Step::Revoke => session.retry(target, "removing", async || members::revoke(session, target).await).await,
    }
}

fn say(target: &Target, text: &str) {
    progress::println(&format!("{}: {text}", target.address));
}

/// Makes one attempt to install a machine, and succeeds once the machine runs from its disk. `is_written` remembers
/// between attempts that the disk has been written, and that only the reboot is outstanding.
async fn install(
    session: &Session<'_>,
    target: &Target,
    confirmed_disk: &InstallDisk,
    is_written: &Cell<bool>,
) -> anyhow::Result<()> {
    let mut client = session.open_non_member(&target.address).await?;
    let disks = observe::disks(&mut client).await?;
    // A machine has a system disk only once it has booted from the installation.
    if let Some(disk) = disks.iter().find(|disk| disk.is_system_disk()) {
        say(target, &format!("runs from {}", disk.device));
        return Ok(());
    }
    if !is_written.get() {
        let mut installation = session.installations.get(&target.address).cloned().context("no disk is selected")?;
        let disk = observe::install_disk(&mut client, &disks, &installation.options).await?;
        // Device names can change with a reboot, so erase only the disk that the user has confirmed, or a disk that
        // holds just an interrupted installation.
        ensure!(
            disk == *confirmed_disk || disk.is_leftover,
            Fatal(format!("the selected disk is now {}", disk.description))
        );
        installation.options.wipe |= disk.is_leftover;
        // Only the message "installed" proves success: the reboot can break the stream, and a shutdown can end it
        // early.
        let report = |step: &str| {
            is_written.set(step.starts_with("installed"));
            say(target, step);
        };
        installation.send(&target.address, &mut client, report).await?;
    }
    // The machine is rebooting. Fail, so that the caller retries until the machine runs from its disk.
    bail!("it has not booted from its disk yet, which must be first in its boot order")
}

async fn configure(session: &Session<'_>, target: &Target) -> anyhow::Result<()> {
    let answer = session.find(target).await?;
    // `member` is set if the machine has a certificate of this cluster, which means that it is configured already.
    if answer.member.is_some() {
        return Ok(());
    }
    let mut config = target.config.clone();
    // The token in worker.yaml is valid only on the cluster's first day, so create a new token.
    if target.role == Role::Worker {
        let request = TokenCreateRequest { ttl_seconds: TOKEN_SECONDS, description: format!("for {}", target.address) };
        let token = session.control_plane().await?.token_create(request).await?.into_inner().token;
        config = config.patch("token", &json!({"machine": {"token": token}}).to_string())?;
    }
    let request = observe::config_request(&config);
    let response = session.open_non_member(&answer.address).await?.apply_config(request).await?.into_inner();
    say(target, &response.message);
    Ok(())
}

async fn bootstrap(session: &Session<'_>, target: &Target) -> anyhow::Result<()> {
    let answer = session.find(target).await?;
    let mut client = answer.require_member()?;
    // The machine reports the address of its etcd member as soon as a bootstrap has begun.
    if answer.version.store_address.is_empty() {
        client.bootstrap(BootstrapRequest {}).await?;
    }
    say(target, "bootstrapped");
    Ok(())
}

async fn restore_store(session: &Session<'_>, target: &Target, snapshot: &Path) -> anyhow::Result<()> {
    let answer = session.find(target).await?;
    let client = answer.require_member()?;
    if answer.version.store_address.is_empty() {
        let file = tokio::fs::File::open(snapshot).await.with_context(|| Fatal(snapshot.display().to_string()))?;
        let size = file.metadata().await?.len();
        say(target, &store::restore::send(client, file, Some(size), store::restore::ExistingStore::Keep).await?);
    }
    Ok(())
}

async fn release_name(session: &Session<'_>, target: &Target) -> anyhow::Result<()> {
    // A machine that has joined since the plan was made holds the name itself.
    if session.find(target).await?.member.is_some() {
        return Ok(());
    }
    let hostname = target.hostname.clone().context(Fatal("its configuration has no host name".to_owned()))?;
    let request = LeaveRequest { hostname, keep_node: true, ..LeaveRequest::default() };
    match session.control_plane().await?.leave(request).await {
        // The name is unknown if its worker has joined after the snapshot was taken.
        Err(status) if status.code() != Code::NotFound => Err(status.into()),
        _ => Ok(()),
    }
}

async fn require_ready(session: &Session<'_>, target: &Target) -> anyhow::Result<()> {
    let answer = session.find(target).await?;
    let mut client = answer.require_member()?;
    let checks = client.health(HealthRequest {}).await?.into_inner().checks;
    causes::require(&checks, |check| causes::has_failed(check) && READINESS.contains(&check.name.as_str()))?;
    let node = checks.iter().find(|check| check.name == "node").context("it does not report on its Node")?;
    say(target, &format!("Node {}: {}", answer.version.hostname, node.reason));
    if let Some(name) = &target.hostname
        && *name != answer.version.hostname
    {
        progress::warn(&format!("{}: it has joined already, so it does not get the name {name}", target.address));
    }
    for check in checks.iter().filter(|check| causes::has_failed(check)) {
        progress::warn(&format!("{}: {}: {}", target.address, check.name, check.reason));
    }
    Ok(())
}
