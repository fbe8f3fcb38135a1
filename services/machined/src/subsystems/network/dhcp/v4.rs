//! Encodes and decodes DHCPv4 packets (RFC 2131, section 2) and their options (RFC 2132).

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::ops::Range;

use dhcproto::Name;
use dhcproto::v4::{Decodable as _, DhcpOption, Encodable as _, Flags, Message, MessageType, Opcode, OptionCode};
use ipnet::Ipv4Net;

use super::{Identity, Incoming, Lease, Outgoing, timers};

/// Relays may discard shorter messages (RFC 1542, section 2.1).
const MIN_BYTES: usize = 300;
/// Unless the client names a size, servers leave out the options that do not fit into 576 bytes.
const MAX_REPLY_BYTES: u16 = 1280;
/// Offset of the options in a message.
const OPTIONS: usize = 240;
/// The smallest MTU that is accepted from a server. Every IPv4 host must be able to receive packets of this size.
const MIN_MTU: u16 = 576;
/// The byte ranges of the header fields `file` and `sname`. Each is paired with a bit of option 52 (option overload).
/// If that bit is set, the field holds further options.
const OVERLOADED: [(u8, Range<usize>); 2] = [(1, 108..236), (2, 44..108)];

pub(super) fn destination(message: &Outgoing) -> SocketAddr {
    let server = match message {
        Outgoing::Extend { server: Some(server), .. } => server_address(server),
        _ => None,
    };
    (server.unwrap_or(Ipv4Addr::BROADCAST), dhcproto::v4::SERVER_PORT).into()
}

fn server_address(identifier: &[u8]) -> Option<Ipv4Addr> {
    <[u8; 4]>::try_from(identifier).ok().map(Ipv4Addr::from)
}

fn ipv4(address: IpAddr) -> Option<Ipv4Addr> {
    match address {
        IpAddr::V4(address) => Some(address),
        IpAddr::V6(_) => None,
    }
}

pub(super) fn encode(message: &Outgoing, identity: Identity) -> Option<Vec<u8>> {
    // The four addresses are the header fields ciaddr, yiaddr, siaddr and giaddr.
    let mut packet = Message::new_with_id(
        identity.xid,
        Ipv4Addr::UNSPECIFIED,
        Ipv4Addr::UNSPECIFIED,
        Ipv4Addr::UNSPECIFIED,
        Ipv4Addr::UNSPECIFIED,
        &identity.mac,
    );
    let kind = match message {
        Outgoing::Discover => MessageType::Discover,
        Outgoing::Decline { .. } => MessageType::Decline,
        // A Request accepts an offer (`Select`), renews a lease (`Extend`), or checks that a lease is still valid on
        // this network (`Confirm`).
        _ => MessageType::Request,
    };
    packet.opts_mut().insert(DhcpOption::MessageType(kind));
    packet.opts_mut().insert(DhcpOption::MaxMessageSize(MAX_REPLY_BYTES));
    // Type 1 is Ethernet.
    let identifier = std::iter::once(1).chain(identity.mac).collect();
    packet.opts_mut().insert(DhcpOption::ClientIdentifier(identifier));
    packet.opts_mut().insert(DhcpOption::ParameterRequestList(vec![
        OptionCode::SubnetMask,
        OptionCode::Router,
        OptionCode::DomainNameServer,
        OptionCode::Hostname,
        OptionCode::InterfaceMtu,
        OptionCode::NtpServers,
        OptionCode::ClasslessStaticRoute,
        OptionCode::DomainName,
        OptionCode::DomainSearch,
    ]));
    match message {
        Outgoing::Extend { address, .. } => {
            packet.set_ciaddr(ipv4(*address)?);
        }
        // A client without an address can only receive broadcast replies.
        Outgoing::Discover => {
            packet.set_flags(Flags::default().set_broadcast());
        }
        Outgoing::Select { address, server } => {
            packet.set_flags(Flags::default().set_broadcast());
            packet.opts_mut().insert(DhcpOption::RequestedIpAddress(ipv4(*address)?));
            packet.opts_mut().insert(DhcpOption::ServerIdentifier(server_address(server)?));
        }
        Outgoing::Decline { address, server } => {
            // A Decline gets no reply, so it must not say how large a reply may be or what it should contain (RFC 2131,
            // table 5).
            packet.opts_mut().remove(OptionCode::MaxMessageSize);
            packet.opts_mut().remove(OptionCode::ParameterRequestList);
            packet.opts_mut().insert(DhcpOption::RequestedIpAddress(ipv4(*address)?));
            packet.opts_mut().insert(DhcpOption::ServerIdentifier(server_address(server)?));
        }
        Outgoing::Confirm { address } => {
            packet.set_flags(Flags::default().set_broadcast());
            packet.opts_mut().insert(DhcpOption::RequestedIpAddress(ipv4(*address)?));
        }
    }
    let mut bytes = packet.to_vec().ok()?;
    bytes.resize(bytes.len().max(MIN_BYTES), 0);
    Some(bytes)
}

pub(super) fn decode(packet: &[u8], identity: Identity) -> Option<Incoming> {
    // Only the fixed header is parsed here. The options are decoded separately below.
    let mut message = Message::from_bytes(packet.get(..OPTIONS)?).ok()?;
    let is_ours = usize::from(message.hlen()) == identity.mac.len() && message.chaddr() == identity.mac;
    if message.opcode() != Opcode::BootReply || message.xid() != identity.xid || !is_ours {
        return None;
    }
    message.set_opts(options(packet).collect());
    let has_zero_lifetime = message.opts().get(OptionCode::AddressLeaseTime) == Some(&DhcpOption::AddressLeaseTime(0));
    match message.opts().msg_type()? {
        MessageType::Offer => lease(&message).map(Incoming::Offer),
        // A lease of zero seconds has expired already, so it counts as a refusal.
        MessageType::Ack if has_zero_lifetime => Some(Incoming::Nak),
        MessageType::Ack => lease(&message).map(Incoming::Ack),
        MessageType::Nak => Some(Incoming::Nak),
        _ => None,
    }
}

/// Decodes each option separately, because dhcproto alone would stop at the first option that it cannot decode, and
/// would miss the options in overloaded fields. A long option is split into several parts with the same code, which are
/// joined first (RFC 3396).
fn options(packet: &[u8]) -> impl Iterator<Item = DhcpOption> {
    let overload = parts(&packet[OPTIONS..]).find(|part| part[0] == u8::from(OptionCode::OptionOverload));
    // The option's value follows its code and length bytes.
    let bits = overload.and_then(|part| part.get(2).copied()).unwrap_or(0);
    let mut fields = vec![&packet[OPTIONS..]];
    for (bit, range) in OVERLOADED {
        if bits & bit != 0 {
            fields.push(&packet[range]);
        }
    }
    let mut by_code = BTreeMap::<u8, Vec<u8>>::new();
    for part in fields.into_iter().flat_map(parts) {
        // Each part keeps its code and length bytes, because dhcproto joins adjacent parts with the same code.
        by_code.entry(part[0]).or_default().extend(part);
    }
    by_code.into_values().filter_map(|bytes| DhcpOption::from_bytes(&bytes).ok())
}

/// Splits a field into options. In each, byte 0 is the code, byte 1 is the length, and the rest is the value.
fn parts(mut field: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let start = field.iter().position(|code| *code != u8::from(OptionCode::Pad))?;
        field = &field[start..];
        if field[0] == u8::from(OptionCode::End) {
            return None;
        }
        let length = field.get(1)?;
        field.split_off(..2 + usize::from(*length))
    })
}

fn lease(message: &Message) -> Option<Lease> {
    let options = message.opts();
    let number = |code| match options.get(code)? {
        DhcpOption::AddressLeaseTime(v) | DhcpOption::Renewal(v) | DhcpOption::Rebinding(v) => Some(*v),
        _ => None,
    };
    let server = match options.get(OptionCode::ServerIdentifier)? {
        DhcpOption::ServerIdentifier(server) => server.octets().to_vec(),
        _ => return None,
    };
    let mask = match options.get(OptionCode::SubnetMask) {
        Some(DhcpOption::SubnetMask(mask)) => *mask,
        // Assume a /24 if the server sends no mask.
        _ => Ipv4Addr::new(255, 255, 255, 0),
    };
    if message.yiaddr().is_unspecified() {
        return None;
    }
    let address = Ipv4Net::with_netmask(message.yiaddr(), mask).ok()?;
    let lifetime = number(OptionCode::AddressLeaseTime)?;
    let (t1, t2, lifetime) = timers(number(OptionCode::Renewal), number(OptionCode::Rebinding), lifetime);
    let hostname = match options.get(OptionCode::Hostname) {
        Some(DhcpOption::Hostname(name)) => Some(name.trim_end_matches('\0').to_owned()),
        _ => None,
    };
    let mtu = match options.get(OptionCode::InterfaceMtu) {
        Some(DhcpOption::InterfaceMtu(mtu)) if *mtu >= MIN_MTU => Some(*mtu),
        _ => None,
    };
    let servers = |code| match options.get(code) {
        Some(DhcpOption::DomainNameServer(list) | DhcpOption::NtpServers(list)) => {
            list.iter().copied().map(IpAddr::V4).collect()
        }
        _ => Vec::new(),
    };
    let nameservers = servers(OptionCode::DomainNameServer);
    let time_servers = servers(OptionCode::NtpServers);
    let address = address.into();
    let routes = routes(message);
    let search_domains = search_domains(message);
    Some(Lease { address, server, routes, nameservers, search_domains, time_servers, hostname, mtu, t1, t2, lifetime })
}

/// The search list (RFC 3397) replaces the domain name where a server sends both.
fn search_domains(message: &Message) -> Vec<String> {
    match (message.opts().get(OptionCode::DomainSearch), message.opts().get(OptionCode::DomainName)) {
        (Some(DhcpOption::DomainSearch(list)), _) if !list.is_empty() => list.iter().map(Name::to_ascii).collect(),
        // Some servers end the text with a NUL, and some put several names into it.
        (_, Some(DhcpOption::DomainName(text))) => text.trim_end_matches('\0').split(' ').map(str::to_owned).collect(),
        _ => Vec::new(),
    }
}

/// Classless routes replace the router option where a server sends both (RFC 3442).
fn routes(message: &Message) -> Vec<(Ipv4Net, Ipv4Addr)> {
    if let Some(DhcpOption::ClasslessStaticRoute(list)) = message.opts().get(OptionCode::ClasslessStaticRoute) {
        return list.iter().map(|(net, gateway)| (*net, *gateway)).collect();
    }
    if let Some(DhcpOption::Router(routers)) = message.opts().get(OptionCode::Router)
        && let Some(router) = routers.first()
    {
        // The default of `Ipv4Net` is 0.0.0.0/0, so this is the default route.
        return vec![(Ipv4Net::default(), *router)];
    }
    Vec::new()
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLIENT: Identity = Identity { mac: [2, 0, 0, 0, 0, 1], xid: 7 };

    #[test]
    fn messages_are_padded_to_the_minimum_length() {
        assert_eq!(encode(&Outgoing::Discover, CLIENT).unwrap().len(), 300);
    }

    fn reply(kind: MessageType, extra: Vec<DhcpOption>) -> Message {
        let mut message = Message::new_with_id(
            CLIENT.xid,
            Ipv4Addr::UNSPECIFIED,
            "10.0.2.15".parse().unwrap(),
            Ipv4Addr::UNSPECIFIED,
            Ipv4Addr::UNSPECIFIED,
            &CLIENT.mac,
        );
        message.set_opcode(Opcode::BootReply);
        for option in [
            vec![
                DhcpOption::MessageType(kind),
                DhcpOption::ServerIdentifier("10.0.2.2".parse().unwrap()),
                DhcpOption::AddressLeaseTime(86400),
            ],
            extra,
        ]
        .concat()
        {
            message.opts_mut().insert(option);
        }
        message
    }

    #[test]
    fn offer_becomes_lease_with_rfc_defaults() {
        let gateway: Ipv4Addr = "10.0.2.2".parse().unwrap();
        let bytes = reply(
            MessageType::Offer,
            vec![DhcpOption::Router(vec![gateway]), DhcpOption::SubnetMask("255.255.0.0".parse().unwrap())],
        )
        .to_vec()
        .unwrap();
        let Some(Incoming::Offer(lease)) = decode(&bytes, CLIENT) else { panic!("no offer") };
        assert_eq!(lease.address.to_string(), "10.0.2.15/16");
        // The defaults are a half and seven eighths of the lifetime.
        assert_eq!((lease.t1, lease.t2, lease.lifetime), (43200, 75600, 86400));
        assert_eq!(lease.routes, [(Ipv4Net::default(), gateway)]);
    }

    #[test]
    fn search_domains_are_requested_and_the_list_replaces_the_domain_name() {
        let request = Message::from_bytes(&encode(&Outgoing::Discover, CLIENT).unwrap()).unwrap();
        let asked = request.opts().get(OptionCode::ParameterRequestList);
        let Some(DhcpOption::ParameterRequestList(asked)) = asked else { panic!("no request list") };
        assert!(asked.contains(&OptionCode::DomainName) && asked.contains(&OptionCode::DomainSearch));
        let name = DhcpOption::DomainName("a.example b.example\0".to_owned());
        let list = DhcpOption::DomainSearch(vec![Name::from_ascii("c.example.").unwrap()]);
        for (options, expected) in
            [(vec![], ""), (vec![name.clone()], "a.example,b.example"), (vec![name, list], "c.example.")]
        {
            let bytes = reply(MessageType::Ack, options).to_vec().unwrap();
            let Some(Incoming::Ack(lease)) = decode(&bytes, CLIENT) else { panic!("no lease") };
            assert_eq!(lease.search_domains.join(","), expected);
        }
    }

    #[test]
    fn foreign_and_malformed_packets_are_dropped() {
        let bytes = reply(MessageType::Offer, vec![]).to_vec().unwrap();
        assert_eq!(decode(&bytes, Identity { xid: 8, ..CLIENT }), None);
        assert_eq!(decode(&bytes, Identity { mac: [9; 6], ..CLIENT }), None);
        assert_eq!(decode(&bytes[..100], CLIENT), None);
        assert_eq!(decode(&reply(MessageType::Nak, vec![]).to_vec().unwrap(), CLIENT), Some(Incoming::Nak));
    }

    #[test]
    fn requests_conform_to_rfc() {
        // A request that accepts an offer (`Select`) names the address and the server in options. A request that renews
        // a lease (`Extend`) has the address in `ciaddr`, and must have neither option (RFC 2131, table 5).
        let select = Outgoing::Select { address: "10.0.2.15".parse().unwrap(), server: vec![10, 0, 2, 2] };
        let packet = Message::from_bytes(&encode(&select, CLIENT).unwrap()).unwrap();
        assert!(packet.ciaddr().is_unspecified() && packet.flags().broadcast());
        assert!(
            packet.opts().get(OptionCode::RequestedIpAddress).is_some()
                && packet.opts().get(OptionCode::ServerIdentifier).is_some()
        );
        let extend = Outgoing::Extend { address: "10.0.2.15".parse().unwrap(), server: None };
        let packet = Message::from_bytes(&encode(&extend, CLIENT).unwrap()).unwrap();
        assert_eq!(packet.ciaddr().to_string(), "10.0.2.15");
        assert!(
            packet.opts().get(OptionCode::RequestedIpAddress).is_none()
                && packet.opts().get(OptionCode::ServerIdentifier).is_none()
        );
    }

    #[test]
    fn a_host_name_may_end_with_a_nul() {
        let bytes = reply(MessageType::Ack, vec![DhcpOption::Hostname("n1\0".to_owned())]).to_vec().unwrap();
        let Some(Incoming::Ack(lease)) = decode(&bytes, CLIENT) else { panic!("no lease") };
        assert_eq!(lease.hostname.unwrap(), "n1");
    }

    #[test]
    fn fuzz_dhcpv4() {
        let router = Ipv4Addr::new(10, 0, 2, 2);
        let options = vec![
            DhcpOption::SubnetMask(Ipv4Addr::new(255, 255, 0, 0)),
            DhcpOption::Router(vec![router]),
            DhcpOption::ClasslessStaticRoute(vec![("10.1.0.0/16".parse().unwrap(), router)]),
            DhcpOption::DomainSearch(vec![Name::from_ascii("c.example.").unwrap()]),
            DhcpOption::Hostname("n1".to_owned()),
            DhcpOption::Renewal(600),
            DhcpOption::OptionOverload(3),
        ];
        let seed = reply(MessageType::Ack, options).to_vec().unwrap();
        fuzzing::check(5000, &[seed], |packet| decode(packet, CLIENT).is_some());
    }
}
