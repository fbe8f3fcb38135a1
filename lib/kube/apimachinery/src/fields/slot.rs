//! The schema of a location in an object, with its merge semantics.

use super::ListError;
use super::set::path_text;
use crate::Map;
use crate::defaults;
use crate::schema::{Element, Field, ListType, Shape, TypeRef};
use serde_json::Value;
use std::collections::HashSet;

/// The type of JSON that another component interprets, such as the data of a ControllerRevision or of a DRA driver.
///
/// Its OpenAPI schema is that of any object, but kube-openapi's `ToSchemaFromOpenAPI` makes it atomic by name.
const RAW_EXTENSION: &str = "io.k8s.apimachinery.pkg.runtime.RawExtension";

/// A location in an object: the shape of its value, and the field that it belongs to, if any.
#[derive(Clone, Copy)]
pub(super) struct Slot<'a> {
    shape: Shape<'a>,
    field: Option<Field<'a>>,
}

/// The granularity at which a value is owned and merged.
#[derive(Clone, Copy)]
pub(super) enum Structure<'a> {
    /// The value is owned as a whole.
    Leaf,
    /// Each field is owned separately.
    Struct(TypeRef<'a>),
    /// Each key is owned separately.
    Map(Slot<'a>),
    /// Each element is owned separately.
    List(List<'a>),
}

/// An associative list: a set, or a list with keys.
#[derive(Clone, Copy)]
pub(super) struct List<'a> {
    /// The schema of an element.
    pub element: Slot<'a>,
    field: Field<'a>,
    keyed: bool,
}

impl<'a> Slot<'a> {
    /// Returns the location of a whole object.
    pub fn root(ty: TypeRef<'a>) -> Self {
        Self::bare(ty.shape())
    }

    fn bare(shape: Shape<'a>) -> Self {
        Self { shape, field: None }
    }

    fn element(element: Element<'a>) -> Self {
        Self { shape: element.shape(), field: element.field() }
    }

    /// Returns the granularity for a `value` at this location.
    pub fn structure(self, value: &Value) -> Structure<'a> {
        if self.field.is_some_and(|f| f.atomic_map()) {
            return Structure::Leaf;
        }
        match (self.shape, value) {
            (Shape::Struct(ty), Value::Object(_) | Value::Null) if !ty.atomic() => Structure::Struct(ty),
            (Shape::Map(element), Value::Object(_) | Value::Null) => Structure::Map(Self::element(element)),
            (Shape::Object(Some(ty)), _) if ty.name() == RAW_EXTENSION => Structure::Leaf,
            // In free JSON, objects merge and lists are replaced.
            (Shape::Any(_) | Shape::Object(_), Value::Object(_)) => Structure::Map(Self::bare(Shape::Any(None))),
            (Shape::List(element), Value::Array(_) | Value::Null) => {
                let Some(field) = self.field else { return Structure::Leaf };
                let strategy = field.patch_strategy();
                let keyed = match field.list_type() {
                    Some(ListType::Map) => true,
                    Some(ListType::Set) => false,
                    None if strategy.merge => field.merge_key().is_some(),
                    Some(ListType::Atomic) | None => return Structure::Leaf,
                };
                Structure::List(List { element: Self::element(element), field, keyed })
            }
            _ => Structure::Leaf,
        }
    }

    /// Returns the value that this location has as soon as its parent exists. Nobody owns it.
    pub fn implied(self) -> Option<&'static Value> {
        defaults::unset(self.field?)
    }
}

/// Returns the location of a field. Fields that the type does not have are free JSON.
pub(super) fn field_slot<'a>(ty: TypeRef<'a>, name: &str) -> (Slot<'a>, bool) {
    match ty.field(name) {
        Some(field) => (Slot { shape: field.shape(), field: Some(field) }, true),
        None => (Slot::bare(Shape::Any(None)), false),
    }
}

impl List<'_> {
    /// Returns the step that identifies an element.
    pub fn step(&self, item: &Value) -> Result<String, String> {
        if item.is_null() {
            let kind = if self.keyed {
                "with keys may not have a null element"
            } else {
                "without keys has an element that's an explicit null"
            };
            return Err(format!("associative list {kind}"));
        }
        if !self.keyed {
            return Ok(format!("v:{item}"));
        }
        let names: Vec<&str> = match self.field.list_type() {
            Some(_) => self.field.list_map_keys().collect(),
            None => self.field.merge_key().into_iter().collect(),
        };
        let default = |name: &str| match self.element.shape {
            Shape::Struct(ty) => ty.field(name)?.default(),
            _ => None,
        };
        let keys: Map = names
            .iter()
            .filter_map(|name| Some((name.to_string(), item.get(name).or_else(|| default(name))?.clone())))
            .collect();
        if keys.is_empty() {
            let reason = "(and doesn't have default values for any key fields)";
            return Err(format!(
                "associative list with keys has an element that omits all key fields {names:?} {reason}"
            ));
        }
        Ok(format!("k:{}", Value::Object(keys)))
    }

    /// Returns the elements with their steps. Skips elements without an identity, and keeps duplicates.
    pub fn steps<'v>(&self, items: &'v [Value]) -> Vec<(String, &'v Value)> {
        items.iter().filter_map(|item| Some((self.step(item).ok()?, item))).collect()
    }

    /// Does the same as [`Self::steps`] if `lenient`. Otherwise all elements must have unique identities.
    pub fn steps_unless<'v>(
        &self,
        lenient: bool,
        path: &str,
        items: &'v [Value],
    ) -> Result<Vec<(String, &'v Value)>, ListError> {
        if lenient {
            return Ok(self.steps(items));
        }
        let refuse = |reason: String| ListError { path: path.to_string(), reason };
        let mut out: Vec<(String, &'v Value)> = Vec::with_capacity(items.len());
        let mut known = HashSet::with_capacity(items.len());
        for (index, item) in items.iter().enumerate() {
            let step = self.step(item).map_err(|reason| refuse(format!("element {index}: {reason}")))?;
            if !known.insert(step.clone()) {
                return Err(refuse(format!("duplicate entries for key {}", path_text(&step))));
            }
            out.push((step, item));
        }
        Ok(out)
    }
}
