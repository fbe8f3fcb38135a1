//! Lists, backs up, restores and moves the volumes of the service `local-storage`, on behalf of `cortenctl volumes`.
//!
//! machined only writes a request into a PersistentVolumeClaim or a LocalVolume (the custom resource for a volume on a
//! node's disk), and follows the progress. `local-storage` does the work. An operation therefore continues if the
//! caller or machined exits, and repeating a call resumes waiting for the operation in progress.

mod bind;
mod error;
mod new_claim;
mod objects;
mod operations;
mod origin;
mod plan;
pub(crate) mod records;
mod report;
#[cfg(test)]
mod tests;

use machine_config::Config;
use volume_backup::Repository;

pub(crate) use error::Error;
pub(crate) use objects::Claim;
pub(crate) use operations::Operation;
pub(crate) use origin::Cluster;
pub(crate) use plan::Restore;
pub(crate) use report::{disagreements, list, volumes_without_node};

/// Opens the bucket that the configuration names.
pub(crate) fn repository(config: &Config) -> Result<Repository, Error> {
    Ok(Repository::new(config.cluster.storage.backups.as_ref().ok_or(Error::NoBackups)?)?)
}
