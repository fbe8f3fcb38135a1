//! Resolves references to Services into the addresses of their endpoints.
//!
//! Each namespace has a budget that limits the work its objects can cause. `charge` counts work against the budget of
//! the referring object `from`, and fails once the budget is used up. A charge of 0 only checks that some is left.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use apimachinery::{meta, tree};
use gateway_class::budget::weigh;
use serde_json::Value;

use super::budget::COMPARISON_COST;
use super::{Compiler, Problem, problem, refers_to};
use crate::cluster::{Cluster, SERVICE_NAME, key, port_number};
use crate::model::Upstream;

/// The ports and usable endpoints of an EndpointSlice, in about a hundredth of the memory of its JSON.
pub(super) struct Slice {
    ports: Vec<(String, u16)>,
    /// Each address, and whether it is ready. An address that is not ready is listed only if it is terminating but
    /// still serving.
    endpoints: Vec<(IpAddr, bool)>,
}

impl Slice {
    fn read(slice: &Value, cluster: &dyn Cluster) -> Slice {
        let port = |entry: &Value| Some((tree::str_at(entry, &["name"]).to_owned(), port_number(&entry["port"])?));
        let endpoint = |entry: &Value| {
            let ip: IpAddr = entry["addresses"][0].as_str()?.parse().ok()?;
            if !cluster.may_dial(ip) {
                return None;
            }
            let conditions = &entry["conditions"];
            // The API defines a missing `ready` or `serving` condition as true.
            let is_ready = conditions["ready"] != false;
            let serves_while_terminating = conditions["serving"] != false && conditions["terminating"] == true;
            if is_ready || serves_while_terminating { Some((ip, is_ready)) } else { None }
        };
        Slice {
            ports: tree::items(slice, &["ports"]).iter().filter_map(port).collect(),
            endpoints: tree::items(slice, &["endpoints"]).iter().filter_map(endpoint).collect(),
        }
    }
}

/// Orders the endpoints of a Service. The lowest rank is the best: ready endpoints come before terminating ones, and
/// then the preferred IP family comes before the other.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    is_terminating: bool,
    is_other_family: bool,
}

impl Compiler<'_> {
    /// Looks up a Service. Its size is charged to the first object that refers to it.
    pub(super) fn backend_service(
        &mut self,
        from: &Value,
        namespace: &str,
        name: &str,
    ) -> Result<Option<Arc<Value>>, Problem> {
        self.charge(from, 0)?;
        let key = (namespace.to_owned(), name.to_owned());
        if let Some(known) = self.services.get(&key) {
            return Ok(Some(Arc::clone(known)));
        }
        let Some(service) = self.service(namespace, name) else { return Ok(None) };
        self.charge(from, weigh(&service))?;
        Ok(Some(Arc::clone(self.services.entry(key).or_insert(service))))
    }

    /// Resolves a `backendRef` of a route.
    pub(super) fn backend(&mut self, route: &Value, reference: &Value) -> Result<Arc<Upstream>, Problem> {
        let name = tree::str_at(reference, &["name"]);
        if !refers_to(reference, "", "Service") {
            return Err(problem("InvalidKind", format!("the backend {name} is not a Service")));
        }
        let namespace = self.permitted(route, "Service", reference)?;
        self.upstream(route, namespace, name, &reference["port"])
    }

    /// Resolves a port of a Service, given by number or by name, for an Ingress or a route.
    pub(super) fn upstream(
        &mut self,
        from: &Value,
        namespace: &str,
        name: &str,
        port: &Value,
    ) -> Result<Arc<Upstream>, Problem> {
        let fault = |reason, text: &str| problem(reason, format!("Service {namespace}/{name} {text}"));
        let kind = meta::kind(from);
        let service = self.backend_service(from, namespace, name)?;
        let service = service.ok_or_else(|| fault("BackendNotFound", "does not exist"))?;
        // An external name could resolve to the node itself, or to a Service in any namespace.
        if service["spec"]["type"] == "ExternalName" {
            return Err(fault("InvalidKind", "is of type ExternalName, which is not supported"));
        }
        let is_requested = |entry: &&Value| {
            let is_tcp = entry["protocol"].as_str().is_none_or(|protocol| protocol == "TCP");
            is_tcp && !port.is_null() && (entry["port"] == *port || entry["name"] == *port)
        };
        let ports = tree::items(&service, &["spec", "ports"]);
        self.charge(from, ports.len() * COMPARISON_COST)?;
        let entry = ports.iter().find(is_requested);
        let entry = entry.ok_or_else(|| fault("BackendNotFound", &format!("has no TCP port {port}")))?;
        let protocol = tree::str_at(entry, &["appProtocol"]);
        // A TLSRoute passes the client's TLS through, and an Ingress selects TLS to its backend with an annotation.
        if !matches!(kind, "TLSRoute" | "Ingress") && matches!(protocol, "https" | "kubernetes.io/wss") {
            return Err(fault("UnsupportedProtocol", "expects TLS, which needs a TLSRoute"));
        }
        let is_http2 = kind == "GRPCRoute" || matches!(protocol, "kubernetes.io/h2c" | "grpc");
        let port_name = tree::str_at(entry, &["name"]);
        let id = (key(&service), port_name.to_owned(), is_http2);
        if let Some(known) = self.upstreams.get(&id) {
            return Ok(Arc::clone(known));
        }
        let entries: usize =
            self.slices(&service).iter().map(|slice| 1 + slice.ports.len() + slice.endpoints.len()).sum();
        self.charge(from, entries * COMPARISON_COST)?;
        let upstream = Arc::new(Upstream { endpoints: self.endpoints(&service, port_name), is_http2 });
        Ok(Arc::clone(self.upstreams.entry(id).or_insert(upstream)))
    }

    /// Returns a Service's EndpointSlices. The first call for a namespace reads all of that namespace's slices.
    fn slices(&mut self, service: &Value) -> &[Slice] {
        let namespace = meta::namespace(service);
        let by_service = self.slices.entry(namespace.to_owned()).or_insert_with(|| {
            let mut by_service: BTreeMap<String, Vec<Slice>> = BTreeMap::new();
            for slice in self.cluster.iter("EndpointSlice", Some(namespace)) {
                let name = meta::label(&slice, SERVICE_NAME).unwrap_or_default();
                by_service.entry(name.to_owned()).or_default().push(Slice::read(&slice, self.cluster));
            }
            by_service
        });
        by_service.get(meta::name(service)).map(Vec::as_slice).unwrap_or_default()
    }

    /// Lists the ready endpoints of a port, or else those that still serve while they terminate. Only one IP family is
    /// used, preferably the Service's first, so that a pod of a dual-stack Service is not listed twice.
    pub(super) fn endpoints(&mut self, service: &Value, port_name: &str) -> Vec<SocketAddr> {
        let prefers_ipv6 = service["spec"]["ipFamilies"][0] == "IPv6";
        let mut found = BTreeSet::new();
        for slice in self.slices(service) {
            let Some((_, port)) = slice.ports.iter().find(|(name, _)| name == port_name) else { continue };
            for (ip, is_ready) in &slice.endpoints {
                let rank = Rank { is_terminating: !is_ready, is_other_family: ip.is_ipv6() != prefers_ipv6 };
                found.insert((rank, SocketAddr::new(*ip, *port)));
            }
        }
        let best = found.first().map(|(rank, _)| *rank);
        found.into_iter().filter(|(rank, _)| Some(*rank) == best).map(|(_, address)| address).collect()
    }
}
