//! Validation of shared counters, consumable capacity and binding conditions of devices.

use std::collections::BTreeSet;

use apimachinery::quantity::Quantity;
use serde_json::Value;

use super::device::validate_set;
use super::tree::{at, bool_at, has, items, map_at, str_at};
use super::validation::{dns_label, qualified_name, required_format, validate_format};
use crate::errors::FieldError;

const COUNTER_SETS_MAX: usize = 8;
const COUNTERS_MAX: usize = 32;
const CONSUMPTIONS_MAX: usize = 2;
const OPTIONS_MAX: usize = 10;
const CONDITIONS_MAX: usize = 4;

/// Validates `sharedCounters`, which excludes `devices`.
pub fn validate_counter_sets(errors: &mut Vec<FieldError>, spec: &Value) {
    if has(spec, "sharedCounters") && has(spec, "devices") {
        errors.push(FieldError::invalid("spec", "", "only one of `sharedCounters` or `devices` is allowed"));
    }
    let name = |set: &Value| str_at(set, &["name"]).to_owned();
    validate_set(
        errors,
        "spec.sharedCounters",
        items(spec, &["sharedCounters"]),
        COUNTER_SETS_MAX,
        name,
        |errors, path, set| {
            validate_counters(errors, path, set, "name");
        },
    );
}

/// Validates a device's `consumesCounters`.
pub fn validate_consumptions(errors: &mut Vec<FieldError>, path: &str, device: &Value) {
    let list = items(device, &["consumesCounters"]);
    let name = |c: &Value| str_at(c, &["counterSet"]).to_owned();
    validate_set(errors, &format!("{path}.consumesCounters"), list, CONSUMPTIONS_MAX, name, |errors, path, taken| {
        validate_counters(errors, path, taken, "counterSet");
    });
}

fn validate_counters(errors: &mut Vec<FieldError>, path: &str, set: &Value, name: &str) {
    required_format(errors, &format!("{path}.{name}"), str_at(set, &[name]), dns_label);
    let path = format!("{path}.counters");
    match map_at(set, &["counters"]).filter(|counters| !counters.is_empty()) {
        None => errors.push(FieldError::required(path, "")),
        Some(counters) if counters.len() > COUNTERS_MAX => {
            errors.push(FieldError::too_many(path, counters.len(), COUNTERS_MAX));
        }
        Some(counters) => {
            counters.keys().for_each(|key| validate_format(errors, &format!("{path}[{key}]"), key, dns_label));
        }
    }
}

/// Validates the `requestPolicy` of a device capacity.
pub fn validate_capacity(errors: &mut Vec<FieldError>, path: &str, capacity: &Value, device: &Value) {
    let path = format!("{path}.requestPolicy");
    let Some(policy) = at(capacity, &["requestPolicy"]) else { return };
    if !bool_at(device, &["allowMultipleAllocations"]) {
        errors.push(FieldError::forbidden(path, "allowMultipleAllocations must be true"));
        return;
    }
    let values = items(policy, &["validValues"]);
    let range = at(policy, &["validRange"]);
    if !values.is_empty() && range.is_some() {
        let detail =
            "exactly one policy can be specified, cannot specify \"validValues\" and \"validRange\" at the same time";
        errors.push(FieldError::forbidden(path, detail));
        return;
    }
    let most = amount(capacity, "value").unwrap_or(Quantity::ZERO);
    match (amount(policy, "default"), range) {
        (Some(default), _) if !values.is_empty() => {
            validate_valid_values(errors, &format!("{path}.validValues"), values, most, default);
        }
        (Some(default), Some(range)) => Range::read(range, most, default).check(errors, &format!("{path}.validRange")),
        (None, None) if values.is_empty() => {}
        (None, range) => {
            let which = if range.is_some() { "validRange" } else { "validValues" };
            errors.push(FieldError::required(format!("{path}.default"), format!("required when {which} is defined")));
        }
        (Some(_), None) => {}
    }
}

fn amount(of: &Value, field: &str) -> Option<Quantity> {
    at(of, &[field])?.as_str()?.parse().ok()
}

fn validate_valid_values(
    errors: &mut Vec<FieldError>,
    path: &str,
    values: &[Value],
    most: Quantity,
    default: Quantity,
) {
    let read = |v: &Value| v.as_str().and_then(|text| text.parse::<Quantity>().ok()).unwrap_or(Quantity::ZERO);
    for (i, pair) in values.windows(2).enumerate() {
        if read(&pair[0]) > read(&pair[1]) {
            let bad_value = read(&pair[1]).to_string();
            let detail = "values must be sorted in ascending order";
            errors.push(FieldError::invalid(format!("{path}[{}]", i + 1), bad_value, detail));
        }
    }
    let key = |v: &Value| read(v).value().to_string();
    validate_set(errors, path, values, OPTIONS_MAX, key, |errors, path, value| {
        if read(value) > most {
            let detail = format!("option is larger than capacity value: {most}");
            errors.push(FieldError::invalid(path, read(value).to_string(), detail));
        }
    });
    if values.len() > OPTIONS_MAX || values.iter().all(|v| read(v) != default) {
        let detail = "default value is not valid according to the requestPolicy";
        errors.push(FieldError::invalid(path, default.to_string(), detail));
    }
}

struct Range {
    min: Option<Quantity>,
    max: Option<Quantity>,
    step: Option<Quantity>,
    most: Quantity,
    default: Quantity,
}

impl Range {
    fn read(range: &Value, most: Quantity, default: Quantity) -> Self {
        let [min, max, step] = ["min", "max", "step"].map(|field| amount(range, field));
        Self { min, max, step, most, default }
    }

    fn check(&self, errors: &mut Vec<FieldError>, path: &str) {
        let most = self.most;
        let default = self.default;
        let Some(min) = self.min else {
            errors.push(FieldError::required(format!("{path}.min"), "required when validRange is defined"));
            return;
        };
        let mut reject_if = |broken: bool, field: &str, value: Quantity, detail: String| {
            if broken {
                errors.push(FieldError::invalid(format!("{path}.{field}"), value.to_string(), detail));
            }
        };
        reject_if(min > most, "min", min, format!("min is larger than capacity value: {most}"));
        reject_if(default < min, "default", default, format!("default is less than min: {min}"));
        if let Some(max) = self.max {
            reject_if(min > max, "max", min, format!("min is larger than max: {max}"));
            reject_if(max > most, "max", max, format!("max is larger than capacity value: {most}"));
            reject_if(default > max, "default", default, format!("default is more than max: {max}"));
        }
        let Some(step) = self.step else { return };
        if step.sign() <= 0 {
            reject_if(true, "step", step, "must be greater than zero".into());
            return;
        }
        let first = min.add(step);
        reject_if(first > most, "step", step, format!("one step {first} is larger than capacity value: {most}"));
        for value in [Some(default), self.max].into_iter().flatten() {
            let off = value.value().wrapping_sub(min.value()).checked_rem(step.value()) != Some(0);
            reject_if(off, "step", value, format!("value is not a multiple of a given step ({step}) from ({min})"));
        }
    }
}

/// Validates `bindingConditions` and `bindingFailureConditions`.
pub fn validate_binding_conditions(errors: &mut Vec<FieldError>, path: &str, of: &Value) {
    let fields = ["bindingConditions", "bindingFailureConditions"];
    let [conditions, failures] = fields.map(|field| items(of, &[field]));
    for (field, list) in fields.into_iter().zip([conditions, failures]) {
        let path = format!("{path}.{field}");
        if list.len() > CONDITIONS_MAX {
            errors.push(FieldError::too_many(path, list.len(), CONDITIONS_MAX));
            continue;
        }
        for (i, name) in list.iter().enumerate() {
            validate_format(errors, &format!("{path}[{i}]"), name.as_str().unwrap_or_default(), qualified_name);
        }
    }
    let twice = |list: &[Value], field: &str, errors: &mut Vec<FieldError>| {
        let mut seen = BTreeSet::new();
        for (i, name) in list.iter().enumerate() {
            if !seen.insert(name.to_string()) {
                errors.push(FieldError::duplicate(format!("{path}.{field}[{i}]"), name.clone()));
            }
        }
    };
    twice(conditions, fields[0], errors);
    twice(failures, fields[1], errors);
    for (i, name) in failures.iter().enumerate().filter(|(_, name)| conditions.contains(name)) {
        let detail = "bindingFailureConditions must not overlap with bindingConditions";
        errors.push(FieldError::invalid(format!("{path}.{}[{i}]", fields[1]), name.clone(), detail));
    }
    for (missing, there, lists) in
        [(fields[0], fields[1], (conditions, failures)), (fields[1], fields[0], (failures, conditions))]
    {
        if lists.0.is_empty() && !lists.1.is_empty() {
            let detail = format!("{missing} are required to use {there}");
            errors.push(FieldError::invalid(format!("{path}.{missing}"), Value::Array(vec![]), detail));
        }
    }
}
