//! A machine without a configuration finds one on a cloud-init NoCloud volume.

use std::fs;
use std::process::Command;
use std::time::Instant;

use anyhow::Result;
use qemu::hardware::{Controller, Disk};
use qemu::kubectl::output;
use qemu::{Hardware, down, up};

use crate::context::Context;

const CLUSTER: &str = "e2enocloud";

/// Runs on a separate cluster.
pub fn run(context: &Context) -> Result<()> {
    down::down(CLUSTER)?;
    let outcome = boot_with_volume(context);
    down::down(CLUSTER)?;
    outcome
}

fn boot_with_volume(context: &Context) -> Result<()> {
    let disks = vec![Disk::new(Controller::Virtio), Disk { bytes: 1 << 20, ..Disk::new(Controller::Virtio) }];
    let hardware = Hardware { disks, maintenance: true, ..Hardware::default() };
    let cluster = up::configure_with(CLUSTER, context.cluster.driver, 1, &hardware, &context.artifacts)?;
    let (node, user_data) = (cluster.control_plane(), cluster.folder.join("user-data"));
    fs::copy(cluster.machine_config(node), &user_data)?;
    let mut iso = Command::new("xorriso");
    output(iso.args(["-as", "mkisofs", "-R", "-V", "CIDATA", "-o"]).arg(cluster.disk_image(node, 1)).arg(user_data))?;
    context.driver().prepare(&cluster, &context.artifacts)?;
    context.driver().power_on(&cluster, node, &context.artifacts)?;
    up::wait_until_ready(&cluster, &context.artifacts, Instant::now())
}
