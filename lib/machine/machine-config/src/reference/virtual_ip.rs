//! The rows of `cluster.virtualIP`.

use super::{Row, row};

pub(super) const ABOUT: &str = "Only control-plane machines use this section. See [A virtual IP](../cluster/virtual-ip.md).";

pub(super) const ROWS: &[Row] = &[
    row(
        "cluster.virtualIP.address",
        "IPv4 address",
        None,
        "An unused address in the subnet of the control-plane machines. One of them holds it at a time.",
        "192.0.2.100",
    ),
    row(
        "cluster.virtualIP.routerID",
        "number from 1 to 255",
        Some("the last byte of the address, or 1 if that is 0"),
        "The VRRP router ID. Routers on the same segment must not use it.",
        "51",
    ),
];
