//! Decides which LoadBalancer Service gets which address. This file does no I/O.
//!
//! A Service keeps its addresses while they are valid. Services that need an address are served oldest first, but those
//! that request a specific address go before all others. A change of one Service is planned without looking at
//! unrelated Services: [`Usage`] knows the holders of each address, and [`Allocator::waiting`] indexes the Services
//! that lack an address by what they wait for.
//!
//! The allocator only sees a cache, which lags, and it never learns for sure whether a write has failed. Two rules
//! nevertheless keep it from giving out an address twice:
//!
//! - A [`Decision`] is made for one resource version of a Service, and is written with that version as a precondition.
//! - A decision that needs a write stays in force, with its addresses reserved, until a later version of the Service
//!   arrives. Either the later version contains the write, or the write's precondition can no longer be met.
//!
//! [`Service::is_assigned`] is true only if this allocator, and not another controller, has assigned the addresses.

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

use load_balancer_class::{Family, Service};

use super::range::{Pool, bgp_message};
use super::request::{self, Rejection, Request};
use super::sharing::{Seniority, key_of, sharing_key};
use super::steps;
use super::usage::{Hold, Resolved, Usage};

/// What has to be done for one version of a Service.
#[derive(Clone)]
pub struct Decision {
    pub service: Arc<Service>,
    /// Describes the annotations that have no effect.
    pub ignored: Vec<String>,
    pub outcome: Outcome,
}

#[derive(Clone)]
pub enum Outcome {
    /// The status is right as it is.
    Unchanged,
    Assign(Vec<IpAddr>),
    /// The Service has addresses from this allocator, but should no longer have any.
    Release,
    /// The request cannot be satisfied. The Service loses the addresses that it has from this allocator.
    Reject(Rejection),
}

impl Decision {
    /// Returns the addresses to write to the status, or `None` if no write is needed.
    pub fn addresses_to_write(&self) -> Option<&[IpAddr]> {
        match &self.outcome {
            Outcome::Assign(ips) => Some(ips),
            // Addresses that another controller has assigned are left alone.
            Outcome::Release | Outcome::Reject(_) if self.service.is_assigned() => Some(&[]),
            Outcome::Unchanged | Outcome::Release | Outcome::Reject(_) => None,
        }
    }
}

/// The order in which Services are served; the least value comes first.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Priority {
    /// Services that name an address go first, so that no other Service happens to get it.
    accepts_any_address: bool,
    /// Orders Services by how long they have had their addresses, and then by age. It includes the Service's key.
    seniority: Seniority,
}

/// Something whose change may let a Service get an address that it lacks.
#[derive(Clone, PartialEq, Eq, Hash)]
enum WaitingFor<'p> {
    /// A change among the holders of an address that the Service names.
    Address(IpAddr),
    /// A free address in the pool of this name.
    Pool(&'p str, Family),
    /// An address that can be shared. Services with the same sharing key may use one address together.
    SharingKey(String),
}

/// The allocator's record of a Service for which it is responsible.
struct Entry<'p> {
    service: Arc<Service>,
    request: Result<Request<'p>, Rejection>,
    ignored: Vec<String>,
    priority: Priority,
    /// The addresses under which [`Usage`] lists the Service.
    held: Vec<IpAddr>,
    /// The keys under which [`Allocator::waiting`] lists the Service.
    waiting_for: Vec<WaitingFor<'p>>,
}

/// The state of all allocations. Services are identified by [`key_of`].
#[derive(Default)]
pub struct Allocator<'p> {
    /// `None` if the load balancer is disabled, in which case all addresses are released.
    pools: Option<&'p [Pool]>,
    entries: HashMap<String, Entry<'p>>,
    usage: Usage,
    waiting: HashMap<WaitingFor<'p>, BTreeSet<Priority>>,
    /// The Services that need a new decision.
    dirty: BTreeSet<Priority>,
    /// The decisions that require a status write or an Event, by Service.
    decisions: HashMap<String, Decision>,
    /// The Services whose entry in `decisions` has been set since the last call of [`Allocator::plan`].
    decided: Vec<String>,
}

impl<'p> Allocator<'p> {
    pub fn new(pools: Option<&'p [Pool]>) -> Self {
        Allocator { pools, ..Allocator::default() }
    }

    /// Records a new Service, or a new version of a known one.
    pub fn update(&mut self, service: Arc<Service>) {
        let key = key_of(&service);
        self.remove(&key);
        if let Some(pools) = self.pools
            && service.is_managed()
        {
            self.insert(key, service, pools);
        } else if service.is_assigned() && (self.pools.is_none() || !service.is_load_balancer()) {
            // The Service has our addresses, but the load balancer is disabled or the Service has changed its type.
            self.record(key, Decision { service, ignored: Vec::new(), outcome: Outcome::Release });
        }
    }

    /// Forgets a Service, together with its decision and its reservations.
    pub fn remove(&mut self, key: &str) {
        self.decisions.remove(key);
        self.stop_waiting(key);
        let Some(entry) = self.entries.remove(key) else { return };
        self.dirty.remove(&entry.priority);
        for ip in entry.held {
            self.usage.release(ip, key);
        }
    }

    /// Makes the decisions that the changes since the last call require. Returns the Services that now need a write or
    /// an Event. The first call must come after all existing Services have been recorded.
    pub fn plan(&mut self) -> Vec<String> {
        // For each address whose holders have changed, first settle which of them may keep it.
        while let Some(resolved) = self.usage.resolve_next() {
            self.wake_for_address(&resolved);
        }
        loop {
            self.wake_for_free_addresses();
            let Some(next) = self.dirty.pop_first() else { break };
            self.decide(next.seniority.key);
        }
        std::mem::take(&mut self.decided)
    }

    /// Returns the current decision for a Service, or `None` if there is nothing to do for it.
    pub fn decision(&self, key: &str) -> Option<&Decision> {
        self.decisions.get(key)
    }

    fn insert(&mut self, key: String, service: Arc<Service>, pools: &'p [Pool]) {
        let (request, ignored) = request::parse(&service, pools);
        let current = service.addresses();
        // The current addresses that still satisfy the request.
        let wanted = request.as_ref().map(|request| request.wanted(&current)).unwrap_or_default();
        // If another controller has assigned the current addresses, mark only the wanted addresses as in use. An
        // unwanted address from that controller cannot cause a conflict, since our machines do not announce it.
        let held = if service.is_assigned() { current } else { wanted.clone() };
        for &ip in &held {
            self.usage.hold(ip, &service, if wanted.contains(&ip) { Hold::Wanted } else { Hold::Unwanted });
        }
        let accepts_any_address = request.as_ref().is_ok_and(|request| request.named.is_empty());
        let priority = Priority { accepts_any_address, seniority: Seniority::of(&service) };
        self.dirty.insert(priority.clone());
        self.entries.insert(key, Entry { service, request, ignored, priority, held, waiting_for: Vec::new() });
    }

    /// Marks as dirty the Services that may lose or gain the address `resolved.ip`, whose holders have changed.
    fn wake_for_address(&mut self, resolved: &Resolved) {
        for entry in resolved.affected.iter().filter_map(|key| self.entries.get(key)) {
            self.dirty.insert(entry.priority.clone());
        }
        if let Some(waiting) = self.waiting.get(&WaitingFor::Address(resolved.ip)) {
            self.dirty.extend(waiting.iter().cloned());
        }
        // A waiting Service that has the same sharing key as the address's owner is marked as dirty only if it is now
        // allowed to share the address.
        if let Some(shared) = &resolved.sharing_key
            && let Some(waiting) = self.waiting.get(&WaitingFor::SharingKey(shared.clone()))
        {
            for entry in waiting.iter().filter_map(|priority| self.entries.get(&priority.seniority.key)) {
                if self.usage.check(resolved.ip, &entry.service).is_ok() {
                    self.dirty.insert(entry.priority.clone());
                }
            }
        }
    }

    /// For each pool with a free address, marks the first waiting Service as dirty. The next waiting Service follows in
    /// a later call, if an address is still free then.
    fn wake_for_free_addresses(&mut self) {
        for pool in self.pools.unwrap_or_default() {
            for family in Family::ALL {
                if let Some(first) = self.waiting.get(&WaitingFor::Pool(&pool.name, family)).and_then(BTreeSet::first)
                    && self.usage.first_free(pool, family).is_some()
                {
                    self.dirty.insert(first.clone());
                }
            }
        }
    }

    /// Makes a new decision for a Service, and reserves the addresses that the decision assigns.
    fn decide(&mut self, key: String) {
        // Tests use this count to check how much work a change causes.
        steps::count();
        self.stop_waiting(&key);
        if self.decisions.get(&key).is_some_and(|decision| decision.addresses_to_write().is_some()) {
            // Keep the previous decision, because its write may be in flight. That write leads to a new version of the
            // Service, which gets a new decision.
            return;
        }
        let Some(entry) = self.entries.get_mut(&key) else { return };
        let service = Arc::clone(&entry.service);
        let outcome = match &entry.request {
            _ if service.metadata.is_terminating() => Outcome::Unchanged,
            Err(rejection) => Outcome::Reject(rejection.clone()),
            Ok(request) => {
                let choice = request.choose(&service, &self.usage);
                entry.waiting_for = waiting_for(&service, request, &choice);
                match choice {
                    Ok(ips) if is_up_to_date(&service, &ips, self.pools.unwrap_or_default()) => Outcome::Unchanged,
                    Ok(ips) => Outcome::Assign(ips),
                    Err(rejection) => Outcome::Reject(rejection),
                }
            }
        };
        for reason in &entry.waiting_for {
            self.waiting.entry(reason.clone()).or_default().insert(entry.priority.clone());
        }
        if let Outcome::Assign(ips) = &outcome {
            for &ip in ips {
                self.usage.reserve(ip, &service);
                entry.held.push(ip);
            }
        }
        let ignored = entry.ignored.clone();
        self.record(key, Decision { service, ignored, outcome });
    }

    fn record(&mut self, key: String, decision: Decision) {
        if matches!(decision.outcome, Outcome::Unchanged) && decision.ignored.is_empty() {
            self.decisions.remove(&key);
        } else {
            self.decided.push(key.clone());
            self.decisions.insert(key, decision);
        }
    }

    fn stop_waiting(&mut self, key: &str) {
        let Some(entry) = self.entries.get_mut(key) else { return };
        for reason in entry.waiting_for.drain(..) {
            let Some(waiting) = self.waiting.get_mut(&reason) else { continue };
            waiting.remove(&entry.priority);
            if waiting.is_empty() {
                self.waiting.remove(&reason);
            }
        }
    }
}

/// Returns true if the status of a Service already shows these addresses, and the right way to announce them.
fn is_up_to_date(service: &Service, ips: &[IpAddr], pools: &[Pool]) -> bool {
    service.is_assigned() && service.addresses() == ips && service.bgp_message() == bgp_message(ips, pools)
}

/// Lists the changes that could give the Service an address that it lacks. `choice` is the result of
/// [`Request::choose`]. The list is empty if the Service has got all the addresses that it requests.
fn waiting_for<'p>(
    service: &Service,
    request: &Request<'p>,
    choice: &Result<Vec<IpAddr>, Rejection>,
) -> Vec<WaitingFor<'p>> {
    let mut missing = request.families.clone();
    match choice {
        Ok(ips) => missing.retain(|&family| !ips.iter().any(|&ip| Family::of(ip) == family)),
        Err(Rejection::InUse { ip, .. }) => return vec![WaitingFor::Address(*ip)],
        Err(Rejection::FamilyExhausted(family)) => missing = vec![*family],
        Err(_) => {}
    }
    let mut reasons = Vec::new();
    for &family in &missing {
        reasons.extend(request.pools.iter().map(|&pool| WaitingFor::Pool(&pool.name, family)));
    }
    if !missing.is_empty()
        && let Some(key) = sharing_key(service)
    {
        reasons.push(WaitingFor::SharingKey(key.to_owned()));
    }
    reasons
}
