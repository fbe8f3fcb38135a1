//! Services. The API server allocates cluster IPs and node ports during admission, because an allocation must be
//! visible to all servers at once.

use std::collections::BTreeSet;
use std::net::IpAddr;

use serde_json::{Value, json};

use super::Context;
use super::addresses::{validate_cidr, validate_ip};
use super::container_validation::validate_port_or_name;
use super::hooks::{Fields, Strategy};
use super::tree::{at, default, each, has, int_at, items, map_at, object, remove, same, set, str_at};
use super::validation::{
    dns_label, dns_subdomain, one_of, optional_format, optional_one_of, qualified_name, required_one_of,
    validate_format, validate_labels, validate_port,
};
use crate::errors::{ApiError, FieldError};

pub static SERVICE: Strategy = Strategy {
    validate_name: dns_label,
    tracks_generation: false,
    defaults,
    prepare_for_update,
    validate,
    validate_update,
    selectable_fields,
    ..Strategy::SPEC_STATUS
};

const TYPES: [&str; 4] = ["ClusterIP", "ExternalName", "LoadBalancer", "NodePort"];
const PROTOCOLS: [&str; 3] = ["SCTP", "TCP", "UDP"];

/// Returns `spec.type`, which defaulting always sets.
pub fn service_type(svc: &Value) -> &str {
    str_at(svc, &["spec", "type"])
}

/// Returns true for all types except ExternalName, including headless Services.
pub fn needs_cluster_ip(svc: &Value) -> bool {
    service_type(svc) != "ExternalName"
}

/// Returns true for `clusterIP: None`.
pub fn is_headless(svc: &Value) -> bool {
    str_at(svc, &["spec", "clusterIP"]) == "None"
}

/// Returns true if node ports are allocated automatically.
pub fn needs_node_ports(svc: &Value) -> bool {
    match service_type(svc) {
        "NodePort" => true,
        "LoadBalancer" => at(svc, &["spec", "allocateLoadBalancerNodePorts"]).is_none_or(|v| v == true),
        _ => false,
    }
}

/// Returns whether the Service can be reached from outside the cluster, as externalTrafficPolicy requires.
fn is_externally_accessible(svc: &Value) -> bool {
    match service_type(svc) {
        "NodePort" | "LoadBalancer" => true,
        "ClusterIP" => !items(svc, &["spec", "externalIPs"]).is_empty(),
        _ => false,
    }
}

/// Returns true if load balancers must probe nodes for local endpoints (KEP-1669).
pub fn needs_health_port(svc: &Value) -> bool {
    service_type(svc) == "LoadBalancer" && str_at(svc, &["spec", "externalTrafficPolicy"]) == "Local"
}

fn defaults(svc: &mut Value) {
    let balancer = object(object(svc, "status"), "loadBalancer");
    each(balancer, "ingress", |point| {
        if has(point, "ip") {
            default(point, "ipMode", "VIP");
        }
    });
    default(object(svc, "spec"), "type", "ClusterIP");
    let is_external = is_externally_accessible(svc);
    let spec = object(svc, "spec");
    default(spec, "sessionAffinity", "None");
    if str_at(spec, &["sessionAffinity"]) == "None" {
        remove(spec, "sessionAffinityConfig");
    } else if int_at(spec, &["sessionAffinityConfig", "clientIP", "timeoutSeconds"]).is_none() {
        set(object(object(spec, "sessionAffinityConfig"), "clientIP"), "timeoutSeconds", 10800);
    }
    if matches!(str_at(spec, &["type"]), "ClusterIP" | "NodePort" | "LoadBalancer") {
        default(spec, "internalTrafficPolicy", "Cluster");
    }
    if is_external {
        default(spec, "externalTrafficPolicy", "Cluster");
    }
    if str_at(spec, &["type"]) == "LoadBalancer" {
        default(spec, "allocateLoadBalancerNodePorts", true);
    }
    each(spec, "ports", |p| {
        default(p, "protocol", "TCP");
        let unset =
            matches!(p.get("targetPort"), None | Some(Value::Null)) || p["targetPort"] == 0 || p["targetPort"] == "";
        if unset && has(p, "port") {
            let number = p["port"].clone();
            set(p, "targetPort", number);
        }
    });
    let one = str_at(spec, &["clusterIP"]).to_owned();
    if !one.is_empty() && items(spec, &["clusterIPs"]).is_empty() {
        set(spec, "clusterIPs", json!([one]));
    }
}

/// Keeps allocated values that the client omitted, and drops fields that the new type does not use.
fn prepare_for_update(_: &Context<'_>, sub: Option<&str>, new: &mut Value, old: &Value) -> Result<(), ApiError> {
    if sub.is_some() {
        return Ok(());
    }
    keep_allocated(new, old);
    drop_by_type(new, old);
    Ok(())
}

fn keep_allocated(new: &mut Value, old: &Value) {
    if needs_cluster_ip(new) && needs_cluster_ip(old) {
        let many = at(new, &["spec", "clusterIPs"]);
        let unset = str_at(new, &["spec", "clusterIP"]).is_empty()
            && (same(many, None) || same(many, at(old, &["spec", "clusterIPs"])));
        if unset {
            for field in ["clusterIP", "clusterIPs"] {
                super::tree::restore(&mut new["spec"], &old["spec"], field);
            }
        }
        for field in ["ipFamilies", "ipFamilyPolicy"] {
            if !has(&new["spec"], field) {
                super::tree::restore(&mut new["spec"], &old["spec"], field);
            }
        }
        // A client that knows only clusterIP implicitly changes clusterIPs too.
        let was = str_at(old, &["spec", "clusterIP"]);
        let is = str_at(new, &["spec", "clusterIP"]).to_owned();
        if was != is && same(at(new, &["spec", "clusterIPs"]), at(old, &["spec", "clusterIPs"])) {
            set(&mut new["spec"], "clusterIPs", json!([is]));
        }
        keep_first_family(new, old);
    }
    if needs_node_ports(new) && needs_node_ports(old) {
        let before: Vec<Value> = items(old, &["spec", "ports"]).to_vec();
        let taken: BTreeSet<i64> =
            items(new, &["spec", "ports"]).iter().filter_map(|p| int_at(p, &["nodePort"])).collect();
        each(&mut new["spec"], "ports", |p| {
            if int_at(p, &["nodePort"]).unwrap_or(0) != 0 {
                return;
            }
            let twin = before.iter().find(|o| o["port"] == p["port"] && o["protocol"] == p["protocol"]);
            if let Some(number) = twin.and_then(|o| int_at(o, &["nodePort"])).filter(|n| *n != 0 && !taken.contains(n))
            {
                set(p, "nodePort", number);
            }
        });
    }
    let unset = int_at(new, &["spec", "healthCheckNodePort"]).unwrap_or(0) == 0;
    if unset && needs_health_port(new) && needs_health_port(old) {
        remove(&mut new["spec"], "healthCheckNodePort");
        super::tree::restore(&mut new["spec"], &old["spec"], "healthCheckNodePort");
    }
}

/// Drops the secondary IP and family on a downgrade to SingleStack.
fn keep_first_family(new: &mut Value, old: &Value) {
    let policy = |svc: &Value| str_at(svc, &["spec", "ipFamilyPolicy"]).to_owned();
    if policy(new) != "SingleStack" || !policy(old).ends_with("DualStack") {
        return;
    }
    for field in ["clusterIPs", "ipFamilies"] {
        if let Some(list) = new["spec"].get_mut(field).and_then(Value::as_array_mut) {
            list.truncate(1);
        }
    }
}

fn drop_by_type(new: &mut Value, old: &Value) {
    if needs_cluster_ip(old) && !needs_cluster_ip(new) {
        for field in ["clusterIP", "clusterIPs", "ipFamilies", "ipFamilyPolicy", "internalTrafficPolicy"] {
            remove(&mut new["spec"], field);
        }
    }
    let ports_kept = needs_node_ports(new) || service_type(new) == "LoadBalancer";
    if needs_node_ports(old) && !ports_kept {
        each(&mut new["spec"], "ports", |p| {
            remove(p, "nodePort");
        });
    }
    if service_type(old) == "LoadBalancer" && service_type(new) != "LoadBalancer" {
        for field in ["allocateLoadBalancerNodePorts", "loadBalancerClass"] {
            remove(&mut new["spec"], field);
        }
        set(new, "status", json!({"loadBalancer": {}}));
    }
    let dropped = needs_health_port(old) && !needs_health_port(new);
    if dropped && same(at(new, &["spec", "healthCheckNodePort"]), at(old, &["spec", "healthCheckNodePort"])) {
        remove(&mut new["spec"], "healthCheckNodePort");
    }
    let policy = ["spec", "externalTrafficPolicy"];
    if !is_externally_accessible(new) && same(at(new, &policy), at(old, &policy)) {
        remove(&mut new["spec"], "externalTrafficPolicy");
    }
}

const HINTS: &str = "service.kubernetes.io/topology-aware-hints";
const TOPOLOGY: &str = "service.kubernetes.io/topology-mode";
const SOURCE_RANGES: &str = "service.beta.kubernetes.io/load-balancer-source-ranges";

fn validate(errors: &mut Vec<FieldError>, svc: &Value) {
    let spec = at(svc, &["spec"]).unwrap_or(&Value::Null);
    let annotation = |name: &str| at(svc, &["metadata", "annotations", name]).and_then(Value::as_str);
    if let (Some(mode), Some(hints)) = (annotation(TOPOLOGY), annotation(HINTS))
        && mode != hints
    {
        let detail = format!("must match annotations[{HINTS}] when both are specified");
        errors.push(FieldError::invalid(format!("metadata.annotations[{TOPOLOGY}]"), mode, detail));
    }
    // Keep upstream's order, since the message lists the errors in it.
    validate_type_conflicts(errors, svc, spec);
    validate_ports(errors, svc, spec);
    validate_labels(errors, "spec.selector", spec.get("selector"));
    let affinity = str_at(spec, &["sessionAffinity"]);
    required_one_of(errors, "spec.sessionAffinity", affinity, &["ClientIP", "None"]);
    let path = "spec.sessionAffinityConfig.clientIP.timeoutSeconds";
    if let Some(n) =
        int_at(spec, &["sessionAffinityConfig", "clientIP", "timeoutSeconds"]).filter(|n| !(1..=86400).contains(n))
    {
        errors.push(FieldError::invalid(path, n, "must be greater than 0 and less than 86400"));
    }
    validate_cluster_ips(errors, svc, spec);
    validate_exposure(errors, svc, spec);
}

/// Validates external IPs, load balancer fields and traffic policies.
fn validate_exposure(errors: &mut Vec<FieldError>, svc: &Value, spec: &Value) {
    for (i, address) in items(spec, &["externalIPs"]).iter().enumerate() {
        let path = format!("spec.externalIPs[{i}]");
        let text = address.as_str().unwrap_or_default();
        if let Some(ip) = validate_ip(errors, &path, text) {
            super::endpoints::validate_non_special_ip(errors, &path, text, ip);
        }
    }
    required_one_of(errors, "spec.type", service_type(svc), &TYPES);
    let balancer = service_type(svc) == "LoadBalancer";
    let only = "may only be used when `type` is 'LoadBalancer'";
    let ranges = items(spec, &["loadBalancerSourceRanges"]);
    let path = "spec.LoadBalancerSourceRanges";
    if !ranges.is_empty() {
        if !balancer {
            errors.push(FieldError::forbidden(path, only));
        }
        for (i, range) in ranges.iter().enumerate() {
            validate_cidr(errors, &format!("{path}[{i}]"), range.as_str().unwrap_or_default().trim());
        }
    } else if let Some(list) = at(svc, &["metadata", "annotations", SOURCE_RANGES]).and_then(Value::as_str) {
        let path = format!("metadata.annotations[{SOURCE_RANGES}]");
        if !balancer {
            errors.push(FieldError::forbidden(path.clone(), only));
        }
        for range in list.split(',').map(str::trim).filter(|_| !list.trim().is_empty()) {
            validate_cidr(errors, &path, range);
        }
    }
    if has(spec, "allocateLoadBalancerNodePorts") && !balancer {
        errors.push(FieldError::forbidden("spec.allocateLoadBalancerNodePorts", only));
    }
    if let Some(class) = at(spec, &["loadBalancerClass"]).and_then(Value::as_str) {
        if balancer {
            validate_format(errors, "spec.loadBalancerClass", class, qualified_name);
        } else {
            errors.push(FieldError::forbidden("spec.loadBalancerClass", only));
        }
    }
    let policy = str_at(spec, &["externalTrafficPolicy"]);
    if is_externally_accessible(svc) {
        required_one_of(errors, "spec.externalTrafficPolicy", policy, &["Cluster", "Local"]);
    } else if !policy.is_empty() {
        let detail = "may only be set for externally-accessible services";
        errors.push(FieldError::invalid("spec.externalTrafficPolicy", policy, detail));
    }
    let health = int_at(spec, &["healthCheckNodePort"]).unwrap_or(0);
    if health != 0 && !(balancer && policy == "Local") {
        let detail = "may only be set when `type` is 'LoadBalancer' and `externalTrafficPolicy` is 'Local'";
        errors.push(FieldError::invalid("spec.healthCheckNodePort", health, detail));
    } else if health != 0 {
        validate_port(errors, "spec.healthCheckNodePort", health);
    }
    optional_one_of(errors, "spec", spec, "internalTrafficPolicy", &["Cluster", "Local"]);
    let known = ["PreferClose", "PreferSameZone", "PreferSameNode"];
    optional_one_of(errors, "spec", spec, "trafficDistribution", &known);
}

/// Checks the fields that some types exclude: an ExternalName has no addresses, and NodePort or LoadBalancer Services
/// cannot be headless.
fn validate_type_conflicts(errors: &mut Vec<FieldError>, svc: &Value, spec: &Value) {
    if service_type(svc) == "ExternalName" {
        for field in ["clusterIPs", "ipFamilies", "ipFamilyPolicy"] {
            let set = at(spec, &[field]).is_some_and(|v| v.as_array().is_none_or(|l| !l.is_empty()));
            if set || (field == "clusterIPs" && !str_at(spec, &["clusterIP"]).is_empty()) {
                let detail = "may not be set for ExternalName services";
                errors.push(FieldError::forbidden(format!("spec.{field}"), detail));
            }
        }
        let name = str_at(spec, &["externalName"]);
        match name.strip_suffix('.').unwrap_or(name) {
            "" => errors.push(FieldError::required("spec.externalName", "")),
            name => validate_format(errors, "spec.externalName", name, dns_subdomain),
        }
    }
    let list = items(spec, &["clusterIPs"]);
    if is_headless(svc) && list.len() == 1 && matches!(service_type(svc), "NodePort" | "LoadBalancer") {
        let detail = format!("may not be set to 'None' for {} services", service_type(svc));
        errors.push(FieldError::invalid("spec.clusterIPs[0]", "None", detail));
    }
}

fn validate_cluster_ips(errors: &mut Vec<FieldError>, svc: &Value, spec: &Value) {
    if service_type(svc) == "ExternalName" {
        return;
    }
    let list = items(spec, &["clusterIPs"]);
    let path = "spec.clusterIPs";
    match (str_at(spec, &["clusterIP"]), list.first().and_then(Value::as_str)) {
        ("", Some(_)) => {
            let detail = "must be empty when `clusterIP` is not specified";
            errors.push(FieldError::invalid(path, list.to_vec(), detail));
        }
        ("", None) => {}
        (_, None) => errors.push(FieldError::required(path, "")),
        (one, Some(first)) if one != first => {
            errors.push(FieldError::invalid(path, list.to_vec(), "first value must match `clusterIP`"));
        }
        _ => {}
    }
    validate_ip_families(errors, spec);
    let before = errors.len();
    for (i, ip) in list.iter().enumerate() {
        let text = ip.as_str().unwrap_or_default();
        if i == 0 && text == "None" {
            if list.len() > 1 {
                let detail = "'None' must be the first and only value";
                errors.push(FieldError::invalid(path, list.to_vec(), detail));
            }
        } else {
            validate_ip(errors, &format!("{path}[{i}]"), text);
        }
    }
    let unreadable = errors.len() > before;
    if list.len() > 2 {
        errors.push(FieldError::invalid(path, list.to_vec(), "may only hold up to 2 values"));
    }
    let six = list.iter().filter(|ip| ip.as_str().is_some_and(|t| t.contains(':'))).count();
    if list.len() > 1 && !unreadable && (six == 0 || six == list.len()) {
        let detail = "may specify no more than one IP for each IP family";
        errors.push(FieldError::invalid(path, list.to_vec(), detail));
    }
}

fn validate_ip_families(errors: &mut Vec<FieldError>, spec: &Value) {
    let families = items(spec, &["ipFamilies"]);
    for (i, family) in families.iter().enumerate() {
        let path = format!("spec.ipFamilies[{i}]");
        let text = family.as_str().unwrap_or_default();
        one_of(errors, &path, text, &["IPv4", "IPv6"]);
        if families[..i].contains(family) {
            errors.push(FieldError::duplicate(path, text));
        }
    }
    let policies = ["PreferDualStack", "RequireDualStack", "SingleStack"];
    optional_one_of(errors, "spec", spec, "ipFamilyPolicy", &policies);
}

fn validate_ports(errors: &mut Vec<FieldError>, svc: &Value, spec: &Value) {
    let list = items(spec, &["ports"]);
    if list.is_empty() && !is_headless(svc) && service_type(svc) != "ExternalName" {
        errors.push(FieldError::required("spec.ports", ""));
    }
    let mut names = BTreeSet::new();
    let mut numbers = BTreeSet::new();
    let mut node_ports = BTreeSet::new();
    for (i, p) in list.iter().enumerate() {
        let path = format!("spec.ports[{i}]");
        let name = str_at(p, &["name"]);
        if name.is_empty() {
            if list.len() > 1 {
                errors.push(FieldError::required(format!("{path}.name"), ""));
            }
        } else {
            validate_format(errors, &format!("{path}.name"), name, dns_label);
            if !names.insert(name) {
                errors.push(FieldError::duplicate(format!("{path}.name"), name));
            }
        }
        let number = int_at(p, &["port"]).unwrap_or(0);
        validate_port(errors, &format!("{path}.port"), number);
        let protocol = str_at(p, &["protocol"]);
        required_one_of(errors, &format!("{path}.protocol"), protocol, &PROTOCOLS);
        validate_port_or_name(errors, &format!("{path}.targetPort"), p.get("targetPort"));
        if let Some(name) = at(p, &["appProtocol"]).and_then(Value::as_str) {
            validate_format(errors, &format!("{path}.appProtocol"), name, qualified_name);
        }
        if !numbers.insert((protocol, number)) {
            errors.push(FieldError::duplicate(path.clone(), json!({"port": number, "protocol": protocol})));
        }
        let node_port = int_at(p, &["nodePort"]).unwrap_or(0);
        if node_port != 0 {
            if service_type(svc) == "ClusterIP" {
                let detail = "may not be used when `type` is 'ClusterIP'";
                errors.push(FieldError::forbidden(format!("{path}.nodePort"), detail));
            }
            if !node_ports.insert((protocol, node_port)) {
                errors.push(FieldError::duplicate(format!("{path}.nodePort"), node_port));
            }
        }
    }
}

fn validate_update(errors: &mut Vec<FieldError>, sub: Option<&str>, new: &Value, old: &Value) {
    if sub == Some("status") {
        validate_load_balancer_status(errors, new);
    }
    let balancer = |svc: &Value| service_type(svc) == "LoadBalancer";
    let class = |svc: &Value| at(svc, &["spec", "loadBalancerClass"]).cloned();
    if sub.is_none() && balancer(new) && balancer(old) && !same(class(new).as_ref(), class(old).as_ref()) {
        let value = class(new).unwrap_or(Value::Null);
        errors.push(FieldError::invalid("spec.loadBalancerClass", value, "may not change once set"));
    }
    if sub.is_some() {
        return;
    }
    let health = |svc: &Value| int_at(svc, &["spec", "healthCheckNodePort"]);
    if needs_health_port(new) && needs_health_port(old) && health(new) != health(old) {
        errors.push(FieldError::forbidden("spec.healthCheckNodePort", super::validation::IMMUTABLE));
    }
    if needs_cluster_ip(new) && needs_cluster_ip(old) {
        validate_dual_stack_update(errors, new, old, "clusterIPs", "clusterIP", is_headless(new) && is_headless(old));
        validate_dual_stack_update(errors, new, old, "ipFamilies", "ipFamily", is_headless(new) || is_headless(old));
    }
}

/// Allows adding or removing the secondary IP or family, but not changing the primary. `free` exempts headless
/// Services.
fn validate_dual_stack_update(
    errors: &mut Vec<FieldError>,
    new: &Value,
    old: &Value,
    field: &str,
    one: &str,
    free: bool,
) {
    let was = items(old, &["spec", field]);
    let is = items(new, &["spec", field]);
    if free {
        return;
    }
    let path = |i: usize| format!("spec.{field}[{i}]");
    let bad_value = is.to_vec();
    if was.len() == is.len() {
        for (i, _) in was.iter().zip(is).enumerate().filter(|(_, (w, n))| w != n && **w != "") {
            let place = if field == "ipFamilies" { 0 } else { i };
            errors.push(FieldError::invalid(path(place), bad_value.clone(), "may not change once set"));
        }
        return;
    }
    if was.len() > is.len() && is.is_empty() {
        errors.push(FieldError::invalid(path(0), bad_value.clone(), format!("primary {one} can not be unset")));
    }
    if !was.is_empty() && !is.is_empty() && was[0] != is[0] {
        errors.push(FieldError::invalid(path(0), bad_value, "may not change once set"));
    }
    let policy = at(new, &["spec", "ipFamilyPolicy"]).cloned().unwrap_or(Value::Null);
    if was.len() > is.len() && is.len() == 1 && policy != "SingleStack" {
        let detail = format!("must be set to 'SingleStack' when releasing the secondary {one}");
        errors.push(FieldError::invalid("spec.ipFamilyPolicy", policy, detail));
    }
}

fn validate_load_balancer_status(errors: &mut Vec<FieldError>, svc: &Value) {
    let list = items(svc, &["status", "loadBalancer", "ingress"]);
    if !list.is_empty() && service_type(svc) != "LoadBalancer" {
        let detail = "may only be used when `spec.type` is 'LoadBalancer'";
        errors.push(FieldError::forbidden("status.loadBalancer.ingress", detail));
        return;
    }
    for (i, point) in list.iter().enumerate() {
        let path = format!("status.loadBalancer.ingress[{i}]");
        let ip = str_at(point, &["ip"]);
        if !ip.is_empty() {
            validate_ip(errors, &format!("{path}.ip"), ip);
        }
        match at(point, &["ipMode"]).and_then(Value::as_str) {
            None if ip.is_empty() => {}
            None => errors.push(FieldError::required(format!("{path}.ipMode"), "must be specified when `ip` is set")),
            Some(_) if ip.is_empty() => {
                let detail = "may not be specified when `ip` is not set";
                errors.push(FieldError::forbidden(format!("{path}.ipMode"), detail));
            }
            Some(mode) => one_of(errors, &format!("{path}.ipMode"), mode, &["Proxy", "VIP"]),
        }
        validate_host_name(errors, &format!("{path}.hostname"), str_at(point, &["hostname"]));
    }
}

/// Requires a DNS name that is not an IP address.
pub fn validate_host_name(errors: &mut Vec<FieldError>, path: &str, host: &str) {
    optional_format(errors, path, host, dns_subdomain);
    if host.parse::<IpAddr>().is_ok() {
        errors.push(FieldError::invalid(path, host, "must be a DNS name, not an IP address"));
    }
}

fn selectable_fields(svc: &Value) -> Fields {
    vec![
        ("spec.clusterIP", str_at(svc, &["spec", "clusterIP"]).to_owned()),
        ("spec.type", service_type(svc).to_owned()),
    ]
}

/// Defaults and validates ipFamilyPolicy and ipFamilies. `cluster` lists the cluster's families, primary first.
pub fn init_ip_families(svc: &mut Value, cluster: &[&'static str]) -> Vec<FieldError> {
    let mut errors = Vec::new();
    let Some(primary) = cluster.first() else { return errors };
    if !needs_cluster_ip(svc) {
        remove(&mut svc["spec"], "ipFamilyPolicy");
        remove(&mut svc["spec"], "ipFamilies");
        return errors;
    }
    let headless_alone = is_headless(svc) && map_at(svc, &["spec", "selector"]).is_none_or(serde_json::Map::is_empty);
    let given: Vec<String> =
        items(svc, &["spec", "ipFamilies"]).iter().filter_map(Value::as_str).map(str::to_owned).collect();
    let mut list = given.clone();
    for (i, ip) in items(svc, &["spec", "clusterIPs"]).iter().enumerate() {
        let Some(family) = ip.as_str().and_then(|t| t.parse::<IpAddr>().ok()).map(family_of) else { continue };
        match list.get(i) {
            None => list.push(family.to_owned()),
            Some(claimed) if claimed != family => {
                let detail = format!("expected an {claimed} value as indicated by `spec.ipFamilies[{i}]`");
                errors.push(FieldError::invalid(format!("spec.clusterIPs[{i}]"), ip.clone(), detail));
            }
            Some(_) => {}
        }
    }
    let two = list.len() == 2 || headless_alone;
    default(&mut svc["spec"], "ipFamilyPolicy", if two { "RequireDualStack" } else { "SingleStack" });
    let policy = str_at(svc, &["spec", "ipFamilyPolicy"]).to_owned();
    one_of(&mut errors, "spec.ipFamilyPolicy", &policy, &["SingleStack", "PreferDualStack", "RequireDualStack"]);
    if policy == "RequireDualStack" && cluster.len() < 2 && !headless_alone {
        errors.push(FieldError::invalid(
            "spec.ipFamilyPolicy",
            policy.as_str(),
            "Cluster is not configured for dual-stack services",
        ));
    }
    if policy == "SingleStack" && list.len() == 2 {
        errors.push(FieldError::invalid(
            "spec.ipFamilyPolicy",
            policy.as_str(),
            "must be RequireDualStack or PreferDualStack when multiple `ipFamilies` are specified",
        ));
    }
    if list.is_empty() {
        list.push((*primary).to_owned());
    }
    if policy != "SingleStack" && list.len() == 1 && (cluster.len() == 2 || headless_alone) {
        list.push(if list[0] == "IPv4" { "IPv6" } else { "IPv4" }.to_owned());
    }
    for (i, family) in list.iter().enumerate() {
        if !["IPv4", "IPv6"].contains(&family.as_str()) {
            errors.push(FieldError::not_supported(format!("spec.ipFamilies[{i}]"), family.as_str(), &["IPv4", "IPv6"]));
        } else if !cluster.contains(&family.as_str()) && !headless_alone {
            errors.push(FieldError::invalid(
                format!("spec.ipFamilies[{i}]"),
                family.as_str(),
                "not configured on this cluster",
            ));
        }
    }
    set(&mut svc["spec"], "ipFamilies", list);
    errors
}

/// Returns "IPv4" or "IPv6".
pub fn family_of(ip: IpAddr) -> &'static str {
    if ip.is_ipv4() { "IPv4" } else { "IPv6" }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dual_stack_downgrades_to_single_stack() {
        let service = |policy: &str| json!({"spec": {"ipFamilyPolicy": policy, "clusterIPs": ["10.0.0.1", "fd00::1"], "ipFamilies": ["IPv4", "IPv6"]}});
        let both = service("PreferDualStack");
        let mut one = service("SingleStack");
        keep_first_family(&mut one, &both);
        assert_eq!((&one["spec"]["clusterIPs"], &one["spec"]["ipFamilies"]), (&json!(["10.0.0.1"]), &json!(["IPv4"])));
        let mut same = both.clone();
        keep_first_family(&mut same, &both);
        assert_eq!(same, both);
    }
}
