//! The Service `default/kubernetes`, which has the first address of the service range and points to the servers.

use std::net::IpAddr;

use serde_json::{Value, json};

use super::{Writer, master_leases};
use crate::config::Config;
use api_resources::errors::ApiError;
use api_resources::strategy::service::family_of;
use api_resources::strategy::tree::set;

pub const NAME: &str = "kubernetes";
const PORT_NAME: &str = "https";

/// Reconciles the Service, its Endpoints and its EndpointSlice.
pub async fn reconcile(writer: &Writer<'_>) -> Result<(), ApiError> {
    let Some(ip) = writer.state.allocators.kubernetes_address() else { return Ok(()) };
    let port = writer.state.config.secure_port;
    writer.ensure("", "services", service(ip, port)).await?;
    let Some(address) = address(&writer.state.config) else {
        tracing::warn!(
            "neither --advertise-address nor --bind-address names an address that pods can reach: the kubernetes Service \
             has no endpoints"
        );
        return Ok(());
    };
    let addresses = master_leases::addresses(writer.state, address).await?;
    writer
        .reconcile("", "endpoints", endpoints(&addresses, port), |object, desired| {
            copy_fields(object, desired, &["subsets"])
        })
        .await?;
    let slice = slice(address, &addresses, port);
    writer
        .reconcile("discovery.k8s.io", "endpointslices", slice, |object, desired| {
            copy_fields(object, desired, &["endpoints", "ports"])
        })
        .await
}

/// Returns the configured address of this server, if pods can reach it.
pub fn address(config: &Config) -> Option<IpAddr> {
    config.address().map(|address| address.ip()).filter(|ip| !ip.is_loopback())
}

fn copy_fields(object: &mut Value, desired: &Value, fields: &[&str]) {
    for field in fields {
        set(object, field, desired[*field].clone());
    }
}

fn service(ip: IpAddr, port: u16) -> Value {
    json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {"name": NAME, "namespace": "default", "labels": {"component": "apiserver", "provider": "kubernetes"}},
        "spec": {
            "type": "ClusterIP",
            "clusterIP": ip.to_string(),
            "ports": [{"name": PORT_NAME, "port": 443, "protocol": "TCP", "targetPort": port}],
        },
    })
}

pub(super) fn endpoints(addresses: &[IpAddr], port: u16) -> Value {
    let addresses: Vec<Value> = addresses.iter().map(|ip| json!({"ip": ip.to_string()})).collect();
    json!({
        "apiVersion": "v1",
        "kind": "Endpoints",
        "metadata": {"name": NAME, "namespace": "default", "labels": {"endpointslice.kubernetes.io/skip-mirror": "true"}},
        "subsets": [{"addresses": addresses, "ports": [{"name": PORT_NAME, "port": port, "protocol": "TCP"}]}],
    })
}

fn slice(own: IpAddr, addresses: &[IpAddr], port: u16) -> Value {
    let endpoint = |ip: &IpAddr| json!({"addresses": [ip.to_string()], "conditions": {"ready": true}});
    json!({
        "apiVersion": "discovery.k8s.io/v1",
        "kind": "EndpointSlice",
        "metadata": {"name": NAME, "namespace": "default", "labels": {"kubernetes.io/service-name": NAME}},
        "addressType": family_of(own),
        "endpoints": addresses.iter().map(endpoint).collect::<Vec<_>>(),
        "ports": [{"name": PORT_NAME, "port": port, "protocol": "TCP"}],
    })
}
