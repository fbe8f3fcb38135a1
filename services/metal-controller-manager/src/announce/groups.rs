//! Membership in the solicited-node multicast groups of the IPv6 addresses that this machine announces.
//!
//! Neighbor solicitations are sent to these groups, and a switch with MLD snooping (RFC 4541) forwards them only to
//! members.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv6Addr};

use socket2::{Domain, Socket, Type};

/// The multicast groups that one interface has joined. Dropping this value leaves them.
#[derive(Debug, Default)]
pub struct MulticastGroups {
    /// Holds the memberships, and receives nothing.
    socket: Option<Socket>,
    joined: BTreeSet<Ipv6Addr>,
}

impl MulticastGroups {
    /// Joins the groups of these addresses and leaves all others. This call can block.
    pub fn set(&mut self, interface: u32, addresses: &BTreeSet<IpAddr>) -> io::Result<()> {
        let socket = match &mut self.socket {
            Some(socket) => socket,
            // Create the socket on first use. Nothing calls `bind` on it, so it opens no port.
            none => none.insert(Socket::new(Domain::IPV6, Type::DGRAM, None)?),
        };
        let desired: BTreeSet<Ipv6Addr> = addresses.iter().copied().filter_map(solicited_node).collect();
        for group in &self.joined - &desired {
            socket.leave_multicast_v6(&group, interface)?;
            self.joined.remove(&group);
        }
        for group in &desired - &self.joined {
            socket.join_multicast_v6(&group, interface)?;
            self.joined.insert(group);
        }
        Ok(())
    }
}

/// Returns the solicited-node group of an IPv6 address, which its last 24 bits determine (RFC 4291, section 2.7.1).
fn solicited_node(ip: IpAddr) -> Option<Ipv6Addr> {
    let IpAddr::V6(ip) = ip else { return None };
    let [.., high, low] = ip.segments();
    // The group is ff02::1:ffXX:XXXX, where the Xs are those 24 bits.
    Some(Ipv6Addr::new(0xff02, 0, 0, 0, 0, 1, 0xff00 | high, low))
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_group_has_the_last_three_bytes_of_its_address() {
        let group = |ip: &str| super::solicited_node(ip.parse().unwrap()).map(|group| group.to_string());
        assert_eq!(group("2001:db8::1234:5678").as_deref(), Some("ff02::1:ff34:5678"));
        assert_eq!(group("192.0.2.1"), None);
    }
}
