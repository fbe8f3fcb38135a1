//! Sets of field paths with the operations that field ownership needs.

use crate::Map;
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// Bytes of a step that are shown in a path. The client chooses keys, and every path below one repeats it.
const STEP_MAX: usize = 1024;

/// A set of field paths. Steps are in the FieldsV1 format: `f:NAME` is a field or map key, `k:{...}` the list element
/// with these keys, `v:VALUE` the list element with this value, and `i:N` the list element at this index.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FieldSet {
    /// The path to this node is itself in the set.
    pub(super) member: bool,
    /// Subsets by step. They are never empty.
    pub(super) children: BTreeMap<String, FieldSet>,
}

impl FieldSet {
    /// Creates the set that contains only the path to this node.
    pub(super) fn leaf() -> Self {
        Self { member: true, children: BTreeMap::new() }
    }

    /// Parses FieldsV1. Returns `None` if the format is wrong.
    pub fn parse(fields: &Value) -> Option<Self> {
        let mut set = Self::default();
        for (step, below) in fields.as_object()? {
            if step == "." {
                set.member = true;
                continue;
            }
            let known = ["f:", "k:", "v:", "i:"].iter().any(|kind| step.starts_with(kind));
            let child = Self::parse(below).filter(|_| known)?;
            // A step without anything below it stands for itself.
            set.children.insert(step.clone(), if child.is_empty() { Self::leaf() } else { child });
        }
        Some(set)
    }

    /// Serializes the set to FieldsV1.
    pub fn to_value(&self) -> Value {
        let mut map: Map = self.children.iter().map(|(step, child)| (step.clone(), child.to_value())).collect();
        if self.member && !map.is_empty() {
            map.insert(".".into(), json!({}));
        }
        Value::Object(map)
    }

    /// Tells whether the set has no paths.
    pub fn is_empty(&self) -> bool {
        !self.member && self.children.is_empty()
    }

    /// Returns the subset below a step.
    pub fn child(&self, step: &str) -> Option<&Self> {
        self.children.get(step)
    }

    /// Replaces the subset below a step.
    pub(super) fn put(&mut self, step: String, child: Self) {
        if !child.is_empty() {
            self.children.insert(step, child);
        }
    }

    /// Tells whether the path to this node is in the set.
    pub fn is_member(&self) -> bool {
        self.member
    }

    /// Returns the paths that are in either set.
    pub fn union(mut self, other: &Self) -> Self {
        self.member |= other.member;
        for (step, theirs) in &other.children {
            let ours = self.children.remove(step).unwrap_or_default();
            self.children.insert(step.clone(), ours.union(theirs));
        }
        self
    }

    /// Returns the paths that are in both sets.
    pub fn intersection(&self, other: &Self) -> Self {
        let mut out = Self { member: self.member && other.member, children: BTreeMap::new() };
        for (step, ours) in &self.children {
            if let Some(theirs) = other.children.get(step) {
                out.put(step.clone(), ours.intersection(theirs));
            }
        }
        out
    }

    /// Returns the paths that are not in the other set.
    pub fn difference(mut self, other: &Self) -> Self {
        self.member &= !other.member;
        for (step, theirs) in &other.children {
            if let Some(ours) = self.children.remove(step) {
                self.put(step.clone(), ours.difference(theirs));
            }
        }
        self
    }

    /// Removes a path and everything below it.
    pub fn without(&mut self, path: &[&str]) {
        match path {
            [] => *self = Self::default(),
            [first, rest @ ..] => {
                if let Some(child) = self.children.get_mut(*first) {
                    child.without(rest);
                    if child.is_empty() {
                        self.children.remove(*first);
                    }
                }
            }
        }
    }

    /// Keeps only paths that begin with one of these steps.
    pub fn keep(&mut self, steps: &[&str]) {
        self.children.retain(|step, _| steps.contains(&step.as_str()));
    }

    /// Formats all paths as in error messages: `.spec.containers[name="a"].image`.
    pub fn paths(&self) -> Vec<String> {
        let mut found = Vec::new();
        self.collect(&mut String::new(), &mut found);
        found
    }

    fn collect(&self, at: &mut String, found: &mut Vec<String>) {
        if self.member {
            found.push(at.clone());
        }
        for (step, child) in &self.children {
            let before = at.len();
            let text = path_text(step);
            at.push_str(&text[..text.floor_char_boundary(STEP_MAX)]);
            child.collect(at, found);
            at.truncate(before);
        }
    }
}

/// Formats a step as in error messages.
pub fn path_text(step: &str) -> String {
    match step.split_at_checked(2) {
        Some(("f:", name)) => format!(".{name}"),
        Some(("k:", keys)) => {
            let keys: Map = serde_json::from_str(keys).unwrap_or_default();
            let keys: Vec<String> = keys.iter().map(|(key, value)| format!("{key}={value}")).collect();
            format!("[{}]", keys.join(","))
        }
        Some(("v:", value)) => format!("[={value}]"),
        Some((_, index)) => format!("[{index}]"),
        None => String::new(),
    }
}
