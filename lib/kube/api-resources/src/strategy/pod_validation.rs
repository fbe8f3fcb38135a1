//! Validation of pod specs, in pods and in templates.
//!
//! The other `*_validation` modules cover containers, probes, volumes, scheduling and security contexts.

use std::collections::BTreeSet;

use apimachinery::names::dns1123_subdomain_with_underscore;
use component_helpers::resource::{container_totals, resource_list};
use serde_json::{Value, json};

use super::addresses::validate_ip;
use super::container_validation::{
    PodContext, host_network, validate_container, validate_resource_name, validate_resources,
};
use super::tree::{at, bool_at, has, int_at, items, str_at};
use super::validation::{
    Rule, dns_label, dns_subdomain, optional_format, optional_one_of, path_segment, qualified_name, required_one_of,
    validate_format, validate_labels,
};
use super::volume_validation::{Volumes, validate_volumes};
use super::{os_validation, scheduling_validation, security_validation};
use crate::errors::FieldError;

const DNS_POLICIES: [&str; 4] = ["ClusterFirstWithHostNet", "ClusterFirst", "Default", "None"];
const MAX_NAMESERVERS: usize = 3;
/// The Linux limit on hostname length.
const HOSTNAME_MAX: usize = 64;
const MAX_SEARCHES: usize = 32;
const MAX_SEARCH_CHARACTERS: usize = 2048;

/// Validates a pod spec. `pod` is the pod's metadata, or `None` in a template.
pub fn validate_pod_spec(errors: &mut Vec<FieldError>, path: &str, spec: &Value, pod: Option<&Value>) {
    let known = validate_volumes(errors, &format!("{path}.volumes"), spec, pod);
    validate_containers(errors, path, spec, &known, pod.is_some());
    let restart = str_at(spec, &["restartPolicy"]);
    required_one_of(errors, &format!("{path}.restartPolicy"), restart, &["Always", "OnFailure", "Never"]);
    validate_dns(errors, path, spec);
    validate_labels(errors, &format!("{path}.nodeSelector"), at(spec, &["nodeSelector"]));
    validate_active_deadline(errors, path, spec);
    validate_names(errors, path, spec);
    scheduling_validation::validate_tolerations(errors, &format!("{path}.tolerations"), spec);
    scheduling_validation::validate_topology_spread(errors, path, spec);
    scheduling_validation::validate_affinity(errors, &format!("{path}.affinity"), spec);
    validate_gates(errors, path, spec);
    security_validation::validate_pod(errors, path, spec);
    optional_one_of(errors, path, spec, "preemptionPolicy", &["PreemptLowerPriority", "Never"]);
    os_validation::validate_os(errors, path, spec);
    validate_pod_resources(errors, path, spec);
    if let Some(overhead) = at(spec, &["overhead"]) {
        validate_resources(errors, &format!("{path}.overhead"), &json!({"limits": overhead}), validate_resource_name);
    }
    for (i, alias) in items(spec, &["hostAliases"]).iter().enumerate() {
        let path = format!("{path}.hostAliases[{i}]");
        validate_ip(errors, &format!("{path}.ip"), str_at(alias, &["ip"]));
        for (j, name) in items(alias, &["hostnames"]).iter().enumerate() {
            validate_format(
                errors,
                &format!("{path}.hostnames[{j}]"),
                name.as_str().unwrap_or_default(),
                dns_subdomain,
            );
        }
    }
}

/// Resources supported at pod level.
const POD_LEVEL_RESOURCES: [&str; 3] = ["cpu", "hugepages-", "memory"];

fn validate_pod_resource_name(errors: &mut Vec<FieldError>, path: &str, name: &str) {
    let before = errors.len();
    super::container_validation::validate_any_resource_name(errors, path, name);
    if errors.len() == before && !matches!(name, "cpu" | "memory") && !name.starts_with("hugepages-") {
        errors.push(FieldError::not_supported(path, name, &POD_LEVEL_RESOURCES));
    }
}

/// Pod-level requests must cover the containers' total, and no container's limit may exceed the pod's.
fn validate_pod_resources(errors: &mut Vec<FieldError>, path: &str, spec: &Value) {
    let Some(own) = at(spec, &["resources"]) else { return };
    let path = format!("{path}.resources");
    if has(own, "claims") {
        let detail = "claims may not be set for Resources at pod-level";
        errors.push(FieldError::forbidden(format!("{path}.claims"), detail));
    }
    validate_resources(errors, &path, own, validate_pod_resource_name);
    let requests = resource_list(at(own, &["requests"]));
    for (name, sum) in container_totals(spec, "requests") {
        let given = requests.get(&name).filter(|given| given.milli() < sum.milli());
        if let Some(given) = given {
            let detail = format!("must be greater than or equal to aggregate container requests of {sum}");
            errors.push(FieldError::invalid(format!("{path}.requests[{name}]"), given.to_string(), detail));
        }
    }
    let limits = resource_list(at(own, &["limits"]));
    for (i, c) in items(spec, &["containers"]).iter().enumerate() {
        for (name, limit) in resource_list(at(c, &["resources", "limits"])) {
            if let Some(most) = limits.get(&name).filter(|most| limit.milli() > most.milli()) {
                let detail = format!("must be less than or equal to pod limits of {most}");
                let path = format!("{path}.containers[{i}][{name}].limits");
                errors.push(FieldError::invalid(path, limit.to_string(), detail));
            }
        }
    }
}

fn validate_active_deadline(errors: &mut Vec<FieldError>, path: &str, spec: &Value) {
    if let Some(n) = int_at(spec, &["activeDeadlineSeconds"]).filter(|n| !(1..=i64::from(i32::MAX)).contains(n)) {
        let detail = "must be between 1 and 2147483647, inclusive";
        errors.push(FieldError::invalid(format!("{path}.activeDeadlineSeconds"), n, detail));
    }
}

fn validate_names(errors: &mut Vec<FieldError>, path: &str, spec: &Value) {
    let rules: [(&str, Rule); 7] = [
        ("nodeName", dns_subdomain),
        ("serviceAccountName", dns_subdomain),
        ("hostname", dns_label),
        ("subdomain", dns_label),
        ("priorityClassName", dns_subdomain),
        ("runtimeClassName", dns_subdomain),
        ("schedulerName", path_segment),
    ];
    for (field, rule) in rules {
        optional_format(errors, &format!("{path}.{field}"), str_at(spec, &[field]), rule);
    }
    let Some(name) = at(spec, &["hostnameOverride"]).and_then(Value::as_str) else { return };
    let path = format!("{path}.hostnameOverride");
    for other in ["setHostnameAsFQDN", "hostNetwork"].into_iter().filter(|field| bool_at(spec, &[field])) {
        errors.push(FieldError::forbidden(path.clone(), format!("may not be specified when {other} is true")));
    }
    if name.len() > HOSTNAME_MAX {
        errors.push(FieldError::too_long(path.clone(), HOSTNAME_MAX));
    }
    validate_format(errors, &path, name, dns_subdomain);
}

fn validate_dns(errors: &mut Vec<FieldError>, path: &str, spec: &Value) {
    let policy = str_at(spec, &["dnsPolicy"]);
    required_one_of(errors, &format!("{path}.dnsPolicy"), policy, &DNS_POLICIES);
    let path = format!("{path}.dnsConfig");
    let servers = items(spec, &["dnsConfig", "nameservers"]);
    if policy == "None" && at(spec, &["dnsConfig"]).is_none() {
        errors.push(FieldError::required(path, "must provide `dnsConfig` when `dnsPolicy` is None"));
        return;
    }
    if policy == "None" && servers.is_empty() {
        let detail = "must provide at least one DNS nameserver when `dnsPolicy` is None";
        errors.push(FieldError::required(format!("{path}.nameservers"), detail));
        return;
    }
    if servers.len() > MAX_NAMESERVERS {
        let detail = format!("must not have more than {MAX_NAMESERVERS} nameservers");
        errors.push(FieldError::invalid(format!("{path}.nameservers"), servers.to_vec(), detail));
    }
    for (i, server) in servers.iter().enumerate() {
        validate_ip(errors, &format!("{path}.nameservers[{i}]"), server.as_str().unwrap_or_default());
    }
    let searches: Vec<&str> = items(spec, &["dnsConfig", "searches"]).iter().filter_map(Value::as_str).collect();
    if searches.len() > MAX_SEARCHES {
        let detail = format!("must not have more than {MAX_SEARCHES} search paths");
        errors.push(FieldError::invalid(format!("{path}.searches"), searches.clone(), detail));
    }
    if searches.join(" ").len() > MAX_SEARCH_CHARACTERS {
        let detail =
            format!("must not have more than {MAX_SEARCH_CHARACTERS} characters (including spaces) in the search list");
        errors.push(FieldError::invalid(format!("{path}.searches"), searches.clone(), detail));
    }
    for (i, search) in searches.iter().enumerate().filter(|(_, s)| **s != ".") {
        // A trailing dot marks a fully qualified name.
        let problems = dns1123_subdomain_with_underscore(search.strip_suffix('.').unwrap_or(search));
        errors.extend(problems.into_iter().map(|d| FieldError::invalid(format!("{path}.searches[{i}]"), *search, d)));
    }
    for (i, option) in items(spec, &["dnsConfig", "options"]).iter().enumerate() {
        if str_at(option, &["name"]).is_empty() {
            errors.push(FieldError::required(format!("{path}.options[{i}]"), "must not be empty"));
        }
    }
}

fn validate_gates(errors: &mut Vec<FieldError>, path: &str, spec: &Value) {
    for (i, gate) in items(spec, &["readinessGates"]).iter().enumerate() {
        let kind = str_at(gate, &["conditionType"]);
        validate_format(errors, &format!("{path}.readinessGates[{i}].conditionType"), kind, qualified_name);
    }
    let list = items(spec, &["schedulingGates"]);
    for (i, gate) in list.iter().enumerate() {
        let path = format!("{path}.schedulingGates[{i}]");
        let name = str_at(gate, &["name"]);
        validate_format(errors, &path, name, qualified_name);
        if list[..i].iter().any(|o| str_at(o, &["name"]) == name) {
            errors.push(FieldError::duplicate(path, name));
        }
    }
}

fn validate_containers(errors: &mut Vec<FieldError>, path: &str, spec: &Value, known: &Volumes<'_>, pod: bool) {
    if items(spec, &["containers"]).is_empty() {
        errors.push(FieldError::required(format!("{path}.containers"), ""));
    }
    let claims = validate_claims(errors, path, spec);
    let grace = int_at(spec, &["terminationGracePeriodSeconds"]).unwrap_or(30);
    let scope = PodContext {
        volumes: known,
        host_network: host_network(spec),
        pod,
        grace,
        claims: &claims,
        never: str_at(spec, &["restartPolicy"]) == "Never",
        host_users: at(spec, &["hostUsers"]).is_none_or(|v| v != false),
    };
    let mut seen = BTreeSet::new();
    for list in ["containers", "initContainers", "ephemeralContainers"] {
        for (i, c) in items(spec, &[list]).iter().enumerate() {
            let path = format!("{path}.{list}[{i}]");
            validate_container(errors, &path, c, list, &scope);
            let name = str_at(c, &["name"]);
            if !name.is_empty() && !seen.insert(name) {
                errors.push(FieldError::duplicate(format!("{path}.name"), name));
            }
            let target = str_at(c, &["targetContainerName"]);
            let others = ["containers", "initContainers"];
            let exists = others.iter().any(|l| items(spec, &[l]).iter().any(|o| str_at(o, &["name"]) == target));
            if list == "ephemeralContainers" && !target.is_empty() && !exists {
                errors.push(FieldError::not_found(format!("{path}.targetContainerName"), target));
            }
        }
    }
    validate_host_ports(errors, path, spec);
}

fn validate_host_ports(errors: &mut Vec<FieldError>, path: &str, spec: &Value) {
    for list in ["containers", "initContainers"] {
        let mut taken = BTreeSet::new();
        for (i, c) in items(spec, &[list]).iter().enumerate() {
            // Init containers run sequentially, so their ports cannot conflict with each other.
            if list == "initContainers" {
                taken.clear();
            }
            for (j, p) in items(c, &["ports"]).iter().enumerate() {
                let Some(host) = int_at(p, &["hostPort"]).filter(|n| *n != 0) else { continue };
                let key = format!("{}/{}/{host}", str_at(p, &["protocol"]), str_at(p, &["hostIP"]));
                if !taken.insert(key.clone()) {
                    errors.push(FieldError::duplicate(format!("{path}.{list}[{i}].ports[{j}].hostPort"), key));
                }
            }
        }
    }
}

/// Validates `resourceClaims` and returns their names.
fn validate_claims<'a>(errors: &mut Vec<FieldError>, path: &str, spec: &'a Value) -> BTreeSet<&'a str> {
    let mut known = BTreeSet::new();
    for (i, claim) in items(spec, &["resourceClaims"]).iter().enumerate() {
        let path = format!("{path}.resourceClaims[{i}]");
        let name = str_at(claim, &["name"]);
        if name.is_empty() {
            errors.push(FieldError::required(format!("{path}.name"), ""));
        } else if known.insert(name) {
            validate_format(errors, &format!("{path}.name"), name, dns_label);
        } else {
            errors.push(FieldError::duplicate(format!("{path}.name"), name));
        }
        let sources = ["resourceClaimName", "resourceClaimTemplateName"];
        match sources.iter().filter(|s| has(claim, s)).count() {
            0 => {
                let detail = "must specify one of: `resourceClaimName`, `resourceClaimTemplateName`";
                errors.push(FieldError::invalid(path.clone(), claim.clone(), detail));
            }
            1 => {}
            _ => {
                let detail = "at most one of `resourceClaimName` or `resourceClaimTemplateName` may be specified";
                errors.push(FieldError::invalid(path.clone(), claim.clone(), detail));
            }
        }
        for source in sources {
            if let Some(name) = at(claim, &[source]).and_then(Value::as_str) {
                validate_format(errors, &format!("{path}.{source}"), name, dns_subdomain);
            }
        }
    }
    known
}
