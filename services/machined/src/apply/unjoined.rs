//! Accepts corrections to the configuration of a worker that cannot join, or to a stored one that is invalid.

use std::sync::{Mutex, MutexGuard, PoisonError};

use machine_config::Change;

use super::{Error, Request, patched, plan};
use crate::config::{self, Checked};
use crate::join;
use crate::machine::Paths;

#[derive(Debug)]
pub(crate) struct Unjoined {
    /// `None` while the stored configuration is invalid.
    current: Mutex<Option<Checked>>,
    /// The name under which the worker tries to join.
    pub(crate) hostname: String,
}

impl Unjoined {
    pub(crate) fn new(current: Option<Checked>, hostname: String) -> Self {
        Self { current: Mutex::new(current), hostname }
    }

    pub(crate) fn current(&self) -> Option<Checked> {
        self.lock().clone()
    }

    /// Returns the configuration that a request asks for, without storing it.
    pub(crate) fn requested(paths: &Paths, request: &Request<'_>) -> Result<Checked, Error> {
        Ok(patched(request.document(paths)?, request.patches)?)
    }

    /// Stores the configuration, which takes effect when machined starts again.
    pub(crate) fn accept(&self, paths: &Paths, request: &Request<'_>) -> Result<Vec<Change>, Error> {
        let mut current = self.lock();
        let new = Self::requested(paths, request)?;
        let changes =
            current.as_ref().map_or_else(Vec::new, |old| machine_config::changes(&old.document, &new.document));
        plan::check_correction(request.mode, &changes, join::has_joined(paths))?;
        if !request.dry_run {
            config::store(paths, &new)?;
            config::keep(paths, &new)?;
            *current = Some(new);
        }
        Ok(changes)
    }

    fn lock(&self) -> MutexGuard<'_, Option<Checked>> {
        self.current.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
