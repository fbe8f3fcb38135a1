//! The CEL types of schemas. Where a schema sets no limit, a size is what fits into the largest request.

use apimachinery::schema::ListType;
use cel::Decl;

use super::constraints::Constraints;
use super::node::{Node, RESOURCE_FIELDS, Type};

const REQUEST_MAX: u64 = 3 << 20;
/// The bytes between the quotes or brackets of a value that fills a request.
const CONTENT_MAX: u64 = REQUEST_MAX - 2;
/// The characters in the name of an object.
const NAME_MAX: u64 = 253;

pub struct Declaration {
    pub decl: Decl,
    /// The length of the shortest JSON text of a value.
    min_size: u64,
}

impl Declaration {
    /// Returns how many such values a request can hold.
    pub fn max_cardinality(&self) -> u64 {
        REQUEST_MAX / (self.min_size + 1)
    }
}

impl Node {
    /// Returns the type for rules. `None` if they cannot read the value, because its type is not specified.
    pub fn declaration(&self) -> Option<&Declaration> {
        self.declared
            .get_or_init(|| declare(self).map(|(decl, min_size)| Box::new(Declaration { decl, min_size })))
            .as_deref()
    }
}

fn declare(node: &Node) -> Option<(Decl, u64)> {
    let none = Constraints::default();
    let constraints = node.constraints.as_deref().unwrap_or(&none);
    let limit = |max: Option<usize>, otherwise: u64| max.map_or(otherwise, |max| max as u64);
    Some(match (node.ty, node.values()) {
        (Type::Unspecified, _) => return None,
        (Type::Boolean, _) => (cel::Type::Bool.into(), 4),
        (Type::Integer, _) => (cel::Type::Int.into(), 1),
        (Type::Number, _) => (cel::Type::Double.into(), 1),
        (Type::IntOrString, _) => (Decl::sized(cel::Type::Dyn, max_bytes(constraints).unwrap_or(CONTENT_MAX)), 1),
        (Type::String, _) => string(constraints),
        (Type::Array, _) => {
            let items = node.items.as_ref()?.declaration()?;
            let list_type = match node.list_type {
                Some(ListType::Set) => cel::ListType::Set,
                Some(ListType::Map) => cel::ListType::Map(node.map_keys.iter().map(ToString::to_string).collect()),
                Some(ListType::Atomic) | None => cel::ListType::Atomic,
            };
            let max = limit(constraints.items.max, CONTENT_MAX / (items.min_size + 1));
            (Decl::list(items.decl.clone(), max, list_type), 2)
        }
        (Type::Object, Some(values)) => {
            let values = values.declaration()?;
            // An entry also has a key of two bytes in quotes, a colon and a comma.
            (Decl::map(values.decl.clone(), limit(constraints.properties.max, CONTENT_MAX / (values.min_size + 6))), 2)
        }
        (Type::Object, None) => object(node),
    })
}

/// Converts `maxLength`, which counts characters.
fn max_bytes(constraints: &Constraints) -> Option<u64> {
    constraints.length.max.map(|characters| (characters as u64).saturating_mul(4))
}

fn string(constraints: &Constraints) -> (Decl, u64) {
    let longest = constraints.allowed.iter().map(|value| value.as_str().map_or(0, str::len) as u64).max();
    let (of, max_size, min_size) = match constraints.format.as_ref().map(|(name, _)| &**name) {
        Some("byte") => (cel::Type::Bytes, constraints.length.max.map_or(CONTENT_MAX, |max| max as u64), 2),
        Some("duration") => (cel::Type::Duration, 32, 3),
        Some("date") => (cel::Type::Timestamp, 12, 12),
        Some("date-time") => (cel::Type::Timestamp, 32, 21),
        _ => (cel::Type::String, max_bytes(constraints).or(longest).unwrap_or(CONTENT_MAX), 2),
    };
    (Decl::sized(of, max_size), min_size)
}

fn object(node: &Node) -> (Decl, u64) {
    // The name only has to be unique. Upstream takes the time for it.
    let name = format!("selfType{}", std::ptr::from_ref(node).addr());
    let implicit = node.resource && !declares_identity(node);
    let mut fields = Vec::new();
    let mut min_size = 2;
    for (field, child) in node.properties.iter().filter(|(field, _)| !implicit || !RESOURCE_FIELDS.contains(&&**field))
    {
        let Some(declaration) = child.declaration() else { continue };
        if child.default.is_none() && node.required.contains(field) {
            min_size += field.len() as u64 + declaration.min_size + 4;
        }
        fields.push((&**field, declaration.decl.clone()));
    }
    if implicit {
        let text = |field| (field, Decl::sized(cel::Type::String, CONTENT_MAX));
        let limited = |field, max: u64| {
            let own = node.property("metadata").and_then(|metadata| metadata.property(field)?.constraints.as_deref());
            (field, Decl::sized(cel::Type::String, own.and_then(max_bytes).unwrap_or(u64::MAX).min(max * 4)))
        };
        // A generated name has a suffix.
        let names = [limited("name", NAME_MAX), limited("generateName", NAME_MAX - 1)];
        let metadata = Decl::object(&format!("{name}.metadata"), names);
        fields.extend([text("apiVersion"), text("kind"), ("metadata", metadata)]);
    }
    (Decl::object(&name, fields), min_size)
}

/// Tells whether the schema of a resource itself declares all the fields that rules can always read.
fn declares_identity(resource: &Node) -> bool {
    let has = |node: &Node, names: [&str; 2]| {
        names.iter().all(|name| node.property(name).is_some_and(|field| field.ty == Type::String))
    };
    has(resource, ["apiVersion", "kind"])
        && resource.property("metadata").is_some_and(|metadata| has(metadata, ["name", "generateName"]))
}
