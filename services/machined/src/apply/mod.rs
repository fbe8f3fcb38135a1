//! Accepts new configurations on a running machine: checks each against the current one, stores it or puts it on trial,
//! and publishes it to the tasks that act on it.

pub(crate) mod plan;
mod unjoined;

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use machine_api::v1::{ApplyMode, ConfigPatch};
use machine_config::{Change, Config, Document, Problems};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::config::{self, Checked, ConfigError};
use crate::converge::Running;
use crate::events::Kind;
use crate::files::FileError;
use crate::machine::{Machine, Paths};
use plan::{Action, Refusal};
pub(crate) use unjoined::Unjoined;

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error(transparent)]
    Invalid(#[from] Problems),
    #[error(transparent)]
    Refused(#[from] Refusal),
    #[error("a configuration is on trial for another {0}s: end the trial with apply-config --confirm or --revert")]
    OnTrial(u64),
    #[error("changes are staged, and a patch would put them into effect too: reboot first, or use --mode staged")]
    Staged,
    #[error("no configuration is on trial: it may have been reverted already")]
    NoTrial,
    #[error("failed to read the stored configuration: {0}")]
    Read(#[from] ConfigError),
    #[error("failed to store the configuration: {0}")]
    Write(#[from] FileError),
    #[error(transparent)]
    Pki(#[from] pki::Error),
}

pub(crate) struct Request<'a> {
    /// The text to patch; `None` selects the stored configuration.
    pub(crate) text: Option<&'a str>,
    pub(crate) patches: &'a [ConfigPatch],
    pub(crate) mode: ApplyMode,
    pub(crate) dry_run: bool,
    /// Length of a trial.
    pub(crate) timeout: Duration,
}

impl Request<'_> {
    /// Reads the document that the patches apply to.
    fn document(&self, paths: &Paths) -> Result<Document, Error> {
        Ok(match self.text {
            Some(text) => Document::read("config", text)?,
            None => config::read_document(&paths.stored_config())?,
        })
    }
}

pub(crate) struct Outcome {
    pub(crate) config: Arc<Config>,
    pub(crate) action: Action,
    pub(crate) changes: Vec<Change>,
    pub(crate) restarts: Vec<&'static str>,
}

#[derive(Debug)]
pub(crate) struct Applier {
    machine: Arc<Machine>,
    state: Mutex<State>,
    desired: watch::Sender<Arc<Config>>,
    running: watch::Receiver<Arc<Running>>,
}

#[derive(Debug)]
struct State {
    current: Checked,
    trial: Option<Trial>,
}

#[derive(Debug)]
struct Trial {
    previous: Checked,
    deadline: Instant,
}

/// Validates a text with its patches.
pub(crate) fn patched(document: Document, patches: &[ConfigPatch]) -> Result<Checked, Problems> {
    Checked::new(patches.iter().try_fold(document, |document, patch| document.patch(&patch.name, &patch.text))?)
}

impl Applier {
    pub(crate) fn new(
        machine: Arc<Machine>,
        current: Checked,
        desired: watch::Sender<Arc<Config>>,
        running: watch::Receiver<Arc<Running>>,
    ) -> Arc<Self> {
        Arc::new(Self { machine, state: Mutex::new(State { current, trial: None }), desired, running })
    }

    pub(crate) fn running(&self) -> Arc<Running> {
        self.running.borrow().clone()
    }

    /// Returns the channel on which configurations appear once they have taken effect.
    pub(crate) fn taken_effect(&self) -> watch::Receiver<Arc<Running>> {
        self.running.clone()
    }

    /// Returns the channel on which configurations are published.
    pub(crate) fn published(&self) -> watch::Receiver<Arc<Config>> {
        self.desired.subscribe()
    }

    pub(crate) fn current(&self) -> Checked {
        self.lock().current.clone()
    }

    /// Decides on a request and records the result. A live change takes effect only with [`Applier::publish`].
    pub(crate) fn accept(self: &Arc<Self>, request: &Request<'_>) -> Result<Outcome, Error> {
        let (mut state, paths) = (self.lock(), &self.machine.paths);
        if let Some(trial) = &state.trial {
            return Err(Error::OnTrial(trial.deadline.saturating_duration_since(Instant::now()).as_secs()));
        }
        let document = request.document(paths)?;
        let patches_staged =
            request.text.is_none() && !machine_config::changes(&state.current.document, &document).is_empty();
        let new = patched(document, request.patches)?;
        let changes = machine_config::changes(&state.current.document, &new.document);
        let action = plan::decide(request.mode, &changes)?;
        let is_live = matches!(action, Action::Apply | Action::Try);
        if is_live && patches_staged {
            return Err(Error::Staged);
        }
        let restarts = if is_live { self.running().restarts(&self.machine, &new.config)? } else { Vec::new() };
        let config = new.config.clone();
        match action {
            _ if request.dry_run => {}
            Action::Stage | Action::Reboot => config::store(paths, &new)?,
            Action::Apply => {
                config::store(paths, &new)?;
                config::keep(paths, &new)?;
                state.current = new;
            }
            Action::Try => {
                config::begin_trial(paths, &new)?;
                let deadline = Instant::now() + request.timeout;
                state.trial = Some(Trial { previous: std::mem::replace(&mut state.current, new), deadline });
                tokio::spawn(self.clone().expire(deadline));
            }
        }
        Ok(Outcome { config, action, changes, restarts })
    }

    /// Hands the current configuration to the tasks that act on it.
    pub(crate) fn publish(&self) {
        let state = self.lock();
        self.desired.send_if_modified(|old| std::mem::replace(old, state.current.config.clone()) != *old);
    }

    /// Returns true if the current configuration has taken effect.
    pub(crate) fn is_settled(&self) -> bool {
        self.running().config == self.lock().current.config
    }

    pub(crate) async fn settled(&self) {
        let mut running = self.running.clone();
        while !self.is_settled() && running.changed().await.is_ok() {}
    }

    /// Ends the trial and stores its configuration.
    pub(crate) fn confirm(&self) -> Result<(), Error> {
        let (mut state, paths) = (self.lock(), &self.machine.paths);
        state.trial.as_ref().ok_or(Error::NoTrial)?;
        config::store(paths, &state.current)?;
        config::keep(paths, &state.current)?;
        state.trial = None;
        self.machine.events.record(Kind::Config, "configuration confirmed and stored");
        Ok(config::end_trial(paths)?)
    }

    /// Ends the trial and makes the previous configuration the current one, for [`Applier::undo`].
    pub(crate) fn revert(&self) -> Result<(), Error> {
        let mut state = self.lock();
        state.current = state.trial.take().ok_or(Error::NoTrial)?.previous;
        Ok(())
    }

    /// Undoes the effects of a reverted trial, and only then forgets it.
    pub(crate) async fn undo(&self) {
        self.publish();
        self.settled().await;
        self.machine.events.record(Kind::Config, "configuration on trial reverted");
        let state = self.lock();
        if state.trial.is_none()
            && let Err(error) = config::end_trial(&self.machine.paths)
        {
            tracing::error!("{error}");
        }
    }

    async fn expire(self: Arc<Self>, deadline: Instant) {
        tokio::time::sleep_until(deadline).await;
        {
            let mut state = self.lock();
            let Some(trial) = state.trial.take_if(|trial| trial.deadline == deadline) else { return };
            state.current = trial.previous;
        }
        self.machine.console_warn("the configuration on trial was not confirmed: reverting it");
        self.undo().await;
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
