//! The settings of PodNodeSelector and PodTolerationRestriction, which annotations of a namespace can override.

use std::collections::HashMap;

use apimachinery::{Map, names};
use serde::de::Error as _;
use serde::{Deserialize, Deserializer};
use serde_json::Value;

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct NodeSelectors {
    pub pod_node_selector_plugin_config: HashMap<String, Labels>,
}

/// Labels that are written as `KEY=VALUE,KEY=VALUE`.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(try_from = "String")]
pub struct Labels(pub Map);

#[derive(Debug, thiserror::Error)]
#[error("invalid selector: {0:?} is not a label of the form KEY=VALUE")]
pub struct InvalidLabel(String);

impl TryFrom<String> for Labels {
    type Error = InvalidLabel;

    fn try_from(text: String) -> Result<Self, InvalidLabel> {
        let label = |pair: &str| match pair.split_once('=').map(|(key, value)| (key.trim(), value.trim())) {
            Some((key, value)) if names::qualified_name(key).is_empty() && names::label_value(value).is_empty() => {
                Ok((key.to_owned(), value.into()))
            }
            _ => Err(InvalidLabel(pair.to_owned())),
        };
        text.split_terminator(',').map(label).collect::<Result<_, _>>().map(Labels)
    }
}

/// A `Configuration` of podtolerationrestriction.admission.k8s.io/v1alpha1.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Tolerations {
    #[serde(deserialize_with = "tolerations")]
    pub default: Vec<Value>,
    /// Empty to allow all tolerations.
    #[serde(deserialize_with = "tolerations")]
    pub whitelist: Vec<Value>,
}

/// Reads a list of tolerations. They end up in pods, so they must have the fields and types of the API.
pub fn tolerations<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<Value>, D::Error> {
    let list = Vec::<Map>::deserialize(deserializer)?;
    for (field, value) in list.iter().flatten() {
        match field.as_str() {
            "key" | "operator" | "value" | "effect" if value.is_string() => {}
            "tolerationSeconds" if value.is_i64() => {}
            _ => return Err(D::Error::custom(format!("a toleration cannot have {field}: {value}"))),
        }
    }
    Ok(list.into_iter().map(Value::Object).collect())
}
