//! ApplyConfig, EndTrial and GetConfig.
//!
//! Whatever must follow an accepted change runs in a task of its own, so that a client that hangs up cannot cancel it.

use std::sync::Arc;
use std::time::Duration;

use machine_api::v1::{ApplyConfigRequest, ApplyConfigResponse, ApplyMode, GetConfigResponse};
use machine_config::{Document, Effect};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tonic::Status;

use super::connection::Peer;
use super::{Api, State, power};
use crate::apply::plan::{self, Action};
use crate::apply::{self, Applier, Error, Outcome};
use crate::config::{self, Checked};
use crate::events::Kind;
use crate::machine::Machine;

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
        State::Maintenance { apply, .. } => first(&api.machine, apply, &request).await,
        State::Running(applier) => change(&api.machine, applier, peer, &request).await,
    }
}

/// Accepts the configuration that ends maintenance mode.
async fn first(
    machine: &Arc<Machine>,
    apply: &mpsc::Sender<Checked>,
    request: &apply::Request<'_>,
) -> Result<ApplyConfigResponse, Status> {
    let answer = |message: &str| ApplyConfigResponse { message: message.to_owned(), ..ApplyConfigResponse::default() };
    if !matches!(request.mode, ApplyMode::Auto | ApplyMode::NoReboot) {
        return Err(Status::failed_precondition("a first configuration takes effect at once: omit --mode"));
    }
    let document = Document::read("config", request.text.unwrap_or_default());
    let checked = document.and_then(|document| apply::patched(document, request.patches)).map_err(status)?;
    if request.dry_run {
        return Ok(answer("dry run: the configuration is valid, and would be stored and applied at once"));
    }
    // The channel is full if a concurrent request won the race.
    let permit = apply.try_reserve().map_err(|_| Status::aborted("another configuration is being applied"))?;
    config::store_first(machine, &checked).await.map_err(|e| Status::failed_precondition(e.to_string()))?;
    permit.send(checked);
    Ok(answer("configuration stored; applying it now"))
}

async fn change(
    machine: &Machine,
    applier: &Arc<Applier>,
    peer: Option<Peer>,
    request: &apply::Request<'_>,
) -> Result<ApplyConfigResponse, Status> {
    if request.mode == ApplyMode::Try && request.timeout.is_zero() {
        return Err(Status::invalid_argument("a trial needs a timeout"));
    }
    let outcome = applier.accept(request).map_err(status)?;
    if !request.dry_run {
        let changes = outcome.changes.iter().map(|change| format!("; {change}"));
        machine.events.record(Kind::Config, &(message(&outcome, request) + &changes.collect::<String>()));
    }
    match outcome.action {
        _ if request.dry_run => {}
        Action::Stage => {}
        Action::Reboot => power::call(machine, init_api::Request::Reboot).await?,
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
        }
    }
    Ok(ApplyConfigResponse {
        message: message(&outcome, request),
        changes: outcome.changes.iter().map(ToString::to_string).collect(),
        restarts: outcome.restarts.iter().map(ToString::to_string).collect(),
    })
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

pub(super) async fn end_trial(applier: &Arc<Applier>, peer: Option<Peer>, confirm: bool) -> Result<(), Status> {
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
    applier.confirm().map_err(status)
}

pub(super) fn get(machine: &Machine, applier: &Applier) -> Result<GetConfigResponse, Status> {
    let stored = Checked::read(&machine.paths.stored_config()).map_err(status)?;
    let text = |checked: Checked| checked.document.text().to_owned();
    Ok(GetConfigResponse { running: text(applier.current()), stored: text(stored) })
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
