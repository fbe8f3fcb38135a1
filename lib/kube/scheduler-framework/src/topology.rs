//! Parses the constraints of a pod that depend on where other pods run: topology spread constraints, and pod affinity
//! and anti-affinity terms.
//!
//! Both kinds of constraint need to know how many matching pods there are per topology domain. A [`CountQuery`]
//! describes such a count; the [topology index](crate::index) keeps it up to date.
//!
//! A *topology domain* is the set of nodes that have the same value for the label named by `topologyKey`.

use std::fmt::Write;
use std::sync::Arc;

use apimachinery::selector::LabelSelector;
use apimachinery::tree;
use base64::prelude::{BASE64_STANDARD, Engine};
use component_helpers::node_affinity::RequiredNodeAffinity;
use component_helpers::taints::{Taint, Toleration, tolerates_taints};
use serde_json::Value;
use sha2::{Digest, Sha256};

use crate::objects::Labels;
use crate::selectors::{self, selector_id};

/// Looks up the labels of a namespace.
pub type NamespaceLabels<'a> = &'a dyn Fn(&str) -> Option<Arc<Labels>>;

/// The pods that a [`CountQuery`] counts.
#[derive(Clone, Debug)]
pub enum PodMatcher {
    /// Pods that match every one of the terms.
    AffinityTerms(Arc<[PodAffinityTerm]>),
    /// Pods of one namespace that match all selectors and are not terminating.
    Selectors { namespace: String, selectors: Vec<LabelSelector> },
}

impl PodMatcher {
    pub fn matches(
        &self,
        namespace: &str,
        labels: &Labels,
        is_terminating: bool,
        namespace_labels: NamespaceLabels<'_>,
    ) -> bool {
        match self {
            PodMatcher::AffinityTerms(terms) => {
                terms.iter().all(|term| term.matches(namespace, labels, namespace_labels))
            }
            PodMatcher::Selectors { namespace: wanted, selectors } => {
                !is_terminating && namespace == wanted && selectors.iter().all(|s| s.matches(Some(labels)))
            }
        }
    }

    /// Returns the namespace of all matching pods, if it is sure to be a single one.
    pub fn only_namespace(&self) -> Option<&str> {
        match self {
            PodMatcher::AffinityTerms(terms) => terms.iter().find_map(PodAffinityTerm::only_namespace),
            PodMatcher::Selectors { namespace, .. } => Some(namespace),
        }
    }

    fn id(&self) -> String {
        match self {
            PodMatcher::AffinityTerms(terms) => terms.iter().map(|term| format!("{}&", term.id)).collect(),
            PodMatcher::Selectors { namespace, selectors } => {
                let selectors: String = selectors.iter().map(selector_id).collect();
                format!("{namespace}/{selectors}")
            }
        }
    }
}

/// The nodes whose pods a [`CountQuery`] counts; a node must meet all conditions.
#[derive(Clone, Debug, Default)]
pub struct NodeMatcher {
    /// Label keys that the node must have.
    pub topology_keys: Arc<[String]>,
    /// The pod's node affinity, if nodeAffinityPolicy is Honor.
    pub node_affinity: Option<Arc<RequiredNodeAffinity>>,
    /// The pod's tolerations, if nodeTaintsPolicy is Honor.
    pub tolerations: Option<Arc<[Toleration]>>,
}

impl NodeMatcher {
    pub fn matches(&self, name: &str, labels: &Labels, taints: &[Taint]) -> bool {
        self.topology_keys.iter().all(|key| labels.contains_key(key))
            && self.node_affinity.as_ref().is_none_or(|affinity| affinity.matches(name, labels))
            && self.tolerations.as_ref().is_none_or(|tolerations| tolerates_taints(tolerations, taints))
    }
}

/// A count of assigned pods per topology domain.
#[derive(Clone, Debug)]
pub struct CountQuery {
    /// Identifies the query: equal queries share one count.
    pub id: Arc<str>,
    /// Identifies the set of domains. Queries that differ only in `pods` have the same value.
    pub domains_id: Arc<str>,
    /// Node label whose values are the domains.
    pub topology_key: String,
    pub pods: PodMatcher,
    pub nodes: NodeMatcher,
    /// Set if domains without matching pods are tracked too. A hard spread constraint needs them, because it measures
    /// the skew against the emptiest domain. Finding those domains may require a scan of all nodes.
    pub has_empty_domains: bool,
}

impl CountQuery {
    pub fn new(topology_key: String, pods: PodMatcher, nodes: NodeMatcher, has_empty_domains: bool) -> CountQuery {
        let affinity = nodes.node_affinity.as_ref().map_or("", |affinity| affinity.id());
        let tolerations = nodes.tolerations.as_ref().map(|t| format!("{t:?}")).unwrap_or_default();
        let keys = &nodes.topology_keys;
        let domains_id = digest(&format!("{topology_key}|{keys:?}|{affinity}|{tolerations}|{has_empty_domains}"));
        let id = digest(&format!("{domains_id}|{}", pods.id()));
        CountQuery { id, domains_id, topology_key, pods, nodes, has_empty_domains }
    }

    /// Counts the pods that match all of the terms.
    pub fn for_terms(terms: Arc<[PodAffinityTerm]>, topology_key: &str) -> CountQuery {
        let has_empty_domains = false;
        let pods = PodMatcher::AffinityTerms(terms);
        CountQuery::new(topology_key.to_owned(), pods, NodeMatcher::default(), has_empty_domains)
    }
}

/// Hashes an identifier. Unhashed identifiers would repeat large parts of a pod spec for each of its terms.
fn digest(id: &str) -> Arc<str> {
    BASE64_STANDARD.encode(Sha256::digest(id)).into()
}

/// A parsed TopologySpreadConstraint of a pod, or a default one.
#[derive(Clone, Debug)]
pub struct TopologySpreadConstraint {
    pub max_skew: i64,
    pub topology_key: String,
    /// Set if whenUnsatisfiable is DoNotSchedule; otherwise the constraint only affects scores.
    pub is_hard: bool,
    /// If fewer domains than this exist, the skew is computed as if the emptiest domain had 0 pods.
    pub min_domains: i64,
    /// Set if the selector matches the pod that has the constraint.
    pub matches_self: bool,
    /// Matching pods per domain.
    pub count: Arc<CountQuery>,
}

impl TopologySpreadConstraint {
    /// Tells whether pods with these labels count towards the skew.
    pub fn selects(&self, labels: &Labels) -> bool {
        match &self.count.pods {
            PodMatcher::Selectors { selectors, .. } => selectors.iter().all(|selector| selector.matches(Some(labels))),
            PodMatcher::AffinityTerms(_) => false,
        }
    }
}

/// Parses spec.topologySpreadConstraints of a pod with these labels, node affinity and tolerations.
pub fn read_spread_constraints(
    constraints: &[Value],
    namespace: &str,
    labels: &Labels,
    node_affinity: &Arc<RequiredNodeAffinity>,
    tolerations: &Arc<[Toleration]>,
) -> Vec<TopologySpreadConstraint> {
    let is_hard = |c: &Value| tree::str_at(c, &["whenUnsatisfiable"]) != "ScheduleAnyway";
    // A node counts for a hard constraint only if it has the topology keys of all hard constraints. Likewise, it counts
    // for a soft constraint only if it has the keys of all soft constraints.
    let topology_keys = |hard: bool| -> Arc<[String]> {
        constraints
            .iter()
            .filter(|c| is_hard(c) == hard)
            .map(|c| tree::str_at(c, &["topologyKey"]).to_owned())
            .collect()
    };
    let hard_keys = topology_keys(true);
    let soft_keys = topology_keys(false);
    let read = |constraint: &Value| {
        let match_label_keys = tree::items(constraint, &["matchLabelKeys"]);
        let selector = selectors::selector_with(&constraint["labelSelector"], match_label_keys, &[], labels);
        let topology_key = tree::str_at(constraint, &["topologyKey"]).to_owned();
        let is_hard = is_hard(constraint);
        let honor_affinity = tree::str_at(constraint, &["nodeAffinityPolicy"]) != "Ignore";
        let honor_taints = tree::str_at(constraint, &["nodeTaintsPolicy"]) == "Honor";
        let nodes = NodeMatcher {
            topology_keys: Arc::clone(if is_hard { &hard_keys } else { &soft_keys }),
            node_affinity: (honor_affinity && !node_affinity.is_empty()).then(|| Arc::clone(node_affinity)),
            tolerations: honor_taints.then(|| Arc::clone(tolerations)),
        };
        let matches_self = selector.matches(Some(labels));
        let pods = PodMatcher::Selectors { namespace: namespace.to_owned(), selectors: vec![selector] };
        let has_empty_domains = is_hard;
        TopologySpreadConstraint {
            max_skew: tree::int_at(constraint, &["maxSkew"]).unwrap_or(1),
            is_hard,
            min_domains: tree::int_at(constraint, &["minDomains"]).unwrap_or(1),
            matches_self,
            count: Arc::new(CountQuery::new(topology_key.clone(), pods, nodes, has_empty_domains)),
            topology_key,
        }
    };
    constraints.iter().map(read).collect()
}

/// A parsed PodAffinityTerm, of affinity or anti-affinity.
#[derive(Clone, Debug)]
pub struct PodAffinityTerm {
    pub topology_key: String,
    selector: LabelSelector,
    namespaces: Vec<String>,
    namespace_selector: Option<LabelSelector>,
    /// Identifies the term: equal terms of different pods are indexed once.
    pub id: Arc<str>,
    /// The query that counts the matching pods per domain. The query contains a copy of this term. To end the
    /// recursion, `count` is `None` in the copy. It is `Some` everywhere else.
    pub count: Option<Arc<CountQuery>>,
}

impl PodAffinityTerm {
    fn read(term: &Value, namespace: &str, labels: &Labels) -> PodAffinityTerm {
        let mut namespaces: Vec<String> =
            tree::items(term, &["namespaces"]).iter().filter_map(Value::as_str).map(str::to_owned).collect();
        let namespace_selector = match &term["namespaceSelector"] {
            Value::Null => None,
            selector => Some(LabelSelector::from_object(selector).unwrap_or_else(|_| LabelSelector::nothing())),
        };
        if namespaces.is_empty() && namespace_selector.is_none() {
            namespaces.push(namespace.to_owned());
        }
        // Sort, so that the order of the namespaces does not affect the ID.
        namespaces.sort();
        let match_keys = tree::items(term, &["matchLabelKeys"]);
        let mismatch_keys = tree::items(term, &["mismatchLabelKeys"]);
        let selector = selectors::selector_with(&term["labelSelector"], match_keys, mismatch_keys, labels);
        let topology_key = tree::str_at(term, &["topologyKey"]).to_owned();
        let mut id = format!("{topology_key}|{}|{namespaces:?}", selector_id(&selector));
        if let Some(selector) = &namespace_selector {
            // Writing to a String cannot fail.
            let _ = write!(id, "|{}", selector_id(selector));
        }
        let id = digest(&id);
        let mut term = PodAffinityTerm { topology_key, selector, namespaces, namespace_selector, id, count: None };
        term.count = Some(Arc::new(CountQuery::for_terms(Arc::new([term.clone()]), &term.topology_key)));
        term
    }

    /// Returns the term's namespace, unless it has several or selects them by labels.
    pub fn only_namespace(&self) -> Option<&str> {
        match (&self.namespaces[..], &self.namespace_selector) {
            ([namespace], None) => Some(namespace),
            _ => None,
        }
    }

    /// Tells whether the result of [`PodAffinityTerm::matches`] depends on labels of namespaces.
    pub fn selects_namespaces(&self) -> bool {
        self.namespace_selector.as_ref().is_some_and(|selector| !selector.is_empty())
    }

    /// Tells whether the term selects a pod with these labels in this namespace.
    pub fn matches(&self, namespace: &str, labels: &Labels, namespace_labels: NamespaceLabels<'_>) -> bool {
        let in_namespace = self.namespaces.iter().any(|name| name == namespace)
            || self.namespace_selector.as_ref().is_some_and(|selector| {
                selector.is_empty() || selector.matches(namespace_labels(namespace).as_deref())
            });
        in_namespace && self.selector.matches(Some(labels))
    }
}

/// A pod's podAffinity or podAntiAffinity.
#[derive(Clone, Debug, Default)]
pub struct PodAffinity {
    pub required: Vec<Arc<PodAffinityTerm>>,
    /// Preferred terms with their weights.
    pub preferred: Vec<(i64, Arc<PodAffinityTerm>)>,
    /// One query for each required term. Each query counts the pods that match all required terms at once, grouped by
    /// the topology key of its own term.
    pub all_required: Vec<Arc<CountQuery>>,
}

impl PodAffinity {
    /// Parses podAffinity or podAntiAffinity of a pod with these labels.
    pub fn read(affinity: &Value, namespace: &str, labels: &Labels) -> PodAffinity {
        let required = tree::items(affinity, &["requiredDuringSchedulingIgnoredDuringExecution"]).iter();
        let preferred = tree::items(affinity, &["preferredDuringSchedulingIgnoredDuringExecution"]).iter();
        let required: Vec<Arc<PodAffinityTerm>> =
            required.map(|term| Arc::new(PodAffinityTerm::read(term, namespace, labels))).collect();
        let all: Arc<[PodAffinityTerm]> = required.iter().map(|term| PodAffinityTerm::clone(term)).collect();
        let count_all =
            |term: &Arc<PodAffinityTerm>| Arc::new(CountQuery::for_terms(Arc::clone(&all), &term.topology_key));
        let all_required = required.iter().map(count_all).collect();
        let read = |weighted: &Value| {
            let term = PodAffinityTerm::read(&weighted["podAffinityTerm"], namespace, labels);
            (tree::int_at(weighted, &["weight"]).unwrap_or(0), Arc::new(term))
        };
        PodAffinity { required, preferred: preferred.map(read).collect(), all_required }
    }

    pub fn is_empty(&self) -> bool {
        self.required.is_empty() && self.preferred.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_queries_of_a_pod_share_its_terms() {
        let terms: Value = (0..200).map(|n| serde_json::json!({"topologyKey": format!("k{n}")})).collect();
        let affinity = serde_json::json!({"requiredDuringSchedulingIgnoredDuringExecution": terms});
        let queries = PodAffinity::read(&affinity, "n", &Labels::default()).all_required;
        // All 200 queries point to one list of terms, and each ID is a short hash, so memory does not grow
        // quadratically.
        assert!(matches!(&queries[0].pods, PodMatcher::AffinityTerms(terms) if Arc::strong_count(terms) == 200));
        assert!(queries[0].id.len() < 64 && queries[0].id != queries[1].id);
    }
}
