//! Warning headers for deprecated or misleading usage, by kind. Pure. The texts are upstream's, which kubectl prints
//! and users search for.
//!
//! [`TABLE`] covers written objects; [`DEPRECATED`] covers all requests for deprecated resources (KEP-1693).

mod pod;
#[cfg(test)]
mod tests;

use crate::resource::Resource;
use crate::strategy::addresses::{parse_cidr, parse_ip, parse_sloppy_cidr, parse_sloppy_ip};
use crate::strategy::tree::{at, int_at, items, map_at, str_at};
use crate::structural::check::schema_warnings;
use apimachinery::names;
use apimachinery::quantity::Quantity;
use ipnet::IpNet;
use serde_json::Value;
use std::fmt::Display;

/// A kind that is served and deprecated.
#[derive(Debug)]
pub struct Deprecation {
    group: &'static str,
    version: &'static str,
    plural: &'static str,
    /// Warning sent with every response for the resource.
    pub text: &'static str,
}

/// Resources that upstream marks as deprecated.
const DEPRECATED: &[Deprecation] = &[
    Deprecation {
        group: "",
        version: "v1",
        plural: "componentstatuses",
        text: "v1 ComponentStatus is deprecated in v1.19+",
    },
    Deprecation {
        group: "",
        version: "v1",
        plural: "endpoints",
        text: "v1 Endpoints is deprecated in v1.33+; use discovery.k8s.io/v1 EndpointSlice",
    },
];

pub fn deprecation(group: &str, version: &str, plural: &str) -> Option<&'static Deprecation> {
    DEPRECATED.iter().find(|d| d.plural == plural && d.version == version && d.group == group)
}

/// Our own warning. A refusal would keep the stock manifests of CSI drivers out.
const NO_SELINUX: &str = "has no effect, because Corten's machines have no SELinux";

/// The new object and, on update, the old one.
type Written<'a> = (&'a Value, Option<&'a Value>);

struct Row {
    group: &'static str,
    plural: &'static str,
    warn: fn(&mut Vec<String>, Written<'_>),
}

const fn row(group: &'static str, plural: &'static str, warn: fn(&mut Vec<String>, Written<'_>)) -> Row {
    Row { group, plural, warn }
}

const TABLE: &[Row] = &[
    row("", "endpoints", endpoints),
    row("", "persistentvolumeclaims", |out, (claim, _)| {
        class_annotation(out, claim);
        storage(out, "spec", &claim["spec"]);
    }),
    row("", "persistentvolumes", |out, (volume, _)| {
        class_annotation(out, volume);
        if str_at(volume, &["spec", "persistentVolumeReclaimPolicy"]) == "Recycle" {
            out.push("spec.persistentVolumeReclaimPolicy: The Recycle reclaim policy is deprecated. Instead, the recommended approach is to use dynamic provisioning.".into());
        }
    }),
    // Only on create: pods are updated often, and rarely by users.
    row("", "pods", |out, (pod, old)| {
        if old.is_none() {
            hostname(out, pod, "the Pod's hostname");
            pod::warn(out, "", pod);
        }
    }),
    row("", "podtemplates", |out, (object, _)| pod::warn(out, "template.", &object["template"])),
    row("", "replicationcontrollers", |out, written| template(out, written, &["spec", "template"])),
    row("", "services", |out, (service, _)| services(out, service)),
    row("apiextensions.k8s.io", "customresourcedefinitions", |out, (definition, old)| {
        let before = old.map(schema_warnings).unwrap_or_default();
        out.extend(schema_warnings(definition).into_iter().filter(|text| !before.contains(text)));
    }),
    row("apps", "daemonsets", |out, written| template(out, written, &["spec", "template"])),
    row("apps", "deployments", |out, written| template(out, written, &["spec", "template"])),
    row("apps", "replicasets", |out, written| template(out, written, &["spec", "template"])),
    row("apps", "statefulsets", |out, written| template(out, written, &["spec", "template"])),
    row("batch", "cronjobs", |out, written| template(out, written, &["spec", "jobTemplate", "spec", "template"])),
    row("batch", "jobs", |out, written| template(out, written, &["spec", "template"])),
    row("discovery.k8s.io", "endpointslices", slices),
    row("networking.k8s.io", "ingresses", |out, (ingress, old)| {
        const CLASS: &str = "kubernetes.io/ingress.class";
        let annotated = at(ingress, &["metadata", "annotations", CLASS]).is_some();
        if old.is_none() && annotated && at(ingress, &["spec", "ingressClassName"]).is_none() {
            out.push(format!("annotation {CLASS:?} is deprecated, please use 'spec.ingressClassName' instead"));
        }
    }),
    row("networking.k8s.io", "networkpolicies", |out, (policy, _)| ip_blocks(out, policy)),
    row("node.k8s.io", "runtimeclasses", |out, (class, _)| {
        let keys = map_at(class, &["scheduling", "nodeSelector"]).into_iter().flat_map(|m| m.keys());
        out.extend(keys.filter_map(|k| node_label_deprecation(k)).map(|why| format!("scheduling.nodeSelector: {why}")));
    }),
    row("storage.k8s.io", "csidrivers", |out, (driver, _)| {
        if driver["spec"]["seLinuxMount"] == true {
            out.push(format!("spec.seLinuxMount: {NO_SELINUX}"));
        }
    }),
];

/// For writes to the subresource `status`.
const STATUS_TABLE: &[Row] = &[
    row("", "pods", |out, (pod, _)| {
        for list in ["podIPs", "hostIPs"] {
            for (i, one) in items(pod, &["status", list]).iter().enumerate() {
                out.extend(address(format_args!("status.{list}[{i}].ip"), str_at(one, &["ip"])));
            }
        }
    }),
    row("", "services", load_balancer),
    row("networking.k8s.io", "ingresses", load_balancer),
];

/// Returns the warnings for a create or update.
pub fn on_write(res: &Resource, sub: Option<&str>, new: &Value, old: Option<&Value>) -> Vec<String> {
    let mut out = Vec::new();
    let table = match sub {
        None => TABLE,
        Some("status") => STATUS_TABLE,
        Some(_) => &[],
    };
    if let Some(row) = table.iter().find(|r| r.plural == res.plural() && r.group == res.group()) {
        (row.warn)(&mut out, (new, old));
    }
    out
}

/// Warns if a Job is deleted without a propagation policy, which orphans its pods.
pub fn on_delete(res: &Resource, propagation: &str) -> Option<String> {
    (propagation.is_empty() && res.plural() == "jobs" && res.group() == "batch").then(|| {
        "child pods are preserved by default when jobs are deleted; set propagationPolicy=Background to remove them or set \
         propagationPolicy=Orphan to suppress this warning"
            .into()
    })
}

/// Warns if a name that is used in hostnames is not a DNS label.
fn hostname(out: &mut Vec<String>, object: &Value, used_in: &str) {
    let problems = names::dns1123_label(str_at(object, &["metadata", "name"]));
    if !problems.is_empty() {
        out.push(format!(
            "metadata.name: this is used in {used_in}, which can result in surprising behavior; a DNS label is recommended: [{}]",
            problems.join(" ")
        ));
    }
}

/// Checks a workload's pod template on create and when the generation changes.
fn template(out: &mut Vec<String>, (new, old): Written<'_>, path: &[&str]) {
    if old.is_none() {
        hostname(out, new, "Pod names and hostnames");
    }
    let generation = |object: &Value| int_at(object, &["metadata", "generation"]);
    if old.is_none_or(|old| generation(old) != generation(new))
        && let Some(template) = at(new, path)
    {
        pod::warn(out, &format!("{}.", path.join(".")), template);
    }
}

/// Returns the deprecation message for a node label, if any.
fn node_label_deprecation(key: &str) -> Option<&'static str> {
    Some(match key {
        "beta.kubernetes.io/arch" => r#"deprecated since v1.14; use "kubernetes.io/arch" instead"#,
        "beta.kubernetes.io/os" => r#"deprecated since v1.14; use "kubernetes.io/os" instead"#,
        "failure-domain.beta.kubernetes.io/region" => {
            r#"deprecated since v1.17; use "topology.kubernetes.io/region" instead"#
        }
        "failure-domain.beta.kubernetes.io/zone" => {
            r#"deprecated since v1.17; use "topology.kubernetes.io/zone" instead"#
        }
        "beta.kubernetes.io/instance-type" => {
            r#"deprecated since v1.17; use "node.kubernetes.io/instance-type" instead"#
        }
        "app.kubernetes.io/created-by" => "deprecated since v1.9",
        "scheduler.alpha.kubernetes.io/preferAvoidPods" => "deprecated since v1.22; use Taints and Tolerations instead",
        "node-role.kubernetes.io/master" => r#"use "node-role.kubernetes.io/control-plane" instead"#,
        _ => return None,
    })
}

fn class_annotation(out: &mut Vec<String>, object: &Value) {
    const CLASS: &str = "volume.beta.kubernetes.io/storage-class";
    if at(object, &["metadata", "annotations", CLASS]).is_some() {
        out.push(format!(
            r#"metadata.annotations[{CLASS}]: deprecated since v1.8; use "storageClassName" attribute instead"#
        ));
    }
}

/// Warns about fractional bytes in a claim's requests and limits.
fn storage(out: &mut Vec<String>, path: &str, spec: &Value) {
    for kind in ["requests", "limits"] {
        fractional_bytes(out, &format!("{path}.resources.{kind}"), at(spec, &["resources", kind]), &["storage"]);
    }
}

/// Warns about fractional quantities of the resources in `of`.
fn fractional_bytes(out: &mut Vec<String>, path: &str, amounts: Option<&Value>, of: &[&str]) {
    for name in of {
        let amount = amounts.and_then(|a| a[*name].as_str()).and_then(|text| Quantity::parse(text).ok());
        if let Some(amount) = amount.filter(|a| a.milli() % 1000 != 0) {
            let amount = amount.to_string();
            out.push(format!("{path}[{name}]: fractional byte value {amount:?} is invalid, must be an integer"));
        }
    }
}

fn services(out: &mut Vec<String>, service: &Value) {
    const HINTS: &str = "service.kubernetes.io/topology-aware-hints";
    let spec = &service["spec"];
    if at(service, &["metadata", "annotations", HINTS]).is_some() {
        out.push(format!("annotation {HINTS} is deprecated, please use service.kubernetes.io/topology-mode instead"));
    }
    let kind = str_at(spec, &["type"]);
    let cluster_ip = str_at(spec, &["clusterIP"]);
    if kind != "ExternalName" && !matches!(cluster_ip, "" | "None") {
        addresses(out, "spec.clusterIPs", items(spec, &["clusterIPs"]));
    }
    let is_headless = kind == "ClusterIP" && cluster_ip == "None";
    if is_headless {
        let ignored = [
            ("loadBalancerIP", !str_at(spec, &["loadBalancerIP"]).is_empty()),
            ("externalIPs", !items(spec, &["externalIPs"]).is_empty()),
            ("SessionAffinity", str_at(spec, &["sessionAffinity"]) != "None"),
        ];
        let ignored = ignored.into_iter().filter(|(_, set)| *set);
        out.extend(ignored.map(|(field, _)| format!("spec.{field} is ignored for headless services")));
    }
    addresses(out, "spec.externalIPs", items(spec, &["externalIPs"]));
    if !items(spec, &["externalIPs"]).is_empty() && !is_headless && kind != "ExternalName" {
        out.push("spec.externalIPs is deprecated and may no longer be implemented in some clusters".into());
    }
    out.extend(address("spec.loadBalancerIP", str_at(spec, &["loadBalancerIP"])));
    for (i, range) in items(spec, &["loadBalancerSourceRanges"]).iter().enumerate() {
        cidr(out, &format!("spec.loadBalancerSourceRanges[{i}]"), range);
    }
    if kind == "ExternalName" && !items(spec, &["externalIPs"]).is_empty() {
        out.push("spec.externalIPs is ignored when spec.type is \"ExternalName\"".into());
    }
    if kind != "ExternalName" && !str_at(spec, &["externalName"]).is_empty() {
        out.push("spec.externalName is ignored when spec.type is not \"ExternalName\"".into());
    }
}

fn load_balancer(out: &mut Vec<String>, (object, _): Written<'_>) {
    for (i, one) in items(object, &["status", "loadBalancer", "ingress"]).iter().enumerate() {
        out.extend(address(format_args!("status.loadBalancer.ingress[{i}]"), str_at(one, &["ip"])));
    }
}

/// Skips Endpoints written by the controller, which only copies pod IPs.
fn endpoints(out: &mut Vec<String>, (endpoints, _): Written<'_>) {
    const MANAGED_BY: &str = "endpoints.kubernetes.io/managed-by";
    if str_at(endpoints, &["metadata", "labels", MANAGED_BY]) == "endpoint-controller" {
        return;
    }
    for (i, subset) in items(endpoints, &["subsets"]).iter().enumerate() {
        for list in ["addresses", "notReadyAddresses"] {
            for (j, one) in items(subset, &[list]).iter().enumerate() {
                out.extend(address(format_args!("subsets[{i}].{list}[{j}].ip"), str_at(one, &["ip"])));
            }
        }
    }
}

fn slices(out: &mut Vec<String>, (slice, _): Written<'_>) {
    if str_at(slice, &["addressType"]) == "FQDN" {
        return;
    }
    for (i, endpoint) in items(slice, &["endpoints"]).iter().enumerate() {
        addresses(out, &format!("endpoints[{i}].addresses"), items(endpoint, &["addresses"]));
    }
}

fn addresses(out: &mut Vec<String>, path: &str, list: &[Value]) {
    let texts = list.iter().enumerate().filter_map(|(i, v)| Some((i, v.as_str()?)));
    out.extend(texts.filter_map(|(i, text)| address(format_args!("{path}[{i}]"), text)));
}

/// Warns about IPv6 that is not in RFC 5952 form, and about the spellings that only stored objects and unchecked
/// fields can have.
fn address(path: impl Display, text: &str) -> Option<String> {
    match parse_ip(text) {
        Ok(ip) if ip.is_ipv4() || ip.to_string() == text => None,
        Ok(ip) => Some(format!("{path}: IPv6 address {text:?} should be in RFC 5952 canonical format (\"{ip}\")")),
        Err(_) => {
            let ip = parse_sloppy_ip(text)?.to_canonical();
            Some(format!("{path}: non-standard IP address {text:?} is invalid: use \"{ip}\""))
        }
    }
}

fn ip_blocks(out: &mut Vec<String>, policy: &Value) {
    for (rules, peers) in [("ingress", "from"), ("egress", "to")] {
        for (i, rule) in items(policy, &["spec", rules]).iter().enumerate() {
            for (j, peer) in items(rule, &[peers]).iter().enumerate() {
                let path = format!("spec.{rules}[{i}].{peers}[{j}].ipBlock");
                cidr(out, &format!("{path}.cidr"), &peer["ipBlock"]["cidr"]);
                for (k, except) in items(peer, &["ipBlock", "except"]).iter().enumerate() {
                    cidr(out, &format!("{path}.except[{k}]"), except);
                }
            }
        }
    }
}

/// Like [`address`], for a subnet.
fn cidr(out: &mut Vec<String>, path: &str, value: &Value) {
    let text = value.as_str().unwrap_or_default();
    let Some(net) = parse_sloppy_cidr(text) else { return };
    let subnet = net.trunc();
    if subnet != net {
        let host = IpNet::from(net.addr());
        out.push(format!(
            "{path}: CIDR value {text:?} is ambiguous in this context (should be \"{subnet}\" or \"{host}\"?)"
        ));
    } else if net.to_string() != text {
        out.push(match parse_cidr(text) {
            Ok(_) => format!("{path}: IPv6 CIDR value {text:?} should be in RFC 5952 canonical format (\"{net}\")"),
            Err(_) => format!("{path}: non-standard CIDR value {text:?} is invalid: use \"{net}\""),
        });
    }
}
