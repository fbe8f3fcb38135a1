//! Checks of the repository itself, by outside tools.

use std::process::Command;

use anyhow::{Context as _, Result, ensure};

use crate::runner::{self, Selection};
use crate::support::packages;

/// Programs of conda-forge, each with its version and arguments.
const CHECKS: [(&str, &str, &str); 2] = [
    ("cargo-deny", "0.19.0", "--locked check licenses bans sources"),
    // Otherwise the verdict would depend on which of these the host has.
    ("actionlint", "1.7.12", "-shellcheck= -pyflakes="),
];

/// Checks the dependencies against `deny.toml`, and the hosted workflows.
///
/// # Errors
/// A tool cannot be installed, or objects.
pub fn run() -> Result<()> {
    let tests = CHECKS.map(|(program, version, words)| runner::test(program, move || check(program, version, words)));
    runner::run(&Selection::default(), &["tests"], tests.into())
}

fn check(program: &'static str, version: &str, words: &str) -> Result<()> {
    let Some(folder) = packages::programs(&[&format!("{program}={version}")])? else { return Ok(()) };
    let mut command = Command::new(folder.join(program));
    let status = command.args(words.split(' ')).current_dir(image::workspace_root()).status().context(program)?;
    ensure!(status.success(), "{program} {words}: {status}");
    Ok(())
}
