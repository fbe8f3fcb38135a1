//! Values of expressions.

mod display;
mod json;
mod list;
mod map;
mod opaque;
mod text;

use std::cmp::Ordering;
use std::sync::Arc;

use jiff::{SignedDuration, Timestamp};

pub use list::List;
pub use map::{Map, Object, sort};
pub use opaque::{Check, Format, Opaque, Url};
pub use text::Text;

use crate::authorizer::{AccessCheck, Authorizer};
use crate::error::RunError;
use crate::types::Type;

/// The number of bytes in a string that weigh as much as one value.
pub const BYTES_PER_WEIGHT: usize = 16;
/// The deepest nesting of a value that has a weight.
const DEPTH_MAX: usize = 400;

/// A value, which may borrow from the input and from the program. Clones share large contents.
#[derive(Clone, Debug)]
pub enum Value<'a> {
    Null,
    Bool(bool),
    Int(i64),
    Uint(u64),
    Double(f64),
    String(Text<'a>),
    Bytes(Arc<[u8]>),
    Duration(SignedDuration),
    Timestamp(Timestamp),
    /// The name of a type.
    Type(Text<'a>),
    List(List<'a>),
    /// A map, an object or a message.
    Map(Map<'a>),
    /// An optional value, which may be absent.
    Optional(Option<Arc<Value<'a>>>),
    Opaque(Arc<Opaque<'a>>),
}

impl<'a> Value<'a> {
    /// Creates a map with string keys.
    pub fn map(entries: impl IntoIterator<Item = (&'a str, Value<'a>)>) -> Self {
        Value::Map(Map::new(entries.into_iter().map(|(key, value)| (key.into(), value)).collect(), None, None))
    }

    /// Presents an object of the host.
    pub fn object(object: &'a dyn Object) -> Self {
        Value::Map(Map::host(object))
    }

    pub fn optional(value: Option<Value<'a>>) -> Self {
        Value::Optional(value.map(Arc::new))
    }

    /// Creates the value of the variable `authorizer`, of [`Type::Authorizer`].
    pub fn authorizer(authorizer: &'a dyn Authorizer) -> Self {
        Opaque::Check(Check { stage: Type::Authorizer, authorizer, attributes: AccessCheck::default() }).into()
    }

    /// Creates the value of the variable `authorizer.requestResource`, of [`Type::ResourceCheck`].
    pub fn resource_check(authorizer: &'a dyn Authorizer, attributes: AccessCheck) -> Self {
        Opaque::Check(Check { stage: Type::ResourceCheck, authorizer, attributes }).into()
    }

    pub fn as_bool(&self) -> Option<bool> {
        if let Value::Bool(b) = self { Some(*b) } else { None }
    }

    pub fn as_str(&self) -> Option<&str> {
        if let Value::String(text) = self { Some(text) } else { None }
    }

    pub(crate) fn bool(&self) -> Result<bool, RunError> {
        self.as_bool().ok_or_else(RunError::no_such_overload)
    }

    pub(crate) fn text(&self) -> Result<&str, RunError> {
        self.as_str().ok_or_else(RunError::no_such_overload)
    }

    pub(crate) fn int(&self) -> Result<i64, RunError> {
        if let Value::Int(n) = self { Ok(*n) } else { Err(RunError::no_such_overload()) }
    }

    pub(crate) fn list(&self) -> Result<&List<'a>, RunError> {
        if let Value::List(list) = self { Ok(list) } else { Err(RunError::no_such_overload()) }
    }

    pub(crate) fn option(&self) -> Result<Option<Value<'a>>, RunError> {
        if let Value::Optional(it) = self { Ok(it.as_deref().cloned()) } else { Err(RunError::no_such_overload()) }
    }

    pub(crate) fn opaque(&self) -> Option<&Opaque<'a>> {
        if let Value::Opaque(it) = self { Some(it) } else { None }
    }

    pub(crate) fn is_key(&self) -> bool {
        matches!(self, Value::Bool(_) | Value::Int(_) | Value::Uint(_) | Value::String(_))
    }

    /// Returns whether the value has a type. Of a list only the first element counts, as in cel-go.
    pub(crate) fn is(&self, of: &Type) -> bool {
        match (self, of) {
            (_, Type::Dyn | Type::Param(_)) | (Value::Map(_), Type::Map(..)) => true,
            (Value::List(_), Type::List(of)) if matches!(**of, Type::Param(_)) => true,
            (Value::List(list), Type::List(of)) => list.get(0).is_none_or(|first| first.is(of)),
            (Value::Optional(value), Type::Optional(of)) => value.as_ref().is_none_or(|value| value.is(of)),
            _ => std::mem::discriminant(&self.plain_type()) == std::mem::discriminant(of),
        }
    }

    /// Returns the type, or `dyn` if it has parameters.
    pub(crate) fn plain_type(&self) -> Type {
        match self {
            Value::Null => Type::Null,
            Value::Bool(_) => Type::Bool,
            Value::Int(_) => Type::Int,
            Value::Uint(_) => Type::Uint,
            Value::Double(_) => Type::Double,
            Value::String(_) => Type::String,
            Value::Bytes(_) => Type::Bytes,
            Value::Duration(_) => Type::Duration,
            Value::Timestamp(_) => Type::Timestamp,
            Value::Type(_) => Type::Type,
            Value::Opaque(opaque) => opaque.type_of(),
            Value::List(_) | Value::Map(_) | Value::Optional(_) => Type::Dyn,
        }
    }

    /// Returns the name that the function `type()` returns.
    pub fn type_name(&self) -> &'a str {
        match self {
            Value::Null => "null_type",
            Value::Duration(_) => "google.protobuf.Duration",
            Value::Timestamp(_) => "google.protobuf.Timestamp",
            Value::List(_) => "list",
            Value::Map(map) => map.type_name().unwrap_or("map"),
            Value::Optional(_) => "optional_type",
            plain => plain.plain_type().name(),
        }
    }

    /// Returns the number of characters, bytes or elements; 1 for other values.
    pub(crate) fn size(&self) -> u64 {
        match self {
            Value::String(text) => text.chars().count() as u64,
            Value::Bytes(bytes) => bytes.len() as u64,
            Value::List(list) => list.len() as u64,
            Value::Map(map) => map.len() as u64,
            Value::Optional(Some(value)) => value.size(),
            _ => 1,
        }
    }

    /// Measures the work of reading the whole value. Returns `None` beyond `limit`: with shared parts, a value can be
    /// exponentially larger than its memory.
    pub(crate) fn weight(&self, limit: u64) -> Option<u64> {
        let mut left = limit;
        self.weigh(&mut left, DEPTH_MAX).map(|()| limit - left)
    }

    fn weigh(&self, left: &mut u64, depth: usize) -> Option<()> {
        *left = left.checked_sub(1 + (self.bytes() / BYTES_PER_WEIGHT) as u64)?;
        let depth = depth.checked_sub(1)?;
        match self {
            Value::List(list) => list.iter().try_for_each(|item| item.weigh(left, depth)),
            Value::Map(map) => map.iter().try_for_each(|(key, it)| key.weigh(left, depth).and(it.weigh(left, depth))),
            Value::Optional(Some(value)) => value.weigh(left, depth),
            _ => Some(()),
        }
    }

    /// Returns the number of bytes in the value itself, without those of elements.
    pub(crate) fn bytes(&self) -> usize {
        match self {
            Value::String(text) => text.len(),
            Value::Bytes(bytes) => bytes.len(),
            Value::Opaque(opaque) => opaque.bytes(),
            _ => 0,
        }
    }

    /// Compares values, also numbers of different types. Returns none if they are not comparable.
    pub(crate) fn compare(&self, other: &Value<'_>) -> Option<Ordering> {
        match (self, other) {
            (Value::String(a), Value::String(b)) => Some(str::cmp(a, b)),
            (Value::Int(a), Value::Int(b)) => Some(a.cmp(b)),
            (Value::Uint(a), Value::Uint(b)) => Some(a.cmp(b)),
            (Value::Int(a), Value::Uint(b)) => Some(i128::from(*a).cmp(&i128::from(*b))),
            (Value::Uint(a), Value::Int(b)) => Some(i128::from(*a).cmp(&i128::from(*b))),
            (Value::Bool(a), Value::Bool(b)) => Some(a.cmp(b)),
            (Value::Bytes(a), Value::Bytes(b)) => Some(a.cmp(b)),
            (Value::Duration(a), Value::Duration(b)) => Some(a.cmp(b)),
            (Value::Timestamp(a), Value::Timestamp(b)) => Some(a.cmp(b)),
            _ => self.number()?.partial_cmp(&other.number()?),
        }
    }

    /// Implements `==`, by which values of unrelated types are unequal.
    pub(crate) fn equals(&self, other: &Value<'_>) -> bool {
        match (self, other) {
            (Value::Null, Value::Null) | (Value::Optional(None), Value::Optional(None)) => true,
            (Value::String(a), Value::String(b)) | (Value::Type(a), Value::Type(b)) => **a == **b,
            (Value::List(a), Value::List(b)) => a.equals(b),
            (Value::Map(a), Value::Map(b)) => a.equals(b),
            (Value::Optional(Some(a)), Value::Optional(Some(b))) => a.equals(b),
            (Value::Opaque(a), Value::Opaque(b)) => **a == **b,
            _ => self.compare(other) == Some(Ordering::Equal),
        }
    }

    pub(crate) fn number(&self) -> Option<f64> {
        match self {
            Value::Int(n) => Some(*n as f64),
            Value::Uint(n) => Some(*n as f64),
            Value::Double(n) => Some(*n),
            _ => None,
        }
    }
}

impl PartialEq for Value<'_> {
    fn eq(&self, other: &Self) -> bool {
        self.equals(other)
    }
}

impl From<bool> for Value<'_> {
    fn from(b: bool) -> Self {
        Value::Bool(b)
    }
}

impl<'a> From<&'a str> for Value<'a> {
    fn from(text: &'a str) -> Self {
        Value::String(Text::Borrowed(text))
    }
}

impl From<String> for Value<'_> {
    fn from(text: String) -> Self {
        Value::String(Text::Shared(text.into()))
    }
}

impl<'a> From<Opaque<'a>> for Value<'a> {
    fn from(opaque: Opaque<'a>) -> Self {
        Value::Opaque(Arc::new(opaque))
    }
}

impl<'a> From<Vec<Value<'a>>> for Value<'a> {
    fn from(items: Vec<Value<'a>>) -> Self {
        Value::List(List::new(items))
    }
}

impl<'a> FromIterator<Value<'a>> for Value<'a> {
    fn from_iter<I: IntoIterator<Item = Value<'a>>>(items: I) -> Self {
        Vec::from_iter(items).into()
    }
}
