//! The rows of `machine.volumes` and `machine.trim`.

use super::{Row, row};

pub(super) const ABOUT: &str = "See [disks](../storage/disks.md#user-volumes).";

pub(super) const ROWS: &[Row] = &[
    row(
        "machine.volumes",
        "list",
        Some("none"),
        "Whole disks to format with XFS and mount for pods. A removed one is unmounted and keeps its data.",
        "[{name: data, diskSelector: {type: hdd}}]",
    ),
    row(
        "machine.volumes[].name",
        "up to 34 lower-case letters, digits and dashes",
        None,
        "The volume is mounted at `/var/mnt/NAME`, and found again by the partition label `u-NAME`.",
        "data",
    ),
    row(
        "machine.volumes[].diskSelector",
        "mapping",
        None,
        "The fields of `machine.install.diskSelector`. Apart from the system disk and those of other volumes, exactly\n\
         one disk must match. It counts only while no disk holds the volume.",
        "{serial: WD-WX11D1234567}",
    ),
    row(
        "machine.volumes[].mirrorDiskSelector",
        "mapping",
        Some("none"),
        "Like `diskSelector`, for a second disk that [mirrors](../storage/mirrored-system-disk.md#user-volumes) the first.",
        "{serial: WD-WX11D7654321}",
    ),
    row(
        "machine.volumes[].wipe",
        "boolean",
        Some("`false`"),
        "Whether to erase the disk, once, if it is not blank. The selector must have an exact `serial` or `wwid`.",
        "true",
    ),
];

pub(super) const TRIM: &[Row] = &[
    row("machine.trim.disabled", "boolean", Some("`false`"), "Turns the scheduled TRIM off.", "false"),
    row("machine.trim.interval", "duration from `1m` to `2160h`", Some("`168h`"), "The time between two runs.", "24h"),
    row(
        "machine.trim.encrypted",
        "boolean",
        Some("`false`"),
        "Whether to trim an encrypted DATA too. Anyone who reads the disk can then tell which blocks are unused.",
        "true",
    ),
];
