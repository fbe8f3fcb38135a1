//! Looks at the DATA partition of a machine that is off.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use disk_layout::{DATA, Table, xfs};
use qemu::kubectl::output;

use crate::context::Context;

/// DATA on the first disk is an XFS with our features, which was unmounted and has no damage.
pub fn is_clean_xfs(machine: &Context) -> Result<()> {
    let image = machine.cluster.disk_image(machine.node(), 0);
    let mut disk = File::open(&image)?;
    let bytes = disk.metadata()?.len();
    let table = Table::read(&mut disk, 512, bytes)?.context("the system disk has no partition table")?;
    let data = table.find(DATA).context("the system disk has no DATA")?;
    let mut head = [0; 512];
    disk.read_exact_at(&mut head, data.start)?;
    ensure!(xfs::has_known_features(&head), "DATA is no XFS with the known features: {head:02x?}");
    // xfs_repair takes no offset.
    let copy = image.with_extension("data");
    let range = [format!("skip={}", data.start), format!("count={}", data.size)];
    let files = [format!("if={}", image.display()), format!("of={}", copy.display())];
    output(Command::new("dd").args(["bs=1M", "conv=sparse", "iflag=skip_bytes,count_bytes"]).args(range).args(files))?;
    // It also fails if the log has changes to replay.
    let check = Command::new("/usr/sbin/xfs_repair").args(["-n", "-f"]).arg(&copy).output().context("xfs_repair")?;
    let said = [check.stdout, check.stderr].concat();
    ensure!(check.status.success(), "the shutdown has left DATA unclean:\n{}", String::from_utf8_lossy(&said));
    Ok(fs::remove_file(copy)?)
}
