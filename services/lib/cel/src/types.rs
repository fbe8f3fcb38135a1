//! Types of expressions.

use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::sync::Arc;

/// A type of the language.
#[derive(Clone, Debug, PartialEq)]
pub enum Type {
    /// Known only at run time.
    Dyn,
    Null,
    Bool,
    Int,
    Uint,
    Double,
    String,
    Bytes,
    Duration,
    Timestamp,
    /// The type of types.
    Type,
    List(Box<Type>),
    Map(Box<Type>, Box<Type>),
    Optional(Box<Type>),
    Quantity,
    Semver,
    Object(Arc<ObjectType>),
    /// A type parameter in the declaration of a function.
    Param(char),
}

/// A structure with known fields.
#[derive(Debug, PartialEq)]
pub struct ObjectType {
    /// The name in error messages.
    pub name: &'static str,
    /// Types of the fields by name.
    pub fields: BTreeMap<&'static str, Type>,
}

/// Types without parameters: the name in declarations, and cel-go's name in messages.
const PLAIN: [(&str, &str, Type); 13] = [
    ("dyn", "dyn", Type::Dyn),
    ("null", "null", Type::Null),
    ("bool", "bool", Type::Bool),
    ("int", "int", Type::Int),
    ("uint", "uint", Type::Uint),
    ("double", "double", Type::Double),
    ("string", "string", Type::String),
    ("bytes", "bytes", Type::Bytes),
    ("duration", "duration", Type::Duration),
    ("timestamp", "timestamp", Type::Timestamp),
    ("type", "type", Type::Type),
    ("quantity", "kubernetes.Quantity", Type::Quantity),
    ("semver", "kubernetes.Semver", Type::Semver),
];

impl Type {
    /// Creates the type of a list.
    pub fn list(of: Type) -> Type {
        Type::List(Box::new(of))
    }

    /// Creates the type of a map.
    pub fn map(key: Type, value: Type) -> Type {
        Type::Map(Box::new(key), Box::new(value))
    }

    /// Creates the type of an optional value.
    pub fn optional(of: Type) -> Type {
        Type::Optional(Box::new(of))
    }

    /// Parses a type as it is written in declarations, such as `map<string, A>`.
    pub fn parse(text: &str) -> Option<Type> {
        let text = text.trim();
        if let Some((.., plain)) = PLAIN.iter().find(|(name, ..)| *name == text) {
            return Some(plain.clone());
        }
        if let (1, Some(letter)) = (text.len(), text.chars().next().filter(char::is_ascii_uppercase)) {
            return Some(Type::Param(letter));
        }
        let (name, parts) = text.strip_suffix('>')?.split_once('<')?;
        let parts = split(parts).into_iter().map(Type::parse).collect::<Option<Vec<_>>>()?;
        match (name, <[Type; 1]>::try_from(parts.clone()), <[Type; 2]>::try_from(parts)) {
            ("list", Ok([of]), _) => Some(Type::list(of)),
            ("optional", Ok([of]), _) => Some(Type::optional(of)),
            ("map", _, Ok([key, value])) => Some(Type::map(key, value)),
            _ => None,
        }
    }

    /// Tells whether a value of type `given` is assignable to this type. The first match of a type parameter binds it.
    pub fn is_assignable(&self, given: &Type, bound: &mut HashMap<char, Type>) -> bool {
        match (self, given) {
            (Type::Param(letter), _) => match bound.get(letter).cloned() {
                None => {
                    bound.insert(*letter, given.clone());
                    true
                }
                Some(known) if known == Type::Dyn || *given == Type::Dyn => {
                    bound.insert(*letter, Type::Dyn);
                    true
                }
                Some(known) => known.is_assignable(given, bound),
            },
            (Type::Dyn, _) | (_, Type::Dyn) => true,
            (Type::List(a), Type::List(b)) | (Type::Optional(a), Type::Optional(b)) => a.is_assignable(b, bound),
            (Type::Map(a, b), Type::Map(c, d)) => a.is_assignable(c, bound) && b.is_assignable(d, bound),
            // These types are nullable.
            (Type::Null, Type::Object(_) | Type::Optional(_) | Type::Duration | Type::Timestamp)
            | (Type::Object(_) | Type::Optional(_) | Type::Duration | Type::Timestamp, Type::Null) => true,
            (a, b) => a == b,
        }
    }

    /// Substitutes type parameters. Those that are not bound become `dyn`.
    pub fn substitute(&self, bound: &HashMap<char, Type>) -> Type {
        match self {
            Type::Param(letter) => bound.get(letter).cloned().unwrap_or(Type::Dyn),
            Type::List(of) => Type::list(of.substitute(bound)),
            Type::Optional(of) => Type::optional(of.substitute(bound)),
            Type::Map(key, value) => Type::map(key.substitute(bound), value.substitute(bound)),
            plain => plain.clone(),
        }
    }
}

/// Splits at commas outside of angle brackets.
pub fn split(text: &str) -> Vec<&str> {
    let (mut parts, mut depth, mut from) = (Vec::new(), 0, 0);
    for (i, c) in text.char_indices() {
        match c {
            '<' => depth += 1,
            '>' => depth -= 1,
            ',' if depth == 0 => {
                parts.push(&text[from..i]);
                from = i + 1;
            }
            _ => {}
        }
    }
    if !text[from..].trim().is_empty() {
        parts.push(&text[from..]);
    }
    parts
}

impl fmt::Display for Type {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Type::List(of) => write!(f, "list({of})"),
            Type::Map(key, value) => write!(f, "map({key}, {value})"),
            Type::Optional(of) => write!(f, "optional_type({of})"),
            Type::Object(of) => f.write_str(of.name),
            Type::Param(letter) => write!(f, "{letter}"),
            plain => {
                let entry = PLAIN.iter().find(|(.., known)| known == plain).map(|(_, entry, _)| *entry);
                f.write_str(entry.unwrap_or("dyn"))
            }
        }
    }
}
