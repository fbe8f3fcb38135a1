//! Decides the Services and EndpointSlices that lead from the load balancer to the nodes. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use apimachinery::{meta, tree};
use client::{Resource, resource};
use serde_json::{Value, json};

use crate::cluster::{SERVICE_NAME, oldest_first};
use crate::compile::Compiled;
use crate::frontend::{self, Frontend, NODE_PORTS};

/// The label on all objects that the gateway creates.
pub const MANAGED_BY: (&str, &str) = ("app.kubernetes.io/managed-by", "corten-gateway");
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
    /// True if its gateway serves; `None` until that is known.
    pub serves: Option<bool>,
}

/// Reduces a Node to the fields that [`ready_nodes`] reads.
pub fn trim_node(node: &mut Value) {
    let addresses = node["status"]["addresses"].take();
    let ready = meta::is_condition_true(node, "Ready");
    node["status"] = json!({"addresses": if ready { addresses } else { Value::Null }});
    node["spec"].take();
}

/// Lists the Ready ones among trimmed Nodes, by name.
pub fn ready_nodes(nodes: &[Arc<Value>]) -> Vec<Node> {
    let mut ready = BTreeMap::new();
    for node in nodes {
        let internal = tree::items(node, &["status", "addresses"]).iter().filter(|entry| entry["type"] == "InternalIP");
        let addresses: Vec<IpAddr> = internal
            .filter_map(|entry| Some(entry["address"].as_str()?.parse::<IpAddr>().ok()?.to_canonical()))
            .collect();
        // A kubelet writes these itself, and one invalid address would have the whole EndpointSlice refused.
        if !addresses.is_empty() && addresses.iter().copied().all(crate::cluster::is_remote) {
            ready.insert(meta::name(node), Node { name: meta::name(node).to_owned(), addresses, serves: None });
        }
    }
    ready.into_values().collect()
}

/// Compares the wanted Services with our existing ones and their slices.
pub fn plan(compiled: &Compiled, services: Vec<Arc<Value>>, slices: &[Arc<Value>], nodes: &[Node]) -> Vec<Write> {
    let wanted = &compiled.frontends;
    let services = oldest_first(services);
    let mut ports = allocate(wanted, &services);
    let mut writes = Vec::new();
    let mut kept = BTreeSet::new();
    for frontend in wanted {
        let ports = ports.remove(frontend.name.as_str()).unwrap_or_default();
        let existing = services.iter().find(|service| meta::name(service) == frontend.name);
        writes.extend(service(frontend, &ports, existing.map(AsRef::as_ref)));
        let families = existing.map_or(&[][..], |service| tree::items(service, &["spec", "ipFamilies"]));
        for family in families.iter().filter_map(Value::as_str) {
            let name = format!("{}-{}", frontend.name, family.to_lowercase());
            let existing = slices.iter().find(|slice| meta::name(slice) == name).map(AsRef::as_ref);
            let mut slice = slice(family, &ports, existing, nodes);
            slice["metadata"]["labels"] =
                json!({SERVICE_NAME: frontend.name, "endpointslice.kubernetes.io/managed-by": MANAGED_BY.1});
            writes.extend(converge(resource::ENDPOINTSLICES, &name, slice, existing));
            kept.insert(name);
        }
    }
    let unwanted = services.iter().filter(|s| wanted.iter().all(|frontend| frontend.name != meta::name(s)));
    let unwanted = unwanted.filter(|service| !compiled.dormant.contains(meta::name(service)));
    writes.extend(unwanted.map(|service| Write::Delete(resource::SERVICES, meta::name(service).to_owned())));
    let unwanted = slices.iter().filter(|slice| !kept.contains(meta::name(slice)));
    writes.extend(unwanted.map(|slice| Write::Delete(resource::ENDPOINTSLICES, meta::name(slice).to_owned())));
    writes
}

/// Gives each wanted port a port of the nodes, as long as there are any. An older Service keeps what it has.
fn allocate<'a>(wanted: &'a [Frontend], services: &[Arc<Value>]) -> BTreeMap<&'a str, BTreeMap<u16, u16>> {
    let mut holders = BTreeMap::new();
    for service in services {
        for entry in tree::items(service, &["spec", "ports"]) {
            holders.entry(entry["targetPort"].as_u64()).or_insert((meta::name(service), entry["port"].as_u64()));
        }
    }
    let mut allocated: BTreeMap<&str, BTreeMap<u16, u16>> = BTreeMap::new();
    for (name, port) in wanted.iter().flat_map(|f| f.ports.iter().map(|port| (f.name.as_str(), *port))) {
        let holder = (name, Some(u64::from(port)));
        let service = services.iter().find(|service| meta::name(service) == name);
        let held = service.and_then(|service| frontend::node_port(service, port));
        let held = held.filter(|target| holders.get(&Some(u64::from(*target))) == Some(&holder));
        // Starting at a hash, a port that was just given up hardly ever passes to another Gateway at once.
        let start = usize::try_from(frontend::hash(&format!("{name}:{port}")) % NODE_PORTS.len() as u64).unwrap_or(0);
        let mut candidates = NODE_PORTS.skip(start).chain(NODE_PORTS);
        if let Some(target) = held.or_else(|| candidates.find(|free| !holders.contains_key(&Some(u64::from(*free))))) {
            holders.insert(Some(u64::from(target)), holder);
            allocated.entry(name).or_default().insert(port, target);
        }
    }
    allocated
}

fn service(frontend: &Frontend, ports: &BTreeMap<u16, u16>, existing: Option<&Value>) -> Option<Write> {
    let entry = |(port, to)| json!({"name": format!("tcp-{port}"), "protocol": "TCP", "port": port, "targetPort": to});
    let mut service = json!({"spec": {"ports": ports.iter().map(entry).collect::<Value>()}});
    if existing.is_none() {
        // The policy Local keeps the client's address. Administrators may change all of this later.
        service["spec"] = json!({"type": "LoadBalancer", "externalTrafficPolicy": "Local", "ports": service["spec"]["ports"],
            "ipFamilyPolicy": "PreferDualStack", "allocateLoadBalancerNodePorts": false});
    }
    if let Some(gateway) = &frontend.gateway {
        let addresses = Some(frontend.addresses.join(",")).filter(|addresses| !addresses.is_empty());
        let mut annotations = json!({"corten.dev/gateway": gateway, "corten.dev/load-balancer-ips": addresses, frontend::POOL: frontend.pool});
        copy_annotations(frontend, existing, &mut annotations);
        if let Some(annotations) = annotations.as_object_mut().filter(|_| existing.is_none()) {
            annotations.retain(|_, value| !value.is_null());
        }
        service["metadata"]["annotations"] = annotations;
    }
    converge(resource::SERVICES, &frontend.name, service, existing).filter(|_| !ports.is_empty())
}

/// Adds a Gateway's annotations to a patch. Their names are recorded, so that no others are ever removed.
fn copy_annotations(frontend: &Frontend, existing: Option<&Value>, patch: &mut Value) {
    const COPIED: &str = "corten.dev/copied-annotations";
    let before = existing.and_then(|service| meta::annotation(service, COPIED)).unwrap_or_default();
    before.split_whitespace().for_each(|name| patch[name] = Value::Null);
    frontend.annotations.iter().for_each(|(name, value)| patch[name] = value.clone());
    let names: Vec<&str> = frontend.annotations.iter().map(|(name, _)| name.as_str()).collect();
    patch[COPIED] = json!((!names.is_empty()).then(|| names.join(" ")));
}

fn slice(family: &str, ports: &BTreeMap<u16, u16>, existing: Option<&Value>, nodes: &[Node]) -> Value {
    let listed = existing.map_or(&[][..], |slice| tree::items(slice, &["endpoints"]));
    let endpoint = |node: &Node| {
        let address = node.addresses.iter().find(|ip| ip.is_ipv4() == (family == "IPv4"))?;
        // A new leader changes nothing until it has heard from the node.
        let serves = node.serves.unwrap_or_else(|| listed.iter().any(|entry| entry["nodeName"] == node.name));
        serves
            .then(|| json!({"addresses": [address.to_string()], "nodeName": node.name, "conditions": {"ready": true}}))
    };
    let entry = |(port, target)| json!({"name": format!("tcp-{port}"), "protocol": "TCP", "port": target});
    json!({"addressType": family, "ports": ports.iter().map(entry).collect::<Value>(),
        "endpoints": nodes.iter().filter_map(endpoint).take(SLICE_SIZE).collect::<Value>()})
}

/// Completes the fields of a new object with its type, its name and our label.
pub fn object(resource: Resource<'_>, name: &str, mut fields: Value) -> Value {
    fields["apiVersion"] = resource.api_version().into();
    fields["kind"] = resource.kind.into();
    fields["metadata"]["name"] = name.into();
    meta::set_label(&mut fields, MANAGED_BY.0, MANAGED_BY.1);
    fields
}

fn converge(resource: Resource<'static>, name: &str, fields: Value, existing: Option<&Value>) -> Option<Write> {
    match existing {
        None => Some(Write::Create(resource, object(resource, name, fields))),
        Some(existing) => (!has_fields(existing, &fields)).then(|| Write::Patch(resource, name.to_owned(), fields)),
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
