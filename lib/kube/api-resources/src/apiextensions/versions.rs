//! Validation of `spec.versions`. As upstream, a part that is the same in all versions is validated once, and its
//! errors are reported directly under `spec`.

use std::collections::HashSet;

use serde_json::Value;

use super::validate_label;
use crate::errors::FieldError;
use crate::strategy::tree::{at, bool_at, has, items, remove, str_at};
use crate::strategy::validation::required;
use crate::structural::check;

/// The parts that versions can have in common.
const PARTS: [&str; 4] = ["schema", "subresources", "additionalPrinterColumns", "selectableFields"];
const COLUMN_TYPES: &str = "boolean,date,integer,number,string";
const COLUMN_FORMATS: &str = "byte,date,date-time,double,float,int32,int64,password";
const DEPRECATION_WARNING_MAX: usize = 256;
/// Scaling creates an object for each field of the path, and functions that walk objects are recursive.
const SCALE_FIELDS_MAX: usize = 100;

pub struct Versions<'a> {
    list: &'a [Value],
    /// The versions before an update, whose schemas need no second validation.
    old: &'a [Value],
    /// The parts that are the same in all versions.
    common: Vec<&'static str>,
}

impl<'a> Versions<'a> {
    pub fn new(spec: &'a Value, old: Option<&'a Value>) -> Self {
        let list = items(spec, &["versions"]);
        let common = PARTS.into_iter().filter(|part| list.windows(2).all(|pair| pair[0][part] == pair[1][part]));
        Self { list, old: old.map_or(&[], |old| items(old, &["versions"])), common: common.collect() }
    }

    /// Validates the names of the versions, and the parts in which they differ.
    pub fn validate_each(&self, errors: &mut Vec<FieldError>) {
        for (index, _) in self.list.iter().enumerate().filter(|(_, version)| schema(version).is_none()) {
            let path = format!("spec.versions[{index}].schema.openAPIV3Schema");
            errors.push(FieldError::required(path, ""));
        }
        for (index, version) in self.list.iter().enumerate() {
            let path = format!("spec.versions[{index}]");
            validate_label(errors, &format!("{path}.name"), str_at(version, &["name"]));
            validate_deprecation_warning(errors, &path, version);
            for part in PARTS.into_iter().filter(|part| !self.common.contains(part)) {
                self.validate_part(errors, &format!("{path}.{part}"), part, std::slice::from_ref(version));
            }
        }
        let names: HashSet<&str> = self.list.iter().map(|version| str_at(version, &["name"])).collect();
        if names.len() < self.list.len() {
            errors.push(self.invalid("must contain unique version names"));
        }
        if self.list.iter().filter(|version| bool_at(version, &["storage"])).count() != 1 {
            errors.push(self.invalid("must have exactly one version marked as storage version"));
        }
        if let Some(name) = self.list.first().map(|first| str_at(first, &["name"])).filter(|name| !name.is_empty()) {
            validate_label(errors, "spec.version", name);
        }
    }

    /// Validates the parts that are the same in all versions.
    pub fn validate_common(&self, errors: &mut Vec<FieldError>) {
        for part in &self.common {
            let field = if *part == "schema" { "validation" } else { part };
            self.validate_part(errors, &format!("spec.{field}"), part, self.list);
        }
    }

    fn invalid(&self, detail: &str) -> FieldError {
        let mut shown = self.list.to_vec();
        for version in &mut shown {
            self.common.iter().for_each(|part| drop(remove(version, part)));
        }
        FieldError::invalid("spec.versions", if shown.is_empty() { Value::Null } else { shown.into() }, detail)
    }

    /// Validates a part that all the given versions have.
    fn validate_part(&self, errors: &mut Vec<FieldError>, path: &str, part: &str, versions: &[Value]) {
        let Some(first) = versions.first().filter(|first| has(first, part)) else { return };
        match (part, schema(first)) {
            ("schema", Some(own)) => {
                let path = format!("{path}.openAPIV3Schema");
                if versions.iter().any(|version| has(&version["subresources"], "status")) {
                    check::validate_with_status(errors, &path, own);
                }
                if !self.old.iter().any(|old| schema(old) == Some(own)) {
                    check::validate(errors, &path, own);
                }
            }
            ("subresources", _) if has(&first[part], "scale") => validate_scale(errors, path, &first[part]["scale"]),
            ("additionalPrinterColumns", _) => {
                for (index, column) in items(first, &[part]).iter().enumerate() {
                    validate_column(errors, &format!("{path}[{index}]"), column);
                }
            }
            ("selectableFields", _) => {
                let distinct = if self.common.contains(&"schema") { &versions[..1] } else { versions };
                for schema in distinct.iter().filter_map(schema) {
                    check::validate_selectable_fields(errors, path, items(first, &[part]), schema);
                }
            }
            _ => {}
        }
    }
}

fn schema(version: &Value) -> Option<&Value> {
    at(version, &["schema", "openAPIV3Schema"])
}

fn validate_deprecation_warning(errors: &mut Vec<FieldError>, path: &str, version: &Value) {
    let Some(text) = version["deprecationWarning"].as_str() else { return };
    let mut invalid =
        |detail: &str| errors.push(FieldError::invalid(format!("{path}.deprecationWarning"), text, detail));
    if !bool_at(version, &["deprecated"]) {
        return invalid("can only be set for deprecated versions");
    }
    if text.len() > DEPRECATION_WARNING_MAX {
        invalid(&format!("must be <= {DEPRECATION_WARNING_MAX} characters long"));
    }
    if text.is_empty() {
        invalid("must not be an empty string");
    }
    if let Some(index) = text.find(|c: char| c.is_control() || (c.is_whitespace() && c != ' ')) {
        invalid(&format!(
            "must only contain printable UTF-8 characters; non-printable character found at index {index}"
        ));
    }
}

fn validate_scale(errors: &mut Vec<FieldError>, path: &str, scale: &Value) {
    let fields: [(&str, &[&str], &str); 3] = [
        ("specReplicasPath", &[".spec."], ".spec"),
        ("statusReplicasPath", &[".status."], ".status"),
        ("labelSelectorPath", &[".spec.", ".status."], "either .spec or .status"),
    ];
    for (field, prefixes, place) in fields {
        let path = format!("{path}.scale.{field}");
        let text = str_at(scale, &[field]);
        if field == "labelSelectorPath" && text.is_empty() {
            continue;
        }
        validate_json_path(errors, &path, text);
        if text.matches('.').count() > SCALE_FIELDS_MAX {
            errors.push(FieldError::invalid_omitted(&path, format!("must have at most {SCALE_FIELDS_MAX} fields")));
        }
        if text.starts_with('.') && !prefixes.iter().any(|prefix| text.starts_with(prefix)) {
            errors.push(FieldError::invalid(path, text, format!("should be a json path under {place}")));
        }
    }
}

fn validate_column(errors: &mut Vec<FieldError>, path: &str, column: &Value) {
    required(errors, &format!("{path}.name"), str_at(column, &["name"]));
    for (field, allowed) in [("type", COLUMN_TYPES), ("format", COLUMN_FORMATS)] {
        let path = format!("{path}.{field}");
        let detail = format!("must be one of {allowed}");
        match str_at(column, &[field]) {
            "" if field == "type" => errors.push(FieldError::required(path, detail)),
            text if text.is_empty() || allowed.split(',').any(|known| known == text) => {}
            text => errors.push(FieldError::invalid(path, text, detail)),
        }
    }
    validate_json_path(errors, &format!("{path}.JSONPath"), str_at(column, &["jsonPath"]));
}

fn validate_json_path(errors: &mut Vec<FieldError>, path: &str, text: &str) {
    required(errors, path, text);
    if !text.is_empty() && !text.starts_with('.') {
        errors.push(FieldError::invalid(path, text, "must be a simple json path starting with ."));
    }
}
