//! The rows of `machine.install`.

use super::{Row, row};

pub(super) const ABOUT: &str = "\
This section chooses the disk of a machine that has no data disk yet; afterwards it has no effect. Give `disk`,
`diskSelector` or both: exactly one disk must meet all conditions. `cortenctl disks` shows the values to match. A
machine that was flashed or set up with `cortenctl install` needs no such section. See [disks](../storage/disks.md).";

const ANY: Option<&str> = Some("any");

pub(super) const ROWS: &[Row] = &[
    row(
        "machine.install.disk",
        "device path",
        ANY,
        "The kernel's name for the disk. On a machine with several disks, it can differ from boot to boot.",
        "/dev/nvme0n1",
    ),
    row(
        "machine.install.diskSelector.size",
        "size or range",
        ANY,
        "A size, which matches within 1%, or comparisons separated by commas. Units: MB, GB, TB, MiB, GiB, TiB.",
        "'>= 400GB, < 2TB'",
    ),
    row("machine.install.diskSelector.serial", "string", ANY, "Serial number; `*` matches any text.", "S4EWNX0R123456"),
    row("machine.install.diskSelector.model", "string", ANY, "Model name; `*` matches any text.", "Samsung*"),
    row(
        "machine.install.diskSelector.wwid",
        "string",
        ANY,
        "World Wide Identifier; `*` matches any text.",
        "eui.0025*",
    ),
    row("machine.install.diskSelector.type", "`nvme`, `ssd`, `hdd` or `sd`", ANY, "The kind of disk.", "nvme"),
    row(
        "machine.install.mirrorDisk",
        "device path",
        Some("none"),
        "The kernel's name for a second disk, which [mirrors](../storage/mirrored-system-disk.md) the first.",
        "/dev/nvme1n1",
    ),
    row(
        "machine.install.mirrorDiskSelector",
        "mapping",
        Some("none"),
        "The fields of `diskSelector`, for the second disk of a mirror. Apart from the first, exactly one disk must\n\
         match.",
        "{serial: S4EWNX0R654321}",
    ),
    row(
        "machine.install.wipe",
        "boolean",
        Some("`false`"),
        "Whether to erase the disk if it is not blank. The data of a Corten machine is never erased this way.",
        "true",
    ),
];
