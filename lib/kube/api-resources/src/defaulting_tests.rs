//! Checks that a create loses nothing by defaulting only once.

use apimachinery::schema::{Shape, builtin};
use serde_json::{Value, json};

use crate::table;

/// Returns one value per field below `shape`, in which only that field is set.
fn samples(shape: Shape<'_>, depth: usize) -> Vec<Value> {
    match shape {
        Shape::Struct(ty) => {
            // JSON schemas are recursive and have no defaults.
            let fields = ty.fields().filter(|field| depth > 0 && field.name() != "openAPIV3Schema");
            let set = fields.flat_map(|field| {
                samples(field.shape(), depth - 1).into_iter().map(move |value| json!({field.name(): value}))
            });
            set.chain([json!({})]).collect()
        }
        Shape::List(element) => samples(element.shape(), depth).into_iter().map(|value| json!([value])).collect(),
        Shape::Map(element) => samples(element.shape(), depth).into_iter().map(|value| json!({"cpu": value})).collect(),
        Shape::String | Shape::Quantity => vec![json!("2")],
        Shape::Int32 | Shape::Int64 | Shape::IntOrString => vec![json!(2)],
        Shape::Bool => vec![json!(true)],
        _ => Vec::new(),
    }
}

#[test]
fn defaulting_is_idempotent() {
    let mut differences = Vec::new();
    for res in table::builtin().iter().filter(|res| !res.is_virtual()) {
        // Otherwise the status that is reset would show up in managedFields.
        assert!(!res.strategy.has_status || res.subresource("status").is_some(), "{res:?}");
        let ty = builtin().kind(res.group(), res.version(), res.kind()).expect("a schema");
        for sample in samples(Shape::Struct(ty), 12) {
            let mut once = sample.clone();
            let mut twice = sample.clone();
            res.strategy.reset_status(&mut once);
            res.set_defaults(&mut once);
            res.canonicalize(&mut once);

            res.set_defaults(&mut twice);
            res.strategy.reset_status(&mut twice);
            res.set_defaults(&mut twice);
            res.canonicalize(&mut twice);
            if once != twice {
                differences.push(format!("{res:?} {sample}\n  once:  {once}\n  twice: {twice}"));
            }
        }
    }
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}

#[test]
fn canonicalize_applies_no_defaults() {
    let table = table::builtin();
    let services = table.iter().find(|res| res.kind() == "Service").expect("in the table");
    let mut service = json!({"spec": {"ports": [{"port": 80}]}});
    services.canonicalize(&mut service);
    assert_eq!(service["spec"]["ports"][0].get("protocol"), None);
    services.set_defaults(&mut service);
    assert_eq!(service["spec"]["ports"][0]["protocol"], "TCP");
}
