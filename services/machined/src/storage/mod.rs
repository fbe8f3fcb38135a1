//! What administrators do with the volumes of `local-storage`: list, back up, restore and move them.
//!
//! machined only states a wish in a claim or a LocalVolume and follows its progress; that service does the work. So an
//! operation outlasts the caller and machined, and a repeated call takes up the one under way.

mod error;
mod objects;
mod operations;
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
pub(crate) use plan::Restore;
pub(crate) use report::list;

/// Opens the bucket that the configuration names.
pub(crate) fn repository(config: &Config) -> Result<Repository, Error> {
    Ok(Repository::new(config.cluster.storage.backups.as_ref().ok_or(Error::NoBackups)?)?)
}
