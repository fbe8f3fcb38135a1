//! Values that the Kubernetes API writes as a single string or number, but which have a syntax of their own.

use std::borrow::Cow;

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Serialize};

/// An amount of a resource, such as `500m` or `10Gi`, as the API server wrote it. Empty if the field is not set.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(transparent)]
pub struct Quantity(pub String);

impl Quantity {
    /// Returns the amount rounded up to a whole number, or `None` if the text is not a quantity.
    pub fn value(&self) -> Option<i64> {
        apimachinery::quantity::Quantity::parse(&self.0).ok().map(|quantity| quantity.value())
    }
}

/// A field that holds either an integer or a string, such as a count or a percentage.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(untagged)]
pub enum IntOrString {
    Int(i64),
    String(String),
}

impl JsonSchema for IntOrString {
    fn schema_name() -> Cow<'static, str> {
        "IntOrString".into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        json_schema!({"x-kubernetes-int-or-string": true})
    }
}
