//! The cluster's Services with their EndpointSlices, and which of them have changed. Pure.

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

use client::follow::Delta;

use crate::budget::{self, Budgets};
use crate::objects::{Service, ServiceObject, Slice, SliceObject};

/// The `namespace/name` of an object.
pub type Name = Arc<str>;

/// A Service and its slices. Either may exist without the other.
#[derive(Debug, Default)]
pub struct Entry {
    pub service: Option<Service>,
    slices: Vec<(Name, Slice)>,
}

impl Entry {
    fn cost(&self) -> usize {
        // Even an empty slice is searched for every port.
        let endpoints = self.slices().map(|slice| slice.endpoints.len().max(1)).sum();
        self.service.as_ref().map_or(0, |service| budget::cost(service, endpoints))
    }

    pub fn slices(&self) -> impl Iterator<Item = &Slice> + Clone {
        self.slices.iter().map(|(_, slice)| slice)
    }
}

#[derive(Debug, Default)]
pub struct Cluster {
    /// The name of this machine's Node.
    node: String,
    /// Boxed, since a hash table may be more than half empty.
    entries: HashMap<Name, Box<Entry>>,
    /// The Service of each slice.
    owners: HashMap<Name, Name>,
    /// The cluster IPs of the Services that are left to another proxy.
    foreign: HashMap<Name, Box<[IpAddr]>>,
    changed: BTreeSet<Name>,
    pub budgets: Budgets,
    has_all_services: bool,
    has_all_slices: bool,
}

impl Cluster {
    pub fn new(node: &str) -> Self {
        Cluster { node: node.to_owned(), ..Cluster::default() }
    }

    /// Returns whether both initial lists have arrived. Rules from partial state would break existing traffic.
    pub fn has_synced(&self) -> bool {
        self.has_all_services && self.has_all_slices
    }

    pub fn get(&self, service: &str) -> Option<&Entry> {
        self.entries.get(service).map(Box::as_ref)
    }

    /// Looks up a Service, unless it is over the budget.
    pub fn served(&self, service: &str) -> Option<&Entry> {
        self.get(service).filter(|_| !self.budgets.is_over_budget(service))
    }

    /// Applies the budgets. Returns the Services that are newly over the budget.
    pub fn enforce_budgets(&mut self) -> Vec<Name> {
        let mut changed = self.budgets.enforce_budgets();
        self.changed.extend(changed.iter().cloned());
        changed.retain(|service| self.budgets.is_over_budget(service));
        changed
    }

    pub fn names(&self) -> impl Iterator<Item = &Name> {
        self.entries.keys()
    }

    pub fn foreign_ips(&self) -> BTreeSet<IpAddr> {
        self.foreign.values().flat_map(|addresses| addresses.iter().copied()).collect()
    }

    /// Returns the Services that have changed since the last call, including deleted ones.
    pub fn take_changed(&mut self) -> BTreeSet<Name> {
        std::mem::take(&mut self.changed)
    }

    /// Returns true if the event affects packets.
    pub fn on_service(&mut self, delta: Delta<ServiceObject>) -> bool {
        let (name, service, foreign_ips) = match delta {
            Delta::Applied(object) => {
                (name(&object.metadata.namespace, &object.metadata.name), object.read(), object.foreign_ips())
            }
            Delta::Deleted(identity) => (name(&identity.namespace, &identity.name), None, Box::default()),
            Delta::Synced => {
                self.has_all_services = true;
                return false;
            }
        };
        if foreign_ips.is_empty() {
            self.foreign.remove(&name);
        } else {
            self.foreign.insert(Arc::clone(&name), foreign_ips);
        }
        let is_changed = self.get(&name).and_then(|entry| entry.service.as_ref()) != service.as_ref();
        if is_changed {
            self.change(name, |entry| entry.service = service);
        }
        is_changed
    }

    /// Returns true if the event affects packets.
    pub fn on_slice(&mut self, delta: Delta<SliceObject>) -> bool {
        let (key, new) = match delta {
            Delta::Applied(object) => {
                let namespace = &object.metadata.namespace;
                let new = object.read(&self.node).map(|(service, slice)| (name(namespace, service), slice));
                (name(namespace, &object.metadata.name), new)
            }
            Delta::Deleted(identity) => (name(&identity.namespace, &identity.name), None),
            Delta::Synced => {
                self.has_all_slices = true;
                return false;
            }
        };
        if self.slice(&key) == new.as_ref().map(|(service, slice)| (service, slice)) {
            return false;
        }
        if let Some(service) = self.owners.remove(&key) {
            self.change(service, |entry| entry.slices.retain(|(name, _)| *name != key));
        }
        if let Some((service, slice)) = new {
            let service = self.change(service, |entry| {
                // Most Services have one slice, and a vector would make room for four.
                entry.slices.reserve_exact(1);
                entry.slices.push((Arc::clone(&key), slice));
            });
            self.owners.insert(key, service);
        }
        true
    }

    /// Returns the name of a slice's Service, and the slice.
    fn slice(&self, key: &Name) -> Option<(&Name, &Slice)> {
        let service = self.owners.get(key)?;
        self.get(service)?.slices.iter().find(|(name, _)| name == key).map(|(_, slice)| (service, slice))
    }

    /// Changes an entry, and returns its interned name.
    fn change(&mut self, name: Name, change: impl FnOnce(&mut Entry)) -> Name {
        let (name, mut entry) = self.entries.remove_entry(&name).unwrap_or_else(|| (name, Box::default()));
        let old_cost = entry.cost();
        change(&mut entry);
        self.budgets.charge(&name, old_cost, entry.cost());
        if entry.service.is_some() || !entry.slices.is_empty() {
            self.entries.insert(Arc::clone(&name), entry);
        }
        self.changed.insert(Arc::clone(&name));
        name
    }
}

fn name(namespace: &str, name: &str) -> Name {
    format!("{namespace}/{name}").into()
}

#[cfg(test)]
mod tests {
    use client::follow::Identity;
    use serde_json::json;

    use super::*;

    fn slice(service: &str, version: &str) -> Delta<SliceObject> {
        let labels = json!({"kubernetes.io/service-name": service});
        let metadata = json!({"namespace": "n", "name": "s", "resourceVersion": version, "labels": labels});
        Delta::Applied(serde_json::from_value(json!({"metadata": metadata})).unwrap())
    }

    #[test]
    fn the_addresses_of_another_proxy_are_known_while_a_service_opts_out() {
        let service = |label: &str| -> Delta<ServiceObject> {
            let metadata = json!({"namespace": "n", "name": "s", "labels": {label: "other"}});
            let object = json!({"metadata": metadata, "spec": {"clusterIP": "10.96.0.9"}});
            Delta::Applied(serde_json::from_value(object).unwrap())
        };
        let deleted = Delta::Deleted(Identity { namespace: "n".into(), name: "s".into(), ..Identity::default() });
        let mut cluster = Cluster::new("here");
        for (name, delta, expected) in [
            ("another proxy's", service("service.kubernetes.io/service-proxy-name"), true),
            ("ours", service("app"), false),
            ("the other label", service("service.kubernetes.io/headless"), true),
            ("deleted", deleted, false),
        ] {
            cluster.on_service(delta);
            assert_eq!(cluster.foreign_ips().contains(&IpAddr::from([10, 96, 0, 9])), expected, "{name}");
        }
    }

    #[test]
    fn only_the_services_that_an_event_affects_have_changed() {
        let mut cluster = Cluster::new("here");
        let deleted = Delta::Deleted(Identity { namespace: "n".into(), name: "s".into(), ..Identity::default() });
        for (name, delta, expected) in [
            ("a new slice", slice("a", "1"), vec!["n/a"]),
            ("a version with the same endpoints", slice("a", "2"), vec![]),
            ("a slice that moves", slice("b", "3"), vec!["n/a", "n/b"]),
            ("a deleted slice", deleted, vec!["n/b"]),
        ] {
            assert_eq!(cluster.on_slice(delta), !expected.is_empty(), "{name}");
            assert_eq!(cluster.take_changed(), expected.into_iter().map(Name::from).collect(), "{name}");
        }
        assert!(cluster.entries.is_empty() && cluster.owners.is_empty(), "{cluster:?}");
    }
}
