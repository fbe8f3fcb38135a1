//! The metrics of network interfaces, bonds and TCP.

use std::collections::BTreeMap;
use std::path::Path;

use daemon::metrics::{Family, Page};
use procfs::net::{DeviceStatus, InterfaceDeviceStatus};

use super::{DeviceFamily, labelled, parse, read, write_devices};

/// The name prefix of the host's end of a pod's interface. These are skipped, since the kubelet reports pod traffic.
const POD_LINK_PREFIX: &str = "veth";

#[rustfmt::skip]
const TRAFFIC: &[DeviceFamily<DeviceStatus>] = &[
    (Family::counter("node_network_receive_bytes_total", "Bytes received, by network interface."),
        |link| link.recv_bytes as f64),
    (Family::counter("node_network_receive_packets_total", "Packets received, by network interface."),
        |link| link.recv_packets as f64),
    (Family::counter("node_network_receive_errs_total", "Receive errors, by network interface."),
        |link| link.recv_errs as f64),
    (Family::counter("node_network_receive_drop_total", "Incoming packets dropped, by network interface."),
        |link| link.recv_drop as f64),
    (Family::counter("node_network_transmit_bytes_total", "Bytes sent, by network interface."),
        |link| link.sent_bytes as f64),
    (Family::counter("node_network_transmit_packets_total", "Packets sent, by network interface."),
        |link| link.sent_packets as f64),
    (Family::counter("node_network_transmit_errs_total", "Transmit errors, by network interface."),
        |link| link.sent_errs as f64),
    (Family::counter("node_network_transmit_drop_total", "Outgoing packets dropped, by network interface."),
        |link| link.sent_drop as f64),
];
const STATE: &[DeviceFamily<bool>] =
    &[(Family::gauge("node_network_up", "1 if the network interface is up, otherwise 0."), |is_up| f64::from(*is_up))];
const BONDS: &[DeviceFamily<Bond>] = &[
    (Family::gauge("node_bonding_slaves", "Member interfaces of the bond."), |bond| bond.members.len() as f64),
    (Family::gauge("node_bonding_active", "Member interfaces of the bond that are up."), |bond| {
        bond.members.iter().filter(|member| member.is_up).count() as f64
    }),
];

/// The file, protocol, field and metric of each TCP counter.
const TCP: [(&str, &str, &str, Family); 3] = [
    ("proc/net/snmp", "Tcp", "OutSegs", Family::counter("node_netstat_Tcp_OutSegs", "TCP segments sent.")),
    (
        "proc/net/snmp",
        "Tcp",
        "RetransSegs",
        Family::counter("node_netstat_Tcp_RetransSegs", "TCP segments retransmitted."),
    ),
    (
        "proc/net/netstat",
        "TcpExt",
        "TCPSynRetrans",
        Family::counter("node_netstat_TcpExt_TCPSynRetrans", "TCP SYN segments retransmitted."),
    ),
];

struct Bond {
    members: Vec<Member>,
}

struct Member {
    name: String,
    is_up: bool,
    /// Whether the switch sends LACP packets to this link. `None` if the link is down, or the bond does not use LACP.
    has_partner: Option<bool>,
}

/// The bit of an LACP port's state which says that no partner was heard, so that the port uses default values. The
/// partner's MAC address would tell that too, but reading it needs CAP_NET_ADMIN.
const LACP_DEFAULTED: u8 = 0x40;

pub fn write(root: &Path, page: &mut Page) {
    let links = parse::<InterfaceDeviceStatus>(root, "proc/net/dev").map(|links| links.0).unwrap_or_default();
    let links: BTreeMap<_, _> = links.into_iter().filter(|(name, _)| !name.starts_with(POD_LINK_PREFIX)).collect();
    write_devices(page, "device", TRAFFIC, &links);

    let states = links.keys().map(|link| (link.clone(), read_attribute(root, link, "operstate") == "up")).collect();
    write_devices(page, "device", STATE, &states);

    let bonds = read(root, "sys/class/net/bonding_masters");
    let bonds = bonds.split_ascii_whitespace().map(|bond| (bond.to_owned(), read_bond(root, bond))).collect();
    write_devices(page, "master", BONDS, &bonds);
    write_members(page, &bonds);

    for (file, protocol, field, family) in TCP {
        if let Some(count) = counter(&read(root, file), protocol, field) {
            page.single(family, count);
        }
    }
}

fn read_attribute(root: &Path, link: &str, file: &str) -> String {
    read(root, &format!("sys/class/net/{link}/{file}")).trim().to_owned()
}

fn read_bond(root: &Path, bond: &str) -> Bond {
    let mut members = Vec::new();
    for name in read_attribute(root, bond, "bonding/slaves").split_ascii_whitespace() {
        let of_member = |file: &str| read_attribute(root, bond, &format!("lower_{name}/bonding_slave/{file}"));
        let is_up = of_member("mii_status") == "up";
        let state = of_member("ad_actor_oper_port_state").parse::<u8>().ok().filter(|_| is_up);
        let has_partner = state.map(|state| state & LACP_DEFAULTED == 0);
        members.push(Member { name: name.to_owned(), is_up, has_partner });
    }
    Bond { members }
}

fn write_members(page: &mut Page, bonds: &BTreeMap<String, Bond>) {
    let mut members = Vec::new();
    for (name, bond) in bonds {
        members.extend(bond.members.iter().map(|member| ([name.as_str(), member.name.as_str()], member)));
    }
    let labels = ["master", "device"];
    let up = members.iter().map(|(names, member)| (*names, f64::from(member.is_up)));
    let family = Family::gauge("corten_bonding_member_up", "1 if this member interface of a bond is up, otherwise 0.");
    labelled(page, family, labels, up);
    let partners = members.iter().filter_map(|(names, member)| Some((*names, f64::from(member.has_partner?))));
    let family = Family::gauge(
        "corten_bonding_member_lacp_partner",
        "1 if this member interface of a bond has an LACP partner, otherwise 0.",
    );
    labelled(page, family, labels, partners);
}

/// Finds a counter in /proc/net/snmp or /proc/net/netstat, where each protocol has a line of names and a line of
/// values. `procfs` has no parser for the second file.
fn counter(text: &str, protocol: &str, field: &str) -> Option<u64> {
    let mut lines = text.lines().filter_map(|line| line.strip_prefix(protocol)?.strip_prefix(": "));
    let (names, values) = (lines.next()?, lines.next()?);
    let (_, value) = names.split(' ').zip(values.split(' ')).find(|(name, _)| *name == field)?;
    value.parse().ok()
}
