//! Server-side printing: the meta.k8s.io/v1 Tables that `kubectl get` shows.
//!
//! Each kind has a [`Printer`] with its columns and a row function. Kinds without one get name and age. [`cells`] has
//! the shared formatters.

mod access;
mod autoscaling;
mod cells;
mod cluster;
mod custom;
mod devices;
mod extension;
mod jsonpath;
mod network;
mod pods;
mod storage;
mod workloads;

#[cfg(test)]
mod tests;

use apimachinery::{meta, time};
use component_helpers::storage::{is_default_class, newest_class};
use jiff::Timestamp;
use serde_json::{Value, json};

use crate::resource::Resource;

pub struct Column {
    name: &'static str,
    kind: &'static str,
    wide: bool,
}

const fn text(name: &'static str) -> Column {
    Column { name, kind: "string", wide: false }
}

const fn number(name: &'static str) -> Column {
    Column { name, kind: "integer", wide: false }
}

/// A column of text for `-o wide`.
const fn wide(name: &'static str) -> Column {
    Column { name, kind: "string", wide: true }
}

const NAME: Column = text("Name");
const AGE: Column = text("Age");

/// Table columns and row function of one kind.
pub struct Printer {
    group: &'static str,
    plural: &'static str,
    columns: &'static [Column],
    cells: fn(&Value, Timestamp) -> Vec<Value>,
}

static PRINTERS: &[&[Printer]] = &[
    pods::PRINTERS,
    workloads::PRINTERS,
    autoscaling::PRINTERS,
    network::PRINTERS,
    cluster::PRINTERS,
    storage::PRINTERS,
    devices::PRINTERS,
    access::PRINTERS,
    extension::PRINTERS,
];

static FALL_BACK: Printer =
    Printer { group: "", plural: "", columns: &[NAME, AGE], cells: |o, now| vec![cells::name(o), cells::age(o, now)] };

fn printer(group: &str, plural: &str) -> &'static Printer {
    let mut all = PRINTERS.iter().flat_map(|p| p.iter());
    all.find(|p| p.group == group && p.plural == plural).unwrap_or(&FALL_BACK)
}

/// Builds a Table with ages relative to `now`. Rows carry the whole object; the caller applies `includeObject`.
pub fn table(resource: &Resource, items: &[Value], now: &str) -> Value {
    let now = time::parse_rfc3339(now).unwrap_or_else(|_| Timestamp::now());
    let (columns, rows) = match &resource.custom {
        Some(custom) => custom::print(&custom.version().columns, items, now),
        None => print(resource, items, now),
    };
    assemble(&columns, &rows)
}

/// Builds the Table of a Scale, which is no resource. Its row carries the whole object, like those of [`table`].
pub fn scale_table(scale: &Value) -> Value {
    let columns = [NAME, number("Desired"), number("Available")].each_ref().map(definition);
    let replicas = |part: &str| json!(scale[part]["replicas"].as_i64().unwrap_or(0));
    assemble(&columns, &[json!({"cells": [cells::name(scale), replicas("spec"), replicas("status")], "object": scale})])
}

fn assemble(columns: &[Value], rows: &[Value]) -> Value {
    json!({"kind": "Table", "apiVersion": "meta.k8s.io/v1", "metadata": {}, "columnDefinitions": columns, "rows": rows})
}

/// Returns the column definitions and the rows of a built-in kind.
fn print(resource: &Resource, items: &[Value], now: Timestamp) -> (Vec<Value>, Vec<Value>) {
    let printer = printer(resource.group(), resource.plural());
    let is_pod = resource.group().is_empty() && resource.plural() == "pods";
    let default_storage = match printer.plural {
        "storageclasses" => newest_class(items.iter().filter(|class| is_default_class(class))),
        _ => None,
    };
    let is_default = |object: &Value| match printer.plural {
        "ingressclasses" => meta::annotation(object, "ingressclass.kubernetes.io/is-default-class") == Some("true"),
        _ => default_storage.is_some_and(|name| name == meta::name(object)),
    };
    let row = |object: &Value| {
        let mut cells = (printer.cells)(object, now);
        if is_default(object) {
            cells[0] = json!(format!("{} (default)", meta::name(object)));
        }
        let mut row = json!({"cells": cells, "object": object});
        if is_pod && let Some(condition) = pods::completed(object) {
            row["conditions"] = json!([condition]);
        }
        row
    };
    (printer.columns.iter().map(definition).collect(), items.iter().map(row).collect())
}

fn definition(column: &Column) -> Value {
    let format = if column.name == "Name" { "name" } else { "" };
    json!({
        "name": column.name,
        "type": column.kind,
        "format": format,
        "description": format!("{} of the object", column.name),
        "priority": i32::from(column.wide),
    })
}
