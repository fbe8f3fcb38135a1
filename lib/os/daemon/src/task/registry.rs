//! The registry of supervised tasks, which lets end-to-end tests list the tasks of a service and make a task panic.
//!
//! On SIGURG, the tasks whose name is in [`FAULT_FILE`] panic. If that file does not exist, the service logs the names
//! of all its tasks instead. This is no security risk: no API can trigger it, and root on the machine could kill the
//! process anyway. SIGURG is ignored by default, so it does no harm to a process that is still starting.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use futures_util::future::{AbortHandle, AbortRegistration};
use tokio::signal::unix::{SignalKind, signal};

/// Holds the name of the task to end at the next SIGURG. Only tests write it.
pub const FAULT_FILE: &str = "/run/corten/task-fault";
/// Precedes the names in the log, which are separated by a comma and a space.
pub const LIST_PREFIX: &str = "supervised tasks: ";

/// Maps the ID of a task's [`Entry`] to the task's name and to the handle that makes the task panic.
type Tasks = BTreeMap<u64, (Arc<str>, AbortHandle)>;

fn tasks() -> MutexGuard<'static, Tasks> {
    static TASKS: Mutex<Tasks> = Mutex::new(BTreeMap::new());
    TASKS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A task's entry in the registry. Dropping the entry unregisters the task.
pub(super) struct Entry {
    id: u64,
    name: Arc<str>,
}

impl Entry {
    /// Registers a task. The returned `AbortRegistration` is aborted when a test wants the task to panic.
    pub fn new(name: &str) -> (Entry, AbortRegistration) {
        static NEXT_ID: AtomicU64 = AtomicU64::new(0);
        let entry = Entry { id: NEXT_ID.fetch_add(1, Ordering::Relaxed), name: name.into() };
        let (trigger, fault) = AbortHandle::new_pair();
        tasks().insert(entry.id, (Arc::clone(&entry.name), trigger));
        (entry, fault)
    }

    pub fn name(&self) -> &str {
        &self.name
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        // The removed value holds a waker, whose destructor may run arbitrary code. Binding the value to a variable
        // delays its drop until the lock has been released.
        let _removed = tasks().remove(&self.id);
    }
}

#[inline(never)] // Tests look for this function in the backtrace.
pub(super) fn inject_fault() -> ! {
    panic!("fault injected through {FAULT_FILE}");
}

pub(super) async fn answer_signals() -> crate::Outcome {
    let mut signals = signal(SignalKind::from_raw(nix::sys::signal::Signal::SIGURG as i32))?;
    while signals.recv().await.is_some() {
        let tasks: Vec<_> = tasks().values().cloned().collect();
        if let Ok(victim) = std::fs::read_to_string(FAULT_FILE) {
            for (name, trigger) in &tasks {
                if **name == *victim {
                    trigger.abort();
                }
            }
        } else {
            let names: BTreeSet<&str> = tasks.iter().map(|(name, _)| &**name).collect();
            tracing::info!("{LIST_PREFIX}{}", Vec::from_iter(names).join(", "));
        }
    }
    Ok(())
}
