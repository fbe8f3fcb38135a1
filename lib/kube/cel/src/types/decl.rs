//! Declarations of the host's data: a type, with size bounds for the cost estimate and the rules for reading JSON.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use super::Type;

/// Words that a field's name cannot be.
const KEYWORDS: &str = "true false null in as break const continue else for function if import let loop package \
                        namespace return var void while";

/// The counterpart of upstream's `DeclType`. Clones are cheap.
///
/// In JSON, a `Duration` is a string in Go's notation, a `Timestamp` a date or an RFC 3339 time, and `Bytes` are
/// base64. An int-or-string is `Dyn`.
#[derive(Clone, Debug)]
pub struct Decl {
    of: Type,
    /// Upstream's `MaxElements`: the most elements, entries or bytes. It is 0 for numbers and objects.
    pub(crate) max_size: u64,
    /// The elements of a list, or the values of a map.
    pub(crate) items: Option<Arc<Decl>>,
    pub(crate) list_type: ListType,
}

/// The `x-kubernetes-list-type`. Sets and maps are equal in any order, and `+` merges them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum ListType {
    #[default]
    Atomic,
    Set,
    /// Holds the names of the fields that identify an element.
    Map(Arc<[String]>),
}

/// A structure with named fields. Two of them are the same type if their names are equal.
#[derive(Debug)]
pub struct ObjectType {
    pub name: String,
    /// The fields by their names in JSON. Without a list, every field exists and is `dyn`.
    pub(crate) fields: Option<BTreeMap<Box<str>, Decl>>,
}

impl Decl {
    /// Declares a type without fields or elements, such as a string of at most `max_size` bytes.
    pub fn sized(of: Type, max_size: u64) -> Decl {
        Decl { of, max_size, items: None, list_type: ListType::Atomic }
    }

    pub fn list(items: Decl, max_items: u64, list_type: ListType) -> Decl {
        Decl { of: Type::list(items.of.clone()), max_size: max_items, items: Some(Arc::new(items)), list_type }
    }

    /// Declares a map with string keys.
    pub fn map(values: Decl, max_properties: u64) -> Decl {
        let of = Type::map(Type::String, values.of.clone());
        Decl { items: Some(Arc::new(values)), ..Decl::sized(of, max_properties) }
    }

    /// Declares an object. The fields have their names in JSON; expressions use escaped ones, as `a__dash__b`.
    pub fn object<'a>(name: &str, fields: impl IntoIterator<Item = (&'a str, Decl)>) -> Decl {
        let mut known = BTreeMap::new();
        for (name, field) in fields {
            known.insert(name.into(), field);
        }
        Type::Object(Arc::new(ObjectType { name: name.to_owned(), fields: Some(known) })).into()
    }

    /// Returns the type for [`Env::new`](crate::Env::new).
    pub fn to_type(&self) -> Type {
        self.of.clone()
    }

    pub(crate) fn of(&self) -> &Type {
        &self.of
    }

    /// Finds a field of an object by its name in JSON.
    pub fn field(&self, name: &str) -> Option<&Decl> {
        let Type::Object(object) = &self.of else { return None };
        object.fields.as_ref()?.get(name)
    }

    /// Returns the elements of a list, or the values of a map.
    pub fn items(&self) -> Option<&Decl> {
        self.items.as_deref()
    }
}

impl From<Type> for Decl {
    fn from(of: Type) -> Decl {
        Decl::sized(of, 0)
    }
}

impl ObjectType {
    /// Returns the type of a field by its name in an expression.
    pub(crate) fn field_type(&self, name: &str) -> Option<Type> {
        let Some(fields) = &self.fields else { return Some(Type::Dyn) };
        fields.get(&*unescape(name)).map(Decl::to_type)
    }
}

impl PartialEq for ObjectType {
    fn eq(&self, other: &Self) -> bool {
        self.name == other.name
    }
}

const ESCAPES: [(&str, &str); 4] = [("__", "__underscores__"), (".", "__dot__"), ("-", "__dash__"), ("/", "__slash__")];

pub fn is_keyword(name: &str) -> bool {
    KEYWORDS.split(' ').any(|keyword| keyword == name)
}

/// Returns the JSON name of a field that an expression selects (`Unescape` in `k8s.io/apiserver/pkg/cel`).
pub fn unescape(name: &str) -> Cow<'_, str> {
    if !name.as_bytes().windows(2).any(|pair| pair == b"__") {
        return name.into();
    }
    if let Some(word) = name.strip_prefix("__").and_then(|rest| rest.strip_suffix("__"))
        && is_keyword(word)
    {
        return word.into();
    }
    let mut out = String::new();
    let mut rest = name;
    while let Some(next) = rest.chars().next() {
        let same = &rest[..next.len_utf8()];
        let (plain, escaped) = ESCAPES.into_iter().find(|(_, it)| rest.starts_with(it)).unwrap_or((same, same));
        out.push_str(plain);
        rest = &rest[escaped.len()..];
    }
    out.into()
}
