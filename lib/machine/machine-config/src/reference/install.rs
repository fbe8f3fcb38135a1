//! The rows of `machine.install`.

use super::{Row, row};

pub(super) const ABOUT: &str = "\
This section selects the disk of a machine that has no data disk yet. After that, it has no effect. Set `disk`,
`diskSelector` or both. Exactly one disk must meet all conditions. Run `cortenctl disks` to see the values that you
can match. You do not need this section if you wrote the image to the disk or used `cortenctl install`. See
[disks](../storage/disks.md).";

const ANY: Option<&str> = Some("any");

pub(super) const ROWS: &[Row] = &[
    row(
        "machine.install.disk",
        "device path",
        ANY,
        "The device path of the installation disk. On a machine with several disks, the path can change from one\n\
         boot to the next.",
        "/dev/nvme0n1",
    ),
    row(
        "machine.install.diskSelector.size",
        "size or range",
        ANY,
        "The size of the disk. Give either one size, which matches within 1%, or comparisons separated by commas.\n\
         The units are MB, GB, TB, MiB, GiB and TiB.",
        "'>= 400GB, < 2TB'",
    ),
    row(
        "machine.install.diskSelector.serial",
        "string",
        ANY,
        "The serial number of the disk. `*` matches any text.",
        "S4EWNX0R123456",
    ),
    row(
        "machine.install.diskSelector.model",
        "string",
        ANY,
        "The model name of the disk. `*` matches any text.",
        "Samsung*",
    ),
    row(
        "machine.install.diskSelector.wwid",
        "string",
        ANY,
        "The World Wide Identifier (WWID) of the disk. `*` matches any text.",
        "eui.0025*",
    ),
    row("machine.install.diskSelector.type", "`nvme`, `ssd`, `hdd` or `sd`", ANY, "The type of the disk.", "nvme"),
    row(
        "machine.install.mirrorDisk",
        "device path",
        Some("none"),
        "The device path of a second disk, which [mirrors](../storage/mirrored-system-disk.md) the first (RAID 1).",
        "/dev/nvme1n1",
    ),
    row(
        "machine.install.mirrorDiskSelector",
        "mapping",
        Some("none"),
        "Selects the second disk of a mirror, with the same fields as `diskSelector`. Exactly one disk other than\n\
         the first must match.",
        "{serial: S4EWNX0R654321}",
    ),
    row(
        "machine.install.wipe",
        "boolean",
        Some("`false`"),
        "Erases the disk if it is not blank. This field never erases the data of a Corten machine.",
        "true",
    ),
];
