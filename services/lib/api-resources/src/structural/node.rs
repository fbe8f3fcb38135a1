//! The compiled form of a schema: a tree in which equal parts exist only once.

use std::collections::HashMap;
use std::fmt::Write;
use std::sync::Arc;

use apimachinery::schema::ListType;
use apimachinery::strict::canonical_number;
use apimachinery::tree::{at, bool_at, items, map_at, str_at};
use serde_json::Value;

/// The fields that every resource has, whether its schema declares them or not.
pub const RESOURCE_FIELDS: [&str; 3] = ["apiVersion", "kind", "metadata"];

/// The value of the keyword `type`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Type {
    #[default]
    Unspecified,
    Array,
    Boolean,
    Integer,
    Number,
    Object,
    String,
}

impl Type {
    const NAMES: [(Self, &str); 6] = [
        (Self::Array, "array"),
        (Self::Boolean, "boolean"),
        (Self::Integer, "integer"),
        (Self::Number, "number"),
        (Self::Object, "object"),
        (Self::String, "string"),
    ];

    pub fn parse(text: &str) -> Self {
        Self::NAMES.iter().find(|(_, name)| *name == text).map_or(Self::Unspecified, |(ty, _)| *ty)
    }
}

/// The schema of one value.
#[derive(Default)]
pub struct Node {
    pub ty: Type,
    pub nullable: bool,
    pub preserve_unknown_fields: bool,
    pub embedded_resource: bool,
    pub atomic_map: bool,
    pub list_type: Option<ListType>,
    pub map_keys: Box<[Box<str>]>,
    /// The declared fields, sorted by name.
    pub properties: Box<[(Box<str>, Arc<Node>)]>,
    /// The schema of all other fields. It is empty if `additionalProperties` is a boolean.
    pub additional: Option<Arc<Node>>,
    pub items: Option<Arc<Node>>,
    pub required: Box<[Box<str>]>,
    pub default: Option<Box<Value>>,
    /// The features of this node and of all below it, with which walks skip most of an object.
    pub contains: Features,
}

/// Features that need a walk of their own.
#[derive(Clone, Copy, Default)]
pub struct Features {
    pub defaults: bool,
}

impl Node {
    /// Returns the schema of a declared field.
    pub fn property(&self, name: &str) -> Option<&Node> {
        let index = self.properties.binary_search_by(|(own, _)| (**own).cmp(name)).ok()?;
        Some(&self.properties[index].1)
    }

    /// Returns the schema of a field, declared or additional.
    pub fn field(&self, name: &str) -> Option<&Node> {
        self.property(name).or(self.additional.as_deref())
    }

    fn children(&self) -> impl Iterator<Item = &Arc<Node>> {
        self.properties.iter().map(|(_, node)| node).chain(&self.additional).chain(&self.items)
    }

    fn features(&self) -> Features {
        let below = |has: fn(Features) -> bool| self.children().any(|child| has(child.contains));
        Features { defaults: self.default.is_some() || below(|f| f.defaults) }
    }
}

/// Compiles schemas and remembers their nodes. Published schemas repeat containers, probes and selectors many times.
#[derive(Default)]
pub struct Compiler {
    known: HashMap<String, Arc<Node>>,
}

impl Compiler {
    pub fn node(&mut self, schema: &Value) -> Arc<Node> {
        let properties = map_at(schema, &["properties"]).into_iter().flatten();
        let mut node = Node {
            properties: properties.map(|(name, below)| (name.as_str().into(), self.node(below))).collect(),
            additional: at(schema, &["additionalProperties"]).map(|below| self.node(below)),
            items: at(schema, &["items"]).map(|below| self.node(below)),
            ..Node::default()
        };
        let identity = identity(schema, &node);
        if let Some(known) = self.known.get(&identity) {
            return known.clone();
        }
        node.ty = Type::parse(str_at(schema, &["type"]));
        node.nullable = bool_at(schema, &["nullable"]);
        node.preserve_unknown_fields = bool_at(schema, &["x-kubernetes-preserve-unknown-fields"]);
        node.embedded_resource = bool_at(schema, &["x-kubernetes-embedded-resource"]);
        node.atomic_map = str_at(schema, &["x-kubernetes-map-type"]) == "atomic";
        node.list_type = match str_at(schema, &["x-kubernetes-list-type"]) {
            "set" => Some(ListType::Set),
            "map" => Some(ListType::Map),
            _ => None,
        };
        node.map_keys = names(schema, "x-kubernetes-list-map-keys");
        node.required = names(schema, "required");
        node.default = at(schema, &["default"]).map(|value| Box::new(canonical(value)));
        node.contains = node.features();
        self.known.entry(identity).or_insert(Arc::new(node)).clone()
    }
}

/// Returns a text that is the same for schemas with the same effect, given a node with the compiled children.
fn identity(schema: &Value, children: &Node) -> String {
    let mut text = String::new();
    for (keyword, value) in schema.as_object().into_iter().flatten() {
        let _ = match keyword.as_str() {
            "description" | "title" | "example" | "externalDocs" => Ok(()),
            "properties" => children.properties.iter().try_for_each(|(name, _)| write!(text, "{name:?}")),
            "items" | "additionalProperties" if value.is_object() => write!(text, "{keyword};"),
            _ => write!(text, "{keyword}={value};"),
        };
    }
    let _ = children.children().try_for_each(|child| write!(text, "@{:p}", *child));
    text
}

fn names(schema: &Value, keyword: &str) -> Box<[Box<str>]> {
    items(schema, &[keyword]).iter().filter_map(Value::as_str).map(Box::from).collect()
}

/// Copies a value from a schema, with its numbers in the form that they have in decoded objects.
pub fn canonical(value: &Value) -> Value {
    match value {
        Value::Number(number) => Value::Number(canonical_number(number.clone())),
        Value::Array(list) => list.iter().map(canonical).collect(),
        Value::Object(map) => Value::Object(map.iter().map(|(key, value)| (key.clone(), canonical(value))).collect()),
        other => other.clone(),
    }
}
