//! The rows of the fields that `docs/hardware/tuning.md` explains.

use super::{Row, row};

pub(super) const SWAP_ABOUT: &str = "\
Without this section, the machine has no swap. A change requires a reboot. See
[performance tuning](../hardware/tuning.md).";

pub(super) const SWAP: &[Row] = &[
    row(
        "machine.swap.type",
        "`file` or `zram`",
        None,
        "The type of swap. `file` is a swap file on the DATA partition, and is encrypted if that partition is.\n\
         `zram` is a device that keeps pages compressed in memory.",
        "file",
    ),
    row(
        "machine.swap.size",
        "size from `64Mi` to `1Ti`",
        None,
        "The size of the swap area. For zram, it is the size of the pages before they are compressed.",
        "8Gi",
    ),
];

pub(super) const SYSFS: &[Row] = &[row(
    "machine.sysfs",
    "mapping of strings and numbers",
    Some("none"),
    "Values to write to sysfs files, keyed by their paths relative to `/sys`. `*` matches any text within one\n\
     component of a path. If you remove a setting, its previous value is restored.",
    "{'devices/system/cpu/cpufreq/policy*/scaling_governor': performance, kernel/mm/ksm/run: 1}",
)];

/// Two items, because a name and a selector exclude each other.
const ETHTOOL_EXAMPLE: &str = "\
- interface: eth0
  rings:
    rx: 4096
    tx: 4096
  features: {tx-tcp-segmentation: false}
- deviceSelector: {driver: ice}
  channels:
    rx: 0
    tx: 0
    other: 1
    combined: 16";

pub(super) const ETHTOOL: &[Row] = &[
    row(
        "machine.network.ethtool",
        "list",
        Some("none"),
        "Driver settings for NICs, like those that `ethtool` changes. If you remove a setting, its previous value\n\
         is restored.",
        ETHTOOL_EXAMPLE,
    ),
    row(
        "machine.network.ethtool[].interface",
        "name",
        Some("none; required without `deviceSelector`"),
        "The kernel's name for the interface.",
        "eth0",
    ),
    row(
        "machine.network.ethtool[].deviceSelector",
        "mapping",
        Some("none"),
        "Selects NICs with the same fields as `machine.network.interfaces[].deviceSelector`. The entry applies to\n\
         every NIC that matches.",
        "{driver: ice}",
    ),
    row(
        "machine.network.ethtool[].rings.rx",
        "number",
        Some("the driver's setting"),
        "The number of entries in each receive (RX) ring buffer.",
        "4096",
    ),
    row(
        "machine.network.ethtool[].rings.tx",
        "number",
        Some("the driver's setting"),
        "The number of entries in each transmit (TX) ring buffer.",
        "4096",
    ),
    row(
        "machine.network.ethtool[].channels.rx",
        "number",
        Some("the driver's setting"),
        "The number of channels (queues) that only receive.",
        "0",
    ),
    row(
        "machine.network.ethtool[].channels.tx",
        "number",
        Some("the driver's setting"),
        "The number of channels (queues) that only transmit.",
        "0",
    ),
    row(
        "machine.network.ethtool[].channels.other",
        "number",
        Some("the driver's setting"),
        "The number of channels for other purposes, such as link interrupts.",
        "1",
    ),
    row(
        "machine.network.ethtool[].channels.combined",
        "number",
        Some("the driver's setting"),
        "The number of channels (queues) that both receive and transmit.",
        "16",
    ),
    row(
        "machine.network.ethtool[].features",
        "mapping of booleans",
        Some("the driver's setting"),
        "The offloads and other features to enable or disable, by the kernel's names for them.",
        "{rx-gro: false}",
    ),
];
