//! Types of expressions, and the rules for matching them.

mod decl;

use std::fmt;
use std::sync::Arc;

pub use decl::{Decl, ListType, ObjectType, is_keyword, unescape};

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
    List(Arc<Type>),
    Map(Arc<Type>, Arc<Type>),
    Optional(Arc<Type>),
    Object(Arc<ObjectType>),
    Quantity,
    Semver,
    Url,
    Ip,
    Cidr,
    Format,
    Authorizer,
    PathCheck,
    GroupCheck,
    ResourceCheck,
    Decision,
    /// A type parameter in the declaration of a function: 0 for `A`, 1 for `B`.
    Param(usize),
    /// A type that nothing has determined yet, as that of the elements of `[]`. It matches all others.
    Free,
    /// The type of an expression whose error has been reported. It matches all others.
    Error,
}

/// Types without parameters: the name in declarations, and cel-go's name in messages.
const PLAIN: [(&str, &str, Type); 25] = [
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
    ("Quantity", "kubernetes.Quantity", Type::Quantity),
    ("Semver", "kubernetes.Semver", Type::Semver),
    ("URL", "kubernetes.URL", Type::Url),
    ("IP", "net.IP", Type::Ip),
    ("CIDR", "net.CIDR", Type::Cidr),
    ("Format", "kubernetes.NamedFormat", Type::Format),
    ("Authorizer", "kubernetes.authorization.Authorizer", Type::Authorizer),
    ("PathCheck", "kubernetes.authorization.PathCheck", Type::PathCheck),
    ("GroupCheck", "kubernetes.authorization.GroupCheck", Type::GroupCheck),
    ("ResourceCheck", "kubernetes.authorization.ResourceCheck", Type::ResourceCheck),
    ("Decision", "kubernetes.authorization.Decision", Type::Decision),
    ("A", "A", Type::Param(0)),
    ("B", "B", Type::Param(1)),
    ("!error!", "!error!", Type::Error),
];

/// The values of the type parameters in one call.
pub type Substitution = [Type; 2];

impl Type {
    pub fn list(of: Type) -> Type {
        Type::List(Arc::new(of))
    }

    pub fn map(key: Type, value: Type) -> Type {
        Type::Map(Arc::new(key), Arc::new(value))
    }

    pub fn optional(of: Type) -> Type {
        Type::Optional(Arc::new(of))
    }

    /// Creates the type of an object whose sizes do not matter; see [`Decl::object`].
    pub fn object<'a>(name: &str, fields: impl IntoIterator<Item = (&'a str, Type)>) -> Type {
        Decl::object(name, fields.into_iter().map(|(name, of)| (name, of.into()))).to_type()
    }

    /// Finds a type that [`Extension::Mutation`](crate::Extension) constructs: `JSONPatch`, `Object` or `Object.…`.
    pub(crate) fn message(name: &str) -> Option<Type> {
        if name == "JSONPatch" {
            let fields = [("op", Type::String), ("path", Type::String), ("from", Type::String), ("value", Type::Dyn)];
            return Some(Type::object(name, fields));
        }
        let is_object = name == "Object" || name.starts_with("Object.");
        is_object.then(|| Type::Object(Arc::new(ObjectType { name: name.to_owned(), fields: None })))
    }

    /// Parses a type as it is written in declarations, such as `map<string, A>`.
    pub(crate) fn parse(text: &str) -> Option<Type> {
        let text = text.trim();
        if let Some((.., plain)) = PLAIN.iter().find(|(name, ..)| *name == text) {
            return Some(plain.clone());
        }
        let (name, parts) = text.strip_suffix('>')?.split_once('<')?;
        match (name, &*Type::parse_list(parts)?) {
            ("list", [of]) => Some(Type::list(of.clone())),
            ("optional", [of]) => Some(Type::optional(of.clone())),
            ("map", [key, value]) => Some(Type::map(key.clone(), value.clone())),
            _ => None,
        }
    }

    /// Parses types that are separated by commas.
    pub(crate) fn parse_list(text: &str) -> Option<Vec<Type>> {
        let mut depth = 0;
        let is_separator = |c: char| {
            depth += i32::from(c == '<') - i32::from(c == '>');
            c == ',' && depth == 0
        };
        text.split_terminator(is_separator).map(Type::parse).collect()
    }

    /// Returns cel-go's name of a type without parameters.
    pub(crate) fn name(&self) -> &'static str {
        PLAIN.iter().find(|(.., known)| known == self).map_or("dyn", |(_, name, _)| name)
    }

    /// Returns the more general one of two types, if a value of one is assignable to the other.
    pub(crate) fn unify(&self, other: &Type) -> Option<Type> {
        Some(match (self, other) {
            (Type::Free, known) | (known, Type::Free) => known.clone(),
            (Type::Error, _) | (_, Type::Error) => Type::Error,
            (Type::Dyn, _) | (_, Type::Dyn) => Type::Dyn,
            (Type::List(a), Type::List(b)) => Type::list(a.unify(b)?),
            (Type::Optional(a), Type::Optional(b)) => Type::optional(a.unify(b)?),
            (Type::Map(a, b), Type::Map(c, d)) => Type::map(a.unify(c)?, b.unify(d)?),
            (Type::Null, known) | (known, Type::Null) if known.is_nullable() => known.clone(),
            (a, b) if a == b => a.clone(),
            _ => return None,
        })
    }

    fn is_nullable(&self) -> bool {
        use Type::{Bool, Bytes, Double, Int, List, Map, String, Uint};
        !matches!(self, Bool | Int | Uint | Double | String | Bytes | Type::Type | List(_) | Map(..))
    }

    /// Returns whether two types are the same, or can still become so.
    pub(crate) fn is_equivalent(&self, other: &Type) -> bool {
        match (self, other) {
            (Type::Free, _) | (_, Type::Free) => true,
            (Type::List(a), Type::List(b)) | (Type::Optional(a), Type::Optional(b)) => a.is_equivalent(b),
            (Type::Map(a, b), Type::Map(c, d)) => a.is_equivalent(c) && b.is_equivalent(d),
            (a, b) => a == b,
        }
    }

    /// Returns whether a parameter of this type accepts an argument, and binds the type parameters in it.
    pub(crate) fn accepts(&self, given: &Type, bound: &mut Substitution) -> bool {
        match (self, given) {
            (Type::Param(i), _) => bound[*i].unify(given).map(|unified| bound[*i] = unified).is_some(),
            (Type::List(a), Type::List(b)) | (Type::Optional(a), Type::Optional(b)) => a.accepts(b, bound),
            (Type::Map(a, b), Type::Map(c, d)) => a.accepts(c, bound) && b.accepts(d, bound),
            _ => self.unify(given).is_some(),
        }
    }

    /// Replaces each leaf of this type by the result of `leaf`.
    pub(crate) fn rewrite(&self, leaf: &dyn Fn(&Type) -> Type) -> Type {
        match self {
            Type::List(of) => Type::list(of.rewrite(leaf)),
            Type::Optional(of) => Type::optional(of.rewrite(leaf)),
            Type::Map(key, value) => Type::map(key.rewrite(leaf), value.rewrite(leaf)),
            plain => leaf(plain),
        }
    }

    /// Counts the types that this one consists of, including itself.
    pub(crate) fn complexity(&self) -> usize {
        1 + match self {
            Type::List(of) | Type::Optional(of) => of.complexity(),
            Type::Map(key, value) => key.complexity() + value.complexity(),
            _ => 0,
        }
    }
}

impl fmt::Display for Type {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Type::List(of) => write!(f, "list({of})"),
            Type::Map(key, value) => write!(f, "map({key}, {value})"),
            Type::Optional(of) => write!(f, "optional_type({of})"),
            Type::Object(of) => f.write_str(&of.name),
            plain => f.write_str(plain.name()),
        }
    }
}
