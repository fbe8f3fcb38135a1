//! The allocator's index of the addresses in use: which Services hold each address, and who else may join them.
//!
//! A Service *holds* an address that is in its status, or that a pending write may put there. The holders that want
//! the address and may share it *keep* it, and the first keeper in the order of [`Seniority`] is its *owner*. All other
//! holders are *leaving*. A leaving Service still blocks the address, which is announced for that Service until its
//! status has changed.
//!
//! Two kinds of keys occur. A Service's *key* ([`key_of`]) identifies the Service. Its *sharing key* is chosen by the
//! user: only Services with the same sharing key may share an address. `steps::count` lets tests measure the work done.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

use load_balancer_class::{Family, Service, ServicePort};

use super::address_set::AddressSet;
use super::range::Pool;
use super::sharing::{self, Conflict, Seniority, key_of, sharing_key};
use super::steps;

/// The reason why a Service holds an address. When holders conflict, an earlier variant wins, and [`Seniority`] decides
/// only between holders with the same variant.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Hold {
    /// The address is in the Service's status, and still satisfies the Service's request.
    Wanted,
    /// A pending write assigns the address to the Service.
    Reserved,
    /// The address is in the Service's status, but no longer satisfies the Service's request.
    Unwanted,
}

struct Holder {
    service: Arc<Service>,
    hold: Hold,
}

/// The state of one address. The maps are keyed by [`key_of`]. All other fields are derived from `holders`.
#[derive(Default)]
struct Address {
    holders: BTreeMap<String, Holder>,
    owner: Option<Arc<Service>>,
    /// The ports of all Services that keep the address.
    ports: BTreeSet<ServicePort>,
    leaving: BTreeMap<String, Arc<Service>>,
}

impl Address {
    fn is_kept_by(&self, key: &str) -> bool {
        self.holders.contains_key(key) && !self.leaving.contains_key(key)
    }

    fn owner_sharing_key(&self) -> Option<&str> {
        sharing_key(self.owner.as_ref()?)
    }

    /// Checks whether a Service may share the address with those that keep it.
    fn check_against_keepers(&self, service: &Service) -> Result<(), Conflict> {
        let Some(owner) = &self.owner else { return Ok(()) };
        sharing::check_policies(service, owner)?;
        sharing::check_ports(service, |port| self.ports.contains(port))
    }

    fn add_keeper(&mut self, service: &Arc<Service>) {
        self.owner.get_or_insert_with(|| Arc::clone(service));
        self.ports.extend(service.spec.ports.iter().cloned());
    }

    /// Decides from scratch which holders keep the address.
    fn resolve(&mut self) {
        // Taking `self` also resets the derived fields.
        let holders = std::mem::take(self).holders;
        let mut ranked: Vec<_> = holders.iter().collect();
        // The holders with the best right to the address come first, so that they win any conflict.
        ranked.sort_by_cached_key(|(_, holder)| (holder.hold, Seniority::of(&holder.service)));
        for (key, Holder { service, hold }) in ranked {
            steps::count();
            if *hold != Hold::Unwanted && self.check_against_keepers(service).is_ok() {
                self.add_keeper(service);
            } else {
                self.leaving.insert(key.clone(), Arc::clone(service));
            }
        }
        self.holders = holders;
    }
}

/// An address whose holders have changed.
pub struct Resolved {
    pub ip: IpAddr,
    /// The sharing key of the owner. A waiting Service with the same sharing key might now be able to use the address.
    pub sharing_key: Option<String>,
    /// The keys of the Services that are leaving the address, or were leaving it before the change.
    pub affected: BTreeSet<String>,
}

/// The addresses in use. After [`Usage::hold`] or [`Usage::release`], call [`Usage::resolve_next`] until it returns
/// `None` before you use any other method.
#[derive(Default)]
pub struct Usage {
    addresses: HashMap<IpAddr, Address>,
    /// The keys of `addresses`, in the form in which a free address is quick to find.
    used: AddressSet,
    /// The addresses by the sharing key of their owner.
    by_sharing_key: HashMap<String, BTreeSet<IpAddr>>,
    unresolved: BTreeSet<IpAddr>,
}

impl Usage {
    /// Records that a Service has an address in its status.
    pub fn hold(&mut self, ip: IpAddr, service: &Arc<Service>, hold: Hold) {
        let holder = Holder { service: Arc::clone(service), hold };
        self.addresses.entry(ip).or_default().holders.insert(key_of(service), holder);
        self.unresolved.insert(ip);
    }

    /// Undoes [`Usage::hold`] or [`Usage::reserve`].
    pub fn release(&mut self, ip: IpAddr, key: &str) {
        if let Some(address) = self.addresses.get_mut(&ip) {
            address.holders.remove(key);
            self.unresolved.insert(ip);
        }
    }

    /// Brings one changed address up to date. Returns `None` if there is none left.
    pub fn resolve_next(&mut self) -> Option<Resolved> {
        let ip = self.unresolved.pop_first()?;
        let address = self.addresses.entry(ip).or_default();
        // The owner may change, so remove the address from the index under the old owner's sharing key.
        if let Some(old_key) = address.owner_sharing_key()
            && let Some(ips) = self.by_sharing_key.get_mut(old_key)
        {
            ips.remove(&ip);
            if ips.is_empty() {
                self.by_sharing_key.remove(old_key);
            }
        }
        let mut affected: BTreeSet<String> = address.leaving.keys().cloned().collect();
        address.resolve();
        affected.extend(address.leaving.keys().cloned());
        let sharing_key = address.owner_sharing_key().map(str::to_owned);
        if let Some(key) = &sharing_key {
            self.by_sharing_key.entry(key.clone()).or_default().insert(ip);
        }
        if address.holders.is_empty() {
            self.addresses.remove(&ip);
            self.used.remove(ip);
        } else {
            self.used.insert(ip);
        }
        Some(Resolved { ip, sharing_key, affected })
    }

    /// Records an address that is about to be written to the status of a Service. [`Usage::check`] must have allowed
    /// it.
    pub fn reserve(&mut self, ip: IpAddr, service: &Arc<Service>) {
        let key = key_of(service);
        let address = self.addresses.entry(ip).or_default();
        if address.is_kept_by(&key) {
            return;
        }
        address.leaving.remove(&key);
        address.holders.insert(key, Holder { service: Arc::clone(service), hold: Hold::Reserved });
        address.add_keeper(service);
        if let Some(key) = address.owner_sharing_key() {
            self.by_sharing_key.entry(key.to_owned()).or_default().insert(ip);
        }
        self.used.insert(ip);
    }

    /// Succeeds if the address is free, if the Service keeps it, or if the Service may share it with all its holders.
    pub fn check(&self, ip: IpAddr, service: &Service) -> Result<(), Conflict> {
        steps::count();
        let Some(address) = self.addresses.get(&ip) else { return Ok(()) };
        let key = key_of(service);
        if address.is_kept_by(&key) {
            return Ok(());
        }
        address.check_against_keepers(service)?;
        for (other_key, other) in &address.leaving {
            // Ignore a leaving Service that got the address from another controller. We neither announce nor remove
            // that controller's addresses, so the leaving Service could block the address forever.
            let is_reserved = address.holders.get(other_key).is_some_and(|holder| holder.hold == Hold::Reserved);
            if *other_key != key && (other.is_assigned() || is_reserved) {
                sharing::check_policies(service, other)?;
                sharing::check_ports(service, |port| other.spec.ports.contains(port))?;
            }
        }
        Ok(())
    }

    /// Iterates in ascending order over the addresses whose owner has the same sharing key as `service`.
    pub fn with_sharing_key_of(&self, service: &Service) -> impl Iterator<Item = IpAddr> {
        let ips = sharing_key(service).and_then(|key| self.by_sharing_key.get(key));
        ips.into_iter().flatten().copied()
    }

    pub fn first_free(&self, pool: &Pool, family: Family) -> Option<IpAddr> {
        pool.first_free(family, &self.used)
    }
}
