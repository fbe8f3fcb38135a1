//! The official Python client: `clients.py` drives it over the golden corpus, and `widgets.py` is an operator.

use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};

use crate::bench::stack::Stack;
use crate::packages;

/// The client's release for Kubernetes 1.35.
const CLIENT: &str = "kubernetes==35.0.0";

pub async fn run(stack: Stack) -> Result<()> {
    let Some(modules) = packages::python(CLIENT)? else { return Ok(()) };
    tokio::task::block_in_place(|| {
        ["clients.py", "widgets.py"].iter().try_for_each(|script| drive(&stack, &modules, script))
    })
}

fn drive(stack: &Stack, modules: &Path, script: &str) -> Result<()> {
    let own = qemu::cluster::workspace().join("tests/src/api");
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
