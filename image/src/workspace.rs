//! Access to the cargo workspace, and the fixed timestamp of an image's files.

use anyhow::{Context, Result, ensure};
use std::path::{Path, PathBuf};
use std::process::Command;

/// The root of the workspace this program was built from.
pub fn root() -> &'static Path {
    Path::new(env!("CARGO_WORKSPACE_DIR").trim_end_matches('/'))
}

/// Returns the version and commit of an image that is built now, such as `0.2.0+1a2b3c4d`.
pub fn version() -> String {
    build_version::of_checkout(root())
}

/// Returns a command for the cargo that started this program, or else the one in `PATH`.
pub fn cargo() -> Command {
    let mut command = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    // These variables describe this package. In a nested cargo they would trigger rebuilds.
    for (name, _) in std::env::vars_os() {
        if name.to_str().is_some_and(|name| name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_")) {
            command.env_remove(name);
        }
    }
    command
}

/// The folder cargo builds into.
pub fn target_dir() -> Result<PathBuf> {
    Ok(PathBuf::from(
        metadata(&["--no-deps"])?["target_directory"].as_str().context("cargo metadata names no target directory")?,
    ))
}

/// Builds the named programs for the host, or all if none is named, and returns their directory.
///
/// Always selects the whole workspace: cargo resolves features for the selected packages, so a smaller selection would
/// compile dependencies a second time.
pub fn host_binaries(names: &[&str]) -> Result<PathBuf> {
    crate::ensure_tools(crate::COMPILERS)?;
    let mut command = cargo();
    command.args(["build", "--workspace"]).args(names.iter().flat_map(|name| ["--bin", name]));
    let status = command.current_dir(root()).status().context("run cargo")?;
    ensure!(status.success(), "cargo build of the binaries failed");
    Ok(target_dir()?.join("debug"))
}

/// `cargo metadata` as JSON.
pub fn metadata(flags: &[&str]) -> Result<serde_json::Value> {
    let mut command = cargo();
    command.args(["metadata", "--format-version=1"]).args(flags).current_dir(root());
    Ok(serde_json::from_slice(&crate::run(&mut command)?)?)
}

/// Timestamp of every file in an image, in seconds since 1970: `SOURCE_DATE_EPOCH`, or 0.
pub fn source_date_epoch() -> i64 {
    std::env::var("SOURCE_DATE_EPOCH").ok().and_then(|text| text.parse().ok()).unwrap_or(0)
}
