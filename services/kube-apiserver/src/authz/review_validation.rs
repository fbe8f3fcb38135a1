//! Validation of access reviews, with upstream's rules and messages (pkg/apis/authorization/validation). Pure.

use serde_json::Value;

use api_resources::errors::FieldError;
use api_resources::strategy::tree::{at, items, remove, same, str_at};
use api_resources::strategy::validation::{qualified_name, validate_format};

/// Validates a SubjectAccessReview, a SelfSubjectAccessReview, or a LocalSubjectAccessReview in `namespace`.
pub fn validate_review(kind: &str, namespace: &str, review: &Value) -> Vec<FieldError> {
    let mut errors = Vec::new();
    let resource = at(review, &["spec", "resourceAttributes"]);
    let path = at(review, &["spec", "nonResourceAttributes"]);
    match (resource, path) {
        (Some(_), Some(path)) => {
            let detail = "cannot be specified in combination with resourceAttributes";
            errors.push(FieldError::invalid("spec.nonResourceAttributes", path.clone(), detail));
        }
        (None, None) => {
            let detail = "exactly one of nonResourceAttributes or resourceAttributes must be specified";
            errors.push(FieldError::invalid("spec.resourceAttributes", Value::Null, detail));
        }
        _ => {}
    }
    let nobody = str_at(review, &["spec", "user"]).is_empty() && items(review, &["spec", "groups"]).is_empty();
    if kind != "SelfSubjectAccessReview" && nobody {
        errors.push(FieldError::invalid("spec.user", "", "at least one of user or group must be specified"));
    }
    for field in ["fieldSelector", "labelSelector"] {
        if let Some(given) = resource.and_then(|r| at(r, &[field])) {
            validate_selector(&mut errors, field, given);
        }
    }
    let local = kind == "LocalSubjectAccessReview";
    validate_metadata(&mut errors, local, &review["metadata"]);
    if let Some(given) = resource.map(|r| str_at(r, &["namespace"])).filter(|n| local && *n != namespace) {
        let detail = "must match metadata.namespace";
        errors.push(FieldError::invalid("spec.resourceAttributes.namespace", given, detail));
    }
    if let Some(path) = path.filter(|_| local) {
        let detail = "disallowed on this kind of request";
        errors.push(FieldError::invalid("spec.nonResourceAttributes", path.clone(), detail));
    }
    errors
}

fn validate_selector(errors: &mut Vec<FieldError>, field: &str, selector: &Value) {
    let path = format!("spec.resourceAttributes.{field}");
    let raw = str_at(selector, &["rawSelector"]);
    let list = items(selector, &["requirements"]);
    if !raw.is_empty() && !list.is_empty() {
        let detail = "may not specified at the same time as requirements";
        errors.push(FieldError::invalid(format!("{path}.rawSelector"), raw, detail));
    }
    if raw.is_empty() && list.is_empty() {
        let detail = format!("when {path} is specified, requirements or rawSelector is required");
        errors.push(FieldError::required(format!("{path}.requirements"), detail));
    }
    for (i, requirement) in list.iter().enumerate() {
        let path = format!("{path}.requirements[{i}]");
        let key = str_at(requirement, &["key"]);
        let values = items(requirement, &["values"]);
        if field == "labelSelector" {
            validate_format(errors, &format!("{path}.key"), key, qualified_name);
        } else if key.is_empty() {
            errors.push(FieldError::required(format!("{path}.key"), "must be specified"));
        }
        // Unknown operators are valid for forward compatibility, but grant nothing.
        match str_at(requirement, &["operator"]) {
            "In" | "NotIn" if values.is_empty() => {
                let detail = "must be specified when `operator` is 'In' or 'NotIn'";
                errors.push(FieldError::required(format!("{path}.values"), detail));
            }
            "Exists" | "DoesNotExist" if !values.is_empty() => {
                let detail = "may not be specified when `operator` is 'Exists' or 'DoesNotExist'";
                errors.push(FieldError::forbidden(format!("{path}.values"), detail));
            }
            _ => {}
        }
    }
}

/// Requires empty metadata, since reviews are not stored.
fn validate_metadata(errors: &mut Vec<FieldError>, local: bool, given: &Value) {
    let mut rest = given.clone();
    remove(&mut rest, "managedFields");
    if local {
        remove(&mut rest, "namespace");
    }
    // An empty string counts as unset.
    if rest.as_object().into_iter().flatten().any(|(_, value)| value != "" && !same(Some(value), None)) {
        let detail = if local { "must be empty except for namespace" } else { "must be empty" };
        errors.push(FieldError::invalid("metadata", given.clone(), detail));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn invalid_reviews_are_reported() {
        let review_with = |extra: Value| {
            let mut spec =
                json!({"user": "u", "resourceAttributes": {"verb": "get", "resource": "pods", "namespace": "a"}});
            for (key, value) in extra.as_object().expect("an object") {
                spec["resourceAttributes"][key] = value.clone();
            }
            json!({"metadata": {"creationTimestamp": null}, "spec": spec})
        };
        let fields = |field: Value| review_with(json!({"fieldSelector": field}));
        let labels = |field: Value| review_with(json!({"labelSelector": field}));
        let mut both = review_with(json!({}));
        both["spec"]["nonResourceAttributes"] = json!({"path": "/x"});
        let path =
            json!({"metadata": {"namespace": "a"}, "spec": {"user": "u", "nonResourceAttributes": {"path": "/x"}}});
        let mut called = review_with(json!({}));
        called["metadata"]["name"] = json!("n");
        let any = "SubjectAccessReview";
        let local = "LocalSubjectAccessReview";
        let own = "SelfSubjectAccessReview";
        let table = [
            (any, review_with(json!({})), &[][..]),
            (any, labels(json!({"requirements": [{"key": "k", "operator": "new", "values": ["v"]}]})), &[]),
            (any, json!({"spec": {}}), &["spec.resourceAttributes", "spec.user"]),
            (own, json!({"spec": {}}), &["spec.resourceAttributes"]),
            (any, both, &["spec.nonResourceAttributes"]),
            (any, called.clone(), &["metadata"]),
            (local, called, &["metadata"]),
            (local, path, &["spec.nonResourceAttributes"]),
            (local, review_with(json!({"namespace": "b"})), &["spec.resourceAttributes.namespace"]),
            (any, fields(json!({})), &["spec.resourceAttributes.fieldSelector.requirements"]),
            (
                any,
                fields(json!({"rawSelector": "a=b", "requirements": [{"key": "k", "operator": "Exists"}]})),
                &["spec.resourceAttributes.fieldSelector.rawSelector"],
            ),
            (
                any,
                labels(json!({"requirements": [{"key": "()", "operator": "In", "values": []}]})),
                &[
                    "spec.resourceAttributes.labelSelector.requirements[0].key",
                    "spec.resourceAttributes.labelSelector.requirements[0].values",
                ],
            ),
        ];
        for (kind, review, want) in table {
            let errors = validate_review(kind, "a", &review);
            let actual: Vec<&str> = errors.iter().map(|e| e.field.as_str()).collect();
            assert_eq!(actual, want, "{kind} {review}");
        }
    }
}
