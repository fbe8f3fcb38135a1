//! Node-wide image state and policy. The pulls themselves are made by `sync::images`.
//!
//! [`keyring`] finds registry credentials, [`access`] decides which pods may use a pulled image, [`records`] persists
//! that, and [`gc`] selects unused images for removal.

pub mod access;
mod docker_config;
pub mod gc;
pub mod keyring;
pub mod records;

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Semaphore;

use crate::backoff::Backoffs;
use records::PullRecords;

/// Pull back-off, concurrency limit and records, shared by all pods.
#[derive(Debug)]
pub struct ImageManager {
    pub backoffs: Mutex<Backoffs>,
    pub slots: Semaphore,
    pub records: Arc<PullRecords>,
}

impl ImageManager {
    /// Allows at most `parallel` concurrent pulls.
    pub fn new(parallel: usize, records: PullRecords) -> Self {
        ImageManager { backoffs: Mutex::default(), slots: Semaphore::new(parallel), records: Arc::new(records) }
    }
}
