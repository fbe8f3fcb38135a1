//! Namespaces. They are created with a finalizer that the namespace controller removes once they are empty.

use serde_json::{Value, json};

use super::Context;
use super::hooks::{Fields, Strategy};
use super::tree::{default, has, items, object, restore, set, str_at};
use super::validation::{STANDARD_FINALIZERS, dns_label, qualified_name, validate_format};
use crate::errors::{ApiError, FieldError};

/// The label every namespace carries, so that selectors can name one.
pub const NAME_LABEL: &str = "kubernetes.io/metadata.name";
const FINALIZER: &str = "kubernetes";

pub static NAMESPACE: Strategy = Strategy {
    validate_name: dns_label,
    tracks_generation: false,
    defaults,
    prepare_for_create,
    prepare_for_update,
    validate_create: validate,
    validate_update,
    selectable_fields,
    check_graceful_delete,
    // Admission rejects new objects in a namespace that is in this phase.
    mark_deleted: |ns| set(object(ns, "status"), "phase", "Terminating"),
    ..Strategy::SPEC_STATUS
};

fn defaults(ns: &mut Value) {
    let name = str_at(ns, &["metadata", "name"]).to_owned();
    if !name.is_empty() {
        set(object(object(ns, "metadata"), "labels"), NAME_LABEL, name);
    }
    default(object(ns, "status"), "phase", "Active");
}

fn prepare_for_create(_: &Context<'_>, ns: &mut Value) -> Result<(), ApiError> {
    let mut finalizers = items(ns, &["spec", "finalizers"]).to_vec();
    if !finalizers.iter().any(|f| f == FINALIZER) {
        finalizers.push(json!(FINALIZER));
    }
    set(object(ns, "spec"), "finalizers", finalizers);
    set(ns, "status", json!({"phase": "Active"}));
    Ok(())
}

fn prepare_for_update(_: &Context<'_>, sub: Option<&str>, new: &mut Value, old: &Value) -> Result<(), ApiError> {
    match sub {
        None => restore(new, old, "spec"),
        Some("finalize") => {
            restore(new, old, "status");
            restore(new, old, "metadata");
        }
        _ => {}
    }
    Ok(())
}

fn validate(errors: &mut Vec<FieldError>, ns: &Value) {
    items(ns, &["spec", "finalizers"]).iter().for_each(|f| validate_finalizer(errors, "spec.finalizers", f));
}

fn validate_finalizer(errors: &mut Vec<FieldError>, path: &str, f: &Value) {
    let name = f.as_str().unwrap_or_default();
    validate_format(errors, path, name, qualified_name);
    if !name.contains('/') && !STANDARD_FINALIZERS.contains(&name) {
        let detail = "name is neither a standard finalizer name nor is it fully qualified";
        errors.push(FieldError::invalid(path, name, detail));
    }
}

fn validate_update(errors: &mut Vec<FieldError>, sub: Option<&str>, new: &Value, _: &Value) {
    match sub {
        Some("finalize") => {
            for (i, f) in items(new, &["spec", "finalizers"]).iter().enumerate() {
                validate_finalizer(errors, &format!("spec.finalizers[{i}]"), f);
            }
        }
        Some("status") => {
            let phase = str_at(new, &["status", "phase"]);
            let deleting = has(&new["metadata"], "deletionTimestamp");
            let (expected, when) = if deleting { ("Terminating", "not empty") } else { ("Active", "empty") };
            if phase != expected {
                let detail = format!("may only be '{expected}' if `deletionTimestamp` is {when}");
                errors.push(FieldError::invalid("status.Phase", phase, detail));
            }
        }
        _ => {}
    }
}

fn selectable_fields(ns: &Value) -> Fields {
    vec![("status.phase", str_at(ns, &["status", "phase"]).to_owned())]
}

/// Defers removal while `spec.finalizers` is not empty.
fn check_graceful_delete(ns: &Value, _: Option<i64>) -> Option<i64> {
    (!items(ns, &["spec", "finalizers"]).is_empty()).then_some(0)
}
