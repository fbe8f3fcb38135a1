//! The compiled form of a schema: a tree in which equal parts exist only once.

use std::collections::HashMap;
use std::fmt::Write;
use std::sync::{Arc, OnceLock};

use apimachinery::schema::ListType;
use apimachinery::strict::canonical_number;
use apimachinery::tree::{at, bool_at, items, map_at, str_at};
use serde_json::Value;

use super::constraints::{Constraints, Pattern};
use super::declaration::Declaration;
use super::path::Path;
use super::rule::Rule;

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
    /// The type of a schema with `x-kubernetes-int-or-string`.
    IntOrString,
    Number,
    Object,
    String,
}

impl Type {
    pub const NAMES: [(Self, &str); 6] = [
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

    /// Returns the keyword's value, which is empty for an int-or-string.
    pub fn name(self) -> &'static str {
        Self::NAMES.iter().find(|(ty, _)| *ty == self).map_or("", |(_, name)| name)
    }
}

/// The schema of one value.
#[derive(Default)]
pub struct Node {
    pub ty: Type,
    pub nullable: bool,
    pub preserve_unknown_fields: bool,
    pub embedded_resource: bool,
    /// The value is the whole object, or an embedded resource.
    pub resource: bool,
    pub atomic_map: bool,
    pub list_type: Option<ListType>,
    pub map_keys: Box<[Box<str>]>,
    /// The declared fields, sorted by name.
    pub properties: Box<[(Box<str>, Arc<Node>)]>,
    /// The schema of all other fields. It is empty if `additionalProperties` is a boolean.
    pub additional: Option<Arc<Node>>,
    /// The value of `additionalProperties`, if it is a boolean.
    pub allows_additional: Option<bool>,
    pub items: Option<Arc<Node>>,
    pub required: Box<[Box<str>]>,
    pub default: Option<Box<Value>>,
    pub constraints: Option<Box<Constraints>>,
    pub rules: Box<[Rule]>,
    /// The cache of [`Self::declaration`].
    pub declared: OnceLock<Option<Box<Declaration>>>,
    /// The features of this node and of all below it, with which walks skip most of an object.
    pub contains: Features,
}

/// Features that need a walk of their own.
#[derive(Clone, Copy, Default)]
pub struct Features {
    pub defaults: bool,
    pub embedded_resources: bool,
    pub associative_lists: bool,
    pub rules: bool,
}

type Visit<'v> = dyn FnMut(&Node, &Path<'_>, &Value) + 'v;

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

    /// Returns the schema of the values of a map, unless `additionalProperties` is a boolean.
    pub fn values(&self) -> Option<&Node> {
        self.additional.as_deref().filter(|_| self.allows_additional.is_none())
    }

    /// Returns the schema of a field with its path, in which the keys of maps have brackets.
    pub fn step<'p>(&self, path: &'p Path<'p>, name: &'p str) -> Option<(&Node, Path<'p>)> {
        let declared = self.property(name).map(|node| (node, Path::Field(path, name)));
        declared.or_else(|| Some((self.values()?, Path::Key(path, name))))
    }

    /// Visits a value and those below it, as far as their schemas contain a feature.
    pub fn walk(&self, path: &Path<'_>, value: &Value, feature: fn(Features) -> bool, visit: &mut Visit<'_>) {
        if !feature(self.contains) {
            return;
        }
        visit(self, path, value);
        match (value, &self.items) {
            (Value::Object(map), _) => {
                for (name, value) in map {
                    if let Some((node, path)) = self.step(path, name) {
                        node.walk(&path, value, feature, visit);
                    }
                }
            }
            (Value::Array(list), Some(items)) => {
                for (index, item) in list.iter().enumerate() {
                    items.walk(&Path::Index(path, index), item, feature, visit);
                }
            }
            _ => {}
        }
    }

    fn children(&self) -> impl Iterator<Item = &Arc<Node>> {
        self.properties.iter().map(|(_, node)| node).chain(&self.additional).chain(&self.items)
    }

    fn features(&self) -> Features {
        let below = |has: fn(Features) -> bool| self.children().any(|child| has(child.contains));
        Features {
            defaults: self.default.is_some() || below(|f| f.defaults),
            embedded_resources: self.embedded_resource || below(|f| f.embedded_resources),
            associative_lists: self.list_type.is_some() || below(|f| f.associative_lists),
            rules: !self.rules.is_empty() || below(|f| f.rules),
        }
    }
}

/// Compiles schemas and remembers their nodes. Published schemas repeat containers, probes and selectors many times.
#[derive(Default)]
pub struct Compiler {
    known: HashMap<String, Arc<Node>>,
    patterns: HashMap<String, Arc<Pattern>>,
}

impl Compiler {
    /// Compiles the schema of a whole object.
    pub fn root(&mut self, schema: &Value) -> Arc<Node> {
        self.compile(schema, true)
    }

    pub fn node(&mut self, schema: &Value) -> Arc<Node> {
        self.compile(schema, bool_at(schema, &["x-kubernetes-embedded-resource"]))
    }

    pub fn pattern(&mut self, text: &str) -> Arc<Pattern> {
        self.patterns.entry(text.to_owned()).or_insert_with(|| Arc::new(Pattern::new(text))).clone()
    }

    fn compile(&mut self, schema: &Value, resource: bool) -> Arc<Node> {
        let properties = map_at(schema, &["properties"]).into_iter().flatten();
        let mut node = Node {
            properties: properties.map(|(name, below)| (name.as_str().into(), self.node(below))).collect(),
            additional: at(schema, &["additionalProperties"]).map(|below| self.node(below)),
            items: at(schema, &["items"]).map(|below| self.node(below)),
            resource,
            ..Node::default()
        };
        let identity = identity(schema, &node);
        if let Some(known) = self.known.get(&identity) {
            return known.clone();
        }
        let int_or_string = bool_at(schema, &["x-kubernetes-int-or-string"]);
        node.ty = if int_or_string { Type::IntOrString } else { Type::parse(str_at(schema, &["type"])) };
        node.allows_additional = schema["additionalProperties"].as_bool();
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
        node.constraints = Constraints::compile(self, schema, node.ty).map(Box::new);
        node.rules = items(schema, &["x-kubernetes-validations"]).iter().map(Rule::new).collect();
        node.contains = node.features();
        self.known.entry(identity).or_insert(Arc::new(node)).clone()
    }
}

/// Returns a text that is the same for schemas with the same effect, given a node with the compiled children.
fn identity(schema: &Value, children: &Node) -> String {
    let mut text = children.resource.to_string();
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
