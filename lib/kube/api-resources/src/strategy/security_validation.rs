//! Validation of pod and container security contexts.

use std::collections::BTreeSet;

use serde_json::Value;

use super::tree::{at, bool_at, has, int_at, items, str_at};
use super::validation::{one_of, optional_one_of};
use crate::errors::FieldError;

const SYSCTL: &str = r"must have at most 253 characters and match regex ^([a-z0-9]([-_a-z0-9]*[a-z0-9])?[\./])*[a-z0-9]([-_a-z0-9]*[a-z0-9])?$";
const SYSCTL_MAX: usize = 253;
/// PATH_MAX without the terminating NUL.
const PROFILE_MAX: usize = 4095;
/// Prefixes of the sysctls in the network and IPC namespaces.
const NETWORK_SYSCTLS: [&str; 1] = ["net."];
const IPC_SYSCTLS: [&str; 4] = ["kernel.msg", "kernel.sem", "kernel.shm", "fs.mqueue."];

/// Validates the pod's security context and its use of host namespaces.
pub fn validate_pod(errors: &mut Vec<FieldError>, path: &str, spec: &Value) {
    let context = at(spec, &["securityContext"]).unwrap_or(&Value::Null);
    let at_path = format!("{path}.securityContext");
    validate_ids(errors, &at_path, context, &["runAsUser", "runAsGroup", "fsGroup"]);
    for (i, group) in items(context, &["supplementalGroups"]).iter().enumerate() {
        validate_id(errors, &format!("{at_path}.supplementalGroups[{i}]"), group.as_i64());
    }
    optional_one_of(errors, &at_path, context, "fsGroupChangePolicy", &["Always", "OnRootMismatch"]);
    optional_one_of(errors, &at_path, context, "supplementalGroupsPolicy", &["Merge", "Strict"]);
    optional_one_of(errors, &at_path, context, "seLinuxChangePolicy", &["MountOption", "Recursive"]);
    validate_profiles(errors, &at_path, context);
    validate_sysctls(errors, &at_path, context, spec);
    if bool_at(spec, &["shareProcessNamespace"]) && bool_at(spec, &["hostPID"]) {
        // Upstream's internal type has this field in the security context, and reports it there.
        let detail = "ShareProcessNamespace and HostPID cannot both be enabled";
        errors.push(FieldError::invalid(format!("{at_path}.shareProcessNamespace"), true, detail));
    }
    if at(spec, &["hostUsers"]).is_some_and(|v| v == false) {
        for field in ["hostNetwork", "hostPID", "hostIPC"].into_iter().filter(|f| bool_at(spec, &[f])) {
            let detail = "when `hostUsers` is false";
            errors.push(FieldError::forbidden(format!("{path}.{field}"), detail));
        }
    }
}

pub fn validate_container(errors: &mut Vec<FieldError>, path: &str, context: &Value, host_users: bool) {
    validate_ids(errors, path, context, &["runAsUser", "runAsGroup"]);
    let proc = str_at(context, &["procMount"]);
    optional_one_of(errors, path, context, "procMount", &["Default", "Unmasked"]);
    if host_users && proc == "Unmasked" {
        let detail = "`hostUsers` must be false to use `Unmasked`";
        errors.push(FieldError::invalid(format!("{path}.procMount"), proc, detail));
    }
    validate_profiles(errors, path, context);
    if at(context, &["allowPrivilegeEscalation"]).is_none_or(|v| v != false) {
        return;
    }
    let added = items(context, &["capabilities", "add"]);
    if bool_at(context, &["privileged"]) {
        let detail = "cannot set `allowPrivilegeEscalation` to false and `privileged` to true";
        errors.push(FieldError::invalid(path, context.clone(), detail));
    }
    if added.iter().any(|c| c == "CAP_SYS_ADMIN") {
        let detail = "cannot set `allowPrivilegeEscalation` to false and `capabilities.Add` CAP_SYS_ADMIN";
        errors.push(FieldError::invalid(path, context.clone(), detail).ratcheting());
    }
}

fn validate_ids(errors: &mut Vec<FieldError>, path: &str, context: &Value, fields: &[&str]) {
    for field in fields {
        validate_id(errors, &format!("{path}.{field}"), int_at(context, &[field]));
    }
}

/// Validates a user or group ID.
pub fn validate_id(errors: &mut Vec<FieldError>, path: &str, n: Option<i64>) {
    if let Some(n) = n.filter(|n| !(0..=i64::from(i32::MAX)).contains(n)) {
        errors.push(FieldError::invalid(path, n, "must be between 0 and 2147483647, inclusive"));
    }
}

/// Validates seccomp and AppArmor profiles, which have the same shape.
fn validate_profiles(errors: &mut Vec<FieldError>, path: &str, context: &Value) {
    let known = ["Localhost", "RuntimeDefault", "Unconfined"];
    for (field, other) in [("seccompProfile", "seccomp"), ("appArmorProfile", "AppArmor")] {
        let Some(profile) = at(context, &[field]) else { continue };
        let path = format!("{path}.{field}");
        let kind = str_at(profile, &["type"]);
        let file = str_at(profile, &["localhostProfile"]);
        if kind.is_empty() {
            errors.push(FieldError::required(format!("{path}.type"), format!("type is required when {field} is set")));
            continue;
        }
        one_of(errors, &format!("{path}.type"), kind, &known);
        let path = format!("{path}.localhostProfile");
        match (kind, has(profile, "localhostProfile")) {
            ("Localhost", false) => {
                errors.push(FieldError::required(path, format!("must be set when {other} type is Localhost")));
            }
            ("Localhost", true) if other == "seccomp" => {
                super::container_validation::validate_local_path(errors, &path, file)
            }
            ("Localhost", true) => {
                if file.trim() != file {
                    errors.push(FieldError::invalid(path.clone(), file, "must not be padded with whitespace"));
                } else if file.is_empty() {
                    errors.push(FieldError::required(path.clone(), "must be set when AppArmor type is Localhost"));
                }
                if file.len() > PROFILE_MAX {
                    errors.push(FieldError::too_long(path, PROFILE_MAX));
                }
            }
            // For an unknown AppArmor type, only the type is reported.
            (_, true) if other == "seccomp" || known.contains(&kind) => {
                let bad_value = if other == "seccomp" { profile.clone() } else { file.into() };
                let detail = format!("can only be set when {other} type is Localhost");
                errors.push(FieldError::invalid(path, bad_value, detail));
            }
            _ => {}
        }
    }
}

fn validate_sysctls(errors: &mut Vec<FieldError>, path: &str, context: &Value, spec: &Value) {
    let good = |part: &str| {
        let b = part.as_bytes();
        b.first().is_some_and(u8::is_ascii_alphanumeric)
            && b.last().is_some_and(u8::is_ascii_alphanumeric)
            && b.iter().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || b"-_".contains(c))
    };
    let mut seen = BTreeSet::new();
    for (i, s) in items(context, &["sysctls"]).iter().enumerate() {
        let path = format!("{path}.sysctls[{i}].name");
        let name = str_at(s, &["name"]);
        if name.is_empty() {
            errors.push(FieldError::required(path.clone(), ""));
        } else if name.len() > SYSCTL_MAX || !name.split(['.', '/']).all(good) {
            errors.push(FieldError::invalid(path.clone(), name, SYSCTL));
        } else if !seen.insert(name) {
            errors.push(FieldError::duplicate(path.clone(), name));
        }
        let dotted = name.replace('/', ".");
        let within = |list: &[&str]| list.iter().any(|p| dotted.starts_with(p));
        for (shared, own) in [("hostNetwork", within(&NETWORK_SYSCTLS)), ("hostIPC", within(&IPC_SYSCTLS))] {
            if own && bool_at(spec, &[shared]) {
                let detail = format!("may not be specified when '{shared}' is true");
                errors.push(FieldError::invalid(path.clone(), name, detail));
            }
        }
    }
}
