//! Dynamic Resource Allocation (resource.k8s.io).

use std::collections::BTreeSet;

use cel::device::{Selector, SelectorError};
use component_helpers::resource::is_extended_resource;
use serde_json::Value;

use super::Context;
use super::device_claims::{validate_claim, validate_conditions, validate_status};
use super::device_parts::{
    validate_binding_conditions, validate_capacity, validate_consumptions, validate_counter_sets,
};
use super::hooks::Strategy;
use super::scheduling_validation::validate_node_selector;
use super::tree::{at, bool_at, default, default_int, each, has, int_at, items, map_at, object, set, str_at, within};
use super::validation::{
    dns_label, dns_subdomain, immutable, label_value, qualified_name, validate_driver_name, validate_format,
};
use crate::errors::FieldError;

pub static DEVICE_CLASS: Strategy = Strategy { tracks_generation: true, validate: validate_class, ..Strategy::BASE };

pub static RESOURCE_CLAIM: Strategy = Strategy {
    status_reset_metadata: Strategy::CLIENT_METADATA,
    tracks_generation: false,
    defaults: |c| set_defaults_claim(object(c, "spec")),
    validate: |errors, c| validate_claim(errors, "spec.devices", at(c, &["spec", "devices"]).unwrap_or(&Value::Null)),
    validate_update: |errors, sub, new, old| match sub {
        None => immutable(errors, "spec", new.get("spec"), old.get("spec")),
        Some("status") => validate_status(errors, new, old),
        Some(_) => {}
    },
    ..Strategy::SPEC_STATUS
};

pub static RESOURCE_CLAIM_TEMPLATE: Strategy = Strategy {
    defaults: |t| set_defaults_claim(object(object(t, "spec"), "spec")),
    validate: |errors, t| {
        super::volume_validation::validate_template_metadata(errors, "spec.metadata", &t["spec"]["metadata"]);
        validate_claim(errors, "spec.spec.devices", at(t, &["spec", "spec", "devices"]).unwrap_or(&Value::Null));
    },
    validate_update: |errors, _, new, old| immutable(errors, "spec", new.get("spec"), old.get("spec")),
    ..Strategy::BASE
};

pub static RESOURCE_SLICE: Strategy = Strategy {
    tracks_generation: true,
    prepare_for_create: |cx, s| {
        set_defaults_taints(cx, s);
        Ok(())
    },
    prepare_for_update: |cx, _, new, _| {
        set_defaults_taints(cx, new);
        Ok(())
    },
    validate: validate_slice,
    validate_update: |errors, _, new, old| {
        for field in ["driver", "nodeName"] {
            immutable(errors, &format!("spec.{field}"), at(new, &["spec", field]), at(old, &["spec", field]));
        }
        let path = ["spec", "pool", "name"];
        immutable(errors, &path.join("."), at(new, &path), at(old, &path));
    },
    selectable_fields: |s| {
        vec![
            ("spec.nodeName", str_at(s, &["spec", "nodeName"]).to_owned()),
            ("spec.driver", str_at(s, &["spec", "driver"]).to_owned()),
            ("spec.pool.name", str_at(s, &["spec", "pool", "name"]).to_owned()),
        ]
    },
    ..Strategy::BASE
};

pub static DEVICE_TAINT_RULE: Strategy = Strategy {
    status_reset_metadata: Strategy::CLIENT_METADATA,
    prepare_for_create: |cx, rule| {
        default(object(object(rule, "spec"), "taint"), "timeAdded", cx.now);
        Ok(())
    },
    prepare_for_update: |cx, _, new, old| {
        let (taint, before) = (object(object(new, "spec"), "taint"), &old["spec"]["taint"]);
        // Tolerations count from the time at which the effect began, not from that of a dry run before it.
        if taint["effect"] != before["effect"] && taint["timeAdded"] == before["timeAdded"] {
            set(taint, "timeAdded", cx.now);
        }
        default(taint, "timeAdded", cx.now);
        Ok(())
    },
    validate: validate_rule,
    validate_update: |errors, sub, new, _| {
        if sub == Some("status") {
            validate_conditions(errors, "status.conditions", items(new, &["status", "conditions"]));
        }
    },
    ..Strategy::SPEC_STATUS
};

fn validate_rule(errors: &mut Vec<FieldError>, rule: &Value) {
    let selector = &rule["spec"]["deviceSelector"];
    if let Some(driver) = selector["driver"].as_str() {
        validate_driver_name(errors, "spec.deviceSelector.driver", driver);
    }
    if let Some(pool) = selector["pool"].as_str() {
        validate_pool_name(errors, "spec.deviceSelector.pool", pool);
    }
    if let Some(device) = selector["device"].as_str() {
        validate_format(errors, "spec.deviceSelector.device", device, dns_label);
    }
    validate_taint(errors, "spec.taint", &rule["spec"]["taint"]);
}

fn validate_taint(errors: &mut Vec<FieldError>, path: &str, taint: &Value) {
    validate_format(errors, &format!("{path}.key"), str_at(taint, &["key"]), qualified_name);
    super::validation::optional_format(errors, &format!("{path}.value"), str_at(taint, &["value"]), label_value);
    validate_taint_effect(errors, &format!("{path}.effect"), str_at(taint, &["effect"]));
}

/// Defaults `timeAdded` of device taints to now.
fn set_defaults_taints(cx: &Context<'_>, slice: &mut Value) {
    each(object(slice, "spec"), "devices", |device| {
        each(device, "taints", |taint| default(taint, "timeAdded", cx.now));
    });
}

fn set_defaults_request(r: &mut Value) {
    default(r, "allocationMode", "ExactCount");
    if str_at(r, &["allocationMode"]) == "ExactCount" {
        default_int(r, "count", 1);
    }
    each(r, "tolerations", |t| default(t, "operator", "Equal"));
}

fn set_defaults_claim(spec: &mut Value) {
    within(spec, "devices", |d| {
        each(d, "requests", |r| {
            within(r, "exactly", set_defaults_request);
            each(r, "firstAvailable", set_defaults_request);
        });
    });
}

/// Maximum number of selectors or configurations, and maximum bytes of an expression and of parameters.
const LIST_MAX: usize = 32;
const EXPRESSION_MAX: usize = 10 * 1024;
const PARAMETERS_MAX: usize = 10 * 1024;

fn validate_class(errors: &mut Vec<FieldError>, c: &Value) {
    validate_selectors(errors, "spec.selectors", items(c, &["spec", "selectors"]));
    let configs = items(c, &["spec", "config"]);
    if configs.len() > LIST_MAX {
        errors.push(FieldError::too_many("spec.config", configs.len(), LIST_MAX));
    } else {
        configs.iter().enumerate().for_each(|(i, c)| validate_configuration(errors, &format!("spec.config[{i}]"), c));
    }
    if let Some(name) = at(c, &["spec", "extendedResourceName"]).and_then(Value::as_str)
        && !is_extended_resource(name)
    {
        let detail = "must be a valid extended resource name";
        errors.push(FieldError::invalid("spec.extendedResourceName", name, detail));
    }
}

/// Validates an opaque device configuration.
pub fn validate_configuration(errors: &mut Vec<FieldError>, path: &str, config: &Value) {
    let path = format!("{path}.opaque");
    let Some(opaque) = at(config, &["opaque"]) else {
        errors.push(FieldError::required(path, ""));
        return;
    };
    validate_driver_name(errors, &format!("{path}.driver"), str_at(opaque, &["driver"]));
    validate_raw_extension(errors, &format!("{path}.parameters"), opaque.get("parameters").unwrap_or(&Value::Null));
}

/// Requires a JSON object of limited size.
pub fn validate_raw_extension(errors: &mut Vec<FieldError>, path: &str, value: &Value) {
    match value {
        Value::Null => errors.push(FieldError::required(path, "")),
        value if value.to_string().len() > PARAMETERS_MAX => errors.push(FieldError::too_long(path, PARAMETERS_MAX)),
        Value::Object(_) => {}
        _ => errors.push(FieldError::invalid(path, "<value omitted>", "must be a valid JSON object")),
    }
}

/// Validates device selectors by compiling their CEL expressions. The scheduler evaluates them.
pub fn validate_selectors(errors: &mut Vec<FieldError>, path: &str, list: &[Value]) {
    if list.len() > LIST_MAX {
        errors.push(FieldError::too_many(path, list.len(), LIST_MAX));
        return;
    }
    for (i, s) in list.iter().enumerate() {
        let Some(cel) = at(s, &["cel"]) else {
            errors.push(FieldError::required(format!("{path}[{i}].cel"), ""));
            continue;
        };
        let path = format!("{path}[{i}].cel.expression");
        let text = str_at(cel, &["expression"]);
        if text.len() > EXPRESSION_MAX {
            errors.push(FieldError::too_long(path, EXPRESSION_MAX));
            continue;
        }
        match Selector::compile(text) {
            Ok(_) => {}
            Err(SelectorError::Invalid(detail)) => errors.push(FieldError::invalid(path, text, detail)),
            Err(SelectorError::TooComplex) => {
                errors.push(FieldError::forbidden(path, SelectorError::TooComplex.to_string()))
            }
        }
    }
}

/// Validates a list of at most `max` items with unique keys, applying `rule` to each.
pub fn validate_set(
    errors: &mut Vec<FieldError>,
    path: &str,
    list: &[Value],
    max: usize,
    key: impl Fn(&Value) -> String,
    mut rule: impl FnMut(&mut Vec<FieldError>, &str, &Value),
) {
    if list.len() > max {
        errors.push(FieldError::too_many(path, list.len(), max));
        return;
    }
    list.iter().enumerate().for_each(|(i, v)| rule(errors, &format!("{path}[{i}]"), v));
    let mut seen = BTreeSet::new();
    for (i, v) in list.iter().enumerate() {
        if !seen.insert(key(v)) {
            errors.push(FieldError::duplicate(format!("{path}[{i}]"), key(v)));
        }
    }
}

const POOL_NAME_MAX: usize = 253;

/// Requires DNS subdomains separated by slashes.
pub fn validate_pool_name(errors: &mut Vec<FieldError>, path: &str, name: &str) {
    if name.is_empty() {
        errors.push(FieldError::required(path, ""));
        return;
    }
    if name.len() > POOL_NAME_MAX {
        errors.push(FieldError::too_long(path, POOL_NAME_MAX));
    }
    name.split('/').for_each(|part| validate_format(errors, path, part, dns_subdomain));
}

pub fn validate_taint_effect(errors: &mut Vec<FieldError>, path: &str, effect: &str) {
    super::validation::required_one_of(errors, path, effect, &["NoExecute", "NoSchedule", "None"]);
}

const ID_MAX: usize = 32;
const IDENTIFIER: &str = "a valid C identifier must start with alphabetic character or '_', followed by a string of alphanumeric characters or '_' (e.g. 'my_name',  or 'MY_NAME',  or 'MyName', regex used for validation is '[A-Za-z_][A-Za-z0-9_]*')";

/// Validates an attribute or capacity name: a C identifier with an optional domain prefix.
pub fn validate_qualified_name(errors: &mut Vec<FieldError>, path: &str, name: &str) {
    let parts: Vec<&str> = name.split('/').collect();
    match parts.as_slice() {
        [id] => validate_identifier(errors, path, id),
        [domain, id] => {
            if domain.is_empty() {
                errors.push(FieldError::invalid(path, "", "the domain must not be empty"));
            } else {
                validate_driver_name(errors, path, domain);
            }
            if id.is_empty() {
                errors.push(FieldError::invalid(path, "", "the name must not be empty"));
            } else {
                validate_identifier(errors, path, id);
            }
        }
        _ => errors.push(FieldError::invalid(path, name, "must not contain more than one slash")),
    }
}

fn validate_identifier(errors: &mut Vec<FieldError>, path: &str, id: &str) {
    if id.len() > ID_MAX {
        errors.push(FieldError::too_long(path, ID_MAX));
    }
    let letters = |b: u8| b.is_ascii_alphanumeric() || b == b'_';
    if id.is_empty() || id.starts_with(|c: char| c.is_ascii_digit()) || !id.bytes().all(letters) {
        errors.push(FieldError::invalid(path, id, IDENTIFIER));
    }
}

/// Maximum devices per slice. The lower limit applies if any has taints or consumes counters.
const MAX_DEVICES: usize = 128;
const MAX_DEVICES_ADVANCED: usize = 64;
const ATTRIBUTES_MAX: usize = 32;
const TEXT_MAX: usize = 64;
const TAINTS_MAX: usize = 16;

fn validate_slice(errors: &mut Vec<FieldError>, s: &Value) {
    let spec = at(s, &["spec"]).unwrap_or(&Value::Null);
    validate_driver_name(errors, "spec.driver", str_at(spec, &["driver"]));
    validate_pool_name(errors, "spec.pool.name", str_at(spec, &["pool", "name"]));
    let slices = int_at(spec, &["pool", "resourceSliceCount"]).unwrap_or(0);
    if slices <= 0 {
        errors.push(FieldError::invalid("spec.pool.resourceSliceCount", slices, "must be greater than zero"));
    }
    if let Some(n) = int_at(spec, &["pool", "generation"]).filter(|n| *n < 0) {
        let detail = "must be greater than or equal to zero";
        errors.push(FieldError::invalid("spec.pool.generation", n, detail));
    }
    validate_node_selection(errors, spec);
    validate_counter_sets(errors, spec);
    let devices = items(spec, &["devices"]);
    let advanced =
        devices.iter().any(|d| !items(d, &["taints"]).is_empty() || !items(d, &["consumesCounters"]).is_empty());
    let max = if advanced { MAX_DEVICES_ADVANCED } else { MAX_DEVICES };
    let per_device = bool_at(spec, &["perDeviceNodeSelection"]);
    validate_set(
        errors,
        "spec.devices",
        devices,
        max,
        |d| str_at(d, &["name"]).to_owned(),
        |errors, path, d| {
            validate_device(errors, path, d, per_device);
        },
    );
}

/// Requires exactly one of nodeName, nodeSelector, allNodes and perDeviceNodeSelection.
fn validate_node_selection(errors: &mut Vec<FieldError>, spec: &Value) {
    let mut given = Vec::new();
    match at(spec, &["nodeName"]).and_then(Value::as_str) {
        Some("") => {
            let detail = "must be either unset or set to a non-empty string";
            errors.push(FieldError::invalid("spec.nodeName", "", detail));
        }
        Some(name) => {
            given.push("`nodeName`");
            validate_format(errors, "spec.nodeName", name, dns_subdomain);
        }
        None => {}
    }
    if let Some(selector) = at(spec, &["nodeSelector"]) {
        given.push("`nodeSelector`");
        validate_node_selector(errors, "spec.nodeSelector", selector);
        let terms = items(selector, &["nodeSelectorTerms"]);
        if terms.len() != 1 {
            let detail = "must have exactly one node selector term";
            errors.push(FieldError::invalid("spec.nodeSelector.nodeSelectorTerms", terms.to_vec(), detail));
        }
    }
    for (field, label) in [("allNodes", "`allNodes`"), ("perDeviceNodeSelection", "`perDeviceNodeSelection`")] {
        if bool_at(spec, &[field]) {
            given.push(label);
        } else if has(spec, field) {
            let detail = "must be either unset or set to true";
            errors.push(FieldError::invalid(format!("spec.{field}"), false, detail));
        }
    }
    let detail = "exactly one of `nodeName`, `nodeSelector`, `allNodes`, `perDeviceNodeSelection` is required";
    match given.len() {
        0 => errors.push(FieldError::required("spec", detail)),
        1 => {}
        _ => {
            let list = format!("{{{}}}", given.join(", "));
            errors.push(FieldError::invalid("spec", list, format!("{detail}, but multiple fields are set")));
        }
    }
}

fn validate_device(errors: &mut Vec<FieldError>, path: &str, d: &Value, per_device: bool) {
    validate_format(errors, &format!("{path}.name"), str_at(d, &["name"]), dns_label);
    let count =
        ["attributes", "capacity"].iter().map(|f| map_at(d, &[f]).map_or(0, serde_json::Map::len)).sum::<usize>();
    if count > ATTRIBUTES_MAX {
        let detail = format!("the total number of attributes and capacities must not exceed {ATTRIBUTES_MAX}");
        errors.push(FieldError::invalid(path, count, detail));
    }
    for (name, value) in map_at(d, &["attributes"]).into_iter().flatten() {
        let path = format!("{path}.attributes[{}]", shortened(name));
        validate_qualified_name(errors, &path, name);
        validate_attribute(errors, &path, value);
    }
    for (name, value) in map_at(d, &["capacity"]).into_iter().flatten() {
        let path = format!("{path}.capacity[{}]", shortened(name));
        validate_qualified_name(errors, &path, name);
        validate_capacity(errors, &path, value, d);
    }
    let taints = items(d, &["taints"]);
    if taints.len() > TAINTS_MAX {
        errors.push(FieldError::too_many(format!("{path}.taints"), taints.len(), TAINTS_MAX));
    } else {
        taints.iter().enumerate().for_each(|(i, t)| validate_taint(errors, &format!("{path}.taints[{i}]"), t));
    }
    validate_consumptions(errors, path, d);
    validate_device_node_selection(errors, path, d, per_device);
    validate_binding_conditions(errors, path, d);
}

/// Longest key shown in full in messages: a domain, a slash and a name.
const KEY_MAX: usize = 63 + 1 + ID_MAX;

/// Elides the middle of an overlong key.
fn shortened(key: &str) -> String {
    if key.len() <= KEY_MAX {
        return key.to_owned();
    }
    let rest = KEY_MAX - "...".len();
    let head = key.get(..rest.div_ceil(2));
    let tail = key.get(key.len() - rest / 2..);
    format!("{}...{}", head.unwrap_or_default(), tail.unwrap_or_default())
}

fn validate_device_node_selection(errors: &mut Vec<FieldError>, path: &str, d: &Value, per_device: bool) {
    let fields = ["nodeName", "nodeSelector", "allNodes"];
    if !per_device {
        if fields.iter().any(|f| has(d, f)) {
            let detail = "`nodeName`, `nodeSelector` and `allNodes` can only be set if `perDeviceNodeSelection` is set to true in the ResourceSlice spec";
            errors.push(FieldError::invalid(path, Value::Null, detail));
        }
        return;
    }
    let mut given: Vec<String> = Vec::new();
    match at(d, &["nodeName"]).and_then(Value::as_str) {
        Some("") => errors.push(FieldError::invalid(format!("{path}.nodeName"), "", "must not be empty")),
        Some(name) => {
            given.push("`nodeName`".to_owned());
            validate_format(errors, &format!("{path}.nodeName"), name, dns_subdomain);
        }
        None => {}
    }
    if let Some(selector) = at(d, &["nodeSelector"]) {
        given.push("`nodeSelector`".to_owned());
        validate_node_selector(errors, &format!("{path}.nodeSelector"), selector);
    }
    if bool_at(d, &["allNodes"]) {
        given.push("`allNodes`".to_owned());
    } else if has(d, "allNodes") {
        let detail = "must be either unset or set to true";
        errors.push(FieldError::invalid(format!("{path}.allNodes"), false, detail));
    }
    let detail = "exactly one of `nodeName`, `nodeSelector`, or `allNodes` is required when `perDeviceNodeSelection` is set to true in the ResourceSlice spec";
    match given.len() {
        0 => errors.push(FieldError::required(path, detail)),
        1 => {}
        _ => errors.push(FieldError::invalid(path, format!("{{{}}}", given.join(", ")), detail)),
    }
}

/// Requires exactly one typed value.
fn validate_attribute(errors: &mut Vec<FieldError>, path: &str, value: &Value) {
    let kinds = ["bool", "int", "string", "version"];
    match kinds.iter().filter(|k| has(value, k)).count() {
        1 => {}
        0 => errors.push(FieldError::invalid(path, "", "exactly one value must be specified")),
        _ => errors.push(FieldError::invalid(path, value.clone(), "exactly one value must be specified")),
    }
    for kind in ["string", "version"] {
        let Some(text) = at(value, &[kind]).and_then(Value::as_str) else { continue };
        let path = format!("{path}.{kind}");
        if kind == "version" && !is_semantic_version(text) {
            let detail = "must be a string compatible with semver.org spec 2.0.0";
            errors.push(FieldError::invalid(path.clone(), text, detail));
        }
        if text.len() > TEXT_MAX {
            errors.push(FieldError::too_long(path, TEXT_MAX));
        }
    }
}

/// Accepts `major.minor.patch[-pre][+build]` as defined by SemVer 2.0.0.
fn is_semantic_version(text: &str) -> bool {
    let digits = |t: &str| !t.is_empty() && t.bytes().all(|b| b.is_ascii_digit());
    let number = |t: &str| digits(t) && (t == "0" || !t.starts_with('0'));
    let word = |t: &str| !t.is_empty() && t.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-');
    let (rest, build) = text.split_once('+').map_or((text, None), |(r, b)| (r, Some(b)));
    let (core, pre) = rest.split_once('-').map_or((rest, None), |(c, p)| (c, Some(p)));
    core.split('.').count() == 3
        && core.split('.').all(number)
        && pre.is_none_or(|p| p.split('.').all(|part| word(part) && (!digits(part) || number(part))))
        && build.is_none_or(|b| b.split('.').all(word))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn semantic_versions() {
        for good in ["1.0.0", "0.1.2-alpha.1", "1.2.3+build.05", "10.20.30-rc-1+x"] {
            assert!(is_semantic_version(good), "{good}");
        }
        for bad in ["1.0", "01.0.0", "1.0.0-", "1.0.0-01", "v1.0.0", "1.0.0+"] {
            assert!(!is_semantic_version(bad), "{bad}");
        }
    }
}
