//! Maps and objects: computed ones, views of JSON objects, and objects of the host.

use std::cmp::Ordering;
use std::fmt;
use std::sync::Arc;

use serde_json::Value as Json;

use super::{Text, Value};
use crate::types::{Decl, Type, unescape};

/// An object of the host, whose fields are computed when an expression reads them.
pub trait Object: Sync {
    /// Returns a field, unless it is absent.
    fn field(&self, name: &str) -> Option<Value<'_>>;

    /// Lists the names of all fields that can be present.
    fn names(&self) -> &[&str];
}

/// The contents of a map or an object.
#[derive(Clone)]
pub struct Map<'a>(Source<'a>);

#[derive(Clone)]
enum Source<'a> {
    Entries(Arc<Entries<'a>>),
    Json(&'a serde_json::Map<String, Json>, Option<&'a Decl>),
    Host(&'a dyn Object),
}

struct Entries<'a> {
    sorted: Vec<(Value<'a>, Value<'a>)>,
    /// The value of all other keys. Iteration ignores it.
    default: Option<Value<'a>>,
    /// The name of the type, if this is a message.
    message: Option<&'a str>,
}

/// Orders keys of any types. Numbers of different types but the same value are the same key.
fn key_order(a: &Value<'_>, b: &Value<'_>) -> Ordering {
    let rank = |key: &Value<'_>| match key {
        Value::Bool(_) => 0,
        Value::Int(_) | Value::Uint(_) | Value::Double(_) => 1,
        Value::String(_) => 2,
        _ => 3,
    };
    a.compare(b).unwrap_or_else(|| rank(a).cmp(&rank(b)).then(Ordering::Less))
}

/// Sorts pairs by their first values.
pub fn sort(entries: &mut [(Value<'_>, Value<'_>)]) {
    entries.sort_by(|(a, _), (b, _)| key_order(a, b));
}

impl<'a> Map<'a> {
    /// Creates a map whose keys are booleans, integers or strings. The last one of equal keys counts.
    pub(crate) fn new(
        mut sorted: Vec<(Value<'a>, Value<'a>)>,
        default: Option<Value<'a>>,
        message: Option<&'a str>,
    ) -> Self {
        sorted.reverse();
        sort(&mut sorted);
        sorted.dedup_by(|(a, _), (b, _)| a.equals(b));
        Map(Source::Entries(Arc::new(Entries { sorted, default, message })))
    }

    /// Creates a map, or returns a key that occurs twice.
    pub(crate) fn distinct(mut entries: Vec<(Value<'a>, Value<'a>)>) -> Result<Self, Value<'a>> {
        sort(&mut entries);
        match entries.windows(2).find(|pair| pair[0].0.equals(&pair[1].0)) {
            Some(pair) => Err(pair[0].0.clone()),
            None => Ok(Map::new(entries, None, None)),
        }
    }

    pub(super) fn view(fields: &'a serde_json::Map<String, Json>, decl: Option<&'a Decl>) -> Self {
        Map(Source::Json(fields, decl))
    }

    pub(super) fn host(object: &'a dyn Object) -> Self {
        Map(Source::Host(object))
    }

    /// Returns the name of the type if this is a message.
    pub fn type_name(&self) -> Option<&'a str> {
        if let Source::Entries(entries) = &self.0 { entries.message } else { None }
    }

    pub(crate) fn len(&self) -> usize {
        match &self.0 {
            Source::Entries(entries) => entries.sorted.len(),
            Source::Json(fields, _) => fields.len(),
            Source::Host(_) => self.iter().count(),
        }
    }

    /// Looks up a key, or a field by its escaped name. A declared object has no fields that are null or undeclared.
    pub(crate) fn get(&self, key: &Value<'_>) -> Option<Value<'a>> {
        match (&self.0, key) {
            (Source::Entries(entries), _) => {
                let place = entries.sorted.binary_search_by(|(known, _)| key_order(known, key));
                place.map_or(entries.default.as_ref(), |place| Some(&entries.sorted[place].1)).cloned()
            }
            (Source::Json(fields, Some(decl)), Value::String(name)) if matches!(decl.of(), Type::Object(_)) => {
                let name = unescape(name);
                Some(Value::typed(fields.get(&*name).filter(|field| !field.is_null())?, decl.field(&name)?))
            }
            (_, Value::String(name)) => self.property(name),
            _ => None,
        }
    }

    /// Returns whether there is an entry for a key, ignoring the default.
    pub(crate) fn contains(&self, key: &Value<'_>) -> bool {
        match &self.0 {
            Source::Entries(entries) => entries.sorted.binary_search_by(|(known, _)| key_order(known, key)).is_ok(),
            _ => self.get(key).is_some(),
        }
    }

    /// Looks up a field by its name in JSON.
    pub fn property(&self, name: &str) -> Option<Value<'a>> {
        match self.0 {
            Source::Entries(_) => self.get(&name.into()),
            Source::Json(fields, decl) => Some(member(name, fields.get(name)?, decl)),
            Source::Host(object) => object.field(name),
        }
    }

    /// Iterates over keys and values. Fields have their names in JSON.
    pub fn iter(&self) -> Box<dyn Iterator<Item = (Value<'a>, Value<'a>)> + '_> {
        match self.0 {
            Source::Entries(ref entries) => Box::new(entries.sorted.iter().cloned()),
            Source::Json(fields, decl) => {
                Box::new(fields.iter().map(move |(name, field)| (name.as_str().into(), member(name, field, decl))))
            }
            Source::Host(object) => {
                let entry = move |name: &&'a str| Some((Value::String(Text::Borrowed(name)), object.field(name)?));
                Box::new(object.names().iter().filter_map(entry))
            }
        }
    }

    pub(super) fn equals(&self, other: &Map<'_>) -> bool {
        let counterpart = |key: &Value<'_>| match key {
            Value::String(name) => other.property(name),
            _ => other.get(key),
        };
        self.len() == other.len()
            && self.iter().all(|(key, own)| counterpart(&key).is_some_and(|other| own.equals(&other)))
    }
}

fn member<'a>(name: &str, json: &'a Json, parent: Option<&'a Decl>) -> Value<'a> {
    Value::view(json, parent.and_then(|parent| parent.items().or_else(|| parent.field(name))))
}

impl fmt::Debug for Map<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter()).finish()
    }
}
