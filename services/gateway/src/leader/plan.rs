//! Computes the Services and EndpointSlices that lead from the load balancer to the gateways on the nodes. This file
//! does no I/O.
//!
//! A [`Frontend`] describes a wanted LoadBalancer Service, which has no selector. Each port of that Service is mapped
//! to a *node port*: a port from [`NODE_PORTS`] on which the gateways listen, unrelated to a Service's `nodePort`
//! field. The Service's EndpointSlices list the nodes whose gateway is serving.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use apimachinery::{meta, tree};
use client::{Resource, resource};
use serde_json::{Value, json};

use crate::cluster::{SERVICE_NAME, oldest_first};
use crate::compile::Compiled;
use crate::frontend::{self, Frontend, NODE_PORTS};

/// The label that marks all objects that the gateway creates.
const MANAGED_BY_LABEL: &str = "app.kubernetes.io/managed-by";
/// The value of [`MANAGED_BY_LABEL`].
const MANAGER: &str = "corten-gateway";
/// The most endpoints that an EndpointSlice can hold.
const SLICE_SIZE: usize = 1000;

#[derive(Debug)]
pub enum Write {
    Create(Resource<'static>, Value),
    /// A merge patch for the object of this name.
    Patch(Resource<'static>, String, Value),
    Delete(Resource<'static>, String),
}

#[derive(Clone, Debug)]
pub struct Node {
    pub name: String,
    pub addresses: Vec<IpAddr>,
    /// Whether the node's gateway is serving. `None` until the leader (the elected gateway that makes these writes) has
    /// tried to connect to the node.
    pub serves: Option<bool>,
}

/// Maps the ports of a Service to the ports on the nodes.
type PortMap = BTreeMap<u16, u16>;

/// Returns the label selector for the objects that the gateway has created.
pub fn managed_by_selector() -> String {
    format!("{MANAGED_BY_LABEL}={MANAGER}")
}

/// Reduces a Node to the fields that [`ready_nodes`] reads. A Node that is not Ready loses its addresses, so
/// that `ready_nodes` skips it.
pub fn trim_node(node: &mut Value) {
    let addresses = node["status"]["addresses"].take();
    let ready = meta::is_condition_true(node, "Ready");
    node["status"] = json!({"addresses": if ready { addresses } else { Value::Null }});
    node["spec"].take();
}

/// Lists the Ready Nodes, sorted by name. The Nodes must have passed through [`trim_node`].
pub fn ready_nodes(nodes: &[Arc<Value>]) -> Vec<Node> {
    let mut ready = BTreeMap::new();
    for node in nodes {
        let internal = tree::items(node, &["status", "addresses"]).iter().filter(|entry| entry["type"] == "InternalIP");
        let parsed = internal.filter_map(|entry| tree::str_at(entry, &["address"]).parse::<IpAddr>().ok());
        let addresses: Vec<IpAddr> = parsed.map(|address| address.to_canonical()).collect();
        // A kubelet reports its own addresses. Skip a node with a loopback, link-local or similar address, since the
        // API server would reject the whole EndpointSlice.
        if !addresses.is_empty() && addresses.iter().copied().all(crate::cluster::is_remote) {
            ready.insert(meta::name(node), Node { name: meta::name(node).to_owned(), addresses, serves: None });
        }
    }
    ready.into_values().collect()
}

/// Returns the writes that turn the gateway's existing Services and EndpointSlices into the wanted ones.
pub fn plan(compiled: &Compiled, services: Vec<Arc<Value>>, slices: &[Arc<Value>], nodes: &[Node]) -> Vec<Write> {
    let wanted = &compiled.frontends;
    // If two Services have the same node port, the older Service keeps it.
    let services = oldest_first(services);
    let mut ports = allocate_ports(wanted, &services);
    let mut writes = Vec::new();
    let mut wanted_slices = BTreeSet::new();
    for frontend in wanted {
        let ports = ports.remove(frontend.name.as_str()).unwrap_or_default();
        let existing = services.iter().find(|service| meta::name(service) == frontend.name);
        if let Some(write) = service_write(frontend, &ports, existing.map(AsRef::as_ref)) {
            writes.push(write);
        }
        // The API server chooses the IP families, so a new Service gets its EndpointSlices only once it exists.
        let families = existing.map_or(&[][..], |service| tree::items(service, &["spec", "ipFamilies"]));
        for family in families.iter().filter_map(Value::as_str) {
            let name = format!("{}-{}", frontend.name, family.to_lowercase());
            let existing = slices.iter().find(|slice| meta::name(slice) == name).map(AsRef::as_ref);
            let mut slice = slice_fields(family, &ports, existing, nodes);
            slice["metadata"]["labels"] =
                json!({SERVICE_NAME: frontend.name, "endpointslice.kubernetes.io/managed-by": MANAGER});
            if let Some(write) = create_or_patch(resource::ENDPOINTSLICES, &name, slice, existing) {
                writes.push(write);
            }
            wanted_slices.insert(name);
        }
    }
    for name in services.iter().map(|service| meta::name(service)) {
        let is_wanted = wanted.iter().any(|frontend| frontend.name == name);
        // A dormant Service belongs to a Gateway that is not served at the moment. It stays to keep its IP address.
        if !is_wanted && !compiled.dormant.contains(name) {
            writes.push(Write::Delete(resource::SERVICES, name.to_owned()));
        }
    }
    for name in slices.iter().map(|slice| meta::name(slice)) {
        if !wanted_slices.contains(name) {
            writes.push(Write::Delete(resource::ENDPOINTSLICES, name.to_owned()));
        }
    }
    writes
}

/// Maps each port of each frontend to a port on the nodes, as long as one is free. Existing mappings stay. If two
/// Services have the same node port, the earlier one in `services` keeps it.
fn allocate_ports<'a>(wanted: &'a [Frontend], services: &[Arc<Value>]) -> BTreeMap<&'a str, PortMap> {
    // Maps each node port that is in use to the name and the port of its Service.
    let mut holders = BTreeMap::new();
    for service in services {
        for entry in tree::items(service, &["spec", "ports"]) {
            if let Some(target) = entry["targetPort"].as_u64() {
                holders.entry(target).or_insert((meta::name(service), entry["port"].as_u64()));
            }
        }
    }
    let mut allocated: BTreeMap<&str, PortMap> = BTreeMap::new();
    for (name, port) in wanted.iter().flat_map(|f| f.ports.iter().map(|port| (f.name.as_str(), *port))) {
        let holder = (name, Some(u64::from(port)));
        let service = services.iter().find(|service| meta::name(service) == name);
        let current_target = service.and_then(|service| frontend::node_port(service, port));
        // The current node port is kept only if this port of this Service is its holder.
        let current_target = current_target.filter(|target| holders.get(&u64::from(*target)) == Some(&holder));
        // Search for a free port from a position given by a hash, and wrap around. The hash makes it unlikely that a
        // port that was just released goes straight to another Gateway.
        let start = usize::try_from(frontend::hash(&format!("{name}:{port}")) % NODE_PORTS.len() as u64).unwrap_or(0);
        let mut candidates = NODE_PORTS.skip(start).chain(NODE_PORTS);
        let target = current_target.or_else(|| candidates.find(|free| !holders.contains_key(&u64::from(*free))));
        if let Some(target) = target {
            holders.insert(u64::from(target), holder);
            allocated.entry(name).or_default().insert(port, target);
        }
    }
    allocated
}

/// Returns the write that creates or updates a frontend's Service, or `None` if it is up to date or has no ports.
fn service_write(frontend: &Frontend, ports: &PortMap, existing: Option<&Value>) -> Option<Write> {
    if ports.is_empty() {
        return None;
    }
    let entry = |(port, to)| json!({"name": format!("tcp-{port}"), "protocol": "TCP", "port": port, "targetPort": to});
    let mut service = json!({"spec": {"ports": ports.iter().map(entry).collect::<Value>()}});
    if existing.is_none() {
        // These fields are set only at creation, so administrators may change them. The policy Local preserves the
        // client's address.
        service["spec"] = json!({
            "type": "LoadBalancer",
            "externalTrafficPolicy": "Local",
            "ports": service["spec"]["ports"],
            "ipFamilyPolicy": "PreferDualStack",
            "allocateLoadBalancerNodePorts": false,
        });
    }
    if let Some(gateway) = &frontend.gateway {
        let addresses = Some(frontend.addresses.join(",")).filter(|addresses| !addresses.is_empty());
        let mut annotations = json!({
            "corten.dev/gateway": gateway,
            "corten.dev/load-balancer-ips": addresses,
            frontend::POOL: frontend.pool,
        });
        copy_annotations(frontend, existing, &mut annotations);
        // Null removes an annotation in a patch, but has no place in a new object.
        if existing.is_none()
            && let Some(annotations) = annotations.as_object_mut()
        {
            annotations.retain(|_, value| !value.is_null());
        }
        service["metadata"]["annotations"] = annotations;
    }
    create_or_patch(resource::SERVICES, &frontend.name, service, existing)
}

/// Adds the annotations that a Gateway asks for to the patch for its Service. The names of the copied annotations are
/// listed in the annotation `COPIED`, so that a later patch can remove them without touching an administrator's
/// annotations.
fn copy_annotations(frontend: &Frontend, existing: Option<&Value>, patch: &mut Value) {
    const COPIED: &str = "corten.dev/copied-annotations";
    let before = existing.and_then(|service| meta::annotation(service, COPIED)).unwrap_or_default();
    for name in before.split_whitespace() {
        patch[name] = Value::Null;
    }
    for (name, value) in &frontend.annotations {
        patch[name] = value.clone();
    }
    let names: Vec<&str> = frontend.annotations.iter().map(|(name, _)| name.as_str()).collect();
    patch[COPIED] = if names.is_empty() { Value::Null } else { Value::String(names.join(" ")) };
}

/// Returns the fields of the EndpointSlice for one IP family.
fn slice_fields(family: &str, ports: &PortMap, existing: Option<&Value>, nodes: &[Node]) -> Value {
    let listed = existing.map_or(&[][..], |slice| tree::items(slice, &["endpoints"]));
    let endpoint = |node: &Node| {
        let address = node.addresses.iter().find(|ip| ip.is_ipv4() == (family == "IPv4"))?;
        // Right after an election, the leader does not know yet whether a node is serving. Until it does, the node is
        // listed only if the existing EndpointSlice lists it.
        let serves = node.serves.unwrap_or_else(|| listed.iter().any(|entry| entry["nodeName"] == node.name));
        if !serves {
            return None;
        }
        Some(json!({"addresses": [address.to_string()], "nodeName": node.name, "conditions": {"ready": true}}))
    };
    let entry = |(port, target)| json!({"name": format!("tcp-{port}"), "protocol": "TCP", "port": target});
    json!({"addressType": family, "ports": ports.iter().map(entry).collect::<Value>(),
        "endpoints": nodes.iter().filter_map(endpoint).take(SLICE_SIZE).collect::<Value>()})
}

/// Completes the fields of a new object with its type, its name and our label.
pub fn new_object(resource: Resource<'_>, name: &str, mut fields: Value) -> Value {
    fields["apiVersion"] = resource.api_version().into();
    fields["kind"] = resource.kind.into();
    fields["metadata"]["name"] = name.into();
    meta::set_label(&mut fields, MANAGED_BY_LABEL, MANAGER);
    fields
}

/// Returns the write that gives an object these fields, or `None` if it has them already.
fn create_or_patch(resource: Resource<'static>, name: &str, fields: Value, existing: Option<&Value>) -> Option<Write> {
    match existing {
        None => Some(Write::Create(resource, new_object(resource, name, fields))),
        Some(existing) if has_fields(existing, &fields) => None,
        Some(_) => Some(Write::Patch(resource, name.to_owned(), fields)),
    }
}

/// True if an object has the wanted fields, whatever the API server or others have added.
fn has_fields(object: &Value, wanted: &Value) -> bool {
    match wanted {
        Value::Object(fields) => fields.iter().all(|(name, wanted)| has_fields(&object[name], wanted)),
        Value::Array(wanted) => {
            let items = object.as_array().map_or(&[][..], Vec::as_slice);
            items.len() == wanted.len() && items.iter().zip(wanted).all(|(item, wanted)| has_fields(item, wanted))
        }
        _ => object == wanted,
    }
}
