//! The rows of `machine.volumes` and `machine.trim`.

use super::{Row, row};

pub(super) const ABOUT: &str = "A user volume makes an additional [disk](../storage/disks.md) available to pods.";

pub(super) const ROWS: &[Row] = &[
    row(
        "machine.volumes",
        "list",
        Some("none"),
        "Additional whole disks to format with XFS and mount for pods. If you remove an entry, its disk is\n\
         unmounted and keeps its data.",
        "[{name: data, diskSelector: {type: hdd}}]",
    ),
    row(
        "machine.volumes[].name",
        "up to 34 lowercase letters, digits and dashes",
        None,
        "The name of the user volume. The volume is mounted at `/var/mnt/NAME`, and is recognized by the partition\n\
         label `u-NAME`.",
        "data",
    ),
    row(
        "machine.volumes[].diskSelector",
        "mapping",
        None,
        "Selects the disk, with the same fields as `machine.install.diskSelector`. Exactly one disk must match, not\n\
         counting the system disk and the disks of other volumes. The selector is used only while no disk holds the\n\
         volume.",
        "{serial: WD-WX11D1234567}",
    ),
    row(
        "machine.volumes[].mirrorDiskSelector",
        "mapping",
        Some("none"),
        "Selects a second disk that [mirrors](../storage/mirrored-system-disk.md) the first (RAID 1), with the same\n\
         fields as `diskSelector`.",
        "{serial: WD-WX11D7654321}",
    ),
    row(
        "machine.volumes[].wipe",
        "boolean",
        Some("`false`"),
        "Erases the disk once if it is not blank. The selector must have an exact `serial` or `wwid`.",
        "true",
    ),
];

pub(super) const TRIM: &[Row] = &[
    row(
        "machine.trim.disabled",
        "boolean",
        Some("`false`"),
        "Disables the scheduled TRIM (discard) of unused blocks.",
        "false",
    ),
    row(
        "machine.trim.interval",
        "duration from `1m` to `2160h`",
        Some("`168h`"),
        "The interval between two TRIM runs.",
        "24h",
    ),
    row(
        "machine.trim.encrypted",
        "boolean",
        Some("`false`"),
        "Also trims the DATA partition if it is encrypted. Anyone who reads the disk can then tell which blocks are\n\
         unused.",
        "true",
    ),
];
