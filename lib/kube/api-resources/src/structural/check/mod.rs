//! Validation of schemas as parts of a CustomResourceDefinition.
//!
//! As upstream, [`validate`] goes in stages: `invariants` make a schema structural, only then are its `defaults`
//! checked, and only then its `rules`. The `keywords` are always checked.

mod defaults;
mod invariants;
mod keywords;
mod rules;
mod tree;

use std::collections::{BTreeSet, HashSet};

use apimachinery::tree::{at, bool_at, items, str_at};
use serde_json::Value;

use super::node::{Compiler, Type};
use super::path::Path;
use super::{ERRORS_MAX, field_path, formats};
use crate::errors::FieldError;
pub use tree::canonicalize;

const SELECTABLE_FIELDS_MAX: usize = 8;

/// The keywords that lose nothing if the status is validated alone, by the names of upstream's Go fields.
const ALLOWED_WITH_STATUS: &str = "Description Type Format Title Maximum ExclusiveMaximum Minimum ExclusiveMinimum \
                                   MaxLength MinLength Pattern MaxItems MinItems UniqueItems MultipleOf Required Items \
                                   Properties ExternalDocs Example XPreserveUnknownFields XValidations";

/// Validates the `openAPIV3Schema` at `path`.
pub fn validate(errors: &mut Vec<FieldError>, path: &str, schema: &Value) {
    let root = Path::Root(path);
    let before = errors.len();
    if bool_at(schema, &["nullable"]) {
        errors.push(FieldError::forbidden(root.child("nullable"), "nullable cannot be true at the root"));
    }
    let node = Compiler::default().root(schema);
    let supported = !tree::any(schema, &mut keywords::is_unsupported);
    let mut staged = if supported { invariants::validate(&root, schema) } else { Vec::new() };
    if supported && staged.is_empty() {
        staged = defaults::validate(&root, &node);
    }
    let mut costs = (supported && staged.is_empty()).then(rules::Costs::default);
    errors.append(&mut staged);
    keywords::validate(errors, &root, schema, &node, costs.as_mut());
    if !supported && errors.len() == before {
        errors.push(FieldError::invalid(path, "", "OpenAPIV3Schema 'schema' is not supported"));
    }
    if let Some(costs) = costs {
        costs.validate_total(errors, path);
    }
    errors.truncate(ERRORS_MAX.max(before));
}

/// Validates the root of a schema for a version with the status subresource.
pub fn validate_with_status(errors: &mut Vec<FieldError>, path: &str, schema: &Value) {
    let is_allowed = |keyword: &String| {
        let name = keyword.replace("-kubernetes", "").replace('-', "");
        ALLOWED_WITH_STATUS.split(' ').any(|allowed| allowed.eq_ignore_ascii_case(&name))
    };
    let ty = str_at(schema, &["type"]);
    if !ty.is_empty() && ty != "object" {
        let detail =
            "only \"object\" is allowed as the type at the root of the schema if the status subresource is enabled";
        errors.push(FieldError::invalid(format!("{path}.type"), ty, detail));
    } else if schema.as_object().is_some_and(|keywords| !keywords.keys().all(is_allowed)) {
        let detail = format!(
            "only [{ALLOWED_WITH_STATUS}] fields are allowed at the root of the schema if the status \
             subresource is enabled"
        );
        errors.push(FieldError::invalid(path, schema.clone(), detail));
    }
}

/// Validates the `selectableFields` at `path` against their schema.
pub fn validate_selectable_fields(errors: &mut Vec<FieldError>, path: &str, fields: &[Value], schema: &Value) {
    let root = Compiler::default().root(schema);
    let mut seen = HashSet::new();
    for (index, field) in fields.iter().enumerate() {
        let path = format!("{path}[{index}].jsonPath");
        let text = str_at(field, &["jsonPath"]);
        let invalid = |detail: &str| FieldError::invalid(&path, text, detail);
        match field_path::resolve(&root, text, false) {
            _ if text.is_empty() => errors.push(FieldError::required(&path, "")),
            Err(error) => errors.push(invalid(&format!("is an invalid path: {error}"))),
            Ok((name, node)) => {
                if name.split('.').next() == Some("metadata") {
                    errors.push(invalid("must not point to fields in metadata"));
                }
                if !matches!(node.ty, Type::String | Type::Boolean | Type::Integer) {
                    errors.push(invalid(
                        "must point to a field of type string, boolean or integer. Enum string fields and strings with \
                         formats are allowed.",
                    ));
                }
                if !seen.insert(name) {
                    errors.push(FieldError::duplicate(&path, text));
                }
            }
        }
    }
    if seen.len() > SELECTABLE_FIELDS_MAX {
        errors.push(FieldError::too_many(path, seen.len(), SELECTABLE_FIELDS_MAX));
    }
}

/// Warns of the formats in a CustomResourceDefinition that check nothing, and of sets that are not of scalars.
pub fn schema_warnings(definition: &Value) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    for schema in items(definition, &["spec", "versions"]).iter().filter_map(|v| at(v, &["schema", "openAPIV3Schema"]))
    {
        tree::any(schema, &mut |schema| {
            let format = str_at(schema, &["format"]);
            if !format.is_empty() && formats::find(str_at(schema, &["type"]), format).is_none() {
                found.insert(format!("unrecognized format {format:?}"));
            }
            let items = str_at(schema, &["items", "type"]);
            if schema["x-kubernetes-list-type"] == "set" && matches!(items, "object" | "array") {
                found.insert(format!(
                    "x-kubernetes-list-type: set for items of type {items:?} is not supported by server-side apply or \
                     CEL validation rules"
                ));
            }
            false
        });
    }
    found
}
