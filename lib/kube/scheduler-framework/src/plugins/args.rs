//! Provides helpers that validate the arguments of scheduler plugins, which come as JSON from `pluginConfig` in the
//! KubeSchedulerConfiguration.

use apimachinery::tree;
use serde_json::Value;

use crate::field_error::FieldError;

/// Rejects any field that is not in `known`. `apiVersion` and `kind` are always allowed.
///
/// # Errors
/// The first unknown field.
pub fn deny_unknown_fields(args: &Value, known: &[&str]) -> Result<(), FieldError> {
    let is_known = |name: &&String| known.contains(&name.as_str()) || matches!(name.as_str(), "apiVersion" | "kind");
    match args.as_object().and_then(|object| object.keys().find(|name| !is_known(name))) {
        Some(name) => Err(FieldError::new(format!("unknown field {name:?}"))),
        None => Ok(()),
    }
}

/// Reads the integer field `name`, or returns `default` if the field is missing.
///
/// # Errors
/// The value is not an integer or is outside `range`.
pub fn number(args: &Value, name: &str, default: i64, range: std::ops::RangeInclusive<i64>) -> Result<i64, FieldError> {
    let value = &args[name];
    if value.is_null() {
        return Ok(default);
    }
    value.as_i64().filter(|number| range.contains(number)).ok_or_else(|| {
        let min = range.start();
        let max = range.end();
        FieldError::new(format!("{name}: Invalid value: {value}: not in valid range [{min}-{max}]"))
    })
}

/// Reads a list of ResourceSpec as names with weights. The default is cpu and memory with equal weights.
pub(super) fn resource_weights(resources: &Value, path: &str) -> Result<Vec<(String, i64)>, FieldError> {
    if resources.is_null() {
        return Ok(vec![("cpu".to_owned(), 1), ("memory".to_owned(), 1)]);
    }
    let mut weights = Vec::new();
    for (index, resource) in tree::items(resources, &[]).iter().enumerate() {
        let at = |e: FieldError| e.within(format_args!("{path}[{index}]"));
        deny_unknown_fields(resource, &["name", "weight"]).map_err(at)?;
        let name = resource["name"].as_str().ok_or_else(|| at(FieldError::new("name: Required value")))?;
        weights.push((name.to_owned(), number(resource, "weight", 1, 1..=100).map_err(at)?));
    }
    Ok(weights)
}
