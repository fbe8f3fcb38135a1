//! ApplyConfig, EndTrial and GetConfig.
//!
//! Whatever must follow an accepted change runs in a task of its own, so that a client that hangs up cannot cancel it.

use std::sync::Arc;
use std::time::Duration;

use machine_api::v1::{ApplyConfigRequest, ApplyConfigResponse, ApplyMode, GetConfigResponse};
use machine_config::{Config, Document, Effect};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tonic::Status;

use super::connection::Peer;
use super::{Api, State, power, service_settings};
use crate::apply::plan::{self, Action};
use crate::apply::{self, Applier, Error, Outcome, Unjoined};
use crate::config::{self, Checked, ConfigError};
use crate::disks;
use crate::disks::user_volumes::{self, Preview};
use crate::events::Kind;
use crate::machine::Machine;
use crate::{devices, kernel, kernel_args, layers, network, sriov};

/// Time to wait for a change to take effect before answering anyway.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Time for a client to read its answer and hang up before the network changes.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) async fn call(
    api: &Api,
    peer: Option<Peer>,
    request: &ApplyConfigRequest,
) -> Result<ApplyConfigResponse, Status> {
    let text =
        str::from_utf8(&request.config).map_err(|_| Status::invalid_argument("the configuration is not UTF-8"))?;
    let request = apply::Request {
        text: Some(text).filter(|text| !text.is_empty() || request.patches.is_empty()),
        patches: &request.patches,
        mode: ApplyMode::try_from(request.mode).map_err(|_| Status::invalid_argument("unknown mode"))?,
        dry_run: request.dry_run,
        timeout: Duration::from_secs(request.timeout_seconds.into()),
    };
    match &api.state {
        State::Locked(_) => Err(api.wrong_state()),
        State::Maintenance { reason: reason @ ConfigError::Unused, .. } => {
            Err(Status::failed_precondition(reason.to_string()))
        }
        State::Maintenance { apply, .. } => first(&api.machine, apply, &request).await,
        State::Joining(unjoined) => correct(&api.machine, unjoined, &request).await,
        State::Running(applier) => change(&api.machine, applier, peer, &request).await,
    }
}

/// Accepts the configuration that ends maintenance mode.
async fn first(
    machine: &Arc<Machine>,
    apply: &mpsc::Sender<Checked>,
    request: &apply::Request<'_>,
) -> Result<ApplyConfigResponse, Status> {
    let answer = |message: &str, notes: &[String]| ApplyConfigResponse {
        message: with_notes(message, notes),
        ..ApplyConfigResponse::default()
    };
    if !matches!(request.mode, ApplyMode::Auto | ApplyMode::NoReboot) {
        return Err(Status::failed_precondition("a first configuration takes effect at once: omit --mode"));
    }
    let document = Document::read("config", request.text.unwrap_or_default());
    let checked = document.and_then(|document| apply::patched(document, request.patches)).map_err(status)?;
    let args = &checked.config.machine.settings.kernel.args;
    disks::check_addon(machine, args)?;
    disks::encryption::check_tpm(&machine.paths, checked.config.machine.encryption.as_ref())?;
    service_settings::check(&machine.paths, None, &checked.config).await?;
    let mut notes = user_volumes::preview(machine, None, &checked.config).await?.notes;
    notes.extend_from_slice(&checked.config.warnings);
    notes.extend(devices::review(machine, None, &checked.config).await?);
    let links = network::review(machine, &checked.config).await;
    notes.extend(links.map_err(|refusal| Status::failed_precondition(refusal.to_string()))?);
    if request.dry_run {
        notes.extend((!args.list.is_empty()).then(|| "machine.kernel.args needs a reboot afterwards".to_owned()));
        let disk = disks::preview(machine, checked.config.machine.install.clone()).await?;
        let disk = disk.unwrap_or_else(|| "erase no disk".to_owned());
        return Ok(answer(&format!("dry run: the configuration is valid; applying it would {disk}"), &notes));
    }
    // The channel is full if a concurrent request won the race.
    let permit =
        apply.clone().try_reserve_owned().map_err(|_| Status::aborted("another configuration is being applied"))?;
    config::store_first(machine, &checked).await.map_err(|e| Status::failed_precondition(e.to_string()))?;
    let machine = machine.clone();
    let finish = tokio::spawn(async move {
        // A failure stops nothing: the boot sequence tries again.
        let note = kernel_args::sync(&machine).await;
        permit.send(checked);
        note
    });
    let note = finish.await.map_err(disks::Error::from)?;
    notes.extend(note.map_or_else(|error| Some(error.to_string()), |note| note.map(str::to_owned)));
    Ok(answer("configuration stored; applying it now", &notes))
}

/// Accepts another configuration for a worker that cannot join. Any field may differ, so machined starts over.
async fn correct(
    machine: &Arc<Machine>,
    unjoined: &Unjoined,
    request: &apply::Request<'_>,
) -> Result<ApplyConfigResponse, Status> {
    let new = Unjoined::requested(&machine.paths, request).map_err(status)?.config;
    disks::check_addon(machine, &new.machine.settings.kernel.args)?;
    let old = unjoined.current().map(|old| old.config);
    service_settings::check(&machine.paths, old.as_deref(), &new).await?;
    let mut notes = user_volumes::preview(machine, old.as_deref(), &new).await?.notes;
    notes.extend_from_slice(&new.warnings);
    notes.extend(devices::review(machine, old.as_deref(), &new).await?);
    let changes = unjoined.accept(&machine.paths, request).map_err(status)?;
    let message = if request.dry_run {
        "dry run: the configuration would be stored and applied without a reboot"
    } else {
        power::call(machine, init_api::Request::ServiceRestart("machined".to_owned())).await?;
        "configuration stored; applying it now"
    };
    Ok(ApplyConfigResponse {
        message: with_notes(message, &notes),
        changes: changes.iter().map(ToString::to_string).collect(),
        restarts: vec!["machined".to_owned()],
    })
}

async fn change(
    machine: &Arc<Machine>,
    applier: &Arc<Applier>,
    peer: Option<Peer>,
    request: &apply::Request<'_>,
) -> Result<ApplyConfigResponse, Status> {
    if request.mode == ApplyMode::Try && request.timeout.is_zero() {
        return Err(Status::invalid_argument("a trial needs a timeout"));
    }
    let mut outcome = applier.accept(&apply::Request { dry_run: true, ..*request }).map_err(status)?;
    let mut notes = review(machine, &applier.current().config, &outcome).await?;
    if matches!(outcome.action, Action::Stage | Action::Reboot) {
        let fetched = layers::prefetch(machine, &applier.current().config, &outcome.config, request.dry_run).await;
        fetched.map_err(|missing| Status::failed_precondition(missing.to_string()))?;
    }
    let mut addon = None;
    if !request.dry_run {
        outcome = applier.accept(request).map_err(status)?;
        let changes = outcome.changes.iter().map(|change| format!("; {change}"));
        machine.events.record(Kind::Config, &(message(&outcome, request) + &changes.collect::<String>()));
        addon = Some(tokio::spawn(write_addon(machine.clone(), outcome.action == Action::Reboot)));
    }
    match outcome.action {
        _ if request.dry_run => {}
        Action::Stage | Action::Reboot => {}
        Action::Apply | Action::Try if plan::fields(&outcome.changes, Effect::Network).is_some() => {
            let applier = applier.clone();
            tokio::spawn(async move {
                answered(peer).await;
                applier.publish();
            });
        }
        Action::Apply | Action::Try => {
            applier.publish();
            settled(applier).await?;
            notes.extend(timeout(SETTLE_TIMEOUT, kernel::converge(machine, &outcome.config)).await.unwrap_or_default());
            let volumes = timeout(SETTLE_TIMEOUT, user_volumes::converge(machine, applier.published())).await;
            notes.extend(volumes.map_or_else(|_| vec!["volumes are still being set up".to_owned()], |v| v.failures));
        }
    }
    if let Some(addon) = addon {
        addon.await.map_err(disks::Error::from)??;
    }
    Ok(ApplyConfigResponse {
        message: with_notes(&message(&outcome, request), &notes),
        changes: outcome.changes.iter().map(ToString::to_string).collect(),
        restarts: outcome.restarts.iter().map(ToString::to_string).collect(),
    })
}

/// Checks a valid configuration against the firmware, the services, the disks and the cards, and returns notes on it.
async fn review(machine: &Arc<Machine>, old: &Config, outcome: &Outcome) -> Result<Vec<String>, Status> {
    let args = &outcome.config.machine.settings.kernel.args;
    disks::check_addon(machine, args)?;
    service_settings::check(&machine.paths, Some(old), &outcome.config).await?;
    let Preview { mut notes, formats, removes } = user_volumes::preview(machine, Some(old), &outcome.config).await?;
    if formats && outcome.action == Action::Try {
        return Err(Status::failed_precondition(with_notes("a trial cannot revert the formatting of a disk:", &notes)));
    }
    if removes && outcome.action == Action::Try {
        // The revert would take the volume for a new one.
        return Err(Status::failed_precondition("a trial cannot revert the removal of a volume"));
    }
    let (old_keys, new_keys) = (plan::encryption_keys(old), plan::encryption_keys(&outcome.config));
    if plan::encryption(old) != plan::encryption(&outcome.config) && outcome.action == Action::Try {
        let reason = "a trial cannot change encryptionConfiguration: its end would leave objects unreadable";
        return Err(Status::failed_precondition(reason));
    }
    let lost = old_keys.iter().filter(|key| !new_keys.contains(key));
    notes.extend(
        lost.map(|(name, _)| format!("objects that are still encrypted with the key {name} become unreadable")),
    );
    if *args != old.machine.settings.kernel.args && !args.list.is_empty() && !disks::has_esp(machine).await? {
        notes.push(kernel_args::NO_ESP.to_owned());
    }
    notes.extend_from_slice(&outcome.config.warnings);
    notes.extend(devices::review(machine, Some(old), &outcome.config).await?);
    if matches!(outcome.action, Action::Apply | Action::Try) {
        let problems = sriov::review(machine, old, &outcome.config).await;
        notes.extend(problems.map_err(|refusal| Status::failed_precondition(refusal.to_string()))?);
    }
    Ok(notes)
}

/// Gives the next boot the stored kernel arguments, and only then reboots.
async fn write_addon(machine: Arc<Machine>, reboot: bool) -> Result<(), Status> {
    let failed = |error| format!("the configuration was accepted, but its kernel arguments were not written: {error}");
    kernel_args::sync(&machine).await.map_err(|error| Status::internal(failed(error)))?;
    if reboot { power::call(&machine, init_api::Request::Reboot).await } else { Ok(()) }
}

impl From<devices::Contested> for Status {
    fn from(refusal: devices::Contested) -> Self {
        Status::failed_precondition(refusal.to_string())
    }
}

fn with_notes(message: &str, notes: &[String]) -> String {
    notes.iter().fold(message.to_owned(), |text, note| format!("{text}\n  {note}"))
}

fn message(outcome: &Outcome, request: &apply::Request<'_>) -> String {
    let subject = if request.dry_run { "dry run: the configuration would be" } else { "configuration" };
    let seconds = request.timeout.as_secs();
    let result = match outcome.action {
        Action::Apply if outcome.changes.iter().all(|change| change.effect == Effect::None) => {
            "stored, with no effect on the running machine".to_owned()
        }
        Action::Apply => match plan::fields(&outcome.changes, Effect::None) {
            Some(fields) => format!("stored and, except for {fields}, applied without a reboot"),
            None => "stored and applied without a reboot".to_owned(),
        },
        Action::Try => format!("on trial for {seconds}s; keep it with apply-config --confirm"),
        Action::Stage => "stored for the next boot".to_owned(),
        Action::Reboot => "stored, and the machine rebooted".to_owned(),
    };
    let is_live = matches!(outcome.action, Action::Apply | Action::Try);
    let note = match plan::fields(&outcome.changes, Effect::Reboot) {
        Some(fields) => format!("; a reboot is needed to change {fields}"),
        None if is_live && plan::fields(&outcome.changes, Effect::Network).is_some() => {
            "; if the machine's addresses change, the services that use them restart".to_owned()
        }
        None => String::new(),
    };
    format!("{subject} {result}{note}")
}

pub(super) async fn end_trial(
    machine: &Arc<Machine>,
    applier: &Arc<Applier>,
    peer: Option<Peer>,
    confirm: bool,
) -> Result<(), Status> {
    if !confirm {
        applier.revert().map_err(status)?;
        let applier = applier.clone();
        tokio::spawn(async move {
            answered(peer).await;
            applier.undo().await;
        });
        return Ok(());
    }
    if !applier.is_settled() {
        // A call that arrived before the change says nothing about the machine after it.
        settled(applier).await?;
        return Err(Status::aborted("the configuration has only just taken effect: confirm it again"));
    }
    applier.confirm().map_err(status)?;
    // The confirmed configuration has replaced any that was staged.
    tokio::spawn(write_addon(machine.clone(), false)).await.map_err(disks::Error::from)?
}

pub(super) fn get(api: &Api) -> Result<GetConfigResponse, Status> {
    let current = match &api.state {
        State::Joining(unjoined) => unjoined.current(),
        State::Locked(_) | State::Maintenance { .. } | State::Running(_) => Some(api.configured()?.current()),
    };
    let stored = config::read_document(&api.machine.paths.stored_config()).map_err(status)?.text().to_owned();
    let running = current.map_or_else(|| stored.clone(), |current| current.document.text().to_owned());
    Ok(GetConfigResponse { running, stored })
}

async fn settled(applier: &Applier) -> Result<(), Status> {
    timeout(SETTLE_TIMEOUT, applier.settled()).await.map_err(|_| {
        Status::deadline_exceeded("the configuration was accepted, but has not taken effect yet: see logs machined")
    })
}

async fn answered(peer: Option<Peer>) {
    if let Some(peer) = peer {
        let _ = timeout(ANSWER_TIMEOUT, peer.disconnected()).await;
    }
}

fn status(error: impl Into<Error>) -> Status {
    let error = error.into();
    match error {
        Error::Invalid(_) => Status::invalid_argument(error.to_string()),
        Error::Refused(_) | Error::OnTrial(_) | Error::NoTrial | Error::Staged => {
            Status::failed_precondition(error.to_string())
        }
        Error::Read(_) | Error::Write(_) | Error::Pki(_) => Status::internal(error.to_string()),
    }
}
