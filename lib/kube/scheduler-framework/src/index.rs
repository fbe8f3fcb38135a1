//! Topology index: counts of assigned pods per topology domain, updated with every change, so that the cost of a
//! decision does not grow with the number of pods.
//!
//! The index has two parts. [`DomainCounts`] serves the constraints of the pod being scheduled, by counting the
//! matching pods in each domain. [`ExistingTerms`] records the affinity terms of assigned pods and the domains in which
//! each term applies.
//!
//! A *topology domain* is the set of nodes that have the same value for a label, such as one zone. A *slot* is the
//! index of a node in the scheduler cache. A *query* says which pods to count, on which nodes, and by which label. A
//! *decision* is one attempt to schedule a pod. Updates take a `sign`, which is 1 to add and -1 to remove.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use crate::node::{Node, NodeInfo};
use crate::pod::Pod;
use crate::selectors::label;
use crate::spec::Spec;
use crate::topology::{CountQuery, NamespaceLabels, PodAffinityTerm, PodMatcher};

/// The maximum number of queries that are kept up to date. Beyond this, the least recently used queries are dropped,
/// and are recounted when they are needed again.
const MAX_QUERIES: usize = 128;

/// The numbers of nodes and of matching pods in one domain.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Tally {
    nodes: usize,
    pods: i64,
}

/// The current result of a [`CountQuery`].
#[derive(Debug)]
pub struct DomainCounts {
    query: Arc<CountQuery>,
    domains: HashMap<Box<str>, Tally>,
    /// A histogram that maps a number of pods to how many domains have that number. Its first key is the minimum.
    domains_by_pods: BTreeMap<i64, usize>,
    total: i64,
    /// Value of [`TopologyIndex::clock`] at the last use.
    last_used: u64,
}

impl DomainCounts {
    pub fn pods_in(&self, domain: &str) -> i64 {
        self.domains.get(domain).map_or(0, |tally| tally.pods)
    }

    /// Pods in all domains together.
    pub fn total(&self) -> i64 {
        self.total
    }

    pub fn num_domains(&self) -> usize {
        self.domains.len()
    }

    /// Returns the smallest number of matching pods in any domain, or 0 if there are no domains. Topology spreading
    /// calls this number the "global minimum".
    pub fn min(&self) -> i64 {
        self.domains_by_pods.first_key_value().map_or(0, |(pods, _)| *pods)
    }

    /// Adds numbers of nodes and pods, which may be negative, to the node's domain.
    fn add(&mut self, node: &Node, nodes: isize, pods: i64) {
        // If the query ignores empty domains, count one node per pod, so that a domain is removed with its last pod.
        let nodes = if self.query.has_empty_domains { nodes } else { pods.try_into().unwrap_or_default() };
        if (nodes, pods) == (0, 0) {
            return;
        }
        let Some(domain) = label(&node.labels, &self.query.topology_key) else { return };
        // Try `get_mut` first, because `entry` has to allocate the key.
        let tally = match self.domains.get_mut(domain) {
            Some(tally) => tally,
            None => self.domains.entry(domain.into()).or_default(),
        };
        // Take the domain out of the histogram, and put it back below with its new number of pods.
        if tally.nodes > 0 {
            decrement(&mut self.domains_by_pods, tally.pods);
        }
        tally.nodes = tally.nodes.saturating_add_signed(nodes);
        tally.pods += pods;
        self.total += pods;
        if tally.nodes > 0 {
            *self.domains_by_pods.entry(tally.pods).or_default() += 1;
        } else {
            self.domains.remove(domain);
        }
    }

    fn counts_node(&self, node: &Node) -> bool {
        self.query.nodes.matches(&node.name, &node.labels, &node.taints)
    }

    fn counts_pod(&self, pod: &Pod, namespace_labels: NamespaceLabels<'_>) -> bool {
        let Spec { namespace, labels, .. } = &*pod.spec;
        self.query.pods.matches(namespace, labels, pod.terminating, namespace_labels)
    }

    fn pods_on(&self, info: &NodeInfo, namespace_labels: NamespaceLabels<'_>) -> i64 {
        let pods = info.pods.iter().filter(|pod| self.counts_pod(pod, namespace_labels)).count();
        i64::try_from(pods).unwrap_or(i64::MAX)
    }

    fn update_node(&mut self, info: &NodeInfo, sign: i64, namespace_labels: NamespaceLabels<'_>) {
        if self.counts_node(&info.node) {
            self.add(&info.node, if sign > 0 { 1 } else { -1 }, sign * self.pods_on(info, namespace_labels));
        }
    }
}

fn decrement(domains_by_pods: &mut BTreeMap<i64, usize>, pods: i64) {
    if let Some(count) = domains_by_pods.get_mut(&pods) {
        *count -= 1;
        if *count == 0 {
            domains_by_pods.remove(&pods);
        }
    }
}

/// The role of an assigned pod's affinity term towards the pod being scheduled.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum TermKind {
    /// Keeps matching pods out of its domains.
    RequiredAntiAffinity,
    /// Attracts matching pods by hardPodAffinityWeight.
    RequiredAffinity,
    /// Attracts matching pods by the term's weight, which is negative for anti-affinity.
    Preferred,
}

/// An affinity term that assigned pods have, with the domains in which it applies.
#[derive(Debug)]
pub struct ExistingTerm {
    pub term: Arc<PodAffinityTerm>,
    /// Sum of weights by domain; for required terms each pod weighs 1.
    pub domains: HashMap<Box<str>, i64>,
    /// The number of pods that have this term, including pods on nodes that lack the topology label.
    pods: usize,
}

/// The affinity terms of all assigned pods. A term that selects exactly one namespace is stored under that namespace,
/// and all other terms are stored under the empty name.
#[derive(Debug, Default)]
pub struct ExistingTerms(HashMap<Box<str>, Terms>);

/// Affinity terms by kind and term ID, so that equal terms of different pods share one entry.
type Terms = HashMap<(TermKind, Arc<str>), ExistingTerm>;

impl ExistingTerms {
    /// Returns the terms of one kind that may select pods of this namespace.
    pub fn of_kind(&self, kind: TermKind, namespace: &str) -> impl Iterator<Item = &ExistingTerm> {
        let term_maps = [self.0.get(namespace), self.0.get("")].into_iter().flatten();
        term_maps.flatten().filter(move |((term_kind, _id), _)| *term_kind == kind).map(|(_, existing)| existing)
    }

    fn update_pod(&mut self, pod: &Pod, node: &Node, sign: i64) {
        let Spec { pod_affinity, pod_anti_affinity, .. } = &*pod.spec;
        let repelling = pod_anti_affinity.required.iter().map(|term| (TermKind::RequiredAntiAffinity, 1, term));
        let attracting = pod_affinity.required.iter().map(|term| (TermKind::RequiredAffinity, 1, term));
        let near = pod_affinity.preferred.iter().map(|(weight, term)| (TermKind::Preferred, *weight, term));
        let away = pod_anti_affinity.preferred.iter().map(|(weight, term)| (TermKind::Preferred, -*weight, term));
        for (kind, weight, term) in repelling.chain(attracting).chain(near).chain(away) {
            let id = (kind, Arc::clone(&term.id));
            let new = || ExistingTerm { term: Arc::clone(term), domains: HashMap::new(), pods: 0 };
            let namespace = term.only_namespace().unwrap_or_default();
            let terms = self.0.entry(namespace.into()).or_default();
            let existing = terms.entry(id.clone()).or_insert_with(new);
            existing.pods = existing.pods.saturating_add_signed(if sign > 0 { 1 } else { -1 });
            if let Some(domain) = label(&node.labels, &term.topology_key) {
                let sum = existing.domains.entry(domain.into()).or_default();
                *sum += sign * weight;
                if *sum == 0 {
                    existing.domains.remove(domain);
                }
            }
            if existing.pods == 0 {
                terms.remove(&id);
            }
            if terms.is_empty() {
                self.0.remove(namespace);
            }
        }
    }
}

/// The nodes that run replicas of each [`Spec`], by namespace and by the memory address of the shared spec. A new query
/// uses this to visit only the relevant nodes instead of all pods.
#[derive(Debug, Default)]
struct Placements(HashMap<Box<str>, HashMap<usize, Placement>>);

#[derive(Debug)]
struct Placement {
    spec: Arc<Spec>,
    pods_by_slot: HashMap<usize, i64>,
}

impl Placements {
    fn update(&mut self, spec: &Arc<Spec>, slot: usize, sign: i64) {
        let namespace = spec.namespace.as_str();
        let specs = match self.0.get_mut(namespace) {
            Some(specs) => specs,
            None => self.0.entry(namespace.into()).or_default(),
        };
        let address = Arc::as_ptr(spec).addr();
        let new = || Placement { spec: Arc::clone(spec), pods_by_slot: HashMap::new() };
        let slots = &mut specs.entry(address).or_insert_with(new).pods_by_slot;
        let pods = slots.entry(slot).or_default();
        *pods += sign;
        if *pods == 0 {
            slots.remove(&slot);
        }
        if slots.is_empty() {
            specs.remove(&address);
        }
        if specs.is_empty() {
            self.0.remove(namespace);
        }
    }

    /// Returns the nodes that may have matching pods.
    fn slots(&self, pods: &PodMatcher, namespace_labels: NamespaceLabels<'_>) -> BTreeSet<usize> {
        let namespaces: Vec<_> = match pods.only_namespace() {
            Some(namespace) => self.0.get(namespace).into_iter().collect(),
            None => self.0.values().collect(),
        };
        let all = namespaces.into_iter().flat_map(HashMap::values);
        // The shared spec does not say which replicas are terminating, so assume that none is. This assumption may add
        // needless nodes to the result, but never omits a node.
        let is_terminating = false;
        let matching = all.filter(|placed| {
            pods.matches(&placed.spec.namespace, &placed.spec.labels, is_terminating, namespace_labels)
        });
        matching.flat_map(|placement| placement.pods_by_slot.keys().copied()).collect()
    }
}

/// The counts of all maintained queries, and the affinity terms of assigned pods.
#[derive(Debug, Default)]
pub struct TopologyIndex {
    counts: HashMap<Arc<str>, DomainCounts>,
    placements: Placements,
    /// The affinity terms of assigned pods.
    pub terms: ExistingTerms,
    /// A logical clock that each call of [`TopologyIndex::ensure`] advances. It identifies the least recently used
    /// queries.
    clock: u64,
}

impl TopologyIndex {
    /// Returns the counts of a query that was passed to [`TopologyIndex::ensure`] for this decision.
    pub fn get(&self, query: &CountQuery) -> Option<&DomainCounts> {
        self.counts.get(&query.id)
    }

    /// Computes the counts of those queries that the index does not maintain yet.
    pub fn ensure(&mut self, queries: &[Arc<CountQuery>], nodes: &[NodeInfo], namespace_labels: NamespaceLabels<'_>) {
        self.clock += 1;
        for query in queries {
            if let Some(known) = self.counts.get_mut(&query.id) {
                known.last_used = self.clock;
                continue;
            }
            let mut counts = self.without_pods(query, nodes);
            let slots = self.placements.slots(&query.pods, namespace_labels);
            for info in slots.iter().map(|slot| &nodes[*slot]) {
                if info.exists && counts.counts_node(&info.node) {
                    counts.add(&info.node, 0, counts.pods_on(info, namespace_labels));
                }
            }
            self.counts.insert(Arc::clone(&query.id), counts);
        }
        self.evict();
    }

    /// Returns a query's result for a cluster without pods. Most workloads spread over the same domains, so the domains
    /// can usually be copied from another query instead of scanning every node.
    fn without_pods(&self, query: &Arc<CountQuery>, nodes: &[NodeInfo]) -> DomainCounts {
        let mut counts = DomainCounts {
            query: Arc::clone(query),
            domains: HashMap::new(),
            domains_by_pods: BTreeMap::new(),
            total: 0,
            last_used: self.clock,
        };
        if !query.has_empty_domains {
            return counts;
        }
        // Queries have the same `domains_id` if they differ only in which pods they count.
        if let Some(other) = self.counts.values().find(|other| other.query.domains_id == query.domains_id) {
            counts.domains.clone_from(&other.domains);
            for tally in counts.domains.values_mut() {
                tally.pods = 0;
            }
            if other.num_domains() > 0 {
                // All domains have 0 pods.
                counts.domains_by_pods.insert(0, other.num_domains());
            }
            return counts;
        }
        for info in nodes {
            if info.exists && counts.counts_node(&info.node) {
                counts.add(&info.node, 1, 0);
            }
        }
        counts
    }

    /// Drops the least recently used counts, except for those that the current decision needs.
    fn evict(&mut self) {
        let excess = self.counts.len().saturating_sub(MAX_QUERIES);
        if excess > 0 {
            let idle = self.counts.iter().filter(|(_, counts)| counts.last_used < self.clock);
            let mut idle: Vec<(u64, Arc<str>)> = idle.map(|(id, c)| (c.last_used, Arc::clone(id))).collect();
            idle.sort();
            for (_, id) in idle.iter().take(excess) {
                self.counts.remove(id);
            }
        }
    }

    /// Adds or removes a node with all of its pods.
    pub fn update_node(&mut self, info: &NodeInfo, sign: i64, namespace_labels: NamespaceLabels<'_>) {
        if !info.exists {
            return;
        }
        for counts in self.counts.values_mut() {
            counts.update_node(info, sign, namespace_labels);
        }
        for pod in info.pods.iter().filter(|pod| pod.spec.has_affinity_terms()) {
            self.terms.update_pod(pod, &info.node, sign);
        }
    }

    /// Adds or removes a pod on a node.
    pub fn update_pod(
        &mut self,
        pod: &Pod,
        slot: usize,
        info: &NodeInfo,
        sign: i64,
        namespace_labels: NamespaceLabels<'_>,
    ) {
        self.placements.update(&pod.spec, slot, sign);
        // A pod can be assigned to a Node that does not exist. `update_node` counts it when that Node appears.
        if !info.exists {
            return;
        }
        for counts in self.counts.values_mut() {
            if counts.counts_pod(pod, namespace_labels) && counts.counts_node(&info.node) {
                counts.add(&info.node, 0, sign);
            }
        }
        if pod.spec.has_affinity_terms() {
            self.terms.update_pod(pod, &info.node, sign);
        }
    }

    /// Drops the counts that depend on namespace labels. Call this when the labels of a namespace change.
    pub fn invalidate_namespace_selectors(&mut self) {
        self.counts.retain(|_, counts| match &counts.query.pods {
            PodMatcher::AffinityTerms(terms) => !terms.iter().any(PodAffinityTerm::selects_namespaces),
            PodMatcher::Selectors { .. } => true,
        });
    }
}
