//! The addresses that Services have from BGP pools. Every node holds all of them, so they lie in sorted arrays.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use bgp::{Community, Route};
use load_balancer_class::{Announcement, announcements, is_local};
use serde_json::Value;

#[derive(PartialEq)]
pub struct Address {
    pub service: Box<str>,
    pub ip: IpAddr,
    /// True with externalTrafficPolicy Local.
    pub is_local: bool,
    /// An index into [`Addresses::communities`].
    communities: u32,
}

#[derive(Default)]
pub struct Addresses {
    /// Each sorted by Service.
    by_namespace: BTreeMap<Box<str>, Vec<Address>>,
    /// The distinct lists, each with the number of its addresses. A slot without any is free.
    communities: Vec<(Arc<[Community]>, usize)>,
}

impl Addresses {
    /// Replaces those of a Service, which is null if it was deleted. Returns true if that is a change.
    pub fn set(&mut self, namespace: &str, name: &str, service: &Value) -> bool {
        let routed = announcements(service).filter_map(|(ip, announcement)| {
            let Announcement::Bgp(text) = announcement else { return None };
            Some(Address { service: name.into(), ip, is_local: is_local(service), communities: self.intern(text) })
        });
        let new: Vec<Address> = routed.collect();
        let all = self.by_namespace.entry(namespace.into()).or_default();
        let old = all.partition_point(|one| *one.service < *name)..all.partition_point(|one| *one.service <= *name);
        let is_changed = all[old.clone()] != new;
        all.reserve_exact(new.len().saturating_sub(old.len()));
        for gone in all.splice(old, new) {
            let (list, users) = &mut self.communities[gone.communities as usize];
            *users -= 1;
            if *users == 0 {
                *list = Arc::default();
            }
        }
        all.shrink_to_fit();
        if all.is_empty() {
            self.by_namespace.remove(namespace);
        }
        is_changed
    }

    /// Lists them with their namespaces.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &Address)> {
        self.by_namespace.iter().flat_map(|(namespace, all)| all.iter().map(|address| (&**namespace, address)))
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
