//! An object as the families see it, and the ways in which they get samples from it.

use apimachinery::time::parse_rfc3339;
use apimachinery::tree::{int_at, items, map_at, str_at};
use component_helpers::resource::{is_extended_resource, quantity};
use daemon::metrics::Page;
use serde::Deserialize;
use serde_json::Value as Json;
use std::collections::BTreeMap;

/// Of one object in one family. Each repeats the object's names, so a small object could make a very large page.
pub const MAX_SERIES: usize = 256;

/// Leaves out `managedFields` and the annotations, which are most of an object's text.
#[derive(Default, Deserialize)]
#[serde(default)]
pub struct Object {
    pub metadata: Metadata,
    pub spec: Json,
    pub status: Json,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Metadata {
    namespace: String,
    name: String,
    uid: String,
    generation: i64,
    pub labels: Option<BTreeMap<String, String>>,
    pub owner_references: Json,
}

impl Object {
    /// Returns the labels of all its series. `label` is the one for its name.
    pub fn identity(&self, label: &'static str) -> Vec<(&'static str, &str)> {
        let Metadata { namespace, name, uid, .. } = &self.metadata;
        let namespace = (!namespace.is_empty()).then_some(("namespace", namespace.as_str()));
        let uid = (label == "pod").then_some(("uid", uid.as_str()));
        [namespace, Some((label, name.as_str())), uid].into_iter().flatten().collect()
    }

    pub fn conditions(&self) -> &[Json] {
        items(&self.status, &["conditions"])
    }
}

/// Where a family's samples come from.
pub enum Value {
    Generation,
    /// A number in the spec. No sample without it.
    Spec(&'static str),
    /// A number in the status, which leaves out zeros.
    Status(&'static str),
    /// A time in the status, as Unix time. No sample without it.
    StatusTime(&'static str),
    /// 1, with this field of the status as the label `revision`.
    Revision(&'static str),
    /// One sample for each of these phases.
    Phase(&'static [&'static str]),
    /// One sample for each status that the condition of this type can have.
    Condition(&'static str),
    Owners,
    Other(fn(&Object, &mut Samples<'_>)),
}

impl Value {
    pub fn write(&self, object: &Object, out: &mut Samples<'_>) {
        let Object { metadata, spec, status } = object;
        match *self {
            Value::Generation => out.add(&[], metadata.generation as f64),
            Value::Spec(field) => int_at(spec, &[field]).into_iter().for_each(|number| out.add(&[], number as f64)),
            Value::Status(field) => out.add(&[], int_at(status, &[field]).unwrap_or(0) as f64),
            Value::StatusTime(field) => {
                if let Ok(time) = parse_rfc3339(str_at(status, &[field])) {
                    out.add(&[], time.as_second() as f64);
                }
            }
            Value::Revision(field) => out.add(&[("revision", str_at(status, &[field]))], 1.0),
            Value::Phase(phases) => {
                let current = str_at(status, &["phase"]);
                for phase in phases.iter().filter(|_| !current.is_empty()) {
                    out.add(&[("phase", phase)], f64::from(*phase == current));
                }
            }
            Value::Condition(kind) => {
                let conditions = object.conditions().iter().filter(|condition| condition["type"] == kind);
                conditions.for_each(|condition| out.add_statuses(&[], "condition", condition));
            }
            Value::Owners => owners(items(&metadata.owner_references, &[]), out),
            Value::Other(write) => write(object, out),
        }
    }
}

fn owners(owners: &[Json], out: &mut Samples<'_>) {
    if owners.is_empty() {
        out.add(&[("owner_kind", ""), ("owner_name", ""), ("owner_is_controller", "")], 1.0);
    }
    for owner in owners {
        let is_controller = if owner["controller"] == true { "true" } else { "false" };
        let (kind, name) = (str_at(owner, &["kind"]), str_at(owner, &["name"]));
        out.add(&[("owner_kind", kind), ("owner_name", name), ("owner_is_controller", is_controller)], 1.0);
    }
}

/// Bytes of a label's value. Some fields, such as an owner's name, are limited only by the size of their object.
const MAX_VALUE: usize = 512;

/// Takes the samples of one object in one family.
pub struct Samples<'a> {
    page: &'a mut Page,
    name: &'a str,
    identity: &'a [(&'a str, &'a str)],
    /// The label values so far. Lists in a status can repeat an entry, and receivers refuse a series that is doubled.
    seen: Vec<Vec<String>>,
    omitted: usize,
}

impl<'a> Samples<'a> {
    pub fn new(page: &'a mut Page, name: &'a str, identity: &'a [(&'a str, &'a str)]) -> Self {
        Samples { page, name, identity, seen: Vec::new(), omitted: 0 }
    }

    pub fn omitted(&self) -> usize {
        self.omitted
    }

    pub fn add(&mut self, labels: &[(&str, &str)], value: f64) {
        let values = || labels.iter().map(|(_, value)| *value);
        if self.seen.len() == MAX_SERIES || values().any(|value| value.len() > MAX_VALUE) {
            self.omitted += 1;
        } else if !self.seen.iter().any(|seen| seen.iter().eq(values())) {
            self.seen.push(values().map(str::to_owned).collect());
            self.page.sample(self.name, &[self.identity, labels].concat(), value);
        }
    }

    /// Adds a sample for each status that a condition can have, which `label` names.
    pub fn add_statuses(&mut self, labels: &[(&str, &str)], label: &str, condition: &Json) {
        for (status, text) in [("True", "true"), ("False", "false"), ("Unknown", "unknown")] {
            self.add(&[labels, &[(label, text)]].concat(), f64::from(condition["status"] == status));
        }
    }

    /// Adds a sample for each resource of a list whose unit is known.
    pub fn add_resources(&mut self, labels: &[(&str, &str)], list: &Json) {
        for (name, amount) in amounts(list) {
            let unit = match name {
                "cpu" => "core",
                "memory" | "storage" | "ephemeral-storage" => "byte",
                _ if name.starts_with("hugepages-") || name.starts_with("attachable-volumes-") => "byte",
                _ if name == "pods" || is_extended_resource(name) => "integer",
                _ => continue,
            };
            let name = name.replace(|letter: char| !letter.is_ascii_alphanumeric(), "_");
            self.add(&[labels, &[("resource", &name), ("unit", unit)]].concat(), amount);
        }
    }
}

/// Reads a list of resources.
pub fn amounts(list: &Json) -> impl Iterator<Item = (&str, f64)> {
    let entries = map_at(list, &[]).into_iter().flatten();
    entries.filter_map(|(name, amount)| Some((name.as_str(), quantity(amount)?.milli() as f64 / 1e3)))
}
