//! Labels and label selectors. Every node holds the labels of all pods, and as a map those of one pod take a kilobyte.

use std::collections::BTreeMap;

use serde::Deserialize;

/// Labels as `key=value,key=value`. The API allows neither sign in a key or a value.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(from = "BTreeMap<String, String>")]
pub struct Labels(Box<str>);

impl From<BTreeMap<String, String>> for Labels {
    fn from(map: BTreeMap<String, String>) -> Self {
        Labels(map.iter().map(|(key, value)| format!("{key}={value}")).collect::<Vec<_>>().join(",").into())
    }
}

impl Labels {
    pub fn one(key: &str, value: &str) -> Self {
        Labels(format!("{key}={value}").into())
    }

    /// Estimates the comparisons of one [`Labels::get`].
    pub fn cost(&self) -> usize {
        1 + self.0.len() / 32
    }

    pub fn get(&self, key: &str) -> Option<&str> {
        self.0.split(',').find_map(|label| label.strip_prefix(key)?.strip_prefix('='))
    }
}

/// A `LabelSelector` of the API. The default matches everything.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Selector {
    match_labels: BTreeMap<Box<str>, Box<str>>,
    match_expressions: Vec<Requirement>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Deserialize)]
#[serde(default)]
struct Requirement {
    key: Box<str>,
    operator: Box<str>,
    values: Vec<Box<str>>,
}

impl Selector {
    /// Counts the keys and values that one match may have to compare.
    pub fn cost(&self) -> usize {
        let expressions: usize = self.match_expressions.iter().map(|one| 1 + one.values.len()).sum();
        (self.match_labels.len() + expressions).max(1)
    }

    pub fn matches(&self, labels: &Labels) -> bool {
        self.match_labels.iter().all(|(key, value)| labels.get(key) == Some(value))
            && self.match_expressions.iter().all(|requirement| requirement.matches(labels))
    }
}

impl Requirement {
    fn matches(&self, labels: &Labels) -> bool {
        let value = labels.get(&self.key);
        let is_listed = self.values.iter().any(|listed| value == Some(listed));
        match &*self.operator {
            "In" => is_listed,
            "NotIn" => !is_listed,
            "Exists" => value.is_some(),
            "DoesNotExist" => value.is_none(),
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_not_confused_with_its_prefix_or_a_value() {
        let labels: Labels = serde_json::from_str(r#"{"app-name": "app", "empty": "", "z": "1"}"#).unwrap();
        let found = ["app", "app-name", "empty", "z", ""].map(|key| labels.get(key));
        assert_eq!(found, [None, Some("app"), Some(""), Some("1"), None]);
    }
}
