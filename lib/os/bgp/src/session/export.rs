//! Tracks which routes of one address family a BGP peer has been sent (its Adj-RIB-Out), and computes the UPDATE
//! messages that bring the peer up to date. Also chooses the IPv6 next hop for a session over IPv4, and vice versa.

use std::collections::BTreeMap;
use std::net::IpAddr;

use netlink::AddressEntry;

use crate::message::update::{self, Attributes, Path};
use crate::route::{Family, Table};

#[derive(Default)]
pub struct Export {
    sent: Table,
    next_hop: Option<IpAddr>,
    /// True once the End-of-RIB marker (RFC 4724) has been sent.
    has_sent_end: bool,
}

impl Export {
    /// Makes the next [`Self::update`] send all routes again, by forgetting the next hop that they were sent with.
    pub fn refresh(&mut self) {
        self.next_hop = None;
    }

    /// Appends the UPDATE messages that turn the routes sent so far into those of `table`. Without a next hop, all
    /// routes are withdrawn.
    pub fn update(
        &mut self,
        output: &mut Vec<u8>,
        family: Family,
        table: &Table,
        path: Path,
        next_hop: Option<IpAddr>,
    ) {
        let wanted = if next_hop.is_some() { table.clone() } else { Table::default() };
        // Withdrawals go first, to stay within the peer's limit of prefixes.
        let sent = self.sent.of(family).map(|(prefix, _)| prefix);
        update::withdraw(output, family, sent.filter(|prefix| wanted.get(*prefix).is_none()));
        if let Some(next_hop) = next_hop {
            // Group the new and changed prefixes by their communities, since an UPDATE has one set of attributes.
            let mut changed: BTreeMap<_, Vec<_>> = BTreeMap::new();
            for (prefix, communities) in wanted.of(family) {
                if self.next_hop != Some(next_hop) || self.sent.get(prefix) != Some(communities) {
                    changed.entry(communities).or_default().push(prefix);
                }
            }
            for (communities, prefixes) in changed {
                update::announce(output, family, &Attributes { path, next_hop, communities }, prefixes.into_iter());
            }
        }
        if table.is_complete && !self.has_sent_end {
            update::end_of_rib(output, family);
            self.has_sent_end = true;
        }
        self.sent = wanted;
        self.next_hop = next_hop;
    }
}

/// Chooses an address of the other IP family on the interface that has the address `local`.
///
/// `scope` is the interface index if `local` is link-local, because VLANs share one link-local address. For other
/// addresses, `scope` is 0.
pub fn other_address(local: IpAddr, scope: u32, all: &[AddressEntry]) -> Option<IpAddr> {
    let own = all.iter().find(|entry| entry.address.addr() == local && (scope == 0 || scope == entry.interface))?;
    let usable = all.iter().filter(|entry| entry.interface == own.interface && entry.global && !entry.tentative);
    let others = usable.map(|entry| entry.address).filter(|net| net.addr().is_ipv4() != local.is_ipv4());
    // Choose the lowest address, but rank /32 and /128 addresses last: they may be virtual IPs, which move between
    // machines.
    others.min_by_key(|net| (net.prefix_len() == net.max_prefix_len(), *net)).map(|net| net.addr())
}
