//! Pod admission: decides once, before anything is created, whether a bound pod can run on this node. Pure.
//!
//! These checks repeat the scheduler's, which static pods and pods with a preset `nodeName` bypass. Order, reasons and
//! messages match upstream's admit handlers because users and controllers depend on them. Exclusive resources are
//! allocated afterwards (`allocation`), so a rejected pod holds none.

use std::collections::BTreeSet;

use component_helpers::host_ports::HostPort;
use component_helpers::node_affinity::RequiredNodeAffinity;
use component_helpers::resource::is_extended_resource;
use component_helpers::taints::{Taint, Toleration};

use crate::machine_info::Pressure;
use crate::pod::{Container, Map, Pod, QosClass, amount, request};
use crate::status::compute::PodFailure;

/// The Node object is not available to check a pod against.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NodeError {
    #[error("node {name:?} is not known yet")]
    NotSynced { name: String },
}

/// The node state that admission checks a pod against.
#[derive(Clone, Debug, Default)]
pub struct Node {
    pub name: String,
    pub labels: apimachinery::Map,
    pub taints: Vec<Taint>,
    pub allocatable: Map,
    /// `allowedUnsafeSysctls`; a trailing `*` matches any suffix.
    pub unsafe_sysctls: Vec<String>,
    pub apparmor: bool,
    /// True if the runtime does not support `supplementalGroupsPolicy: Strict`.
    pub lacks_strict_groups: bool,
    pub pressure: Pressure,
    pub shutting_down: bool,
}

/// Namespaced sysctls that cannot affect other pods.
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
    "net.ipv4.tcp_slow_start_after_idle",
    "net.ipv4.tcp_notsent_lowat",
];

/// Checks whether `pod` can run alongside `others`, and returns the first reason to reject it.
pub fn admit(pod: &Pod, others: &[&Pod], node: &Node) -> Result<(), PodFailure> {
    pressure(pod, node)?;
    sysctls(pod, node)?;
    operating_system(pod)?;
    groups_policy(pod, node)?;
    if pod.is_critical() {
        // Critical pods can preempt others, so insufficient resources must not mask another reason.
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

fn rejected(reason: impl Into<String>, message: impl std::fmt::Display) -> PodFailure {
    PodFailure { reason: reason.into(), message: format!("Pod was rejected: {message}"), disruption: false }
}

/// Under pressure only critical pods are admitted. Under memory pressure alone, so are pods that are not BestEffort or
/// that tolerate the taint.
fn pressure(pod: &Pod, node: &Node) -> Result<(), PodFailure> {
    let low = node.pressure;
    if pod.is_critical() || !(low.memory || low.disk || low.pid) {
        return Ok(());
    }
    let tolerates_pressure = || {
        let key = "node.kubernetes.io/memory-pressure".into();
        tolerates(pod, &Taint { key, value: String::new(), effect: "NoSchedule".into() })
    };
    if !low.disk && !low.pid && (pod.qos() != QosClass::BestEffort || tolerates_pressure()) {
        return Ok(());
    }
    let names = [(low.memory, "MemoryPressure"), (low.disk, "DiskPressure"), (low.pid, "PIDPressure")];
    let names: Vec<&str> = names.iter().filter(|(is, _)| *is).map(|(_, name)| *name).collect();
    Err(rejected("Evicted", format_args!("The node had condition: [{}]. ", names.join(" "))))
}

fn predicate(name: &str, description: &str) -> PodFailure {
    rejected(name, format_args!("Predicate {name} failed: {description}"))
}

// ---- sysctls --------------------------------------------------------------------------------------------------------

fn sysctls(pod: &Pod, node: &Node) -> Result<(), PodFailure> {
    for sysctl in &pod.spec.security_context.sysctls {
        let name = normalize_sysctl(&sysctl.name);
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

/// Converts a sysctl name to dotted form. If the first separator is a slash, dots are part of interface names
/// (sysctl(8)).
pub fn normalize_sysctl(name: &str) -> String {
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

// ---- OS and runtime features ----------------------------------------------------------------------------------------

const OS_LABEL: &str = "kubernetes.io/os";
const OS: &str = "linux";

fn operating_system(pod: &Pod) -> Result<(), PodFailure> {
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

fn groups_policy(pod: &Pod, node: &Node) -> Result<(), PodFailure> {
    if node.lacks_strict_groups && pod.spec.security_context.supplemental_groups_policy.as_deref() == Some("Strict") {
        let message = "SupplementalGroupsPolicy=Strict is not supported in this node";
        return Err(rejected("SupplementalGroupsPolicyNotSupported", message));
    }
    Ok(())
}

// ---- resources ------------------------------------------------------------------------------------------------------

/// Lists the requested resources in the order in which shortages are reported.
fn requested(pod: &Pod) -> Vec<&str> {
    const FIRST: [&str; 3] = ["cpu", "memory", "ephemeral-storage"];
    let whole = pod.spec.resources.iter();
    let all = whole.chain(pod.init_and_main_containers().map(|c| &c.resources)).flat_map(|r| r.requests.keys());
    let all: BTreeSet<&str> = all.map(String::as_str).collect();
    let mut ordered: Vec<&str> = all.into_iter().collect();
    ordered.sort_by_key(|name| FIRST.iter().position(|first| first == name).unwrap_or(FIRST.len()));
    ordered
}

/// A request that does not fit the node. Amounts are in milli-units.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InsufficientResource {
    resource: String,
    requested: i128,
    used: i128,
    capacity: i128,
}

impl InsufficientResource {
    /// Returns the resource name and the amount that would have to be freed.
    pub fn missing(&self) -> (String, i128) {
        (self.resource.clone(), self.used + self.requested - self.capacity)
    }

    fn failure(&self) -> PodFailure {
        let InsufficientResource { resource, requested, used, capacity } = self;
        // Upstream reports CPU in millicores and everything else in whole units.
        let unit = if resource == "cpu" { 1 } else { 1000 };
        let requested = requested / unit;
        let used = used / unit;
        let capacity = capacity / unit;
        let message = format!(
            "Node didn't have enough resource: {resource}, requested: {requested}, used: {used}, capacity: {capacity}"
        );
        rejected(format!("OutOf{resource}"), message)
    }
}

/// Lists the pod's requests that do not fit alongside `others`.
pub fn insufficient_resources(pod: &Pod, others: &[&Pod], node: &Node) -> Vec<InsufficientResource> {
    let count = i128::try_from(others.len()).unwrap_or(i128::MAX / 1000) * 1000;
    let mut all = vec![InsufficientResource {
        resource: "pods".into(),
        requested: 1000,
        used: count,
        capacity: amount(&node.allocatable, "pods"),
    }];
    // An extended resource unknown to the node may be cluster-level, which the scheduler accounts for.
    let counts = |resource: &&str| !is_extended_resource(resource) || node.allocatable.contains_key(*resource);
    for resource in requested(pod).into_iter().filter(counts) {
        all.push(InsufficientResource {
            resource: resource.to_owned(),
            requested: request(pod, resource),
            used: others.iter().map(|p| request(p, resource)).sum(),
            capacity: amount(&node.allocatable, resource),
        });
    }
    all.retain(|shortage| shortage.requested > 0 && shortage.missing().1 > 0);
    all
}

/// Rejects the pod if its requests do not fit alongside `others`.
pub fn resources(pod: &Pod, others: &[&Pod], node: &Node) -> Result<(), PodFailure> {
    insufficient_resources(pod, others, node).first().map_or(Ok(()), |shortage| Err(shortage.failure()))
}

// ---- selectors, ports, taints ---------------------------------------------------------------------------------------

fn placement(pod: &Pod, others: &[&Pod], node: &Node) -> Result<(), PodFailure> {
    selectors(pod, node)?;
    ports(pod, others)?;
    taints(pod, node)
}

fn selectors(pod: &Pod, node: &Node) -> Result<(), PodFailure> {
    let required = RequiredNodeAffinity::read(&pod.spec.node_selector, &pod.spec.affinity.node_affinity);
    if required.matches(&node.name, &node.labels) {
        Ok(())
    } else {
        Err(predicate("NodeAffinity", "node(s) didn't match Pod's node affinity/selector"))
    }
}

fn host_ports(pod: &Pod) -> impl Iterator<Item = HostPort> {
    // With hostNetwork, hostPort defaults to containerPort. Static pods may not have been defaulted.
    let number =
        |p: &crate::pod::Port| if p.host_port == 0 && pod.spec.host_network { p.container_port } else { p.host_port };
    let ports = pod.long_running_containers().flat_map(|container| &container.ports);
    ports.filter_map(move |port| HostPort::new(&port.host_ip, &port.protocol, number(port).into()))
}

fn ports(pod: &Pod, others: &[&Pod]) -> Result<(), PodFailure> {
    let requested: Vec<HostPort> = host_ports(pod).collect();
    for used in others.iter().flat_map(|other| host_ports(other)) {
        if requested.iter().any(|port| port.conflicts(&used)) {
            return Err(predicate("NodePorts", "node(s) didn't have free ports for the requested pod ports"));
        }
    }
    Ok(())
}

/// Checks `NoExecute` taints only. Static pods are exempt.
fn taints(pod: &Pod, node: &Node) -> Result<(), PodFailure> {
    let refused = |taint: &Taint| taint.effect == "NoExecute" && !tolerates(pod, taint);
    if !pod.is_static() && node.taints.iter().any(refused) {
        return Err(predicate("TaintToleration", "node(s) had taints that the pod didn't tolerate"));
    }
    Ok(())
}

fn tolerates(pod: &Pod, taint: &Taint) -> bool {
    pod.spec.tolerations.iter().any(|toleration| Toleration::read(toleration).tolerates(taint))
}

fn apparmor(pod: &Pod, node: &Node) -> Result<(), PodFailure> {
    let of_pod = pod.spec.security_context.app_armor_profile.as_ref();
    let confined = |c: &Container| {
        c.security_context.app_armor_profile.as_ref().or(of_pod).is_some_and(|profile| profile.kind != "Unconfined")
    };
    if !node.apparmor && pod.all_containers().any(confined) {
        return Err(rejected("AppArmor", "Cannot enforce AppArmor: AppArmor is not enabled on the host"));
    }
    Ok(())
}

#[cfg(test)]
#[path = "admission_tests.rs"]
mod tests;
