//! Sources of the machine configuration and their precedence.

use std::path::{Path, PathBuf};

use machine_config::{Config, Role};
use pki::Ca;

use crate::files::{self, FileError};
use crate::machine::Paths;

const ARGUMENT: &str = "corten.config=";

#[derive(Debug, thiserror::Error)]
pub(crate) enum ConfigError {
    #[error("{ARGUMENT}{path}: {source}")]
    Argument { path: PathBuf, source: std::io::Error },
    #[error("no machine configuration yet")]
    None,
    #[error("{path}: {source}")]
    Stored { path: PathBuf, source: std::io::Error },
    #[error(transparent)]
    Disk(#[from] crate::disks::Error),
    #[error(transparent)]
    Invalid(#[from] machine_config::Problems),
    #[error("{file}: {path}: {source}")]
    Authority { file: String, path: &'static str, source: pki::Error },
}

/// Loads and validates the configuration: the one applied during this boot, else the file named on the kernel command
/// line, else the stored one. If the named file is missing or invalid there is no fallback, since the administrator
/// asked for it explicitly.
pub(crate) fn load(paths: &Paths, command_line: &str) -> Result<Config, ConfigError> {
    // Otherwise a restart of machined would put the machine back into maintenance mode.
    let applied = paths.applied_config();
    if let Ok(text) = std::fs::read_to_string(&applied) {
        return check(&applied.display().to_string(), &text);
    }
    if let Some(path) = argument(command_line) {
        let text =
            std::fs::read_to_string(path).map_err(|source| ConfigError::Argument { path: path.into(), source })?;
        return check(path, &text);
    }
    let path = paths.stored_config();
    match std::fs::read_to_string(&path) {
        Ok(text) => check(&path.display().to_string(), &text),
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => Err(ConfigError::None),
        Err(source) => Err(ConfigError::Stored { path, source }),
    }
}

/// Validates a document, including that its keys match its certificates.
pub(crate) fn check(file: &str, text: &str) -> Result<Config, ConfigError> {
    let config = machine_config::parse(file, text)?;
    let wrong = |path| move |source| ConfigError::Authority { file: file.to_owned(), path, source };
    if let Role::ControlPlane(keys) = &config.role {
        Ca::from_pem(&config.machine.ca_cert, &keys.machine_ca_key).map_err(wrong("machine.ca"))?;
        Ca::from_pem(&config.cluster.ca_cert, &keys.cluster_ca_key).map_err(wrong("cluster.ca"))?;
        Ca::from_pem(&keys.etcd_ca.cert, &keys.etcd_ca.key).map_err(wrong("cluster.etcd.ca"))?;
        pki::KeyPair::from_pem(&keys.service_account_key).map_err(wrong("cluster.serviceAccount.key"))?;
    } else {
        pki::certificates_from_pem(&config.machine.ca_cert).map_err(wrong("machine.ca.crt"))?;
        pki::certificates_from_pem(&config.cluster.ca_cert).map_err(wrong("cluster.ca.crt"))?;
    }
    Ok(config)
}

/// Durably stores a validated configuration.
pub(crate) fn store(paths: &Paths, text: &str) -> Result<(), FileError> {
    files::replace(&paths.stored_config(), text.as_bytes(), true, true)
}

/// Keeps a configuration for the rest of this boot.
pub(crate) fn keep_applied(paths: &Paths, text: &str) -> Result<(), FileError> {
    files::replace(&paths.applied_config(), text.as_bytes(), true, false)
}

/// Returns the path in `corten.config=`. The last occurrence wins, as usual for kernel arguments.
pub(crate) fn argument(command_line: &str) -> Option<&str> {
    command_line
        .split_ascii_whitespace()
        .filter_map(|word| word.strip_prefix(ARGUMENT))
        .next_back()
        .filter(|p| !p.is_empty())
}

/// Reads the kernel command line, or the namespace driver's substitute.
pub(crate) fn command_line() -> String {
    if std::env::var("CORTEN_DRIVER").is_ok_and(|d| d == "namespace") {
        return std::env::var("CORTEN_CMDLINE").unwrap_or_default();
    }
    std::fs::read_to_string(Path::new("/proc/cmdline")).unwrap_or_default()
}
