//! Configurations, machines and DHCP answers for tests.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use dhcproto::{Decodable as _, Encodable as _, v6};
use netlink::{AddressEntry, Link};

use super::Desired;
use super::snapshot::{Nic, Snapshot, mac_text};

/// Parses the items of `machine.network.interfaces`, given in YAML's flow style.
pub(super) fn desired(interfaces: &str) -> Desired {
    let ca = format!("ca: {{crt: {}}}", STANDARD.encode("-----BEGIN CERTIFICATE-----\n"));
    let text = format!(
        "version: v1\nmachine: {{type: worker, {ca}, network: {{interfaces: [{interfaces}]}}}}\n\
         cluster: {{name: demo, endpoint: 'https://h:6443', {ca}}}\n"
    );
    Desired::from_config(&machine_config::parse("c", &text).unwrap())
}

/// Returns a machine whose NICs `eth0`, `eth1` and so on are down. Their indexes start at 1. The first two NICs have
/// the driver `igb`, and the others `ice`.
pub(super) fn machine(nics: u8) -> Snapshot {
    let mut snapshot = Snapshot::default();
    for n in 0..nics {
        let index = u32::from(n) + 1;
        let address = vec![2, 0, 0, 0, 0, n];
        let driver = if n < 2 { "igb" } else { "ice" }.to_owned();
        let bus_path = format!("0000:03:00.{n}");
        snapshot.nics.insert(index, Nic { hardware_address: mac_text(&address), driver, bus_path, ..Nic::default() });
        snapshot.links.push(Link { index, name: format!("eth{n}"), address, mtu: 1500, ..Link::default() });
        snapshot.slaac.insert(index, false);
    }
    snapshot
}

pub(super) fn address(interface: u32, address: &str) -> AddressEntry {
    AddressEntry { interface, address: address.parse().unwrap(), global: true, tentative: false }
}

/// Answers any request with the address fd00:6::50 for `lifetime` seconds.
pub(super) fn dhcpv6_reply(request: &[u8], lifetime: u32) -> Option<Vec<u8>> {
    use v6::{DhcpOption, MessageType, OptionCode};
    let request = v6::Message::from_bytes(request).ok()?;
    let DhcpOption::IANA(asked) = request.opts().get(OptionCode::IANA)? else { return None };
    let addr = "fd00:6::50".parse().unwrap();
    let offer = v6::IAAddr { addr, preferred_life: lifetime, valid_life: lifetime, opts: v6::DhcpOptions::new() };
    let options = [
        request.opts().get(OptionCode::ClientId)?.clone(),
        // This is a DUID-LL (type 3) for Ethernet (1), followed by a MAC address.
        DhcpOption::ServerId(vec![0, 3, 0, 1, 2, 0, 0, 0, 0, 9]),
        DhcpOption::IANA(v6::IANA { opts: [DhcpOption::IAAddr(offer)].into_iter().collect(), ..asked.clone() }),
        DhcpOption::DomainNameServers(vec!["fd00:6::1".parse().unwrap()]),
        DhcpOption::DomainSearchList(vec![dhcproto::Name::from_ascii("six.example.").unwrap()]),
    ];
    let kind = if request.msg_type() == MessageType::Solicit { MessageType::Advertise } else { MessageType::Reply };
    v6::Message::new_with_id(kind, request.xid()).set_opts(options.into_iter().collect()).to_vec().ok()
}
