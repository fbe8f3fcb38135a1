//! Connection tracking (ctnetlink): finds and deletes flows that still go to old destinations.
//!
//! The kernel keeps the translation of a UDP or SCTP flow while packets arrive, even if the rules have changed.
//! Therefore, a change of rules has to delete the flows that it affects.

use std::net::{IpAddr, SocketAddr};
use std::os::fd::OwnedFd;

use netlink_packet_core::{NLM_F_DUMP, NLM_F_REQUEST};
use nix::libc::{AF_INET, AF_INET6, AF_UNSPEC, ENOENT, IPPROTO_SCTP, IPPROTO_UDP};

use crate::Error;
use crate::nfnetlink::{FAMILY_HEADER, Writer, exchange, open, parts, value};

/// Message types: subsystem and operation (linux/netfilter/nfnetlink.h).
const GET: u16 = 0x101;
const DELETE: u16 = 0x102;

/// Types of attributes (linux/netfilter/nfnetlink_conntrack.h).
mod attribute {
    pub const ORIGINAL: u16 = 1;
    pub const REPLY: u16 = 2;
    pub const ID: u16 = 12;
    pub const ZONE: u16 = 18;
    // Inside ORIGINAL and REPLY:
    pub const ADDRESSES: u16 = 1;
    pub const PROTOCOL: u16 = 2;
    // Inside ADDRESSES, for IPv4 and for IPv6:
    pub const SOURCE: [u16; 2] = [1, 3];
    pub const DESTINATION: [u16; 2] = [2, 4];
    // Inside PROTOCOL:
    pub const NUMBER: u16 = 1;
    pub const SOURCE_PORT: u16 = 2;
    pub const DESTINATION_PORT: u16 = 3;
}

/// A flow of either family. Its ports are 0 if its protocol has none.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Flow {
    /// The protocol number of IP headers.
    pub protocol: u8,
    /// The destination of the client's packets.
    pub destination: SocketAddr,
    /// The source of the replies. It differs from `destination` if the flow is translated.
    pub reply_source: SocketAddr,
    /// The encoded attributes that identify the entry.
    pub key: Vec<u8>,
}

impl Flow {
    /// Reads the source of the client's packets from the key.
    pub fn source(&self) -> Option<SocketAddr> {
        Some(Direction::read(value(&self.key, attribute::ORIGINAL)?)?.source)
    }
}

/// Deletes the flows that are `stale` and returns their number, on a socket of its own.
///
/// # Errors
/// The same as for [`Conntrack::new`] and [`Conntrack::delete_flows`].
pub fn delete_flows(stale: impl FnMut(&Flow) -> bool) -> Result<usize, Error> {
    Conntrack::new()?.delete_flows(stale)
}

/// A ctnetlink socket, for a process that also changes nftables: closing one can hold up their commits.
///
/// A call blocks while it reads all flows of the namespace. It keeps only those that it is going to delete.
#[derive(Debug)]
pub struct Conntrack(OwnedFd);

impl Conntrack {
    /// Opens a socket in the current thread's network namespace.
    ///
    /// # Errors
    /// The socket cannot be opened.
    pub fn new() -> Result<Conntrack, Error> {
        open(0).map(Conntrack).map_err(Error::Socket)
    }

    /// Deletes the UDP and SCTP flows of both families that are `stale` and returns their number.
    ///
    /// # Errors
    /// Flows cannot be listed, or one cannot be deleted; the others are deleted nevertheless.
    pub fn delete_flows(&mut self, mut stale: impl FnMut(&Flow) -> bool) -> Result<usize, Error> {
        self.delete(|flow| [IPPROTO_UDP, IPPROTO_SCTP].contains(&i32::from(flow.protocol)) && stale(flow))
    }

    /// Deletes the flows of every protocol that these addresses have opened or answer, and returns their number.
    ///
    /// # Errors
    /// The same as for [`Conntrack::delete_flows`].
    pub fn delete_flows_of(&mut self, hosts: &[IpAddr]) -> Result<usize, Error> {
        self.delete(|flow| flow.source().into_iter().chain([flow.reply_source]).any(|end| hosts.contains(&end.ip())))
    }

    fn delete(&mut self, mut stale: impl FnMut(&Flow) -> bool) -> Result<usize, Error> {
        let mut flows = Vec::new();
        let listed = exchange(&self.0, &request(GET, NLM_F_DUMP, AF_UNSPEC, &[]), |reply| {
            flows.extend(reply.payload.get(FAMILY_HEADER..).and_then(flow).filter(&mut stale));
        });
        listed.map_err(|(_, source)| Error::Refused { what: "list flows".to_owned(), source })?;
        let mut deleted = 0;
        let mut refused = None;
        for Flow { destination, key, .. } in flows {
            let family = if destination.is_ipv4() { AF_INET } else { AF_INET6 };
            match exchange(&self.0, &request(DELETE, 0, family, &key), |_| {}) {
                Ok(()) => deleted += 1,
                // The flow has expired meanwhile.
                Err((_, source)) if source.raw_os_error() == Some(ENOENT) => {}
                Err((_, source)) => {
                    refused = Some(Error::Refused { what: format!("delete the flow to {destination}"), source });
                }
            }
        }
        refused.map_or(Ok(deleted), Err)
    }
}

fn request(kind: u16, flags: u16, family: i32, attributes: &[u8]) -> Vec<u8> {
    let mut writer = Writer::default();
    let start = writer.begin_message(kind, NLM_F_REQUEST | flags, 0, u8::try_from(family).unwrap_or_default());
    writer.0.extend_from_slice(attributes);
    writer.end_message(start);
    writer.0
}

/// Reads the attributes of an entry; `None` if they are incomplete.
fn flow(attributes: &[u8]) -> Option<Flow> {
    let original = Direction::read(value(attributes, attribute::ORIGINAL)?)?;
    let reply = Direction::read(value(attributes, attribute::REPLY)?)?;
    let named = [attribute::ORIGINAL, attribute::ID, attribute::ZONE];
    let key = parts(attributes).filter(|part| named.contains(&part.kind)).flat_map(|part| part.whole).copied();
    Some(Flow {
        protocol: original.protocol,
        destination: original.destination,
        reply_source: reply.source,
        key: key.collect(),
    })
}

/// One direction of a flow.
struct Direction {
    protocol: u8,
    source: SocketAddr,
    destination: SocketAddr,
}

impl Direction {
    fn read(attributes: &[u8]) -> Option<Self> {
        let addresses = value(attributes, attribute::ADDRESSES)?;
        let protocol = value(attributes, attribute::PROTOCOL)?;
        let end = |[ipv4, ipv6]: [u16; 2], port| {
            let address = match value(addresses, ipv4) {
                Some(octets) => IpAddr::from(<[u8; 4]>::try_from(octets).ok()?),
                None => IpAddr::from(<[u8; 16]>::try_from(value(addresses, ipv6)?).ok()?),
            };
            let port: [u8; 2] = value(protocol, port).unwrap_or(&[0; 2]).try_into().ok()?;
            Some(SocketAddr::new(address, u16::from_be_bytes(port)))
        };
        Some(Direction {
            protocol: *value(protocol, attribute::NUMBER)?.first()?,
            source: end(attribute::SOURCE, attribute::SOURCE_PORT)?,
            destination: end(attribute::DESTINATION, attribute::DESTINATION_PORT)?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An attribute of the kernel: length, kind, value, padding.
    fn attribute(kind: u16, value: &[u8]) -> Vec<u8> {
        let length = u16::try_from(4 + value.len()).unwrap();
        let mut bytes = [&length.to_ne_bytes()[..], &kind.to_ne_bytes(), value].concat();
        bytes.resize(bytes.len().next_multiple_of(4), 0);
        bytes
    }

    fn direction(kind: u16, protocol: u8, source: ([u8; 4], u16), destination: ([u8; 4], u16)) -> Vec<u8> {
        const NESTED: u16 = 0x8000;
        let addresses = [attribute(1, &source.0), attribute(2, &destination.0)].concat();
        let ports = [attribute(2, &source.1.to_be_bytes()), attribute(3, &destination.1.to_be_bytes())].concat();
        let protocol = [attribute(1, &[protocol]), ports].concat();
        attribute(NESTED | kind, &[attribute(NESTED | 1, &addresses), attribute(NESTED | 2, &protocol)].concat())
    }

    #[test]
    fn parses_flow_tuples_and_identifiers() {
        let client = ([10, 244, 0, 9], 5353);
        let service = ([10, 96, 0, 7], 53);
        let pod = ([10, 244, 1, 2], 8053);
        let status = attribute(3, &[0, 0, 1, 0x8a]);
        let id = attribute(12, &[1, 2, 3, 4]);
        for protocol in [17, 132, 6, 33] {
            let original = direction(1, protocol, client, service);
            let entry = [original.clone(), direction(2, protocol, pod, client), status.clone(), id.clone()].concat();
            let expected = Flow {
                protocol,
                destination: "10.96.0.7:53".parse().unwrap(),
                reply_source: "10.244.1.2:8053".parse().unwrap(),
                key: [original, id.clone()].concat(),
            };
            assert_eq!(flow(&entry), Some(expected), "protocol {protocol}");
        }
        assert_eq!(flow(&direction(1, 17, client, service)), None, "cut off");
    }
}
