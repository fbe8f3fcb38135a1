//! Whether a pod that is bound to this node can really run here, decided once before anything of it is made. Pure.
//!
//! The scheduler decided the same from what it knew; pods with a preset node and pods of the node itself meet these
//! rules only here. Order, reasons and messages are those of upstream's admit handlers: users and controllers know
//! them. What containers have for themselves is given out afterwards (`allocation`), so that a pod that cannot run
//! takes nothing.

use std::collections::BTreeSet;

use crate::machine_info::Pressure;
use crate::pod::{Container, Map, NodeSelectorTerm, Pod, QosClass, Requirement, Toleration, amount, request};
use crate::status::compute::Failure;

/// What the rules look at beside the pod.
#[derive(Clone, Debug, Default)]
pub struct Node {
    /// The node's name.
    pub name: String,
    /// Its labels.
    pub labels: Map,
    /// Taints as key, value and effect.
    pub taints: Vec<(String, String, String)>,
    /// What pods may use.
    pub allocatable: Map,
    /// Sysctls beyond the safe ones, `*` at the end for all below.
    pub unsafe_sysctls: Vec<String>,
    /// Whether the kernel has AppArmor.
    pub apparmor: bool,
    /// Whether the runtime lacks `supplementalGroupsPolicy: Strict`.
    pub merges_groups: bool,
    /// What runs short.
    pub pressure: Pressure,
    /// Whether the machine is being switched off.
    pub shutting_down: bool,
}

/// Sysctls that have effect in the pod alone.
const SAFE_SYSCTLS: &[&str] = &[
    "kernel.shm_rmid_forced",
    "net.ipv4.ip_local_port_range",
    "net.ipv4.tcp_syncookies",
    "net.ipv4.ping_group_range",
    "net.ipv4.ip_unprivileged_port_start",
    "net.ipv4.ip_local_reserved_ports",
    "net.ipv4.tcp_keepalive_time",
    "net.ipv4.tcp_fin_timeout",
    "net.ipv4.tcp_keepalive_intvl",
    "net.ipv4.tcp_keepalive_probes",
    "net.ipv4.tcp_rmem",
    "net.ipv4.tcp_wmem",
];

/// Judges `pod` beside the `others` that are on the node.
///
/// # Errors
/// Why the pod fails.
pub fn admit(pod: &Pod, others: &[&Pod], node: &Node) -> Result<(), Failure> {
    pressure(pod, node)?;
    sysctls(pod, node)?;
    operating_system(pod)?;
    groups_policy(pod, node)?;
    if pod.is_critical() {
        // It gets its resources from others, so a lack of them never hides another reason.
        placement(pod, others, node)?;
        resources(pod, others, node)?;
    } else {
        resources(pod, others, node)?;
        placement(pod, others, node)?;
    }
    apparmor(pod, node)?;
    if node.shutting_down {
        return Err(rejected("NodeShutdown", "Pod was rejected as the node is shutting down."));
    }
    Ok(())
}

fn rejected(reason: impl Into<String>, message: impl std::fmt::Display) -> Failure {
    Failure { reason: reason.into(), message: format!("Pod was rejected: {message}"), disruption: false }
}

/// A node that runs short takes critical pods; with memory alone short, also those that asked for some or put up with
/// it.
fn pressure(pod: &Pod, node: &Node) -> Result<(), Failure> {
    let low = node.pressure;
    if pod.is_critical() || !(low.memory || low.disk || low.pid) {
        return Ok(());
    }
    let patient = || {
        let taint = "node.kubernetes.io/memory-pressure";
        pod.spec.tolerations.iter().any(|t| tolerates(t, taint, "", "NoSchedule"))
    };
    if !low.disk && !low.pid && (pod.qos() != QosClass::BestEffort || patient()) {
        return Ok(());
    }
    let names = [(low.memory, "MemoryPressure"), (low.disk, "DiskPressure"), (low.pid, "PIDPressure")];
    let names: Vec<&str> = names.iter().filter(|(is, _)| *is).map(|(_, name)| *name).collect();
    Err(rejected("Evicted", format_args!("The node had condition: [{}]. ", names.join(" "))))
}

fn predicate(name: &str, description: &str) -> Failure {
    rejected(name, format_args!("Predicate {name} failed: {description}"))
}

// ---- sysctls --------------------------------------------------------------------------------------------------------

fn sysctls(pod: &Pod, node: &Node) -> Result<(), Failure> {
    for sysctl in &pod.spec.security_context.sysctls {
        let name = dotted(&sysctl.name);
        let allowed = node.unsafe_sysctls.iter().any(|pattern| match pattern.strip_suffix('*') {
            Some(prefix) => name.starts_with(prefix),
            None => name == *pattern,
        });
        if !allowed && !SAFE_SYSCTLS.contains(&name.as_str()) {
            return Err(rejected("SysctlForbidden", format_args!("forbidden sysctl: {name:?} not allowlisted")));
        }
        let shared_with_host =
            (pod.spec.host_network && name.starts_with("net."))
                .then_some("Net")
                .or((pod.spec.host_ipc && is_ipc(&name)).then_some("IPC"));
        if let Some(namespace) = shared_with_host {
            let message = format!("forbidden sysctl: {name:?} not allowed with host {namespace} enabled");
            return Err(rejected("SysctlForbidden", message));
        }
    }
    Ok(())
}

/// A sysctl's name with dots between its parts. Where the first separator is a slash, dots belong to names of
/// interfaces (sysctl(8)).
pub fn dotted(name: &str) -> String {
    match name.find(['.', '/']) {
        Some(first) if name[first..].starts_with('/') => {
            let swapped = |c| match c {
                '/' => '.',
                '.' => '/',
                other => other,
            };
            name.chars().map(swapped).collect()
        }
        _ => name.to_owned(),
    }
}

fn is_ipc(name: &str) -> bool {
    name == "kernel.sem" || ["kernel.shm", "kernel.msg", "fs.mqueue."].iter().any(|prefix| name.starts_with(prefix))
}

// ---- what the pod is made for --------------------------------------------------------------------------------------

const OS_LABEL: &str = "kubernetes.io/os";
const OS: &str = "linux";

fn operating_system(pod: &Pod) -> Result<(), Failure> {
    if pod.metadata.labels.get(OS_LABEL).is_some_and(|os| os != OS) {
        let message = "Failed to admit pod as the `kubernetes.io/os` label doesn't match node label";
        return Err(rejected("PodOSSelectorNodeLabelDoesNotMatch", message));
    }
    if pod.spec.os.as_ref().is_some_and(|os| os.name != OS) {
        let message = "Failed to admit pod as the OS field doesn't match node OS";
        return Err(rejected("PodOSNotSupported", message));
    }
    Ok(())
}

fn groups_policy(pod: &Pod, node: &Node) -> Result<(), Failure> {
    if node.merges_groups && pod.spec.security_context.supplemental_groups_policy.as_deref() == Some("Strict") {
        let message = "SupplementalGroupsPolicy=Strict is not supported in this node";
        return Err(rejected("SupplementalGroupsPolicyNotSupported", message));
    }
    Ok(())
}

// ---- resources ------------------------------------------------------------------------------------------------------

/// Every resource that a pod asks for, in the order in which a lack of them is told.
fn requested(pod: &Pod) -> Vec<&str> {
    const FIRST: [&str; 3] = ["cpu", "memory", "ephemeral-storage"];
    let whole = pod.spec.resources.iter();
    let all = whole.chain(pod.all_containers().map(|c| &c.resources)).flat_map(|r| r.requests.keys());
    let all: BTreeSet<&str> = all.map(String::as_str).collect();
    let mut ordered: Vec<&str> = all.into_iter().collect();
    ordered.sort_by_key(|name| FIRST.iter().position(|first| first == name).unwrap_or(FIRST.len()));
    ordered
}

/// Whether a resource is one that nodes or clusters add to Kubernetes' own.
fn is_extended(resource: &str) -> bool {
    resource.contains('/') && !resource.contains("kubernetes.io/")
}

/// A resource of which the node has too little: amounts in thousandths.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Lack {
    resource: String,
    requested: i128,
    used: i128,
    capacity: i128,
}

impl Lack {
    /// The resource, and how much of it would have to be given back.
    pub fn missing(&self) -> (String, i128) {
        (self.resource.clone(), self.used + self.requested - self.capacity)
    }

    fn failure(&self) -> Failure {
        let Lack { resource, requested, used, capacity } = self;
        // Upstream counts CPU in thousandths and everything else in units.
        let unit = if resource == "cpu" { 1 } else { 1000 };
        let (requested, used, capacity) = (requested / unit, used / unit, capacity / unit);
        let message = format!(
            "Node didn't have enough resource: {resource}, requested: {requested}, used: {used}, capacity: {capacity}"
        );
        rejected(format!("OutOf{resource}"), message)
    }
}

/// What the node lacks of what the pod asks for beside the others.
pub fn lacks(pod: &Pod, others: &[&Pod], node: &Node) -> Vec<Lack> {
    let count = i128::try_from(others.len()).unwrap_or(i128::MAX / 1000) * 1000;
    let mut all = vec![Lack {
        resource: "pods".into(),
        requested: 1000,
        used: count,
        capacity: amount(&node.allocatable, "pods"),
    }];
    // An extended resource that the node does not have may be the cluster's: that was the scheduler's business.
    let counts = |resource: &&str| !is_extended(resource) || node.allocatable.contains_key(*resource);
    for resource in requested(pod).into_iter().filter(counts) {
        all.push(Lack {
            resource: resource.to_owned(),
            requested: request(pod, resource),
            used: others.iter().map(|p| request(p, resource)).sum(),
            capacity: amount(&node.allocatable, resource),
        });
    }
    all.retain(|lack| lack.requested > 0 && lack.missing().1 > 0);
    all
}

/// Whether the node has what the pod asks for beside the others.
///
/// # Errors
/// What it lacks.
pub fn resources(pod: &Pod, others: &[&Pod], node: &Node) -> Result<(), Failure> {
    lacks(pod, others, node).first().map_or(Ok(()), |lack| Err(lack.failure()))
}

// ---- selectors, ports, taints ---------------------------------------------------------------------------------------

fn placement(pod: &Pod, others: &[&Pod], node: &Node) -> Result<(), Failure> {
    selectors(pod, node)?;
    ports(pod, others)?;
    taints(pod, node)
}

fn selectors(pod: &Pod, node: &Node) -> Result<(), Failure> {
    let simple = pod.spec.node_selector.iter().all(|(key, value)| node.labels.get(key) == Some(value));
    let required = pod.spec.affinity.node_affinity.required_during_scheduling_ignored_during_execution.as_ref();
    let terms = required.is_none_or(|r| r.node_selector_terms.iter().any(|term| term_matches(term, node)));
    if simple && terms {
        Ok(())
    } else {
        Err(predicate("NodeAffinity", "node(s) didn't match Pod's node affinity/selector"))
    }
}

/// A term without requirements matches nothing.
pub fn term_matches(term: &NodeSelectorTerm, node: &Node) -> bool {
    let label = |r: &Requirement| holds(r, node.labels.get(&r.key).map(String::as_str));
    let field = |r: &Requirement| r.key == "metadata.name" && holds(r, Some(&node.name));
    !(term.match_expressions.is_empty() && term.match_fields.is_empty())
        && term.match_expressions.iter().all(label)
        && term.match_fields.iter().all(field)
}

/// Whether a label's value meets a requirement.
pub fn holds(requirement: &Requirement, value: Option<&str>) -> bool {
    let listed = value.is_some_and(|v| requirement.values.iter().any(|w| w == v));
    let number = |text: &str| text.parse::<i64>().ok();
    let bound = requirement.values.first().and_then(|text| number(text));
    match requirement.operator.as_str() {
        "In" => listed,
        "NotIn" => !listed,
        "Exists" => value.is_some(),
        "DoesNotExist" => value.is_none(),
        "Gt" => value.and_then(number).zip(bound).is_some_and(|(v, b)| v > b),
        "Lt" => value.and_then(number).zip(bound).is_some_and(|(v, b)| v < b),
        _ => false,
    }
}

/// Ports of the node that a pod takes: address, protocol, number.
fn host_ports(pod: &Pod) -> impl Iterator<Item = (&str, &str, i32)> + '_ {
    // With the host's network a port is the host's; the API server writes that down, a static pod's file need not.
    let number =
        |p: &crate::pod::Port| if p.host_port == 0 && pod.spec.host_network { p.container_port } else { p.host_port };
    let ports = pod.lasting_containers().flat_map(|c| &c.ports).map(move |p| (p, number(p)));
    ports.filter(|(_, number)| *number > 0).map(|(p, number)| {
        let ip = if p.host_ip.is_empty() { "0.0.0.0" } else { p.host_ip.as_str() };
        (ip, if p.protocol.is_empty() { "TCP" } else { p.protocol.as_str() }, number)
    })
}

fn ports(pod: &Pod, others: &[&Pod]) -> Result<(), Failure> {
    for (ip, protocol, port) in host_ports(pod) {
        let clash = others.iter().flat_map(|p| host_ports(p)).any(|(other, kind, number)| {
            number == port && kind == protocol && (other == ip || other == "0.0.0.0" || ip == "0.0.0.0")
        });
        if clash {
            return Err(predicate("NodePorts", "node(s) didn't have free ports for the requested pod ports"));
        }
    }
    Ok(())
}

/// Only taints that would end the pod at once count here; static pods run whatever the taints.
fn taints(pod: &Pod, node: &Node) -> Result<(), Failure> {
    let refused = |(key, value, effect): &(String, String, String)| {
        effect == "NoExecute" && !pod.spec.tolerations.iter().any(|t| tolerates(t, key, value, effect))
    };
    if !pod.is_static() && node.taints.iter().any(refused) {
        return Err(predicate("TaintToleration", "node(s) had taints that the pod didn't tolerate"));
    }
    Ok(())
}

fn tolerates(toleration: &Toleration, key: &str, value: &str, effect: &str) -> bool {
    (toleration.effect.is_empty() || toleration.effect == effect)
        && (toleration.key.is_empty() || toleration.key == key)
        && match toleration.operator.as_str() {
            "Exists" => true,
            "" | "Equal" => toleration.value == value,
            _ => false,
        }
}

fn apparmor(pod: &Pod, node: &Node) -> Result<(), Failure> {
    let of_pod = pod.spec.security_context.app_armor_profile.as_ref();
    let confined = |c: &Container| {
        c.security_context.app_armor_profile.as_ref().or(of_pod).is_some_and(|profile| profile.kind != "Unconfined")
    };
    if !node.apparmor && pod.every_container().any(confined) {
        return Err(rejected("AppArmor", "Cannot enforce AppArmor: AppArmor is not enabled on the host"));
    }
    Ok(())
}

#[cfg(test)]
#[path = "admission_tests.rs"]
mod tests;
