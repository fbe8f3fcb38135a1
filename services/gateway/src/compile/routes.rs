//! Attaches Gateway API routes to the listeners that their `parentRefs` name, and reports the outcome for each parent
//! in the route's status.
//!
//! Each namespace has a *budget* in bytes, so that one tenant cannot exhaust the gateway's memory or CPU. The work of
//! attaching a route is charged to the budget of the route's namespace.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use apimachinery::{meta, tree};
use serde_json::{Value, json};

use super::budget::{self, COMPARISON_COST};
use super::listeners::ListenerDraft;
use super::status::{condition, condition_unless};
use super::{Compiler, Problem, problem, refers_to};
use crate::cluster::{CONTROLLER, GROUP, Key};
use crate::model::covers;

/// The bytes that are charged to the namespace's budget for each host name of a route on one listener.
const HOST_COST: usize = 256;
/// The bytes that are charged in addition for each of the route's matches, per host name and listener.
const MATCH_COST: usize = 32;

/// The Gateways that this controller manages, each with its listeners, by namespace and name.
pub(super) type Parents<'a> = BTreeMap<Key, (&'a Value, Vec<ListenerDraft<'a>>)>;

impl Compiler<'_> {
    /// Attaches a route to the listeners of its parents, and records its status.
    pub(super) fn route(&mut self, route: &Arc<Value>, parents: &mut Parents<'_>) {
        let old = tree::items(route, &["status", "parents"]);
        let mut entries = Vec::new();
        let mut compiled = None;
        let mut attached = BTreeSet::new();
        for reference in tree::items(route, &["spec", "parentRefs"]) {
            let namespace = reference["namespace"].as_str().unwrap_or(meta::namespace(route));
            let key = (namespace.to_owned(), tree::str_at(reference, &["name"]).to_owned());
            if !refers_to(reference, GROUP, "Gateway") {
                continue;
            }
            let Some((gateway, listeners)) = parents.get_mut(&key) else { continue };
            // Compile the rules only once, and only if the route has one of our Gateways as a parent.
            let rules = compiled.get_or_insert_with(|| self.rules(route));
            let hosts = tree::items(route, &["spec", "hostnames"]).len().max(1);
            // `rules.routes` has one entry of the routing table for each match of each rule.
            let listener_cost = hosts * (HOST_COST + rules.routes.len() * MATCH_COST);
            // Charge for the search among the listeners first, and then for each listener that matches.
            let listener_indexes = self.charge_route(route, listeners.len() * COMPARISON_COST).and_then(|()| {
                let indexes = self.listener_indexes(route, reference, gateway, listeners)?;
                self.charge_route(route, indexes.len() * listener_cost)?;
                Ok(indexes)
            });
            let rejection = match &listener_indexes {
                Err(problem) => Some(problem),
                // A route without any valid rule is rejected. One with some valid rules is only PartiallyInvalid.
                Ok(_) if !rules.has_valid => rules.invalid.as_ref(),
                Ok(_) => None,
            };
            let mut conditions = vec![
                condition_unless("Accepted", rejection),
                condition_unless("ResolvedRefs", rules.unresolved.as_ref()),
            ];
            if let (Ok(listener_indexes), None) = (&listener_indexes, rejection) {
                if let Some(cause) = &rules.invalid {
                    let message = format!("Dropped Rule {}", cause.message);
                    conditions.push(condition("PartiallyInvalid", true, cause.reason, &message));
                }
                for index in listener_indexes {
                    // Several parentRefs may select the same listener.
                    if !attached.insert((key.clone(), *index)) {
                        continue;
                    }
                    let listener = &mut listeners[*index];
                    listener.attached += 1;
                    for host in hostnames(route, listener.hostname) {
                        listener.model.routes.entry(host).extend(rules.routes.iter().cloned());
                    }
                }
            }
            let before = old.iter().find(|entry| is_ours(entry) && entry["parentRef"] == *reference);
            let conditions = self.complete_conditions(route, before, conditions);
            entries.push(json!({"parentRef": reference, "controllerName": CONTROLLER, "conditions": conditions}));
        }
        // Write the status only if our own entries have changed. A write moves our entries to the end of the list. If
        // the whole list were compared, two controllers would take turns moving their entries to the end forever.
        if !old.iter().filter(|entry| is_ours(entry)).eq(&entries) {
            let foreign = old.iter().filter(|entry| !is_ours(entry)).cloned();
            self.report(route, json!({"parents": foreign.chain(entries).collect::<Value>()}));
        }
    }

    /// Counts a cost of attaching a route, and warns if the namespace is over budget.
    fn charge_route(&mut self, route: &Value, bytes: usize) -> Result<(), Problem> {
        let outcome = match budget::over_budget_problem(route) {
            Some(problem) => Err(problem),
            None => self.charge(route, bytes),
        };
        outcome.inspect_err(|problem| self.warn(route, problem.clone()))
    }

    /// Returns the positions of the listeners to which a `parentRef` attaches a route.
    fn listener_indexes(
        &self,
        route: &Value,
        reference: &Value,
        gateway: &Value,
        listeners: &[ListenerDraft<'_>],
    ) -> Result<Vec<usize>, Problem> {
        let mut listener_indexes: Vec<usize> = (0..listeners.len()).collect();
        // Each step narrows the list. The first step that leaves it empty determines the reason for the rejection.
        let mut keep = |test: &dyn Fn(&ListenerDraft<'_>) -> bool, reason, message: &str| {
            listener_indexes.retain(|index| test(&listeners[*index]));
            if listener_indexes.is_empty() { Err(problem(reason, message)) } else { Ok(()) }
        };
        let is_named = |listener: &ListenerDraft<'_>| {
            reference.get("sectionName").is_none_or(|name| *name == listener.spec["name"])
                && reference.get("port").is_none_or(|port| *port == listener.port)
        };
        keep(&is_named, "NoMatchingParent", "the Gateway has no listener of this name and port")?;
        let admits = |listener: &ListenerDraft<'_>| self.admits(gateway, listener, route);
        keep(&admits, "NotAllowedByListeners", "no listener admits routes of this kind from this namespace")?;
        let intersects = |listener: &ListenerDraft<'_>| !hostnames(route, listener.hostname).is_empty();
        keep(&intersects, "NoMatchingListenerHostname", "no listener serves any of the route's host names")?;
        Ok(listener_indexes)
    }
}

fn is_ours(entry: &Value) -> bool {
    entry["controllerName"] == CONTROLLER
}

/// Returns the route's host names that overlap with a listener's. A route without any takes the listener's.
fn hostnames<'a>(route: &'a Value, listener: &'a str) -> Vec<&'a str> {
    let own = tree::items(route, &["spec", "hostnames"]);
    if own.is_empty() {
        return vec![listener];
    }
    own.iter().filter_map(Value::as_str).filter(|name| covers(listener, name) || covers(name, listener)).collect()
}
