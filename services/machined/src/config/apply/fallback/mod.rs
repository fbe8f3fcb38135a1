//! Undoes a stored change after which neither a person nor another machine reaches this one.
//!
//! The old values are written to STATE before the change, so they outlast a reboot. Only the fields that can cut a
//! machine off are restored: data may depend on the keys, authorities and volumes that came with them.

mod plan;

use std::sync::Arc;
use std::time::Duration;

use daemon::Failure;
use daemon::fs::WriteOptions;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use init_api::Request;
use machine_api::v1::VersionRequest;
use machine_config::{Config, Role};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::config::{self, Checked, kernel_args};
use crate::host::files::{self, FileError};
use crate::identity::discovery;
use crate::machine::events::Kind;
use crate::machine::{Machine, Paths, Phase};

pub(super) const TIMEOUT: Duration = Duration::from_secs(300);
const PROBE_INTERVAL: Duration = Duration::from_secs(2);
const RECORD: &str = "/var/lib/corten/fallback.json";
/// Says what was undone, until the next change is stored.
const REASON: &str = "/var/lib/corten/fallback.txt";

#[derive(Serialize, Deserialize)]
struct Record {
    /// The values with which the machine was last reached.
    fields: Value,
    timeout: Duration,
}

/// A change that is in effect, while nobody has reached the machine.
struct Pending {
    /// The merge patch of `machine` that undoes it.
    patch: Map<String, Value>,
    timeout: Duration,
}

pub(super) fn may_cut_off(old: &Value, new: &Value) -> bool {
    plan::fields(old) != plan::fields(new)
}

/// Records the way back to the configuration `old`.
pub(super) fn arm(paths: &Paths, old: &Value, timeout: Duration) -> Result<(), FileError> {
    let record = json!(Record { fields: plan::fields(old), timeout });
    files::remove(&paths.at(REASON))?;
    files::replace(&paths.at(RECORD), record.to_string().as_bytes(), WriteOptions::PRIVATE.durable())
}

pub(super) fn clear(paths: &Paths) -> Result<(), FileError> {
    files::remove(&paths.at(REASON))?;
    disarm(paths)
}

/// Removes the record durably. If a power cut brought it back, it could undo a good change.
fn disarm(paths: &Paths) -> Result<(), FileError> {
    let path = paths.at(RECORD);
    files::remove(&path)?;
    daemon::fs::sync_parent(&path).map_err(|error| FileError::new(&path, error))
}

fn pending(paths: &Paths) -> Option<Pending> {
    let Record { fields, timeout } = serde_json::from_slice(&std::fs::read(paths.at(RECORD)).ok()?).ok()?;
    let patch = plan::difference(&plan::fields(config::kept(paths).ok()?.tree()), &fields);
    // It is empty while the change is only staged.
    (!patch.is_empty()).then_some(Pending { patch, timeout })
}

pub(crate) fn is_pending(paths: &Paths) -> bool {
    pending(paths).is_some()
}

/// Returns the reason why the last stored change was undone, if it was.
pub(crate) fn last(paths: &Paths) -> Option<String> {
    std::fs::read_to_string(paths.at(REASON)).ok()
}

/// Keeps the configuration that is in effect.
pub(super) fn reached(machine: &Machine) {
    if is_pending(&machine.paths) {
        match disarm(&machine.paths) {
            Ok(()) => machine.events.record(Kind::Config, "the machine is reachable, and keeps its configuration"),
            Err(error) => tracing::error!("{error}"),
        }
    }
}

/// Enforces the deadline of each change. It must start before the boot waits for anything that the change may prevent.
pub(crate) async fn run(machine: Arc<Machine>, mut published: watch::Receiver<Arc<Config>>) {
    loop {
        let config = published.borrow_and_update().clone();
        let watching = async {
            while let Err(error) = enforce_deadline(&machine, &config).await {
                machine.console_warn(&format!("cannot go back to the previous configuration: {error}"));
            }
            std::future::pending::<()>().await;
        };
        tokio::select! {
            () = watching => {}
            changed = published.changed() => if changed.is_err() { return },
        }
    }
}

async fn enforce_deadline(machine: &Arc<Machine>, config: &Config) -> Result<(), Failure> {
    let Some(change) = pending(&machine.paths) else { return Ok(()) };
    // On a running machine, an answer at once could come over the old network.
    let delay = if *machine.phase.borrow() == Phase::Running { change.timeout / 2 } else { Duration::ZERO };
    sleep(delay).await;
    let probing = async {
        while is_pending(&machine.paths) && !is_connected(machine, config, &change).await {
            sleep(PROBE_INTERVAL).await;
        }
    };
    let is_cut_off = timeout(change.timeout - delay, probing).await.is_err();
    match pending(&machine.paths) {
        Some(now) if now.patch != change.patch => {}
        Some(_) if is_cut_off => roll_back(machine, &change).await?,
        Some(_) => reached(machine),
        None => {}
    }
    Ok(())
}

/// Returns true if another control-plane machine answers. One that knows of none has no such witness, and takes an
/// address as proof that its drivers work.
async fn is_connected(machine: &Machine, config: &Config, change: &Pending) -> bool {
    if *machine.phase.borrow() != Phase::Running {
        return false;
    }
    let network = machine.network.borrow().clone();
    let mut hosts: Vec<String> = discovery::remembered(&machine.paths).iter().map(ToString::to_string).collect();
    hosts.retain(|host| *host != network.node_address);
    if hosts.is_empty() && config.role != Role::Worker && change.patch.keys().all(|key| plan::concerns_drivers(key)) {
        return !network.addresses.is_empty();
    }
    hosts.push(config.cluster.endpoint.host.clone());
    let own = std::fs::read_to_string(machine.paths.stored_hostname()).unwrap_or_default();
    let names: FuturesUnordered<_> = hosts.iter().map(|host| hostname_of(&machine.paths, host)).collect();
    names.any(|name| std::future::ready(name.is_some_and(|name| name != own))).await
}

async fn hostname_of(paths: &Paths, host: &str) -> Option<String> {
    let mut client = discovery::connect(paths, host).await.ok()?;
    Some(client.version(VersionRequest {}).await.ok()?.into_inner().hostname)
}

/// Restores the fields and starts over, since the boot may be stuck anywhere.
async fn roll_back(machine: &Arc<Machine>, change: &Pending) -> Result<(), Failure> {
    let paths = &machine.paths;
    let failed = Checked::new(config::kept(paths)?)?;
    let patch = json!({"machine": change.patch}).to_string();
    let restored = Checked::new(failed.document.clone().patch(RECORD, &patch)?)?;
    let changes = machine_config::changes(&failed.document, &restored.document);
    let fields = changes.iter().map(|change| change.path.as_str()).collect::<Vec<_>>().join(", ");
    let seconds = change.timeout.as_secs();
    let reason = format!("nobody reached the machine within {seconds}s of its last change, so it restored {fields}");
    machine.console_warn(&reason);
    config::store(paths, &restored)?;
    if let Err(error) = files::replace(&paths.at(REASON), reason.as_bytes(), WriteOptions::PUBLIC.durable()) {
        tracing::warn!("{error}");
    }
    let request = if change.patch.keys().any(|key| plan::concerns_drivers(key)) {
        kernel_args::sync(machine).await?;
        Request::Reboot
    } else {
        // As after an interrupted trial, the next machined restarts the services that have the failed settings.
        config::begin_trial(paths, &failed)?;
        config::keep(paths, &restored)?;
        Request::ServiceRestart("machined".to_owned())
    };
    disarm(paths)?;
    machine.init.call(request).await?;
    Ok(())
}
