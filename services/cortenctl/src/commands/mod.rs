//! The subcommands, one module each, and the helpers with which they write files that contain secrets.

pub(crate) mod alerts;
pub(crate) mod apply_config;
pub(crate) mod bgp;
pub(crate) mod boot_report;
pub(crate) mod boots;
pub(crate) mod bootstrap;
pub(crate) mod check_ingress;
pub(crate) mod cluster;
pub(crate) mod completion;
pub(crate) mod credentials;
pub(crate) mod dashboard;
pub(crate) mod describe;
pub(crate) mod devices;
pub(crate) mod disks;
pub(crate) mod dmesg;
mod drift;
pub(crate) mod events;
pub(crate) mod fleet;
mod gen_addon;
pub(crate) mod gen_config;
mod gen_manifest;
mod gen_recovery_file;
pub(crate) mod get;
pub(crate) mod health;
pub(crate) mod images;
pub(crate) mod install;
pub(crate) mod kubeconfig;
mod layers;
pub(crate) mod links;
pub(crate) mod logs;
pub(crate) mod memory;
pub(crate) mod mounts;
pub(crate) mod netstat;
pub(crate) mod pcap;
pub(crate) mod power;
pub(crate) mod processes;
pub(crate) mod renew_ca;
pub(crate) mod rotate_ca;
pub(crate) mod services;
pub(crate) mod store;
mod subnets;
pub(crate) mod support;
pub(crate) mod time;
pub(crate) mod token;
pub(crate) mod top;
pub(crate) mod unlock;
pub(crate) mod upgrade;
pub(crate) mod validate;
pub(crate) mod version;
mod volume_backups;
mod volume_binding;
pub(crate) mod volumes;

use std::fs::{File, OpenOptions};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};

/// Writes a file with mode 0600. Overwrites an existing file only with `force`.
fn write_secret(path: &Path, content: &[u8], force: bool) -> anyhow::Result<()> {
    if path.exists() && !force {
        bail!("{} already exists (use --force to overwrite it)", path.display());
    }
    create_secret(path).and_then(|mut file| file.write_all(content)).with_context(|| path.display().to_string())
}

/// Atomically replaces a file, or the target if `path` is a symbolic link. Only the owner can read the new file.
fn replace_secret(path: &Path, text: &str) -> io::Result<()> {
    let path = std::fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
    if path.exists() && !path.is_file() {
        return Err(io::Error::other("not a regular file"));
    }
    let mut file = tempfile::NamedTempFile::new_in(create_parent(&path)?)?;
    file.write_all(text.as_bytes())?;
    file.as_file().sync_all()?;
    file.persist(path)?;
    Ok(())
}

fn create_parent(path: &Path) -> io::Result<PathBuf> {
    let mut parent = std::path::absolute(path)?;
    parent.pop();
    std::fs::create_dir_all(&parent)?;
    Ok(parent)
}

/// Creates or replaces a file that only its owner can read.
fn create_secret(path: &Path) -> io::Result<File> {
    // Remove an existing file first, since opening it would keep its permissions.
    match std::fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    create_new_secret(path)
}

/// Creates a file that only its owner can read, and fails if it exists.
fn create_new_secret(path: &Path) -> io::Result<File> {
    let mut options = OpenOptions::new();
    options.write(true).create_new(true);
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    options.open(path)
}
