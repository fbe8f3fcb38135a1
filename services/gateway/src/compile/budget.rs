//! Enforces each namespace's budget during compilation, so that one tenant cannot exhaust the gateway's memory or CPU.
//!
//! The budget covers the namespace's objects of each kind, and everything that they refer to. The youngest objects that
//! exceed it are *set aside*: they are replaced by stubs that are only used to report the problem.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use apimachinery::{meta, tree};
use gateway_class::{budget, claims};
use serde_json::Value;

use super::{Compiler, Problem, problem};
use crate::cluster::{age_key, identity, oldest_first, select};

/// The amount that a search charges to the budget for each item that it examines, such as a port, a listener or a
/// certificate. Budgets are in bytes, and decoding this many bytes takes about as long as examining one item.
pub(super) const COMPARISON_COST: usize = 64;
/// The field that marks an object as set aside. For an Ingress, its value lists the hosts, separated by spaces.
const SET_ASIDE: &str = "setAside";

/// The oldest objects of one kind and namespace that fit in the budget.
#[derive(Default)]
struct Oldest {
    /// The objects, keyed by [`age_key`], each with its weight (its estimated size in bytes).
    kept: BTreeMap<String, (Arc<Value>, usize)>,
    weight: usize,
    /// The key of the oldest object that did not fit. No younger object is kept, so the result does not depend on the
    /// order in which the objects are listed.
    cutoff: Option<String>,
}

impl Oldest {
    /// Removes the youngest object if the total weight exceeds `limit`, or if the object is younger than the cutoff.
    fn pop_excess(&mut self, limit: usize) -> Option<Arc<Value>> {
        let youngest = self.kept.last_entry()?;
        let is_older_than_cutoff = self.cutoff.as_ref().is_none_or(|cutoff| youngest.key() < cutoff);
        if is_older_than_cutoff {
            if self.weight <= limit {
                return None;
            }
            self.cutoff = Some(youngest.key().clone());
        }
        let (object, weight) = youngest.remove();
        self.weight -= weight;
        Some(object)
    }
}

impl Compiler<'_> {
    /// Lists the objects of a kind, the oldest first. Those beyond the budget are replaced by stubs.
    pub(super) fn within_budget(&self, kind: &str) -> Vec<Arc<Value>> {
        let mut namespaces: BTreeMap<String, Oldest> = BTreeMap::new();
        let mut objects = Vec::new();
        for object in self.cluster.iter(kind, None) {
            let namespace = meta::namespace(&object);
            // The API server rejects writes that exceed the budget, but concurrent writes can slip through. Allow 50%
            // more for them.
            let limit = self.out.budgets.of_kind(namespace, kind).map_or(usize::MAX, |limit| limit + limit / 2);
            let oldest = namespaces.entry(namespace.to_owned()).or_default();
            let weight = budget::weigh(&object);
            oldest.weight += weight;
            oldest.kept.insert(age_key(&object), (object, weight));
            while let Some(excess) = oldest.pop_excess(limit) {
                objects.push(set_aside(&excess));
            }
        }
        for oldest in namespaces.into_values() {
            objects.extend(oldest.kept.into_values().map(|(object, _)| object));
        }
        oldest_first(objects)
    }

    /// Charges `bytes` to the budget of the namespace of `from`, and fails if the budget is used up. A charge of 0 only
    /// checks that some budget is left.
    pub(super) fn charge(&mut self, from: &Value, bytes: usize) -> Result<(), Problem> {
        if self.meter.charge(meta::namespace(from), bytes) {
            Ok(())
        } else {
            Err(exceeded("backends and other references"))
        }
    }
}

/// Reduces an object to a stub with just enough fields to find its class or parents and to update its status.
fn set_aside(object: &Value) -> Arc<Value> {
    let mut stub = identity(object);
    stub["status"] = object["status"].clone();
    stub["spec"] = select(&object["spec"], &["gatewayClassName", "parentRefs"]);
    stub["spec"]["ingressClassName"] = gateway_class::named_class(object).into();
    stub[SET_ASIDE] = Vec::from_iter(claims::names(object)).join(" ").into();
    Arc::new(stub)
}

pub(super) fn exceeded(things: &str) -> Problem {
    problem(budget::REASON, budget::exceeded(things))
}

/// Returns the problem of an object that is set aside.
pub(super) fn over_budget_problem(object: &Value) -> Option<Problem> {
    let is_set_aside = object.get(SET_ASIDE).is_some();
    if is_set_aside { Some(exceeded(&format!("{} objects", meta::kind(object)))) } else { None }
}

/// Maps each namespace to the hosts of its Ingresses that are set aside. For a host such as `a.example.com`, the set
/// also holds the suffix `.example.com`, so that the matching wildcard `*.example.com` can be looked up.
#[derive(Default)]
pub(super) struct UnservedHosts<'a>(BTreeMap<&'a str, BTreeSet<&'a str>>);

impl<'a> UnservedHosts<'a> {
    pub(super) fn add(&mut self, ingress: &'a Value) {
        let Some(hosts) = ingress[SET_ASIDE].as_str() else { return };
        for host in hosts.split(' ') {
            let wildcard = host.find('.').map_or("", |dot| &host[dot..]);
            self.0.entry(meta::namespace(ingress)).or_default().extend([host, wildcard]);
        }
    }

    /// Returns true if `ingress` would receive requests meant for an unserved Ingress of its namespace, and so might
    /// bypass that Ingress's access restrictions. This happens through a default backend, a rule without a host, or a
    /// host or wildcard that matches an unserved host.
    pub(super) fn fall_through_to(&self, ingress: &Value) -> bool {
        self.0.get(meta::namespace(ingress)).is_some_and(|hosts| {
            tree::has(&ingress["spec"], "defaultBackend")
                || tree::items(ingress, &["spec", "rules"]).iter().any(|rule| tree::str_at(rule, &["host"]).is_empty())
                || claims::names(ingress).iter().any(|name| hosts.contains(name.trim_start_matches('*')))
        })
    }
}
