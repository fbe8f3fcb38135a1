//! The official Python client: `clients.py` drives it over the golden corpus, and `widgets.py` is an operator.
//! `kopf_operator.py` is another, on the framework Kopf.

use std::fs::File;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};

use super::shell;
use crate::support::packages;
use crate::support::stack::Stack;

/// The client's release for the level.
const CLIENT: &str = "kubernetes==37.0.3";
const KOPF: &str = "kopf==1.45.2";

/// Runs Kopf's operator through `kopf.txt`.
pub async fn with_kopf(stack: Stack) -> Result<()> {
    let modules = packages::python(KOPF)?;
    let mut kopf = Command::new("python3");
    kopf.env("PYTHONPATH", modules).env("KUBECONFIG", stack.path("admin.conf")).current_dir(stack.path(""));
    kopf.args(["-B", "-m", "kopf", "run", "--all-namespaces", "--peering=default", "--verbose"]);
    kopf.arg(image::workspace_root().join("tests/src/api/python/kopf_operator.py"));
    kopf.env("WEBHOOK_PORT", qemu::ports::free()?.to_string()).stderr(File::create(stack.path("kopf.log"))?);
    let mut operator = kopf.spawn().context("python3")?;
    let outcome = shell::run(&stack, include_str!("kopf.txt"), None);
    operator.kill().and_then(|()| operator.wait())?;
    outcome.with_context(|| std::fs::read_to_string(stack.path("kopf.log")).unwrap_or_default())
}

pub async fn run(stack: Stack) -> Result<()> {
    let modules = packages::python(CLIENT)?;
    tokio::task::block_in_place(|| {
        ["clients.py", "widgets.py"].iter().try_for_each(|script| drive(&stack, &modules, script))
    })
}

fn drive(stack: &Stack, modules: &Path, script: &str) -> Result<()> {
    let own = image::workspace_root().join("tests/src/api");
    let status = Command::new("python3")
        .env("PYTHONPATH", modules)
        .arg("-B")
        .arg(own.join("python").join(script))
        .arg(format!("https://{}", stack.api_address()))
        .args(["ca.crt", "admin.crt", "admin.key"].map(|name| stack.path(name)))
        .arg(own.join("golden"))
        .status()
        .context("python3")?;
    ensure!(status.success(), "{script}: {status}");
    Ok(())
}
