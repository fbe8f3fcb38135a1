//! Encodes and decodes DHCPv6 packets (RFC 8415) for one non-temporary address.
//!
//! Routes are not part of the protocol; they come from router advertisements.

use std::net::{IpAddr, Ipv6Addr, SocketAddr, SocketAddrV6};

use dhcproto::Name;
use dhcproto::v6::{
    Decodable as _, DhcpOption, DhcpOptions, Encodable as _, IAAddr, IANA, Message, MessageType, NtpSuboption, ORO,
    OptionCode, SERVER_PORT, Status,
};

use super::{Identity, Incoming, Lease, Millis, Outgoing, timers};

const ALL_SERVERS_AND_RELAYS: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 1, 2);

pub(super) fn destination(interface: u32) -> SocketAddr {
    SocketAddrV6::new(ALL_SERVERS_AND_RELAYS, SERVER_PORT, 0, interface).into()
}

/// `elapsed` is the time since the first transmission of this message.
pub(super) fn encode(message: &Outgoing, identity: Identity, elapsed: Millis) -> Option<Vec<u8>> {
    let (kind, address, server) = match message {
        Outgoing::Discover => (MessageType::Solicit, None, None),
        Outgoing::Select { address, server } => (MessageType::Request, Some(*address), Some(server)),
        Outgoing::Extend { address, server: Some(server) } => (MessageType::Renew, Some(*address), Some(server)),
        Outgoing::Decline { address, server } => (MessageType::Decline, Some(*address), Some(server)),
        // A lease is confirmed with a Rebind, because the reply to a DHCPv6 Confirm would lack the lifetimes.
        Outgoing::Extend { address, server: None } | Outgoing::Confirm { address } => {
            (MessageType::Rebind, Some(*address), None)
        }
    };
    let mut addresses = DhcpOptions::new();
    if let Some(IpAddr::V6(addr)) = address {
        let opts = DhcpOptions::new();
        addresses.insert(DhcpOption::IAAddr(IAAddr { addr, preferred_life: 0, valid_life: 0, opts }));
    }
    let options = [
        DhcpOption::ClientId(duid(identity)),
        DhcpOption::IANA(IANA { id: iaid(identity), t1: 0, t2: 0, opts: addresses }),
        DhcpOption::ORO(ORO {
            opts: vec![OptionCode::DomainNameServers, OptionCode::DomainSearchList, OptionCode::NtpServer],
        }),
        // The option counts hundredths of a second.
        DhcpOption::ElapsedTime((elapsed / 10).try_into().unwrap_or(u16::MAX)),
    ];
    let mut packet = Message::new_with_id(kind, xid(identity));
    packet.set_opts(options.into_iter().chain(server.cloned().map(DhcpOption::ServerId)).collect());
    if kind == MessageType::Decline {
        packet.opts_mut().remove(OptionCode::ORO);
    }
    packet.to_vec().ok()
}

pub(super) fn decode(packet: &[u8], identity: Identity) -> Option<Incoming> {
    let message = Message::from_bytes(packet).ok()?;
    let mut client = None;
    let mut server = None;
    // The identity association (IA_NA) is the option that holds this client's address.
    let mut association = None;
    let mut settings = Lease::default();
    for option in message.opts().iter() {
        match option {
            DhcpOption::ClientId(id) => client = Some(id),
            DhcpOption::ServerId(id) => server = Some(id),
            DhcpOption::IANA(found) if found.id == iaid(identity) => association = Some(found),
            DhcpOption::DomainNameServers(list) => {
                settings.nameservers = list.iter().copied().map(IpAddr::V6).collect()
            }
            DhcpOption::DomainSearchList(list) => settings.search_domains = list.iter().map(Name::to_ascii).collect(),
            DhcpOption::NtpServer(list) => settings.time_servers.extend(list.iter().filter_map(time_server)),
            _ => {}
        }
    }
    let client = client?;
    if message.xid() != xid(identity) || *client != duid(identity) {
        return None;
    }
    let server = server?;
    let lease = association.and_then(|association| lease(association, server, settings));
    // A reply without a lease is a rejection only if it is about this client's address. A general failure of the server
    // is no reason to give up the address.
    let is_rejection = association.is_some() || has_status(message.opts(), Status::NotOnLink);
    match (message.msg_type(), lease) {
        (MessageType::Advertise, lease) => lease.map(Incoming::Offer),
        (MessageType::Reply, Some(lease)) => Some(Incoming::Ack(lease)),
        (MessageType::Reply, None) if is_rejection => Some(Incoming::Nak),
        _ => None,
    }
}

/// Returns `None` if the server has no address for us or withdraws it, which it does with a lifetime of 0.
fn lease(association: &IANA, server: &[u8], settings: Lease) -> Option<Lease> {
    let offer = association.opts.iter().find_map(|option| match option {
        DhcpOption::IAAddr(offer) if offer.valid_life > 0 => Some(offer),
        _ => None,
    })?;
    let (t1, t2, lifetime) = timers(Some(association.t1), Some(association.t2), offer.valid_life);
    let address = IpAddr::V6(offer.addr).into();
    Some(Lease { address, server: server.to_vec(), t1, t2, lifetime, ..settings })
}

/// Returns the NTP server's unicast address. A server given by name or by multicast group (RFC 5908) is ignored.
fn time_server(source: &NtpSuboption) -> Option<IpAddr> {
    if let NtpSuboption::ServerAddress(address) = source { Some((*address).into()) } else { None }
}

fn has_status(options: &DhcpOptions, status: Status) -> bool {
    options.iter().any(|option| matches!(option, DhcpOption::StatusCode(code) if code.status == status))
}

/// Builds a DUID-LL (type 3) for Ethernet (1), which an administrator can predict from the MAC address.
fn duid(identity: Identity) -> Vec<u8> {
    [0, 3, 0, 1].into_iter().chain(identity.mac).collect()
}

/// Returns the ID of the client's identity association: the last four bytes of the MAC address.
fn iaid(identity: Identity) -> u32 {
    let [_, _, low @ ..] = identity.mac;
    u32::from_be_bytes(low)
}

/// Returns the transaction ID, which has only three bytes in DHCPv6.
fn xid(identity: Identity) -> [u8; 3] {
    let [_, low @ ..] = identity.xid.to_be_bytes();
    low
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::subsystems::network::fixtures::dhcpv6_reply;

    const CLIENT: Identity = Identity { mac: [2, 0, 0, 0, 0, 1], xid: 0x0102_0304 };

    #[test]
    fn messages_name_the_server_and_address_that_the_rfc_requires() {
        let address = "fd00::5".parse().unwrap();
        let server = vec![7];
        for (message, kind, has_server) in [
            (Outgoing::Discover, MessageType::Solicit, false),
            (Outgoing::Select { address, server: server.clone() }, MessageType::Request, true),
            (Outgoing::Extend { address, server: Some(server.clone()) }, MessageType::Renew, true),
            (Outgoing::Extend { address, server: None }, MessageType::Rebind, false),
            (Outgoing::Confirm { address }, MessageType::Rebind, false),
        ] {
            let packet = Message::from_bytes(&encode(&message, CLIENT, 1500).unwrap()).unwrap();
            let has = |option: DhcpOption| packet.opts().iter().any(|other| *other == option);
            // The transaction ID is the last three bytes of `CLIENT.xid`. The client ID is the DUID, and 1500 ms are
            // 150 hundredths of a second.
            assert_eq!((packet.msg_type(), packet.xid()), (kind, [2, 3, 4]));
            assert!(has(DhcpOption::ClientId(vec![0, 3, 0, 1, 2, 0, 0, 0, 0, 1])) && has(DhcpOption::ElapsedTime(150)));
            let asked = vec![OptionCode::DomainNameServers, OptionCode::DomainSearchList, OptionCode::NtpServer];
            assert!(has(DhcpOption::ORO(ORO { opts: asked })));
            assert_eq!(has(DhcpOption::ServerId(vec![7])), has_server, "{message:?}");
            let Some(DhcpOption::IANA(association)) = packet.opts().get(OptionCode::IANA) else { panic!("no IA_NA") };
            assert_eq!(association.opts.iter().count(), usize::from(kind != MessageType::Solicit));
        }
    }

    #[test]
    fn replies_offer_grant_or_withdraw_an_address() {
        // The fake server grants fd00:6::50 for `lifetime` seconds, with one DNS server and one search domain.
        let answer = |message, lifetime| dhcpv6_reply(&encode(&message, CLIENT, 0).unwrap(), lifetime).unwrap();
        let advertise = answer(Outgoing::Discover, 800);
        let Some(Incoming::Offer(lease)) = decode(&advertise, CLIENT) else { panic!("no offer") };
        assert_eq!(lease.address.to_string(), "fd00:6::50/128");
        // The server sets no timers, so T1 and T2 default to a half and seven eighths of the lifetime.
        assert_eq!((lease.t1, lease.t2, lease.lifetime, lease.nameservers.len()), (400, 700, 800, 1));
        assert_eq!(lease.search_domains, ["six.example."]);
        let rebind = Outgoing::Extend { address: lease.address.addr(), server: None };
        assert_eq!(decode(&answer(rebind.clone(), 800), CLIENT), Some(Incoming::Ack(lease)));
        assert_eq!(decode(&answer(rebind, 0), CLIENT), Some(Incoming::Nak));
        assert_eq!(decode(&answer(Outgoing::Discover, 0), CLIENT), None);
        // Replies for another transaction or another client are ignored.
        assert_eq!(decode(&advertise, Identity { xid: 8, ..CLIENT }), None);
        assert_eq!(decode(&advertise, Identity { mac: [4, 0, 0, 0, 0, 1], ..CLIENT }), None);
    }

    #[test]
    fn fuzz_dhcpv6() {
        let advertise = dhcpv6_reply(&encode(&Outgoing::Discover, CLIENT, 0).unwrap(), 800).unwrap();
        fuzzing::check(10_000, &[advertise], |packet| decode(packet, CLIENT).is_some());
    }
}
