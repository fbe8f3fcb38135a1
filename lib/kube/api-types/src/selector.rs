//! Label selectors as they appear in the fields of objects, as in upstream's `metav1.LabelSelector`.

use std::collections::BTreeMap;

use apimachinery::selector::{self, SelectorError};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

/// Selects objects by their labels. An empty selector selects all objects.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
#[schemars(extend("x-kubernetes-map-type" = "atomic"))]
pub struct LabelSelector {
    /// Labels that an object must have, with exactly these values.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub match_labels: BTreeMap<String, String>,
    /// Requirements that must all hold.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub match_expressions: Vec<LabelSelectorRequirement>,
}

impl LabelSelector {
    /// Converts the selector into the form that can be matched against labels.
    ///
    /// # Errors
    /// A key or a value is not valid in a label, or the number of values does not fit the operator.
    pub fn compile(&self) -> Result<selector::LabelSelector, SelectorError> {
        selector::LabelSelector::from_object(&json!(self))
    }
}

/// A requirement on one label.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize, JsonSchema)]
pub struct LabelSelectorRequirement {
    /// The key of the label.
    pub key: String,
    /// How the label is compared with the values.
    pub operator: LabelSelectorOperator,
    /// The values for the operators In and NotIn.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub values: Vec<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize, JsonSchema)]
pub enum LabelSelectorOperator {
    In,
    NotIn,
    Exists,
    DoesNotExist,
}
