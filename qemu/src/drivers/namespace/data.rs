//! A node's /var: a directory of this host, or an XFS of its own in an image file, which is mounted on that directory
//! until the cluster is removed. Unlike DATA it has no reserve, since a host's kernel may lack quotas.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use disk_layout::xfs;
use linux::loopdev;
use linux::mount::{self, MsFlags};

use crate::cluster::{Cluster, Node};
use crate::kubectl::output;

pub fn folder(cluster: &Cluster, node: &Node) -> PathBuf {
    cluster.node_file(node, "var")
}

/// Makes the node's /var ready for a boot. It is empty if it is new or the node was reset.
pub fn prepare(cluster: &Cluster, node: &Node) -> Result<()> {
    let var = folder(cluster, node);
    let image = cluster.node_file(node, "xfs");
    if var.join(init_api::RESET.trim_start_matches("/var/")).exists() {
        release(cluster, node)?;
        fs::remove_dir_all(&var).with_context(|| var.display().to_string())?;
        if image.exists() {
            fs::remove_file(&image).with_context(|| image.display().to_string())?;
        }
    }
    fs::create_dir_all(&var).with_context(|| var.display().to_string())?;
    match cluster.xfs_data {
        Some(gibibytes) if !is_mounted(&var)? => {
            if !image.exists() {
                format(&image, gibibytes << 30)?;
            }
            mount_image(&image, &var)
        }
        _ => Ok(()),
    }
}

/// Unmounts the node's own file system, if it has one. Its loop device goes with it.
pub fn release(cluster: &Cluster, node: &Node) -> Result<()> {
    let var = folder(cluster, node);
    if cluster.node_file(node, "xfs").exists() && is_mounted(&var)? {
        mount::unmount(&var, true)?;
    }
    Ok(())
}

fn is_mounted(var: &Path) -> Result<bool> {
    // The kernel lists paths without links.
    Ok(var.canonicalize().map_or(Ok(false), |path| mount::is_mount_point(&path))?)
}

fn format(image: &Path, bytes: u64) -> Result<()> {
    let partial = image.with_extension("partial");
    File::create(&partial).and_then(|file| file.set_len(bytes)).with_context(|| partial.display().to_string())?;
    output(Command::new("mkfs.xfs").args(["-q", "-s", "size=4096"]).args(xfs::MKFS_ARGUMENTS).arg(&partial))?;
    fs::rename(&partial, image).with_context(|| image.display().to_string())
}

fn mount_image(image: &Path, var: &Path) -> Result<()> {
    let options = ["--find", "--show", "--direct-io=on", "--sector-size=4096"];
    let device = output(Command::new("losetup").args(options).arg(image))?;
    let mounted = mount::mount(Some(device.trim()), var, Some("xfs"), MsFlags::MS_NOATIME, None);
    // Takes effect once it is unmounted.
    loopdev::detach(Path::new(device.trim()))?;
    Ok(mounted?)
}
