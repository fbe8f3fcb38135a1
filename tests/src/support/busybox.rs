//! Debian's BusyBox as a container image, for pods that need a shell.

use std::fs;

use anyhow::{Context as _, Result};

use crate::context::Context;

/// Its only file, and its entry point, is `/busybox`. By default it sleeps for an hour.
pub const IMAGE: &str = "corten.local/busybox:v1";

/// Builds the image and gives it to the nodes.
pub fn import(context: &Context) -> Result<()> {
    let (_, program) = image::files_of(&["busybox-static"], &["usr/bin/busybox"])?.pop().context("no BusyBox")?;
    let shell = image::oci::single_binary(IMAGE, "/busybox", &program, &["sleep", "3600"]);
    let archive = context.cluster.folder.join("busybox.tar");
    fs::write(&archive, image::oci::archive(context.artifacts.image.board.arch, &shell)?)?;
    context.cortenctl(&["image", "import", &archive.display().to_string()]).map(drop)
}
