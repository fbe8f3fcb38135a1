//! Accepts corrections to the configuration of a worker that cannot join, or to a stored one that is invalid.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use machine_api::v1::ApplyMode;

use super::plan::Refusal;
use super::{Error, Proposal, Request, fallback, patched};
use crate::config::{self, Checked};
use crate::identity::join;
use crate::machine::{Machine, Paths};

#[derive(Debug)]
pub(crate) struct Unjoined {
    /// `None` while the stored configuration is invalid.
    current: Mutex<Option<Checked>>,
    is_corrected: AtomicBool,
    /// The name under which the worker tries to join.
    pub(crate) hostname: String,
}

impl Unjoined {
    pub(crate) fn new(current: Option<Checked>, hostname: String) -> Self {
        Self { current: Mutex::new(current), is_corrected: AtomicBool::new(false), hostname }
    }

    pub(crate) fn current(&self) -> Option<Checked> {
        self.lock().clone()
    }

    /// Works out what a request asks for, without changing anything.
    ///
    /// # Errors
    /// The result is invalid, the mode is not immediate, or the stored configuration is needed but unreadable.
    pub(crate) fn propose(&self, paths: &Paths, request: &Request<'_>) -> Result<Proposal, Error> {
        if !matches!(request.mode, ApplyMode::Auto | ApplyMode::NoReboot) {
            return Err(Refusal::NotJoined.into());
        }
        let new = patched(request.document(paths)?, request.patches)?;
        Ok(match self.current() {
            Some(old) => Proposal { is_member: join::has_joined(paths), ..Proposal::new(Some(&old), new) },
            None => {
                let old_tree = config::read_document(&paths.stored_config())?.tree().clone();
                Proposal { old_tree, is_member: true, ..Proposal::new(None, new) }
            }
        })
    }

    /// Stores a proposal, which takes effect when machined starts again.
    pub(crate) fn commit(&self, paths: &Paths, proposal: &Proposal, request: &Request<'_>) -> Result<(), Error> {
        let mut current = self.lock();
        self.is_corrected.store(true, Ordering::Relaxed);
        proposal.store(paths, request)?;
        config::keep(paths, &proposal.new)?;
        *current = Some(proposal.new.clone());
        Ok(())
    }

    /// Notes a call from elsewhere. It says nothing about a correction that is not in effect yet.
    pub(crate) fn reached(&self, machine: &Machine) {
        let _current = self.lock();
        if !self.is_corrected.load(Ordering::Relaxed) {
            fallback::reached(machine);
        }
    }

    fn lock(&self) -> MutexGuard<'_, Option<Checked>> {
        self.current.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
