//! Health check node ports, which tell load balancers whether this node has ready endpoints for a Service with
//! externalTrafficPolicy Local. Runs one HTTP server per spec.healthCheckNodePort.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use http::{HeaderValue, StatusCode};
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::task::AbortHandle;

use crate::node::Node;
use crate::server::{HttpResponse, response, serve};
use crate::status::Status;

/// The state reported on one health check node port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Health {
    namespace: String,
    name: String,
    /// Number of ready local endpoints.
    endpoints: usize,
}

/// Computes the listen addresses and the state to report on each. Pure.
pub fn desired_checks(services: &[Arc<Value>], slices: &[Arc<Value>], node: &Node) -> BTreeMap<SocketAddr, Health> {
    let one = |service: &Arc<Value>| {
        let (metadata, spec) = (&service["metadata"], &service["spec"]);
        let text = |field: &str| metadata[field].as_str().unwrap_or_default().to_owned();
        let port = u16::try_from(spec["healthCheckNodePort"].as_u64()?).ok().filter(|port| *port > 0)?;
        let local = spec["type"] == "LoadBalancer" && spec["externalTrafficPolicy"] == "Local";
        let health =
            Health { namespace: text("namespace"), name: text("name"), endpoints: ready(service, slices, &node.name) };
        local.then_some((SocketAddr::from((node.address?, port)), health))
    };
    services.iter().filter_map(one).collect()
}

/// Counts a Service's ready endpoints on a node. Terminating ones may still serve, but should attract no new traffic.
fn ready(service: &Value, slices: &[Arc<Value>], node: &str) -> usize {
    let metadata = &service["metadata"];
    let of_service = slices.iter().filter(|slice| {
        slice["metadata"]["namespace"] == metadata["namespace"]
            && slice["metadata"]["labels"]["kubernetes.io/service-name"] == metadata["name"]
    });
    let endpoints = of_service.flat_map(|slice| slice["endpoints"].as_array().into_iter().flatten());
    let here = endpoints.filter(|e| e["nodeName"] == node && e["conditions"]["ready"].as_bool().unwrap_or(true));
    here.filter_map(|endpoint| endpoint["addresses"][0].as_str()).collect::<BTreeSet<_>>().len()
}

impl Health {
    fn response(&self, is_proxy_healthy: bool) -> HttpResponse {
        let body = json!({"service": {"namespace": self.namespace, "name": self.name},
                          "localEndpoints": self.endpoints, "serviceProxyHealthy": is_proxy_healthy});
        let is_ok = self.endpoints > 0 && is_proxy_healthy;
        let status = if is_ok { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
        let mut response = response(status, "application/json", body.to_string());
        response.headers_mut().insert("x-load-balancing-endpoint-weight", HeaderValue::from(self.endpoints));
        response
    }
}

/// The running health check servers, which stop on drop.
#[derive(Debug)]
pub struct Servers {
    status: Arc<Status>,
    running: BTreeMap<SocketAddr, (watch::Sender<Health>, AbortHandle)>,
}

impl Servers {
    pub fn new(status: Arc<Status>) -> Self {
        Servers { status, running: BTreeMap::new() }
    }

    /// Starts, updates and stops servers to match `wanted`.
    pub fn set(&mut self, desired: BTreeMap<SocketAddr, Health>) {
        self.running.retain(|address, (_, task)| {
            let stays = desired.contains_key(address);
            if !stays {
                task.abort();
            }
            stays
        });
        for (address, health) in desired {
            match self.running.get(&address) {
                Some((sender, _)) => drop(sender.send_replace(health)),
                None => {
                    let (sender, receiver) = watch::channel(health);
                    let status = Arc::clone(&self.status);
                    let handler = move |_: &str| receiver.borrow().response(status.is_healthy());
                    self.running.insert(address, (sender, tokio::spawn(serve(address, handler)).abort_handle()));
                }
            }
        }
    }
}

impl Drop for Servers {
    fn drop(&mut self) {
        self.running.values().for_each(|(_, task)| task.abort());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn health_check_reports_local_ready_endpoints() {
        let service = |policy: &str| {
            Arc::new(json!({"metadata": {"namespace": "n", "name": "web"},
                "spec": {"type": "LoadBalancer", "externalTrafficPolicy": policy, "healthCheckNodePort": 32000}}))
        };
        let slice = Arc::new(json!({
            "metadata": {"namespace": "n", "labels": {"kubernetes.io/service-name": "web"}},
            "endpoints": [{"addresses": ["10.244.0.2"], "nodeName": "here"},
                          {"addresses": ["10.244.0.3"], "nodeName": "here", "conditions": {"ready": false, "serving": true, "terminating": true}},
                          {"addresses": ["10.244.1.2"], "nodeName": "there", "conditions": {"ready": true}}],
        }));
        let address = Some([192, 0, 2, 1].into());
        for (policy, node, expected) in
            [("Local", "here", Some((1, 200))), ("Local", "nowhere", Some((0, 503))), ("Cluster", "here", None)]
        {
            let node = Node { name: node.to_owned(), address, ..Node::default() };
            let checks = desired_checks(&[service(policy)], &[Arc::clone(&slice)], &node);
            let checks = checks.get(&"192.0.2.1:32000".parse().unwrap());
            let got = checks.map(|health| (health.endpoints, health.response(true).status().as_u16()));
            assert_eq!(got, expected, "{policy} {node:?}");
            assert!(checks.is_none_or(|health| health.response(false).status() == StatusCode::SERVICE_UNAVAILABLE));
        }
    }
}
