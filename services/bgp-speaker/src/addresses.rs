//! Stores the addresses that LoadBalancer Services have from BGP pools.
//!
//! Every node holds the addresses of the whole cluster, so they are packed into sorted arrays instead of one map entry
//! for each Service. Each array, called a [`Block`], has a limited length, so that the cost of an update does not grow
//! with the cluster.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::Range;
use std::sync::Arc;

use bgp::{Community, Route};
use load_balancer_class::{Announcement, Service};

/// A block with more addresses than this is split.
const MAX_BLOCK_LENGTH: usize = 128;

#[derive(Clone, Copy, PartialEq)]
pub struct Address {
    pub ip: IpAddr,
    /// True if the Service has `externalTrafficPolicy: Local`.
    pub is_local: bool,
    /// An index into [`Addresses::community_lists`].
    community_list: u32,
}

#[derive(Clone, Copy)]
pub struct ServiceName<'a> {
    pub namespace: &'a str,
    pub name: &'a str,
}

struct Row {
    /// The position in [`Block::names`] of the name of the Service that has the address.
    name_offset: u32,
    address: Address,
}

/// The addresses of some Services of one namespace, sorted by the name of the Service.
#[derive(Default)]
struct Block {
    /// The names of the Services in order. Each is followed by a slash, which no name contains.
    names: String,
    rows: Vec<Row>,
}

impl Block {
    fn name_of(&self, row: &Row) -> &str {
        self.names[row.name_offset as usize..].split('/').next().unwrap_or_default()
    }

    /// Returns the indexes of a Service's rows. If the Service has no rows, the range is empty and marks where to
    /// insert them.
    fn rows_of(&self, name: &str) -> Range<usize> {
        let start = self.rows.partition_point(|row| self.name_of(row) < name);
        let end = self.rows.partition_point(|row| self.name_of(row) <= name);
        start..end
    }

    /// Returns the `name_offset` of the row at `index`, or the length of `names` if `index` is past the last row.
    fn offset_at(&self, index: usize) -> u32 {
        self.rows.get(index).map_or(self.names.len() as u32, |row| row.name_offset)
    }

    /// Replaces the addresses of a Service, and returns its old addresses.
    fn replace(&mut self, name: &str, new: &[Address]) -> Vec<Address> {
        let old_rows = self.rows_of(name);
        let name_offset = self.offset_at(old_rows.start);
        let name_end = self.offset_at(old_rows.end);
        let text = if new.is_empty() { String::new() } else { format!("{name}/") };
        self.names.replace_range(name_offset as usize..name_end as usize, &text);
        // The names of the following Services have moved.
        for row in &mut self.rows[old_rows.end..] {
            row.name_offset = row.name_offset - (name_end - name_offset) + text.len() as u32;
        }
        let new_rows = new.iter().map(|&address| Row { name_offset, address });
        let old = self.rows.splice(old_rows, new_rows).map(|row| row.address).collect();
        self.shrink_to_fit();
        old
    }

    /// Moves about half of the Services into a new block. Returns `None` if one Service fills the first half.
    fn split(&mut self) -> Option<Block> {
        let offset = self.offset_at(self.rows.len() / 2);
        if offset == 0 {
            return None;
        }
        let index = self.rows.partition_point(|row| row.name_offset < offset);
        let mut tail = Block { names: self.names.split_off(offset as usize), rows: self.rows.split_off(index) };
        for row in &mut tail.rows {
            row.name_offset -= offset;
        }
        self.shrink_to_fit();
        Some(tail)
    }

    fn shrink_to_fit(&mut self) {
        self.names.shrink_to_fit();
        self.rows.shrink_to_fit();
    }
}

/// Returns the index of the block that has the addresses of a Service, or that should get them.
fn block_index(blocks: &[Block], name: &str) -> usize {
    // Choose the last block that begins at or before the name, or the first block if all blocks begin after the name.
    let begins_at_or_before = |block: &Block| block.rows.first().is_some_and(|row| block.name_of(row) <= name);
    blocks.partition_point(begins_at_or_before).saturating_sub(1)
}

/// A list of communities that many addresses share. Its slot can be reused once no address refers to it.
#[derive(Default)]
struct CommunityList {
    communities: Arc<[Community]>,
    references: usize,
}

#[derive(Default)]
pub struct Addresses {
    /// The blocks of a namespace are sorted by the names of their Services, and none is empty.
    by_namespace: BTreeMap<Box<str>, Vec<Block>>,
    community_lists: Vec<CommunityList>,
}

impl Addresses {
    /// Records the addresses of a Service. `service` is `None` after a deletion. Returns true if the addresses changed.
    pub fn set(&mut self, namespace: &str, name: &str, service: Option<&Service>) -> bool {
        let mut new = Vec::new();
        if let Some(service) = service {
            for (ip, announcement) in service.announcements() {
                if let Announcement::Bgp(communities) = announcement {
                    new.push(Address { ip, is_local: service.is_local(), community_list: self.intern(communities) });
                }
            }
        }
        let old = self.replace(namespace, name, &new);
        // Release the community lists of the old addresses.
        for address in &old {
            let list = &mut self.community_lists[address.community_list as usize];
            list.references -= 1;
            if list.references == 0 {
                *list = CommunityList::default();
            }
        }
        old != new
    }

    /// Returns the addresses of one Service.
    pub fn of_service(&self, namespace: &str, name: &str) -> Vec<Address> {
        let Some(blocks) = self.by_namespace.get(namespace) else { return Vec::new() };
        let block = &blocks[block_index(blocks, name)];
        block.rows[block.rows_of(name)].iter().map(|row| row.address).collect()
    }

    /// Iterates over all addresses, sorted by the namespace and name of their Services.
    pub fn iter(&self) -> impl Iterator<Item = (ServiceName<'_>, &Address)> {
        self.by_namespace.iter().flat_map(|(namespace, blocks)| {
            blocks.iter().flat_map(move |block| {
                block.rows.iter().map(move |row| (ServiceName { namespace, name: block.name_of(row) }, &row.address))
            })
        })
    }

    pub fn route(&self, address: &Address) -> Route {
        let list = &self.community_lists[address.community_list as usize];
        Route { prefix: address.ip.into(), communities: Arc::clone(&list.communities) }
    }

    fn replace(&mut self, namespace: &str, name: &str, new: &[Address]) -> Vec<Address> {
        let blocks = self.by_namespace.entry(namespace.into()).or_insert_with(|| vec![Block::default()]);
        let index = block_index(blocks, name);
        let block = &mut blocks[index];
        let old = block.replace(name, new);
        if block.rows.is_empty() {
            blocks.remove(index);
        } else if block.rows.len() > MAX_BLOCK_LENGTH
            && let Some(tail) = block.split()
        {
            blocks.insert(index + 1, tail);
        }
        if blocks.is_empty() {
            self.by_namespace.remove(namespace);
        }
        old
    }

    /// Finds or stores the list of the space-separated communities in `text`, raises its reference count, and returns
    /// its index.
    fn intern(&mut self, text: &str) -> u32 {
        let communities: Arc<[Community]> = text.split(' ').filter_map(parse_community).collect();
        let lists = &mut self.community_lists;
        if let Some(index) = lists.iter().position(|list| list.references > 0 && list.communities == communities) {
            lists[index].references += 1;
            return index as u32;
        }
        let index = lists.iter().position(|list| list.references == 0).unwrap_or(lists.len());
        if index == lists.len() {
            lists.push(CommunityList::default());
        }
        lists[index] = CommunityList { communities, references: 1 };
        index as u32
    }
}

fn parse_community(text: &str) -> Option<Community> {
    match bgp_api::community(text)?[..] {
        [asn, value] => Some(Community::Standard(asn.try_into().ok()?, value.try_into().ok()?)),
        [asn, function, parameter] => Some(Community::Large(asn, function, parameter)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    /// An update rewrites one block, so short blocks bound the cost of an update.
    #[test]
    fn blocks_stay_short_and_sorted_among_many_services() {
        let mut addresses = Addresses::default();
        let mut model = BTreeMap::new();
        for step in 0..12_000_u32 {
            // 37 and 5,000 are coprime, so this visits all 5,000 names out of order. Each name gets 0 to 2 addresses,
            // and a different number on each visit.
            let name = format!("s{}", step * 37 % 5000);
            let address = Address { ip: Ipv4Addr::from_bits(step).into(), is_local: false, community_list: 0 };
            let new = vec![address; step as usize % 3];
            let old = addresses.replace("n", &name, &new);
            assert!(addresses.of_service("n", &name) == new);
            assert!(model.insert(name, new).unwrap_or_default() == old);
        }
        assert!(addresses.by_namespace["n"].iter().all(|block| (1..=MAX_BLOCK_LENGTH).contains(&block.rows.len())));
        let expected = model.iter().flat_map(|(name, all)| all.iter().map(move |address| (name.as_str(), address.ip)));
        assert!(addresses.iter().map(|(service, address)| (service.name, address.ip)).eq(expected));
        for name in model.keys() {
            addresses.replace("n", name, &[]);
        }
        assert!(addresses.by_namespace.is_empty());
    }
}
