//! The rows of `cluster.virtualIP`.

use super::{Row, row};

pub(super) const ABOUT: &str = "\
This section configures a [virtual IP](../cluster/virtual-ip.md) for a highly available control plane endpoint. Only
control plane nodes use it.";

pub(super) const ROWS: &[Row] = &[
    row(
        "cluster.virtualIP.address",
        "IPv4 address",
        None,
        "The virtual IP (VIP) of the control plane. It must be an unused address in the subnet of the control plane\n\
         nodes. One of these nodes holds it at a time.",
        "192.0.2.100",
    ),
    row(
        "cluster.virtualIP.routerID",
        "number from 1 to 255",
        Some("the last byte of the address, or 1 if that is 0"),
        "The VRRP virtual router ID (VRID). Routers on the same network segment must not use the same ID.",
        "51",
    ),
];
