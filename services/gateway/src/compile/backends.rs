//! Resolves references to Services into the addresses of their endpoints.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use apimachinery::{meta, tree};
use serde_json::Value;

use super::{Compiler, Problem, problem, refers_to};
use crate::cluster::{SERVICE_NAME, key, port_number};
use crate::model::Upstream;

impl Compiler<'_> {
    /// Resolves a `backendRef` of a route.
    pub(super) fn backend(&mut self, route: &Value, reference: &Value) -> Result<Arc<Upstream>, Problem> {
        let name = tree::str_at(reference, &["name"]);
        if !refers_to(reference, "", "Service") {
            return Err(problem("InvalidKind", format!("the backend {name} is not a Service")));
        }
        let namespace = self.permitted(route, "Service", reference)?;
        self.upstream(meta::kind(route), namespace, name, &reference["port"])
    }

    /// Resolves a port of a Service, given by number or by name, for an object of this kind.
    pub(super) fn upstream(
        &mut self,
        kind: &str,
        namespace: &str,
        name: &str,
        port: &Value,
    ) -> Result<Arc<Upstream>, Problem> {
        let fault = |reason, text: &str| problem(reason, format!("Service {namespace}/{name} {text}"));
        let service = self.service(namespace, name).ok_or_else(|| fault("BackendNotFound", "does not exist"))?;
        // Such a name could stand for the node itself, or for a Service of any namespace.
        if service["spec"]["type"] == "ExternalName" {
            return Err(fault("InvalidKind", "is of type ExternalName, which is not supported"));
        }
        let is_meant = |entry: &&Value| {
            let is_tcp = entry["protocol"].as_str().is_none_or(|protocol| protocol == "TCP");
            is_tcp && !port.is_null() && (entry["port"] == *port || entry["name"] == *port)
        };
        let entry = tree::items(&service, &["spec", "ports"]).iter().find(is_meant);
        let entry = entry.ok_or_else(|| fault("BackendNotFound", &format!("has no TCP port {port}")))?;
        let protocol = tree::str_at(entry, &["appProtocol"]);
        if !matches!(kind, "TLSRoute" | "Ingress") && matches!(protocol, "https" | "kubernetes.io/wss") {
            return Err(fault("UnsupportedProtocol", "expects TLS, which needs a TLSRoute"));
        }
        let is_http2 = kind == "GRPCRoute" || matches!(protocol, "kubernetes.io/h2c" | "grpc");
        let id = (key(&service), tree::str_at(entry, &["name"]).to_owned(), is_http2);
        if let Some(known) = self.upstreams.get(&id) {
            return Ok(Arc::clone(known));
        }
        let upstream = Arc::new(Upstream { endpoints: self.endpoints(&service, &id.1), is_http2 });
        Ok(Arc::clone(self.upstreams.entry(id).or_insert(upstream)))
    }

    /// Lists the ready endpoints of a port, or else those that still serve while they terminate. A pod of a dual-stack
    /// Service counts once, in the Service's first family.
    pub(super) fn endpoints(&mut self, service: &Value, port_name: &str) -> Vec<SocketAddr> {
        let (cluster, namespace) = (self.cluster, meta::namespace(service));
        let by_service = self.slices.entry(namespace.to_owned()).or_insert_with(|| {
            let mut by_service: BTreeMap<String, Vec<Arc<Value>>> = BTreeMap::new();
            for slice in cluster.list("EndpointSlice", Some(namespace)) {
                by_service.entry(meta::label(&slice, SERVICE_NAME).unwrap_or_default().into()).or_default().push(slice);
            }
            by_service
        });
        let prefers_ipv6 = service["spec"]["ipFamilies"][0] == "IPv6";
        let mut found = BTreeSet::new();
        for slice in by_service.get(meta::name(service)).into_iter().flatten() {
            let entry = tree::items(slice, &["ports"]).iter().find(|port| tree::str_at(port, &["name"]) == port_name);
            let Some(port) = entry.and_then(|entry| port_number(&entry["port"])) else { continue };
            for endpoint in tree::items(slice, &["endpoints"]) {
                let address = endpoint["addresses"][0].as_str().and_then(|text| text.parse::<IpAddr>().ok());
                let conditions = &endpoint["conditions"];
                let is_ready = conditions["ready"] != false;
                if let Some(ip) = address.filter(|ip| cluster.may_dial(*ip))
                    && (is_ready || (conditions["serving"] != false && conditions["terminating"] == true))
                {
                    found.insert(((!is_ready, ip.is_ipv6() != prefers_ipv6), SocketAddr::new(ip, port)));
                }
            }
        }
        let best = found.first().map(|(class, _)| *class);
        found.into_iter().filter(|(class, _)| Some(*class) == best).map(|(_, address)| address).collect()
    }
}
