//! What a peer has been told about one family (its Adj-RIB-Out), and the choice of next hops.

use std::net::IpAddr;

use netlink::AddressEntry;

use crate::message::update::{self, Attributes, Path};
use crate::route::{Family, Route, Table};

#[derive(Default)]
pub struct Export {
    sent: Table,
    next_hop: Option<IpAddr>,
    has_sent_end: bool,
}

impl Export {
    /// Has the next update repeat all routes.
    pub fn refresh(&mut self) {
        self.next_hop = None;
    }

    /// Writes the difference to `table`. Without a next hop, all routes are withdrawn.
    pub fn update(
        &mut self,
        output: &mut Vec<u8>,
        family: Family,
        table: &Table,
        path: Path,
        next_hop: Option<IpAddr>,
    ) {
        let wanted = if next_hop.is_some() { table.clone() } else { Table::default() };
        let (old, new) = (self.sent.of(family), wanted.of(family));
        // Withdrawals go first, to stay within the peer's limit of prefixes.
        let gone = old.iter().filter(|route| find(new, route).is_none());
        update::withdraw(output, family, gone.map(|route| route.prefix));
        if let Some(next_hop) = next_hop {
            let known = if self.next_hop == Some(next_hop) { old } else { &[] };
            let mut changed: Vec<&Route> = new.iter().filter(|route| find(known, route) != Some(route)).collect();
            changed.sort_by(|a, b| a.communities.cmp(&b.communities));
            for group in changed.chunk_by(|a, b| a.communities == b.communities) {
                let attributes = Attributes { path, next_hop, communities: &group[0].communities };
                update::announce(output, family, &attributes, group.iter().map(|route| route.prefix));
            }
        }
        if table.is_complete && !self.has_sent_end {
            update::end_of_rib(output, family);
            self.has_sent_end = true;
        }
        (self.sent, self.next_hop) = (wanted, next_hop);
    }
}

fn find<'a>(sorted: &'a [Route], route: &Route) -> Option<&'a Route> {
    sorted.get(sorted.binary_search_by_key(&route.prefix, |other| other.prefix).ok()?)
}

/// Chooses an address of the other family on the link of `local`. A link-local address needs its `scope`, since VLANs
/// share one; for others that is 0.
pub fn other_address(local: IpAddr, scope: u32, all: &[AddressEntry]) -> Option<IpAddr> {
    let own = all.iter().find(|entry| entry.address.addr() == local && [0, entry.interface].contains(&scope))?;
    let usable = all.iter().filter(|entry| entry.interface == own.interface && entry.global && !entry.tentative);
    let others = usable.map(|entry| entry.address).filter(|net| net.addr().is_ipv4() != local.is_ipv4());
    // One without a subnet may be a virtual address, which moves between machines.
    others.min_by_key(|net| (net.prefix_len() == net.max_prefix_len(), *net)).map(|net| net.addr())
}
