//! Reads and writes the files that hold the machine configuration.
//!
//! There are three files. The last two are in `/run`, and let machined restart without a reboot.
//!
//! - The *stored* configuration is on disk, and is used at the next boot.
//! - *This boot's* configuration is the one in effect until the next boot, apart from trials.
//! - The *trial* configuration is a change that is in effect, but is undone unless it is confirmed.

pub(crate) mod apply;
pub(crate) mod eviction;
pub(crate) mod initial_network;
pub(crate) mod kernel_args;
mod publisher;
mod running;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use daemon::fs::WriteOptions;
use daemon::task::BlockingQueue;
use disk_layout::MAINTENANCE_ARGUMENT;
use machine_config::{Config, Document, Problems};

pub(crate) use self::publisher::{LiveProblems, Publisher, Subscription};
pub(crate) use self::running::Running;
use crate::disks::{self, encryption};
use crate::host::blocking::STATE_READS;
use crate::host::files::{self, FileError};
use crate::machine::{Machine, Paths};

/// The configuration in effect outside of trials. It differs from the stored configuration while a change waits for the
/// next boot.
const THIS_BOOT: &str = "/run/corten/config.yaml";
/// The configuration on trial, until it is confirmed or its effects are undone.
const TRIAL: &str = "/run/corten/trial.yaml";

/// Serializes all writes to the configuration's files, including those that record how to undo a change.
static CONFIG_WRITES: BlockingQueue = BlockingQueue::new();

/// Held while a first configuration is stored. An administrator may apply one just as another is found, for example on
/// a USB stick.
static STORING_FIRST: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

#[derive(Debug, thiserror::Error)]
pub(crate) enum ConfigError {
    #[error("no machine configuration yet")]
    None,
    #[error("this boot uses no configuration: run `cortenctl install`, or reboot without {MAINTENANCE_ARGUMENT}")]
    Unused,
    #[error(transparent)]
    File(#[from] FileError),
    #[error(transparent)]
    Invalid(#[from] Problems),
    #[error("{0:?} is not a valid kernel argument: expected {1}")]
    Argument(String, &'static str),
    #[error(transparent)]
    Disk(#[from] disks::Error),
    #[error("{0}")]
    Refused(String),
}

/// A valid configuration with its text.
#[derive(Debug, Clone)]
pub(crate) struct ValidConfig {
    pub(crate) document: Document,
    pub(crate) config: Arc<Config>,
}

impl ValidConfig {
    pub(crate) fn new(document: Document) -> Result<Self, Problems> {
        Ok(Self { config: Arc::new(document.check()?), document })
    }

    /// Validates a text. `file` is only used in error messages.
    pub(crate) fn parse(file: &str, text: &str) -> Result<Self, Problems> {
        Self::new(Document::read(file, text)?)
    }

    fn encryption(&self, machine: &Machine) -> Option<encryption::Request> {
        let keys = self.config.machine.encryption.clone()?;
        let network = initial_network::entry(machine);
        Some(encryption::Request { keys, config: self.document.text().to_owned(), network })
    }

    pub(crate) fn read(path: &Path) -> Result<Self, ConfigError> {
        Ok(Self::new(read_document(path)?)?)
    }
}

/// Reads a file without validating its fields.
pub(crate) fn read_document(path: &Path) -> Result<Document, ConfigError> {
    let text = std::fs::read_to_string(path).map_err(|source| FileError::new(path, source))?;
    Ok(Document::read(&path.display().to_string(), &text)?)
}

/// Reads the stored configuration without validating its fields.
pub(crate) async fn read_stored(paths: &Paths) -> Result<Document, ConfigError> {
    STATE_READS.run_with(paths, |paths| read_document(&paths.stored_config())).await
}

/// Returns true if a configuration is stored, even an invalid one. The machine then has an owner. If the file cannot be
/// checked, it is assumed to exist.
pub(crate) fn is_stored(paths: &Paths) -> bool {
    paths.stored_config().try_exists().unwrap_or(true)
}

/// Returns the CAs of the machine API in the stored configuration, whatever else is wrong with it.
pub(crate) fn stored_ca(paths: &Paths) -> Option<String> {
    read_document(&paths.stored_config()).ok()?.machine_ca()
}

/// Loads this boot's configuration or, if this boot has none yet, the stored configuration. Returns `None` if neither
/// exists.
///
/// # Errors
/// A file exists, but is unreadable or invalid.
pub(crate) fn load(paths: &Paths) -> Result<Option<ValidConfig>, ConfigError> {
    let exists = |path: &PathBuf| path.try_exists().unwrap_or(true);
    let path = [paths.at(THIS_BOOT), paths.stored_config()].into_iter().find(exists);
    path.map(|path| ValidConfig::read(&path)).transpose()
}

/// Reads the configuration that this boot uses outside of trials. Fails until [`store_for_this_boot`] has written it.
pub(crate) fn read_for_this_boot(paths: &Paths) -> Result<Document, ConfigError> {
    read_document(&paths.at(THIS_BOOT))
}

/// Durably stores the configuration for the next boot. This does blocking I/O.
#[expect(clippy::disallowed_methods, reason = "runs on a blocking thread, or on the main thread during the boot")]
pub(crate) fn store(paths: &Paths, checked: &ValidConfig) -> Result<(), FileError> {
    files::replace(&paths.stored_config(), checked.document.text().as_bytes(), WriteOptions::PRIVATE.durable())
}

/// Stores the first configuration of a machine, on a data disk that it sets up if necessary. The caller must not be
/// cancelled, or the machine could stay in maintenance mode with a stored configuration.
///
/// # Errors
/// No disk can be set up or written, its encryption differs, or it holds a configuration already.
pub(crate) async fn store_first(machine: &Arc<Machine>, checked: &ValidConfig) -> Result<(), ConfigError> {
    let _guard = STORING_FIRST.lock().await;
    // If `ensure` encrypts a new disk, it also stores the configuration there, and returns true.
    let install = checked.config.machine.install.clone();
    let is_stored_now = disks::ensure(machine, install, checked.encryption(machine)).await?;
    if is_stored_now {
        initial_network::store(machine).await?;
        store_for_this_boot(&machine.paths, checked)?;
        disks::remove_installed_network(machine).await;
        return Ok(());
    }
    // The caller is not authenticated, and must not take over a machine whose disk has been mounted in the meantime. If
    // that disk has a configuration, machined is restarted to use it, and the caller gets an error.
    let restart_if_configured = |paths: &Paths| is_stored(paths).then(|| disks::restart_for_late_disk(paths));
    if let Some(error) = CONFIG_WRITES.run_with(&machine.paths, restart_if_configured).await {
        return Err(error.into());
    }
    encryption::check_unchanged(machine, checked.config.machine.encryption.clone()).await?;
    // The initial network is stored first, so that a power cut cannot leave a configured machine without an address.
    initial_network::store(machine).await?;
    let checked = checked.clone();
    let write = move |paths: &Paths| {
        store(paths, &checked)?;
        store_for_this_boot(paths, &checked)
    };
    CONFIG_WRITES.run_with(&machine.paths, write).await?;
    // This comes last, because a machine that loses power before it has a configuration needs the settings again.
    disks::remove_installed_network(machine).await;
    Ok(())
}

/// Like [`store_first`], for a configuration that the machine has `found` by itself. If the disk turns out to hold a
/// configuration already, the stored configuration is returned instead. Only the boot sequence calls this function, so
/// it may block.
///
/// # Errors
/// The kernel arguments or the encryption do not fit the machine, or no disk can be set up or written.
pub(crate) async fn adopt(machine: &Arc<Machine>, found: ValidConfig) -> Result<ValidConfig, ConfigError> {
    let _guard = STORING_FIRST.lock().await;
    disks::check_addon(machine, &found.config.machine.settings.kernel.args)?;
    // Nobody has confirmed this configuration, so `unattended` ignores `wipe` unless the selector names exactly one
    // disk by its serial number or WWID.
    let install = found.config.machine.install.clone().map(disks::unattended);
    let is_stored_now = disks::ensure(machine, install, found.encryption(machine)).await?;
    let stored = load(&machine.paths)?;
    let is_first = is_stored_now || stored.is_none();
    if is_first {
        initial_network::store(machine).await?;
    }
    if stored.is_none() {
        encryption::check_unchanged(machine, found.config.machine.encryption.clone()).await?;
        store(&machine.paths, &found)?;
    }
    let checked = stored.unwrap_or(found);
    store_for_this_boot(&machine.paths, &checked)?;
    if is_first {
        disks::remove_installed_network(machine).await;
    }
    Ok(checked)
}

/// Writes the configuration to `/run`, so that machined uses it again if it restarts during this boot.
pub(crate) fn store_for_this_boot(paths: &Paths, checked: &ValidConfig) -> Result<(), FileError> {
    files::replace(&paths.at(THIS_BOOT), checked.document.text().as_bytes(), WriteOptions::PRIVATE)
}

pub(crate) fn begin_trial(paths: &Paths, checked: &ValidConfig) -> Result<(), FileError> {
    files::replace(&paths.at(TRIAL), checked.document.text().as_bytes(), WriteOptions::PRIVATE)
}

pub(crate) fn end_trial(paths: &Paths) -> Result<(), FileError> {
    files::remove(&paths.at(TRIAL))
}

/// Returns the configuration that was on trial when machined last stopped.
pub(crate) fn interrupted_trial(paths: &Paths) -> Option<Arc<Config>> {
    Some(ValidConfig::read(&paths.at(TRIAL)).ok()?.config)
}

#[cfg(test)]
pub(crate) fn check(file: &str, text: &str) -> Result<Config, Problems> {
    Document::read(file, text)?.check()
}
