//! Pod annotations with special meaning: mirror pods, deletion cost, and the deprecated seccomp and AppArmor
//! annotations.

use serde_json::{Value, json};

use super::container_validation::validate_local_path;
use super::tree::{at, each, has, items, map_at, object, set, str_at};
use crate::errors::FieldError;

/// Marks the mirror of a static pod.
pub const MIRROR: &str = "kubernetes.io/config.mirror";
const DELETION_COST: &str = "controller.kubernetes.io/pod-deletion-cost";
const SECCOMP_POD: &str = "seccomp.security.alpha.kubernetes.io/pod";
const SECCOMP_CONTAINER: &str = "container.seccomp.security.alpha.kubernetes.io/";
/// Prefix of the annotation that names a container's AppArmor profile.
pub const APPARMOR: &str = "container.apparmor.security.beta.kubernetes.io/";
const LOCALHOST: &str = "localhost/";
const LISTS: [&str; 3] = ["initContainers", "containers", "ephemeralContainers"];

/// Validates the annotations of a pod or template against its spec.
pub fn validate(errors: &mut Vec<FieldError>, path: &str, metadata: &Value, spec: &Value) {
    for (key, value) in map_at(metadata, &["annotations"]).into_iter().flatten() {
        let value = value.as_str().unwrap_or_default();
        let at_key = format!("{path}[{key}]");
        if key == MIRROR && str_at(spec, &["nodeName"]).is_empty() {
            let detail = "must set spec.nodeName if mirror pod annotation is set";
            errors.push(FieldError::invalid(at_key.clone(), value, detail));
        }
        if key == DELETION_COST && !is_cost(value) {
            errors.push(FieldError::invalid(at_key.clone(), value, "must be a 32bit integer"));
        }
        if key == SECCOMP_POD || key.starts_with(SECCOMP_CONTAINER) {
            validate_seccomp(errors, &format!("{path}.{key}"), value);
        }
        if let Some(name) = key.strip_prefix(APPARMOR) {
            if !containers(spec).any(|(_, c)| str_at(c, &["name"]) == name) {
                errors.push(FieldError::invalid(at_key.clone(), name, "container not found"));
            }
            if !matches!(value, "" | "runtime/default" | "unconfined") && !value.starts_with(LOCALHOST) {
                errors.push(FieldError::invalid(at_key, value, format!("invalid AppArmor profile name: {value:?}")));
            }
        }
    }
}

/// Accepts an int32 without a plus sign or leading zeros.
fn is_cost(text: &str) -> bool {
    text.parse::<i32>().is_ok_and(|n| n.to_string() == text)
}

fn containers(spec: &Value) -> impl Iterator<Item = (String, &Value)> {
    LISTS.into_iter().flat_map(move |list| {
        items(spec, &[list]).iter().enumerate().map(move |(i, c)| (format!("{list}[{i}].securityContext"), c))
    })
}

fn validate_seccomp(errors: &mut Vec<FieldError>, path: &str, profile: &str) {
    match profile.strip_prefix(LOCALHOST) {
        Some(file) => validate_local_path(errors, path, file),
        None if matches!(profile, "runtime/default" | "docker/default" | "unconfined") => {}
        None => errors.push(FieldError::invalid(path, profile, "must be a valid seccomp profile")),
    }
}

/// Copies a new pod's AppArmor annotations to the containers' fields, which are all that kubelets read. Returns
/// deprecation warnings.
pub fn copy_apparmor_annotations(pod: &mut Value) -> Vec<String> {
    let mut warnings = Vec::new();
    if str_at(pod, &["spec", "os", "name"]) == "windows" {
        return warnings;
    }
    let annotations = map_at(pod, &["metadata", "annotations"]).cloned().unwrap_or_default();
    let common = at(pod, &["spec", "securityContext", "appArmorProfile"]).cloned();
    for list in LISTS {
        each(object(pod, "spec"), list, |c| {
            if at(c, &["securityContext", "appArmorProfile"]).is_some() {
                return;
            }
            let key = format!("{APPARMOR}{}", str_at(c, &["name"]));
            let Some(annotation) = annotations.get(&key).and_then(Value::as_str) else { return };
            let profile = profile_of(annotation);
            if profile.is_some() && profile == common {
                return;
            }
            warnings.push(apparmor_warning("", &key));
            if let Some(profile) = profile {
                set(object(c, "securityContext"), "appArmorProfile", profile);
            }
        });
    }
    warnings
}

/// Formats the deprecation warning for an AppArmor annotation. `prefix` is the template's path, or empty for a pod.
pub fn apparmor_warning(prefix: &str, key: &str) -> String {
    format!(r#"{prefix}metadata.annotations[{key}]: deprecated since v1.30; use the "appArmorProfile" field instead"#)
}

fn profile_of(annotation: &str) -> Option<Value> {
    match annotation.strip_prefix(LOCALHOST) {
        Some("") => None,
        Some(name) => Some(json!({"type": "Localhost", "localhostProfile": name})),
        None if annotation == "runtime/default" => Some(json!({"type": "RuntimeDefault"})),
        None if annotation == "unconfined" => Some(json!({"type": "Unconfined"})),
        None => None,
    }
}

/// Requires seccomp and AppArmor annotations to match the corresponding fields on create.
pub fn validate_profiles_match(errors: &mut Vec<FieldError>, path: &str, metadata: &Value, spec: &Value) {
    let annotation = |key: &str| at(metadata, &["annotations", key]).and_then(Value::as_str);
    let pod_context = at(spec, &["securityContext"]).unwrap_or(&Value::Null);
    if let (Some(profile), Some(annotation)) = (at(pod_context, &["seccompProfile"]), annotation(SECCOMP_POD)) {
        validate_profile_match(
            errors,
            &format!("{path}.securityContext.seccompProfile"),
            profile,
            annotation,
            "seccomp",
        );
    }
    let windows = str_at(spec, &["os", "name"]) == "windows";
    for (place, c) in containers(spec) {
        let name = str_at(c, &["name"]);
        let own = |field: &str| at(c, &["securityContext", field]);
        if let (Some(profile), Some(annotation)) =
            (own("seccompProfile"), annotation(&format!("{SECCOMP_CONTAINER}{name}")))
        {
            validate_profile_match(errors, &format!("{path}.{place}.seccompProfile"), profile, annotation, "seccomp");
        }
        let profile = own("appArmorProfile").or_else(|| at(pod_context, &["appArmorProfile"]));
        if let (Some(profile), Some(annotation), false) = (profile, annotation(&format!("{APPARMOR}{name}")), windows) {
            validate_profile_match(errors, &format!("{path}.{place}.appArmorProfile"), profile, annotation, "apparmor");
        }
    }
}

fn validate_profile_match(errors: &mut Vec<FieldError>, path: &str, profile: &Value, annotation: &str, subject: &str) {
    let matches = match str_at(profile, &["type"]) {
        "Unconfined" => annotation == "unconfined",
        "RuntimeDefault" => annotation == "runtime/default" || (subject == "seccomp" && annotation == "docker/default"),
        "Localhost" => annotation.starts_with(LOCALHOST),
        _ => true,
    };
    if !matches {
        let detail = format!("{subject} type in annotation and field must match");
        errors.push(FieldError::forbidden(format!("{path}.type"), detail));
    } else if let Some(file) = annotation.strip_prefix(LOCALHOST)
        && str_at(profile, &["type"]) == "Localhost"
        && file != str_at(profile, &["localhostProfile"])
    {
        let detail = format!("{subject} profile in annotation and field must match");
        errors.push(FieldError::forbidden(format!("{path}.localhostProfile"), detail));
    }
}

/// Forbids changes to the mirror and AppArmor annotations.
pub fn validate_update(errors: &mut Vec<FieldError>, new: &Value, old: &Value) {
    let is = &new["metadata"]["annotations"];
    let was = &old["metadata"]["annotations"];
    let fixed = |key: &str| match key {
        MIRROR => Some("mirror pod annotation"),
        _ if key.starts_with(APPARMOR) => Some("AppArmor annotations"),
        _ => None,
    };
    for (key, before) in was.as_object().into_iter().flatten().filter(|(k, v)| is.get(k.as_str()) != Some(*v)) {
        if let Some(subject) = fixed(key).filter(|_| before.is_string()) {
            let detail = format!("may not remove or update {subject}");
            errors.push(FieldError::forbidden(format!("metadata.annotations[{key}]"), detail));
        }
    }
    for (key, _) in is.as_object().into_iter().flatten().filter(|(k, _)| !has(was, k)) {
        if let Some(subject) = fixed(key) {
            errors
                .push(FieldError::forbidden(format!("metadata.annotations[{key}]"), format!("may not add {subject}")));
        }
    }
    validate(errors, "metadata.annotations", &new["metadata"], &new["spec"]);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_annotations_become_profiles() {
        let profile = |annotation: &str| {
            let key = format!("{APPARMOR}c");
            let mut pod =
                json!({"metadata": {"annotations": {key: annotation}}, "spec": {"containers": [{"name": "c"}]}});
            copy_apparmor_annotations(&mut pod);
            pod["spec"]["containers"][0]["securityContext"]["appArmorProfile"].clone()
        };
        assert_eq!(profile("unconfined"), json!({"type": "Unconfined"}));
        assert_eq!(profile("localhost/a"), json!({"type": "Localhost", "localhostProfile": "a"}));
        assert_eq!(profile("localhost/"), Value::Null);
    }
}
