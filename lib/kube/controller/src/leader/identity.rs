//! The default `holderIdentity` of this process.
//!
//! The identity stays the same after a restart where possible, so that a restarted leader need not wait for its own
//! Lease to expire. A lock file ensures that only one process on the machine uses that identity; any other process gets
//! a random identity.

use std::collections::BTreeMap;
use std::fs::{self, File};

use parking_lot::Mutex;

/// The identities that this process has chosen, by the name of the Lease.
static CHOSEN: Mutex<BTreeMap<String, Identity>> = Mutex::new(BTreeMap::new());

struct Identity {
    text: String,
    /// The lock is held until the process exits.
    _lock: Option<File>,
}

pub(super) fn of_this_process(lease: &str) -> String {
    CHOSEN.lock().entry(lease.to_owned()).or_insert_with(|| choose(lease)).text.clone()
}

fn choose(lease: &str) -> Identity {
    let read = |path: &str| fs::read_to_string(path).map(|text| text.trim().to_owned()).unwrap_or_default();
    let host = read("/proc/sys/kernel/hostname");
    let machine_id = read("/etc/machine-id");
    if !machine_id.is_empty()
        && let Ok(lock) = File::create(format!("/run/{lease}.lock"))
        && lock.try_lock().is_ok()
    {
        return Identity { text: format!("{host}_{machine_id}"), _lock: Some(lock) };
    }
    Identity { text: format!("{host}_{:032x}", rand::random::<u128>()), _lock: None }
}
