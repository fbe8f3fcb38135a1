//! Lists: computed ones, and views of JSON arrays with the semantics of their `x-kubernetes-list-type`.

use std::collections::HashMap;
use std::sync::Arc;

use serde_json::Value as Json;

use super::Value;
use crate::types::{Decl, ListType};

/// The contents of a list value.
#[derive(Clone, Debug)]
pub struct List<'a> {
    items: Items<'a>,
    decl: Option<&'a Decl>,
}

#[derive(Clone, Debug)]
enum Items<'a> {
    Values(Arc<Vec<Value<'a>>>),
    Json(&'a [Json]),
}

impl<'a> List<'a> {
    pub(super) fn new(items: Vec<Value<'a>>) -> Self {
        List { items: Items::Values(Arc::new(items)), decl: None }
    }

    pub(super) fn view(items: &'a [Json], decl: Option<&'a Decl>) -> Self {
        List { items: Items::Json(items), decl }
    }

    pub fn len(&self) -> usize {
        match &self.items {
            Items::Values(items) => items.len(),
            Items::Json(items) => items.len(),
        }
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub fn get(&self, index: usize) -> Option<Value<'a>> {
        match &self.items {
            Items::Values(items) => items.get(index).cloned(),
            Items::Json(items) => Some(Value::view(items.get(index)?, self.decl.and_then(Decl::items))),
        }
    }

    pub fn iter(&self) -> impl DoubleEndedIterator<Item = Value<'a>> + ExactSizeIterator {
        (0..self.len()).map(|index| self.get(index).unwrap_or(Value::Null))
    }

    pub(crate) fn contains(&self, wanted: &Value<'_>) -> bool {
        self.iter().any(|item| wanted.equals(&item))
    }

    fn list_type(&self) -> &'a ListType {
        self.decl.map_or(&ListType::Atomic, |decl| &decl.list_type)
    }

    pub(crate) fn is_atomic(&self) -> bool {
        *self.list_type() == ListType::Atomic
    }

    /// Returns what identifies an element in a set or a map list.
    fn identity(&self, item: &Value<'_>) -> String {
        match (self.list_type(), item) {
            (ListType::Map(keys), Value::Map(fields)) => {
                let key = |name: &String| fields.property(name).unwrap_or(Value::Null);
                keys.iter().map(|name| format!("{:?}", key(name).to_string())).collect()
            }
            _ => item.to_string(),
        }
    }

    /// Compares by the list type of this list; that of the other one does not count.
    pub(super) fn equals(&self, other: &List<'_>) -> bool {
        if self.len() != other.len() {
            return false;
        }
        if self.iter().zip(other.iter()).all(|(a, b)| a.equals(&b)) {
            return true;
        }
        if self.is_atomic() {
            return false;
        }
        let mut own: HashMap<String, Value<'_>> = self.iter().map(|item| (self.identity(&item), item)).collect();
        other.iter().all(|item| own.remove(&self.identity(&item)).is_some_and(|own| own.equals(&item)))
    }

    /// Implements `+`. In a set or a map list, an element takes the place of one with the same identity.
    pub(crate) fn concat(&self, other: &List<'a>) -> List<'a> {
        let mut items: Vec<Value<'a>> = self.iter().collect();
        if self.is_atomic() {
            items.extend(other.iter());
            return List::new(items);
        }
        let mut places: HashMap<String, usize> = items.iter().map(|item| self.identity(item)).zip(0..).collect();
        for item in other.iter() {
            let place = *places.entry(self.identity(&item)).or_insert(items.len());
            match items.get_mut(place) {
                Some(known) => *known = item,
                None => items.push(item),
            }
        }
        List { decl: self.decl, ..List::new(items) }
    }
}
