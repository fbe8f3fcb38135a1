//! Each member's disk is filled in turn, while a client writes through the virtual IP.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read as _};
use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};
use linux::mount;
use nix::mount::MsFlags;
use qemu::Node;
use qemu::drivers::namespace::segment;
use qemu::wait::Deadline;

use super::{ADDRESS, LIMIT, ask_at, holder, settled};
use crate::context::Context;

const DISK_BYTES: u64 = 512 << 20;

/// A node's small data disk, which is unmounted when dropped.
pub struct Disk(PathBuf);

impl Drop for Disk {
    fn drop(&mut self) {
        // A failure shows when the cluster's folder is removed.
        let _ = mount::unmount(&self.0, true);
    }
}

fn folder(context: &Context, node: &Node) -> PathBuf {
    context.cluster.folder.join(format!("{}.var", node.name))
}

/// Gives each node of a cluster that has not booted a disk of its own.
pub fn mount(context: &Context) -> Result<Vec<Disk>> {
    let options = format!("size={DISK_BYTES},mode=0755");
    let disk = |node| {
        let folder = folder(context, node);
        mount::mount_dir("tmpfs", &folder, "tmpfs", MsFlags::empty(), Some(&options))?;
        Ok(Disk(folder))
    };
    context.cluster.nodes.iter().map(disk).collect()
}

pub fn in_turn(context: &Context) -> Result<()> {
    let mut writes = 0;
    let mut retries = 0;
    let mut write = || {
        writes += 1;
        let words = format!(
            "--server=https://{ADDRESS}:6443 --request-timeout=20s annotate namespace default --overwrite n={writes}"
        );
        let attempt = || linux::netns::run_in(&segment(&context.cluster), || context.kubectl(&words))?;
        attempt().inspect_err(|_| retries += 1).or_else(|_| attempt()).context("a write has failed twice")
    };
    for node in &context.cluster.nodes {
        let filler = folder(context, node).join("filler");
        let filled = io::copy(&mut io::repeat(0).take(DISK_BYTES), &mut File::create(&filler)?);
        ensure!(filled.is_err_and(|error| error.kind() == ErrorKind::StorageFull), "the disk is not full");
        Deadline::after(LIMIT).until("the full machine to step aside", || {
            write()?;
            Ok(has_stepped_aside(context, node).then_some(()))
        })?;
        (0..5).try_for_each(|_| write().map(drop))?;
        fs::remove_file(filler)?;
        settled(context)?;
    }
    println!("  each disk was full in turn: {writes} writes, of which {retries} needed a second attempt");
    Ok(())
}

fn has_stepped_aside(context: &Context, node: &Node) -> bool {
    let words = format!("--server=https://{ADDRESS}:6443 --request-timeout=5s get endpointslice kubernetes");
    let endpoints = || linux::netns::run_in(&segment(&context.cluster), || context.kubectl(&words))?;
    holder(context).is_ok_and(|holder| holder.name != node.name)
        && endpoints().is_ok_and(|text| !text.contains(&node.address.to_string()))
        && ask_at(context, node.address, "/readyz").is_err()
}
