//! Parsed selectors, taints and tolerations.

use apimachinery::selector::{LabelSelector, Operator, Requirement};
use apimachinery::tree;
use serde_json::{Value, json};

use crate::objects::{Labels, PodSpec};

pub fn label<'a>(labels: &'a Labels, key: &str) -> Option<&'a str> {
    labels.get(key)?.as_str()
}

/// A parsed NodeSelectorTerm, whose requirements must all be met.
#[derive(Clone, Debug)]
pub struct NodeSelectorTerm {
    labels: Vec<Requirement>,
    fields: Vec<Requirement>,
    /// Set if the term is empty or invalid: it matches no node.
    matches_nothing: bool,
}

const NAME_FIELD: &str = "metadata.name";

impl NodeSelectorTerm {
    pub fn read(term: &Value) -> NodeSelectorTerm {
        let read = |list: &[Value]| -> Option<Vec<Requirement>> { list.iter().map(requirement).collect() };
        let (labels, fields) =
            (read(tree::items(term, &["matchExpressions"])), read(tree::items(term, &["matchFields"])));
        let is_invalid = labels.is_none() || fields.is_none();
        let (labels, fields) = (labels.unwrap_or_default(), fields.unwrap_or_default());
        NodeSelectorTerm { matches_nothing: is_invalid || labels.is_empty() && fields.is_empty(), labels, fields }
    }

    /// Tells whether a node with this name and these labels matches.
    pub fn matches(&self, name: &str, labels: &Labels) -> bool {
        if self.matches_nothing {
            return false;
        }
        let fields = || json!({NAME_FIELD: name});
        self.labels.iter().all(|r| r.matches(Some(labels)))
            && (self.fields.is_empty() || self.fields.iter().all(|r| r.matches(fields().as_object())))
    }

    /// Names the only nodes that can match, if the term selects by metadata.name.
    pub fn names(&self) -> Option<&[String]> {
        let by_name = |r: &&Requirement| r.key() == NAME_FIELD && r.operator() == Operator::In;
        if self.matches_nothing { Some(&[]) } else { self.fields.iter().find(by_name).map(Requirement::values) }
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

/// A pod's nodeSelector and required node affinity; upstream's `nodeaffinity.RequiredNodeAffinity`.
#[derive(Clone, Debug)]
pub struct RequiredNodeAffinity {
    selector: LabelSelector,
    /// Alternatives, of which one must match; `None` if the pod has no required node affinity.
    pub terms: Option<Vec<NodeSelectorTerm>>,
    /// Identifies the requirements: equal ones share counts in the topology index.
    pub id: String,
}

impl RequiredNodeAffinity {
    pub fn read(spec: &PodSpec) -> RequiredNodeAffinity {
        let terms = tree::at(
            &spec.affinity,
            &["nodeAffinity", "requiredDuringSchedulingIgnoredDuringExecution", "nodeSelectorTerms"],
        )
        .and_then(Value::as_array);
        let id = match (spec.node_selector.is_empty(), terms) {
            (true, None) => String::new(),
            _ => format!("{:?}{terms:?}", spec.node_selector),
        };
        RequiredNodeAffinity {
            selector: LabelSelector::from_map(&spec.node_selector),
            terms: terms.map(|terms| terms.iter().map(NodeSelectorTerm::read).collect()),
            id,
        }
    }

    /// Tells whether there are no requirements, so that every node matches.
    pub fn is_empty(&self) -> bool {
        self.terms.is_none() && self.selector.is_empty()
    }

    pub fn matches(&self, name: &str, labels: &Labels) -> bool {
        self.selector.matches(Some(labels))
            && self.terms.as_ref().is_none_or(|terms| terms.iter().any(|term| term.matches(name, labels)))
    }
}

/// Parses the preferred node affinity into terms with their weights.
pub fn read_preferred_node_affinity(spec: &PodSpec) -> Vec<(i64, NodeSelectorTerm)> {
    let preferred =
        tree::items(&spec.affinity, &["nodeAffinity", "preferredDuringSchedulingIgnoredDuringExecution"]).iter();
    preferred.map(|p| (tree::int_at(p, &["weight"]).unwrap_or(0), NodeSelectorTerm::read(&p["preference"]))).collect()
}

/// Parses a label selector together with matchLabelKeys and mismatchLabelKeys, whose values come from the pod's own
/// labels. An invalid selector selects nothing.
pub fn selector_with(
    selector: &Value,
    match_label_keys: &[Value],
    mismatch_label_keys: &[Value],
    own_labels: &Labels,
) -> LabelSelector {
    let mut selector = selector.clone();
    let mut expressions = tree::items(&selector, &["matchExpressions"]).to_vec();
    for (keys, operator) in [(match_label_keys, "In"), (mismatch_label_keys, "NotIn")] {
        for key in keys.iter().filter_map(Value::as_str) {
            if let Some(value) = label(own_labels, key) {
                expressions.push(json!({"key": key, "operator": operator, "values": [value]}));
            }
        }
    }
    if !expressions.is_empty() {
        selector["matchExpressions"] = expressions.into();
    }
    LabelSelector::from_object(&selector).unwrap_or_else(|_| LabelSelector::nothing())
}

/// Formats a selector as an identifier that is equal for equal selectors.
pub fn selector_id(selector: &LabelSelector) -> String {
    // A selector of nothing and one of everything both print as the empty string.
    if selector.requirements().is_none() { "nothing".to_owned() } else { format!("({selector})") }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Taint {
    pub key: String,
    pub value: String,
    pub effect: String,
}

impl Taint {
    pub fn read(taint: &Value) -> Taint {
        Taint {
            key: tree::str_at(taint, &["key"]).to_owned(),
            value: tree::str_at(taint, &["value"]).to_owned(),
            effect: tree::str_at(taint, &["effect"]).to_owned(),
        }
    }

    /// Tells whether the taint keeps new pods without a toleration away; PreferNoSchedule does not.
    pub fn prevents_scheduling(&self) -> bool {
        self.effect == "NoSchedule" || self.effect == "NoExecute"
    }
}

#[derive(Clone, Debug)]
pub struct Toleration {
    key: String,
    exists: bool,
    value: String,
    effect: String,
}

impl Toleration {
    pub fn read(toleration: &Value) -> Toleration {
        Toleration {
            key: tree::str_at(toleration, &["key"]).to_owned(),
            exists: tree::str_at(toleration, &["operator"]) == "Exists",
            value: tree::str_at(toleration, &["value"]).to_owned(),
            effect: tree::str_at(toleration, &["effect"]).to_owned(),
        }
    }

    /// Tells whether a taint is tolerated. An empty key with operator Exists matches every taint, an empty effect all
    /// effects.
    pub fn tolerates(&self, taint: &Taint) -> bool {
        (self.effect.is_empty() || self.effect == taint.effect)
            && (self.key == taint.key || self.key.is_empty() && self.exists)
            && (self.exists || self.value == taint.value)
    }
}

/// Tells whether all taints that prevent scheduling are tolerated.
pub fn tolerates_taints(tolerations: &[Toleration], taints: &[Taint]) -> bool {
    let is_tolerated = |taint: &Taint| tolerations.iter().any(|toleration| toleration.tolerates(taint));
    taints.iter().filter(|taint| taint.prevents_scheduling()).all(is_tolerated)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn terms_match_labels_and_names() {
        let labels = json!({"zone": "a", "cores": "8"});
        let labels = labels.as_object().unwrap();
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
        ];
        for (term, expected) in cases {
            assert_eq!(NodeSelectorTerm::read(&term).matches("n1", labels), expected, "{term}");
        }
    }

    #[test]
    fn tolerations() {
        let taint = Taint { key: "k".to_owned(), value: "v".to_owned(), effect: "NoSchedule".to_owned() };
        let cases = [
            (json!({"operator": "Exists"}), true),
            (json!({"key": "k", "operator": "Exists"}), true),
            (json!({"key": "k", "value": "v"}), true),
            (json!({"key": "k", "operator": "Equal", "value": "w"}), false),
            (json!({"key": "k", "operator": "Exists", "effect": "NoExecute"}), false),
            (json!({"key": "other", "operator": "Exists"}), false),
            (json!({"value": "v"}), false),
        ];
        for (toleration, expected) in cases {
            assert_eq!(Toleration::read(&toleration).tolerates(&taint), expected, "{toleration}");
        }
    }
}
