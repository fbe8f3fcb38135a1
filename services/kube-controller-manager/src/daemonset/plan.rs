//! Computes a DaemonSet's pod creations, deletions and status. Pure.

use std::cell::LazyCell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use apimachinery::intstr::{self, Round};
use apimachinery::{Map, meta, tree};
use component_helpers::node_affinity::RequiredNodeAffinity;
use component_helpers::taints::tolerates;
use jiff::Timestamp;
use serde_json::{Value, json};

use super::pod;
use crate::clock;
use crate::pods::{Availability, Pod};
use crate::revisions::HASH_LABEL;

pub(super) struct Observed<'a> {
    pub(super) set: &'a Value,
    pub(super) pods: &'a [Arc<Pod>],
    pub(super) nodes: &'a [Arc<Value>],
    /// The hash of the current revision.
    pub(super) hash: &'a str,
    pub(super) collisions: Option<i64>,
    pub(super) now: Timestamp,
}

/// The writes that one sync should perform.
#[derive(Debug, Default)]
pub(super) struct Plan {
    /// Names of the nodes that need a new pod.
    pub(super) create: Vec<String>,
    /// Terminated pods to delete, subject to the per-node backoff.
    pub(super) replace: Vec<Arc<Pod>>,
    /// Surplus, outdated or misscheduled pods.
    pub(super) delete: Vec<Arc<Pod>>,
    /// The new status, or `None` if it is unchanged.
    pub(super) status: Option<Value>,
    /// Delay after which to sync again even if nothing changes.
    pub(super) next: Option<Duration>,
}

/// A node's eligibility for a DaemonSet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Fit {
    /// A pod should be created on the node.
    pub(super) should_run: bool,
    /// An existing pod can stay on the node.
    pub(super) should_continue_running: bool,
}

/// Returns the check of the template's node name, affinity and tolerations against a node.
pub(super) fn fit(set: &Value) -> impl Fn(&Value) -> Fit {
    let spec = &set["spec"]["template"]["spec"];
    let fixed = tree::str_at(spec, &["nodeName"]);
    let none = Map::new();
    let node_selector = tree::map_at(spec, &["nodeSelector"]).unwrap_or(&none);
    let affinity = RequiredNodeAffinity::read(node_selector, &spec["affinity"]["nodeAffinity"]);
    // Most nodes have no taint.
    let tolerations = LazyCell::new(|| pod::tolerations(spec));
    move |node| {
        let name = meta::name(node);
        if (!fixed.is_empty() && fixed != name) || !affinity.matches(name, meta::labels(node).unwrap_or(&none)) {
            return Fit { should_run: false, should_continue_running: false };
        }
        let tolerates_all = |effect: &str| {
            let mut taints = tree::items(node, &["spec", "taints"]).iter().filter(|taint| taint["effect"] == effect);
            taints.all(|taint| tolerations.iter().any(|toleration| tolerates(toleration, taint)))
        };
        let should_continue_running = tolerates_all("NoExecute");
        Fit { should_run: should_continue_running && tolerates_all("NoSchedule"), should_continue_running }
    }
}

struct Planner<'a> {
    observed: &'a Observed<'a>,
    min_ready: i64,
    fits: BTreeMap<&'a str, Fit>,
    /// The pods of each node: scheduled ones first, then by age.
    by_node: BTreeMap<&'a str, Vec<Arc<Pod>>>,
    plan: Plan,
}

pub(super) fn plan(observed: &Observed<'_>) -> Plan {
    let mut by_node: BTreeMap<&str, Vec<Arc<Pod>>> = BTreeMap::new();
    for pod in observed.pods {
        by_node.entry(pod.target_node()).or_default().push(Arc::clone(pod));
    }
    let order = |pod: &Pod| (pod.node.is_empty(), pod.created, pod.labels.get(HASH_LABEL) == Some(observed.hash));
    for pods in by_node.values_mut() {
        // Timestamps have one-second resolution, so break ties in favor of the old revision.
        pods.sort_by(|a, b| (order(a), &a.name).cmp(&(order(b), &b.name)));
    }
    let fit = fit(observed.set);
    let mut planner = Planner {
        observed,
        min_ready: tree::int_at(observed.set, &["spec", "minReadySeconds"]).unwrap_or(0),
        fits: observed.nodes.iter().map(|node| (meta::name(node), fit(node))).collect(),
        by_node,
        plan: Plan::default(),
    };
    if meta::deletion_timestamp(observed.set).is_none() {
        planner.manage();
        if tree::str_at(observed.set, &["spec", "updateStrategy", "type"]) != "OnDelete" {
            planner.rolling_update();
        }
    }
    let status = planner.status();
    planner.plan.status = (!same(&status, &observed.set["status"])).then_some(status);
    planner.plan.next = planner.next();
    planner.plan
}

impl Planner<'_> {
    fn is_new(&self, pod: &Pod) -> bool {
        pod.labels.get(HASH_LABEL) == Some(self.observed.hash)
    }

    fn is_available(&self, pod: &Pod) -> bool {
        pod.availability(self.min_ready, self.observed.now) == Availability::Now
    }

    /// Resolves maxSurge and maxUnavailable to pod counts. Exactly one of them is positive.
    fn surge_and_unavailable(&self) -> (i64, i64) {
        let total = i64::try_from(self.fits.values().filter(|fit| fit.should_run).count()).unwrap_or(0);
        let rolling = &self.observed.set["spec"]["updateStrategy"]["rollingUpdate"];
        let of = |field: &str| intstr::scaled_value(&rolling[field], total, Round::Up).ok();
        let surge = of("maxSurge").unwrap_or(0);
        if surge > 0 { (surge, 0) } else { (0, of("maxUnavailable").unwrap_or(1).max(1)) }
    }

    /// Ensures one pod on every eligible node and none elsewhere.
    fn manage(&mut self) {
        let surges = self.surge_and_unavailable().0 > 0;
        for (name, fit) in &self.fits {
            let here = self.by_node.get(name).map(Vec::as_slice).unwrap_or_default();
            if !fit.should_continue_running {
                self.plan.delete.extend(here.iter().filter(|pod| !pod.is_terminating).cloned());
                continue;
            }
            let mut running = Vec::new();
            let mut leaving = 0;
            for pod in here {
                if pod.is_terminating {
                    leaving += 1;
                } else if pod.is_finished() {
                    leaving += 1;
                    self.plan.replace.push(Arc::clone(pod));
                } else {
                    running.push(Arc::clone(pod));
                }
            }
            if running.is_empty() && (surges || leaving == 0) && fit.should_run {
                self.plan.create.push((*name).to_owned());
            }
            let surplus =
                if surges { self.surplus_of_surge(&running) } else { running.get(1..).unwrap_or_default().to_vec() };
            self.plan.delete.extend(surplus);
        }
        // The pod garbage collector deletes pods bound to deleted nodes, so handle only unscheduled ones.
        let gone = self.by_node.iter().filter(|(name, _)| !self.fits.contains_key(*name)).flat_map(|(_, pods)| pods);
        let unplaced = gone.filter(|p| p.node.is_empty() && !p.is_terminating);
        self.plan.delete.extend(unplaced.cloned());
    }

    /// Returns a node's surplus pods under maxSurge. An old and a new pod coexist until the new one is available or the
    /// old one is unready.
    fn surplus_of_surge(&self, running: &[Arc<Pod>]) -> Vec<Arc<Pod>> {
        let (new, old): (Vec<_>, Vec<_>) = running.iter().cloned().partition(|pod| self.is_new(pod));
        let mut surplus: Vec<Arc<Pod>> = new.iter().skip(1).chain(old.iter().skip(1)).cloned().collect();
        if let (Some(new), Some(old)) = (new.first(), old.first())
            && (self.is_available(new) || !old.is_ready)
        {
            surplus.push(Arc::clone(old));
        }
        surplus
    }

    /// Returns a node's old and new pod, ignoring terminating ones.
    fn pair(&self, name: &str) -> (Option<Arc<Pod>>, Option<Arc<Pod>>) {
        let here = self.by_node.get(name).map(Vec::as_slice).unwrap_or_default();
        let mut staying = here.iter().filter(|pod| !pod.is_terminating);
        let old = staying.clone().find(|pod| !self.is_new(pod)).cloned();
        (old, staying.find(|pod| self.is_new(pod)).cloned())
    }

    /// Advances the rolling update within maxSurge and maxUnavailable.
    fn rolling_update(&mut self) {
        let (surge, unavailable) = self.surge_and_unavailable();
        let names: Vec<&str> = self.fits.iter().filter(|(_, fit)| fit.should_run).map(|(name, _)| *name).collect();
        let mut at_once = Vec::new();
        let mut in_turn = Vec::new();
        let mut busy = 0;
        for name in names {
            match self.pair(name) {
                (old, Some(new)) => busy += i64::from(!self.is_available(&new) && (surge == 0 || old.is_some())),
                (None, None) => busy += i64::from(surge == 0),
                (Some(old), None) if self.is_available(&old) => in_turn.push((name, old)),
                (Some(old), None) => {
                    busy += i64::from(surge == 0);
                    at_once.push((name, old));
                }
            }
        }
        let room = usize::try_from(surge.max(unavailable) - busy).unwrap_or(0);
        for (name, old) in at_once.into_iter().chain(in_turn.into_iter().take(room)) {
            if surge > 0 {
                self.plan.create.push(name.to_owned());
            } else if !old.is_finished() {
                self.plan.delete.push(old);
            }
        }
        self.plan.create.sort();
        self.plan.create.dedup();
    }

    fn next(&self) -> Option<Duration> {
        let available = |pod: &Arc<Pod>| match pod.availability(self.min_ready, self.observed.now) {
            Availability::At(then) => Some(clock::until(self.observed.now, then)),
            _ => None,
        };
        self.observed.pods.iter().filter_map(available).min()
    }

    fn status(&self) -> Value {
        let mut desired = 0;
        let mut current = 0;
        let mut ready = 0;
        let mut available = 0;
        let mut updated = 0;
        let mut misscheduled = 0;
        for (name, fit) in &self.fits {
            let here = self.by_node.get(name).map(Vec::as_slice).unwrap_or_default();
            if !fit.should_run {
                misscheduled += i64::from(!here.is_empty());
                continue;
            }
            desired += 1;
            // Count the older pod until it is gone. Otherwise a node would appear updated while its new pod cannot
            // start.
            let Some(pod) = here.first() else { continue };
            current += 1;
            ready += i64::from(pod.is_ready);
            available += i64::from(self.is_available(pod));
            updated += i64::from(self.is_new(pod));
        }
        let mut status = json!({
            "observedGeneration": meta::generation(self.observed.set),
            "desiredNumberScheduled": desired, "currentNumberScheduled": current, "numberMisscheduled": misscheduled,
            "numberReady": ready, "numberAvailable": available, "numberUnavailable": desired - available,
            "updatedNumberScheduled": updated,
        });
        if let Some(collisions) = self.observed.collisions {
            status["collisionCount"] = collisions.into();
        }
        if let Some(conditions) = self.observed.set["status"].get("conditions") {
            status["conditions"] = conditions.clone();
        }
        status
    }
}

/// Compares two statuses, treating omitted counts as zero.
fn same(new: &Value, old: &Value) -> bool {
    let fields = [
        "observedGeneration",
        "desiredNumberScheduled",
        "currentNumberScheduled",
        "numberMisscheduled",
        "numberReady",
        "numberAvailable",
        "numberUnavailable",
        "updatedNumberScheduled",
        "collisionCount",
    ];
    let count = |status: &Value, field: &str| tree::int_at(status, &[field]).unwrap_or(0);
    !old["desiredNumberScheduled"].is_null() && fields.iter().all(|field| count(new, field) == count(old, field))
}
