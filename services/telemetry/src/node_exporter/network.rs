//! The metrics of network interfaces, bonds and TCP.

use std::collections::BTreeMap;
use std::path::Path;

use daemon::metrics::{Kind, Page};
use procfs::net::{DeviceStatus, InterfaceDeviceStatus};

use super::{DeviceFamily, parse, read, write_devices};

/// The name prefix of the host's end of a pod's interface. These are skipped, since the kubelet reports pod traffic.
const POD_LINK_PREFIX: &str = "veth";

#[rustfmt::skip]
const TRAFFIC: &[DeviceFamily<DeviceStatus>] = &[
    DeviceFamily::new("node_network_receive_bytes_total", "Bytes received.",
        |link| link.recv_bytes as f64),
    DeviceFamily::new("node_network_receive_packets_total", "Packets received.",
        |link| link.recv_packets as f64),
    DeviceFamily::new("node_network_receive_errs_total", "Errors in receiving.",
        |link| link.recv_errs as f64),
    DeviceFamily::new("node_network_receive_drop_total", "Incoming packets that were dropped.",
        |link| link.recv_drop as f64),
    DeviceFamily::new("node_network_transmit_bytes_total", "Bytes sent.",
        |link| link.sent_bytes as f64),
    DeviceFamily::new("node_network_transmit_packets_total", "Packets sent.",
        |link| link.sent_packets as f64),
    DeviceFamily::new("node_network_transmit_errs_total", "Errors in sending.",
        |link| link.sent_errs as f64),
    DeviceFamily::new("node_network_transmit_drop_total", "Outgoing packets that were dropped.",
        |link| link.sent_drop as f64),
];
const STATE: &[DeviceFamily<bool>] =
    &[DeviceFamily::new("node_network_up", "1 if the link's operational state is up.", |is_up| f64::from(*is_up))];
const BONDS: &[DeviceFamily<Bond>] = &[
    DeviceFamily::new("node_bonding_slaves", "Links of a bond.", |bond| bond.members as f64),
    DeviceFamily::new("node_bonding_active", "Links of a bond that are up.", |bond| bond.active_members as f64),
];

/// The file, protocol, field and help text of each TCP counter.
const TCP: &[(&str, &str, &str, &str)] = &[
    ("proc/net/snmp", "Tcp", "OutSegs", "Segments sent."),
    ("proc/net/snmp", "Tcp", "RetransSegs", "Segments sent again."),
    ("proc/net/netstat", "TcpExt", "TCPSynRetrans", "Opening segments sent again."),
];

struct Bond {
    members: usize,
    active_members: usize,
}

pub fn write(root: &Path, page: &mut Page) {
    let links = parse::<InterfaceDeviceStatus>(root, "proc/net/dev").map(|links| links.0).unwrap_or_default();
    let links: BTreeMap<_, _> = links.into_iter().filter(|(name, _)| !name.starts_with(POD_LINK_PREFIX)).collect();
    write_devices(page, "device", TRAFFIC, &links);

    let states = links.keys().map(|link| (link.clone(), read_attribute(root, link, "operstate") == "up")).collect();
    write_devices(page, "device", STATE, &states);

    let bonds = read(root, "sys/class/net/bonding_masters");
    let bonds = bonds.split_ascii_whitespace().map(|bond| (bond.to_owned(), read_bond(root, bond))).collect();
    write_devices(page, "master", BONDS, &bonds);

    for (file, protocol, field, help) in TCP {
        if let Some(count) = counter(&read(root, file), protocol, field) {
            page.single(&format!("node_netstat_{protocol}_{field}"), Kind::Counter, help, count);
        }
    }
}

fn read_attribute(root: &Path, link: &str, file: &str) -> String {
    read(root, &format!("sys/class/net/{link}/{file}")).trim().to_owned()
}

fn read_bond(root: &Path, bond: &str) -> Bond {
    let mut counts = Bond { members: 0, active_members: 0 };
    for member in read_attribute(root, bond, "bonding/slaves").split_ascii_whitespace() {
        counts.members += 1;
        if read_attribute(root, bond, &format!("lower_{member}/bonding_slave/mii_status")) == "up" {
            counts.active_members += 1;
        }
    }
    counts
}

/// Finds a counter in /proc/net/snmp or /proc/net/netstat, where each protocol has a line of names and a line of
/// values. `procfs` has no parser for the second file.
fn counter(text: &str, protocol: &str, field: &str) -> Option<u64> {
    let mut lines = text.lines().filter_map(|line| line.strip_prefix(protocol)?.strip_prefix(": "));
    let (names, values) = (lines.next()?, lines.next()?);
    let (_, value) = names.split(' ').zip(values.split(' ')).find(|(name, _)| *name == field)?;
    value.parse().ok()
}
