//! Node selectors, parsed once to be matched against many nodes; upstream's package `nodeaffinity`.

use std::sync::OnceLock;

use apimachinery::selector::{LabelSelector, Operator, Requirement};
use apimachinery::{Map, tree};
use serde_json::Value;

/// The only key of `matchFields`.
pub const NAME_FIELD: &str = "metadata.name";

/// A NodeSelectorTerm, whose requirements must all be met. An empty or invalid term matches no node.
#[derive(Clone, Debug, Default)]
pub struct NodeSelectorTerm {
    labels: Vec<Requirement>,
    fields: Vec<NameRequirement>,
}

impl NodeSelectorTerm {
    pub fn read(term: &Value) -> Self {
        let labels: Option<_> = tree::items(term, &["matchExpressions"]).iter().map(requirement).collect();
        let fields: Option<_> = tree::items(term, &["matchFields"]).iter().map(NameRequirement::read).collect();
        match (labels, fields) {
            (Some(labels), Some(fields)) => Self { labels, fields },
            // One invalid requirement makes the whole term invalid. It becomes the empty term, which matches no node.
            _ => Self::default(),
        }
    }

    fn is_empty(&self) -> bool {
        self.labels.is_empty() && self.fields.is_empty()
    }

    /// Matches the node with this name and these labels.
    pub fn matches(&self, name: &str, labels: &Map) -> bool {
        !self.is_empty()
            && self.fields.iter().all(|field| field.matches(name))
            && self.labels.iter().all(|requirement| requirement.matches(Some(labels)))
    }

    /// Returns the names of the only nodes that can match, or `None` if the term does not restrict the name to a list.
    pub fn names(&self) -> Option<&[String]> {
        if self.is_empty() {
            return Some(&[]);
        }
        let required = self.fields.iter().find(|field| field.is_in)?;
        Some(std::slice::from_ref(&required.name))
    }
}

fn requirement(expression: &Value) -> Option<Requirement> {
    let operator = match tree::str_at(expression, &["operator"]) {
        "In" => Operator::In,
        "NotIn" => Operator::NotIn,
        "Exists" => Operator::Exists,
        "DoesNotExist" => Operator::DoesNotExist,
        "Gt" => Operator::GreaterThan,
        "Lt" => Operator::LessThan,
        _ => return None,
    };
    let values = tree::items(expression, &["values"]).iter().filter_map(Value::as_str).map(str::to_owned).collect();
    Requirement::new(tree::str_at(expression, &["key"]), operator, values).ok()
}

/// An entry of `matchFields`. A label [`Requirement`] cannot represent such an entry, because a node's name can be
/// longer than a label's value.
#[derive(Clone, Debug)]
struct NameRequirement {
    name: String,
    /// True for the operator `In`, false for `NotIn`.
    is_in: bool,
}

impl NameRequirement {
    fn read(field: &Value) -> Option<Self> {
        match (tree::str_at(field, &["key"]), tree::str_at(field, &["operator"]), tree::items(field, &["values"])) {
            (NAME_FIELD, operator @ ("In" | "NotIn"), [Value::String(name)]) => {
                Some(Self { name: name.clone(), is_in: operator == "In" })
            }
            _ => None,
        }
    }

    fn matches(&self, node_name: &str) -> bool {
        if self.is_in { self.name == node_name } else { self.name != node_name }
    }
}

/// A NodeSelector, which matches a node if at least one of its terms does.
#[derive(Clone, Debug)]
pub struct NodeSelector {
    pub terms: Vec<NodeSelectorTerm>,
}

impl NodeSelector {
    /// Returns `None` if the field is unset. A selector without terms matches no node.
    pub fn read(selector: &Value) -> Option<Self> {
        if !selector.is_object() {
            return None;
        }
        let terms = tree::items(selector, &["nodeSelectorTerms"]).iter().map(NodeSelectorTerm::read);
        Some(Self { terms: terms.collect() })
    }

    pub fn matches(&self, name: &str, labels: &Map) -> bool {
        self.terms.iter().any(|term| term.matches(name, labels))
    }
}

/// A pod's `nodeSelector` and required node affinity, which must both match a node.
#[derive(Clone, Debug)]
pub struct RequiredNodeAffinity {
    labels: LabelSelector,
    pub selector: Option<NodeSelector>,
    id: OnceLock<String>,
}

impl RequiredNodeAffinity {
    /// Reads `spec.nodeSelector` and `spec.affinity.nodeAffinity`.
    pub fn read(node_selector: &Map, node_affinity: &Value) -> Self {
        let selector = NodeSelector::read(&node_affinity["requiredDuringSchedulingIgnoredDuringExecution"]);
        Self { labels: LabelSelector::from_map(node_selector), selector, id: OnceLock::new() }
    }

    /// Returns a string that identifies the requirements: pods with the same requirements get the same string, and a
    /// pod without any gets the empty string. The string is cached, because the scheduler needs it in every scheduling
    /// cycle.
    pub fn id(&self) -> &str {
        if self.is_empty() { "" } else { self.id.get_or_init(|| format!("({}){:?}", self.labels, self.selector)) }
    }

    /// Lists the keys of the labels and fields on which a match depends.
    pub fn keys(&self) -> impl Iterator<Item = &str> {
        let terms = || self.selector.iter().flat_map(|selector| &selector.terms);
        let labels = self.labels.requirements().into_iter().flatten().chain(terms().flat_map(|term| &term.labels));
        let field_keys = terms().flat_map(|term| &term.fields).map(|_| NAME_FIELD);
        labels.map(Requirement::key).chain(field_keys)
    }

    /// Returns true if there are no requirements, so that every node matches.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.selector.is_none() && self.labels.is_empty()
    }

    #[inline]
    pub fn matches(&self, name: &str, labels: &Map) -> bool {
        self.labels.matches(Some(labels))
            && self.selector.as_ref().is_none_or(|selector| selector.matches(name, labels))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn terms_match_labels_and_names() {
        let labels = json!({"zone": "a", "cores": "8"});
        let labels = labels.as_object().unwrap();
        // Columns: a term, and whether it matches the node `n1` with the labels above.
        let cases = [
            (json!({}), false),
            (json!({"matchExpressions": [{"key": "zone", "operator": "In", "values": ["a", "b"]}]}), true),
            (json!({"matchExpressions": [{"key": "zone", "operator": "NotIn", "values": ["a"]}]}), false),
            (json!({"matchExpressions": [{"key": "gpu", "operator": "DoesNotExist"}]}), true),
            (json!({"matchExpressions": [{"key": "cores", "operator": "Gt", "values": ["4"]}]}), true),
            (json!({"matchExpressions": [{"key": "cores", "operator": "Lt", "values": ["8"]}]}), false),
            (json!({"matchExpressions": [{"key": "cores", "operator": "Odd"}]}), false),
            (json!({"matchFields": [{"key": "metadata.name", "operator": "In", "values": ["n1"]}]}), true),
            (json!({"matchFields": [{"key": "metadata.name", "operator": "In", "values": ["n2"]}]}), false),
            // A node name may exceed the 63 characters of a label value.
            (json!({"matchFields": [{"key": "metadata.name", "operator": "NotIn", "values": ["n".repeat(64)]}]}), true),
            // Invalid, because `NotIn` needs at least one value.
            (json!({"matchExpressions": [{"key": "zone", "operator": "NotIn", "values": []}]}), false),
            // Invalid, because `-1` is not a valid label value.
            (json!({"matchExpressions": [{"key": "cores", "operator": "Gt", "values": ["-1"]}]}), false),
        ];
        for (term, expected) in cases {
            assert_eq!(NodeSelectorTerm::read(&term).matches("n1", labels), expected, "{term}");
        }
    }

    #[test]
    fn the_node_selector_and_one_term_must_match() {
        let labels = Map::from_iter([("zone".to_owned(), json!("a"))]);
        let zoned = json!({"matchExpressions": [{"key": "zone", "operator": "Exists"}]});
        // Columns: the zone in the pod's `nodeSelector`, its required affinity, and whether a node in zone `a` matches.
        for (zone, required, expected) in [
            ("a", Value::Null, true),
            ("a", json!({}), false),
            ("a", json!({"nodeSelectorTerms": [{}, zoned]}), true),
            ("b", json!({"nodeSelectorTerms": [zoned]}), false),
        ] {
            let selector = Map::from_iter([("zone".to_owned(), json!(zone))]);
            let affinity = json!({"requiredDuringSchedulingIgnoredDuringExecution": required});
            assert_eq!(RequiredNodeAffinity::read(&selector, &affinity).matches("n", &labels), expected, "{required}");
        }
    }
}
