//! The fields of Namespaces, Services and EndpointSlices that the zone is made of.

use client::follow::{Identity, PartialObject};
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

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Metadata {
    pub namespace: Box<str>,
    pub name: Box<str>,
    uid: Box<str>,
    resource_version: Box<str>,
    pub labels: Labels,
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
    fn identity(&self) -> Identity {
        let Metadata { namespace, name, uid, resource_version, .. } = &self.metadata;
        let [namespace, name, uid, resource_version] = [namespace, name, uid, resource_version].map(Clone::clone);
        Identity { namespace, name, uid, resource_version }
    }

    fn version(&self) -> &str {
        &self.metadata.resource_version
    }
}
