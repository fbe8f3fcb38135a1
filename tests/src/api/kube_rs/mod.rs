//! kube-rs compatibility: `client/` runs it over the golden corpus. That is a separate workspace, built on first use,
//! because its types would add a minute to every build.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};

use crate::support::stack::Stack;

pub async fn run(stack: Stack) -> Result<()> {
    tokio::task::block_in_place(|| drive(&stack, &build()?))
}

/// Builds the client and returns the path of its binary.
fn build() -> Result<PathBuf> {
    // Use the shared target directory, so that other checkouts reuse the dependencies.
    let target = image::target_dir()?.join("kube-rs");
    let status = image::cargo()
        .args(["build", "--quiet", "--locked", "--manifest-path"])
        .arg(image::workspace_root().join("tests/src/api/kube_rs/client/Cargo.toml"))
        .arg("--target-dir")
        .arg(&target)
        .status()
        .context("cargo")?;
    ensure!(status.success(), "the client does not build: {status}");
    Ok(target.join("debug/kube-rs-check"))
}

fn drive(stack: &Stack, program: &Path) -> Result<()> {
    let status = Command::new(program)
        .arg(format!("https://{}", stack.api_address()))
        .args(["ca.crt", "admin.crt", "admin.key"].map(|name| stack.path(name)))
        .arg(image::workspace_root().join("tests/src/api/golden"))
        .status()
        .with_context(|| program.display().to_string())?;
    ensure!(status.success(), "kube-rs-check: {status}");
    Ok(())
}
