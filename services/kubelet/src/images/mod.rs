//! Makes sure that a container's image is there, by its pull policy and with growing pauses after failed pulls.
//!
//! [`keyring`] finds the credentials for a registry, [`access`] says who may use what others pulled and [`records`] remembers
//! it, [`reference`] knows a name that none could be, [`gc`] removes images that nobody uses.

pub mod access;
pub mod gc;
pub mod keyring;
pub mod records;

use parking_lot::Mutex;
use tokio::sync::Semaphore;

use crate::backoff::Backoffs;
use records::Records;

/// Pulls under way and pauses after failed ones.
#[derive(Debug)]
pub struct Images {
    pub backoffs: Mutex<Backoffs>,
    pub slots: Semaphore,
    /// Who pulled what.
    pub records: Records,
}

impl Images {
    /// At most this many pulls at a time.
    pub fn new(parallel: usize, records: Records) -> Self {
        Images { backoffs: Mutex::default(), slots: Semaphore::new(parallel), records }
    }
}
