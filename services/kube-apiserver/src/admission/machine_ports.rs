//! MachinePorts refuses objects that ask for a machine's own ports or addresses. The nodes would not follow them
//! anyway; this tells the author why. It also keeps the Service `kubernetes` from the editors of its namespace.
//!
//! An update may keep what the object has already, so that an old one can still be corrected or deleted.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnet::IpNet;
use node_services::MachinePort;
use serde_json::Value;

use super::{AdmissionFuture, AdmissionRequest, Operation, Plugin, list_objects};
use crate::context::Context;
use crate::proxy::local_addresses;
use crate::request_info::Attributes;
use api_resources::errors::ApiError;
use api_resources::strategy::tree::{bool_at, int_at, items, str_at};

/// The name of the Service and of the ServiceCIDR that the API server keeps.
const BUILT_IN: &str = "kubernetes";

/// Upstream has no such plugin.
pub struct MachinePorts;

impl Plugin for MachinePorts {
    fn name(&self) -> &'static str {
        "MachinePorts"
    }

    fn validate<'a>(&'a self, cx: &'a Context<'_>, request: &'a AdmissionRequest<'_>) -> AdmissionFuture<'a> {
        Box::pin(async move {
            let refusal = match (request.resource.group(), request.resource.plural(), request.operation) {
                (_, _, Operation::Connect) => None,
                ("", "pods", Operation::Create) => check_pod(cx, request.object),
                ("", "services", _) => Box::pin(check_service(cx, request)).await?,
                ("networking.k8s.io", "servicecidrs", _) if request.name != BUILT_IN => {
                    Box::pin(check_ranges(cx, request)).await?
                }
                _ => None,
            };
            refusal.map_or(Ok(()), |reason| Err(request.forbidden(&reason)))
        })
    }
}

/// Looks up the number in a field of a container's or Service's port.
fn reserved(port: &Value, field: &str) -> Option<&'static MachinePort> {
    MachinePort::find(port["protocol"].as_str().unwrap_or("TCP"), int_at(port, &[field])?.try_into().ok()?)
}

fn check_pod(cx: &Context<'_>, pod: &Value) -> Option<String> {
    let containers = ["initContainers", "containers"].into_iter().flat_map(|list| items(pod, &["spec", list]));
    let port = containers.flat_map(|one| items(one, &["ports"])).find_map(|port| reserved(port, "hostPort"))?;
    let reason = format!("hostPort: {port}");
    // Such a pod binds the port itself, which is right if it replaces one of our services.
    if bool_at(pod, &["spec", "hostNetwork"]) {
        cx.warn(reason);
        return None;
    }
    Some(reason)
}

async fn check_service(cx: &Context<'_>, request: &AdmissionRequest<'_>) -> Result<Option<String>, ApiError> {
    if (request.namespace, request.name) == ("default", BUILT_IN) && !may_update_all_services(cx) {
        let reason = "it leads all pods to the API server; changing it needs the right to update Services cluster-wide";
        return Ok(Some(reason.to_owned()));
    }
    let mut machines = BTreeSet::new();
    let has_reserved = items(request.object, &["spec", "ports"]).iter().any(|port| reserved(port, "port").is_some());
    if has_reserved && balanced(request.object).next().is_some() {
        machines = node_addresses(cx).await?;
        machines.extend(local_addresses::current().await);
    }
    let had = request.old.map(|old| conflicts(old, &machines)).unwrap_or_default();
    Ok(conflicts(request.object, &machines).into_iter().find(|conflict| !had.contains(conflict)))
}

fn may_update_all_services(cx: &Context<'_>) -> bool {
    let attributes = Attributes {
        verb: "update".into(),
        version: "v1".into(),
        resource: "services".into(),
        ..Attributes::default()
    };
    cx.state.authorizer.authorize(cx.user, &attributes).is_allowed()
}

/// Lists the load balancer addresses that a Service has or asks for.
fn balanced(service: &Value) -> impl Iterator<Item = IpAddr> {
    let has = items(service, &["status", "loadBalancer", "ingress"]).iter().map(|point| str_at(point, &["ip"]));
    has.chain([str_at(service, &["spec", "loadBalancerIP"])]).filter_map(|ip| ip.parse().ok())
}

/// Describes each reserved port that a Service asks for. `machines` are the addresses of machines.
fn conflicts(service: &Value, machines: &BTreeSet<IpAddr>) -> Vec<String> {
    let all =
        |field: &'static str| items(service, &["spec", "ports"]).iter().filter_map(move |port| reserved(port, field));
    let mut found: Vec<String> = all("nodePort").map(|port| format!("nodePort: {port}")).collect();
    found.extend(reserved(&service["spec"], "healthCheckNodePort").map(|port| format!("healthCheckNodePort: {port}")));
    if !items(service, &["spec", "externalIPs"]).is_empty() {
        found.extend(all("port").map(|port| format!("externalIPs: {port}; use another port or the type LoadBalancer")));
    }
    if let Some(ip) = balanced(service).find(|ip| machines.contains(ip)) {
        found.extend(all("port").map(|port| format!("the load balancer address {ip} is a machine's, and {port}")));
    }
    found
}

async fn check_ranges(cx: &Context<'_>, request: &AdmissionRequest<'_>) -> Result<Option<String>, ApiError> {
    let machines = node_addresses(cx).await?;
    let had = request.old.map(|old| items(old, &["spec", "cidrs"])).unwrap_or_default();
    let mut added = items(request.object, &["spec", "cidrs"]).iter().filter(|range| !had.contains(range));
    Ok(added.find_map(|range| {
        let range: IpNet = range.as_str()?.parse().ok()?;
        let ip = machines.iter().find(|ip| range.contains(*ip))?;
        Some(format!("spec.cidrs: {range} contains {ip}, the address of a machine"))
    }))
}

async fn node_addresses(cx: &Context<'_>) -> Result<BTreeSet<IpAddr>, ApiError> {
    let nodes = list_objects(cx, "", "nodes", "").await?;
    let addresses = nodes.iter().flat_map(|node| items(node, &["status", "addresses"]));
    Ok(addresses.filter_map(|entry| str_at(entry, &["address"]).parse().ok()).collect())
}
