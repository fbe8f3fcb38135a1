//! Events. Both API groups serve the same objects, stored in the core/v1 form.

use serde_json::Value;

use super::GarbageCollectionPolicy;
use super::hooks::{Fields, Strategy};
use super::tree::{at, has, int_at, object, remove, same, set, str_at};
use super::validation::required;
use crate::errors::FieldError;

pub static EVENT: Strategy = Strategy {
    defaults,
    validate,
    selectable_fields,
    garbage_collection_policy: GarbageCollectionPolicy::Unsupported,
    ..Strategy::BASE
};

/// The events.k8s.io kind, which validates more strictly.
pub static EVENT_V1: Strategy = Strategy {
    defaults: |e| {
        object(e, "deprecatedSource");
        for field in ["deprecatedFirstTimestamp", "deprecatedLastTimestamp"] {
            if !has(e, field) {
                set(e, field, Value::Null);
            }
        }
    },
    validate: validate_v1,
    validate_create: validate_v1_create,
    validate_update: |errors, _, new, old| validate_v1_update(errors, new, old),
    selectable_fields: |e| {
        let mut core = e.clone();
        from_events_v1(&mut core);
        let mut list = selectable_fields(&core);
        // events.k8s.io has no `source` field selector.
        list.retain(|(name, _)| *name != "source");
        for (name, _) in &mut list {
            *name = v1_name(name);
        }
        list
    },
    convert_to_storage: |e| {
        let mut core = e.clone();
        from_events_v1(&mut core);
        Some(core)
    },
    convert_from_storage: to_events_v1,
    garbage_collection_policy: GarbageCollectionPolicy::Unsupported,
    ..Strategy::BASE
};

fn v1_name(core: &'static str) -> &'static str {
    match core {
        "involvedObject.kind" => "regarding.kind",
        "involvedObject.namespace" => "regarding.namespace",
        "involvedObject.name" => "regarding.name",
        "involvedObject.uid" => "regarding.uid",
        "involvedObject.apiVersion" => "regarding.apiVersion",
        "involvedObject.resourceVersion" => "regarding.resourceVersion",
        "involvedObject.fieldPath" => "regarding.fieldPath",
        "reportingComponent" => "reportingController",
        other => other,
    }
}

/// Maximum length of reportingInstance, action and reason.
const WORD_MAX: usize = 128;
const MESSAGE_MAX: usize = 1024;

fn validate_v1(errors: &mut Vec<FieldError>, e: &Value) {
    let mut core = e.clone();
    from_events_v1(&mut core);
    validate_common(errors, &core, "reportingController");
}

/// Requires the new fields and forbids the deprecated ones.
fn validate_v1_create(errors: &mut Vec<FieldError>, e: &Value) {
    validate_series(errors, e);
    if at(e, &["eventTime"]).is_none() {
        errors.push(FieldError::required("eventTime", ""));
    }
    let kind = str_at(e, &["type"]);
    if !matches!(kind, "Normal" | "Warning") {
        errors.push(FieldError::invalid("type", "", format!("has invalid value: {kind}")));
    }
    let source = ["component", "host"].iter().any(|f| !str_at(e, &["deprecatedSource", f]).is_empty());
    let unset = [
        ("firstTimestamp", at(e, &["deprecatedFirstTimestamp"]).is_some()),
        ("lastTimestamp", at(e, &["deprecatedLastTimestamp"]).is_some()),
        ("count", int_at(e, &["deprecatedCount"]).unwrap_or(0) != 0),
        ("source", source),
    ];
    for (field, _) in unset.into_iter().filter(|(_, set)| *set) {
        errors.push(FieldError::invalid(field, "", "needs to be unset"));
    }
}

fn validate_series(errors: &mut Vec<FieldError>, e: &Value) {
    let Some(series) = at(e, &["series"]) else { return };
    if int_at(series, &["count"]).unwrap_or(0) < 2 {
        errors.push(FieldError::invalid("series.count", "", "should be at least 2"));
    }
    if at(series, &["lastObservedTime"]).is_none() {
        errors.push(FieldError::required("series.lastObservedTime", ""));
    }
}

/// Everything except `series` is immutable in events.k8s.io.
fn validate_v1_update(errors: &mut Vec<FieldError>, new: &Value, old: &Value) {
    if !same(new.get("series"), old.get("series")) {
        validate_series(errors, new);
    }
    let mut n = new.clone();
    let mut o = old.clone();
    from_events_v1(&mut n);
    from_events_v1(&mut o);
    let fields = [
        ("involvedObject", "involvedObject"),
        ("reason", "reason"),
        ("message", "message"),
        ("source", "source"),
        ("firstTimestamp", "firstTimestamp"),
        ("lastTimestamp", "lastTimestamp"),
        ("count", "count"),
        ("type", "type"),
        ("eventTime", "eventTime"),
        ("action", "action"),
        ("related", "related"),
        ("reportingComponent", "reportingController"),
        ("reportingInstance", "reportingInstance"),
    ];
    for (field, displayed) in fields {
        super::validation::immutable(errors, displayed, n.get(field), o.get(field));
    }
}

fn defaults(e: &mut Value) {
    object(e, "source");
    for field in ["reportingComponent", "reportingInstance"] {
        if !has(e, field) {
            set(e, field, "");
        }
    }
    for field in ["firstTimestamp", "lastTimestamp", "eventTime"] {
        if !has(e, field) {
            set(e, field, Value::Null);
        }
    }
}

fn validate(errors: &mut Vec<FieldError>, e: &Value) {
    validate_common(errors, e, "reportingComponent");
}

/// Validates an event of either group in core form. One with `eventTime` must also name its reporter, action and
/// reason.
fn validate_common(errors: &mut Vec<FieldError>, e: &Value, controller: &str) {
    let own = str_at(e, &["metadata", "namespace"]);
    let about = str_at(e, &["involvedObject", "namespace"]);
    let newer = at(e, &["eventTime"]).is_some();
    // Events about cluster-scoped objects belong in default; those with `eventTime` may also be in kube-system.
    let is_valid = match (about.is_empty(), newer) {
        (true, newer) => own == "default" || (newer && own == "kube-system"),
        (false, false) => own == about,
        (false, true) => true,
    };
    if !is_valid {
        errors.push(FieldError::invalid("involvedObject.namespace", about, "does not match event.namespace"));
    }
    if !newer {
        return;
    }
    let reporter = str_at(e, &["reportingComponent"]);
    required(errors, controller, reporter);
    super::validation::validate_format(errors, controller, reporter, super::validation::qualified_name);
    for field in ["reportingInstance", "action", "reason"] {
        let text = str_at(e, &[field]);
        required(errors, field, text);
        if text.len() > WORD_MAX {
            errors.push(FieldError::invalid(field, "", format!("can have at most {WORD_MAX} characters")));
        }
    }
    if str_at(e, &["message"]).len() > MESSAGE_MAX {
        errors.push(FieldError::invalid("message", "", format!("can have at most {MESSAGE_MAX} characters")));
    }
}

fn selectable_fields(e: &Value) -> Fields {
    let about = |f: &str| str_at(e, &["involvedObject", f]).to_owned();
    let component = match str_at(e, &["source", "component"]) {
        "" => str_at(e, &["reportingComponent"]),
        c => c,
    };
    vec![
        ("involvedObject.kind", about("kind")),
        ("involvedObject.namespace", about("namespace")),
        ("involvedObject.name", about("name")),
        ("involvedObject.uid", about("uid")),
        ("involvedObject.apiVersion", about("apiVersion")),
        ("involvedObject.resourceVersion", about("resourceVersion")),
        ("involvedObject.fieldPath", about("fieldPath")),
        ("reason", str_at(e, &["reason"]).to_owned()),
        ("reportingComponent", str_at(e, &["reportingComponent"]).to_owned()),
        ("source", component.to_owned()),
        ("type", str_at(e, &["type"]).to_owned()),
    ]
}

/// The fields whose names differ: (core, events.k8s.io).
const RENAMED: [(&str, &str); 7] = [
    ("involvedObject", "regarding"),
    ("message", "note"),
    ("source", "deprecatedSource"),
    ("firstTimestamp", "deprecatedFirstTimestamp"),
    ("lastTimestamp", "deprecatedLastTimestamp"),
    ("count", "deprecatedCount"),
    ("reportingComponent", "reportingController"),
];

/// Converts from core/v1 to events.k8s.io/v1.
pub fn to_events_v1(e: &mut Value) {
    rename(e, RENAMED.iter().copied());
    set(e, "apiVersion", "events.k8s.io/v1");
}

/// Converts from events.k8s.io/v1 to core/v1.
pub fn from_events_v1(e: &mut Value) {
    rename(e, RENAMED.iter().map(|(core, new)| (*new, *core)));
    set(e, "apiVersion", "v1");
}

fn rename<'a>(e: &mut Value, names: impl Iterator<Item = (&'a str, &'a str)>) {
    for (from, to) in names {
        if let Some(value) = remove(e, from) {
            set(e, to, value);
        }
    }
}
