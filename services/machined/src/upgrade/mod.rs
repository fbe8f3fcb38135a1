//! Upgrades and rollbacks up to the reboot, and the report of their outcome. [`trial`] has the boot between.
//!
//! [`source`] fetches an image, [`slots`] stores it, and [`record`] remembers it across boots.

pub(crate) mod drain;
pub(crate) mod record;
pub(crate) mod source;
pub(crate) mod trial;

use std::sync::Arc;
use std::time::Duration;

use machine_api::v1::UpgradeState;
use nix::sys::statfs::{XFS_SUPER_MAGIC, statfs};
use release::{Manifest, Release};
use tokio::sync::{Mutex, MutexGuard};

use crate::disks::slots::{self, Slot};
use crate::disks::{self, MAX_IMAGE_BYTES};
use crate::host::blocking::{DATA_DISK, STATE_READS};
use crate::host::files::FileError;
use crate::machine::{Machine, Paths, TrialBoot};
use record::{Attempt, Image, Outcome, Record};
use source::Download;

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("another upgrade is in progress")]
    Busy,
    #[error("the running system is still on trial: wait for the outcome, or reboot to return to the previous one")]
    OnTrial,
    #[error("the image has {0} bytes, more than a slot holds")]
    TooLarge(u64),
    #[error("the spare slot no longer holds this image: run the upgrade again")]
    NotStaged,
    #[error("there is nothing to roll back to: the spare slot holds no system that has run on this machine")]
    NoPrevious,
    #[error(transparent)]
    Release(#[from] release::Error),
    #[error(transparent)]
    Disks(#[from] disks::Error),
    #[error(transparent)]
    File(#[from] FileError),
}

impl From<Error> for tonic::Status {
    fn from(error: Error) -> Self {
        match error {
            Error::Disks(error) => error.into(),
            Error::File(error) => Self::internal(error.to_string()),
            _ => Self::failed_precondition(error.to_string()),
        }
    }
}

/// Describes the running system.
pub(crate) fn release(machine: &Machine) -> Result<Release, Error> {
    let path = machine.paths.at("/etc/os-release");
    Ok(Release::from_os_release(&std::fs::read_to_string(&path).map_err(|e| FileError::new(&path, e))?)?)
}

/// Returns the running system's version as users see it, with its commit.
pub(crate) fn version(machine: &Machine) -> String {
    let version = release(machine).map(|release| release.version);
    format!("v{}", version.as_deref().unwrap_or(env!("CARGO_PKG_VERSION")))
}

/// Returns the state of the last upgrade or rollback, with a sentence about it.
pub(crate) async fn state(machine: &Machine) -> (UpgradeState, String) {
    let is_on_trial = *machine.trial.borrow() != TrialBoot::None;
    let record = STATE_READS.with_paths(&machine.paths, Record::load).await;
    record::state(record.attempt.as_ref(), &boot_id(machine), is_on_trial)
}

pub(crate) fn boot_id(machine: &Machine) -> String {
    std::fs::read_to_string(machine.paths.at("/proc/sys/kernel/random/boot_id")).unwrap_or_default().trim().to_owned()
}

/// Cancels a trial whose reboot has not come. A later one would start it without a drain, and with nobody watching.
pub(crate) async fn disarm(machine: &Arc<Machine>) -> Result<(), Error> {
    if machine.paths.at(init_api::ENDING).exists() {
        return Ok(());
    }
    slots::keep_running(machine).await?;
    machine.console_warn("upgrade: cancelled, because the machine did not reboot");
    Ok(Record::update(&machine.paths, |record| record.attempt = None).await?)
}

#[expect(clippy::disallowed_methods, reason = "runs on a blocking thread")]
fn is_data_on_xfs(paths: &Paths) -> bool {
    statfs(&paths.at("/var")).is_ok_and(|data| data.filesystem_type() == XFS_SUPER_MAGIC)
}

/// The exclusive right to change the spare slot.
pub(crate) struct Upgrade<'a> {
    machine: &'a Arc<Machine>,
    spare: Slot,
    release: Release,
    _busy: MutexGuard<'static, ()>,
}

impl<'a> Upgrade<'a> {
    /// Takes the lock on upgrades.
    ///
    /// # Errors
    /// Another upgrade or a trial is running, or the machine has no slots.
    pub(crate) async fn begin(machine: &'a Arc<Machine>) -> Result<Self, Error> {
        static BUSY: Mutex<()> = Mutex::const_new(());
        let _busy = BUSY.try_lock().map_err(|_| Error::Busy)?;
        if state(machine).await.0 == UpgradeState::Trial {
            return Err(Error::OnTrial);
        }
        let is_xfs = DATA_DISK.with_paths(&machine.paths, is_data_on_xfs).await;
        let release = if is_xfs { release(machine)?.on_xfs() } else { release(machine)? };
        Ok(Self { machine, spare: slots::spare(machine).await?, release, _busy })
    }

    /// Checks that the machine may run this image. Returns true if it does so already.
    ///
    /// # Errors
    /// The image is too large, or [`Release::admits`] refuses it.
    pub(crate) async fn check(&self, manifest: &Manifest, needs_way_back: bool) -> Result<bool, Error> {
        if manifest.size > MAX_IMAGE_BYTES {
            return Err(Error::TooLarge(manifest.size));
        }
        let record = Record::latest(&self.machine.paths).await;
        if record.slots.get(&self.spare.other()).is_some_and(|image| image.sha256 == manifest.sha256) {
            return Ok(true);
        }
        Ok(self.release.admits(&manifest.release, needs_way_back).map(|()| false)?)
    }

    /// Writes the image to the spare slot, from which it does not start until [`Upgrade::arm`].
    ///
    /// # Errors
    /// Those of [`slots::write_spare`], or the record cannot be written.
    pub(crate) async fn stage(&self, manifest: Manifest, download: Download) -> Result<(), Error> {
        let Manifest { release, size, sha256 } = manifest;
        let spare = self.spare;
        self.machine.console_info(&format!("upgrade: writing version {} to slot {}", release.version, spare.name()));
        let forget = move |machine: &Machine| {
            Record::update_blocking(&machine.paths, |record| {
                record.slots.remove(&spare);
                record.attempt = None;
            })
        };
        let source = move |file: &mut std::fs::File| download.copy_to(file, size);
        slots::write_spare(self.machine, size, sha256.clone(), source, forget).await?;
        let image = Image { release, sha256, has_run: false };
        Ok(Record::update(&self.machine.paths, move |record| drop(record.slots.insert(spare, image))).await?)
    }

    /// Returns the image in the spare slot if it has this SHA-256 or, without one, if it is the previous system.
    ///
    /// # Errors
    /// The slot has no such image, or [`Release::admits`] refuses it.
    pub(crate) async fn staged(&self, sha256: Option<&str>) -> Result<Image, Error> {
        let image = Record::latest(&self.machine.paths).await.slots.remove(&self.spare);
        let image = match sha256 {
            Some(sha256) => image.filter(|image| image.sha256 == sha256).ok_or(Error::NotStaged)?,
            None => image.filter(|image| image.has_run).ok_or(Error::NoPrevious)?,
        };
        self.release.admits(&image.release, false)?;
        Ok(image)
    }

    /// Makes the next boot a trial of the spare slot. `known_failures` names the health checks that fail already.
    ///
    /// # Errors
    /// Those of [`slots::arm`], or the record cannot be written.
    pub(crate) async fn arm(&self, image: &Image, length: Duration, known_failures: Vec<String>) -> Result<(), Error> {
        let slot = self.spare;
        let version = image.release.version.clone();
        self.machine.console_info(&format!("upgrade: the next boot tries version {version} in slot {}", slot.name()));
        let boot_id = boot_id(self.machine);
        let attempt = Attempt {
            slot,
            version,
            boot_id,
            known_failures,
            reason: String::new(),
            outcome: Outcome::Open,
            loader: None,
        };
        let release = self.release.clone();
        // Recorded first, so that no trial goes without its record.
        Record::update(&self.machine.paths, move |record| {
            let installed = Image { release: release.clone(), sha256: String::new(), has_run: true };
            let running = record.slots.entry(slot.other()).or_insert(installed);
            // An earlier system may have recorded less of it, such as no kernel for whose sake layers are kept.
            running.release = release;
            running.has_run = true;
            record.attempt = Some(attempt);
        })
        .await?;
        let armed = slots::arm(self.machine, length).await;
        if armed.is_err() {
            Record::update(&self.machine.paths, |record| record.attempt = None).await?;
        }
        Ok(armed?)
    }
}
