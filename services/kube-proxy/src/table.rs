//! Computes the changes of one family's table from the Services that have changed. Pure.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use netlink::nftables::{Batch, Chain, Contents, Family, SetKind};

use crate::cluster::{Cluster, Name};
use crate::frontends::{Claims, Route, RouteChange, routes};
use crate::network::Network;
use crate::rules::{self, Object, RouteObjects, Shared, TABLE};

#[derive(Debug)]
pub struct Table {
    pub network: Network,
    claims: Claims,
    /// The number of routes that need each shared object.
    ref_counts: HashMap<Shared, u32>,
}

impl Table {
    pub fn new(network: Network) -> Self {
        Table { network, claims: Claims::default(), ref_counts: HashMap::new() }
    }

    /// Returns whether the cluster uses this family. If not, its packets are left alone.
    pub fn is_needed(&self) -> bool {
        !self.network.pod_cidrs.is_empty() || !self.claims.is_empty()
    }

    pub fn routes(&self) -> impl Iterator<Item = &Arc<Route>> {
        self.claims.active()
    }

    /// Brings the routes of these Services up to date. Follow it with [`Table::changes`] or [`Table::full_sync`].
    pub fn update(&mut self, cluster: &Cluster, services: &BTreeSet<Name>) -> Vec<RouteChange> {
        let one = |name: &Name| {
            let routes = cluster.served(name).map(|entry| routes(name, entry, &self.network));
            self.claims.set(name, routes.unwrap_or_default())
        };
        services.iter().flat_map(one).collect()
    }

    /// Returns the changes to a table that was up to date before these replacements.
    pub fn changes(&mut self, replacements: &[RouteChange]) -> Changes {
        let mut changes = Changes::new(self.network.family);
        for RouteChange { old, new, .. } in replacements {
            if let Some(route) = old {
                changes.remove_route(route, &mut self.ref_counts);
            }
            if let Some(route) = new {
                changes.add_route(route, &mut self.ref_counts);
            }
        }
        changes
    }

    /// Returns the changes to an empty table.
    pub fn full_sync(&mut self) -> Changes {
        let mut changes = Changes::new(self.network.family);
        changes.added.extend(rules::fixed(&self.network));
        self.ref_counts.clear();
        self.claims.active().for_each(|route| changes.add_route(route, &mut self.ref_counts));
        changes
    }
}

/// The difference between two states of a table. An object that is in both states is in neither set.
#[derive(Debug)]
pub struct Changes {
    family: Family,
    pub removed: BTreeSet<Object>,
    pub added: BTreeSet<Object>,
}

impl Changes {
    fn new(family: Family) -> Self {
        Changes { family, removed: BTreeSet::new(), added: BTreeSet::new() }
    }

    fn add_route(&mut self, route: &Route, ref_counts: &mut HashMap<Shared, u32>) {
        let RouteObjects { mut own, shared } = RouteObjects::of(route);
        for shared in shared {
            if !ref_counts.contains_key(&shared) {
                own.push(shared.object(self.family));
            }
            *ref_counts.entry(shared).or_default() += 1;
        }
        self.added.extend(own.into_iter().filter(|object| !self.removed.remove(object)));
    }

    fn remove_route(&mut self, route: &Route, ref_counts: &mut HashMap<Shared, u32>) {
        let RouteObjects { mut own, shared } = RouteObjects::of(route);
        for shared in shared {
            match ref_counts.get_mut(&shared) {
                Some(count) if *count > 1 => *count -= 1,
                _ => {
                    ref_counts.remove(&shared);
                    own.push(shared.object(self.family));
                }
            }
        }
        self.removed.extend(own.into_iter().filter(|object| !self.added.remove(object)));
    }

    /// Orders the changes so that nothing refers to an object that is missing.
    pub fn batch(&self) -> Batch {
        let mut batch = Batch::new(self.family, TABLE);
        // In reverse, elements come before chains, and chains before sets.
        for object in self.removed.iter().rev() {
            match object {
                Object::Element(set, key, _) => batch.delete_element(set, key),
                Object::Chain(chain) => batch.flush_chain(&chain.name),
                Object::Set(set) => batch.delete_set(&set.name),
            }
        }
        // A chain that only gets other rules must stay, since an element may still lead to it.
        let staying: HashSet<&str> = chains(&self.added).map(|chain| chain.name.as_str()).collect();
        for chain in chains(&self.removed).filter(|chain| !staying.contains(chain.name.as_str())) {
            batch.delete_chain(&chain.name);
        }
        self.write_additions(&mut batch);
        batch
    }

    /// Replaces whatever the table holds, except the sets of recent clients that are still needed.
    pub fn batch_replacing(&self, old: &Contents) -> Batch {
        let dynamic = self.added.iter().filter_map(|object| match object {
            Object::Set(set) if set.kind == SetKind::Dynamic => Some(set.name.as_str()),
            _ => None,
        });
        let staying: HashSet<&str> = dynamic.collect();
        let mut batch = Batch::new(self.family, TABLE);
        batch.add_table();
        batch.flush_table();
        old.sets.iter().filter(|set| !staying.contains(set.as_str())).for_each(|set| batch.delete_set(set));
        old.chains.iter().for_each(|chain| batch.delete_chain(chain));
        self.write_additions(&mut batch);
        batch
    }

    /// Replaces the table as a whole.
    pub fn batch_recreating(&self) -> Batch {
        let mut batch = Batch::new(self.family, TABLE);
        batch.delete_table();
        batch.add_table();
        self.write_additions(&mut batch);
        batch
    }

    fn write_additions(&self, batch: &mut Batch) {
        chains(&self.added).for_each(|chain| batch.add_chain(chain));
        for object in &self.added {
            match object {
                Object::Set(set) => batch.add_set(set),
                Object::Chain(chain) => batch.add_rules(chain),
                Object::Element(set, key, value) => batch.add_element(set, key, value.as_ref()),
            }
        }
    }
}

fn chains(objects: &BTreeSet<Object>) -> impl Iterator<Item = &Chain> {
    objects.iter().filter_map(|object| if let Object::Chain(chain) = object { Some(chain) } else { None })
}
