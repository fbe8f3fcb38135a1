//! Links, bonds and TCP.

use std::path::Path;

use daemon::metrics::{Kind, Page};

use super::{Column, numbers, read, table};

/// The machine's end of a pod's link. The kubelet has its traffic, under the pod's name.
const POD_LINK_PREFIX: &str = "veth";

const TRAFFIC: &[Column] = &[
    ("node_network_receive_bytes_total", "Bytes received.", 0, 1.0),
    ("node_network_receive_packets_total", "Packets received.", 1, 1.0),
    ("node_network_receive_errs_total", "Errors in receiving.", 2, 1.0),
    ("node_network_receive_drop_total", "Incoming packets that were dropped.", 3, 1.0),
    ("node_network_transmit_bytes_total", "Bytes sent.", 8, 1.0),
    ("node_network_transmit_packets_total", "Packets sent.", 9, 1.0),
    ("node_network_transmit_errs_total", "Errors in sending.", 10, 1.0),
    ("node_network_transmit_drop_total", "Outgoing packets that were dropped.", 11, 1.0),
];
const STATE: &[Column] = &[("node_network_up", "1 if the link's operational state is up.", 0, 1.0)];
const BONDS: &[Column] = &[
    ("node_bonding_slaves", "Links of a bond.", 0, 1.0),
    ("node_bonding_active", "Links of a bond that are up.", 1, 1.0),
];

/// File, protocol, field and help.
const TCP: &[(&str, &str, &str, &str)] = &[
    ("proc/net/snmp", "Tcp", "OutSegs", "Segments sent."),
    ("proc/net/snmp", "Tcp", "RetransSegs", "Segments sent again."),
    ("proc/net/netstat", "TcpExt", "TCPSynRetrans", "Opening segments sent again."),
];

pub fn write(root: &Path, page: &mut Page) {
    let text = read(root, "proc/net/dev");
    let links = text.lines().filter_map(|line| line.trim_start().rsplit_once(':'));
    let links = links.filter(|(name, _)| !name.starts_with(POD_LINK_PREFIX));
    let traffic: Vec<_> = links.map(|(name, rest)| (name, numbers(rest))).collect();
    table(page, "device", TRAFFIC, &traffic);

    let attribute = |link: &str, file: &str| read(root, &format!("sys/class/net/{link}/{file}"));
    let is_up = |link: &str, file: &str| attribute(link, file).trim() == "up";
    let states = traffic.iter().map(|(link, _)| (*link, vec![f64::from(is_up(link, "operstate"))]));
    table(page, "device", STATE, &states.collect::<Vec<_>>());

    let bonds = read(root, "sys/class/net/bonding_masters");
    let bonds = bonds.split_ascii_whitespace().map(|bond| {
        let members = attribute(bond, "bonding/slaves");
        let members = members.split_ascii_whitespace();
        let up = members.clone().filter(|member| is_up(bond, &format!("lower_{member}/bonding_slave/mii_status")));
        (bond, vec![members.count() as f64, up.count() as f64])
    });
    table(page, "master", BONDS, &bonds.collect::<Vec<_>>());

    for (file, protocol, field, help) in TCP {
        if let Some(count) = counter(&read(root, file), protocol, field) {
            page.single(&format!("node_netstat_{protocol}_{field}"), Kind::Counter, help, count);
        }
    }
}

/// Each protocol has a line of names and then a line of numbers.
fn counter(text: &str, protocol: &str, field: &str) -> Option<u64> {
    let mut lines = text.lines().filter_map(|line| line.strip_prefix(protocol)?.strip_prefix(": "));
    let (names, values) = (lines.next()?, lines.next()?);
    names.split(' ').zip(values.split(' ')).find(|(name, _)| *name == field)?.1.parse().ok()
}
