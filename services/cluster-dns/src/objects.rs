//! The fields of Namespaces, Services and EndpointSlices that the zone is made of.

use client::follow::{PartialMetadata, PartialObject};
use serde::Deserialize;

/// An object of any of the three kinds. The fields of the other two stay empty.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Object {
    pub metadata: Metadata,
    pub spec: ServiceSpec,
    pub endpoints: Vec<Endpoint>,
    pub ports: Vec<Port>,
}

client::partial_metadata! {
    pub struct Metadata {
        pub labels: Labels,
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Labels {
    #[serde(rename = "kubernetes.io/service-name")]
    pub service: Option<Box<str>>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ServiceSpec {
    #[serde(rename = "type")]
    pub kind: Box<str>,
    #[serde(rename = "clusterIP")]
    pub cluster_ip: Box<str>,
    #[serde(rename = "clusterIPs")]
    pub cluster_ips: Vec<Box<str>>,
    pub external_name: Box<str>,
    pub ports: Vec<Port>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Port {
    pub name: Box<str>,
    pub protocol: Option<Box<str>>,
    pub port: Option<i64>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Endpoint {
    pub addresses: Vec<Box<str>>,
    pub hostname: Box<str>,
    pub conditions: Conditions,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Conditions {
    pub ready: Option<bool>,
}

impl PartialObject for Object {
    fn metadata(&self) -> &impl PartialMetadata {
        &self.metadata
    }
}
