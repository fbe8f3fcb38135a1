//! Endpoints and EndpointSlices.

use std::collections::BTreeSet;
use std::net::IpAddr;

use serde_json::Value;

use super::addresses::{parse_sloppy_ip, validate_ip};
use super::hooks::{Strategy, desired_state_changed};
use super::tree::{at, default, each, has, int_at, items, map_at, remove, same, set, str_at};
use super::validation::{
    dns_label, dns_subdomain, immutable, label_value, optional_format, qualified_name, required_one_of,
    validate_format, validate_labels, validate_port,
};
use crate::errors::FieldError;

pub static ENDPOINTS: Strategy = Strategy {
    defaults: |e| each(e, "subsets", |s| each(s, "ports", |p| default(p, "protocol", "TCP"))),
    validate: validate_endpoints,
    ..Strategy::BASE
};

pub static ENDPOINT_SLICE: Strategy = Strategy {
    tracks_generation: true,
    spec_changed: |new, old| {
        let labels = |e| at(e, &["metadata", "labels"]);
        desired_state_changed(new, old) || !same(labels(new), labels(old))
    },
    defaults: |e| {
        each(e, "ports", |p| {
            default(p, "protocol", "TCP");
            if !has(p, "name") {
                set(p, "name", "");
            }
        });
        // The field is not writable through v1.
        each(e, "endpoints", |endpoint| drop(remove(endpoint, "deprecatedTopology")));
    },
    validate: validate_slice,
    validate_update: |errors, _, new, old| {
        immutable(errors, "addressType", new.get("addressType"), old.get("addressType"))
    },
    ..Strategy::BASE
};

fn validate_endpoints(errors: &mut Vec<FieldError>, e: &Value) {
    for (i, s) in items(e, &["subsets"]).iter().enumerate() {
        let path = format!("subsets[{i}]");
        if items(s, &["addresses"]).is_empty() && items(s, &["notReadyAddresses"]).is_empty() {
            errors.push(FieldError::required(path.clone(), "must specify `addresses` or `notReadyAddresses`"));
        }
        for list in ["addresses", "notReadyAddresses"] {
            for (j, a) in items(s, &[list]).iter().enumerate() {
                let ip = str_at(a, &["ip"]);
                validate_address(errors, &format!("{path}.{list}[{j}].ip"), ip);
                let path = format!("{path}.{list}[{j}]");
                optional_format(errors, &format!("{path}.hostname"), str_at(a, &["hostname"]), dns_label);
                if let Some(node) = at(a, &["nodeName"]).and_then(Value::as_str) {
                    validate_format(errors, &format!("{path}.nodeName"), node, dns_subdomain);
                }
            }
        }
        let ports = items(s, &["ports"]);
        for (j, p) in ports.iter().enumerate() {
            let path = format!("{path}.ports[{j}]");
            let name = str_at(p, &["name"]);
            if name.is_empty() && ports.len() > 1 {
                errors.push(FieldError::required(format!("{path}.name"), ""));
            } else if !name.is_empty() {
                validate_format(errors, &format!("{path}.name"), name, dns_label);
            }
            validate_port(errors, &format!("{path}.port"), int_at(p, &["port"]).unwrap_or(0));
            required_one_of(errors, &format!("{path}.protocol"), str_at(p, &["protocol"]), &["SCTP", "TCP", "UDP"]);
            validate_app_protocol(errors, &path, p);
        }
    }
}

fn validate_app_protocol(errors: &mut Vec<FieldError>, path: &str, p: &Value) {
    if let Some(name) = at(p, &["appProtocol"]).and_then(Value::as_str) {
        validate_format(errors, &format!("{path}.appProtocol"), name, qualified_name);
    }
}

fn validate_address(errors: &mut Vec<FieldError>, path: &str, text: &str) {
    match validate_ip(errors, path, text) {
        Some(ip) => validate_non_special_ip(errors, path, text, ip),
        None if parse_sloppy_ip(text).is_some() => {}
        None => errors.push(FieldError::invalid(path, text, "must be a valid IP address")),
    }
}

/// Rejects unspecified, loopback, link-local and link-local multicast addresses.
pub fn validate_non_special_ip(errors: &mut Vec<FieldError>, path: &str, text: &str, ip: IpAddr) {
    let local = match ip {
        IpAddr::V4(a) => a.is_link_local(),
        IpAddr::V6(a) => a.is_unicast_link_local(),
    };
    let multicast = match ip {
        IpAddr::V4(a) => a.octets()[..3] == [224, 0, 0],
        IpAddr::V6(a) => a.segments()[0] & 0xff0f == 0xff02,
    };
    let detail = match ip {
        a if a.is_unspecified() => format!("may not be unspecified ({text})"),
        a if a.is_loopback() => "may not be in the loopback range (127.0.0.0/8, ::1/128)".to_owned(),
        _ if local => "may not be in the link-local range (169.254.0.0/16, fe80::/10)".to_owned(),
        _ if multicast => "may not be in the link-local multicast range (224.0.0.0/24, ff02::/10)".to_owned(),
        _ => return,
    };
    errors.push(FieldError::invalid(path, text, detail));
}

const ENDPOINTS_MAX: usize = 1000;
const ADDRESSES_MAX: usize = 100;
const PORTS_MAX: usize = 20_000;
const TOPOLOGY_MAX: usize = 16;
const HINTS_MAX: usize = 8;

fn validate_slice(errors: &mut Vec<FieldError>, e: &Value) {
    let kind = str_at(e, &["addressType"]);
    required_one_of(errors, "addressType", kind, &["FQDN", "IPv4", "IPv6"]);
    let list = items(e, &["endpoints"]);
    if list.len() > ENDPOINTS_MAX {
        errors.push(FieldError::too_many("endpoints", list.len(), ENDPOINTS_MAX));
    } else {
        list.iter().enumerate().for_each(|(i, ep)| validate_endpoint(errors, &format!("endpoints[{i}]"), kind, ep));
    }
    let ports = items(e, &["ports"]);
    if ports.len() > PORTS_MAX {
        errors.push(FieldError::too_many("ports", ports.len(), PORTS_MAX));
        return;
    }
    let mut names = BTreeSet::new();
    for (i, p) in ports.iter().enumerate() {
        let path = format!("ports[{i}]");
        let name = str_at(p, &["name"]);
        optional_format(errors, &format!("{path}.name"), name, dns_label);
        if !names.insert(name) {
            errors.push(FieldError::duplicate(format!("{path}.name"), name));
        }
        required_one_of(errors, &format!("{path}.protocol"), str_at(p, &["protocol"]), &["SCTP", "TCP", "UDP"]);
        validate_app_protocol(errors, &path, p);
    }
}

fn validate_endpoint(errors: &mut Vec<FieldError>, path: &str, kind: &str, ep: &Value) {
    let addresses = items(ep, &["addresses"]);
    let list = format!("{path}.addresses");
    if addresses.is_empty() {
        errors.push(FieldError::required(list.clone(), "must contain at least 1 address"));
    } else if addresses.len() > ADDRESSES_MAX {
        errors.push(FieldError::too_many(list.clone(), addresses.len(), ADDRESSES_MAX));
    }
    for (j, a) in addresses.iter().enumerate() {
        let path = format!("{list}[{j}]");
        let text = a.as_str().unwrap_or_default();
        match kind {
            "IPv4" | "IPv6" => match validate_ip(errors, &path, text) {
                Some(ip) if super::service::family_of(ip) == kind => validate_non_special_ip(errors, &path, text, ip),
                Some(_) => errors.push(FieldError::invalid(path, text, format!("must be an {kind} address"))),
                None => {}
            },
            "FQDN" => validate_fqdn(errors, &path, text),
            _ => {}
        }
    }
    if let Some(node) = at(ep, &["nodeName"]).and_then(Value::as_str) {
        validate_format(errors, &format!("{path}.nodeName"), node, dns_subdomain);
    }
    let topology = map_at(ep, &["deprecatedTopology"]);
    if let Some(n) = topology.map(serde_json::Map::len).filter(|n| *n > TOPOLOGY_MAX) {
        errors.push(FieldError::too_many(format!("{path}.deprecatedTopology"), n, TOPOLOGY_MAX));
    }
    validate_labels(errors, &format!("{path}.deprecatedTopology"), ep.get("deprecatedTopology"));
    if let Some(host) = at(ep, &["hostname"]).and_then(Value::as_str) {
        validate_format(errors, &format!("{path}.hostname"), host, dns_label);
    }
    validate_hints(errors, &format!("{path}.hints"), ep);
}

fn validate_hints(errors: &mut Vec<FieldError>, path: &str, ep: &Value) {
    for (field, noun) in [("forZones", "zone"), ("forNodes", "node")] {
        let list = items(ep, &["hints", field]);
        let path = format!("{path}.{field}");
        if list.len() > HINTS_MAX {
            errors.push(FieldError::too_many(path, list.len(), HINTS_MAX));
            continue;
        }
        let mut seen = BTreeSet::new();
        for (i, hint) in list.iter().enumerate() {
            let path = format!("{path}[{i}].name");
            let name = str_at(hint, &["name"]);
            if !seen.insert(name) {
                errors.push(FieldError::duplicate(path.clone(), name));
            }
            let rule: super::validation::Rule = if noun == "zone" { label_value } else { dns_subdomain };
            validate_format(errors, &path, name, rule);
        }
    }
}

/// Requires at least two labels and allows a trailing dot.
fn validate_fqdn(errors: &mut Vec<FieldError>, path: &str, name: &str) {
    let plain = name.strip_suffix('.').unwrap_or(name);
    if plain.is_empty() {
        errors.push(FieldError::required(path, ""));
        return;
    }
    let before = errors.len();
    validate_format(errors, path, plain, dns_subdomain);
    if errors.len() == before && plain.split('.').count() < 2 {
        let detail = "should be a domain with at least two segments separated by dots";
        errors.push(FieldError::invalid(path, plain, detail));
    }
}
