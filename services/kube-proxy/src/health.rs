//! Health check node ports, which tell load balancers whether this node has ready endpoints for a Service with
//! externalTrafficPolicy Local. Runs one HTTP server per spec.healthCheckNodePort and node port address.
//!
//! Mirrors `ServiceHealthServer` in upstream's `pkg/proxy/healthcheck`.

use std::collections::{BTreeSet, HashMap};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use http::{HeaderValue, StatusCode};
use node_services::MachinePort;
use serde_json::json;
use tokio::task::JoinSet;

use crate::cluster::{Entry, Name};
use crate::network::Network;
use crate::status::Status;
use daemon::http::{HttpResponse, response, serve};
use daemon::task;

/// The health check of one Service in one family.
#[derive(Debug, PartialEq, Eq)]
pub struct Check {
    addresses: Vec<SocketAddr>,
    /// Number of ready local endpoints. Terminating ones may still serve, but should attract no new traffic.
    endpoints: usize,
}

/// Computes the listen addresses and the state to report on them. Pure.
pub fn check(entry: &Entry, network: &Network) -> Option<Check> {
    let service = entry.service.as_ref().filter(|service| service.cluster_ips.iter().any(|ip| network.has(*ip)))?;
    let port = service.health_check_port.filter(|port| MachinePort::find("tcp", *port).is_none())?;
    let all = entry.slices().flat_map(|slice| &slice.endpoints);
    let ready = all.filter(|endpoint| endpoint.is_local && endpoint.is_ready && network.has(endpoint.address));
    Some(Check {
        addresses: network.node_port_addresses.iter().map(|address| SocketAddr::new(*address, port)).collect(),
        endpoints: ready.map(|endpoint| endpoint.address).collect::<BTreeSet<_>>().len(),
    })
}

fn respond(service: &str, endpoints: usize, is_proxy_healthy: bool) -> HttpResponse {
    let (namespace, name) = service.split_once('/').unwrap_or_default();
    let body = json!({"service": {"namespace": namespace, "name": name},
                      "localEndpoints": endpoints, "serviceProxyHealthy": is_proxy_healthy});
    let status = if endpoints > 0 && is_proxy_healthy { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    let mut response = response(status, "application/json", body.to_string());
    response.headers_mut().insert("x-load-balancing-endpoint-weight", HeaderValue::from(endpoints));
    response
}

/// The servers of one Service, which stop on drop.
#[derive(Debug)]
struct Running {
    addresses: Vec<SocketAddr>,
    endpoints: Arc<AtomicUsize>,
    _tasks: JoinSet<()>,
}

#[derive(Debug)]
pub struct Servers {
    status: Arc<Status>,
    running: HashMap<Name, Running>,
}

impl Servers {
    pub fn new(status: Arc<Status>) -> Self {
        Servers { status, running: HashMap::new() }
    }

    /// Starts, updates or stops the servers of a Service.
    pub fn set(&mut self, service: &Name, check: Option<Check>) {
        let old = self.running.remove(service);
        let Some(Check { addresses, endpoints }) = check else { return };
        let running = old.filter(|old| old.addresses == addresses).unwrap_or_else(|| self.start(service, addresses));
        running.endpoints.store(endpoints, Ordering::Relaxed);
        self.running.insert(Arc::clone(service), running);
    }

    fn start(&self, service: &Name, addresses: Vec<SocketAddr>) -> Running {
        let endpoints = Arc::new(AtomicUsize::new(0));
        let service = Arc::clone(service);
        let count = Arc::clone(&endpoints);
        let status = Arc::clone(&self.status);
        let handler = move |_: &str, _: &_| respond(&service, count.load(Ordering::Relaxed), status.is_healthy());
        let tasks = addresses
            .iter()
            .map(|address| task::lasting("health check port", serve(*address, handler.clone())))
            .collect();
        Running { addresses, endpoints, _tasks: tasks }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_is_healthy_with_endpoints_and_current_rules() {
        for (endpoints, is_proxy_healthy, expected) in [(2, true, 200), (0, true, 503), (2, false, 503)] {
            let response = respond("n/web", endpoints, is_proxy_healthy);
            assert_eq!(response.status().as_u16(), expected);
            assert_eq!(response.headers()["x-load-balancing-endpoint-weight"], endpoints.to_string());
        }
    }
}
