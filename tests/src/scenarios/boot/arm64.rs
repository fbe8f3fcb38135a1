//! The raw image for Arm servers boots through UEFI to a Ready node that runs pods.

use std::time::Instant;

use anyhow::{Result, ensure};
use qemu::hardware::Boot;
use qemu::{Hardware, up};

use super::hardware::fits_into_slot;
use crate::context::Context;

pub fn run(context: &Context) -> Result<()> {
    let hardware = Hardware { board: "metal-arm64".to_owned(), boot: Boot::Disk, ..Hardware::default() };
    context.on_machine("e2earm64", &hardware, |server| {
        // `cargo release` runs this scenario on its files.
        if server.artifacts.release_folder().is_some() {
            fits_into_slot(&server.artifacts.uefi()?.media)?;
        }
        up::boot(&server.cluster, &server.artifacts, Instant::now())?;
        let node = server.get(&format!("node {}", server.node().name))?;
        for name in [&node["metadata"]["labels"]["kubernetes.io/arch"], &node["status"]["nodeInfo"]["architecture"]] {
            ensure!(name == "arm64", "the node reports the architecture {name}");
        }
        server.prepare()?;
        pod_serves(server)
    })
}

/// The request also passes through cluster DNS and the rules of a Service.
fn pod_serves(server: &Context) -> Result<()> {
    server
        .kubectl("run web --image=corten.local/test-web:v1 --port=8080 --expose -- serve --port 8080 --text hello")?;
    server.kubectl("wait --for=condition=Ready pod/web --timeout=300s")?;
    let answers = || {
        let body = server.kubectl("exec web -- /test-web get http://web:8080/")?;
        ensure!(body.trim() == "hello", "the pod answers {body:?}");
        Ok(())
    };
    server.eventually("an answer through the Service", answers).map(drop)
}
