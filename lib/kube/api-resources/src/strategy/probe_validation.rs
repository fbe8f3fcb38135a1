//! Validation of probes and lifecycle hooks, which share their handler types.

use serde_json::Value;

use super::container_validation::validate_port_or_name;
use super::tree::{has, int_at, items, str_at};
use super::validation::{non_negative, one_of, validate_port};
use crate::errors::FieldError;

/// Validates the probe in the field `name`. `grace` is the pod's termination grace period in seconds.
pub fn validate_probe(errors: &mut Vec<FieldError>, path: &str, p: &Value, name: &str, grace: i64) {
    validate_handler(errors, path, p, &["exec", "httpGet", "tcpSocket", "grpc"], grace);
    for field in ["initialDelaySeconds", "timeoutSeconds", "periodSeconds", "successThreshold", "failureThreshold"] {
        non_negative(errors, &format!("{path}.{field}"), p.get(field));
    }
    let success = int_at(p, &["successThreshold"]).unwrap_or(1);
    if name != "readinessProbe" && success != 1 {
        errors.push(FieldError::invalid(format!("{path}.successThreshold"), success, "must be 1"));
    }
    if let Some(n) = int_at(p, &["terminationGracePeriodSeconds"]) {
        let path = format!("{path}.terminationGracePeriodSeconds");
        if n <= 0 {
            errors.push(FieldError::invalid(path.clone(), n, "must be greater than 0"));
        }
        if name == "readinessProbe" {
            errors.push(FieldError::invalid(path, n, "must not be set for readinessProbes"));
        }
    }
}

/// Requires exactly one of the handler types in `kinds`.
pub fn validate_handler(errors: &mut Vec<FieldError>, path: &str, h: &Value, kinds: &[&str], grace: i64) {
    let mut set = kinds.iter().filter(|k| has(h, k));
    let Some(kind) = set.next() else {
        errors.push(FieldError::required(path, "must specify a handler type"));
        return;
    };
    let own = format!("{path}.{kind}");
    let action = &h[*kind];
    match *kind {
        "exec" if items(action, &["command"]).is_empty() => {
            errors.push(FieldError::required(format!("{own}.command"), ""));
        }
        "httpGet" => {
            validate_port_or_name(errors, &format!("{own}.port"), action.get("port"));
            validate_http_get(errors, &own, action);
        }
        "tcpSocket" => validate_port_or_name(errors, &format!("{own}.port"), action.get("port")),
        "grpc" => validate_port(errors, &format!("{own}.port"), int_at(action, &["port"]).unwrap_or(0)),
        "sleep" => {
            if let Some(n) = int_at(action, &["seconds"]).filter(|n| !(0..=grace).contains(n)) {
                let detail = format!("must be non-negative and less than terminationGracePeriodSeconds ({grace})");
                errors.push(FieldError::invalid(format!("{own}.seconds"), n, detail));
            }
        }
        _ => {}
    }
    for extra in set {
        errors.push(FieldError::forbidden(format!("{path}.{extra}"), "may not specify more than 1 handler type"));
    }
}

fn validate_http_get(errors: &mut Vec<FieldError>, path: &str, get: &Value) {
    if str_at(get, &["path"]).is_empty() {
        errors.push(FieldError::required(format!("{path}.path"), ""));
    }
    one_of(errors, &format!("{path}.scheme"), str_at(get, &["scheme"]), &["HTTP", "HTTPS"]);
    for header in items(get, &["httpHeaders"]) {
        let name = str_at(header, &["name"]);
        let token = |b: u8| b.is_ascii_alphanumeric() || b == b'-';
        if name.is_empty() || !name.bytes().all(token) {
            let detail = "a valid HTTP header must consist of alphanumeric characters or '-' (e.g. 'X-Header-Name', regex used for validation is '[-A-Za-z0-9]+')";
            errors.push(FieldError::invalid(format!("{path}.httpHeaders"), name, detail));
        }
    }
}
