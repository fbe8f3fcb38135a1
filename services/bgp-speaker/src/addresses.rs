//! The addresses that Services have from BGP pools. Every node holds all of them, so they lie in sorted arrays.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use bgp::{Community, Route};
use load_balancer_class::{Announcement, announcements, is_local};
use serde_json::Value;

#[derive(Clone, Copy, PartialEq)]
pub struct Address {
    pub ip: IpAddr,
    /// True with externalTrafficPolicy Local.
    pub is_local: bool,
    /// An index into [`Addresses::communities`].
    communities: u32,
}

#[derive(Default)]
struct Namespace {
    /// A string table: the names of the Services in order, each followed by a slash, which no name has.
    names: String,
    /// In the same order, each with the offset of its Service's name.
    addresses: Vec<(u32, Address)>,
}

impl Namespace {
    fn name(&self, offset: u32) -> &str {
        self.names[offset as usize..].split('/').next().unwrap_or_default()
    }

    /// Replaces the addresses of a Service, and returns the old ones.
    fn replace(&mut self, name: &str, new: &[Address]) -> Vec<Address> {
        let first = self.addresses.partition_point(|(offset, _)| self.name(*offset) < name);
        let next = self.addresses.partition_point(|(offset, _)| self.name(*offset) <= name);
        let [start, end] = [first, next].map(|at| self.addresses.get(at).map_or(self.names.len() as u32, |one| one.0));
        let text = if new.is_empty() { String::new() } else { format!("{name}/") };
        self.names.replace_range(start as usize..end as usize, &text);
        for (offset, _) in &mut self.addresses[next..] {
            *offset = *offset - (end - start) + text.len() as u32;
        }
        let old = self.addresses.splice(first..next, new.iter().map(|one| (start, *one))).map(|one| one.1).collect();
        self.names.shrink_to_fit();
        self.addresses.shrink_to_fit();
        old
    }
}

#[derive(Default)]
pub struct Addresses {
    by_namespace: BTreeMap<Box<str>, Namespace>,
    /// The distinct lists, each with the number of its addresses. A slot without any is free.
    communities: Vec<(Arc<[Community]>, usize)>,
}

impl Addresses {
    /// Replaces those of a Service, which is null if it was deleted. Returns true if that is a change.
    pub fn set(&mut self, namespace: &str, name: &str, service: &Value) -> bool {
        let routed = announcements(service).filter_map(|(ip, announcement)| {
            let Announcement::Bgp(text) = announcement else { return None };
            Some(Address { ip, is_local: is_local(service), communities: self.intern(text) })
        });
        let new: Vec<Address> = routed.collect();
        let all = self.by_namespace.entry(namespace.into()).or_default();
        let old = all.replace(name, &new);
        for gone in &old {
            let (list, users) = &mut self.communities[gone.communities as usize];
            *users -= 1;
            if *users == 0 {
                *list = Arc::default();
            }
        }
        if all.addresses.is_empty() {
            self.by_namespace.remove(namespace);
        }
        old != new
    }

    /// Lists them with the namespaces and names of their Services.
    pub fn iter(&self) -> impl Iterator<Item = ([&str; 2], &Address)> {
        self.by_namespace.iter().flat_map(|(namespace, all)| {
            all.addresses.iter().map(move |(offset, address)| ([&**namespace, all.name(*offset)], address))
        })
    }

    pub fn route(&self, address: &Address) -> Route {
        Route { prefix: address.ip.into(), communities: Arc::clone(&self.communities[address.communities as usize].0) }
    }

    fn intern(&mut self, text: &str) -> u32 {
        let list: Arc<[Community]> = text.split(' ').filter_map(community).collect();
        let slots = &mut self.communities;
        let known = slots.iter().position(|(known, users)| *users > 0 && *known == list);
        let index = known.or_else(|| slots.iter().position(|(_, users)| *users == 0)).unwrap_or_else(|| {
            slots.push(Default::default());
            slots.len() - 1
        });
        slots[index] = (list, slots[index].1 + 1);
        index as u32
    }
}

fn community(text: &str) -> Option<Community> {
    match bgp_api::community(text)?[..] {
        [asn, value] => Some(Community::Standard(asn.try_into().ok()?, value.try_into().ok()?)),
        [asn, function, parameter] => Some(Community::Large(asn, function, parameter)),
        _ => None,
    }
}
