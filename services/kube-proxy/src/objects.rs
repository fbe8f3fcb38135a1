//! The fields of Services and EndpointSlices that affect packets, as they arrive and as they are kept. Pure.

use std::collections::BTreeSet;
use std::net::IpAddr;

use client::follow::{PartialMetadata, PartialObject};
use ipnet::IpNet;
use jiff::Timestamp;
use netlink::Protocol;
use netlink::nftables::Family;
use serde::Deserialize;
use serde::de::IntoDeserializer as _;

/// The API's default and longest timeouts of session affinity: three hours and one day.
const AFFINITY_SECONDS_DEFAULT: u32 = 10_800;
const AFFINITY_SECONDS_MAX: u32 = 86_400;

/// A Service that has a cluster IP and has not opted out. Its lists hold addresses of both families.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Service {
    pub uid: Box<str>,
    /// The creationTimestamp, in seconds since 1970.
    pub created: i64,
    pub ports: Box<[Port]>,
    pub cluster_ips: Box<[IpAddr]>,
    pub external_ips: Box<[IpAddr]>,
    pub load_balancer_ips: Box<[IpAddr]>,
    /// Sources that may reach the load balancer IPs; empty allows all.
    pub source_ranges: Box<[IpNet]>,
    pub is_internal_policy_local: bool,
    pub is_external_policy_local: bool,
    /// The timeout of sessionAffinity ClientIP, counted from a client's last connection.
    pub affinity_seconds: Option<u32>,
    pub health_check_port: Option<u16>,
}

/// A port of a Service or of an EndpointSlice.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Port {
    pub name: Box<str>,
    pub protocol: Protocol,
    pub number: u16,
    pub node_port: Option<u16>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Slice {
    /// Sorted by their names, which are unique.
    pub ports: Box<[Port]>,
    pub endpoints: Box<[Endpoint]>,
}

/// An endpoint, with unset conditions defaulted as discovery/v1 specifies.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Endpoint {
    pub address: IpAddr,
    pub is_ready: bool,
    pub is_serving: bool,
    pub is_terminating: bool,
    /// True if it is on this node.
    pub is_local: bool,
    /// True if `hints.forNodes` includes this node; `None` without that hint.
    pub is_for_node: Option<bool>,
    /// The names in `hints.forZones`.
    pub for_zones: Box<[Box<str>]>,
}

client::partial_metadata! {
    pub struct Metadata {
        creation_timestamp: String,
        labels: Labels,
        annotations: Annotations,
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Labels {
    #[serde(rename = "kubernetes.io/service-name")]
    service_name: Option<String>,
    #[serde(rename = "service.kubernetes.io/service-proxy-name")]
    proxy_name: Option<String>,
    #[serde(rename = "service.kubernetes.io/headless")]
    headless: Option<String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Annotations {
    #[serde(rename = "endpoints.kubernetes.io/last-change-trigger-time")]
    trigger_time: String,
}

impl Metadata {
    /// Returns whether a well-known label, with any value, keeps the object from the default service proxy.
    fn opts_out(&self) -> bool {
        self.labels.proxy_name.is_some() || self.labels.headless.is_some()
    }
}

/// A Service as the API server sends it.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct ServiceObject {
    pub metadata: Metadata,
    spec: Spec,
    status: Status,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Spec {
    ports: Vec<PortObject>,
    #[serde(rename = "clusterIP")]
    cluster_ip: String,
    #[serde(rename = "clusterIPs")]
    cluster_ips: Vec<String>,
    #[serde(rename = "externalIPs")]
    external_ips: Vec<String>,
    load_balancer_source_ranges: Vec<String>,
    internal_traffic_policy: String,
    external_traffic_policy: String,
    session_affinity: String,
    session_affinity_config: AffinityConfig,
    health_check_node_port: i64,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct PortObject {
    name: Box<str>,
    protocol: Option<String>,
    port: i64,
    node_port: i64,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct AffinityConfig {
    #[serde(rename = "clientIP")]
    client_ip: ClientIpConfig,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ClientIpConfig {
    timeout_seconds: i64,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Status {
    load_balancer: LoadBalancer,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct LoadBalancer {
    ingress: Vec<Ingress>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Ingress {
    ip: String,
    ip_mode: String,
}

impl ServiceObject {
    /// Returns the cluster IPs of a Service that has opted out, and none for any other.
    pub fn foreign_ips(&self) -> Box<[IpAddr]> {
        let all = self.spec.cluster_ips.iter().chain([&self.spec.cluster_ip]);
        if self.metadata.opts_out() { addresses(all) } else { Box::default() }
    }

    /// Returns `None` if there is nothing to proxy. DNS alone serves headless and ExternalName Services.
    pub fn read(&self) -> Option<Service> {
        let spec = &self.spec;
        let cluster_ips = addresses(spec.cluster_ips.iter().chain([&spec.cluster_ip]));
        if cluster_ips.is_empty() || self.metadata.opts_out() {
            return None;
        }
        // A load balancer in mode Proxy (KEP-1860) must see the traffic itself.
        let ingress = self.status.load_balancer.ingress.iter().filter(|point| point.ip_mode != "Proxy");
        let ranges = spec.load_balancer_source_ranges.iter().filter_map(|range| range.trim().parse().ok());
        let timeout = u32::try_from(spec.session_affinity_config.client_ip.timeout_seconds).ok().filter(|s| *s > 0);
        let is_external_policy_local = spec.external_traffic_policy == "Local";
        Some(Service {
            uid: self.metadata.uid.clone(),
            created: self.metadata.creation_timestamp.parse().map_or(0, Timestamp::as_second),
            ports: spec.ports.iter().filter_map(PortObject::read).collect(),
            cluster_ips,
            external_ips: addresses(spec.external_ips.iter()),
            load_balancer_ips: addresses(ingress.map(|point| &point.ip)),
            // nftables rejects overlapping intervals.
            source_ranges: IpNet::aggregate(&ranges.collect()).into(),
            is_internal_policy_local: spec.internal_traffic_policy == "Local",
            is_external_policy_local,
            affinity_seconds: (spec.session_affinity == "ClientIP")
                .then(|| timeout.unwrap_or(AFFINITY_SECONDS_DEFAULT).min(AFFINITY_SECONDS_MAX)),
            health_check_port: port(spec.health_check_node_port).filter(|_| is_external_policy_local),
        })
    }
}

impl PortObject {
    fn read(&self) -> Option<Port> {
        let name = self.protocol.as_deref().unwrap_or("TCP");
        let protocol: Result<_, serde::de::value::Error> = Protocol::deserialize(name.into_deserializer());
        let number = port(self.port)?;
        let node_port = port(self.node_port);
        Some(Port { name: self.name.clone(), protocol: protocol.ok()?, number, node_port })
    }
}

/// An EndpointSlice as the API server sends it.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct SliceObject {
    pub metadata: Metadata,
    address_type: String,
    ports: Vec<PortObject>,
    endpoints: Vec<EndpointObject>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct EndpointObject {
    addresses: Vec<String>,
    conditions: Conditions,
    node_name: String,
    hints: Hints,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Conditions {
    ready: Option<bool>,
    serving: Option<bool>,
    terminating: Option<bool>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Hints {
    for_nodes: Vec<Named>,
    for_zones: Vec<Named>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Named {
    name: Box<str>,
}

impl SliceObject {
    /// Returns the name of the slice's Service and its contents, as the node `node` sees them.
    pub fn read(&self, node: &str) -> Option<(&str, Slice)> {
        if self.metadata.opts_out() || self.address_type == "FQDN" {
            return None;
        }
        let endpoint = |endpoint: &EndpointObject| {
            let EndpointObject { addresses, conditions, node_name, hints } = endpoint;
            Some(Endpoint {
                // Further addresses have no defined meaning.
                address: address(addresses.first()?)?,
                is_ready: conditions.ready.unwrap_or(true),
                is_serving: conditions.serving.unwrap_or(true),
                is_terminating: conditions.terminating.unwrap_or(false),
                is_local: node_name == node,
                is_for_node: (!hints.for_nodes.is_empty())
                    .then(|| hints.for_nodes.iter().any(|hint| *hint.name == *node)),
                for_zones: hints.for_zones.iter().map(|hint| hint.name.clone()).collect(),
            })
        };
        let mut ports: Box<[Port]> = self.ports.iter().filter_map(PortObject::read).collect();
        ports.sort_by(|a, b| a.name.cmp(&b.name));
        let slice = Slice { ports, endpoints: self.endpoints.iter().filter_map(endpoint).collect() };
        Some((self.metadata.labels.service_name.as_deref()?, slice))
    }

    /// Returns the slice's family and the time of the change that caused this version, if the controller has noted it.
    pub fn trigger(&self) -> Option<(Family, Timestamp)> {
        let family = if self.address_type == "IPv6" { Family::Ip6 } else { Family::Ip };
        Some((family, self.metadata.annotations.trigger_time.parse().ok()?))
    }
}

impl PartialObject for ServiceObject {
    fn metadata(&self) -> &impl PartialMetadata {
        &self.metadata
    }
}

impl PartialObject for SliceObject {
    fn metadata(&self) -> &impl PartialMetadata {
        &self.metadata
    }
}

fn address(text: &str) -> Option<IpAddr> {
    text.parse().ok().map(|address: IpAddr| address.to_canonical())
}

/// Sorts the valid addresses and removes duplicates.
fn addresses<'a>(texts: impl Iterator<Item = &'a String>) -> Box<[IpAddr]> {
    texts.filter_map(|text| address(text)).collect::<BTreeSet<_>>().into_iter().collect()
}

fn port(number: i64) -> Option<u16> {
    u16::try_from(number).ok().filter(|number| *number > 0)
}
