//! Accepts corrections to the configuration of a machine that cannot run with it: a worker that fails to join its
//! cluster, or a machine whose stored configuration is invalid.
//!
//! A correction is stored at once, and machined is restarted. If the correction could make the machine unreachable, a
//! [`fallback`] is armed: the previous configuration is restored unless an API call arrives in time.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use machine_api::v1::ApplyMode;

use super::plan::ModeError;
use super::{Error, Proposal, Request, fallback, patched};
use crate::config::{self, CONFIG_WRITES, ValidConfig};
use crate::host::blocking::STATE_READS;
use crate::identity::join;
use crate::machine::{Machine, Paths};

#[derive(Debug)]
pub(crate) struct UnjoinedApplier {
    /// `None` while the stored configuration is invalid.
    current: Mutex<Option<ValidConfig>>,
    /// True once a correction has been committed.
    is_corrected: AtomicBool,
    /// False if no fallback can be pending, in which case API calls need not check the disk for one.
    may_have_fallback: AtomicBool,
    /// The name under which the worker tries to join.
    pub(crate) hostname: String,
}

impl UnjoinedApplier {
    pub(crate) fn new(current: Option<ValidConfig>, hostname: String) -> Self {
        Self {
            current: Mutex::new(current),
            is_corrected: AtomicBool::new(false),
            may_have_fallback: AtomicBool::new(true),
            hostname,
        }
    }

    pub(crate) fn current(&self) -> Option<ValidConfig> {
        self.lock().clone()
    }

    /// Works out what a request asks for, without changing anything.
    ///
    /// # Errors
    /// The result is invalid, the mode is not immediate, or the stored configuration is needed but unreadable.
    pub(crate) async fn propose(&self, paths: &Paths, request: &Request<'_>) -> Result<Proposal, Error> {
        if !matches!(request.mode, ApplyMode::Auto | ApplyMode::NoReboot) {
            return Err(ModeError::NotJoined.into());
        }
        let new = patched(request.document(paths).await?, request.patches)?;
        Ok(match self.current() {
            Some(old) => Proposal {
                is_member: STATE_READS.run_with(paths, join::has_joined).await,
                ..Proposal::new(Some(&old), new)
            },
            None => {
                // A machine with an invalid stored configuration may have data, so it counts as a cluster member.
                let old_tree = config::read_stored(paths).await?.tree().clone();
                Proposal { old_tree, is_member: true, ..Proposal::new(None, new) }
            }
        })
    }

    /// Stores a proposal, which takes effect when machined starts again. If `timeout` is set, the fallback is armed
    /// with it.
    pub(crate) async fn commit(
        self: &Arc<Self>,
        paths: &Paths,
        proposal: Proposal,
        timeout: Option<Duration>,
    ) -> Result<(), Error> {
        let unjoined = self.clone();
        let commit = move |paths: &Paths| {
            unjoined.is_corrected.store(true, Ordering::SeqCst);
            proposal.store(paths, timeout)?;
            config::store_for_this_boot(paths, &proposal.new)?;
            *unjoined.lock() = Some(proposal.new);
            Ok(())
        };
        CONFIG_WRITES.run_with(paths, commit).await
    }

    /// Records that an API call has arrived. This cancels a pending fallback, unless the fallback belongs to a
    /// correction that is not in effect yet.
    pub(crate) async fn reached(self: &Arc<Self>, machine: &Arc<Machine>) {
        if !self.may_have_fallback.swap(false, Ordering::SeqCst) {
            return;
        }
        let unjoined = self.clone();
        let machine = machine.clone();
        fallback::run_for_api_call(move || {
            if unjoined.is_corrected.load(Ordering::SeqCst) {
                return;
            }
            let is_cancelled = fallback::cancel(&machine);
            if !is_cancelled {
                // Let the next API call try again.
                unjoined.may_have_fallback.store(true, Ordering::SeqCst);
            }
        })
        .await;
    }

    fn lock(&self) -> MutexGuard<'_, Option<ValidConfig>> {
        self.current.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
